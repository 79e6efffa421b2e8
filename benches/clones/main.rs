//! Measures copy-on-write clones: creating them from a small and a large source, and reading through clones of
//! several depths.
//!
//! Runs the state machine and its database in this process, because Raft and the network would hide small
//! differences. `--before` also compares reads of ordinary collections with another build of ratoon.
//! docs/benchmarks.md explains the results.

mod before;
#[path = "../support/store.rs"]
mod store;
#[allow(dead_code, reason = "shared by all benchmarks, each of which uses a part")]
#[path = "../support/mod.rs"]
mod support;

use std::path::PathBuf;
use std::process::ExitCode;

use clap::Parser;
use ratoon_model::types::CollectionName;
use serde::Serialize;
use store::Store;
use support::Failed;
use support::arguments::Common;
use support::machine::Machine;
use support::report::{self, Spread, digits, shown};

#[derive(Parser)]
struct Flags {
    #[command(flatten)]
    common: Common,
    /// Records of the large source.
    #[arg(long, default_value_t = 1_000_000)]
    records: u64,
    /// Length of the random values, bytes.
    #[arg(long, default_value_t = 100)]
    value_bytes: usize,
    /// Number of clones of each source.
    #[arg(long, default_value_t = 200)]
    clones: usize,
    /// Number of gets from each collection in a run.
    #[arg(long, default_value_t = 20_000)]
    gets: u64,
    /// Number of pages scanned in each collection in a run.
    #[arg(long, default_value_t = 200)]
    pages: u64,
    /// Another `ratoon` binary with which to compare reads of ordinary collections.
    #[arg(long)]
    before: Option<PathBuf>,
}

/// Records of the small source.
const SMALL: u64 = 1_000;
/// Records of one page of a scan.
const PAGE: u32 = 500;
/// Each clone overwrites every n-th record of its source.
const OVERWRITTEN_EVERY: usize = 100;
/// Depth of the deepest clone.
const DEPTH_MAX: u64 = 8;
/// Depths of the clones that are read.
const DEPTHS_READ: [u64; 3] = [1, 2, DEPTH_MAX];

const COLUMNS: &[&str] = &["what", "of", "microseconds", "relative to the first", "bytes written"];

#[tokio::main]
async fn main() -> ExitCode {
    report::finish(run(Flags::parse())).await
}

#[derive(Serialize)]
struct Row {
    what: &'static str,
    of: String,
    microseconds: Option<Spread>,
    ratio: Option<f64>,
    bytes: Option<usize>,
}

async fn run(flags: Flags) -> Result<(), Failed> {
    let directory = flags.common.directory()?;
    let machine = Machine::inspect(directory.path());
    machine.lines().iter().for_each(report::progress);
    let mut rows = tokio::task::block_in_place(|| {
        let mut store = Store::create(&directory.path().join("state"), flags.value_bytes)?;
        let mut rows = measure_clones(&mut store, &flags)?;
        rows.extend(measure_reads(&mut store, &flags)?);
        Ok::<_, Failed>(rows)
    })?;
    if let Some(before) = &flags.before {
        rows.extend(before::compare(&flags, before, directory.path()).await?);
    }
    let cells = rows.iter().map(Row::cells).collect();
    report::result(&machine.lines(), COLUMNS, cells, &[]);
    if let Some(path) = &flags.common.json {
        let document = serde_json::json!({ "machine": machine, "rows": rows });
        report::write_json(path, "clones", &document)?;
    }
    Ok(())
}

fn collection(name: &str) -> CollectionName {
    CollectionName::parse("default", name).expect("the name is valid")
}

