//! Measures the cost of the hash chain, of a scrub and of a repair, each compared with a baseline.
//! docs/benchmarks.md explains the results.

#[allow(dead_code, reason = "each benchmark uses a part")]
#[path = "../support/store.rs"]
mod store;
#[allow(dead_code, reason = "each benchmark uses a part")]
#[path = "../support/mod.rs"]
mod support;

use std::hint::black_box;
use std::path::Path;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use clap::Parser;
use futures::FutureExt;
use rand::SeedableRng;
use ratoon_core::kv::{Batch, Family};
use ratoon_core::state::chained;
use ratoon_core::types::Command;
use ratoon_harness::files::{files_ending, flip_bit};
use rustix::fs::{Advice, fadvise};
use store::Store;
use support::arguments::Common;
use support::cluster::{self, Cluster, batch, collection};
use support::comparisons::{Comparisons, command, latencies, p99};
use support::machine::Machine;
use support::{Failed, report};

const VALUE_BYTES: usize = 4_000;
/// Measurements of latencies before the scrub, and after it.
const IDLE_SAMPLINGS: usize = 8;

#[derive(Parser)]
struct Flags {
    #[command(flatten)]
    common: Common,
    /// Size of the records on each of three nodes; 0: measure only the chain.
    #[arg(long, default_value_t = 500)]
    megabytes: u64,
}

#[tokio::main]
async fn main() -> ExitCode {
    report::finish(run(Flags::parse())).await
}

async fn run(flags: Flags) -> Result<(), Failed> {
    let machine = Machine::inspect(flags.common.directory()?.path());
    let mut rows = Comparisons::default();
    for _ in 0..flags.common.runs {
        for (what, records, bytes) in [
            ("chain, 1 record of 100 B, µs", 1, 100),
            ("chain, 100 records of 1 kB, µs", 100, 1_000),
            ("chain, 1 record of 100 kB, µs", 1, 100_000),
        ] {
            let (hashing, whole) = chain(flags.common.directory()?.path(), records, bytes)?;
            rows.add(what, hashing, "the rest of the apply", whole - hashing);
        }
        if flags.megabytes > 0 {
            let directory = flags.common.directory()?;
            let mut cluster = cluster::start(&flags.common.program, directory.path(), 3).await?;
            let records = flags.megabytes * 1_000_000 / VALUE_BYTES as u64;
            cluster::fill(&cluster, &collection("records"), records, VALUE_BYTES, 1).await?;
            cluster.client.create_collection(&collection("busy")).await?;
            cycle(&cluster, &mut rows).await?;
            repair(&mut cluster, &mut rows).await?;
        }
    }
    rows.report("scrub", &machine, &flags.common)
}

/// Microseconds per entry: to hash its writes once more, and to apply it, which includes the hash.
fn chain(directory: &Path, records: u64, value_bytes: usize) -> Result<(f64, f64), Failed> {
    let mut store = Store::create(directory, value_bytes)?;
    let name = "default/records".parse()?;
    store.fill(&name, 0)?;
    let mut hashing = Duration::ZERO;
    let mut whole = Duration::ZERO;
    let mut entries = 0;
    let mut random = rand::rngs::StdRng::seed_from_u64(1);
    while whole < Duration::from_secs(1) {
        let numbers = entries * records..(entries + 1) * records;
        let cost = store.apply(Command::write(batch(&name, numbers, value_bytes, &mut random)))?;
        hashing += hash(&cost.batch);
        whole += cost.duration;
        entries += 1;
    }
    let per_entry = |total: Duration| total.as_secs_f64() * 1e6 / entries as f64;
    Ok((per_entry(hashing), per_entry(whole)))
}

fn hash(batch: &Batch) -> Duration {
    let writes =
        Family::ALL.iter().flat_map(|it| batch.family(*it).puts.iter().map(|row| (*it, row)));
    let writes = writes.collect::<Vec<_>>();
    let began = Instant::now();
    black_box(
        writes.iter().fold(0, |chain, (family, (key, value))| chained(chain, *family, key, value)),
    );
    began.elapsed()
}

