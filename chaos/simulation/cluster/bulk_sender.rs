//! The snapshot source, driven by events.

use std::sync::Arc;

use anyhow::Result;
use bytes::Bytes;
use ratoon_model::types::{NodeId, SnapshotId};
use ratoon_snapshot_proto::sender::{FrameSpec, Input, OpenFailure, OpenSnapshot, Output, Sender};
use ratoon_snapshot_proto::{ByteRange, ChunkHeader, Digest};

use super::Cluster;
use super::bulk_link::Piece;
use super::machine::{Machine, MachineEvent};

pub struct BulkSender {
    pub sender: Sender,
    timer_us: Option<u64>,
}

impl BulkSender {
    pub fn new(sender: Sender) -> Self {
        BulkSender { sender, timer_us: None }
    }
}

impl Cluster {
    pub(super) fn handle_sender(&mut self, node: NodeId, input: Input) -> Result<()> {
        let now = self.machine(node).now(self.now_us).instant;
        self.machine_mut(node).alive().source.sender.handle(now, input);
        self.execute_sender_outputs(node)
    }

    pub(super) fn sender_timer(&mut self, node: NodeId) -> Result<()> {
        let now_us = self.now_us;
        let now = self.machine(node).now(self.now_us);
        let source = &mut self.machine_mut(node).alive().source;
        if source.timer_us.take_if(|at| *at <= now_us).is_some() {
            source.sender.handle_timer(now.instant);
        }
        self.execute_sender_outputs(node)
    }

    fn execute_sender_outputs(&mut self, node: NodeId) -> Result<()> {
        while let Some(output) = self.machine_mut(node).alive().source.sender.poll_output() {
            self.trace.describe(self.now_us, node, || format!("source: {output:?}"));
            match output {
                Output::Open { snapshot } => {
                    let delay = self.about(self.settings.disk.stage_us);
                    self.push_machine(node, delay, MachineEvent::OpenStored(snapshot));
                }
                Output::Release { .. } => {}
                Output::Respond { stream, response } => {
                    self.queue_piece(stream, Piece::Response(response));
                }
                Output::SendManifest { stream, snapshot } => {
                    if let Some(stored) = self.machine(node).disk.snapshots.get(&snapshot) {
                        let encoded = stored.encoded.clone();
                        self.queue_piece(stream, Piece::Manifest(encoded));
                    }
                }
                Output::ReadFrame { stream, snapshot, frame } => {
                    self.queue_piece(stream, Piece::Frame(snapshot, frame));
                }
                Output::SendPiece { stream, bytes } => self.send_piece(stream, bytes),
                Output::Finish { stream } => self.queue_piece(stream, Piece::End),
                Output::Reset { stream } => self.reset_stream(stream),
                Output::CheckPart { snapshot, part } => {
                    let delay = self.about(self.settings.disk.stage_us);
                    self.push_machine(node, delay, MachineEvent::CheckStored(snapshot, part));
                }
                Output::Close { connection } => self.source_closes(connection),
                Output::Quarantined { snapshot: id, .. } => {
                    let disk = &self.machine(node).disk;
                    let is_corrupt = disk.flipped_bits.iter().any(|(corrupt, ..)| *corrupt == id);
                    let is_excused = is_corrupt || self.settings.disk.serving_errors > 0;
                    let is_there = disk.snapshots.contains_key(&id);
                    anyhow::ensure!(is_excused || !is_there, "an intact snapshot is quarantined");
                    self.figures.quarantined += u64::from(is_there);
                    self.set_aside(node, id);
                }
            }
        }
        let now = self.machine(node).now(self.now_us).instant;
        let source = &mut self.machine_mut(node).alive().source;
        let due_at = source.sender.next_timer(now);
        if let Some(due_us) = due_at.map(|due| due.as_millis() * 1000)
            && source.timer_us.is_none_or(|planned| planned > due_us)
        {
            source.timer_us = Some(due_us);
            let delay = due_us.saturating_sub(self.now_us).max(1_000);
            self.push_machine(node, delay, MachineEvent::SenderTimer);
        }
        Ok(())
    }

    /// Whether the next read of a stored snapshot fails.
    pub(super) fn reading_fails(&mut self) -> bool {
        let fails = !self.calm && self.random.chance(self.settings.disk.serving_errors);
        self.figures.serving_errors += u64::from(fails);
        fails
    }

    /// Opens a stored snapshot for sending.
    pub(super) fn open_stored(&mut self, node: NodeId, snapshot: SnapshotId) -> Result<()> {
        let stored = self.machine(node).disk.snapshots.get(&snapshot).cloned();
        let open = stored.map(|stored| {
            let manifest = stored.manifest.clone();
            let encoded = stored.encoded.clone();
            Arc::new(OpenSnapshot { manifest, encoded })
        });
        let result = match open {
            None => Err(OpenFailure::Unknown),
            Some(_) if self.reading_fails() => Err(match self.random.chance(500) {
                true => OpenFailure::Corrupt("its manifest is corrupt".to_owned()),
                false => OpenFailure::Unreadable("its manifest cannot be read".to_owned()),
            }),
            Some(open) => Ok(open),
        };
        self.handle_sender(node, Input::Opened { snapshot, result })
    }

    /// Quarantines a stored snapshot: it is no longer served or offered.
    pub(super) fn set_aside(&mut self, node: NodeId, id: SnapshotId) {
        self.figures.lost_while_served += u64::from(self.is_served(node, id));
        let disk = &mut self.machine_mut(node).disk;
        // The snapshot may already be removed.
        let _ = disk.store.set_aside(id, "corrupt");
        disk.forget_removed();
        self.report(node, ratoon_raft::Input::SnapshotLost { id });
    }

    /// Verifies a whole stored part.
    pub(super) fn check_stored(
        &mut self,
        node: NodeId,
        snapshot: SnapshotId,
        part: u32,
    ) -> Result<()> {
        self.figures.parts_suspected += 1;
        let fails = self.reading_fails();
        let disk = &self.machine(node).disk;
        let stored = if fails { None } else { disk.snapshots.get(&snapshot) };
        let result = stored.zip(disk.read_stored(snapshot, part)).map(|(stored, content)| {
            Digest::of(&content) == stored.manifest.parts[part as usize].digest
        });
        let result = result.ok_or_else(|| "it cannot be read".to_owned());
        self.handle_sender(node, Input::PartChecked { snapshot, part, result })
    }
}

impl Machine {
    /// Reads a frame of a stored snapshot. The error says whether the chunk is corrupt, and why it
    /// cannot be sent.
    pub fn read_frame(
        &self,
        id: SnapshotId,
        frame: FrameSpec,
    ) -> Result<(ChunkHeader, Bytes), (bool, String)> {
        let gone = || (false, "it is not in the store any more".to_owned());
        let manifest = &self.disk.snapshots.get(&id).ok_or_else(gone)?.manifest;
        let ByteRange { part, offset, bytes } = frame.range;
        let content = self.disk.read_stored(id, part).ok_or_else(gone)?;
        frame
            .frame(manifest, content.slice(offset as usize..(offset + bytes) as usize))
            .map_err(|reason| (true, reason))
    }
}
