//! The course of one seed.
//!
//! 1. Chaos: a follower falls behind, and faults strike while it pulls. That is repeated.
//! 2. Liveness: all nodes but one are healed, and must catch up while writes go on. Healing that
//!    one too would hide a cluster that waits for it. It is dead, or cannot pull or install.
//! 3. The logs of the others must stay short, however often that node is offered a snapshot.
//! 4. Unless it is dead for good, it is healed, and must catch up too.

use std::fs;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use rand::RngExt;
use ratoon_snapshot::Phase;
use ratoon_snapshot_io::store::list_files;
use tokio::time::{sleep, timeout};

use crate::node::{Adapter, Node, STATE, supervise};
use crate::world::Fault::{Cut, Deaf, Down, Failing, Lossy, Partitioned, Silent, Slow};
use crate::world::{ENTRIES_KEPT, WRITE_EVERY, World};

const ROUNDS: usize = 2;
/// Long enough for a few elections, every timeout of a pull, and the pull itself.
const CATCH_UP_WITHIN: Duration = Duration::from_secs(60);
const FOR_EVER: Duration = Duration::MAX;

pub async fn run<A: Adapter>(world: Arc<World<A>>) {
    for id in world.ids() {
        tokio::spawn(supervise(world.clone(), id));
    }
    world.catch_up(&world.ids()).await;

    for _ in 0..ROUNDS {
        let ends = world.provoke_pull().await;
        for _ in 0..world.draw(1..4) {
            world.strike(world.pick(&ends));
            world.wait(world.draw_time(0..4_000)).await;
        }
    }

    let victim = world.pick(&world.provoke_pull().await);
    let others = Vec::from_iter(world.ids().into_iter().filter(|&id| id != victim));
    world.inject(victim, Down, FOR_EVER);
    others.iter().for_each(|&id| world.heal(id));
    world.catch_up(&others).await;

    // It comes back only when the logs have left it behind, so that it needs a snapshot.
    world.wait(WRITE_EVERY * 2 * ENTRIES_KEPT as u32).await;
    let fate = world.pick(&[Down, Cut, Silent, Failing]);
    world.heal(victim);
    world.inject(victim, fate, FOR_EVER);
    world.check_logs(&others).await;

    if fate == Down {
        world.catch_up(&others).await;
    } else {
        world.heal(victim);
        world.catch_up(&world.ids()).await;
    }
}

/// The faults.
impl<A: Adapter> World<A> {
    /// Makes a node fall behind, and returns at some point of its pull, with that node and the
    /// leader. Earlier faults may prevent the pull.
    async fn provoke_pull(&self) -> [u64; 2] {
        let receiver = self.pick(&self.ids());
        let outage = self.draw_time(6_000..14_000);
        self.inject(receiver, self.pick(&[Down, Partitioned]), outage);
        self.wait(outage).await;

        let phase = self.pick(&[Phase::Connecting, Phase::Pulling, Phase::Verifying]);
        let reaching = async {
            while self.node(receiver).is_none() {
                sleep(Duration::from_millis(10)).await;
            }
            let mut progress = self.node(receiver).unwrap().transfers.progress();
            while progress.next().await.is_some_and(|pull| pull.phase != phase) {}
        };
        let _is_reached = timeout(Duration::from_secs(6), reaching).await;

        // Work on the disk takes no simulated time, so only the turns of tasks lead into it.
        if phase == Phase::Pulling {
            sleep(self.settings.transfer_time * self.draw(0..50) as u32 / 100).await;
        }
        for _ in 0..self.draw(0..6) {
            tokio::spawn(async {}).await.unwrap();
        }

        let leader = self.running().into_iter().find(|node| node.status.lock().is_leader);
        [receiver, leader.map_or(receiver, |node| node.id)]
    }

    fn strike(&self, id: u64) {
        if self.draw(0..4) == 0 {
            self.corrupt(id);
        }

        let faults: [&[_]; 10] = [
            &[Down],
            &[Down],
            &[Partitioned],
            &[Partitioned, Silent],
            &[Deaf],
            &[Lossy],
            &[Cut],
            &[Silent],
            &[Slow],
            &[Failing],
        ];
        let duration = self.draw_time(0..12_000);
        self.pick(&faults).iter().for_each(|&fault| self.inject(id, fault, duration));
    }

