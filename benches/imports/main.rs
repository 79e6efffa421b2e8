//! Measures `ratoon import`: the first import of a file, the same again, and replacements with few and with many
//! changes; on loopback and over a connection with a delay. docs/benches.md explains the results.

#[path = "../support/mod.rs"]
mod support;

use std::fs::File;
use std::io::{self, BufWriter, Write as _};
use std::path::Path;
use std::process::{ExitCode, Stdio};
use std::time::{Duration, Instant};

use clap::Parser;
use ratoon_client::{Client, Failure};
use ratoon_core::limits::MIB;
use ratoon_harness::{TcpProxy, measure};
use serde::Serialize;
use support::Failed;
use support::arguments::Common;
use support::cluster::{self, Cluster};
use support::machine::Machine;
use support::report::{self, Spread, shown};
use tokio_util::sync::CancellationToken;

#[derive(Parser)]
struct Flags {
    #[command(flatten)]
    common: Common,
    #[arg(long, default_value_t = 100_000)]
    records: u64,
    /// Round-trip time of the slow connection, ms.
    #[arg(long, default_value_t = 40)]
    delay_ms: u64,
    #[arg(long, default_value_t = 3)]
    nodes: usize,
    /// Measure only the first import, and only on loopback.
    #[arg(long)]
    first_only: bool,
}

const COLUMNS: &[&str] = &[
    "what",
    "where",
    "seconds",
    "input records/s",
    "client memory, MiB",
    "written records",
    "removed records",
    "seconds / first import",
    "longest put beside it, ms",
];
/// The name of each import, its input, and its flags.
const IMPORTS: [(&str, Edition, &[&str]); 4] = [
    ("first import", Edition::First, &[]),
    ("the same again", Edition::First, &[]),
    ("replacement of few", Edition::FewChanged, &["--replace"]),
    ("replacement of all", Edition::AllChanged, &["--replace"]),
];
/// Another client writes to another collection with this pause.
const BYSTANDER_PAUSE: Duration = Duration::from_millis(50);
/// Changes and deletions of `Edition::FewChanged`.
const CHANGED: u64 = 100;
const REMOVED: u64 = 10;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Edition {
    First,
    FewChanged,
    AllChanged,
}

#[tokio::main]
async fn main() -> ExitCode {
    report::finish(run(Flags::parse())).await
}

#[derive(Serialize)]
struct Row {
    what: &'static str,
    place: String,
    seconds: Option<Spread>,
    records_per_second: Option<Spread>,
    client_mib: Option<Spread>,
    written: u64,
    removed: u64,
    ratio: Option<Spread>,
    longest_put_ms: Option<Spread>,
}

/// One import.
struct Import {
    seconds: f64,
    peak_bytes: u64,
    written: u64,
    removed: u64,
    longest_put: Duration,
}

