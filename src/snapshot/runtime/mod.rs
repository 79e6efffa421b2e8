//! Runs the state machines of [`proto`](crate::proto) on tokio.
//!
//! [`Transfers`](crate::Transfers) is built from these parts. Use them directly if your node shares
//! its connections with other traffic, has a store of its own, or installs from the staging area.

mod clock;
mod disk;
mod limiter;
mod receiver;
mod request;
mod sender;

pub(crate) use clock::Clock;
pub use disk::LocalFiles;
pub use limiter::Limiter;
pub use receiver::{ReceiverHandle, ReceiverParts};
pub use sender::{SenderHandle, Session};
