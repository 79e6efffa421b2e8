//! Measures writes and linearizable reads of small records on a cluster of three nodes: throughput,
//! latency and cost.
//!
//! By default, the data is far larger than the caches of a node, and garbage collection runs. Each
//! run also measures etcd and NATS on the same machine, and fdatasync as the baseline of the disk. All
//! stores use mutual TLS and sync every write on a quorum. docs/benchmarks.md explains the results.

mod baseline;
mod churn;
mod etcd;
mod figures;
mod garbage;
mod http;
mod load;
mod nats;
mod peer;
mod store;
#[path = "../support/mod.rs"]
mod support;
mod unary;
mod watches;
mod workload;

use std::collections::BTreeMap;
use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use clap::{Parser, ValueEnum};
use etcd::Etcd;
use figures::Figures;
use load::Timing;
use nats::Nats;
use ratoon_model::limits::MIB;
use store::{Calls, Store};
use support::arguments::Common;
use support::machine::Machine;
use support::{Failed, cluster, report};
use watches::Interest;
use workload::Load;

const NODES: usize = 3;
/// Number of clients that share a connection. With more, a single HTTP/2 connection would limit the
/// throughput.
const CLIENTS_PER_CONNECTION: usize = 64;
const CHURN_VALUE_BYTES: usize = 4096;
const LOADS: &str = "put:64,put:64:all,get:64,get:64:all";
const UNARY: &str = "ratoon";
const MULTIPLEXED: &str = "ratoon, multiplexed";

/// The disk needs no long run.
const BASELINE_MAX: Duration = Duration::from_secs(3);

#[derive(Parser)]
struct Flags {
    #[command(flatten)]
    common: Common,
    /// Each is MIX:CLIENTS for a closed loop, or MIX:RATE/s for an open one. With `:all`, the clients call
    /// all nodes instead of the leader.
    #[arg(long, value_delimiter = ',', default_value = LOADS)]
    loads: Vec<Load>,
    /// Collect versions after this many seconds, so that garbage collection runs during the measurements.
    #[arg(long, value_name = "SECONDS", default_value_t = 10)]
    history: u64,
    /// Measure only the store with this name; may be repeated.
    #[arg(long, value_name = "STORE")]
    only: Vec<String>,
    /// Duration of one measurement.
    #[arg(long, default_value_t = 30.0)]
    seconds: f64,
    /// Seconds of load before each measurement.
    #[arg(long, default_value_t = 2.0)]
    warm_up: f64,
    /// Number of keys.
    #[arg(long, default_value_t = 1_000_000)]
    keys: usize,
    /// Length of the random values, bytes.
    #[arg(long, default_value_t = 1024)]
    value_bytes: usize,
    /// Measure only garbage collection, with this many MiB of writes. 0: run the other measurements.
    #[arg(long, default_value_t = 0)]
    churn_mib: u64,
    /// Measure only what garbage collection costs clients, in this many turns of two minutes.
    #[arg(long, default_value_t = 0, conflicts_with_all = ["churn_mib", "history", "loads"])]
    garbage_turns: u32,
    /// The load of these turns, as in `--loads`.
    #[arg(long, default_value = "put:512")]
    garbage_load: Load,
    /// The etcd binary. If it is not installed, etcd is not measured.
    #[arg(long, default_value = "etcd")]
    etcd: String,
    /// The NATS server, from version 2.11 on. If it is not installed, NATS is not measured.
    #[arg(long, default_value = "nats-server")]
    nats: String,
    /// Another build of ratoon to compare with; may be repeated.
    #[arg(long, value_name = "PROGRAM")]
    before: Vec<std::path::PathBuf>,
    /// Further clusters of ratoon to compare with.
    #[arg(long, value_delimiter = ',')]
    variants: Vec<Variant>,
}

impl Flags {
    fn selects(&self, store: &str) -> bool {
        self.only.is_empty() || self.only.iter().any(|only| store == only)
    }
}

