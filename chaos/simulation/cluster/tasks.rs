//! Long-running tasks of a node.

use anyhow::{Context, Result, anyhow, bail};
use ratoon_api::parse::milliseconds;
use ratoon_core::features::integrity;
use ratoon_core::replica::timing::{FLUSH_DELETIONS_EVERY, PREPARE_PAUSE};
use ratoon_core::replica::{PrepareError, Task};
use ratoon_core::store::stored::{self, Applied};
use ratoon_model::kv::Family;
use ratoon_model::storage::memory::MemoryState;
use ratoon_model::storage::{Generations, StateStorage, Storage};
use ratoon_model::types::{Index, NodeId, SnapshotId};
use ratoon_raft::Input;
use ratoon_snapshot_proto::receiver::Input as ReceiverInput;

use super::Cluster;
use super::machine::{Disk, MachineEvent};

const PREPARE_PAUSE_US: u64 = 1_000 * milliseconds(PREPARE_PAUSE);
pub const FLUSH_EVERY_US: u64 = 1_000 * milliseconds(FLUSH_DELETIONS_EVERY);

impl Cluster {
    pub(super) fn start_task(&mut self, node: NodeId, task: Task) {
        let disk = &self.settings.disk;
        let mean_us = match task {
            Task::Flush { .. } | Task::FlushDeletions | Task::EndRefill | Task::ForgetTornTail => {
                disk.flush_us
            }
            Task::ReadEntries { .. } | Task::DiscardSnapshot(_) | Task::RetainSnapshots => {
                disk.read_us
            }
        };
        let delay = self.about(mean_us);
        self.machine_mut(node).alive().retentions += u32::from(task == Task::RetainSnapshots);
        self.push_machine(node, delay, MachineEvent::Task(task));
    }

    pub(super) fn finish_task(&mut self, node: NodeId, task: &Task) -> Result<()> {
        self.maybe_break_disk(node, 1);
        let now = self.machine(node).now(self.now_us).instant;
        let machine = self.machine_mut(node);
        let data = machine.disk.data.clone();
        let process = machine.alive();
        let done = task.run(&data, &process.live, &process.snapshots, now);
        if self.halts_by_disk(node)? {
            return Ok(());
        }
        if done.is_err() && data.log().is_unreadable() {
            return self.halt_by_log(node);
        }
        match task {
            Task::FlushDeletions => {
                self.push_machine(node, FLUSH_EVERY_US, MachineEvent::Task(Task::FlushDeletions));
            }
            Task::ReadEntries { from, to, .. } => {
                self.figures.cold_reads += 1;
                self.trace.note(self.now_us, node, "cold read", [*from, *to]);
            }
            Task::EndRefill => self.figures.logs_refilled += 1,
            Task::RetainSnapshots => self.check_retained(node)?,
            Task::Flush { .. } | Task::DiscardSnapshot(_) | Task::ForgetTornTail => {}
        }
        if let Some(input) = done? {
            self.report(node, input);
        }
        Ok(())
    }

    pub(super) fn prepare_snapshot(&mut self, node: NodeId, id: SnapshotId) -> Result<()> {
        if !self.calm && self.random.chance(self.settings.disk.prepare_failures) {
            // A fault of this machine, not of the snapshot: retry.
            self.figures.prepare_retries += 1;
            self.push_machine(node, PREPARE_PAUSE_US, MachineEvent::PrepareSnapshot(id));
            return Ok(());
        }
        let Some(stored) = self.contents.get(&id).cloned() else {
            return self.prepare_ranges(node, id);
        };
        let staging = &self.machine(node).disk.staging;
        if !staging.is_staged_durably(id) || !staging.is_durable(id, &stored)? {
            self.figures.prepares_rejected += 1;
            let reason = "it cannot be opened".to_owned();
            self.handle_receiver(node, ReceiverInput::Rejected(id, reason.clone()))?;
            self.report(node, Input::PrepareFailed { id, reason });
            return Ok(());
        }
        let machine = self.machine_mut(node);
        let directory = machine.disk.data.directory().clone();
        let prepared = machine.alive().snapshots.prepare(&stored.offer.meta, |generation| {
            directory.insert(generation, &MemoryState::from_checkpoint(&stored.checkpoint));
            let db = directory.state(generation);
            db.ok_or_else(|| PrepareError::Local("the generation is gone".to_owned()))
        });
        if self.halts_by_disk(node)? {
            return Ok(());
        }
        let generation = match prepared {
            Ok(generation) => generation,
            Err(error) => bail!("an intact snapshot could not be prepared: {error:?}"),
        };
        let db = directory.state(generation).context("it was just prepared")?;
        self.checks.opened(node, id, &integrity::content_digest(&*db.view())?)?;
        self.trace.note(self.now_us, node, "prepared", [generation, stored.offer.meta.index]);
        self.report(node, Input::SnapshotPrepared { id, generation });
        Ok(())
    }

    fn prepare_ranges(&mut self, node: NodeId, id: SnapshotId) -> Result<()> {
        let process = self.machine_mut(node).alive();
        let Some((meta, staged)) = process.live.transfer.durable(id) else {
            self.report(node, Input::PrepareFailed { id, reason: "its pull has ended".to_owned() });
            return Ok(());
        };
        let transfer = process.live.transfer.shown(None).unwrap_or_default();
        // A repair must never produce a wrong row. Its state is checked once it has caught up.
        let is_repair = process.live.transfer.repaired().is_some_and(|(meta, _)| meta.id == id);
        let corrected =
            if is_repair { None } else { self.check_staged(&*staged.view(), meta.index)? };
        let machine = self.machine_mut(node);
        let directory = machine.disk.data.directory().clone();
        let prepared = machine.alive().snapshots.prepare(&meta, |generation| {
            match &corrected {
                Some(right) => directory.insert(generation, &MemoryState::from_checkpoint(right)),
                None => directory
                    .insert_staged(generation, &*staged)
                    .map_err(|it| PrepareError::Local(it.to_string()))?,
            }
            let db = directory.state(generation);
            db.ok_or_else(|| PrepareError::Local("the generation is gone".to_owned()))
        });
        if self.halts_by_disk(node)? {
            return Ok(());
        }
        let generation =
            prepared.map_err(|error| anyhow!("pulled ranges could not be prepared: {error:?}"))?;
        let db = directory.state(generation).context("it was just prepared")?;
        if !is_repair {
            self.checks.built(node, id, meta.index, &integrity::content_digest(&*db.view())?)?;
            self.figures.range_snapshots += 1;
            self.figures.ranges_from_several += u64::from(transfer.sources.len() > 1);
            if transfer.resumes > 0 {
                self.figures.ranges_resumed += 1;
                self.figures.seeds_through_faults = 1;
            }
            self.figures.files_replaced += u64::from(transfer.discarded_bytes > 0);
        }
        self.trace.note(self.now_us, node, "prepared", [generation, meta.index]);
        self.report(node, Input::SnapshotPrepared { id, generation });
        Ok(())
    }
}

impl Disk {
    /// The applied index that would remain if the node crashed now.
    pub fn persisted_index(&self) -> Result<Index> {
        let directory = self.data.directory();
        let Some(current) = directory.current_generation()? else { return Ok(0) };
        let db = directory.state(current).context("the current generation exists")?;
        let row = db.get_persisted(Family::Meta, Applied::KEY)?;
        let Applied { index, .. } = stored::decode(&row.context("no applied index is durable")?)?;
        Ok(index)
    }
}
