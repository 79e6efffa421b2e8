//! Crashes during the start of a node, while it repairs the end of its log.

use std::fs::OpenOptions;
use std::io::Write;

use anyhow::{Context, Result};
use ratoon_harness::files::files_ending;

use super::rig::Rig;

/// The first bytes of a frame: a wrong checksum, a length beyond the end of the file, and some
/// data. A power loss during a write can leave this.
const TORN_RECORD: &[u8] = &[0xaa, 0xbb, 0xcc, 0xdd, 0xe8, 0x03, 0x01, 1, 2, 3, 4, 5, 6, 7, 8, 9];

/// The log of a stopped node ends with a torn write, and the node crashes at `failpoint` while it
/// truncates the log.
pub async fn torn_log(rig: &mut Rig, failpoint: &str) -> Result<String> {
    rig.write_batch().await?;
    let number = rig.kill_follower().await?;
    // The names begin with numbers of equal length, so the last name is the newest file.
    let newest = files_ending(&rig.node(number).data.join("raft"), ".log").into_iter().max();
    let newest = newest.context("the log has no file")?;
    OpenOptions::new().append(true).open(newest)?.write_all(TORN_RECORD)?;
    rig.crash_at(number, failpoint).await?;
    rig.restart_and_check(number).await?;
    Ok("restarted; all nodes are equal".to_owned())
}
