//! Measures how long a node needs to join a cluster with a given amount of data, and what this costs the sender.
//!
//! Each run also measures three baselines: a copy of the same files, the bulk channel without disks, and the
//! checksums. The nodes are real processes. docs/benchmarks.md explains the results.

#[path = "../support/mod.rs"]
mod support;

use std::hint::black_box;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use clap::Parser;
use ratoon_harness::Role;
use ratoon_harness::measure::{self, Copied};
use ratoon_model::limits::{KIB, MIB};
use ratoon_model::proto::v1;
use ratoon_snapshot_proto::TransferState;
use serde::Serialize;
use support::arguments::Common;
use support::cluster::{self, Cluster};
use support::idle::wait_until_idle;
use support::machine::Machine;
use support::report::{self, Spread, shown};
use support::{Failed, channel};

const JOIN_TIMEOUT: Duration = Duration::from_secs(1_200);

#[derive(Parser)]
struct Flags {
    #[command(flatten)]
    common: Common,
    /// Total size of the values, MiB (2^20 bytes).
    #[arg(long, default_value_t = 512)]
    mib: u64,
    /// Number of nodes before the join.
    #[arg(long, default_value_t = 3)]
    nodes: usize,
    /// Length of the random values, bytes.
    #[arg(long, default_value_t = 65_536)]
    value_bytes: usize,
}

const COLUMNS: &[&str] = &[
    "what",
    "where",
    "seconds",
    "MiB/s",
    "sender memory growth, MiB",
    "sender CPU s/GiB",
    "new node CPU s/GiB",
];

#[tokio::main]
async fn main() -> ExitCode {
    report::finish(run(Flags::parse())).await
}

struct Join {
    /// From the start of the process until it was ready.
    seconds: f64,
    /// From the offer of the snapshot until it was installed, by the clock of the joining node.
    pull_seconds: f64,
    bytes: u64,
    /// Bytes that were received more than once.
    resent_bytes: u64,
    /// Peak memory of the sender during the join, minus its memory before the join.
    sender_growth_bytes: u64,
    sender_cpu_seconds: f64,
    joiner_cpu_seconds: f64,
    /// Directory of the transferred files at the sender.
    parts: PathBuf,
}

/// A join and the baselines for the same number of bytes.
struct Run {
    join: Join,
    copied: Copied,
    channel: Copied,
    /// No join can take less CPU time than the three baselines together.
    copy_cpu_seconds: f64,
    channel_cpu_seconds: f64,
    checksums_cpu_seconds: f64,
}

async fn run(flags: Flags) -> Result<(), Failed> {
    let Flags { common, mib, nodes, value_bytes } = flags;
    let state_bytes = mib * MIB as u64;
    let directory = common.directory()?;
    let machine = Machine::inspect(directory.path());
    machine.lines().iter().for_each(report::progress);

    report::progress(format!("starting {nodes} nodes and writing {mib} MiB"));
    let mut cluster = cluster::start(&common.program, directory.path(), nodes).await?;
    let records = state_bytes.div_ceil(value_bytes as u64);
    cluster::fill(&cluster, &cluster::collection("records"), records, value_bytes, 0).await?;
    let snapshot_bytes = prepare_snapshots(&cluster).await?;
    let mut runs = Vec::new();
    for run in 1..=common.runs {
        let join = join(&mut cluster).await?;
        let (copied, copy_cpu_seconds) =
            with_cpu_seconds(copy(&join.parts, &directory.path().join("copy"))).await?;
        let (channel, channel_cpu_seconds) = with_cpu_seconds(channel::run(snapshot_bytes)).await?;
        let ((), checksums_cpu_seconds) =
            with_cpu_seconds(async { Ok(compute_checksums(&join.parts)?) }).await?;
        report::progress(format!(
            "run {run}: joined in {:.2} s, pulled at {:.0} MiB/s; copy {:.0} MiB/s, channel {:.0} MiB/s",
            join.seconds,
            mib_per_second(join.bytes, join.pull_seconds),
            copied.mib_per_second(),
            channel.mib_per_second(),
        ));
        runs.push(Run {
            join,
            copied,
            channel,
            copy_cpu_seconds,
            channel_cpu_seconds,
            checksums_cpu_seconds,
        });
        let newest = newest(&cluster).number;
        cluster.wait_until_voter(newest).await?;
        cluster.remove(newest).await?;
    }
    let rows = rows(&runs);
    let notes = notes(&runs, snapshot_bytes);
    let table = rows.iter().map(Row::cells).collect();
    report::result(&machine.lines(), COLUMNS, table, &notes);
    if let Some(path) = &common.json {
        let document = serde_json::json!({
            "machine": machine, "nodes": nodes, "state_bytes": state_bytes,
            "snapshot_bytes": snapshot_bytes, "rows": rows, "notes": notes,
        });
        report::write_json(path, "join", &document)?;
    }
    Ok(())
}

