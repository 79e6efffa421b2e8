//! Runs one pull request on one stream: sends it and reports the response to the driver piece by
//! piece.
//!
//! Data received before the stream failed is reported before the failure, so that no received byte
//! is lost.

use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use tokio::sync::mpsc;

use crate::bulk::Transport;
use crate::bulk::content::{Peer, fill_piece};
use ratoon_core::codec::bulk::{
    BulkError, CHUNK_HEADER_BYTES, decode_chunk_header, decode_pull_response, encode_pull_request,
};
use ratoon_core::limits::BULK_FRAME_BYTES_MAX;
use ratoon_core::transfer::compression::{
    BLOCK_BYTES, BLOCK_LENGTH_BYTES, block_length, decode_block,
};
use ratoon_core::transfer::receiver::Input;
use ratoon_core::types::{PullRequest, PullResponse};
use ratoon_net::{Connection, NetError, RecvStream};

#[derive(Debug, thiserror::Error)]
enum RequestError {
    #[error("{0}")]
    Net(#[from] NetError),
    #[error("{0}")]
    Protocol(#[from] BulkError),
    /// The driver has stopped: the node is shutting down.
    #[error("shutting down")]
    Closing,
}

/// Runs a request to completion. Cancellation safe: dropping the future stops the stream.
pub(super) async fn run(
    transport: Arc<Transport>,
    connection: Connection,
    request: u64,
    body: PullRequest,
    inputs: mpsc::Sender<Input>,
) {
    let peer = transport.peer(connection.peer());
    let response = Response { transport: &transport, peer: &peer, request, inputs: &inputs };
    let result = response.receive(&connection, &body).await;
    let failure = result.err().map(|error| error.to_string());
    // This fails only if the driver has stopped, because the node is shutting down.
    let _ = inputs.send(Input::RequestEnded { request, failure }).await;
}

struct Response<'a> {
    transport: &'a Transport,
    peer: &'a Peer,
    request: u64,
    inputs: &'a mpsc::Sender<Input>,
}

impl Response<'_> {
    async fn receive(
        &self,
        connection: &Connection,
        body: &PullRequest,
    ) -> Result<(), RequestError> {
        let (mut send, mut stream) = connection.open_bi().await?;
        send.write_frame(&encode_pull_request(body)).await?;
        send.finish()?;
        let request = self.request;
        while let Some(frame) = stream.read_frame(BULK_FRAME_BYTES_MAX).await? {
            match decode_pull_response(&frame)? {
                PullResponse::ManifestFollows { bytes } => {
                    // Allocate as data arrives, not by the announced length.
                    let bytes = self.receive_manifest(&mut stream, bytes as usize).await?;
                    return self.report(Input::Manifest { request, bytes }).await;
                }
                PullResponse::RangesFollow { .. } => return self.receive_frames(&mut stream).await,
                response => {
                    let is_last = !matches!(response, PullResponse::Queued { .. });
                    if let Some(input) = Input::from_response(request, response) {
                        self.report(input).await?;
                    }
                    if is_last {
                        return Ok(());
                    }
                }
            }
        }
        Err(NetError::Truncated { missing: 1 }.into())
    }

    async fn receive_frames(&self, stream: &mut RecvStream) -> Result<(), RequestError> {
        let request = self.request;
        let mut encoded = [0; CHUNK_HEADER_BYTES];
        while stream.read_exact_or_end(&mut encoded).await? {
            let header = decode_chunk_header(&encoded)?;
            self.report(Input::Frame { request, header }).await?;
            if header.is_compressed {
                self.receive_blocks(stream, header.bytes as usize).await?;
            } else {
                self.receive_pieces(stream, header.bytes as usize).await?;
            }
        }
        Ok(())
    }

    async fn receive_pieces(
        &self,
        stream: &mut RecvStream,
        mut left: usize,
    ) -> Result<(), RequestError> {
        while left > 0 {
            // The users of the rate limit take turns by the piece, so all need the same size.
            let wanted = left.min(self.transport.receiving.piece_bytes());
            let mut piece = BytesMut::with_capacity(wanted);
            let result = fill_piece(stream, &mut piece, wanted).await;
            left -= piece.len();
            if !piece.is_empty() {
                // Reads of whole packs wait behind a snapshot, and must not time out there.
                self.peer.note_progress();
                self.report(Input::uncompressed(self.request, piece.freeze())).await?;
            }
            result?;
        }
        Ok(())
    }

    async fn receive_blocks(
        &self,
        stream: &mut RecvStream,
        mut left: usize,
    ) -> Result<(), RequestError> {
        let request = self.request;
        while left > 0 {
            let content_bytes = left.min(BLOCK_BYTES);
            let mut length = [0; BLOCK_LENGTH_BYTES];
            if !stream.read_exact_or_end(&mut length).await? {
                return Err(NetError::Truncated { missing: left }.into());
            }
            let length = block_length(length, content_bytes)?;
            let mut block = BytesMut::with_capacity(length);
            loop {
                fill_piece(stream, &mut block, length).await?;
                self.peer.note_progress();
                if block.len() == length {
                    break;
                }
                self.report(Input::Receiving { request }).await?;
            }
            let bytes = decode_block(block.freeze(), content_bytes)?;
            let wire_bytes = (BLOCK_LENGTH_BYTES + length) as u64;
            self.report(Input::Data { request, bytes, wire_bytes }).await?;
            left -= content_bytes;
        }
        Ok(())
    }

    async fn receive_manifest(
        &self,
        stream: &mut RecvStream,
        bytes: usize,
    ) -> Result<Bytes, RequestError> {
        let mut content = BytesMut::new();
        while content.len() < bytes {
            let missing = bytes - content.len();
            let chunk = stream.read_chunk(missing).await?;
            content.extend_from_slice(&chunk.ok_or(NetError::Truncated { missing })?);
            self.report(Input::Receiving { request: self.request }).await?;
        }
        Ok(content.freeze())
    }

    async fn report(&self, input: Input) -> Result<(), RequestError> {
        self.inputs.send(input).await.map_err(|_| RequestError::Closing)
    }
}
