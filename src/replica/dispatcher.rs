//! Turns each output of the Raft core into calls of the runtime.

use std::sync::Arc;

use ratoon_api::parse::milliseconds;
use ratoon_model::proto::internal::v1::{Envelope, envelope};
use ratoon_model::storage::Storage;
use ratoon_model::types::{Failure, Index, Node, NodeId, Now, SnapshotId};
use ratoon_raft::{Answer, Output, RaftStatus, RequestId};
use ratoon_snapshot_proto::{SnapshotOffer, receiver};

use super::calls::Forwarding;
use super::{AddressBook, ApplyJob, LogJob, Method, RangeOptions, Snapshots, Task, frames};

/// Operations that the server and the simulation implement differently. None may wait for a disk or
/// the network.
pub trait Runtime {
    type Error;

    /// Sends a frame, which may be lost. `urgent` frames, such as heartbeats, overtake others. A
    /// frame that offers a snapshot may include it: see `Snapshots::embed`.
    fn send(
        &mut self,
        to: NodeId,
        urgent: bool,
        frame: Envelope,
        may_embed: Option<SnapshotId>,
    ) -> Result<(), Self::Error>;
    fn log(&mut self, job: LogJob) -> Result<(), Self::Error>;
    fn apply(&mut self, job: ApplyJob) -> Result<(), Self::Error>;
    /// Runs a task where it may block. If it returns an input for the core, passes it on.
    fn start(&mut self, task: Task) -> Result<(), Self::Error>;
    /// Builds a snapshot, and reports `SnapshotBuilt` or `SnapshotFailed`.
    fn build_snapshot(&mut self) -> Result<(), Self::Error>;
    /// Calls `Snapshots::prepare`, and retries it after a pause while it fails for local reasons.
    /// Reports `SnapshotPrepared` or `PrepareFailed`.
    fn prepare_snapshot(&mut self, id: SnapshotId) -> Result<(), Self::Error>;
    /// Calls the leader, and reports the inputs of `Forwarding::finish`.
    fn forward(&mut self, forwarding: Forwarding) -> Result<(), Self::Error>;
    fn answer(
        &mut self,
        request_id: RequestId,
        result: Result<Answer, Failure>,
    ) -> Result<(), Self::Error>;
    fn serve_read(&mut self, request_id: RequestId, index: Index) -> Result<(), Self::Error>;
    /// Pulls a snapshot that `from` offers.
    fn pull(&mut self, from: NodeId, offer: SnapshotOffer) -> Result<(), Self::Error>;
    /// Reports to the receiver what happened to a snapshot that it pulled.
    fn pulled(&mut self, input: receiver::Input) -> Result<(), Self::Error>;
    /// Sets a node's address. `None` means that the node is no longer in the cluster.
    fn set_address(&mut self, node: NodeId, address: Option<&str>) -> Result<(), Self::Error>;
    fn nodes_changed(&mut self, nodes: Vec<Node>) -> Result<(), Self::Error>;
    fn status_changed(&mut self, raft_status: RaftStatus) -> Result<(), Self::Error>;
}

pub struct Dispatcher<S: Storage> {
    snapshots: Arc<Snapshots<S>>,
    addresses: Arc<AddressBook>,
    ranges: RangeOptions,
}

impl<S: Storage> Dispatcher<S> {
    pub fn new(
        snapshots: Arc<Snapshots<S>>,
        addresses: Arc<AddressBook>,
        ranges: RangeOptions,
    ) -> Self {
        Dispatcher { snapshots, addresses, ranges }
    }

