//! Divides the memory of a node among its caches and buffers. docs/operating/sizing.md has the result.

use ratoon_model::limits::{
    API_ANSWER_BYTES_MAX, API_CONNECTIONS_MAX, API_REQUEST_BYTES_MAX, API_REQUESTS_MAX, GIB,
    GRPC_MESSAGE_BYTES_MAX, MIB, PACK_BYTES_MAX, PARTIALS_OF_OWNER_BYTES_MAX,
};

/// The memory at which all buffers reach their usual size. Memory beyond that goes mostly to the
/// caches.
const FULL_BYTES: usize = GIB;
/// What Raft and the server itself need under load, whatever the setting is. While flushes wait for
/// a slow disk, the memtables of the state and the log take up to six times their size, and must
/// fit into half of the rest.
const FIXED_BYTES: usize = 256 * MIB;
/// The binary and the threads of an idle node. Only a budget below `FIXED_BYTES` leaves no room for them
/// by itself, so they are subtracted from it.
const IDLE_BYTES: usize = 64 * MIB;
const MEMTABLE_BYTES_MIN: usize = 2 * MIB;
/// The size limit for a memtable. Larger memtables would only make flushes and restarts take
/// longer.
const MEMTABLE_BYTES_MAX: usize = 512 * MIB;
/// Total size of the entries of the Raft log that are kept in memory.
const ENTRY_CACHE_BYTES_MAX: usize = 64 * MIB;
/// Total size of the buffers of uploads and downloads.
const API_FILE_BYTES_MAX: usize = 176 * MIB;
/// Total memory of diffs, listings and other requests that need more than one page.
const API_WORKING_BYTES_MAX: usize = 96 * MIB;
/// One client gets half of a buffer, which must take its largest request. So in a small budget these three
/// buffers exceed their share, and it holds only while few requests are that large.
const REQUEST_BYTES_MIN: usize = 2 * (GRPC_MESSAGE_BYTES_MAX + 4 * MIB);
const WORKING_BYTES_MIN: usize = 48 * MIB;
const PARTIAL_BYTES_MIN: usize = 2 * PACK_BYTES_MAX;

/// The division of a node's memory. All sizes are upper limits, in bytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct MemoryPlan {
    pub bytes_max: u64,
    pub memtable_bytes: usize,
    pub block_cache_bytes: usize,
    /// The newest entries of the Raft log.
    pub entry_cache_bytes: usize,
    /// Requests that are being received or executed.
    pub request_bytes: usize,
    /// Responses that are being read or sent.
    pub answer_bytes: usize,
    /// Buffers of uploads and downloads.
    pub file_bytes: usize,
    /// Diffs, listings and other requests that need more than one page.
    pub working_bytes: usize,
    /// Interrupted transfers of clients.
    pub partial_bytes: usize,
    /// The number of connections of clients.
    pub connections: usize,
    /// The number of their requests and open streams.
    pub requests: usize,
}

impl MemoryPlan {
    /// The plan for a node that must stay below `bytes_max`.
    pub fn new(bytes_max: u64) -> MemoryPlan {
        let budget = bytes_max as usize;
        let total = if budget < FIXED_BYTES { budget.saturating_sub(IDLE_BYTES) } else { budget };
        let buffer =
            |full_bytes: usize| full_bytes * (total.min(FULL_BYTES) / MIB) / (FULL_BYTES / MIB);
        let memtable_share = (total / 16).min(total.saturating_sub(FIXED_BYTES) / 12);
        MemoryPlan {
            bytes_max,
            memtable_bytes: memtable_share.clamp(MEMTABLE_BYTES_MIN, MEMTABLE_BYTES_MAX),
            block_cache_bytes: total / 16
                + memtable_share.min(MEMTABLE_BYTES_MAX) / 2
                + total.saturating_sub(FULL_BYTES) / 2,
            entry_cache_bytes: buffer(ENTRY_CACHE_BYTES_MAX),
            request_bytes: buffer(API_REQUEST_BYTES_MAX).max(REQUEST_BYTES_MIN),
            answer_bytes: buffer(API_ANSWER_BYTES_MAX),
            file_bytes: buffer(API_FILE_BYTES_MAX) + total.saturating_sub(FULL_BYTES) / 32,
            working_bytes: buffer(API_WORKING_BYTES_MAX).max(WORKING_BYTES_MIN)
                + total.saturating_sub(FULL_BYTES) / 64,
            partial_bytes: buffer(PARTIALS_OF_OWNER_BYTES_MAX).max(PARTIAL_BYTES_MIN),
            connections: buffer(API_CONNECTIONS_MAX),
            requests: buffer(API_REQUESTS_MAX),
        }
    }

    /// Overrides the size of a memtable, unless `bytes` is 0.
    pub fn with_memtable(mut self, bytes: usize) -> MemoryPlan {
        if bytes > 0 {
            self.memtable_bytes = bytes.max(MEMTABLE_BYTES_MIN);
        }
        self
    }

    /// Overrides the size of the block cache, unless `bytes` is 0.
    pub fn with_block_cache(mut self, bytes: usize) -> MemoryPlan {
        if bytes > 0 {
            self.block_cache_bytes = bytes.max(MIB);
        }
        self
    }

    /// Whether freed memory must return to the kernel immediately, although that costs time.
    pub fn is_tight(&self) -> bool {
        self.bytes_max < FULL_BYTES as u64
    }
}

#[cfg(test)]
mod tests {
    use ratoon_model::limits::{API_READ_BYTES, CHUNKS_READ_BYTES_MAX, PACKED_PAGES_BYTES_MAX};

    use ratoon_api::rpc::METHODS;

    use super::*;

    fn plan(mebibytes: usize) -> MemoryPlan {
        MemoryPlan::new((mebibytes * MIB) as u64)
    }

    #[test]
    fn the_plan_leaves_a_quarter_to_raft_and_the_program() {
        for mebibytes in [512, 700, 1_024, 4_096, 1 << 20] {
            let plan = plan(mebibytes);
            let planned = plan.memtable_bytes
                + plan.block_cache_bytes
                + plan.request_bytes
                + plan.answer_bytes
                + plan.file_bytes
                + plan.working_bytes
                + plan.partial_bytes;
            assert!(planned <= mebibytes * MIB * 3 / 4, "{plan:?}");
        }
    }

    #[test]
    fn with_the_least_memory_the_half_of_one_client_takes_the_largest_request() {
        let plan = plan(128);
        assert!(plan.request_bytes / 2 > GRPC_MESSAGE_BYTES_MAX.max(PACK_BYTES_MAX));
        assert!(plan.answer_bytes / 2 >= API_READ_BYTES);
        assert!(plan.file_bytes / 2 >= CHUNKS_READ_BYTES_MAX as usize);
        assert!(plan.working_bytes / 2 >= PACKED_PAGES_BYTES_MAX);
        assert!(METHODS.iter().all(|method| plan.working_bytes / 2 >= method.working_mib * MIB));
        assert!(plan.partial_bytes / 2 >= PACK_BYTES_MAX);
    }
}
