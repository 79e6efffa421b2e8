//! The kinds of faults: whether each leaves a quorum, and what it must hit.

use serde::{Deserialize, Serialize};

/// Whether a fault leaves a quorum of the voters.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Quorum {
    /// A quorum is running and connected: writes must continue.
    Kept,
    /// There is no quorum: no write can be acknowledged.
    Lost,
    /// Not known in advance.
    #[default]
    #[serde(alias = "open")]
    Unknown,
}

/// What a fault must hit at least once. Otherwise the checks fail.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MustHit {
    /// Datagrams that the proxies drop.
    Datagrams,
    /// Processes that are killed or paused.
    Processes,
    /// The checks require no effect.
    #[default]
    Nothing,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Kind {
    pub name: &'static str,
    pub quorum: Quorum,
    pub must_hit: MustHit,
}

impl Kind {
    /// The same kind while another fault is active. Both together may leave no quorum. The other
    /// fault may leave no datagrams to drop, but this fault must still hit its processes.
    pub const fn with_another_fault(self) -> Kind {
        let must_hit = match self.must_hit {
            MustHit::Processes => MustHit::Processes,
            MustHit::Datagrams | MustHit::Nothing => MustHit::Nothing,
        };
        Kind { quorum: Quorum::Unknown, must_hit, ..self }
    }
}

macro_rules! kinds {
    ($($id:ident = $name:literal, $quorum:ident, $must_hit:ident;)*) => {
        $(
            pub const $id: Kind =
                Kind { name: $name, quorum: Quorum::$quorum, must_hit: MustHit::$must_hit };
        )*
        #[cfg(test)]
        const KINDS: &[Kind] = &[$($id),*];
    };
}

kinds! {
    CUT = "cut", Kept, Datagrams;
    KILL_RECEIVER = "kill receiver", Kept, Processes;
    KILL_SOURCE = "kill source", Kept, Processes;
    LEADER_KILLED = "leader killed", Kept, Processes;
    LEADER_PAUSED = "leader paused", Kept, Processes;
    LEADER_TRANSFERRED = "leadership transferred", Kept, Nothing;
    DISK_TOO_SMALL = "disk too small", Kept, Nothing;
    DISK_FILLS_UP = "disk fills up", Kept, Nothing;
    // The scenario waits for the crash, and only then records the fault. So no process stops while
    // the fault is active.
    CRASH_AT_FAILPOINT = "crash at a failpoint", Kept, Nothing;
    POWER_OF_RECEIVER = "power loss of the receiver", Kept, Processes;
    POWER_OF_SOURCE = "power loss of the source", Kept, Processes;
    POWER_OF_LEADER = "power loss of the leader", Kept, Processes;
    POWER_OF_BOTH_ENDS = "power loss of receiver and source", Kept, Processes;
    POWER_OF_RECEIVER_AFTER = "power loss after the pull", Kept, Processes;
    POWER_OF_INITIAL_NODES = "power loss of initial nodes", Lost, Processes;
    POWER_OF_ALL = "power loss of all nodes", Lost, Processes;
    KILL_ONE = "kill", Kept, Processes;
    KILL_LEADER = "kill leader", Kept, Processes;
    KILL_QUORUM = "kill quorum", Lost, Processes;
    KILL_ALL = "kill all", Lost, Processes;
    PAUSE_ONE = "pause", Kept, Processes;
    PAUSE_LEADER = "pause leader", Kept, Processes;
    PAUSE_QUORUM = "pause quorum", Lost, Processes;
    PARTITION_ONE = "partition one", Kept, Datagrams;
    PARTITION_LEADER = "partition leader", Kept, Datagrams;
    PARTITION_ALL = "partition all", Lost, Datagrams;
    RECEIVES_NOTHING = "receives nothing", Kept, Datagrams;
    SENDS_NOTHING = "sends nothing", Kept, Datagrams;
    RING = "ring", Kept, Datagrams;
    // The links that are cut at the same time are random.
    SWIZZLE = "swizzle", Unknown, Datagrams;
    LOSSY = "lossy", Kept, Datagrams;
    ONE_WAY = "one way", Kept, Datagrams;
    BAD_LINK = "bad link", Unknown, Nothing;
    RESTART = "restart", Kept, Processes;
    // The transfer for which a step has waited never reached its percentage.
    MISSED = "missed", Unknown, Processes;
    WIPE = "wipe", Kept, Processes;
    NEW_RELEASE = "restart with another release", Kept, Processes;
    FINALIZE = "finalize", Kept, Nothing;
    AWAY_KILLED = "killed for long", Kept, Processes;
    AWAY_CUT_OFF = "cut off for long", Kept, Datagrams;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_kind_has_a_unique_name() {
        let mut names: Vec<&str> = KINDS.iter().map(|kind| kind.name).collect();
        names.sort_unstable();
        names.dedup();
        assert_eq!(names.len(), KINDS.len());
    }

    #[test]
    fn with_another_fault_the_quorum_is_unknown_and_only_processes_must_be_hit() {
        let cut = CUT.with_another_fault();
        assert_eq!((cut.quorum, cut.must_hit), (Quorum::Unknown, MustHit::Nothing));
        assert_eq!(KILL_ONE.with_another_fault().must_hit, MustHit::Processes);
    }
}
