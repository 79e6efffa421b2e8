//! Refuses commands that store data before the disk of a voter reaches its reserve.
//!
//! Every node reports its spare disk space with each Raft message. The leader considers the voter
//! that has the least. A voter that it cannot reach does not count: that voter receives no entries.

use std::time::Duration;

use ratoon_model::types::{Code, Failure, Instant};

use super::context::Context;
use crate::conf_changes::Membership;

/// The assumed maximum age of a voter's report. A report may not include the commands that the
/// leader has accepted in this time.
const REPORT_AGE_MAX: Duration = Duration::from_millis(250);
/// The number of times that each byte of a command is written: to the log, and to the state.
const COPIES: u64 = 2;

pub(super) struct DiskSpace {
    /// Spare bytes on this node's disk; see `Input::DiskSpace`.
    pub spare_bytes: u64,
    /// Bytes of the commands accepted in the current interval, and in the previous interval.
    accepted: [u64; 2],
    interval_ends_at: Instant,
    /// No refusal is logged before this time.
    next_report_at: Instant,
}

/// Refusals are logged at most this often.
const REPORT_PAUSE: Duration = Duration::from_secs(60);

impl Default for DiskSpace {
    fn default() -> Self {
        // The first measurement is taken right after startup.
        DiskSpace {
            spare_bytes: u64::MAX,
            accepted: [0; 2],
            interval_ends_at: Instant::ZERO,
            next_report_at: Instant::ZERO,
        }
    }
}

impl DiskSpace {
    /// Accepts a command of this size if every voter has enough space for it.
    pub fn accept(
        &mut self,
        cx: &Context,
        membership: &Membership,
        bytes: usize,
    ) -> Result<(), Failure> {
        let now = cx.now.instant;
        if self.interval_ends_at <= now {
            let is_recent = now < self.interval_ends_at + REPORT_AGE_MAX;
            self.accepted = [0, if is_recent { self.accepted[0] } else { 0 }];
            self.interval_ends_at = now + REPORT_AGE_MAX;
        }
        let (node, spare_bytes) = membership.least_disk_space(cx, self.spare_bytes);
        let bytes = bytes as u64;
        if spare_bytes <= COPIES * (self.accepted[0] + self.accepted[1] + bytes) {
            if self.next_report_at <= now {
                self.next_report_at = now + REPORT_PAUSE;
                slog::warn!(cx.logger, "the cluster refuses to store data, because the disk of a \
                    voter is almost full"; "voter" => node.0);
            }
            let message = format!("the disk of node {node} is almost full");
            return Err(Failure::new(Code::DiskFull, message).hint(
                "deletions still work: delete or drop data, or give the node more disk space; on a \
                 small disk, lower its storage.disk_reserve_bytes",
            ));
        }
        self.accepted[0] += bytes;
        Ok(())
    }
}
