//! Runs a load against a store, and measures it.
//!
//! In a closed loop, the clients slow down with the store, and a stall delays only one operation of each. In an
//! open loop, every operation has a scheduled time, from which its latency counts.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use hdrhistogram::Histogram;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use ratoon_harness::measure;
use tokio::task::JoinSet;

use super::Flags;
use super::store::{Session, Store};
use super::support::cluster::key;
use super::support::{Failed, report};
use super::workload::{Keys, Load, Mix, Operation, Pace};

/// Operations in progress in an open loop. Further ones are late, which counts as their latency.
const OPEN_LOOP_CLIENTS: usize = 512;
/// A long measurement reports the size of the state at this interval.
const PROGRESS_EVERY: Duration = Duration::from_secs(30);
/// Upper limit of the histogram, microseconds.
const LATENCY_MICROSECONDS_MAX: u64 = 120_000_000;

#[derive(Clone, Copy)]
pub struct Timing {
    /// Load before the measurement.
    pub warm_up: Duration,
    pub duration: Duration,
}

pub struct Measured {
    pub rate: f64,
    /// Time from the request to the response, microseconds.
    pub latencies: Histogram<u64>,
    /// CPU time of all nodes per operation.
    pub servers_cpu_microseconds: f64,
    /// CPU time of this process per operation.
    pub client_cpu_microseconds: f64,
    /// Syncs of the leader's log per operation.
    pub syncs: f64,
    /// All puts, including those of the warm-up.
    pub puts: u64,
}

impl fmt::Display for Measured {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let milliseconds = |quantile| self.milliseconds(quantile);
        write!(
            f,
            "{:.0}/s, p50 {:.2} ms, p99 {:.2} ms",
            self.rate,
            milliseconds(0.5),
            milliseconds(0.99)
        )
    }
}

impl Measured {
    /// A quantile of the latencies, milliseconds.
    pub fn milliseconds(&self, quantile: f64) -> f64 {
        self.latencies.value_at_quantile(quantile) as f64 / 1000.0
    }
}

pub fn value(random: &mut StdRng, length: usize) -> Bytes {
    let mut value = vec![0; length];
    random.fill(&mut value[..]);
    Bytes::from(value)
}

struct Counters {
    at: Instant,
    servers_cpu_seconds: f64,
    client_cpu_seconds: f64,
    syncs: f64,
}

impl Counters {
    async fn read(store: &mut Store) -> Result<Self, Failed> {
        let mut servers_cpu_seconds = 0.0;
        for pid in store.pids() {
            servers_cpu_seconds += measure::cpu_seconds(pid)?;
        }
        Ok(Counters {
            syncs: store.syncs().await?,
            client_cpu_seconds: measure::cpu_seconds(std::process::id())?,
            servers_cpu_seconds,
            at: Instant::now(),
        })
    }
}