    pub fn dispatch<R: Runtime>(
        &mut self,
        now: Now,
        output: Output,
        runtime: &mut R,
    ) -> Result<(), R::Error> {
        let frame = |body: envelope::Body| Envelope {
            body: Some(body),
            sent_unix_ms: now.unix.as_millis(),
            ..Envelope::default()
        };

        match output {
            Output::Send {
                to,
                urgent,
                bytes,
                may_embed,
                spare_disk_bytes,
                sync_latency,
                needed_after,
                clock_ahead_ms,
                lineage,
            } => {
                let mark = self.snapshots.live.health.mark();
                let frame = Envelope {
                    spare_disk_bytes,
                    sync_ms: sync_latency.map(milliseconds),
                    needed_after,
                    clock_ahead_ms,
                    mark,
                    lineage,
                    ..frame(envelope::Body::Raft(bytes))
                };
                runtime.send(to, urgent, frame, may_embed)
            }
            Output::SendLineage { to, lineage } => {
                let frame = Envelope { lineage: Some(lineage), ..Envelope::default() };
                runtime.send(to, true, frame, None)
            }
            Output::CompareChain { from, mark } => {
                self.snapshots.live.health.note_peer(from, mark);
                Ok(())
            }
            Output::SendProgress { to, id, index, source, wants_new_offer } => {
                let progress = frames::progress(id, index, source, wants_new_offer);
                runtime.send(to, true, frame(progress), None)
            }
            Output::SendReport { to, index, id, ok, reason } => {
                runtime.send(to, true, frame(frames::report(index, id, ok, reason)), None)
            }
            Output::Persist { number, write } => runtime.log(LogJob::Write(number, write)),
            Output::Apply { generation, entries } => {
                runtime.apply(ApplyJob::Apply(generation, entries))
            }
            Output::FlushState { beyond } => runtime.start(Task::Flush { beyond }),
            Output::CompactLog { start } => {
                runtime.log(LogJob::Compact(start))?;
                self.snapshots.log_starts_at(start.index);
                runtime.start(Task::RetainSnapshots)
            }
            Output::FetchEntries { ticket, from, to, max_bytes: bytes_max } => {
                runtime.start(Task::ReadEntries { ticket, from, to, bytes_max })
            }
            Output::Forward { to, term, requests } => {
                runtime.forward(Forwarding { leader: to, term, requests })
            }
            Output::Answer { request_id, result } => {
                if let Err(failure) = &result {
                    self.snapshots.live.note_refusal(failure);
                }
                runtime.answer(request_id, result)
            }
            Output::ReadReady { request_id, index } => runtime.serve_read(request_id, index),
            Output::BuildSnapshot => runtime.build_snapshot(),
            Output::FetchSnapshot { from, offer } => self.take_offer(from, offer, runtime),
            Output::PrepareSnapshot { id } => runtime.prepare_snapshot(id),
            Output::DiscardSnapshot { id } => {
                self.snapshots.live.transfer.note_discarded(id);
                runtime.pulled(receiver::Input::Superseded(id))?;
                runtime.start(Task::DiscardSnapshot(id))
            }
            Output::Install(plan) => {
                runtime.pulled(receiver::Input::Stepped(plan.id))?;
                self.snapshots.log_starts_at(plan.start.index);
                runtime.log(LogJob::Install(plan))
            }
            Output::ReplaceState { generation, index } => {
                runtime.apply(ApplyJob::Replace { generation, index })
            }
            Output::SnapshotInstalled { id } => {
                self.snapshots.live.transfer.note_installed(id);
                runtime.pulled(receiver::Input::Installed(id))
            }
            Output::Refilled => runtime.start(Task::EndRefill),
            Output::TailRestored => runtime.start(Task::ForgetTornTail),
            Output::Pins(pins) => {
                self.snapshots.set_pins(&pins, now.instant);
                runtime.start(Task::RetainSnapshots)
            }
            Output::Nodes(nodes) => self.take_nodes(nodes, runtime),
            Output::Changed(raft_status) => runtime.status_changed(raft_status),
        }
    }

    fn take_offer<R: Runtime>(
        &self,
        from: NodeId,
        offer: SnapshotOffer,
        runtime: &mut R,
    ) -> Result<(), R::Error> {
        let live = &self.snapshots.live;
        match live.transfer.take_offer(&offer, live.intact_bytes(), &self.ranges) {
            Method::Files => runtime.pull(from, offer),
            Method::Ranges => Ok(()),
        }
    }

    fn take_nodes<R: Runtime>(
        &mut self,
        nodes: Vec<Node>,
        runtime: &mut R,
    ) -> Result<(), R::Error> {
        for removed in self.addresses.set_nodes(&nodes) {
            runtime.set_address(removed, None)?;
        }
        for (node, address) in self.addresses.others() {
            runtime.set_address(node, Some(&address))?;
        }
        runtime.nodes_changed(nodes)
    }
}
