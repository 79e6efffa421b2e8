//! Measures diff, merge, fetch and mirrors between two clusters, each compared with a baseline.
//! docs/benchmarks.md explains the results.

#[allow(dead_code, reason = "this benchmark has its own records")]
#[path = "../support/mod.rs"]
mod support;

use std::fmt::Write as _;
use std::path::Path;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use clap::Parser;
use futures::{StreamExt, TryStreamExt};
use ratoon_client::v1::{Replication, ReplicationState};
use ratoon_client::{
    Client, CloneCollection, CollectionName, OnConflict, ReplicationAction, Revision, ScanOptions,
    WatchOptions, Write,
};
use ratoon_harness::Pair;
use support::Failed;
use support::arguments::Common;
use support::comparisons::{Comparisons, SAMPLING, command, document, key, latencies, p99, timed};
use support::machine::Machine;
use support::report;

#[derive(Parser)]
struct Flags {
    #[command(flatten)]
    common: Common,
    #[arg(long, default_value_t = 1_000_000)]
    records: u64,
    /// Round-trip time between the clusters, ms.
    #[arg(long, default_value_t = 20)]
    delay_ms: u64,
    /// Nodes of each cluster.
    #[arg(long, default_value_t = 3)]
    nodes: usize,
}

struct Bench {
    flags: Flags,
    pair: Pair,
    rows: Comparisons,
}

#[tokio::main]
async fn main() -> ExitCode {
    report::finish(run(Flags::parse())).await
}

async fn run(flags: Flags) -> Result<(), Failed> {
    let directory = flags.common.directory()?;
    let machine = Machine::inspect(directory.path());
    machine.lines().iter().for_each(report::progress);
    let file = directory.path().join("catalog.jsonl");
    let mut lines = String::new();
    for number in 0..flags.records {
        writeln!(lines, "{}", document(number))?;
    }
    std::fs::write(&file, lines)?;
    let round_trip = Duration::from_millis(flags.delay_ms);
    let pair =
        Pair::start(&flags.common.program, directory.path(), flags.nodes, round_trip).await?;
    let mut bench = Bench { flags, pair, rows: Comparisons::default() };
    for run in 1..=bench.flags.common.runs {
        let name = format!("default/catalog-{run}").parse()?;
        bench.fetch(&name, &file).await?;
        bench.mirror(&name).await?;
        bench.merge(&name).await?;
        bench.disturb(&name).await?;
    }
    bench.rows.report("replications", &machine, &bench.flags.common)
}

impl Bench {
    fn clients(&self) -> [Client; 2] {
        self.pair.clusters.each_ref().map(|cluster| cluster.client.clone())
    }

    /// Changes records all over a collection of the first cluster, as fast as an import writes.
    async fn change(&self, name: &CollectionName, count: u64) -> Result<(), Failed> {
        let numbers: Vec<u64> = (0..count).map(|it| it * (self.flags.records / count)).collect();
        let batches = numbers.chunks(1_000).map(|numbers| {
            let writes = numbers.iter().map(|it| Write::put(name, key(*it), document(*it)));
            self.pair.clusters[0].client.write(writes.collect::<Vec<_>>())
        });
        futures::stream::iter(batches).buffer_unordered(8).try_collect::<Vec<_>>().await?;
        Ok(())
    }

    async fn fetch(&mut self, name: &CollectionName, file: &Path) -> Result<(), Failed> {
        let local = name.to_string();
        let remote = format!("{}:{name}", Pair::REMOTE);
        let import = command(
            &self.pair.clusters[0],
            &["import", &file.to_string_lossy(), &local, "--key", "id", "--create"],
        )
        .await?;
        let first = command(&self.pair.clusters[1], &["fetch", &remote, &local]).await?;
        let records = self.flags.records as f64 * 1000.0;
        self.rows.add(
            "first fetch, records/s",
            records / first,
            "import of the same data",
            records / import,
        );
        self.change(name, 100).await?;
        // The receiver closes its connection meanwhile.
        tokio::time::sleep(Duration::from_secs(1)).await;
        let before = self.pair.proxies[0].bytes();
        let again = command(&self.pair.clusters[1], &["fetch", &remote, &local]).await?;
        self.rows.add("fetch of 100 changes, ms", again, "first fetch", first);
        let wire = self.pair.proxies[0].bytes() - before;
        let changed = 100 * (key(0) + &document(0)).len();
        self.rows.add("its bytes on the wire", wire as f64, "the changed records", changed as f64);
        Ok(())
    }

