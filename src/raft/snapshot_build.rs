//! Decides when this node builds a snapshot. Until the snapshot is offered, compaction keeps the
//! log entries after it.

use ratoon_model::limits::BUILD_RETRY_PAUSE;
use ratoon_model::types::{Code, Failure, Index, Instant, SnapshotId};

use super::compaction::Compaction;
use super::context::Context;
use super::{Answer, Offer, Output, RequestId};

#[derive(Default)]
pub(super) struct SnapshotBuild {
    is_running: bool,
    /// Clients that wait for the snapshot.
    requests: Vec<RequestId>,
    /// Whether a follower needs a snapshot, and there is none to offer.
    is_needed: bool,
    /// After a failed build, none is started for a follower before this time.
    retry_at: Instant,
    /// The index after which the log is kept, and until when. Once the snapshot is offered, a pin
    /// keeps the log.
    kept: Option<(Index, Instant)>,
    is_doubted: bool,
}

impl SnapshotBuild {
    /// Resets the state that only a leader needs. A running build continues, and its clients are
    /// answered.
    pub fn cease_to_lead(&mut self) {
        self.is_needed = false;
        self.kept = None;
    }

    pub fn is_running(&self) -> bool {
        self.is_running
    }

    pub fn request(&mut self, cx: &mut Context, request_id: RequestId) {
        self.requests.push(request_id);
        self.start(cx);
    }

    /// Builds a snapshot if a follower needs one. The build waits until the membership change at
    /// `changed_at` is applied; otherwise the snapshot might not include that follower.
    pub fn start_if_needed(&mut self, cx: &mut Context, changed_at: Index) {
        self.is_needed |= cx.raw.store().take_snapshot_wanted();
        let may_start = cx.leads() && cx.applied() >= changed_at && self.retry_at <= cx.now.instant;
        if self.is_needed && may_start {
            self.is_needed = false;
            self.start(cx);
        }
    }

    fn start(&mut self, cx: &mut Context) {
        if !std::mem::replace(&mut self.is_running, true) {
            self.kept = Some((cx.applied(), Instant::MAX));
            cx.outputs.push_back(Output::BuildSnapshot);
        }
    }

    /// Returns the index after which entries are kept for a snapshot that is being built or about
    /// to be offered.
    pub fn kept_index(&self, cx: &Context, compaction: &Compaction) -> Index {
        let budget = cx.config.pin_bytes_max.max(compaction.state_bytes);
        match self.kept {
            Some((index, until)) if cx.now.instant < until && compaction.log_bytes < budget => {
                index
            }
            _ => Index::MAX,
        }
    }

    /// Withdraws the offer of a snapshot while the state may be wrong. A snapshot of a wrong state
    /// would give that state another vote in comparisons of replicas.
    pub fn note_doubt(&mut self, cx: &mut Context, is_doubted: bool) {
        self.is_doubted = is_doubted;
        if is_doubted {
            cx.raw.mut_store().offering.offer = None;
        }
    }

    pub fn note_built(&mut self, cx: &mut Context, offer: Offer) {
        if self.is_doubted {
            return self.note_failed(cx, "the state of this node may be wrong");
        }
        self.is_running = false;
        if let Some((_, until)) = &mut self.kept {
            *until = cx.now.instant + cx.config.lease;
        }
        let index = offer.meta.index;
        let current = &mut cx.raw.mut_store().offering.offer;
        if current.as_ref().is_none_or(|current| current.meta.index <= index) {
            *current = Some(offer);
        }
        for request_id in std::mem::take(&mut self.requests) {
            cx.answer(request_id, Ok(Answer::Snapshot(index)));
        }
    }

    pub fn note_failed(&mut self, cx: &mut Context, reason: &str) {
        self.is_running = false;
        self.kept = None;
        self.retry_at = cx.now.instant + BUILD_RETRY_PAUSE;
        slog::error!(cx.logger, "no snapshot could be built"; "error" => reason);
        for request_id in std::mem::take(&mut self.requests) {
            let message = format!("no snapshot could be built: {reason}");
            let failure = Failure::new(Code::LocalFault, message).hint("see the node's log");
            cx.answer(request_id, Err(failure));
        }
    }

    /// Stops offering a stored snapshot that is corrupt, or about to be removed.
    pub fn note_lost(&mut self, cx: &mut Context, id: SnapshotId) {
        let lost = cx.raw.mut_store().offering.offer.take_if(|offer| offer.meta.id == id);
        if lost.is_some() {
            slog::info!(cx.logger, "a snapshot is no longer offered"; "snapshot" => %id);
        }
    }
}
