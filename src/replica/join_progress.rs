//! The progress of a join. A new node fetches the packs of files after its snapshot, and they may be far
//! larger. So its transfer counts both, from the start.
//!
//! A pack counts as done when it is stored, so the progress does not go backwards after a kill.
//! What had arrived of unfinished packs counts as re-sent then. The other nodes remember the
//! progress, and show it while the node is unreachable.

use std::collections::BTreeMap;
use std::time::Duration;

use ratoon_model::kv::View;
use ratoon_model::proto::v1::{self, NodeStatus, Transfer};
use ratoon_model::types::{Instant, Node, NodeId, Now, Pin, ShownDuration, UnixTime};
use ratoon_snapshot_proto::{PullCounters, RateMeter, TransferState};
use ratoon_store::{StateError, read};

/// The packs that this node has fetched to join.
#[derive(Debug, Default)]
pub struct PackProgress {
    phase: Phase,
    total_bytes: u64,
    done_bytes: u64,
    done_packs: u64,
    /// The counters over all starts of the node. Only `received`, `resent`, `resumes` and
    /// `resumed_from` are used.
    counters: PullCounters,
    rate: RateMeter,
    /// Why the last attempt to fetch packs has failed; empty once bytes arrive again.
    stall_reason: String,
}

#[derive(Clone, Copy, PartialEq, Debug, Default)]
enum Phase {
    /// The node has no state yet, or had all packs when it started.
    #[default]
    NotBegun,
    Fetching,
    Finished {
        at: UnixTime,
    },
}

impl PackProgress {
    /// Continues with the counters of an earlier start. Call it before `update`.
    pub fn restore(&mut self, counters: PullCounters) {
        self.counters = counters;
    }

    /// What to save for `restore`; None unless packs are being fetched.
    pub fn counters(&self) -> Option<PullCounters> {
        (self.phase == Phase::Fetching).then_some(self.counters)
    }

    /// Updates the progress from the state of this node. `held_bytes` sums the packs that it holds.
    pub fn update(
        &mut self,
        view: &dyn View,
        node: NodeId,
        now: Now,
        storage: &v1::FileStorage,
        held_bytes: impl FnOnce() -> Result<u64, StateError>,
    ) -> Result<(), StateError> {
        let is_joining = read::nodes(view)?.iter().any(|own| own.id == node && own.lacks_packs);
        if is_joining && !self.has_begun() {
            self.begin();
        }

        // The state knows of more fetched packs than this process only after a restart, and it may
        // learn of them late, from its log.
        let held_packs = storage.packs - storage.lacking(node);
        if is_joining && held_packs > self.done_packs {
            self.handle_held(held_bytes()?);
            self.done_packs = held_packs;
        }
        self.handle_state(now, storage.bytes, is_joining);
        Ok(())
    }

    fn has_begun(&self) -> bool {
        self.phase != Phase::NotBegun
    }

    /// Begins to count fetched packs. What earlier starts have received counts as re-sent, except
    /// for the part that `handle_held` finds still stored.
    fn begin(&mut self) {
        self.phase = Phase::Fetching;
        let counters = &mut self.counters;
        counters.resumes += u64::from(counters.received > 0);
        counters.resumed_from = 0;
        counters.resent = counters.received;
    }

    /// Credits the packs that the node already holds. `held_bytes` is all that the node has
    /// fetched, including before this process started.
    fn handle_held(&mut self, held_bytes: u64) {
        let found_bytes = held_bytes.saturating_sub(self.done_bytes);
        self.done_bytes += found_bytes;
        let counters = &mut self.counters;
        counters.resumed_from += found_bytes;
        // The counters are saved only now and then.
        counters.received += found_bytes.saturating_sub(counters.resent);
        counters.resent = counters.resent.saturating_sub(found_bytes);
        counters.resumes = counters.resumes.max(u64::from(found_bytes > 0));
    }

    /// Takes what the state says: the size of all packs, and whether this node has yet to fetch some.
    fn handle_state(&mut self, now: Now, total_bytes: u64, is_joining: bool) {
        if self.phase != Phase::Fetching {
            return;
        }
        self.total_bytes = total_bytes;
        if !is_joining {
            self.phase = Phase::Finished { at: now.unix };
        }
    }

    pub fn handle_received(&mut self, now: Now, bytes: u64) {
        if self.phase == Phase::Fetching {
            let was_interrupted = !self.stall_reason.is_empty() && self.counters.received > 0;
            if was_interrupted {
                self.counters.resumes += 1;
                self.counters.resumed_from = self.done_bytes;
            }
            self.counters.received += bytes;
            self.rate.add(now.instant, bytes);
            self.stall_reason.clear();
        }
    }