/// Builds a snapshot on every node and compacts its log, so that a joining node needs a snapshot and does not wait
/// for one. Returns the size of the largest snapshot.
async fn prepare_snapshots(cluster: &Cluster) -> Result<u64, Failed> {
    let mut bytes = 0;
    for number in cluster.numbers() {
        let client = cluster.client_of(number).with_timeout(Duration::from_secs(600));
        bytes = bytes.max(client.create_snapshot().await?.bytes);
        client.compact_log().await?;
    }
    Ok(bytes)
}

/// Joins one node and measures it and its sender.
async fn join(cluster: &mut Cluster) -> Result<Join, Failed> {
    let leader = cluster.leader().await?;
    let sender = cluster.node(leader).pid().ok_or("the leader is not running")?;
    // The compactions that follow the writes are no cost of a join.
    wait_until_idle(&[sender], Duration::from_secs(1)).await?;
    measure::reset_peak(sender)?;
    let resident_bytes = measure::memory(sender)?.resident_bytes;
    let sender_cpu = measure::cpu_seconds(sender)?;

    let number = cluster.add().await?;
    cluster.invite(number, Role::Voter).await?;
    let began = Instant::now();
    cluster.node_mut(number).start()?;
    cluster.node_mut(number).wait_until_ready(JOIN_TIMEOUT).await?;
    let seconds = began.elapsed().as_secs_f64();

    cluster.wait_until_listed(number).await?;
    let pull = newest_pull(cluster).await?;
    let sender_cpu_seconds = measure::cpu_seconds(sender)? - sender_cpu;
    let joiner = newest(cluster).pid().ok_or("the joining node is not running")?;
    let sender_node = cluster.node(leader);
    if pull.source != sender_node.id {
        return Err("the leader changed during the join; run again on an idle machine".into());
    }
    Ok(Join {
        seconds,
        pull_seconds: pull.finished_unix_ms.saturating_sub(pull.started_unix_ms) as f64 / 1000.0,
        bytes: pull.total_bytes,
        resent_bytes: pull.resent_bytes,
        sender_growth_bytes: measure::memory(sender)?.peak_bytes.saturating_sub(resident_bytes),
        sender_cpu_seconds,
        joiner_cpu_seconds: measure::cpu_seconds(joiner)?,
        parts: sender_node.data.join("snapshots").join(&pull.snapshot_id).join("parts"),
    })
}

fn newest(cluster: &Cluster) -> &ratoon_harness::Node {
    cluster.nodes.values().last().expect("a cluster has nodes")
}

/// Waits until the newest node has installed its snapshot. Returns the transfer.
async fn newest_pull(cluster: &mut Cluster) -> Result<v1::Transfer, Failed> {
    let pull = cluster.wait_for("the installation of the snapshot", async |cluster| {
        // The list has one pull of each node. The newest node began its pull last.
        let pulls = cluster.client_of(newest(cluster).number).list_transfers().await.ok()?;
        let newest = pulls.into_iter().max_by_key(|pull| pull.started_unix_ms);
        newest.filter(|pull| pull.state == TransferState::Installed.name())
    });
    Ok(pull.await?)
}

/// Copies and syncs the files of a snapshot, and deletes the copy. The source files are in the page cache.
async fn copy(parts: &Path, to: &Path) -> Result<Copied, Failed> {
    let parts = parts.to_owned();
    let to = to.to_owned();
    let copied = tokio::task::spawn_blocking(move || {
        let copied = measure::copy_and_sync(&parts, &to)?;
        std::fs::remove_dir_all(&to)?;
        Ok::<_, std::io::Error>(copied)
    });
    Ok(copied.await??)
}

/// What every join computes: CRC32C at both ends, and BLAKE3 of what the receiver reads back from its files.
fn compute_checksums(parts: &Path) -> std::io::Result<()> {
    let mut buffer = vec![0; 128 * KIB];
    for entry in std::fs::read_dir(parts)? {
        let mut file = std::fs::File::open(entry?.path())?;
        let mut hasher = blake3::Hasher::new();
        while let length @ 1.. = file.read(&mut buffer)? {
            hasher.update(&buffer[..length]);
            for _end in ["sender", "receiver"] {
                black_box(crc32c::crc32c(black_box(&buffer[..length])));
            }
        }
        black_box(hasher.finalize());
    }
    Ok(())
}

/// Also returns the CPU time that this process has used meanwhile.
async fn with_cpu_seconds<T>(
    work: impl Future<Output = Result<T, Failed>>,
) -> Result<(T, f64), Failed> {
    let before = measure::cpu_seconds(std::process::id())?;
    let done = work.await?;
    Ok((done, measure::cpu_seconds(std::process::id())? - before))
}

