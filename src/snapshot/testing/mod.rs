//! Network fault injection: proxies that emulate bad links between the nodes of your own state machine.
//!
//! Each is a proxy on a local port: give its address to [`Config::new`](crate::Config::new) in place
//! of the node's own. [`tcp::TcpProxy`] delays, limits and cuts. [`udp::Proxy`] also loses, reorders
//! and duplicates, for QUIC. Neither needs root.
//!
//! ```
//! use std::time::Duration;
//! use ratoon_snapshot::testing::tcp::TcpProxy;
//!
//! # #[tokio::main(flavor = "current_thread")] async fn main() -> std::io::Result<()> {
//! let link = TcpProxy::open(&["127.0.0.1:7000".to_owned()], Duration::from_millis(50)).await?;
//! link.limit(2_000_000);
//! link.cut_each_after(5_000_000);
//! let advertised = &link.endpoints[0];
//! # Ok(()) }
//! ```
#![allow(
    missing_docs,
    clippy::missing_errors_doc,
    reason = "only sockets and key generation can fail"
)]

#[cfg(feature = "testing-quic")]
pub mod quic;

#[doc(no_inline)]
pub use ratoon_snapshot_io::testing::{tcp, udp};
