//! What a node knows about the integrity of its live state, and the views that it keeps for comparisons.

mod chain;

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use futures::task::AtomicWaker;
use parking_lot::{Mutex, MutexGuard};
use ratoon_model::kv::View;
use ratoon_model::limits::NODES_MAX;
use ratoon_model::proto::internal::v1::corruption::Cause;
use ratoon_model::proto::internal::v1::{ChainMark, Corruption, Trust};
use ratoon_model::proto::v1;
use ratoon_model::types::{Code, Failure, Index, NodeId};
use ratoon_raft::Condition;

use self::chain::Chain;

/// A view is dropped when it has not been used for this time, because it keeps old versions of
/// rows.
pub const VIEW_IDLE: Duration = Duration::from_mins(2);
/// The maximum number of views that are kept. Each node runs at most one repair and one content
/// digest.
const VIEWS_MAX: usize = 2 * NODES_MAX;

#[derive(Default)]
pub struct Health {
    findings: Mutex<Findings>,
    monitor: AtomicWaker,
}

#[derive(Default)]
pub struct Findings {
    pub corruption: Option<Corruption>,
    /// Whether the state is unable to apply further entries.
    pub is_frozen: bool,
    /// Whether an operator has decided that this node's readable rows are right.
    pub is_trusted: bool,
    pub log_corruption: String,
    /// Why the Raft log must be refilled.
    pub log_loss: Option<String>,
    /// The `log_loss` that a refill has ended.
    pub refill_reason: String,
    pub repair_failure: String,
    pub rebuilt_bytes: u64,
    pub alarm: String,
    pub chain: Chain,
    /// Whether all rows and packs have been read since the last crash or install.
    pub is_checked: bool,
    /// The kept views by index and `ScrubCall::is_stale`, each with the time since its last use.
    pub views: BTreeMap<(Index, bool), (Arc<dyn View>, Duration)>,
}

impl Findings {
    pub fn condition(&self) -> Condition {
        match &self.corruption {
            None => Condition::Intact,
            Some(_) if self.is_frozen => Condition::Frozen,
            Some(it) if it.cause() != Cause::Unreadable || self.repair_failure.is_empty() => {
                Condition::Quarantined
            }
            // One bad block on every node must not make all other rows unavailable.
            Some(_) => Condition::Corrupt,
        }
    }

    pub fn trusted(&self) -> Option<NodeId> {
        self.corruption.as_ref().filter(|it| it.trusted > 0).map(|it| NodeId(it.trusted))
    }

    /// Stops trusting the node that an operator has named, so that the nodes vote again. Call it
    /// when that node has turned out to be corrupt.
    pub fn end_trust(&mut self) {
        if let Some(corruption) = &mut self.corruption {
            corruption.trusted = 0;
            if corruption.cause() == Cause::Overruled {
                corruption.set_cause(Cause::Unreadable);
            }
        }
    }

    pub fn keep_view(&mut self, key: (Index, bool), view: Arc<dyn View>) {
        let oldest = self.views.iter().rev().max_by_key(|(_, (_, idle))| *idle);
        if self.views.len() >= VIEWS_MAX
            && let Some((&oldest, _)) = oldest
        {
            self.views.remove(&oldest);
        }
        self.views.entry(key).or_insert((view, Duration::ZERO));
    }

    /// Returns the view that was kept at `index`. Fails with `not_ready` if the node may still
    /// reach that index.
    pub fn view(&mut self, index: Index, is_stale: bool) -> Result<Arc<dyn View>, Failure> {
        // Overruled nodes must not outvote the trusted node.
        if !is_stale && self.trusted().is_some() {
            return Err(self.not_at(index));
        }
        let Some((view, idle)) = self.views.get_mut(&(index, is_stale)) else {
            return Err(self.not_at(if is_stale { 0 } else { index }));
        };
        *idle = Duration::ZERO;
        Ok(view.clone())
    }

    pub fn not_at(&self, index: Index) -> Failure {
        if self.is_frozen || self.trusted().is_some() {
            Failure::new(Code::Corrupt, "its state is too corrupt to be compared")
        } else if index > self.chain.last {
            Failure::new(Code::NotReady, "it lags behind")
        } else {
            Failure::new(Code::ConditionFailed, "it no longer has that state")
        }
    }
}

