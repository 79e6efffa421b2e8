//! The settings of background jobs.

use crate::limits::{PAGE_BYTES_MAX, PAGES_BYTES_MAX};
use crate::state::StepSizes;

#[derive(Clone, Copy, Debug)]
pub struct JobOptions {
    pub collect: StepSizes,
    pub files: FileOptions,
    pub links: LinkOptions,
    pub scrub: ScrubOptions,
}

/// How long chunks without references are kept.
#[derive(Clone, Copy, Debug)]
pub struct FileOptions {
    /// After they were uploaded.
    pub upload_ms: u64,
    /// After their last reference was removed.
    pub grace_ms: u64,
}

/// The largest page that a link applies in one entry, and the largest answer that it requests.
#[derive(Clone, Copy, Debug)]
pub struct LinkOptions {
    pub page_bytes: usize,
    pub answer_bytes: usize,
}

impl Default for LinkOptions {
    fn default() -> Self {
        LinkOptions { page_bytes: PAGE_BYTES_MAX, answer_bytes: PAGES_BYTES_MAX }
    }
}

#[derive(Clone, Copy, Debug)]
pub struct ScrubOptions {
    /// From the end of one full cycle to the next; 0: only on request.
    pub every_ms: u64,
    pub bytes_per_second: u64,
    /// Rows are compared in ranges of this size. Must be equal on all nodes.
    pub range_bytes: u64,
}