async fn run(flags: Flags) -> Result<(), Failed> {
    let Flags { common, records, delay_ms, nodes, first_only } = flags;
    let imports = &IMPORTS[..if first_only { 1 } else { IMPORTS.len() }];
    let directory = common.directory()?;
    let machine = Machine::inspect(directory.path());
    machine.lines().iter().for_each(report::progress);
    let file_of = |edition| directory.path().join(format!("{edition:?}.jsonl"));
    for &(_, edition, _) in imports {
        write_lines(&file_of(edition), records, edition)?;
    }

    report::progress(format!("starting {nodes} nodes"));
    let cluster = cluster::start(&common.program, directory.path(), nodes).await?;
    // A cluster with other content, as in use.
    cluster::fill(&cluster, &cluster::collection("records"), 10_000, 100, 0).await?;
    let direct = cluster.endpoints().first().ok_or("the cluster has no endpoint")?.clone();
    let delayed = TcpProxy::open(&cluster.endpoints(), Duration::from_millis(delay_ms)).await?;
    let places = [
        ("loopback".to_owned(), direct),
        (format!("{delay_ms} ms of delay"), delayed.endpoints[0].clone()),
    ];
    let mut rows = Vec::new();
    for (place, endpoint) in places.into_iter().take(if first_only { 1 } else { 2 }) {
        let mut runs: Vec<Vec<Import>> = Vec::new();
        for run in 1..=common.runs {
            let collection =
                format!("bench/{}-{run}", if rows.is_empty() { "near" } else { "far" });
            let mut run = Vec::new();
            for &(what, edition, flags) in imports {
                let done =
                    import(&cluster, &endpoint, &file_of(edition), &collection, flags).await?;
                report::progress(format!("{place}: {what} in {:.2} s", done.seconds));
                run.push(done);
            }
            runs.push(run);
        }
        for (index, &(what, ..)) in imports.iter().enumerate() {
            let spread = |figure: &dyn Fn(&Import) -> f64| {
                Spread::of(runs.iter().map(|run| figure(&run[index])))
            };
            let last = &runs.last().ok_or("at least one run is needed")?[index];
            rows.push(Row {
                what,
                place: place.clone(),
                seconds: spread(&|done| done.seconds),
                records_per_second: spread(&|done| records as f64 / done.seconds),
                client_mib: spread(&|done| done.peak_bytes as f64 / MIB as f64),
                written: last.written,
                removed: last.removed,
                ratio: Spread::of(runs.iter().map(|run| run[index].seconds / run[0].seconds)),
                longest_put_ms: spread(&|done| 1000.0 * done.longest_put.as_secs_f64()),
            });
        }
    }
    let table = rows.iter().map(|row| {
        let (written, removed) = (row.written.to_string(), row.removed.to_string());
        let (seconds, ratio) = (shown(row.seconds), shown(row.ratio));
        let (rate, memory) = (shown(row.records_per_second), shown(row.client_mib));
        let (what, place, put) =
            (row.what.to_owned(), row.place.clone(), shown(row.longest_put_ms));
        vec![what, place, seconds, rate, memory, written, removed, ratio, put]
    });
    let notes =
        [format!("the replacement of few has {CHANGED} changed and {REMOVED} missing records")];
    report::result(&machine.lines(), COLUMNS, table.collect(), &notes);
    if let Some(path) = &common.json {
        let document = serde_json::json!({"machine": machine, "records": records, "rows": rows});
        report::write_json(path, "imports", &document)?;
    }
    Ok(())
}

/// JSON lines of about 70 bytes, in an order that looks random.
fn write_lines(path: &Path, records: u64, edition: Edition) -> io::Result<()> {
    let records = if edition == Edition::FewChanged { records - REMOVED } else { records };
    let mut file = BufWriter::new(File::create(path)?);
    for number in 0..records {
        // An odd factor maps different numbers to different ones.
        let id = (number as u32).wrapping_mul(0x9e37_79b1);
        let price = match edition {
            Edition::FewChanged if number < CHANGED => 2,
            Edition::First | Edition::FewChanged => 1,
            Edition::AllChanged => 3,
        };
        writeln!(
            file,
            r#"{{"id":"article-{id:08x}","name":"An article","price":{price},"stock":{number}}}"#
        )?;
    }
    file.flush()
}

async fn import(
    cluster: &Cluster,
    endpoint: &str,
    file: &Path,
    collection: &str,
    flags: &[&str],
) -> Result<Import, Failed> {
    let file = file.to_str().ok_or("the directory has no UTF-8 name")?;
    let arguments =
        ["import", file, collection, "--key", "id", "--create", "--json", "--endpoint", endpoint];
    let has_ended = CancellationToken::new();
    let bystander = tokio::spawn(longest_put(cluster.client.clone(), has_ended.clone()));
    let started = Instant::now();
    let mut command = cluster.launcher.command();
    let mut client = command.args(arguments).args(flags).stdout(Stdio::piped()).spawn()?;
    let mut peak_bytes = 0;
    while client.try_wait()?.is_none() {
        // A process that has just ended has no memory.
        peak_bytes = measure::memory(client.id()).map_or(peak_bytes, |memory| memory.peak_bytes);
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    let seconds = started.elapsed().as_secs_f64();
    has_ended.cancel();
    let output = client.wait_with_output()?;
    if !output.status.success() {
        return Err(format!("`import` failed: {}", String::from_utf8_lossy(&output.stdout)).into());
    }
    let document: serde_json::Value = serde_json::from_slice(&output.stdout)?;
    let count = |name: &str| document[name].as_u64().unwrap_or(0);
    Ok(Import {
        seconds,
        peak_bytes,
        written: count("written_records"),
        removed: count("removed_records"),
        longest_put: bystander.await??,
    })
}

async fn longest_put(client: Client, has_ended: CancellationToken) -> Result<Duration, Failure> {
    let (collection, mut longest) = (cluster::collection("records"), Duration::ZERO);
    while !has_ended.is_cancelled() {
        let began = Instant::now();
        client.put(&collection, "bystander", "").await?;
        longest = longest.max(began.elapsed());
        tokio::time::sleep(BYSTANDER_PAUSE).await;
    }
    Ok(longest)
}
