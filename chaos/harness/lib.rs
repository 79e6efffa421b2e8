//! Clusters of real `ratoon` processes on loopback, a proxy that emulates bad links between them, and
//! measurements.
//!
//! `ratoon dev`, chaos tests, integration tests and benchmarks use this crate. It controls nodes only through the command
//! line, the API and the operating system.

mod cluster;
pub mod files;
pub mod grpc;
mod launcher;
pub mod measure;
mod node;
mod pair;
mod ports;
mod small_disk;
mod temporary;

pub use cluster::{Cluster, is_voter};
pub use launcher::{Launcher, Outcome, PROFILE, own_program};
pub use node::{Addresses, Exit, Node, POLL_INTERVAL, group_watchdog, watchdog};
pub use pair::Pair;
pub use ports::Ports;
pub use ratoon_snapshot::testing::{tcp::TcpProxy, udp as proxy};
pub use small_disk::SmallDisk;
pub use temporary::TemporaryDirectory;
