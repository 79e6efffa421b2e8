//! How nodes reach each other.
//!
//! A transfer needs a connection with several independent streams. `quic` provides that with QUIC,
//! and `byte_stream` on top of anything that is `AsyncRead + AsyncWrite`. For another transport,
//! implement the traits here.
//!
//! A transport need not authenticate anybody. A source serves only a node that shows the ticket from
//! its offer, and the receiver verifies the data against the id in that offer. So transfers are as
//! trustworthy as your Raft messages, unless somebody can read the traffic: use TLS or QUIC then.

#[cfg(feature = "byte-stream")]
pub mod byte_stream;
#[cfg(feature = "quic")]
pub mod quic;

#[doc(inline)]
pub use ratoon_snapshot_io::transport::{Connection, Connector, RecvStream, SendStream, Stream};
#[doc(inline)]
pub use ratoon_snapshot_proto::SnapshotSource;
