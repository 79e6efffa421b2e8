//! Runs the state machines of [`ratoon_snapshot_proto`] on tokio.

mod blocking;
mod clock;
mod disk;
mod limiter;
mod receiver;
mod request;
mod sender;

#[cfg(feature = "testing")]
pub use blocking::run_blocking_work_inline;
pub use blocking::spawn_blocking;
pub use clock::Clock;
pub use limiter::Limiter;
pub use receiver::{LocalState, ReceiverHandle, ReceiverParts};
pub use sender::{SenderHandle, Session};