fn no_store() -> Failed {
    format!("--only names no store; try `{UNARY}` or `{MULTIPLEXED}`").into()
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Variant {
    /// The clients use the library without its stream, so each put has a session.
    Sessions,
    /// The clients use HTTP/1.1, each with its own connection.
    Http1,
    /// The clients use HTTP/2, and share connections.
    Http2,
    /// 1,000 watches by prefix are open, and each write is sent to one of them.
    Watches,
    /// 1,000 watches by prefix are open, and no write concerns them.
    IdleWatches,
}

impl Variant {
    async fn start(self, flags: &Flags, parent: &Path) -> Result<Store, Failed> {
        let program = &flags.common.program;
        let directory = parent.join(format!("{self:?}"));
        std::fs::create_dir(&directory)?;
        let (name, interest) = match self {
            Variant::Sessions => {
                let cluster = cluster::start(program, &directory, NODES).await?;
                return Ok(Store::ratoon("ratoon with sessions", cluster, Calls::Sessions));
            }
            Variant::Http1 => return http_store(program, &directory, http::Version::Http1).await,
            Variant::Http2 => return http_store(program, &directory, http::Version::Http2).await,
            Variant::Watches if flags.keys != 10_000 => {
                return Err("the watches cover 10,000 keys: add --keys 10000".into());
            }
            Variant::Watches => ("ratoon with watches", Interest::Every),
            Variant::IdleWatches => ("ratoon with idle watches", Interest::None),
        };
        let cluster = cluster::start(program, &directory, NODES).await?;
        let watches = watches::open(&cluster, interest).await?;
        Ok(Store::watched(name, cluster, watches))
    }
}

async fn http_store(
    program: &Path,
    directory: &Path,
    version: http::Version,
) -> Result<Store, Failed> {
    let (cluster, access) = http::start(program, directory, version).await?;
    Ok(Store::http(cluster, access))
}

/// The clients share the CPU cores with the stores, and spent a fifth of their time in `malloc` and `free`.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

#[tokio::main]
async fn main() -> ExitCode {
    report::finish(run(Flags::parse())).await
}

async fn run(flags: Flags) -> Result<(), Failed> {
    let directory = flags.common.directory()?;
    let machine = Machine::inspect(directory.path());
    machine.lines().iter().for_each(report::progress);
    if flags.garbage_turns > 0 {
        return measure_garbage_collection(&flags, directory.path(), &machine).await;
    }

    report::progress("starting three nodes of ratoon");
    let mut cluster = cluster::start(&flags.common.program, directory.path(), NODES).await?;
    if flags.churn_mib > 0 {
        let churn_bytes = flags.churn_mib * MIB as u64;
        let rows = churn::run(&mut cluster, churn_bytes, CHURN_VALUE_BYTES).await?;
        report::result(&machine.lines(), churn::COLUMNS, rows, &[]);
        return Ok(());
    }
    let mut stores = vec![Store::ratoon(UNARY, cluster, Calls::Unary)];
    let mut notes = start_others(&flags, directory.path(), &mut stores).await?;
    stores.retain(|store| flags.selects(store.name()));
    if stores.is_empty() {
        return Err(no_store());
    }

    let history = Duration::from_secs(flags.history);
    let mut written_before = BTreeMap::new();
    for store in &mut stores {
        report::progress(format!("{}: writing {} keys", store.name(), flags.keys));
        store.keep_history(history).await?;
        store.fill(flags.keys, flags.value_bytes).await?;
        written_before.insert(store.name().to_owned(), store.settle(history).await?);
        store.pause()?;
    }

    let timing = Timing {
        warm_up: Duration::from_secs_f64(flags.warm_up),
        duration: Duration::from_secs_f64(flags.seconds),
    };
    let mut figures = Figures::default();
    for run in 1..=flags.common.runs {
        figures.add_baseline(
            baseline::run(directory.path(), flags.value_bytes, timing.duration.min(BASELINE_MAX))
                .await?,
        );
        for load in &flags.loads {
            // Alternate between the stores, so that other load on the machine affects them equally.
            // Only one runs at a time, so each pays for its own compactions and garbage collection.
            for store in stores.iter_mut().filter(|store| store.runs(load.mix)) {
                store.resume().await?;
                let measured = load::measure(store, load, timing, &flags).await?;
                store.pause()?;
                report::progress(format!("run {run}: {}, {load}: {measured}", store.name()));
                figures.add(store.name(), load, measured);
            }
        }
        // A measurement inherits the dirty pages of the one before, so each store goes first in turn.
        stores.rotate_left(1);
    }

    // One compaction writes as much as many seconds of puts, so only the total is meaningful.
    for store in &stores {
        store.resume().await?;
        let written = store.settle(history).await? - written_before[store.name()];
        store.pause()?;
        notes.extend(figures.add_disk_bytes(store.name(), written));
        let share = store.state_bytes() as f64 / (flags.keys * flags.value_bytes) as f64;
        notes.push(format!("{}: its state takes {share:.2} times the live values", store.name()));
    }
    notes.extend(figures.comparisons(UNARY, |other| other != MULTIPLEXED));
    notes.extend(
        figures.comparisons(MULTIPLEXED, |other| {
            other.starts_with("etcd") || other.starts_with("NATS")
        }),
    );
    print("writes", &figures, &notes, &machine, &flags)
}

async fn measure_garbage_collection(
    flags: &Flags,
    directory: &Path,
    machine: &Machine,
) -> Result<(), Failed> {
    let mut stores = vec![(UNARY, Calls::Unary), (MULTIPLEXED, Calls::Multiplexed)];
    stores.retain(|(name, _)| flags.selects(name));
    if stores.is_empty() {
        return Err(no_store());
    }
    let mut figures = Figures::default();
    let mut notes = Vec::new();
    figures.add_baseline(baseline::run(directory, flags.value_bytes, BASELINE_MAX).await?);
    for store in stores {
        notes.extend(garbage::run(store, directory, flags, &mut figures).await?);
    }
    print("garbage", &figures, &notes, machine, flags)
}

/// Also writes the results to the JSON file, under `name`.
fn print(
    name: &str,
    figures: &Figures,
    notes: &[String],
    machine: &Machine,
    flags: &Flags,
) -> Result<(), Failed> {
    report::result(&machine.lines(), figures::COLUMNS, figures.rows(), notes);
    if let Some(path) = &flags.common.json {
        report::write_json(path, name, &figures.document(machine, notes))?;
    }
    Ok(())
}

/// Adds the stores that the first one is compared with. Returns notes about those that are missing.
async fn start_others(
    flags: &Flags,
    directory: &Path,
    stores: &mut Vec<Store>,
) -> Result<Vec<String>, Failed> {
    let own = (MULTIPLEXED.to_owned(), &flags.common.program, Calls::Multiplexed);
    let before =
        flags.before.iter().map(|program| (program.display().to_string(), program, Calls::Unary));
    for (number, (name, program, calls)) in [own].into_iter().chain(before).enumerate() {
        let directory = directory.join(format!("other-{number}"));
        std::fs::create_dir(&directory)?;
        stores.push(Store::ratoon(&name, cluster::start(program, &directory, NODES).await?, calls));
    }
    for variant in &flags.variants {
        stores.push(variant.start(flags, directory).await?);
    }
    let history = Duration::from_secs(flags.history);
    let etcd = Etcd::start(&flags.etcd, directory, NODES, history).await?.map(Store::etcd);
    let nats = Nats::start(&flags.nats, directory, NODES).await?.map(Store::nats);

    let mut notes = Vec::new();
    for (peer, name, package) in [(etcd, "etcd", "etcd-server"), (nats, "NATS", "nats-server")] {
        if let Some(peer) = peer {
            report::progress(format!("started three nodes of {}", peer.name()));
            stores.push(peer);
        } else {
            notes.push(format!("{name} is not installed, so there is no comparison; on Debian: apt-get install {package}"));
        }
    }
    Ok(notes)
}
