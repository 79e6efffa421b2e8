//! The status of a pull, over all its attempts, views and processes.
//!
//! A new view or a new process compares the finished ranges again. That sends hardly anything, so
//! the shown progress does not go backwards: it waits until the comparison has caught up.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use ratoon_model::proto::internal::v1::{RangePullRecord, SourceView};
use ratoon_model::proto::v1::Transfer;
use ratoon_model::types::{Instant, NodeId};
use ratoon_snapshot_proto::{RateMeter, TransferState};
use slog::warn;

use super::from_backup::Download;
use super::plan::Plan;
use crate::host::Host;

/// A pull has stalled after this time without a received byte or a finished range.
const STALL_AFTER: Duration = Duration::from_secs(3);
/// Like `STALL_AFTER`, for a backup, whose objects have several mebibytes.
const DOWNLOAD_STALL_AFTER: Duration = Duration::from_secs(30);

#[derive(Default)]
pub struct Progress {
    pub view: Option<SourceView>,
    pub transfer: Transfer,
    fetched_bytes: u64,
    used_bytes: u64,
    /// The rows that each source has sent to this process, in bytes.
    pub by_source: BTreeMap<NodeId, u64>,
    arrivals: RateMeter,
    /// The rate at which ranges are completed, including the ranges that were already equal.
    completions: RateMeter,
    active_at: Instant,
    /// What this process has downloaded of a backup, or found on its disk.
    downloaded_bytes: u64,
    saved: Option<RangePullRecord>,
}

impl Progress {
    pub fn new(transfer: Transfer) -> Progress {
        Progress { transfer, ..Progress::default() }
    }

    pub fn resume(record: RangePullRecord) -> Progress {
        let RangePullRecord { view, transfer, fetched_bytes, used_bytes } = record;
        let mut progress = Progress {
            view,
            fetched_bytes,
            used_bytes,
            ..Progress::new(transfer.unwrap_or_default())
        };
        progress.note_stall("the node has restarted".to_owned());
        progress
    }

    pub fn begin_attempt(&mut self, view: SourceView, now: Instant) {
        self.view = Some(view);
        self.active_at = now;
        self.transfer.snapshot_id = view.snapshot_id().to_string();
        self.transfer.index = view.index;
        self.set_state(&TransferState::Pulling);
        self.count_waste();
    }

    pub fn begin_download(&mut self, now: Instant) {
        self.active_at = now;
        self.set_state(&TransferState::Pulling);
    }

    /// Counts a step in the download of a backup. An object counts once all of it has arrived.
    pub fn note_download(&mut self, step: Download, now: Instant) {
        let transfer = &mut self.transfer;
        match step {
            Download::State { index, bytes } => {
                transfer.index = index;
                transfer.total_bytes = bytes + transfer.pack_bytes;
                self.downloaded_bytes = 0;
            }
            Download::Packs { bytes } => {
                transfer.total_bytes = transfer.total_bytes - transfer.pack_bytes + bytes;
                transfer.pack_bytes = bytes;
            }
            Download::Skipped(bytes) => self.downloaded_bytes += bytes,
            Download::Received(bytes) => {
                self.downloaded_bytes += bytes;
                self.note_arrival(now, bytes);
            }
        }
        self.note_work(now);
        let transfer = &mut self.transfer;
        transfer.done_bytes =
            transfer.done_bytes.max(self.downloaded_bytes).min(transfer.total_bytes);
        self.used_bytes = transfer.done_bytes;
        self.count_waste();
    }

    pub fn follow_download(&mut self, now: Instant) {
        let transfer = &mut self.transfer;
        transfer.bytes_per_second = self.arrivals.bytes_per_second(now);
        let left = transfer.total_bytes - transfer.done_bytes;
        transfer.eta_ms =
            left.saturating_mul(1_000).checked_div(transfer.bytes_per_second).unwrap_or(0);
        if self.active_at + DOWNLOAD_STALL_AFTER <= now {
            self.note_stall("no object of the backup arrives".to_owned());
        }
    }

    pub fn set_state(&mut self, state: &TransferState) {
        state.name().clone_into(&mut self.transfer.state);
        if let TransferState::Failed(reason) = state {
            self.transfer.failure.clone_from(reason);
        }
    }

    /// Sets the state of a pull that transfers nothing more: all ranges are done, or the pull has
    /// ended without them.
    pub fn come_to_rest(&mut self, state: &TransferState) {
        self.set_state(state);
        self.note_stall(String::new());
        self.count_waste();
    }

    /// Counts the bytes that were received but not used as re-sent. Call it only while no response
    /// is in flight.
    fn count_waste(&mut self) {
        let Transfer { received_bytes, discarded_bytes, resent_bytes, .. } = &mut self.transfer;
        *resent_bytes = received_bytes.saturating_sub(*discarded_bytes + self.used_bytes);
    }

