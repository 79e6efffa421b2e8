//! The snapshot receiver, driven by events, with its disk queues.

use std::collections::{BTreeMap, VecDeque};

use anyhow::{Context, Result};
use ratoon_model::types::{NodeId, Now, SnapshotId};
use ratoon_snapshot_proto::receiver::{
    DiskOperation, DiskResult, Event, Input, Output, Receiver, ReceiverOptions,
};
use ratoon_snapshot_proto::staging::DiskQueue;
use ratoon_snapshot_proto::{SnapshotOffer, TransferState, TransferStatus};

use super::Cluster;
use super::machine::MachineEvent;

pub struct BulkReceiver {
    pub receiver: Receiver,
    queues: BTreeMap<DiskQueue, VecDeque<(u64, DiskOperation)>>,
    /// Operations that found the disk full.
    full: BTreeMap<DiskQueue, u64>,
    timer_us: Option<u64>,
    /// The source of the last connection, with the boot number of that source.
    pub last_source: Option<(NodeId, u64)>,
}

impl BulkReceiver {
    pub fn new(options: ReceiverOptions, last: Option<TransferStatus>, now: Now) -> Self {
        BulkReceiver {
            receiver: Receiver::new(options, last, now),
            queues: DiskQueue::ALL.map(|queue| (queue, VecDeque::new())).into(),
            full: BTreeMap::new(),
            timer_us: None,
            last_source: None,
        }
    }

    fn queue(&mut self, queue: DiskQueue) -> &mut VecDeque<(u64, DiskOperation)> {
        self.queues.entry(queue).or_default()
    }

    /// Writes queued or in progress: snapshot, part, and offset in it.
    pub fn unwritten(&self) -> impl Iterator<Item = (SnapshotId, u32, u64)> {
        self.queues[&DiskQueue::Writes].iter().filter_map(|(_, operation)| match operation {
            DiskOperation::Write { snapshot, part, offset, .. } => {
                Some((*snapshot, *part, *offset))
            }
            _ => None,
        })
    }

    /// Received bytes that are not yet written.
    pub fn unwritten_bytes(&self) -> BTreeMap<SnapshotId, u64> {
        let mut unwritten = BTreeMap::new();
        for (_, operation) in &self.queues[&DiskQueue::Writes] {
            if let DiskOperation::Write { snapshot, bytes, .. } = operation {
                *unwritten.entry(*snapshot).or_default() += bytes.len() as u64;
            }
        }
        unwritten
    }
}

impl Cluster {
    /// Resumes a pull after a crash.
    pub(super) fn resume_pull(&mut self, node: NodeId) -> Result<()> {
        match self.machine_mut(node).disk.staging.found() {
            Some(found) => {
                self.figures.pulls_resumed += u64::from(!found.record.state.is_final());
                self.machine_mut(node).alive().live.transfer.note_staged_files();
                self.figures.durable_resumed += u64::from(found.durable);
                self.handle_receiver(node, Input::Resume(Box::new(found)))
            }
            None => self.execute_pull_outputs(node),
        }
    }

    /// Handles a leader's offer of a snapshot.
    pub(super) fn fetch_snapshot(&mut self, node: NodeId, offer: SnapshotOffer) -> Result<()> {
        self.figures.pulls += 1;
        self.checks.offered.offers(node, &offer.reference);
        self.handle_receiver(node, Input::Offer(offer))
    }

    pub(super) fn handle_receiver(&mut self, node: NodeId, input: Input) -> Result<()> {
        let now = self.machine(node).now(self.now_us);
        self.machine_mut(node).alive().bulk.receiver.handle(now, input);
        self.execute_pull_outputs(node)
    }

    pub(super) fn receiver_timer(&mut self, node: NodeId) -> Result<()> {
        let now_us = self.now_us;
        let now = self.machine(node).now(self.now_us);
        let bulk = &mut self.machine_mut(node).alive().bulk;
        if bulk.timer_us.take_if(|at| *at <= now_us).is_some() {
            bulk.receiver.handle_timer(now);
        }
        self.execute_pull_outputs(node)
    }