    /// Flips a bit in each staged or stored file of a node.
    fn corrupt(&self, id: u64) {
        let Some(node) = self.node(id) else { return };
        let offset = self.draw(0..self.settings.state_bytes as u64) as usize;
        for name in state_files(&node) {
            // Nothing could bring back a state whose only copy is a stored snapshot.
            if !self.settings.is_state_durable && !name.starts_with("incoming") {
                continue;
            }

            let path = node.transfers.config().directory.join(name);
            let mut content = fs::read(&path).unwrap();
            if let Some(byte) = content.get_mut(offset) {
                *byte ^= 1;
                fs::write(path, content).unwrap();
                node.note("had a file corrupted");
            }
        }
    }

    fn draw(&self, range: Range<u64>) -> u64 {
        self.rng.lock().random_range(range)
    }

    fn draw_time(&self, millis: Range<u64>) -> Duration {
        Duration::from_millis(self.draw(millis))
    }

    fn pick<T: Clone>(&self, choices: &[T]) -> T {
        choices[self.draw(0..choices.len() as u64) as usize].clone()
    }
}

/// The checks.
impl<A: Adapter> World<A> {
    /// Lets time pass, and then checks the number of snapshots.
    async fn wait(&self, duration: Duration) {
        sleep(duration).await;
        for node in self.running() {
            let stored = node.transfers.snapshots().len();
            assert!(stored <= self.snapshots_max(), "node {} has {stored} snapshots", node.id);
        }
    }

    /// Besides `keep`: one pinned for each other node, the current one, and one that is arriving.
    fn snapshots_max(&self) -> usize {
        self.settings.keep + (self.settings.nodes as usize - 1) + 2
    }

    /// Waits until new writes are committed, and these nodes have all that are.
    async fn catch_up(&self, ids: &[u64]) {
        let committed = || self.model.lock().committed();
        let (deadline, goal) = (self.now() + CATCH_UP_WITHIN, committed() + ENTRIES_KEPT);
        loop {
            // A follower learns of the last commit a little later.
            let needed = goal.max(committed().saturating_sub(1));
            if ids.iter().all(|&id| self.node(id).is_some_and(|node| node.applied() >= needed)) {
                break;
            }
            assert!(
                self.now() < deadline,
                "{ids:?} have not reached {needed}: {:#?}",
                self.running()
            );
            self.wait(WRITE_EVERY).await;
        }

        for node in ids.iter().map(|&id| self.node(id).unwrap()) {
            node.note("caught up");
            node.checked_state().unwrap();
            let files = state_files(&node);
            assert!(files.len() <= self.snapshots_max(), "node {} has {files:?}", node.id);
        }
    }

    /// Checks that a node which is dead or stuck does not keep the logs of these nodes for long.
    async fn check_logs(&self, ids: &[u64]) {
        // It may keep a log for `idle_timeout` from its first offer, and once more from the offer of
        // a newer snapshot. Compaction also lags by the kept entries, and by one snapshot.
        let idle = self.settings.idle_timeout.div_duration_f64(WRITE_EVERY) as u64;
        let entries_max = 2 * idle + 2 * ENTRIES_KEPT;

        // The pins of the chaos phase must expire first.
        self.wait(WRITE_EVERY * entries_max as u32).await;
        for _ in 0..idle {
            self.wait(WRITE_EVERY).await;
            for &id in ids {
                let status = *self.node(id).unwrap().status.lock();
                let entries = status.applied - status.log_start;
                assert!(entries <= entries_max, "node {id} keeps {entries} entries of its log");
            }
        }
    }
}

/// The copies of the state in the directory of the transfers, except for those in quarantine.
fn state_files<A: Adapter>(node: &Node<A>) -> Vec<String> {
    let mut names = list_files(&node.transfers.config().directory).unwrap();
    names.retain(|name| name.ends_with(STATE) && !name.contains("corrupt-"));
    names
}
