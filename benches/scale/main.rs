//! Measures what a node spends on a state with very many packs and collections, compared with an
//! empty node. docs/concepts/scaling_limits.md explains the results.

mod packs;
#[allow(dead_code, reason = "each benchmark uses a part")]
#[path = "../support/mod.rs"]
mod support;

use std::path::Path;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use clap::Parser;
use futures::{StreamExt, TryStreamExt, stream};
use ratoon_client::v1;
use ratoon_harness::files::directory_bytes;
use ratoon_harness::measure;
use ratoon_model::limits::NAMESPACE_COLLECTIONS_MAX;
use ratoon_model::types::{CollectionName, SettingsChange};
use support::arguments::Common;
use support::cluster::Cluster;
use support::comparisons::{Comparisons, command, document, key, p99, timed};
use support::machine::Machine;
use support::{Failed, report};

/// So short that garbage is collected, and commit times are deleted, during the measurement.
const HISTORY_MS: u64 = 10_000;
const START_TIME_MAX: Duration = Duration::from_secs(120);
/// Compactions of the generated rows finish within this time.
const SETTLING: Duration = Duration::from_secs(20);
const WRITERS: u64 = 4;
const EMPTY: &str = "an empty node";

#[derive(Parser)]
struct Flags {
    #[command(flatten)]
    common: Common,
    #[arg(long, default_value_t = 2_500_000)]
    packs: u64,
    /// Beside the one that is written. A cluster has at most 100,000.
    #[arg(long, default_value_t = 99_999)]
    collections: u64,
    /// The packs in the measurement of backups. The first backup has to copy them all.
    #[arg(long, default_value_t = 50_000)]
    backup_packs: u64,
    /// Duration of the measurements of an idle node, and of puts.
    #[arg(long, default_value_t = 60)]
    seconds: u64,
}

#[tokio::main]
async fn main() -> ExitCode {
    report::finish(run(Flags::parse())).await
}

async fn run(flags: Flags) -> Result<(), Failed> {
    let directory = flags.common.directory()?;
    let machine = Machine::inspect(directory.path());
    let mut rows = Comparisons::default();
    let start = async |name: &str, collections| {
        start(&flags, &directory.path().join(name), collections).await
    };
    let mut empty = start("empty", 0).await?;
    let mut large = start("large", flags.collections).await?;
    let empty_bytes = stop(&mut empty)?;
    let with_collections = stop(&mut large)?;
    report::progress(format!("adding {} packs", flags.packs));
    packs::add(&large.node(1).data, &directory.path().join("no-objects"), flags.packs, false)?;
    let with_packs = directory_bytes(&large.node(1).data.join("state"));
    let each = |bytes: u64, count: u64| bytes as f64 / count.max(1) as f64;
    report::progress(format!(
        "bytes of the state: {:.0} for each collection, {:.0} for each pack with one chunk",
        each(with_collections.saturating_sub(empty_bytes), flags.collections),
        each(with_packs.saturating_sub(with_collections), flags.packs),
    ));
    let duration = Duration::from_secs(flags.seconds);
    for _ in 0..flags.common.runs {
        rows.add(
            "start, until a get, ms",
            restart(&mut large).await?,
            EMPTY,
            restart(&mut empty).await?,
        );
        tokio::time::sleep(SETTLING).await;
        let (of_large, of_empty) =
            tokio::try_join!(idle(&large, duration), idle(&empty, duration))?;
        rows.add("idle, % of a core", of_large, EMPTY, of_empty);
        // Both at once, so that they see the same disk conditions.
        let (of_large, of_empty) =
            tokio::try_join!(puts(&large, duration), puts(&empty, duration))?;
        rows.add("p99 of puts, ms", of_large, EMPTY, of_empty);
        rows.add("resident memory, MiB", resident_mib(&large)?, EMPTY, resident_mib(&empty)?);
        stop(&mut large)?;
        stop(&mut empty)?;
    }
    let mut backed_up = start("backed-up", flags.collections).await?;
    stop(&mut backed_up)?;
    packs::add(
        &backed_up.node(1).data,
        &directory.path().join("objects"),
        flags.backup_packs,
        true,
    )?;
    restart(&mut backed_up).await?;
    restart(&mut empty).await?;
    backups(
        [(&backed_up, "large-backup"), (&empty, "empty-backup")],
        directory.path(),
        &flags,
        &mut rows,
    )
    .await?;
    rows.report("scale", &machine, &flags.common)
}

