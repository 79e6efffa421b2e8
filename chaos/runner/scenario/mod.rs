//! The scenarios: the settings and the dataset of the cluster, the faults, and the minimum that
//! must happen.

pub mod files;
pub mod membership;
pub mod network;
mod processes;
mod transfer;

use std::pin::Pin;
use std::time::Duration;

use anyhow::Result;
use ratoon_harness::Node;
use ratoon_model::limits::MIB;
use transfer::FaultPlan;

use super::checks::Minimum;
use super::cluster::ChaosCluster;

pub use membership::AWAY_FIRST;

/// Runs rounds of a scenario until its time is over; the last round is completed.
type RunScenario =
    for<'a> fn(&'a mut ChaosCluster) -> Pin<Box<dyn Future<Output = Result<()>> + 'a>>;

pub struct Scenario {
    pub name: &'static str,
    pub about: &'static str,
    /// How long it runs before a release.
    pub duration: Duration,
    /// The size of the dataset, which does not compress.
    pub dataset_bytes: u64,
    /// Limit of every node's bulk channel in bytes per second; 0: none.
    pub bulk_rate: u64,
    /// Settings of every node, as `key=value`.
    pub settings: &'static [&'static str],
    /// Minimum of acknowledged writes per minute.
    pub writes_per_minute_min: u64,
    /// What else must happen, so that the run proves something.
    pub minimum: Minimum,
    /// Changes each node before its first start.
    pub set_up: fn(&mut Node) -> Result<()>,
    pub run: RunScenario,
}

pub const fn at_least(faults: usize, installed: usize, resumes_of_one: u64) -> Minimum {
    Minimum { writes: 0, faults, installed, resumes_of_one }
}

const FILES: &str = "snapshot.method=files";
const RANGES: &str = "snapshot.method=ranges";

/// Nodes join, and faults interrupt their transfers.
pub const TRANSFER: Scenario = Scenario {
    name: "",
    about: "",
    duration: Duration::from_secs(600),
    dataset_bytes: 64 * MIB as u64,
    bulk_rate: 4 * MIB as u64,
    settings: &[FILES],
    writes_per_minute_min: 300,
    minimum: at_least(3, 1, 1),
    set_up: |_| Ok(()),
    run: |cluster| Box::pin(transfer::run(cluster, FaultPlan::Cuts)),
};

/// Faults of a cluster with a small dataset.
pub const CLUSTER: Scenario = Scenario {
    duration: Duration::from_secs(180),
    dataset_bytes: 8 * MIB as u64,
    bulk_rate: 0,
    settings: &[],
    writes_per_minute_min: 200,
    minimum: at_least(2, 0, 0),
    ..TRANSFER
};

