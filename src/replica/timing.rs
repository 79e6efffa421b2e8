//! The timeouts and intervals that the server and the simulation share.

use std::time::Duration;

use ratoon_model::proto::internal::v1::ScrubCall;
use ratoon_model::proto::internal::v1::scrub_call::Kind;

/// Inputs that the Raft core handles before it advances.
pub const INPUTS_PER_CYCLE_MAX: usize = 1024;
/// How long a request waits until this node has applied an index.
pub const APPLY_WAIT: Duration = Duration::from_secs(10);
/// Interval of `Task::FlushDeletions`.
pub const FLUSH_DELETIONS_EVERY: Duration = Duration::from_secs(20);
/// Pause before the next attempt to open a pulled snapshot.
pub const PREPARE_PAUSE: Duration = Duration::from_secs(5);
/// Timeout of an exchange of addresses.
pub const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(1);
/// Timeout of a call that opens a view, or asks for the chain.
pub const SCRUB_OPEN_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout of the other calls of scrubs and repairs. The other node may have to read many rows.
const SCRUB_CALL_TIMEOUT: Duration = Duration::from_secs(50);

pub fn scrub_call_timeout(call: &ScrubCall) -> Duration {
    match call.kind {
        Some(Kind::Open(_) | Kind::Chain(_) | Kind::Release(_) | Kind::ContactsAfter(_)) => {
            SCRUB_OPEN_TIMEOUT
        }
        _ => SCRUB_CALL_TIMEOUT,
    }
}