    pub fn handle_stored(&mut self, pack_bytes: u64) {
        if self.phase == Phase::Fetching {
            self.done_bytes += pack_bytes;
            self.done_packs += 1;
        }
    }

    pub fn handle_failure(&mut self, reason: String) {
        self.stall_reason = reason;
    }

    /// Adds the packs to the transfer of the snapshot that came before them.
    pub fn add_to(&self, now: Now, transfer: &mut Transfer) {
        // The download of a backup has counted them itself.
        if transfer.pack_bytes > 0 {
            return;
        }
        if self.total_bytes == 0 || transfer.state != TransferState::Installed.name() {
            return;
        }

        match self.phase {
            Phase::Fetching => {
                "FetchingPacks".clone_into(&mut transfer.state);
                transfer.finished_unix_ms = 0;
                // Packs may have been deleted since they were fetched.
                transfer.done_bytes += self.done_bytes.min(self.total_bytes);
                transfer.bytes_per_second = self.rate.bytes_per_second(now.instant);
                transfer.stall_reason.clone_from(&self.stall_reason);
            }
            Phase::Finished { at } if transfer.started_unix_ms <= at.as_millis() => {
                transfer.finished_unix_ms = at.as_millis();
                transfer.done_bytes += self.total_bytes;
            }
            // A later snapshot is not part of the join.
            Phase::Finished { .. } | Phase::NotBegun => return,
        }

        let PullCounters { received, resent, resumes, resumed_from, .. } = self.counters;
        transfer.received_bytes += received;
        transfer.resent_bytes += resent;
        transfer.resumes += resumes;
        if resumes > 0 {
            transfer.resumed_from_bytes = transfer.total_bytes + resumed_from;
        }
        add_awaited_packs(transfer, self.total_bytes);
    }
}

/// Adds packs to what has to be transferred. Until a new node has a state, only the other nodes
/// know the size of the packs.
pub fn add_awaited_packs(transfer: &mut Transfer, pack_bytes: u64) {
    transfer.pack_bytes = pack_bytes;
    transfer.total_bytes = transfer.total_bytes.saturating_add(pack_bytes);
    let left = transfer.total_bytes.saturating_sub(transfer.done_bytes);
    transfer.eta_ms = left.saturating_mul(1000).checked_div(transfer.bytes_per_second).unwrap_or(0);
}

/// The unfinished transfers of other nodes, as they last reported them.
#[derive(Debug, Default)]
pub struct SeenTransfers {
    /// The transfers by the id of their receiver, with the time of the report by the monotonic
    /// clock.
    reports: BTreeMap<u64, (Instant, Vec<Transfer>)>,
}

impl SeenTransfers {
    /// The nodes whose status is needed now. Forgets nodes that were removed.
    pub fn receivers(&mut self, nodes: &[Node], pins: &[Pin]) -> Vec<NodeId> {
        self.reports.retain(|id, _| nodes.iter().any(|node| node.id.0 == *id));
        let is_receiver = |node: &&Node| {
            let is_pinned = pins.iter().any(|pin| pin.receiver == node.id);
            node.lacks_packs || is_pinned || self.reports.contains_key(&node.id.0)
        };
        nodes.iter().filter(is_receiver).map(|node| node.id).collect()
    }