    fn execute_pull_outputs(&mut self, node: NodeId) -> Result<()> {
        while let Some(output) = self.machine_mut(node).alive().bulk.receiver.poll_output() {
            self.trace.describe(self.now_us, node, || {
                let mut text = format!("receiver: {output:?}");
                text.truncate(text.floor_char_boundary(160));
                text
            });
            match output {
                Output::Connect { attempt, source } => {
                    self.connect(node, attempt, NodeId(source.node))
                }
                Output::Disconnect { attempt } => self.disconnect(node, attempt),
                Output::Request { attempt, request, body } => {
                    self.request(node, attempt, request, body)?;
                }
                Output::Abandon { request } => self.abandon(node, request),
                Output::Disk { ticket, operation } => self.queue_disk(node, ticket, operation),
                Output::RetryDisk { ticket } => self.decide_full(node, ticket, true),
                Output::DropDisk { ticket } => self.decide_full(node, ticket, false),
                Output::Event(event) => self.pull_event(node, event)?,
            }
        }
        let now = self.machine(node).now(self.now_us);
        let bulk = &mut self.machine_mut(node).alive().bulk;
        let due_at = bulk.receiver.next_timer(now);
        if let Some(due_us) = due_at.map(|due| due.as_millis() * 1000)
            && bulk.timer_us.is_none_or(|planned| planned > due_us)
        {
            bulk.timer_us = Some(due_us);
            let delay = due_us.saturating_sub(self.now_us).max(1_000);
            self.push_machine(node, delay, MachineEvent::ReceiverTimer);
        }
        Ok(())
    }

    fn pull_event(&mut self, node: NodeId, event: Event) -> Result<()> {
        match &event {
            Event::Progress(_) => {}
            Event::Durable { id, manifest } => {
                self.figures.snapshots_pulled += 1;
                let now = self.machine(node).now(self.now_us);
                let status = self.machine_mut(node).alive().bulk.receiver.status(now);
                if status.is_some_and(|status| status.resumes > 0) {
                    self.figures.pulled_through_faults += 1;
                    self.figures.seeds_through_faults = 1;
                }
                self.trace.note(self.now_us, node, "durable", [manifest.index]);
                let original =
                    self.contents.get(id).context("the snapshot was never built")?.clone();
                // Corruption since the verification is detected when the snapshot is opened.
                self.machine(node).disk.staging.is_durable(*id, &original)?;
            }
            Event::Failed { id, .. } => {
                self.figures.pulls_failed += 1;
                // The node may resume a failed pull, like an interrupted pull.
                self.allow_resend(node, *id);
            }
            Event::WantsNewOffer(_) => self.figures.new_offers_wanted += 1,
        }
        self.machine_mut(node).alive().live.transfer.note_files(&event);
        self.report(node, event.into());
        Ok(())
    }

    /// Receiver and source of every pull in progress.
    pub(super) fn running_pulls(&self) -> Vec<(NodeId, NodeId)> {
        let now_us = self.now_us;
        let mut running = Vec::new();
        for (node, machine) in &self.machines {
            let Some(process) = &machine.process else { continue };
            let ranges = process.live.transfer.shown(None).filter(|it| it.finished_unix_ms == 0);
            let source = ranges.map(|transfer| NodeId(transfer.source));
            running
                .extend(source.filter(|it| self.machines.contains_key(it)).map(|it| (*node, it)));
            let Some(status) = process.bulk.receiver.status(machine.now(now_us)) else { continue };
            let ended = status.state.is_final() || status.state == TransferState::Durable;
            if !ended && self.machines.contains_key(&NodeId(status.source)) {
                running.push((*node, NodeId(status.source)));
            }
        }
        running
    }

    fn queue_disk(&mut self, node: NodeId, ticket: u64, operation: DiskOperation) {
        let queue = operation.queue();
        let operations = self.machine_mut(node).alive().bulk.queue(queue);
        operations.push_back((ticket, operation));
        if operations.len() == 1 {
            self.start_disk(node, queue);
        }
    }

    fn start_disk(&mut self, node: NodeId, queue: DiskQueue) {
        let delay = self.about(self.settings.disk.stage_us);
        self.push_machine(node, delay, MachineEvent::StagingDone(queue));
    }

