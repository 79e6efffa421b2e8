//! What a transfer needs of a network: connections with several independent streams.

pub mod framing;

use std::io;
use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use ratoon_snapshot_proto::SnapshotSource;

pub use framing::fill_piece;

/// Both halves of a stream.
pub type Stream = (Box<dyn SendStream>, Box<dyn RecvStream>);

/// Opens the connections of a receiver.
///
/// No method of these traits needs a timeout or a retry. The receiver drops a call that makes no
/// progress, and connects again after any error.
#[async_trait]
pub trait Connector: Send + Sync + 'static {
    /// Connects to a source.
    async fn connect(&self, source: &SnapshotSource) -> io::Result<Arc<dyn Connection>>;
}

/// A connection from a receiver to a source, at either end.
#[async_trait]
pub trait Connection: Send + Sync + 'static {
    /// Opens a stream. Only the receiver calls it.
    async fn open(&self) -> io::Result<Stream>;

    /// Waits for the next stream, and fails once the connection is closed. Only the source calls it.
    async fn accept(&self) -> io::Result<Stream>;

    /// Closes the connection and all its streams immediately.
    fn close(&self, reason: &str);

    /// Waits until the connection is closed, and says why.
    async fn closed(&self) -> String;
}

/// The sending half of a stream. Dropping it must end the stream for the peer.
#[async_trait]
pub trait SendStream: Send {
    /// Queues all of `bytes`, and waits while the peer does not read.
    async fn write(&mut self, bytes: Bytes) -> io::Result<()>;

    /// Ends the stream after the queued bytes, which must arrive even if this half is then dropped.
    async fn finish(&mut self) -> io::Result<()>;
}

/// The receiving half of a stream. Dropping it should stop the peer's writes.
#[async_trait]
pub trait RecvStream: Send {
    /// Reads at most `bytes_max` bytes; `None` at the end of the stream. It must be cancellation
    /// safe.
    ///
    /// A transport that buffers may return no bytes, to say that some have arrived.
    async fn read(&mut self, bytes_max: usize) -> io::Result<Option<Bytes>>;
}