    /// Remembers the transfers of a node that has responded, or fills in the remembered transfers
    /// of a node that has not.
    pub fn complete(&mut self, now: Now, status: &mut NodeStatus) {
        if status.reachable {
            let mut unfinished = status.transfers.clone();
            unfinished.retain(|transfer| transfer.finished_unix_ms == 0);
            if unfinished.is_empty() {
                self.reports.remove(&status.id);
            } else {
                self.reports.insert(status.id, (now.instant, unfinished));
            }
        } else if let Some((seen_at, transfers)) = self.reports.get(&status.id) {
            let age = ShownDuration(Duration::from_secs((now.instant - *seen_at).as_secs()));
            status.transfers = transfers.clone();
            for transfer in &mut status.transfers {
                transfer.bytes_per_second = 0;
                transfer.eta_ms = 0;
                transfer.stall_reason =
                    format!("node {} does not answer; it reported this {age} ago", status.id);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(ms: u64) -> Now {
        Now { instant: Instant::from_millis(ms), unix: UnixTime::from_millis(ms) }
    }

    /// An installed snapshot of 100 bytes, with the packs.
    fn shown(progress: &PackProgress, started_unix_ms: u64) -> Transfer {
        let mut transfer = Transfer {
            state: "Installed".to_owned(),
            total_bytes: 100,
            done_bytes: 100,
            started_unix_ms,
            finished_unix_ms: started_unix_ms + 1,
            ..Transfer::default()
        };
        progress.add_to(at(2_000), &mut transfer);
        transfer
    }

    fn fetching() -> PackProgress {
        let mut progress = PackProgress::default();
        progress.begin();
        progress.handle_held(1_000);
        progress.handle_state(at(1_000), 9_000, true);
        progress.handle_received(at(1_000), 2_000);
        progress.handle_stored(2_000);
        progress
    }

    #[test]
    fn a_join_is_in_progress_until_its_packs_have_arrived() {
        let mut progress = fetching();
        let transfer = shown(&progress, 1);
        assert_eq!((transfer.state.as_str(), transfer.finished_unix_ms), ("FetchingPacks", 0));
        assert_eq!((transfer.done_bytes, transfer.total_bytes), (3_100, 9_100));
        assert_eq!(transfer.eta_ms, 3_000);
        progress.handle_state(at(1_500), 9_000, false);
        let transfer = shown(&progress, 1);
        assert_eq!((transfer.state.as_str(), transfer.finished_unix_ms), ("Installed", 1_500));
        assert_eq!((transfer.done_bytes, transfer.total_bytes), (9_100, 9_100));
        assert_eq!(shown(&progress, 1_600).total_bytes, 100, "a later snapshot has no packs");
    }

    #[test]
    fn bytes_that_arrive_after_failed_attempts_are_one_resume() {
        let mut progress = fetching();
        let before = shown(&progress, 1);
        for _ in 0..2 {
            progress.handle_failure("no answer".to_owned());
        }
        for _ in 0..2 {
            progress.handle_received(at(1_500), 10);
        }
        let after = shown(&progress, 1);
        assert_eq!(after.resumes, before.resumes + 1);
        assert_eq!(after.resumed_from_bytes, before.done_bytes);
    }

    #[test]
    fn a_kill_does_not_lower_the_progress_and_what_it_has_wasted_is_counted() {
        let mut progress = PackProgress::default();
        progress.begin();
        let mut held_bytes = 0;
        for kills in 1..=2 {
            progress.handle_state(at(1_000), 9_000, true);
            progress.handle_received(at(1_000), 2_500);
            progress.handle_stored(2_000);
            held_bytes += 2_000;
            let before = shown(&progress, 1);
            let saved = progress.counters().expect("it is fetching");
            progress = PackProgress::default();
            progress.restore(saved);
            progress.begin();
            // The replay of the log reveals the last pack.
            progress.handle_held(held_bytes - 2_000);
            progress.handle_held(held_bytes);
            progress.handle_state(at(1_000), 9_000, true);
            let after = shown(&progress, 1);
            assert_eq!(after.done_bytes, before.done_bytes);
            assert_eq!(after.resumed_from_bytes, before.done_bytes);
            assert_eq!(after.received_bytes, before.received_bytes);
            assert_eq!((after.resumes, after.resent_bytes), (kills, kills * 500));
        }
    }

    #[test]
    fn the_transfer_of_a_silent_node_is_shown_until_it_has_ended_or_the_node_is_removed() {
        let transfer = Transfer { done_bytes: 7, bytes_per_second: 9, ..Transfer::default() };
        let answer = |transfer| NodeStatus {
            id: 4,
            reachable: true,
            transfers: vec![transfer],
            ..NodeStatus::default()
        };
        let during_silence = |seen: &mut SeenTransfers| {
            let mut status = NodeStatus { id: 4, ..NodeStatus::default() };
            seen.complete(at(9_400), &mut status);
            status.transfers
        };
        let mut seen = SeenTransfers::default();
        seen.complete(at(1_000), &mut answer(transfer.clone()));
        let shown = during_silence(&mut seen).remove(0);
        assert_eq!((shown.done_bytes, shown.bytes_per_second), (7, 0));
        assert_eq!(shown.stall_reason, "node 4 does not answer; it reported this 8s ago");
        seen.complete(at(2_000), &mut answer(Transfer { finished_unix_ms: 1, ..transfer.clone() }));
        assert_eq!(during_silence(&mut seen), []);
        seen.complete(at(3_000), &mut answer(transfer));
        assert_eq!(seen.receivers(&[], &[]), []);
        assert_eq!(during_silence(&mut seen), []);
    }

    #[test]
    fn a_failure_is_shown_until_bytes_arrive_again() {
        let mut progress = fetching();
        progress.handle_failure("no answer".to_owned());
        assert_eq!(shown(&progress, 1).stall_reason, "no answer");
        progress.handle_received(at(1_200), 1);
        assert_eq!(shown(&progress, 1).stall_reason, "");
    }
}
