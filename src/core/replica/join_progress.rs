//! The progress of a join. A new node fetches the packs of files after its snapshot, and they may be far
//! larger. So its transfer counts both, from the start.

use crate::kv::View;
use crate::proto::v1::Transfer;
use crate::state::{StateError, files, read};
use crate::transfer::RateMeter;
use crate::types::NodeId;
use crate::types::{Now, TransferState};

/// The packs that this node has fetched to join, since it started.
#[derive(Debug, Default)]
pub struct PackProgress {
    phase: Phase,
    total_bytes: u64,
    done_bytes: u64,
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
        unix_ms: u64,
    },
}

impl PackProgress {
    /// Follows the state of this node.
    pub fn update(&mut self, view: &dyn View, node: NodeId, now: Now) -> Result<(), StateError> {
        let is_joining = read::nodes(view)?.iter().any(|own| own.id == node && own.lacks_packs);
        if is_joining && !self.has_begun() {
            let storage = files::storage(view)?;
            // Only a node that restarts during its join has to read the rows.
            let held = match storage.lacking(node) == storage.packs {
                true => Vec::new(),
                false => files::packs(view, |_, row| row.holders.contains(&node.0))?,
            };
            self.begin(held.iter().map(|(_, row)| row.bytes).sum());
        }
        self.handle_state(now, files::storage(view)?.bytes, is_joining);
        Ok(())
    }

    fn has_begun(&self) -> bool {
        self.phase != Phase::NotBegun
    }

    /// `held_bytes`: what the node has fetched before it started.
    fn begin(&mut self, held_bytes: u64) {
        if !self.has_begun() {
            self.phase = Phase::Fetching;
            self.done_bytes = held_bytes;
        }
    }

    /// Takes what the state says: the size of all packs, and whether this node has yet to fetch some.
    fn handle_state(&mut self, now: Now, total_bytes: u64, is_joining: bool) {
        if self.phase != Phase::Fetching {
            return;
        }
        self.total_bytes = total_bytes;
        if !is_joining {
            self.phase = Phase::Finished { unix_ms: now.unix_ms };
        }
    }

    pub fn handle_received(&mut self, now: Now, bytes: u64) {
        if self.phase == Phase::Fetching {
            self.done_bytes += bytes;
            self.rate.add(now.monotonic_ms, bytes);
            self.stall_reason.clear();
        }
    }

    pub fn handle_failure(&mut self, reason: String) {
        self.stall_reason = reason;
    }

    /// Adds the packs to the transfer of the snapshot that came before them.
    pub fn add_to(&self, now: Now, transfer: &mut Transfer) {
        if self.total_bytes == 0 || transfer.state != TransferState::Installed.name() {
            return;
        }
        match self.phase {
            Phase::Fetching => {
                "FetchingPacks".clone_into(&mut transfer.state);
                transfer.finished_unix_ms = 0;
                // Received bytes include the indexes of the packs.
                transfer.done_bytes += self.done_bytes.min(self.total_bytes);
                transfer.bytes_per_second = self.rate.bytes_per_second(now.monotonic_ms);
                transfer.stall_reason.clone_from(&self.stall_reason);
            }
            Phase::Finished { unix_ms } if transfer.started_unix_ms <= unix_ms => {
                transfer.finished_unix_ms = unix_ms;
                transfer.done_bytes += self.total_bytes;
            }
            // A later snapshot is no part of the join.
            Phase::Finished { .. } | Phase::NotBegun => return,
        }
        transfer.received_bytes += self.done_bytes;
        add_awaited_packs(transfer, self.total_bytes);
    }
}

/// Adds packs to what has to cross. Until a new node has a state, only the others know their size.
pub fn add_awaited_packs(transfer: &mut Transfer, pack_bytes: u64) {
    transfer.pack_bytes = pack_bytes;
    transfer.total_bytes = transfer.total_bytes.saturating_add(pack_bytes);
    let left = transfer.total_bytes.saturating_sub(transfer.done_bytes);
    transfer.eta_ms = left.saturating_mul(1000).checked_div(transfer.bytes_per_second).unwrap_or(0);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(ms: u64) -> Now {
        Now { monotonic_ms: ms, unix_ms: ms }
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
        progress.begin(1_000);
        progress.handle_state(at(1_000), 9_000, true);
        progress.handle_received(at(1_000), 2_000);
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
    fn a_failure_is_shown_until_bytes_arrive_again() {
        let mut progress = fetching();
        progress.handle_failure("no answer".to_owned());
        assert_eq!(shown(&progress, 1).stall_reason, "no answer");
        progress.handle_received(at(1_200), 1);
        assert_eq!(shown(&progress, 1).stall_reason, "");
    }
}
