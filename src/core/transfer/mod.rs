//! Transfers snapshots: a receiver and a source as state machines.
//!
//! Inputs go in through `handle`, outputs come out of `poll_output`; time and seeds are arguments.
//! The receiver decides which data to request, which staged data to reuse, and when to persist or
//! give up. The source decides which receivers to serve first. Both do no I/O, read no clock, and
//! do not depend on the content of a snapshot.

pub mod compression;
mod rate_limit;
pub mod receiver;
pub mod sender;
pub mod staging;
mod timing;

#[cfg(test)]
mod fuzz;
#[cfg(test)]
mod testing;

pub use rate_limit::{RateLimit, Throttle};
pub use receiver::Receiver;
pub use sender::Sender;
pub use timing::RateMeter;