/// Runs the load, waits for the warm-up, and measures.
pub async fn measure(
    store: &mut Store,
    load: &Load,
    timing: Timing,
    flags: &Flags,
) -> Result<Measured, Failed> {
    let (count, interval) = match load.pace {
        Pace::Clients(count) => (count, None),
        Pace::Rate(rate) => (OPEN_LOOP_CLIENTS, Some(Duration::from_secs(1) / rate)),
    };
    let sessions = store.connect(count, load.targets).await?;
    let plan = Arc::new(Plan {
        mix: load.mix,
        keys: Keys::new(flags.keys),
        value_bytes: flags.value_bytes,
        interval,
        began: Instant::now(),
        operations: AtomicU32::new(0),
        puts: AtomicU32::new(0),
        is_over: AtomicBool::new(false),
    });
    let mut clients = JoinSet::new();
    for session in sessions {
        clients.spawn(plan.clone().run(session));
    }
    tokio::time::sleep(timing.warm_up).await;
    let before = Counters::read(store).await?;
    wait(store, &plan, timing.duration).await;
    let after = Counters::read(store).await?;
    plan.is_over.store(true, Ordering::Relaxed);
    let mut latencies = Histogram::new_with_max(LATENCY_MICROSECONDS_MAX, 3)?;
    while let Some(ended) = clients.join_next().await {
        for (ended_at, duration) in ended?? {
            if ended_at >= before.at && ended_at < after.at {
                let microseconds = duration.as_micros().min(LATENCY_MICROSECONDS_MAX.into());
                latencies.record(u64::try_from(microseconds)?)?;
            }
        }
    }
    // At least 1, to avoid a division by zero if the store is blocked.
    let operations = latencies.len().max(1) as f64;
    let cpu = |before: f64, after: f64| (after - before) * 1e6 / operations;
    Ok(Measured {
        rate: latencies.len() as f64 / (after.at - before.at).as_secs_f64(),
        latencies,
        servers_cpu_microseconds: cpu(before.servers_cpu_seconds, after.servers_cpu_seconds),
        client_cpu_microseconds: cpu(before.client_cpu_seconds, after.client_cpu_seconds),
        syncs: (after.syncs - before.syncs) / operations,
        puts: plan.puts.load(Ordering::Relaxed).into(),
    })
}

async fn wait(store: &Store, plan: &Plan, duration: Duration) {
    let end = Instant::now() + duration;
    while end.saturating_duration_since(Instant::now()) > PROGRESS_EVERY {
        let before = plan.operations.load(Ordering::Relaxed);
        tokio::time::sleep(PROGRESS_EVERY).await;
        let rate =
            u64::from(plan.operations.load(Ordering::Relaxed) - before) / PROGRESS_EVERY.as_secs();
        let seconds = plan.began.elapsed().as_secs();
        let mib = store.state_bytes() >> 20;
        report::progress(format!(
            "{}, after {seconds} s: {rate}/s, a state of {mib} MiB",
            store.name()
        ));
    }
    tokio::time::sleep_until(end.into()).await;
}

/// What the clients of one measurement share.
struct Plan {
    mix: Mix,
    keys: Keys,
    value_bytes: usize,
    /// Between the scheduled times of two operations. None: a closed loop.
    interval: Option<Duration>,
    began: Instant,
    /// Those that clients have taken so far.
    operations: AtomicU32,
    puts: AtomicU32,
    is_over: AtomicBool,
}

impl Plan {
    /// Runs one client. Returns the completion time and the latency of each operation. A failed
    /// operation aborts the benchmark, because none should fail without faults.
    async fn run(self: Arc<Self>, session: Session) -> Result<Vec<(Instant, Duration)>, Failed> {
        let mut done = Vec::new();
        let mut random = StdRng::seed_from_u64(rand::random());
        while !self.is_over.load(Ordering::Relaxed) {
            let number = self.operations.fetch_add(1, Ordering::Relaxed);
            let started = match self.interval {
                None => Instant::now(),
                Some(interval) => {
                    let due = self.began + interval * number;
                    tokio::time::sleep_until(due.into()).await;
                    due
                }
            };
            self.perform(&session, &mut random).await?;
            let ended = Instant::now();
            done.push((ended, ended - started));
        }
        Ok(done)
    }

    async fn perform(&self, session: &Session, random: &mut StdRng) -> Result<(), Failed> {
        match self.keys.draw(self.mix, random) {
            Operation::Empty => session.call_nothing().await,
            Operation::Put(number) => {
                self.puts.fetch_add(1, Ordering::Relaxed);
                session.put(key(number), value(random, self.value_bytes)).await
            }
            Operation::Get(number) => match session.get(key(number)).await? {
                Some(bytes) if bytes == self.value_bytes => Ok(()),
                found => Err(format!("a get found {found:?} bytes").into()),
            },
            Operation::Scan { from, records } => match session.scan(key(from), records).await? {
                0 => Err("a scan found nothing".into()),
                _ => Ok(()),
            },
        }
    }
}
