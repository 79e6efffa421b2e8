//! The *heartbeat*: one long poll for all idle mirrors of a remote, on one connection.
//!
//! ```text
//! caller                                          remote
//!   |-- the positions of all idle mirrors ------->|  notes that they are there
//!   |                                             |  waits for a change, or for the heartbeat
//!   |<-- which of them have work -----------------|
//! notes that the others are current
//! ```
//!
//! Neither end commits anything. `state/rest.rs` decides which mirrors are idle.
//!
//! | to | see |
//! |---|---|
//! | make the calls | `line.rs` |
//! | take part as the sender of a pushed mirror | `pushed.rs` |
//! | answer them | `answer.rs` |
//! | tell the other nodes of the cluster | `spread.rs` |

mod answer;
mod line;
mod pushed;
mod spread;

pub use answer::Heartbeat;
pub(crate) use line::{Lines, Outcome, Seat};
pub use pushed::PushRest;
pub(crate) use spread::Spread;

use std::sync::Arc;
use std::time::Duration;

use ratoon_jobs::host::Host;
use ratoon_model::limits::KIB;
use ratoon_model::types::Index;

/// The most mirrors in one call. Further ones do not rest.
const MIRRORS_MAX: usize = 256;
/// The most pages that cross the shared connection at once. Larger ones would delay the other mirrors.
pub(crate) const SMALL_PAGES_BYTES_MAX: usize = 16 * KIB;

/// Waits for the pause, and then until an entry follows `index`.
async fn next_entry(host: &Arc<dyn Host>, index: Index, pause: Duration) {
    host.sleep(pause).await;
    while host.wait_until_applied(index + 1).await.is_err() {
        host.sleep(pause).await;
    }
}
