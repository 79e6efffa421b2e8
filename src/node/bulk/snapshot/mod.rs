//! The bulk transport as the connector of `ratoon_snapshot_io`.

#[cfg(test)]
mod tests;

use std::io;
use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use ratoon_core::replica::Dialled;
use ratoon_model::types::NodeId;
use ratoon_snapshot_io::transport::{Connection, Connector, RecvStream, Stream};
use ratoon_snapshot_proto::SnapshotSource;

use super::Transport;
use super::content::Peer;
use super::pool::Patience;

#[async_trait]
impl Connector for Transport {
    async fn connect(&self, source: &SnapshotSource) -> io::Result<Arc<dyn Connection>> {
        let node = NodeId(source.node);
        // An offer has the address that its source has detected, which no node may have reached yet.
        // It is needed if the source has moved while this node was away.
        let published = self.others().remove(&node);
        let working =
            published.filter(|address| matches!(self.pool.dialled(node, address), Dialled::Up));
        let address = working.as_ref().unwrap_or(&source.address);

        match self.pool.connect(node, address, Patience::Handshake).await {
            Ok(connection) => Ok(Arc::new(Pooled { connection, peer: self.peer(node) })),
            Err(error) => Err(io::Error::other(format!("UDP {address}: {error}"))),
        }
    }
}

/// A pooled connection, which a snapshot pull shares with other requests. These requests wait
/// behind the snapshot, so the snapshot's bytes must count as their progress. If the pull closes
/// the connection, the pool connects again, and the requests resume.
struct Pooled {
    connection: ratoon_net::Connection,
    peer: Arc<Peer>,
}

#[async_trait]
impl Connection for Pooled {
    async fn open(&self) -> io::Result<Stream> {
        let (send, stream) = self.connection.open().await?;
        Ok((send, Box::new(Noting { stream, peer: self.peer.clone() })))
    }

    async fn accept(&self) -> io::Result<Stream> {
        self.connection.accept().await
    }

    fn close(&self, reason: &str) {
        self.connection.close(reason);
    }

    async fn closed(&self) -> String {
        self.connection.closed().await.to_string()
    }
}

struct Noting {
    stream: Box<dyn RecvStream>,
    peer: Arc<Peer>,
}

#[async_trait]
impl RecvStream for Noting {
    async fn read(&mut self, bytes_max: usize) -> io::Result<Option<Bytes>> {
        let chunk = self.stream.read(bytes_max).await?;
        self.peer.note_progress();
        Ok(chunk)
    }
}
