//! Compares the read latency of two builds of `ratoon`, for a collection that is not a clone. Runs
//! one node of each build with the same records, and alternates between them.

use std::path::Path;
use std::time::Instant;

use bytes::Bytes;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use ratoon_model::types::ScanOptions;

use super::support::Failed;
use super::support::cluster::{self, Cluster, collection, fill, key};
use super::support::report::{self, Spread};
use super::{Flags, Row};

const RECORDS: u64 = 20_000;
const PAGE: u32 = 500;
/// Number of gets and of scanned pages in one run.
const GETS: usize = 2_000;
const PAGES: usize = 50;

#[derive(Default)]
struct Figures {
    gets: Vec<f64>,
    scans: Vec<f64>,
}

pub async fn compare(flags: &Flags, before: &Path, directory: &Path) -> Result<Vec<Row>, Failed> {
    let mut clusters = Vec::new();
    for (name, program) in [("before", before), ("now", &flags.common.program)] {
        report::progress(format!("starting a node of {}", program.display()));
        let directory = directory.join(name);
        std::fs::create_dir(&directory)?;
        let cluster = cluster::start(program, &directory, 1).await?;
        fill(&cluster, &collection("records"), RECORDS, flags.value_bytes, 3).await?;
        clusters.push((name, cluster, Figures::default()));
    }
    let mut random = StdRng::seed_from_u64(2);
    for run in 0..=flags.common.runs {
        for (_, cluster, figures) in &mut clusters {
            let (get, scan) = measure(cluster, &mut random).await?;
            // The first run only warms up the caches.
            if run > 0 {
                figures.gets.push(get);
                figures.scans.push(scan);
            }
        }
    }
    let mut rows = Vec::new();
    for what in ["get, one client", "scan, one client, per record"] {
        let mut first = None;
        for (name, _, figures) in &clusters {
            let list = if what.starts_with("get") { &figures.gets } else { &figures.scans };
            let microseconds = Spread::of(list.iter().copied());
            let median = microseconds.map(|spread| spread.median);
            let ratio = median.zip(*first.get_or_insert(median)).map(|(now, before)| now / before);
            rows.push(Row { what, of: (*name).to_owned(), microseconds, ratio, bytes: None });
        }
    }
    Ok(rows)
}

/// Microseconds per get and per scanned record, with linearizable reads of one client.
async fn measure(cluster: &Cluster, random: &mut StdRng) -> Result<(f64, f64), Failed> {
    let client = cluster.client();
    let collection = &collection("records");
    let keys: Vec<Bytes> = (0..GETS).map(|_| key(random.random_range(0..RECORDS))).collect();
    let started = Instant::now();
    for key in keys {
        let got = client.get(collection, key).await?;
        got.ok_or("a record is missing")?;
    }
    let get = started.elapsed().as_secs_f64() * 1e6 / GETS as f64;
    let mut found = 0;
    let started = Instant::now();
    for _ in 0..PAGES {
        let start = key(random.random_range(0..RECORDS - u64::from(PAGE)));
        let options = ScanOptions { start, ..ScanOptions::default() };
        let page = client.scan_pages(collection, options).next(PAGE.into()).await?;
        found += page.map_or(0, |page| page.records.len());
    }
    let scan = started.elapsed().as_secs_f64() * 1e6 / found as f64;
    Ok((get, scan))
}