/// Removes the table files of all nodes from the page cache.
fn evict(cluster: &Cluster) -> Result<(), Failed> {
    let paths =
        cluster.nodes.iter().flat_map(|node| files_ending(&node.data.join("state"), ".sst"));
    Ok(paths
        .flat_map(std::fs::File::open)
        .try_for_each(|file| fadvise(file, 0, None, Advice::DontNeed))?)
}

/// MB/s at which one thread reads the table files of a node from the disk.
fn disk_rate(cluster: &Cluster) -> Result<f64, Failed> {
    evict(cluster)?;
    let paths = files_ending(&cluster.nodes[0].data.join("state"), ".sst");
    let began = Instant::now();
    let files = paths
        .iter()
        .flat_map(std::fs::File::open)
        .map(|it| std::io::BufReader::with_capacity(1 << 20, it));
    let bytes: u64 =
        files.map(|mut it| std::io::copy(&mut it, &mut std::io::sink())).sum::<Result<_, _>>()?;
    let rate = bytes as f64 / 1e6 / began.elapsed().as_secs_f64();
    evict(cluster).map(|()| rate)
}

async fn cycle(cluster: &Cluster, rows: &mut Comparisons) -> Result<(), Failed> {
    let client = &cluster.client;
    let name = collection("busy");
    let sample = async |samples: &mut Vec<f64>| {
        for _ in 0..IDLE_SAMPLINGS {
            samples.extend(latencies(client, &name).await?);
        }
        Ok::<_, Failed>(())
    };
    // Compactions of the new records finish meanwhile.
    sample(&mut Vec::new()).await?;
    let disk = disk_rate(cluster)?;
    let mut idle = Vec::new();
    let mut busy = Vec::new();
    sample(&mut idle).await?;
    client.scrub(None, false).await?;
    let cycle = loop {
        busy.extend(latencies(client, &name).await?);
        if let Some(cycle) = client.status(true).await?.scrub.and_then(|it| it.last_cycle) {
            break cycle;
        }
    };
    sample(&mut idle).await?;
    if !cycle.is_conclusive() || !cycle.corrupt_nodes.is_empty() {
        return Err(cycle.outcome().into());
    }
    let rate =
        cycle.bytes as f64 / 1000.0 / (cycle.finished_unix_ms - cycle.started_unix_ms) as f64;
    rows.add("full cycle, MB/s of each node", rate, "reading the files", disk);
    rows.add("p99 of clients during the cycle, ms", p99(busy), "before and after", p99(idle));
    Ok(())
}

/// Flips a bit on the leader. No request of the clients may fail.
async fn repair(cluster: &mut Cluster, rows: &mut Comparisons) -> Result<(), Failed> {
    let leader = cluster.leader().await?;
    let name = collection("busy");
    let file = files_ending(&cluster.nodes[leader].data.join("state"), ".sst").remove(0);
    let idle = latencies(&cluster.client, &name).await?;
    let mut busy = Vec::new();
    flip_bit(&file, file.metadata()?.len() / 2)?;
    let mut scrub = std::pin::pin!(command(cluster, &["scrub", "--now"]));
    while scrub.as_mut().now_or_never().transpose()?.is_none() {
        busy.extend(latencies(&cluster.client, &name).await?);
    }
    let status = cluster.client.status(true).await?.scrub.unwrap_or_default();
    let ([started, .., completed], Some(cycle)) = (&status.repairs[..], status.last_cycle) else {
        return Err("the corruption was not found".into());
    };
    report::progress(format!("the repair took {} ms", completed.unix_ms - started.unix_ms));
    rows.add(
        "traffic to repair one bit, bytes",
        completed.wire_bytes as f64,
        "the state",
        cycle.bytes as f64,
    );
    rows.add("p99 of clients during --now and the repair, ms", p99(busy), "before", p99(idle));
    command(cluster, &["digest"]).await.map(drop)
}
