//! Installs the state that a repair has staged, while the node keeps running.
//!
//! The repaired state is prepared like a snapshot. But the log stays, because the node has
//! acknowledged its entries to the leader.
//!
//! ```text
//! Preparing ──► Prepared ──► Replaying ──────────────► Live ──► raft-rs starts again
//!                            the new state catches up  the last writes to the log become durable
//! ```
//!
//! The new state first applies every entry that the old state was given, so nobody sees the node go
//! back in time. The node votes and stores entries until the last step.

use raft::RawNode;
use ratoon_model::log::HardState;
use ratoon_model::types::{Index, SnapshotId, Term};

use super::config::{raft_config, raft_error};
use super::context::Context;
use super::core::Core;
use super::{Halt, InstalledState, Output, SnapshotMeta};

/// The install of a repaired state. It is never busy at the same time as `Install`, because there
/// is only one next generation.
#[derive(Default)]
pub(super) struct Repaired {
    current: Option<(SnapshotMeta, Step)>,
}

enum Step {
    Preparing,
    Prepared(u64),
    /// The new state applies the log up to this index. The state machine gets no further entries
    /// meanwhile.
    Replaying(Index),
    Live(Index, InstalledState),
}

impl Repaired {
    pub fn is_busy(&self) -> bool {
        self.current.is_some()
    }

    pub fn holds(&self, id: SnapshotId) -> bool {
        self.current.as_ref().is_some_and(|(meta, _)| meta.id == id)
    }

    pub fn holds_back_entries(&self) -> bool {
        matches!(self.current, Some((_, Step::Replaying(_) | Step::Live(..))))
    }

    /// Whether raft-rs gets no more work, so that it can restart.
    pub fn is_draining(&self) -> bool {
        matches!(self.current, Some((_, Step::Live(..))))
    }

    /// Begins to prepare a repaired state, or discards it if that is not possible now; the repair
    /// then offers it again. While the install runs, the log is not compacted.
    pub fn prepare(&mut self, cx: &mut Context, meta: SnapshotMeta, must_wait: bool) {
        let is_in_log = cx.raw.raft.raft_log.match_term(meta.index, meta.term.0);
        if must_wait || self.is_busy() || !is_in_log {
            return cx.outputs.push_back(Output::DiscardSnapshot { id: meta.id });
        }
        cx.outputs.push_back(Output::PrepareSnapshot { id: meta.id });
        self.current = Some((meta, Step::Preparing));
    }

    pub fn note_prepared(&mut self, generation: u64) {
        let Some((_, step @ Step::Preparing)) = &mut self.current else {
            panic!("a repaired state is prepared only once");
        };
        *step = Step::Prepared(generation);
    }

    pub fn note_prepare_failed(&mut self, cx: &mut Context, id: SnapshotId, reason: &str) {
        slog::error!(cx.logger, "a repaired state cannot be used"; "error" => reason);
        self.current = None;
        cx.outputs.push_back(Output::DiscardSnapshot { id });
    }

    pub fn note_installed(&mut self, state: InstalledState) {
        let Some((meta, Step::Replaying(index))) = self.current.take() else {
            panic!("a repaired state is live without a request");
        };
        self.current = Some((meta, Step::Live(index, state)));
    }
}

impl Core {
    /// Takes the next step if it is due.
    pub(super) fn continue_repair(&mut self) -> Result<(), Halt> {
        let Some((meta, step)) = &mut self.repaired.current else { return Ok(()) };
        match *step {
            Step::Prepared(generation) => {
                let index = meta.index.max(self.applying.last);
                *step = Step::Replaying(index);
                let replace = Output::ReplaceState { generation, index };
                self.writes.schedule_apply(&mut self.cx, replace, None);
            }
            Step::Live(..) => {
                self.process_ready()?;
                if self.writes.is_durable()
                    && let Some((meta, Step::Live(index, state))) = self.repaired.current.take()
                {
                    self.restart_raft(index, state)?;
                    self.cx.outputs.push_back(Output::SnapshotInstalled { id: meta.id });
                }
            }
            Step::Preparing | Step::Replaying(_) => {}
        }
        Ok(())
    }

    /// Restarts raft-rs as a follower, from the new state and the durable log, as after a restart
    /// of the node. This is needed because raft-rs cannot skip entries, and its membership may stem
    /// from a corrupt row.
    fn restart_raft(&mut self, index: Index, state: InstalledState) -> Result<(), Halt> {
        let cx = &mut self.cx;
        let own = cx.raw.raft.hard_state();
        let hard_state =
            HardState { term: Term(own.term), vote: own.vote, commit: own.commit.max(index) };
        let log = cx.raw.mut_store().reopen(hard_state, state.conf_state.clone());
        cx.raw = RawNode::new(&raft_config(&cx.config, index), log, &cx.logger)
            .map_err(|error| raft_error("starting with a repaired state", error))?;
        slog::info!(cx.logger, "the repaired state is live"; "index" => index,
            "generation" => state.generation);
        // A new term may have come without a Ready, because entries were held back.
        self.writes.write_ready(cx, 0, &[], Some(hard_state));
        let (commit, term) = cx.raw.raft.raft_log.commit_info();
        self.adopt_state(index, (commit, Term(term)), state);
        self.update_status();
        self.campaign_if_alone()
    }
}
