//! Dispatches the core's outputs from the Raft thread to other threads and tasks. Never waits for a
//! disk or a network.

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::mpsc::Sender;
use std::time::Instant;

use ratoon_core::replica::calls::Forwarding;
use ratoon_core::replica::{ApplyJob, LogJob, Runtime, Task};
use ratoon_model::codec::peer::encode_envelope;
use ratoon_model::proto::internal::v1::Envelope;
use ratoon_model::types::{Failure, Index, Node, NodeId, SnapshotId};
use ratoon_raft::{Answer, Core, RaftStatus, RequestId};
use ratoon_snapshot_proto::{SnapshotOffer, receiver};

use super::calls;
use super::peers::Class;
use super::pending::{Origin, Outcome};
use super::shared::{Published, Shared};
use super::status::role_to_proto;
use crate::meters::Milestone;

/// The number of outcomes from which one task delivers them all. The task runs on the runtime of
/// their requests, and so wakes that thread only once.
const DELIVERED_TOGETHER_MIN: usize = 10;

/// The server's runtime, as the Raft thread uses it.
pub(super) struct ServerRuntime {
    shared: Arc<Shared>,
    log: Sender<LogJob>,
    apply: Sender<ApplyJob>,
    /// The core's status has changed since it was published.
    is_changed: bool,
    /// The outcomes of the current cycle.
    outcomes: Vec<(RequestId, Outcome)>,
}

impl ServerRuntime {
    pub fn new(shared: Arc<Shared>, log: Sender<LogJob>, apply: Sender<ApplyJob>) -> Self {
        ServerRuntime { shared, log, apply, is_changed: false, outcomes: Vec::new() }
    }

    /// Completes the requests that this cycle has answered.
    pub fn deliver_outcomes(&mut self) {
        // Most of these wait on this thread.
        let of_nodes = self.outcomes.extract_if(.., |(id, _)| Origin::of(*id) == Origin::Node);
        self.shared.pending.finish(of_nodes);
        if self.outcomes.len() < DELIVERED_TOGETHER_MIN {
            return self.shared.pending.finish(self.outcomes.drain(..));
        }
        let shared = self.shared.clone();
        let outcomes = std::mem::take(&mut self.outcomes);
        self.shared.runtime.spawn(async move { shared.pending.finish(outcomes) });
    }

    /// Publishes the core's status if it or the applied index has changed, or if `always`.
    pub fn publish(&mut self, core: &Core, always: bool) {
        self.shared.commit_clock.note_agreed(core.agreed_time());
        let has_applied = self.shared.published.borrow().applied_index != core.applied_index();
        if std::mem::take(&mut self.is_changed) || has_applied || always {
            self.shared.published.send_replace(Published::of(core));
        }
        // The log has the position of this node itself, so a single node never saves this again.
        if always && self.shared.lineage.borrow().peers != core.lineage().peers {
            self.shared.lineage.send_replace(core.lineage().clone());
        }
        if has_applied {
            self.shared.applied_index.send_replace(core.applied_index());
        }
    }
}

impl Runtime for ServerRuntime {
    type Error = Infallible;

    fn send(
        &mut self,
        to: NodeId,
        urgent: bool,
        frame: Envelope,
        may_embed: Option<SnapshotId>,
    ) -> Result<(), Infallible> {
        let shared = &self.shared;
        match may_embed {
            Some(id) if shared.options.snapshots.embedded => {
                shared.snapshots.send_embedded(shared, to, id, frame);
            }
            _ => {
                let class = if urgent { Class::Urgent } else { Class::Append };
                shared.peers.send(to, class, encode_envelope(&frame));
            }
        }
        Ok(())
    }

    fn log(&mut self, job: LogJob) -> Result<(), Infallible> {
        if let LogJob::Write(_, write) = &job
            && let Some(last) = write.entries.last()
        {
            self.shared.timeline.note(Milestone::Appended, last.index, Instant::now());
        }
        if self.log.send(job).is_err() {
            // The log thread has stopped and reported its error: the node is shutting down.
        }
        Ok(())
    }

    fn apply(&mut self, job: ApplyJob) -> Result<(), Infallible> {
        if let ApplyJob::Apply(_, entries) = &job
            && let Some(last) = entries.last()
        {
            self.shared.timeline.note(Milestone::Committed, last.index, Instant::now());
        }
        if self.apply.send(job).is_err() {
            // The apply thread has stopped and reported its error: the node is shutting down.
        }
        Ok(())
    }

    fn start(&mut self, task: Task) -> Result<(), Infallible> {
        let shared = self.shared.clone();
        self.shared.runtime.spawn_blocking(move || shared.run(&task));
        Ok(())
    }

    fn build_snapshot(&mut self) -> Result<(), Infallible> {
        self.shared.snapshots.build(&self.shared);
        Ok(())
    }

    fn prepare_snapshot(&mut self, id: SnapshotId) -> Result<(), Infallible> {
        self.shared.snapshots.prepare(&self.shared, id);
        Ok(())
    }

    fn forward(&mut self, forwarding: Forwarding) -> Result<(), Infallible> {
        tokio::spawn(calls::forward(self.shared.clone(), forwarding));
        Ok(())
    }

    fn answer(
        &mut self,
        request_id: RequestId,
        result: Result<Answer, Failure>,
    ) -> Result<(), Infallible> {
        self.outcomes.push((request_id, Outcome::Answer(result)));
        Ok(())
    }

    fn serve_read(&mut self, request_id: RequestId, _index: Index) -> Result<(), Infallible> {
        self.outcomes.push((request_id, Outcome::ReadReady));
        Ok(())
    }

    fn pull(&mut self, from: NodeId, offer: SnapshotOffer) -> Result<(), Infallible> {
        self.shared.snapshots.fetch(from, offer);
        Ok(())
    }

    fn pulled(&mut self, input: receiver::Input) -> Result<(), Infallible> {
        self.shared.snapshots.tell_receiver(input);
        Ok(())
    }

    fn set_address(&mut self, node: NodeId, address: Option<&str>) -> Result<(), Infallible> {
        match address {
            Some(address) => self.shared.peers.set_address(node, address),
            None => self.shared.peers.forget(node),
        }
        Ok(())
    }

    fn nodes_changed(&mut self, nodes: Vec<Node>) -> Result<(), Infallible> {
        self.shared.nodes.send_replace(nodes);
        Ok(())
    }

    fn status_changed(&mut self, raft_status: RaftStatus) -> Result<(), Infallible> {
        let RaftStatus { role, term, leader, conf_state, .. } = raft_status;
        slog::info!(self.shared.logger, "raft state changed"; "role" => role_to_proto(role).name(),
            "term" => term.0, "leader" => leader.map(|node| node.0),
            "voters" => listed(&conf_state.voters), "learners" => listed(&conf_state.learners));
        self.is_changed = true;
        Ok(())
    }
}

/// The ids of nodes as a value in the log.
fn listed(nodes: &[u64]) -> String {
    nodes.iter().map(u64::to_string).collect::<Vec<_>>().join(" ")
}
