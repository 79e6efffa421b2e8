//! The scenario (the *story*) that both examples run. Three nodes replicate one large file, which a
//! client writes to all the time. Three more nodes join, one after the other:
//!
//! | node | what goes wrong |
//! |---|---|
//! | 4 | the link is cut at 25%, and the node is killed at 50% |
//! | 5 | there is an election at 75% |
//! | 6 | the source is killed at 75%, and never returns |
//!
//! Each node is a process, and is killed with SIGKILL. Snapshots travel through a proxy in front of
//! each node, which limits the rate and counts the bytes. A join may cost 1.15 times one snapshot,
//! plus the blocks that have changed between the snapshots that it has pulled from.

#![allow(clippy::print_stdout)]

mod client;
pub mod log_file;
mod process;
pub mod rpc;

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use ratoon_snapshot::testing::tcp::TcpProxy;
use tokio::runtime::Runtime;
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep, timeout_at};

use self::client::Client;
pub use self::client::{Command, Put, Status, VALUE_BYTES};
pub use self::process::Setup;
use self::process::{NodeProcess, Pull};
use self::rpc::Endpoint;

pub type Result<T> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

pub const FOUNDERS: [u64; 3] = [1, 2, 3];
/// A follower that is further behind than this needs a snapshot. Real nodes keep far more.
pub const LOG_ENTRIES_KEPT: u64 = 8;
/// The entries between two snapshots of a node that saves them regularly.
pub const SNAPSHOT_EVERY: u64 = 32;

const MIB: u64 = 1 << 20;
const RECORDS: u32 = 10_000;
const RECORDS_PER_BATCH: u32 = 250;
const WRITE_PAUSE: Duration = Duration::from_millis(50);
const BLOCK_BYTES: usize = 4_096;
const COST_MAX: f64 = 1.15;

/// The bandwidth of a link, bytes per second.
const FULL_RATE: u64 = 24 * MIB;
/// The bandwidth around a fault. It is so low that the transfer outlasts a slow election.
const TRICKLE_RATE: u64 = MIB / 4;

/// Only a story that is stuck waits this long.
const PATIENCE: Duration = Duration::from_secs(180);
const POLL: Duration = Duration::from_millis(20);

/// What differs between the examples.
#[derive(Clone, Copy)]
pub struct Example {
    /// The name of the large file in a snapshot.
    pub file: &'static str,
    /// Hashes the records of the node that has this directory.
    pub digest: fn(&Path) -> Result<blake3::Hash>,
}

/// Plays the story, or runs `node` if the story has started this process.
pub fn play(example: Example, node: impl AsyncFnOnce(Setup) -> Result<()>) -> Result<()> {
    let runtime = Runtime::new()?;
    if let Some(setup) = Setup::of_this_process()? {
        return runtime.block_on(node(setup));
    }

    let root = tempfile::tempdir()?;
    let mut story = Story {
        example,
        client: Client { root: root.path().to_owned() },
        processes: BTreeMap::new(),
        links: BTreeMap::new(),
        writing: Arc::default(),
    };
    runtime.block_on(async {
        story.found_cluster().await?;
        tokio::select! {
            failed = write_for_ever(story.client.clone(), story.writing.clone()) => failed,
            told = story.tell() => told,
        }
    })
}

struct Story {
    example: Example,
    client: Client,
    processes: BTreeMap<u64, NodeProcess>,
    /// The link in front of each node. It outlives the process, and so does its count.
    links: BTreeMap<u64, TcpProxy>,
    /// Writes pause while this is locked.
    writing: Arc<Mutex<()>>,
}

/// The join of one node.
struct Join {
    node: u64,
    /// What the links had carried when it began.
    earlier_bytes: u64,
    /// The id and the large file of each snapshot that the node has pulled from, in order.
    snapshots: Vec<([u8; 32], Vec<u8>)>,
}

impl Story {
    async fn found_cluster(&mut self) -> Result<()> {
        for id in FOUNDERS {
            self.start(id).await?;
        }
        for first_key in (0..RECORDS).step_by(RECORDS_PER_BATCH as usize) {
            self.client.commit(Command::Put(Put::random(first_key, RECORDS_PER_BATCH))).await?;
        }
        println!("nodes 1 to 3 have {RECORDS} records, and a client keeps overwriting them");
        Ok(())
    }