/// The built-in scenarios.
pub const SCENARIOS: &[Scenario] = &[
    Scenario {
        name: "cuts",
        about: "nodes join one after the other; their links are cut after random numbers of bytes",
        ..TRANSFER
    },
    Scenario {
        name: "hundred-cuts",
        about: "one transfer of more than 500 MB, cut more than 100 times",
        dataset_bytes: 512 * MIB as u64,
        bulk_rate: 8 * MIB as u64,
        minimum: at_least(100, 1, 100),
        run: |cluster| Box::pin(transfer::run(cluster, FaultPlan::HundredCuts)),
        ..TRANSFER
    },
    Scenario {
        name: "narrow",
        about: "8 MiB over 1 Mbit/s, cut every 5 s",
        dataset_bytes: 8 * MIB as u64,
        bulk_rate: 0,
        minimum: at_least(10, 1, 5),
        run: |cluster| Box::pin(transfer::run(cluster, FaultPlan::Narrow)),
        ..TRANSFER
    },
    Scenario {
        name: "every-5-percent",
        about: "one transfer, cut at every multiple of 5 % of its bytes",
        minimum: at_least(15, 1, 12),
        run: |cluster| Box::pin(transfer::run(cluster, FaultPlan::EveryFivePercent)),
        ..TRANSFER
    },
    Scenario {
        name: "kill-receiver",
        about: "the receiver of a transfer is killed, at random bytes",
        run: |cluster| Box::pin(transfer::run(cluster, FaultPlan::KillReceiver)),
        ..TRANSFER
    },
    Scenario {
        name: "kill-source",
        about: "the source of a transfer is killed, at random bytes",
        run: |cluster| Box::pin(transfer::run(cluster, FaultPlan::KillSource)),
        ..TRANSFER
    },
    Scenario {
        name: "ranges",
        about: "nodes pull key ranges; their links are cut, they are killed, and a source stays dead",
        settings: &[RANGES],
        run: |cluster| Box::pin(transfer::run(cluster, FaultPlan::LostSource)),
        ..TRANSFER
    },
    Scenario {
        name: "leader-changes",
        about: "leaders are replaced, killed and paused during a transfer",
        minimum: at_least(3, 1, 0),
        run: |cluster| Box::pin(transfer::run(cluster, FaultPlan::LeaderChanges)),
        ..TRANSFER
    },
    Scenario {
        name: "joiners",
        about: "three nodes join at the same time, and each of them is cut off and killed",
        dataset_bytes: 48 * MIB as u64,
        minimum: at_least(3, 3, 1),
        run: |cluster| Box::pin(transfer::joiners(cluster)),
        ..TRANSFER
    },
    Scenario {
        name: "kills",
        about: "one node, the leader, a majority or all nodes are killed",
        run: |cluster| Box::pin(processes::kills(cluster)),
        ..CLUSTER
    },
    Scenario {
        name: "pauses",
        about: "one node, the leader or a majority is paused",
        run: |cluster| Box::pin(processes::pauses(cluster)),
        ..CLUSTER
    },
    Scenario {
        name: "partitions",
        about: "one node, the leader or every node is cut off in both directions",
        run: |cluster| Box::pin(network::partitions(cluster)),
        ..CLUSTER
    },
    Scenario {
        name: "one-way",
        about: "a node receives nothing, or nothing that it sends arrives",
        run: |cluster| Box::pin(network::one_way(cluster)),
        ..CLUSTER
    },
    Scenario {
        name: "ring",
        about: "five nodes, each connected to its two neighbours only",
        run: |cluster| Box::pin(network::ring(cluster)),
        ..CLUSTER
    },
    Scenario {
        name: "swizzle",
        about: "links are cut one by one, and restored in another order",
        run: |cluster| Box::pin(network::swizzle(cluster)),
        ..CLUSTER
    },
    Scenario {
        name: "lossy",
        about: "loss, duplication, reordering and delay on every link",
        writes_per_minute_min: 100,
        run: |cluster| Box::pin(network::lossy(cluster)),
        ..CLUSTER
    },
    Scenario {
        name: "members",
        about: "nodes are added and removed, the leadership moves, and nodes are killed meanwhile",
        minimum: at_least(1, 1, 0),
        run: |cluster| Box::pin(membership::members(cluster)),
        ..CLUSTER
    },
    Scenario {
        name: "wipe",
        about: "a node loses its disk, is removed, and a new node replaces it",
        minimum: at_least(1, 1, 0),
        run: |cluster| Box::pin(membership::wipe(cluster)),
        ..CLUSTER
    },
    Scenario {
        name: "compaction",
        about: "the log is compacted while a node is away, which then needs a snapshot",
        settings: &["raft.log_bytes_kept=4194304"],
        minimum: at_least(1, 1, 0),
        run: |cluster| Box::pin(membership::compaction(cluster)),
        ..CLUSTER
    },
    Scenario {
        name: "everything",
        about: "all kinds of faults, several at once, while nodes join and leave",
        dataset_bytes: 32 * MIB as u64,
        bulk_rate: 4 * MIB as u64,
        writes_per_minute_min: 100,
        minimum: at_least(4, 1, 0),
        run: |cluster| Box::pin(membership::everything(cluster)),
        ..CLUSTER
    },
    Scenario {
        name: "files",
        about: "files are written, deleted and backed up during the faults of `everything`",
        settings: files::SETTINGS,
        writes_per_minute_min: 100,
        minimum: at_least(2, 1, 0),
        run: |cluster| Box::pin(files::run(cluster)),
        ..CLUSTER
    },
];

impl Scenario {
    /// Settings of every node, as `key=value`.
    pub fn settings(&self) -> Vec<String> {
        let rate = format!("bulk.bytes_per_second_max={}", self.bulk_rate);
        let settings = self.settings.iter().map(|&setting| setting.to_owned());
        std::iter::once(rate).chain(settings).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_scenario_has_a_unique_name_and_a_minimum() {
        let all = || SCENARIOS.iter();
        let mut names: Vec<&str> = all().map(|scenario| scenario.name).collect();
        names.sort_unstable();
        names.dedup();
        assert_eq!(names.len(), all().count());
        for scenario in all() {
            assert!(scenario.writes_per_minute_min > 0 && scenario.minimum.faults > 0);
            assert!(!scenario.about.is_empty());
        }
    }
}
