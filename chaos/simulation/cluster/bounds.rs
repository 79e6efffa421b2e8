//! Compares the memory and disk usage of a node with its bounds.

use anyhow::Result;
use ratoon_model::limits::{BULK_PIECE_BYTES_MAX, RAFT_QUEUE_MAX};
use ratoon_model::storage::{Generations, Storage};
use ratoon_model::types::NodeId;

use super::Cluster;
use crate::checks::bounds::{self, Resource, Usage};
use crate::checks::pins;

/// Maximum number of pending requests of one node. Callers are few and give up after a timeout, so
/// only requests that are never answered could exceed it.
const PENDING_REQUESTS_MAX: u64 = 1_000;

impl Cluster {
    /// Checks one running node.
    pub(super) fn check_bounds(&mut self, node: NodeId) -> Result<()> {
        let usages = self.usages(node);
        bounds::check(&usages)?;
        let Some(process) = &self.machine(node).process else { return Ok(()) };
        match process.live.current().is_some() {
            true => pins::check(node, &process.known_pins, &process.known_nodes),
            false => Ok(()),
        }
    }

    /// Checks that a node has compacted its log. Nothing retains old entries now, so at most the
    /// soft budget and the unflushed entries may remain.
    pub(super) fn check_compacted(&self, node: NodeId) -> Result<()> {
        let Some(process) = &self.machine(node).process else { return Ok(()) };
        let settings = &self.settings;
        let bound = settings.log_bytes_soft + 2 * settings.flush_bytes + ENTRIES_AT_ONCE_BYTES;
        let used = process.core.log_bytes();
        bounds::check(&[Usage { resource: Resource::LogBytes, used, bound }])
    }

    /// A node answers a request within this time, microseconds.
    pub(super) fn answered_within_us(&self) -> u64 {
        2_000 * self.settings.request_timeout_ms
    }

    fn usages(&self, node: NodeId) -> Vec<Usage> {
        let machine = self.machine(node);
        let Some(process) = &machine.process else { return Vec::new() };
        let transfer = &self.settings.transfer;
        let chunk_bytes = u64::from(self.settings.chunk_bytes);
        // The receiver stops reading when half a chunk per stream waits for the disk. It may exceed
        // this limit by one piece.
        let unwritten_max = (chunk_bytes * transfer.streams as u64 / 2)
            .min(transfer.unwritten_bytes_max)
            + BULK_PIECE_BYTES_MAX as u64;
        let unwritten = process.bulk.unwritten_bytes().into_values().sum();
        let (read_ahead, receivers) = self.bytes_read_ahead(node);
        let stored = machine.disk.store.list();
        let pinned = stored.iter().filter(|stored| !stored.pinned_for.is_empty()).count();
        // A retention run removes snapshots without a pin. While it is in progress, any number of
        // them may remain.
        let stored_max = match process.retentions {
            0 => self.settings.snapshots_kept + pinned,
            _ => stored.len(),
        };
        // After a pause, a node answers the requests that arrived during the pause. Until it has
        // answered them, they may exceed the bound.
        let caught_up_us = machine.delayed_until_us + self.answered_within_us();
        let delayed = if self.now_us > caught_up_us { 0 } else { machine.delayed_requests };
        let usage = |resource, used, bound| Usage { resource, used, bound };
        vec![
            usage(Resource::Inputs, process.inbox.len() as u64, RAFT_QUEUE_MAX as u64),
            usage(
                Resource::PendingRequests,
                process.pending.len() as u64,
                PENDING_REQUESTS_MAX + delayed,
            ),
            usage(Resource::UnwrittenBytes, unwritten, unwritten_max),
            usage(
                Resource::BytesReadAhead,
                read_ahead,
                transfer.buffer_bytes_max + receivers * chunk_bytes,
            ),
            // The current pull, and an earlier pull whose files may be reused.
            usage(Resource::StagedSnapshots, machine.disk.staging.snapshots(), 2),
            usage(Resource::StagedBytes, machine.disk.staging.bytes(), 2 * self.snapshot_bytes_max),
            usage(Resource::StoredSnapshots, stored.len() as u64, stored_max as u64),
            usage(
                Resource::Generations,
                machine.disk.data.directory().generations().map_or(0, |all| all.len() as u64),
                2,
            ),
            usage(Resource::LogBytes, process.core.log_bytes(), self.log_bytes_max()),
        ]
    }

    /// The maximum size of a log. Above the hard budget, entries are deleted even if live followers
    /// need them; above the budget of pins, even if they are pinned. Unflushed entries are always
    /// kept.
    fn log_bytes_max(&self) -> u64 {
        if self.figures.rows_corrupt + self.figures.wrong_entries > 0 {
            // A node keeps its whole log during a repair. `check_compacted` still applies.
            return u64::MAX;
        }
        let settings = &self.settings;
        settings.log_bytes_hard.max(settings.pin_bytes_max).max(self.snapshot_bytes_max)
            + 2 * settings.flush_bytes
            + LOG_SLACK_BYTES
            + 2 * self.written_in_bulk
    }
}

/// Bytes of entries that the applier may get in one batch. It flushes the state only after them.
const ENTRIES_AT_ONCE_BYTES: u64 = 40_000;
/// Bytes that clients may write during a compaction, a flush and the release of a pin.
const LOG_SLACK_BYTES: u64 = 300_000;