    pub fn note_arrival(&mut self, now: Instant, bytes: u64) {
        if bytes > 0 {
            self.transfer.received_bytes += bytes;
            self.arrivals.add(now, bytes);
            self.note_work(now);
        }
    }

    pub fn note_answer(&mut self, bytes: u64) {
        self.used_bytes += bytes;
    }

    pub fn note_fetched(&mut self, source: NodeId, bytes: u64) {
        self.fetched_bytes += bytes;
        *self.by_source.entry(source).or_default() += bytes;
        let most = self.by_source.iter().max_by_key(|(_, bytes)| **bytes);
        self.transfer.source = most.map_or(source, |(node, _)| *node).0;
        if let Err(position) = self.transfer.sources.binary_search(&source.0) {
            self.transfer.sources.insert(position, source.0);
        }
    }

    pub fn note_work(&mut self, now: Instant) {
        self.active_at = now;
        let transfer = &mut self.transfer;
        let had_stalled = !std::mem::take(&mut transfer.stall_reason).is_empty();
        if had_stalled && transfer.done_bytes > 0 {
            transfer.resumes += 1;
            transfer.resumed_from_bytes = transfer.done_bytes;
        }
    }

    pub fn note_stall(&mut self, reason: String) {
        self.transfer.stall_reason = reason;
        self.transfer.bytes_per_second = 0;
        self.transfer.eta_ms = 0;
    }

    pub fn is_stalled(&self, now: Instant) -> bool {
        self.active_at + STALL_AFTER <= now
    }

    /// Counts the finished ranges as done. Call it once they are durable, so that no kill can lose
    /// them.
    pub fn note_durable(&mut self, plan: &Plan, now: Instant) {
        let transfer = &mut self.transfer;
        self.completions.add(now, plan.done_bytes.saturating_sub(transfer.done_bytes));
        transfer.done_bytes = transfer.done_bytes.max(plan.done_bytes);
        self.follow(plan, now);
        let transfer = &mut self.transfer;
        transfer.reused_bytes = transfer.done_bytes.saturating_sub(self.fetched_bytes);
    }

    /// The rate in the unit of the progress, which is bytes of rows without compression.
    ///
    /// On a slow link, seconds pass between two completed ranges. So the bytes that arrive count,
    /// too, by the compression ratio so far.
    fn row_bytes_per_second(&self, now: Instant) -> u64 {
        let ratio = (self.fetched_bytes as f64 / self.used_bytes.max(1) as f64).max(1.0);
        let arriving = self.arrivals.bytes_per_second(now) as f64 * ratio;
        self.completions.bytes_per_second(now).max(arriving as u64)
    }

    pub fn follow(&mut self, plan: &Plan, now: Instant) {
        let pace = self.row_bytes_per_second(now);
        let transfer = &mut self.transfer;
        transfer.total_bytes = match plan.unoutlined {
            Some(_) => transfer.total_bytes.max(plan.outlined_bytes + plan.rest_bytes),
            None => plan.outlined_bytes,
        };
        transfer.done_bytes = transfer.done_bytes.min(transfer.total_bytes);
        transfer.bytes_per_second = pace;
        let left = transfer.total_bytes - transfer.done_bytes;
        transfer.eta_ms = left.saturating_mul(1_000).checked_div(pace).unwrap_or(0);
        if self.is_stalled(now) {
            self.note_stall(plan.outage().unwrap_or_else(|| "no data arrives".to_owned()));
        }
    }

    /// Shows the progress in the status of the node.
    pub fn publish(&self, host: &Arc<dyn Host>) {
        host.live().transfer().notes().ranges = Some(self.transfer.clone());
    }

    /// Saves the progress on the disk. A failure is only logged: without the record, a new process
    /// waits for the next offer, and counts from zero.
    pub fn save(&mut self, host: &Arc<dyn Host>) {
        let record = RangePullRecord {
            view: self.view,
            transfer: Some(self.transfer.clone()),
            fetched_bytes: self.fetched_bytes,
            used_bytes: self.used_bytes,
        };
        if self.saved.as_ref() != Some(&record)
            && let Err(error) = host.disk().range_staging().save_record(&record)
        {
            warn!(host.logger(), "the progress of a pull was not saved"; "error" => %error);
        }
        self.saved = Some(record);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_rate_and_the_time_left_count_rows_without_compression_like_the_sizes() {
        let mut progress = Progress::default();
        progress.note_arrival(Instant::ZERO, 1_000);
        progress.note_answer(1_000);
        progress.note_fetched(NodeId(1), 4_000);
        let mut plan = Plan::new();
        plan.rest_bytes = 40_000;
        progress.follow(&plan, Instant::from_millis(1_000));
        assert_eq!((progress.transfer.bytes_per_second, progress.transfer.eta_ms), (4_000, 10_000));
    }
}