    async fn tell(&mut self) -> Result<()> {
        // Otherwise a newcomer would get the records from the log.
        let loaded = self.client.commit(Command::Status).await?;
        for id in FOUNDERS {
            retry("the logs are compacted", || async {
                ensure(self.client.status(id).await?.compacted >= loaded, "a log is too long")
            })
            .await?;
        }

        self.join_through_a_cut_and_a_crash(4).await?;
        self.join_through_an_election(5).await?;
        self.join_from_a_source_that_dies(6).await
    }

    async fn join_through_a_cut_and_a_crash(&mut self, node: u64) -> Result<()> {
        let mut join = self.begin(node).await?;

        let source = self.advance(&mut join, 25).await?.source;
        println!("  25%: the link to node {source} is cut");
        self.links[&source].cut(true);
        sleep(Duration::from_millis(500)).await;
        self.links[&source].cut(false);

        self.advance(&mut join, 50).await?;
        println!("  50%: node {node} is killed, and restarts");
        self.processes.remove(&node);
        self.start(node).await?;
        let pull = self.watch(&mut join, |pull| pull.is_pulling).await?;
        println!("  it resumes with {}", mib(pull.done_bytes));

        self.finish(join).await
    }

    async fn join_through_an_election(&mut self, node: u64) -> Result<()> {
        let mut join = self.begin(node).await?;
        self.outdate_snapshot(&mut join).await?;

        let source = self.advance(&mut join, 75).await?.source;
        let successor = source % FOUNDERS.len() as u64 + 1;
        println!("  75%: there is an election, which node {successor} wins");
        retry("the election is won", || async {
            let leader = self.client.leader().await?;
            if leader != successor {
                self.client.send(leader, Command::TransferLeader(successor)).await?;
            }
            ensure(leader == successor, "another node leads")
        })
        .await?;

        self.await_other_source(&mut join, source).await?;
        self.finish(join).await
    }

    async fn join_from_a_source_that_dies(&mut self, node: u64) -> Result<()> {
        let mut join = self.begin(node).await?;
        self.outdate_snapshot(&mut join).await?;

        let source = self.advance(&mut join, 75).await?.source;
        println!("  75%: node {source} is killed, and never returns");
        self.processes.remove(&source);
        // Otherwise the kernel would still deliver what the process had sent.
        self.links[&source].cut(true);

        self.await_other_source(&mut join, source).await?;
        self.finish(join).await
    }

    async fn start(&mut self, id: u64) -> Result<()> {
        let (process, link) = NodeProcess::spawn(&self.client.root, id).await?;
        self.processes.insert(id, process);
        self.links.insert(id, link);
        Ok(())
    }

    async fn begin(&mut self, node: u64) -> Result<Join> {
        let mut join = Join { node, earlier_bytes: self.wire_bytes(), snapshots: Vec::new() };
        self.limit_links(TRICKLE_RATE);
        self.start(node).await?;
        self.client.commit(Command::AddLearner(node)).await?;

        let source = self.watch(&mut join, |_| true).await?.source;
        println!("\nnode {node} joins, and pulls a snapshot from node {source}");
        Ok(join)
    }

    /// Lets this percentage of the snapshot cross the wire, and leaves the links at a trickle.
    async fn advance(&self, join: &mut Join, percent: u64) -> Result<Pull> {
        let goal = join.earlier_bytes + join.snapshot_bytes() * percent / 100;
        retry("the transfer advances", || async {
            // Slowing down on the way keeps a busy machine from overshooting.
            let remaining = goal.saturating_sub(self.wire_bytes());
            self.limit_links((remaining * 8).clamp(TRICKLE_RATE, FULL_RATE));
            ensure(remaining == 0, "it is stuck")
        })
        .await?;

        let pull = self.watch(join, |_| true).await?;
        ensure(!pull.is_final, "the fault would miss the transfer")?;
        Ok(pull)
    }

    /// Waits for so many writes that the next leader will offer a newer snapshot.
    async fn outdate_snapshot(&self, join: &mut Join) -> Result<()> {
        let outdated = self.advance(join, 50).await?.index + SNAPSHOT_EVERY + LOG_ENTRIES_KEPT;
        retry("the snapshot is outdated", || async {
            ensure(self.client.commit(Command::Status).await? > outdated, "writes are stuck")
        })
        .await
    }

    /// With raft-rs, a node may also finish its pull, if the source is alive and the log of the new
    /// leader continues that snapshot.
    async fn await_other_source(&self, join: &mut Join, old: u64) -> Result<()> {
        let pull = self.watch(join, |pull| pull.source != old || pull.is_final).await?;
        println!("  it continues with the snapshot of node {}", pull.source);
        Ok(())
    }