impl Health {
    pub fn lock(&self) -> MutexGuard<'_, Findings> {
        self.findings.lock()
    }

    /// Applies a change to the findings, and wakes the monitor if the change concerns it.
    pub fn update(&self, change: impl FnOnce(&mut Findings)) {
        let mut findings = self.lock();
        let before = (findings.condition(), findings.chain.mismatch.is_some());
        change(&mut findings);
        if before != (findings.condition(), findings.chain.mismatch.is_some()) {
            self.monitor.wake();
        }
    }

    /// Waits until `holds` is true of the findings. Only the monitor's task may call this.
    pub async fn until(&self, holds: impl Fn(&Findings) -> bool) {
        poll_fn(move |context| {
            self.monitor.register(context.waker());
            if holds(&self.lock()) { Poll::Ready(()) } else { Poll::Pending }
        })
        .await;
    }

    pub fn note_corruption(&self, cause: Cause, reason: impl ToString) {
        self.update(|findings| {
            if findings.corruption.as_ref().is_none_or(|known| known.cause() < cause) {
                let corruption = findings.corruption.get_or_insert_default();
                corruption.cause = cause.into();
                corruption.reason = reason.to_string();
            }
        });
    }

    pub fn note_trust(&self, own: NodeId, Trust { node, client }: Trust) {
        if node != own.0 {
            self.note_corruption(
                Cause::Overruled,
                format!("the client {client} trusts node {node}"),
            );
        }
        self.update(|findings| {
            if let Some(corruption) = &mut findings.corruption {
                findings.is_trusted = node == own.0;
                corruption.trusted = if findings.is_trusted { 0 } else { node };
            }
            findings.repair_failure.clear();
        });
    }

    /// Records corruption that prevents the state from applying further entries.
    pub fn freeze(&self, reason: impl ToString) {
        self.note_corruption(Cause::Unreadable, reason);
        self.update(|findings| findings.is_frozen = true);
    }

    /// Forgets all findings except the loss of the Raft log. Call it when a snapshot has replaced
    /// the state.
    pub fn reset(&self) {
        self.update(|findings| {
            let Findings { log_loss, refill_reason, .. } = std::mem::take(findings);
            *findings = Findings { log_loss, refill_reason, ..Findings::default() }
        });
    }

    /// Records why the Raft log is corrupt. An empty reason means that the log is readable.
    pub fn note_log_corruption(&self, reason: String) {
        self.lock().log_corruption = reason;
    }

    pub fn log_corruption(&self) -> Option<String> {
        Some(self.lock().log_corruption.clone()).filter(|reason| !reason.is_empty())
    }

    /// Whether other nodes or an operator have overruled rows that this node can read.
    pub fn has_wrong_rows(&self) -> bool {
        self.lock()
            .corruption
            .as_ref()
            .is_some_and(|corruption| corruption.cause() != Cause::Unreadable)
    }

    pub fn has_lost_log(&self) -> bool {
        self.lock().log_loss.is_some()
    }

    pub fn note_applied(&self, marks: &[ChainMark]) {
        self.update(|findings| findings.chain.extend(marks));
    }

    pub fn note_peer(&self, node: NodeId, mark: ChainMark) {
        self.update(|findings| findings.chain.compare(node, mark));
    }

    /// Returns the newest value of the chain, to be sent with Raft messages. Returns `None` if this
    /// node has no state, or its state is corrupt.
    pub fn mark(&self) -> Option<ChainMark> {
        let findings = self.lock();
        if findings.corruption.is_some() {
            return None;
        }
        findings.chain.mark()
    }

    /// Whether a mark of another node has differed, and no vote has settled that yet.
    pub fn has_mismatch(&self) -> bool {
        self.lock().chain.mismatch.is_some()
    }

    pub fn keep_view(&self, index: Index, view: Arc<dyn View>) {
        self.lock().keep_view((index, false), view);
    }

    pub fn take_view(&self, index: Index) -> Option<Arc<dyn View>> {
        self.lock().views.remove(&(index, false)).map(|(view, _)| view)
    }

    pub fn condition(&self) -> Condition {
        self.lock().condition()
    }

    /// Whether all rows and packs have been read since the last crash or install. See `SelfCheck`.
    pub fn is_checked(&self) -> bool {
        self.lock().is_checked
    }

    pub fn note_checked(&self, is_checked: bool) {
        self.lock().is_checked = is_checked;
    }

    pub fn status(&self) -> v1::Integrity {
        let findings = self.lock();
        v1::Integrity {
            corruption: findings.corruption.iter().map(|it| &*it.reason).collect(),
            quarantined: findings.condition() >= Condition::Quarantined,
            alarm: findings.alarm.clone(),
            rebuilt_bytes: findings.rebuilt_bytes,
            repair_failure: findings.repair_failure.clone(),
            suspect_packs: 0,
            log_corruption: match &findings.log_loss {
                Some(loss) => format!(
                    "{loss}; it does not vote until a majority of the others has refilled it"
                ),
                None => findings.log_corruption.clone(),
            },
        }
    }
}
