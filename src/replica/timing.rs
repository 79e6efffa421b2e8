//! The timeouts and intervals that the server and the simulation share.

use ratoon_model::proto::internal::v1::ScrubCall;
use ratoon_model::proto::internal::v1::scrub_call::Kind;

/// Inputs that the Raft core handles before it advances.
pub const INPUTS_PER_CYCLE_MAX: usize = 1024;
/// How long a request waits until this node has applied an index.
pub const APPLY_WAIT_MS: u64 = 10_000;
/// Interval of `Task::FlushDeletions`.
pub const FLUSH_DELETIONS_EVERY_MS: u64 = 20_000;
/// Pause before the next attempt to open a pulled snapshot.
pub const PREPARE_PAUSE_MS: u64 = 5_000;
/// Timeout of an exchange of addresses.
pub const EXCHANGE_MS_MAX: u64 = 1_000;
/// Timeout of a call that opens a view, or asks for the chain.
pub const SCRUB_OPEN_MS_MAX: u64 = 10_000;
/// Timeout of the other calls of scrubs and repairs. The other node may have to read many rows, at
/// a low priority.
const SCRUB_CALL_MS_MAX: u64 = 50_000;

pub fn scrub_call_ms_max(call: &ScrubCall) -> u64 {
    match call.kind {
        Some(Kind::Open(_) | Kind::Chain(_) | Kind::Release(_)) => SCRUB_OPEN_MS_MAX,
        _ => SCRUB_CALL_MS_MAX,
    }
}