    /// Completes the first operation of a queue.
    pub(super) fn staging_done(&mut self, node: NodeId, queue: DiskQueue) -> Result<()> {
        let full = !self.calm && self.random.chance(self.settings.disk.full);
        let fails = !self.calm && self.random.chance(self.settings.disk.staging_errors);
        let machine = self.machine_mut(node);
        let Some((ticket, operation)) = machine.alive().bulk.queue(queue).front().cloned() else {
            return Ok(());
        };
        let may_be_full = matches!(
            operation,
            DiskOperation::Open { .. }
                | DiskOperation::CheckSpace { .. }
                | DiskOperation::Write { .. }
                | DiskOperation::Persist { .. }
                | DiskOperation::Finish { .. }
        );
        if full && may_be_full {
            machine.alive().bulk.full.insert(queue, ticket);
            self.figures.disk_full += 1;
            let reason = "the disk is full".to_owned();
            return self.handle_receiver(
                node,
                Input::Disk { ticket, result: DiskResult::Full { reason } },
            );
        }
        let result = match fails {
            true => self.fail_staging(node, &operation),
            false => machine.disk.stage(&operation),
        };
        self.note_staging(node, &operation, &result);
        let machine = self.machine_mut(node);
        let operations = machine.alive().bulk.queue(queue);
        operations.pop_front();
        if !operations.is_empty() {
            self.start_disk(node, queue);
        }
        self.handle_receiver(node, Input::Disk { ticket, result })
    }

    /// The disk fails during an operation. Unreadable data is discarded, and a failed write aborts
    /// the pull. Removals and writes of the status succeed nevertheless.
    fn fail_staging(&mut self, node: NodeId, operation: &DiskOperation) -> DiskResult {
        self.figures.staged_errors += 1;
        if let DiskOperation::Write { snapshot, part, offset, .. } = operation {
            // The failed write leaves a hole. After a crash, the receiver may take the hole and the
            // bytes after it for a valid start of the chunk. It then fetches the rest, finds that
            // the CRC does not match, and fetches the whole chunk again.
            let manifest = &self.contents[snapshot].manifest;
            let (_, bytes) = manifest.chunk_bounds(*part, manifest.chunk_at(*offset));
            self.checks.resent.allow(node, *snapshot, u64::from(bytes));
        }
        let disk = &mut self.machine_mut(node).disk;
        match operation {
            DiskOperation::Inspect { snapshot, part, .. }
            | DiskOperation::Verify { snapshot, part } => {
                if let Some(bytes) = disk.discard_staged(*snapshot, *part) {
                    self.checks.resent.allow(node, *snapshot, bytes);
                }
                self.machine_mut(node).disk.stage(operation)
            }
            DiskOperation::Open { .. }
            | DiskOperation::Search { .. }
            | DiskOperation::CheckSpace { .. }
            | DiskOperation::Write { .. }
            | DiskOperation::Persist { .. }
            | DiskOperation::Finish { .. } => {
                DiskResult::Failed { reason: "the disk failed".to_owned() }
            }
            DiskOperation::Remove { .. }
            | DiskOperation::RemoveOthers { .. }
            | DiskOperation::SaveStatus(_) => disk.stage(operation),
        }
    }

    /// Retries or drops an operation that found the disk full.
    fn decide_full(&mut self, node: NodeId, ticket: u64, retry: bool) {
        let bulk = &mut self.machine_mut(node).alive().bulk;
        let mut full = bulk.full.iter().filter(|(_, full)| **full == ticket);
        let Some((&queue, _)) = full.next() else { return };
        bulk.full.remove(&queue);
        let dropped = if retry { None } else { bulk.queue(queue).pop_front() };
        let is_idle = bulk.queue(queue).is_empty();
        if let Some((_, DiskOperation::Write { snapshot, bytes, .. })) = dropped {
            // The bytes were received but never written. If the same snapshot is pulled again, they
            // are sent again.
            self.checks.resent.allow(node, snapshot, bytes.len() as u64);
        }
        if !is_idle {
            self.start_disk(node, queue);
        }
    }
}
