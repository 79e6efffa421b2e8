//! Measures whether clients keep a cluster busy, and counts what its garbage collection has done.

use std::time::Duration;

use ratoon_api::parse::milliseconds;
use ratoon_model::types::Instant;

/// With more requests per second than this, the cluster is busy.
const BUSY_RATE: u64 = 80;
/// The rate of requests is measured over at least this time.
const WINDOW: Duration = Duration::from_millis(250);

/// Measures whether a cluster has work other than its replications and its garbage collection.
#[derive(Default)]
pub struct LoadMeter {
    is_busy: bool,
    /// When the current measurement began, and the activity of clients then.
    window: Option<(Instant, u64)>,
    /// The part of all activity that these jobs have caused.
    of_jobs: u64,
}

impl LoadMeter {
    /// Excludes a proposal of a background job from the activity of clients: a page of a
    /// replication, or a step of the collector. Each counts as a request and as an entry.
    pub fn note_job_proposal(&mut self) {
        self.of_jobs += 2;
    }

    /// Whether clients keep the cluster busy, given `Host::activity`. Call it often: the result is
    /// the average since the last measurement.
    pub fn is_busy(&mut self, now: Instant, activity: u64) -> bool {
        let of_clients = activity.saturating_sub(self.of_jobs);
        let (began, before) = *self.window.get_or_insert((now, of_clients));
        let passed = now - began;
        if passed >= WINDOW {
            self.is_busy =
                of_clients.saturating_sub(before) * 1000 > BUSY_RATE * milliseconds(passed);
            self.window = Some((now, of_clients));
        }
        self.is_busy
    }
}

/// What this node has collected since it started.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Collected {
    pub rows: u64,
    /// Key and value bytes of the deleted rows.
    pub bytes: u64,
    /// Passes that completed while this node led. Each covers one layer of a collection.
    pub passes: u64,
    /// Estimated versions waiting to be collected; 0 on a node that does not lead.
    pub superseded: u64,
}

impl Collected {
    pub fn add(&mut self, rows: u64, bytes: u64) {
        self.rows += rows;
        self.bytes += bytes;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_of_clients_make_a_cluster_busy_and_proposals_of_jobs_do_not() {
        let mut meter = LoadMeter::default();
        assert!(!meter.is_busy(Instant::ZERO, 0));
        assert!(!meter.is_busy(Instant::from_millis(100), 100), "the window is too short");
        assert!(meter.is_busy(Instant::from_millis(1_000), 100));
        (0..500).for_each(|_| meter.note_job_proposal());
        assert!(!meter.is_busy(Instant::from_millis(2_000), 1_110));
    }
}
