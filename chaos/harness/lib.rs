//! The test cluster: real `ratoon` processes on this machine, and relays that emulate the links
//! between them.
//!
//! Integration tests, chaos tests, benchmarks and `ratoon dev` all start their nodes with
//! [`Cluster`]. It controls them only through the command line, the API and the operating system.

mod cluster;
pub mod files;
pub mod grpc;
mod launcher;
pub mod measure;
mod net;
mod node;
mod ports;
mod small_disk;
mod temporary;

pub use cluster::{Cluster, ClusterOptions, Role, SetUp, TIMEOUT, is_voter};
pub use launcher::{Launcher, Outcome, PROFILE, own_program};
pub use net::{Channel, Net, NetTotals, overflowed_datagrams};
pub use node::{Addresses, Exit, Node, NodeNumber, POLL_INTERVAL, group_watchdog, watchdog};
pub use ports::Ports;
pub use ratoon_snapshot_io::testing::tcp::TcpProxy;
pub use ratoon_snapshot_io::testing::udp as proxy;
pub use small_disk::SmallDisk;
pub use temporary::TemporaryDirectory;