fn collection(number: u64) -> CollectionName {
    let namespace = match number / NAMESPACE_COLLECTIONS_MAX as u64 {
        0 => "default".to_owned(),
        later => format!("n{later}"),
    };
    CollectionName::parse(&namespace, &format!("c{number}")).expect("the name is valid")
}

/// One node with the collection 0, and further ones.
async fn start(flags: &Flags, directory: &Path, collections: u64) -> Result<Cluster, Failed> {
    std::fs::create_dir(directory)?;
    let cluster = support::cluster::start_empty(&flags.common.program, directory, 1, &[]).await?;
    let settings = SettingsChange { history_ms: Some(HISTORY_MS), ..SettingsChange::default() };
    for first in (0..=collections).step_by(NAMESPACE_COLLECTIONS_MAX).skip(1) {
        cluster.client().create_namespace(&collection(first).namespace).await?;
    }
    let create = async |number| {
        let request = v1::CreateCollectionRequest {
            collection: Some((&collection(number)).into()),
            settings: Some(settings.clone()),
            session: None,
        };
        cluster.client().call(request).await.map(drop)
    };
    stream::iter(0..=collections).map(create).buffer_unordered(64).try_collect::<()>().await?;
    Ok(cluster)
}

/// Returns the bytes of the state.
fn stop(cluster: &mut Cluster) -> Result<u64, Failed> {
    cluster.node_mut(1).stop()?;
    Ok(directory_bytes(&cluster.node(1).data.join("state")))
}

async fn restart(cluster: &mut Cluster) -> Result<f64, Failed> {
    timed(async {
        cluster.node_mut(1).start()?;
        cluster.node_mut(1).wait_until_ready(START_TIME_MAX).await?;
        cluster.connect()?;
        Ok::<_, Failed>(cluster.client().get(&collection(0), key(0)).await?)
    })
    .await
}

fn pid(cluster: &Cluster) -> Result<u32, Failed> {
    Ok(cluster.node(1).pid().ok_or("the node has ended")?)
}

async fn idle(cluster: &Cluster, duration: Duration) -> Result<f64, Failed> {
    let before = measure::cpu_seconds(pid(cluster)?)?;
    tokio::time::sleep(duration).await;
    Ok(100.0 * (measure::cpu_seconds(pid(cluster)?)? - before) / duration.as_secs_f64())
}

fn resident_mib(cluster: &Cluster) -> Result<f64, Failed> {
    Ok(measure::memory(pid(cluster)?)?.resident_bytes as f64 / f64::from(1 << 20))
}

async fn puts(cluster: &Cluster, duration: Duration) -> Result<f64, Failed> {
    let began = Instant::now();
    let writers = (0..WRITERS).map(async |number| {
        let mut samples = Vec::new();
        while began.elapsed() < duration {
            samples.push(
                timed(cluster.client().put(&collection(0), key(number), document(number))).await?,
            );
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        Ok::<_, Failed>(samples)
    });
    Ok(p99(futures::future::try_join_all(writers).await?.concat()))
}

/// Takes the cluster with many packs, and the empty one, each with the name of its destination.
async fn backups(
    clusters: [(&Cluster, &str); 2],
    directory: &Path,
    flags: &Flags,
    rows: &mut Comparisons,
) -> Result<(), Failed> {
    let path = |name: &str| directory.join(name).display().to_string();
    command(clusters[0].0, &["backup", "key", &path("key")]).await?;
    let back_up = async |(cluster, name): (&Cluster, &str)| {
        let content: Vec<u8> = std::iter::repeat_with(rand::random).take(100_000).collect();
        std::fs::write(path("file"), content)?;
        command(cluster, &["put", &collection(0).to_string(), "file", "--file", &path("file")])
            .await?;
        command(cluster, &["backup", "create", &path(name), "--key-file", &path("key")]).await
    };
    rows.add("first backup, ms", back_up(clusters[0]).await?, EMPTY, back_up(clusters[1]).await?);
    for _ in 0..5 * flags.common.runs {
        rows.add(
            "backup after one upload, ms",
            back_up(clusters[0]).await?,
            EMPTY,
            back_up(clusters[1]).await?,
        );
    }
    Ok(())
}