/// Alternately clones a small and a large source.
fn measure_clones(store: &mut Store, flags: &Flags) -> Result<Vec<Row>, Failed> {
    let sources = [("small", SMALL), ("large", flags.records)];
    for (name, records) in sources {
        report::progress(format!("writing {records} records"));
        store.fill(&collection(name), records)?;
    }
    let mut costs = [Vec::new(), Vec::new()];
    let mut bytes = [0; 2];
    for number in 0..flags.clones {
        for (which, (name, _)) in sources.iter().enumerate() {
            let cost = store.clone(&collection(name), &collection(&format!("{name}-{number}")))?;
            costs[which].push(cost.duration.as_secs_f64() * 1e6);
            bytes[which] = bytes[which].max(cost.batch.bytes());
        }
    }
    let spreads = costs.map(Spread::of);
    let first = spreads[0].map(|spread| spread.median);
    let rows = sources.iter().zip(spreads).zip(bytes);
    Ok(rows
        .map(|(((_, records), microseconds), bytes)| Row {
            what: "clone",
            of: format!("{records} records"),
            microseconds,
            ratio: microseconds.zip(first).map(|(spread, first)| spread.median / first),
            bytes: Some(bytes),
        })
        .collect())
}

/// Creates clones of clones and returns those to be read, with their depths. Each clone overwrites some records of
/// its source, because reads skip empty layers.
fn nest_clones(store: &mut Store, flags: &Flags) -> Result<Vec<(u64, CollectionName)>, Failed> {
    let mut clones = Vec::new();
    let mut source = collection("large");
    for depth in 1..=DEPTH_MAX {
        let clone = collection(&format!("depth-{depth}"));
        store.clone(&source, &clone)?;
        let overwritten: Vec<u64> =
            (depth..flags.records).step_by(OVERWRITTEN_EVERY).take(10_000).collect();
        for numbers in overwritten.chunks(1_000) {
            store.put(&clone, numbers.iter().copied())?;
        }
        clones.push((depth, clone.clone()));
        source = clone;
    }
    store.flush()?;
    clones.retain(|(depth, _)| DEPTHS_READ.contains(depth));
    Ok(clones)
}

/// Alternately reads the source and its clones.
fn measure_reads(store: &mut Store, flags: &Flags) -> Result<Vec<Row>, Failed> {
    report::progress("creating clones of clones");
    let mut read: Vec<(String, CollectionName)> = vec![("the source".into(), collection("large"))];
    // A clone without writes of its own.
    read.push(("a clone, unwritten".into(), collection("large-0")));
    for (depth, clone) in nest_clones(store, flags)? {
        read.push((format!("a clone, depth {depth}"), clone));
    }
    let mut gets = vec![Vec::new(); read.len()];
    let mut scans = vec![Vec::new(); read.len()];
    // The first run only warms up the caches.
    for run in 0..=flags.common.runs {
        for (which, (_, collection)) in read.iter().enumerate() {
            let got = store.gets(collection, flags.records, flags.gets)?;
            let scanned = store.scans(collection, flags.records, (flags.pages, PAGE))?;
            if run > 0 {
                gets[which].push(got.duration.as_secs_f64() * 1e6 / got.records as f64);
                scans[which].push(scanned.duration.as_secs_f64() * 1e6 / scanned.records as f64);
            }
        }
        report::progress(format!("run {run} of {}", flags.common.runs));
    }
    let rows = |what, figures: Vec<Vec<f64>>| {
        let spreads: Vec<Option<Spread>> = figures.into_iter().map(Spread::of).collect();
        let first = spreads[0].map(|spread| spread.median);
        let rows = read.iter().zip(spreads).map(|((of, _), microseconds)| Row {
            what,
            of: of.clone(),
            microseconds,
            ratio: microseconds.zip(first).map(|(spread, first)| spread.median / first),
            bytes: None,
        });
        rows.collect::<Vec<Row>>()
    };
    let mut all = rows("get", gets);
    all.extend(rows("scan, per record", scans));
    Ok(all)
}

impl Row {
    fn cells(&self) -> Vec<String> {
        vec![
            self.what.to_owned(),
            self.of.clone(),
            shown(self.microseconds),
            self.ratio.map_or_else(|| "-".to_owned(), digits),
            self.bytes.map_or_else(|| "-".to_owned(), |bytes| bytes.to_string()),
        ]
    }
}
