//! The parts from which `ratoon-snapshot` is built: snapshot stores, the staging area, and the drivers
//! that run the state machines of [`ratoon_snapshot_proto`] on tokio.
//!
//! Use them directly if your node shares its connections with other traffic, or installs from the
//! staging area, as ratoon does. All others need only the crate `ratoon-snapshot`.
#![warn(missing_docs, missing_debug_implementations)]

#[cfg(feature = "quic")]
pub mod congestion;
#[cfg(feature = "failpoints")]
pub mod failpoints;
#[cfg(not(feature = "failpoints"))]
mod failpoints;
mod logging;
#[cfg(feature = "tokio")]
pub mod runtime;
pub mod store;
#[cfg(feature = "testing")]
pub mod testing;
#[cfg(feature = "tokio")]
pub mod transport;

pub use logging::Logger;