    /// Waits until the pull meets a condition, and reads its snapshot while the source still has it.
    async fn watch(&self, join: &mut Join, condition: impl Fn(&Pull) -> bool) -> Result<Pull> {
        let root = &self.client.root;
        let (pull, content) = retry("the pull goes on", || async {
            let pull: Pull = endpoint(root, join.node).call("pull", ()).await?;
            ensure(condition(&pull), "it is stuck")?;
            if join.snapshots.last().is_some_and(|(id, _)| *id == pull.snapshot) {
                return Ok((pull, None));
            }

            let stored: PathBuf = endpoint(root, pull.source).call("locate", pull.snapshot).await?;
            Ok((pull, Some(fs::read(stored.join(self.example.file))?)))
        })
        .await?;

        join.snapshots.extend(content.map(|content| (pull.snapshot, content)));
        Ok(pull)
    }

    /// Lets the node catch up, and checks its records and what the join has cost.
    async fn finish(&mut self, join: Join) -> Result<()> {
        self.limit_links(FULL_RATE);
        let behind = self.client.commit(Command::Status).await?;
        self.await_applied(join.node, behind).await?;

        let paused = self.writing.lock().await;
        let last = self.client.commit(Command::Status).await?;
        let leader = retry("a node leads", || self.client.leader()).await?;
        self.await_applied(leader, last).await?;
        self.await_applied(join.node, last).await?;
        let digest = |id: u64| (self.example.digest)(&self.client.root.join(id.to_string()));
        ensure(digest(join.node)? == digest(leader)?, "the records differ")?;
        println!("  it has the same records as the leader");
        drop(paused);

        // It has played its part, and would only slow down the next join.
        self.processes.remove(&join.node);

        let wire = self.wire_bytes() - join.earlier_bytes;
        let (snapshot, changed) = (join.snapshot_bytes(), join.changed_bytes());
        let cost = (wire as f64 - changed as f64) / snapshot as f64;
        println!(
            "  {} on the wire = {cost:.3} x the snapshot of {} + {} of changed blocks",
            mib(wire),
            mib(snapshot),
            mib(changed)
        );
        ensure(cost <= COST_MAX, "the join has cost too much")
    }

    async fn await_applied(&self, id: u64, index: u64) -> Result<()> {
        retry("a node has caught up", || async {
            ensure(self.client.status(id).await?.applied >= index, "it is behind")
        })
        .await
    }

    fn limit_links(&self, rate: u64) {
        self.links.values().for_each(|link| link.limit(rate));
    }

    /// The bytes that all links have carried, in both directions.
    fn wire_bytes(&self) -> u64 {
        self.links.values().map(TcpProxy::bytes).sum()
    }
}

impl Join {
    fn snapshot_bytes(&self) -> u64 {
        self.snapshots.last().map_or(0, |(_, content)| content.len() as u64)
    }

    /// The size of the blocks in which each snapshot differs from the one before.
    fn changed_bytes(&self) -> u64 {
        let mut changed = 0;
        for pair in self.snapshots.windows(2) {
            let mut old = pair[0].1.chunks(BLOCK_BYTES);
            let new = pair[1].1.chunks(BLOCK_BYTES);
            changed += new.filter(|block| old.next() != Some(block)).count() * BLOCK_BYTES;
        }
        changed as u64
    }
}

async fn write_for_ever(client: Client, writing: Arc<Mutex<()>>) -> Result<()> {
    loop {
        sleep(WRITE_PAUSE).await;
        let _writing = writing.lock().await;
        client.commit(Command::Put(Put::random(rand::random_range(0..RECORDS), 1))).await?;
    }
}

fn endpoint(root: &Path, id: u64) -> Endpoint {
    Endpoint::new(&root.join(id.to_string()))
}

async fn retry<T, F>(goal: &str, attempt: impl Fn() -> F) -> Result<T>
where
    F: Future<Output = Result<T>>,
{
    let deadline = Instant::now() + PATIENCE;
    loop {
        match timeout_at(deadline, attempt()).await.unwrap_or_else(|late| Err(late.into())) {
            Err(_) if Instant::now() + POLL < deadline => sleep(POLL).await,
            Err(error) => return Err(format!("gave up waiting until {goal}: {error}").into()),
            done => return done,
        }
    }
}

fn ensure(is_true: bool, otherwise: &str) -> Result<()> {
    if is_true { Ok(()) } else { Err(otherwise.into()) }
}

fn mib(bytes: u64) -> String {
    format!("{:.1} MiB", bytes as f64 / MIB as f64)
}
