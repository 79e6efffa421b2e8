//! Measures requests, for the metrics, the console and the log of slow requests. Nothing here decides anything.
//!
//! | to | see |
//! |---|---|
//! | count a request of any protocol | `requests.rs` |
//! | add its method, client or failure from the code that serves it | `trace.rs` |
//! | know where a write has waited | `timeline.rs` |

mod histogram;
mod recent;
mod requests;
mod timeline;
pub mod trace;

pub use histogram::Histogram;
pub use requests::{MethodCounts, Protocol, Requests};
pub use timeline::{Milestone, Timeline};
