//! The settings of background jobs.

use std::time::Duration;

use ratoon_model::limits::{MIB, PAGE_BYTES_MAX, PAGES_BYTES_MAX};
use ratoon_replica::RangeOptions;
use ratoon_store::StepSizes;

#[derive(Clone, Copy, Debug)]
pub struct JobOptions {
    pub collect: StepSizes,
    pub files: FileOptions,
    pub replications: ReplicationOptions,
    pub ranges: RangeOptions,
    pub scrub: ScrubOptions,
    /// The upper limit on the time before a health condition is raised or cleared.
    pub condition_delay_max: Duration,
}

#[derive(Clone, Copy, Debug)]
pub struct FileOptions {
    /// How long chunks without references are kept after they were uploaded.
    pub upload_ttl: Duration,
    /// How long chunks are kept after their last reference was removed.
    pub grace: Duration,
    pub packs: PackSizes,
}

#[derive(Clone, Copy, Debug)]
pub struct PackSizes {
    /// How many packs a job inspects in one step.
    pub page: usize,
    /// The live chunks of packs that are rewritten are gathered up to this size.
    pub repacked_bytes: u64,
    /// The approximate number of rows that one page of a search for lost content reads.
    pub searched_rows: usize,
    /// Chunks are verified in slices of this size, which is more than a batch of an upload.
    pub verified_bytes: u64,
}

impl Default for PackSizes {
    /// Returns the default sizes. At one page per second, a round over a million packs takes half
    /// an hour.
    fn default() -> Self {
        PackSizes {
            page: 500,
            repacked_bytes: 8 * MIB as u64,
            searched_rows: 10_000,
            verified_bytes: 8 * MIB as u64,
        }
    }
}

/// The largest page that a replication applies in one entry, and the largest response that it
/// requests.
#[derive(Clone, Copy, Debug)]
pub struct ReplicationOptions {
    pub page_bytes: usize,
    pub answer_bytes: usize,
}

impl Default for ReplicationOptions {
    fn default() -> Self {
        ReplicationOptions { page_bytes: PAGE_BYTES_MAX, answer_bytes: PAGES_BYTES_MAX }
    }
}

#[derive(Clone, Copy, Debug)]
pub struct ScrubOptions {
    /// The time from the end of one full cycle to the start of the next; 0 means that scrubs run
    /// only on request.
    pub every: Duration,
    pub bytes_per_second: u64,
    /// Rows are compared in ranges of this size. Must be equal on all nodes.
    pub range_bytes: u64,
}
