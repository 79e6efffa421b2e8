//! Decides which process stays when two claim the id of one node, as after a copy of a data directory.
//!
//! Both have the node's key, so only a peer that hears both can tell them apart. It asks each
//! process to identify itself when a node connects from a second address. A process that has moved
//! leaves a connection that no longer responds.
//!
//! A node's lineage (`raft/lineage.rs`) cannot replace this rule: a fresh copy of an idle node has
//! lost nothing, and would take the place of the original.

use std::cmp::Ordering;
use std::time::Duration;

use ratoon_model::proto::internal::v1::Position;
use ratoon_model::types::{Code, Failure, Instant, NodeId, UnixTime};

/// Peers may see connections that arrive within this time in different orders.
const RACE_WINDOW: Duration = Duration::from_secs(2);

/// Identifies one run of a node. The id of the older process compares as smaller.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct ProcessId {
    pub started_at: UnixTime,
    pub random: u64,
}

/// A connection in the name of a node.
#[derive(Clone, Copy, Debug)]
pub struct Claim {
    /// The process behind the connection; `None` if it did not respond.
    pub process: Option<ProcessId>,
    /// How far its Raft log has got; `None` if it did not say.
    pub position: Option<Position>,
    /// When the connection arrived, by the monotonic clock of the peer that decides.
    pub arrived_at: Instant,
}

/// What a peer does about two connections of one node from different addresses.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ClaimVerdict {
    /// The node has moved, or one process has two addresses.
    NoConflict,
    /// The later connection may belong to a second process. Close it; its process will dial again.
    LaterUnidentified,
    /// The process of the earlier connection must stop.
    EarlierIsDuplicate,
    /// The process of the later connection must stop.
    LaterIsDuplicate,
}

impl ProcessId {
    pub fn encode(self) -> [u8; 16] {
        (u128::from(self.started_at.as_millis()) << 64 | u128::from(self.random)).to_be_bytes()
    }

    pub fn decode(bytes: &[u8]) -> Option<ProcessId> {
        let number = u128::from_be_bytes(bytes.try_into().ok()?);
        Some(ProcessId {
            started_at: UnixTime::from_millis((number >> 64) as u64),
            random: number as u64,
        })
    }
}

/// Decides which of two processes stays. The process that was connected first stays, because it may
/// have acknowledged entries that the other process lacks. If both connected within `RACE_WINDOW`,
/// all peers must refuse the same process: the one whose log is behind, or else the younger one.
pub fn judge_claims(earlier: Claim, later: Claim) -> ClaimVerdict {
    let is_race = later.arrived_at - earlier.arrived_at < RACE_WINDOW;
    let behind = match (earlier.position, later.position) {
        (Some(first), Some(second)) => (first.term, first.index).cmp(&(second.term, second.index)),
        _ => Ordering::Equal,
    };
    match (earlier.process, later.process) {
        (None, _) => ClaimVerdict::NoConflict,
        (Some(_), None) => ClaimVerdict::LaterUnidentified,
        (Some(first), Some(second)) if first == second => ClaimVerdict::NoConflict,
        (Some(first), Some(second)) if is_race && behind.then(second.cmp(&first)).is_lt() => {
            ClaimVerdict::EarlierIsDuplicate
        }
        (Some(_), Some(_)) => ClaimVerdict::LaterIsDuplicate,
    }
}

/// The error with which a duplicate of `node` stops. `address` belongs to the process that stays.
pub fn duplicate_refused(node: NodeId, address: &str) -> Failure {
    let message = format!("another process already runs as node {node}, at UDP {address}");
    Failure::new(Code::MembershipRefused, message).hint(
        "one of the two data directories is a copy. To add a node, join with an empty directory and \
         a new token; to move this one, stop the other process first",
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    const OLD: ProcessId = ProcessId { started_at: UnixTime::from_millis(1_000), random: 9 };
    const YOUNG: ProcessId = ProcessId { started_at: UnixTime::from_millis(1_001), random: 2 };

    fn judge(earlier: Option<ProcessId>, later: Option<ProcessId>, gap: Duration) -> ClaimVerdict {
        judge_claims(
            Claim { process: earlier, position: None, arrived_at: Instant::from_millis(500) },
            Claim { process: later, position: None, arrived_at: Instant::from_millis(500) + gap },
        )
    }

    #[test]
    fn a_node_that_has_moved_or_has_two_addresses_is_no_duplicate() {
        for (earlier, later) in [(None, Some(YOUNG)), (None, None), (Some(OLD), Some(OLD))] {
            assert_eq!(judge(earlier, later, RACE_WINDOW), ClaimVerdict::NoConflict);
        }
    }

    #[test]
    fn an_established_process_stays_even_if_the_newcomer_is_older() {
        for (earlier, later) in [(OLD, YOUNG), (YOUNG, OLD)] {
            assert_eq!(
                judge(Some(earlier), Some(later), RACE_WINDOW),
                ClaimVerdict::LaterIsDuplicate
            );
        }
        assert_eq!(judge(Some(OLD), None, RACE_WINDOW), ClaimVerdict::LaterUnidentified);
    }

    #[test]
    fn peers_that_see_a_race_in_different_orders_refuse_the_same_process() {
        assert_eq!(
            judge(Some(OLD), Some(YOUNG), RACE_WINDOW - Duration::from_millis(1)),
            ClaimVerdict::LaterIsDuplicate
        );
        assert_eq!(
            judge(Some(YOUNG), Some(OLD), RACE_WINDOW - Duration::from_millis(1)),
            ClaimVerdict::EarlierIsDuplicate
        );
    }

    #[test]
    fn in_a_race_the_process_whose_log_is_behind_stops_even_if_it_is_older() {
        let claim = |process, index| Claim {
            process: Some(process),
            position: Some(Position { term: 2, index, has_voted: false }),
            arrived_at: Instant::ZERO,
        };
        let copy = claim(OLD, 7);
        let original = claim(YOUNG, 8);
        assert_eq!(judge_claims(copy, original), ClaimVerdict::EarlierIsDuplicate);
        assert_eq!(judge_claims(original, copy), ClaimVerdict::LaterIsDuplicate);
    }

    #[test]
    fn a_process_id_is_decoded_only_from_its_sixteen_bytes() {
        assert_eq!(ProcessId::decode(&OLD.encode()), Some(OLD));
        assert_eq!(ProcessId::decode(&OLD.encode()[1..]), None);
    }
}
