//! Faults that last longer than those of a usual run, one at a time, in clusters that had random faults before.

use std::collections::BTreeSet;

use ratoon_core::host::Priority;
use ratoon_history::random::Random;
use ratoon_model::types::{Command, Severity};

use super::*;
use crate::trace::Listener;
use crate::workloads::{Features, Workloads};
use crate::world::World;

const CLUSTERS: usize = 4;

#[derive(Clone, Copy, Debug)]
enum Outage {
    FollowerDown,
    QuorumDown,
    LeaderCutOff,
    FollowerPaused,
    FullDisk,
    SlowLeader,
    WrongClock,
}

struct Run {
    world: World,
    workloads: Workloads,
}

impl Run {
    /// None unless the seed ends with three voters and no other node.
    fn recovered(seed: u64) -> Option<Run> {
        let mut random = Random::new(seed);
        let features = Features::default();
        let mut world = World::new(features.settings(&mut random), random, &Listener::default());
        let mut workloads = Workloads::begin(&mut world, features).unwrap();
        while world.steps() < 5_000 {
            workloads.step(&mut world).unwrap();
        }
        world.end_faults();
        let mut run = Run { world, workloads };
        run.pass(100);
        let cluster = run.cluster();
        let has_three = |node: &NodeId| {
            cluster.is_running(*node) && cluster.node_status(*node).voters.len() == 3
        };
        let is_right = cluster.members().len() == 3 && cluster.members().iter().all(has_three);
        let has_true_time =
            is_right && cluster.node_status(cluster.members()[0]).clock_unconfirmed_ms == 0;
        has_true_time.then_some(run)
    }

    fn cluster(&mut self) -> &mut Cluster {
        &mut self.world.clusters[0]
    }

    /// Returns the codes, except notices, that some node reports at the end.
    fn pass(&mut self, seconds: u64) -> BTreeSet<String> {
        for _ in 0..seconds {
            let cluster = &mut self.world.clusters[0];
            let until_us = self.world.environment.executor.now_us() + 1_000_000;
            // An idle cluster would not notice its disks.
            if let Some(host) = cluster.some_host() {
                let writer = host.clone();
                let write =
                    async move { drop(writer.propose(Command::step_clock(0, false)).await) };
                host.start(Priority::Normal, Box::pin(write));
            }
            while self.world.now_us() < until_us {
                self.workloads.step_and_check(&mut self.world).unwrap();
            }
        }
        let cluster = self.cluster();
        let all = cluster.members().into_iter().flat_map(|node| cluster.conditions(node));
        all.filter(|found| found.severity() > Severity::Notice).map(|found| found.code).collect()
    }

    /// The leader first.
    fn nodes(&mut self) -> Vec<NodeId> {
        let cluster = self.cluster();
        let mut nodes = cluster.members();
        nodes.sort_by_key(|node| cluster.node_status(*node).leader != node.0);
        nodes
    }

    /// Returns the health conditions that must report the fault.
    fn begin(&mut self, outage: Outage) -> &'static [ConditionCode] {
        use ConditionCode::*;
        let [leader, follower, other] = self.nodes()[..] else {
            unreachable!("there are three nodes")
        };
        let cluster = self.cluster();
        match outage {
            Outage::FollowerDown => {
                cluster.crash(follower).unwrap();
                &[NodeUnreachable, QuorumAtRisk]
            }
            Outage::QuorumDown => {
                [leader, follower].into_iter().for_each(|node| cluster.crash(node).unwrap());
                &[NodeUnreachable, NoLeader, DataOld]
            }
            Outage::LeaderCutOff => {
                for node in [follower, other] {
                    cluster.network.cut(leader, node);
                    cluster.network.cut(node, leader);
                }
                &[NodeUnreachable, NoLeader, DataOld]
            }
            Outage::FollowerPaused => {
                cluster.machine_mut(follower).paused_until_us = cluster.now_us + 61_000_000;
                &[NodeUnreachable]
            }
            Outage::FullDisk => {
                cluster.set_disk_space(follower, 0);
                &[DiskFull]
            }
            Outage::SlowLeader => {
                cluster.machine_mut(leader).slow_until_us = u64::MAX;
                &[DiskSlow]
            }
            Outage::WrongClock => {
                cluster.machine_mut(follower).skew_ms = 60_000;
                &[ClockWrong]
            }
        }
    }
}

#[test]
#[ignore = "slow: make test-all"]
fn a_fault_of_a_minute_is_named_until_it_ends_and_a_cluster_without_faults_has_no_condition() {
    use Outage::*;
    for (seed, mut run) in
        (1..).filter_map(|seed| Some((seed, Run::recovered(seed)?))).take(CLUSTERS)
    {
        for outage in [
            FollowerDown,
            QuorumDown,
            LeaderCutOff,
            FollowerPaused,
            FullDisk,
            SlowLeader,
            WrongClock,
        ] {
            assert_eq!(run.pass(40), BTreeSet::new(), "seed {seed}, before {outage:?}");
            let leader = run.nodes()[0];
            let expected = run.begin(outage);
            let reported = run.pass(60);
            assert!(
                expected.iter().all(|code| reported.contains(code.as_str())),
                "seed {seed}, {outage:?}: {reported:?}"
            );
            if matches!(outage, SlowLeader) {
                assert_ne!(run.nodes()[0], leader, "seed {seed}: the slow node still leads");
            }
            run.world.end_faults();
        }
        assert_eq!(run.pass(40), BTreeSet::new(), "seed {seed}, in the end");
    }
}