    async fn mirror(&mut self, name: &CollectionName) -> Result<(), Failed> {
        const WRITES: u64 = 1_000;
        let [source, mirror] = self.clients();
        let round_trip = self.flags.delay_ms as f64;
        self.pair.replication(1, name, true).await?;
        self.pair
            .wait_for(1, name, |it| {
                it.state() == ReplicationState::Following
                    && it.received.is_some_and(|it| it.wire_bytes > 0)
            })
            .await?;
        let mut watch = mirror.watch(&name.into(), WatchOptions::default());
        let began = Instant::now();
        watch.next().await?;
        let writing = async {
            for number in 0..WRITES {
                source.put(name, key(number), began.elapsed().as_micros().to_string()).await?;
                tokio::time::sleep(Duration::from_millis(2)).await;
            }
            Ok::<_, Failed>(())
        };
        let reading = async {
            let mut lags = Vec::new();
            while lags.len() < WRITES as usize {
                for record in watch.next().await?.events.into_iter().flat_map(|event| event.record)
                {
                    let sent_us: f64 = std::str::from_utf8(&record.value)?.parse()?;
                    lags.push((began.elapsed().as_micros() as f64 - sent_us) / 1000.0);
                }
            }
            Ok(lags)
        };
        let ((), lags) = tokio::try_join!(writing, reading)?;
        self.rows.add(
            "p99 from a put to a watch of the mirror, ms",
            p99(lags),
            "round trip",
            round_trip,
        );
        let promotion =
            command(&self.pair.clusters[1], &["mirror", "promote", &name.to_string()]).await?;
        self.rows.add("planned promotion, ms", promotion, "round trip", round_trip);
        source.change_replication(&name.into(), ReplicationAction::Drop).await?;
        Ok(())
    }

    async fn merge(&mut self, name: &CollectionName) -> Result<(), Failed> {
        let [client, _] = self.clients();
        let clone: CollectionName = format!("{name}-clone").parse()?;
        let source = name.clone();
        let target = clone.clone();
        let revision = Revision::Now;
        client
            .clone_collection(&CloneCollection {
                source,
                target,
                revision,
                settings: Default::default(),
            })
            .await?;
        self.change(&clone, 100).await?;
        let diff = timed(async {
            let mut diff = client.diff((name, &Revision::Now), (&clone, &Revision::Now), false);
            let mut count = 0;
            while let Some(page) = diff.next().await? {
                count += page.differences.len();
            }
            if count == 100 { Ok(()) } else { Err(Failed::from(format!("{count} differences"))) }
        })
        .await?;
        let scan =
            timed(client.scan(&clone, ScanOptions::default()).try_for_each(async |_| Ok(())))
                .await?;
        self.rows.add("diff of 100 changes in a clone, ms", diff, "scan of the clone", scan);
        let writing = timed(self.change(&clone, self.flags.records / 10)).await?;
        let merge = timed(client.merge(&clone, OnConflict::Refuse)).await?;
        self.rows.add("merge of a tenth of the records, ms", merge, "writing them", writing);
        Ok(())
    }

    /// The receiver's clients with and without a running fetch, in turns.
    async fn disturb(&mut self, own: &CollectionName) -> Result<(), Failed> {
        let [_, client] = self.clients();
        let fetched: CollectionName = format!("{own}-clone").parse()?;
        let mut idle = Vec::new();
        let mut busy = Vec::new();
        let mut rate = 0.0;
        let received = async || {
            client
                .replication(&(&fetched).into())
                .await
                .map(|it| it.received.unwrap_or_default().records)
        };
        for _ in 0..3 {
            idle.extend(latencies(&client, own).await?);
            self.pair.cut(false);
            self.pair.replication(1, &fetched, false).await?;
            // After a cut, the fetch needs some time to connect again.
            let paused = received().await?;
            let moves = |it: &Replication| it.received.is_some_and(|it| it.records > paused);
            self.pair.wait_for(1, &fetched, moves).await?;
            let before = received().await?;
            busy.extend(latencies(&client, own).await?);
            rate += (received().await? - before) as f64 / SAMPLING.as_secs_f64() / 3.0;
            // The fetch pauses. Starting it again discards the pages that it has not applied yet.
            self.pair.cut(true);
            self.pair.replication(1, &fetched, false).await?;
        }
        self.rows.add(
            "p99 of the receiver's clients during a fetch, ms",
            p99(busy),
            "without it",
            p99(idle),
        );
        let first = self.rows.0[0].2.last().map_or(0.0, |run| run.0);
        self.rows.add("that fetch, records/s", rate, "first fetch", first);
        self.pair.cut(false);
        client.change_replication(&(&fetched).into(), ReplicationAction::Drop).await?;
        Ok(())
    }
}
