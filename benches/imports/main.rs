//! Measures `ratoon import`: the first import of a file, the same again, and a replacement with few changes; on
//! loopback and over a connection with a delay. docs/benches.md explains the results.

#[path = "../support/mod.rs"]
mod support;

use std::fmt::Write as _;
use std::path::Path;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use clap::Parser;
use ratoon_harness::TcpProxy;
use serde::Serialize;
use support::Failed;
use support::arguments::Common;
use support::cluster::{self, Cluster};
use support::machine::Machine;
use support::report::{self, Spread, shown};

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
}

const COLUMNS: &[&str] =
    &["what", "where", "seconds", "written records", "removed records", "seconds / first import"];
/// Changes and deletions of the replacement.
const CHANGED: u64 = 100;
const REMOVED: u64 = 10;

#[tokio::main]
async fn main() -> ExitCode {
    report::finish(run(Flags::parse())).await
}

#[derive(Serialize)]
struct Row {
    what: &'static str,
    place: String,
    seconds: Option<Spread>,
    written: u64,
    removed: u64,
    ratio: Option<Spread>,
}

/// One import.
struct Import {
    seconds: f64,
    written: u64,
    removed: u64,
}

async fn run(flags: Flags) -> Result<(), Failed> {
    let Flags { common, records, delay_ms, nodes } = flags;
    let directory = common.directory()?;
    let machine = Machine::inspect(directory.path());
    machine.lines().iter().for_each(report::progress);
    let (first, second) =
        (directory.path().join("first.jsonl"), directory.path().join("second.jsonl"));
    std::fs::write(&first, lines(records, false))?;
    std::fs::write(&second, lines(records, true))?;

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
    for (place, endpoint) in places {
        let mut runs: Vec<[Import; 3]> = Vec::new();
        for run in 1..=common.runs {
            let collection =
                format!("bench/{}-{run}", if rows.is_empty() { "near" } else { "far" });
            let import =
                |file: &Path, flags: &[&str]| import(&cluster, &endpoint, file, &collection, flags);
            let run =
                [import(&first, &[])?, import(&first, &[])?, import(&second, &["--replace"])?];
            report::progress(format!(
                "{place}: first {:.2} s, again {:.2} s, replaced {:.2} s",
                run[0].seconds, run[1].seconds, run[2].seconds
            ));
            runs.push(run);
        }
        for (index, what) in
            ["first import", "the same again", "replacement"].into_iter().enumerate()
        {
            let last = &runs.last().ok_or("at least one run is needed")?[index];
            rows.push(Row {
                what,
                place: place.clone(),
                seconds: Spread::of(runs.iter().map(|run| run[index].seconds)),
                written: last.written,
                removed: last.removed,
                ratio: Spread::of(runs.iter().map(|run| run[index].seconds / run[0].seconds)),
            });
        }
    }
    let table = rows.iter().map(|row| {
        let (written, removed) = (row.written.to_string(), row.removed.to_string());
        let (seconds, ratio) = (shown(row.seconds), shown(row.ratio));
        vec![row.what.to_owned(), row.place.clone(), seconds, written, removed, ratio]
    });
    let notes = [format!("the replacement has {CHANGED} changed and {REMOVED} missing records")];
    report::result(&machine.lines(), COLUMNS, table.collect(), &notes);
    if let Some(path) = &common.json {
        let document = serde_json::json!({"machine": machine, "records": records, "rows": rows});
        report::write_json(path, "imports", &document)?;
    }
    Ok(())
}

/// JSON lines. The changed ones have other values, and lack the last records.
fn lines(records: u64, is_changed: bool) -> String {
    let (records, changed) = if is_changed { (records - REMOVED, CHANGED) } else { (records, 0) };
    let mut lines = String::new();
    for number in 0..records {
        let price = if number < changed { 2 } else { 1 };
        // Writing to a String cannot fail.
        let _ = writeln!(
            lines,
            r#"{{"id":"article-{number:08}","name":"An article of the catalogue","price":{price},"stock":{number}}}"#
        );
    }
    lines
}

fn import(
    cluster: &Cluster,
    endpoint: &str,
    file: &Path,
    collection: &str,
    flags: &[&str],
) -> Result<Import, Failed> {
    let file = file.to_str().ok_or("the directory has no UTF-8 name")?;
    let arguments =
        ["import", file, collection, "--key", "id", "--create", "--json", "--endpoint", endpoint];
    let started = Instant::now();
    let outcome = cluster.launcher.run(&[&arguments, flags].concat(), &[])?;
    let seconds = started.elapsed().as_secs_f64();
    let document =
        outcome.document().ok_or_else(|| format!("`import` failed: {}", outcome.stderr))?;
    let count = |name: &str| document[name].as_u64().unwrap_or(0);
    Ok(Import { seconds, written: count("written_records"), removed: count("removed_records") })
}