fn mib_per_second(bytes: u64, seconds: f64) -> f64 {
    bytes as f64 / MIB as f64 / seconds.max(1e-9)
}

#[derive(Serialize)]
struct Row {
    what: &'static str,
    setup: &'static str,
    seconds: Option<Spread>,
    mib_per_second: Option<Spread>,
    sender_growth_mib: Option<Spread>,
    sender_cpu_seconds_per_gib: Option<Spread>,
    joiner_cpu_seconds_per_gib: Option<Spread>,
}

impl Row {
    fn cells(&self) -> Vec<String> {
        let mut cells = vec![self.what.to_owned(), self.setup.to_owned()];
        let figures = [
            self.seconds,
            self.mib_per_second,
            self.sender_growth_mib,
            self.sender_cpu_seconds_per_gib,
            self.joiner_cpu_seconds_per_gib,
        ];
        cells.extend(figures.map(shown));
        cells
    }
}

fn per_gib(bytes: u64, seconds: f64) -> f64 {
    seconds * 1024.0 * MIB as f64 / bytes.max(1) as f64
}

fn rows(runs: &[Run]) -> Vec<Row> {
    let spread = |figure: &dyn Fn(&Run) -> f64| Spread::of(runs.iter().map(figure));
    let baseline = |what, setup, copied: &dyn Fn(&Run) -> Copied| Row {
        what,
        setup,
        seconds: spread(&|run| copied(run).duration.as_secs_f64()),
        mib_per_second: spread(&|run| copied(run).mib_per_second()),
        sender_growth_mib: None,
        sender_cpu_seconds_per_gib: None,
        joiner_cpu_seconds_per_gib: None,
    };
    vec![
        Row {
            what: "join, from start to serving",
            setup: "ratoon",
            seconds: spread(&|run| run.join.seconds),
            mib_per_second: spread(&|run| mib_per_second(run.join.bytes, run.join.seconds)),
            sender_growth_mib: spread(&|r| r.join.sender_growth_bytes as f64 / MIB as f64),
            sender_cpu_seconds_per_gib: spread(&|run| {
                per_gib(run.join.bytes, run.join.sender_cpu_seconds)
            }),
            joiner_cpu_seconds_per_gib: spread(&|run| {
                per_gib(run.join.bytes, run.join.joiner_cpu_seconds)
            }),
        },
        Row {
            what: "transfer and install of the snapshot",
            setup: "disk to disk",
            seconds: spread(&|run| run.join.pull_seconds),
            mib_per_second: spread(&|r| mib_per_second(r.join.bytes, r.join.pull_seconds)),
            sender_growth_mib: None,
            sender_cpu_seconds_per_gib: None,
            joiner_cpu_seconds_per_gib: None,
        },
        baseline("bulk channel, QUIC and TLS", "memory to memory", &|run| run.channel),
        baseline("copy and fsync", "page cache to disk", &|run| run.copied),
    ]
}

fn notes(runs: &[Run], snapshot_bytes: u64) -> Vec<String> {
    let medians = |figure: fn(&Run) -> f64| {
        Spread::of(runs.iter().map(figure)).map_or(f64::NAN, |spread| spread.median)
    };
    let pull = medians(|run| mib_per_second(run.join.bytes, run.join.pull_seconds));
    let channel = medians(|run| run.channel.mib_per_second());
    let copy = medians(|run| run.copied.mib_per_second());
    let cpu = medians(|Run { join, .. }| {
        per_gib(join.bytes, join.sender_cpu_seconds + join.joiner_cpu_seconds)
    });
    let channel_cpu = medians(|run| per_gib(run.join.bytes, run.channel_cpu_seconds));
    let copy_cpu = medians(|run| per_gib(run.join.bytes, run.copy_cpu_seconds));
    let checksums_cpu = medians(|run| per_gib(run.join.bytes, run.checksums_cpu_seconds));
    let resent: u64 = runs.iter().map(|run| run.join.resent_bytes).sum();
    vec![
        format!("the snapshot has {} MiB", snapshot_bytes / MIB as u64),
        format!(
            "the transfer reaches {:.2}x the rate of the channel and {:.2}x that of a copy; {resent} bytes \
             were received more than once",
            pull / channel,
            pull / copy
        ),
        format!(
            "both nodes together take {cpu:.2} CPU s/GiB; the floor is {:.2}: {channel_cpu:.2} for \
             the channel, {copy_cpu:.2} for the copy, and {checksums_cpu:.2} for the checksums",
            channel_cpu + copy_cpu + checksums_cpu
        ),
    ]
}
