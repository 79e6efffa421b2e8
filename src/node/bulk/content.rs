//! What reads and writes of content have in common: rate-limited pieces, and the stall timeout.

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use parking_lot::Mutex;
use ratoon_model::codec::bulk::{
    BulkRequest, ContentResponse, decode_content_response, encode_bulk_request,
};
use ratoon_model::limits::{BULK_FRAME_BYTES_MAX, BULK_STALL_TIMEOUT, PACK_WRITE_BYTES_MAX};
use ratoon_model::types::{Failure, NodeId};
use ratoon_net::{NetError, RecvStream, SendStream};
use ratoon_snapshot_io::transport::fill_piece;
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep_until};

use super::pool::Patience;
use super::{Transport, TransportError};

/// What the requests to and from one node share.
pub(super) struct Peer {
    /// When content last advanced on any stream. The streams take turns, so on a slow link a single
    /// stream may be silent for minutes.
    advanced: Mutex<Instant>,
    no_progress: Duration,
    /// Limits the bytes of the packs that are being written to the node, so that the node has room
    /// to keep their partial content.
    pub writes: Semaphore,
}

impl Default for Peer {
    fn default() -> Self {
        Peer {
            advanced: Mutex::new(Instant::now()),
            no_progress: BULK_STALL_TIMEOUT,
            writes: Semaphore::new(PACK_WRITE_BYTES_MAX),
        }
    }
}

impl Peer {
    pub fn note_progress(&self) {
        *self.advanced.lock() = Instant::now();
    }

    pub fn advanced(&self) -> Instant {
        *self.advanced.lock()
    }

    /// Runs `work` for as long as any content advances.
    pub async fn unless_stalled<T>(
        &self,
        work: impl Future<Output = Result<T, TransportError>>,
    ) -> Result<T, TransportError> {
        let stalled = async {
            let mut since = Instant::now();
            loop {
                sleep_until(since + self.no_progress).await;
                match self.advanced() {
                    advanced if advanced > since => since = advanced,
                    _ => return Err(TransportError::Stalled),
                }
            }
        };
        tokio::select! {
            biased;
            result = work => result,
            result = stalled => result,
        }
    }
}

impl Transport {
    /// Opens a stream, and sends the request.
    pub(super) async fn request(
        &self,
        node: NodeId,
        request: &BulkRequest,
    ) -> Result<(SendStream, RecvStream), TransportError> {
        let address = self.others().remove(&node).ok_or(TransportError::NoAddress)?;
        let connection = self.pool.connect(node, &address, Patience::UntilFailed).await?;
        let (mut send, receive) = connection.open_bi().await?;
        send.write_frame(&encode_bulk_request(request)).await?;
        Ok((send, receive))
    }

    pub(super) fn explain(&self, node: NodeId, error: TransportError) -> Failure {
        error.explain(node, self.others().get(&node))
    }

    pub(super) async fn send_content(
        &self,
        stream: &mut SendStream,
        mut content: Bytes,
    ) -> Result<(), NetError> {
        while !content.is_empty() {
            let piece = content.split_to(content.len().min(self.sending.piece_bytes()));
            self.sending.admit(piece.len()).await;
            stream.write_bytes(piece).await?;
        }
        Ok(())
    }

    /// Appends the next piece of the `missing` bytes to `content`. Bytes that arrive before an
    /// error are kept.
    pub(super) async fn receive_piece(
        &self,
        peer: &Peer,
        stream: &mut RecvStream,
        content: &mut BytesMut,
        missing: usize,
    ) -> Result<(), NetError> {
        let before = content.len();
        let wanted = before + missing.min(self.receiving.piece_bytes());
        let result = fill_piece(stream, content, wanted).await;
        if content.len() > before {
            peer.note_progress();
            self.receiving.admit(content.len() - before).await;
        }
        // Without an error of the stream, it has ended early.
        result.map_err(|error| error.downcast().unwrap_or(NetError::Truncated { missing }))
    }
}

pub(super) async fn read_response(
    stream: &mut RecvStream,
) -> Result<ContentResponse, TransportError> {
    let frame = stream.read_frame(BULK_FRAME_BYTES_MAX).await?;
    match decode_content_response(&frame.ok_or(NetError::Truncated { missing: 1 })?)? {
        ContentResponse::Failed(failure) => Err(TransportError::Answered(failure)),
        response => Ok(response),
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;

    #[tokio::test]
    async fn the_time_limit_counts_only_the_time_without_progress() {
        let peer = Peer { no_progress: Duration::from_millis(20), ..Peer::default() };
        let slow = async {
            for _ in 0..20 {
                sleep(peer.no_progress / 4).await;
                peer.note_progress();
            }
            Ok(())
        };
        assert!(peer.unless_stalled(slow).await.is_ok());
        let silent = peer.unless_stalled::<()>(std::future::pending()).await;
        assert!(matches!(silent, Err(TransportError::Stalled)));
    }
}
