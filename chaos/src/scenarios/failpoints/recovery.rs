//! `cluster recover` crashes, and is run again.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};
use ratoon_client::Client;
use ratoon_harness::files::files_ending;
use ratoon_model::types::Digest;

use super::membership::crash_at;
use super::rig::{Rig, restart};

/// The files of a node that a recovery must leave as they are.
fn digests(data: &Path) -> Result<BTreeMap<PathBuf, Digest>> {
    let files = ["identity", "raft", "state"].map(|name| files_ending(&data.join(name), ""));
    let digest = |file: PathBuf| {
        Ok((file.strip_prefix(data)?.to_owned(), Digest::of(&std::fs::read(&file)?)))
    };
    files.into_iter().flatten().map(digest).collect()
}

pub async fn recover(rig: &mut Rig, failpoint: &str) -> Result<String> {
    rig.write_record().await?;
    let leader = rig.cluster.leader().await?;
    for node in rig.cluster.nodes.values_mut() {
        node.kill()?;
    }
    let launcher = &rig.cluster.launcher;
    let data = rig.cluster.node(leader).data.clone();
    let before = digests(&data)?;
    let arguments =
        ["cluster", "recover", "--take-over", "--data", &data.to_string_lossy()].map(String::from);
    crash_at(launcher, &arguments, failpoint)?;
    let again = launcher.run(&arguments, &[])?;
    ensure!(again.code == Some(0), "the second run fails: {}", again.stderr);
    ensure!(digests(&data.join("before-recovery-1"))? == before, "the old node has changed");
    restart(rig.node(leader)).await?;
    rig.check_written(&Client::connect(&rig.cluster.launcher.profile()?)?).await?;
    Ok("the recovered node has all records, and the old one is unchanged".to_owned())
}
