//! Runs one pull request on one stream: sends it and reports the response to the driver piece by
//! piece.
//!
//! Data received before the stream failed is reported before the failure, so that no received byte
//! is lost.

use std::io;
use std::sync::Arc;

use async_trait::async_trait;
use bytes::{Bytes, BytesMut};
use ratoon_snapshot_proto::compression::{
    BLOCK_BYTES, BLOCK_LENGTH_BYTES, block_length, decode_block,
};
use ratoon_snapshot_proto::receiver::Input;
use ratoon_snapshot_proto::wire::{self, WireError};
use ratoon_snapshot_proto::{PullRequest, PullResponse};
use tokio::sync::mpsc;

use super::Limiter;
use crate::transport::framing::{read_array, read_frame, truncated, write_frame};
use crate::transport::{Connection, RecvStream, fill_piece};

#[derive(Debug, thiserror::Error)]
enum RequestError {
    #[error("{0}")]
    Transport(#[from] io::Error),
    #[error("{0}")]
    Protocol(#[from] WireError),
    #[error("its response does not match the request")]
    Mismatch,
    /// The driver has stopped: the node is shutting down.
    #[error("shutting down")]
    Closing,
}

/// Runs a request to completion. Cancellation safe: dropping the future stops the stream.
pub(super) async fn run(
    connection: Arc<dyn Connection>,
    request: u64,
    body: PullRequest,
    limiter: Limiter,
    inputs: mpsc::Sender<Input>,
) {
    let response = Response { request, limiter, inputs };
    let result = response.receive(&*connection, body).await;
    let failure = result.err().map(|error| error.to_string());
    // This fails only if the driver has stopped, because the node is shutting down.
    let _ = response.report(Input::RequestEnded { request, failure }).await;
}

fn answers(response: &PullResponse, request: &PullRequest) -> bool {
    match response {
        PullResponse::Refused { .. } => true,
        PullResponse::ManifestFollows { .. } => matches!(request, PullRequest::Manifest { .. }),
        PullResponse::Verdict { .. } => matches!(request, PullRequest::Suspect { .. }),
        PullResponse::RangesFollow { .. } | PullResponse::Queued { .. } => {
            matches!(request, PullRequest::Ranges { .. } | PullRequest::Sums { .. })
        }
    }
}

struct Response {
    request: u64,
    limiter: Limiter,
    inputs: mpsc::Sender<Input>,
}

/// Reports the empty reads of a transport that buffers, so that it does not count as stalled.
struct Reporting<'a> {
    stream: Box<dyn RecvStream>,
    response: &'a Response,
}

#[async_trait]
impl RecvStream for Reporting<'_> {
    async fn read(&mut self, bytes_max: usize) -> io::Result<Option<Bytes>> {
        loop {
            match self.stream.read(bytes_max).await? {
                Some(bytes) if bytes.is_empty() => {
                    let input = Input::Receiving { request: self.response.request };
                    self.response.report(input).await.map_err(io::Error::other)?;
                }
                read => return Ok(read),
            }
        }
    }
}

impl Response {
    async fn receive(
        &self,
        connection: &dyn Connection,
        body: PullRequest,
    ) -> Result<(), RequestError> {
        let (mut send, stream) = connection.open().await?;
        let stream = &mut Reporting { stream, response: self };
        write_frame(&mut *send, &wire::encode_pull_request(&body)).await?;
        send.finish().await?;

        let request = self.request;
        loop {
            let response = wire::decode_pull_response(&read_frame(stream).await?)?;
            if !answers(&response, &body) {
                return Err(RequestError::Mismatch);
            }

            match response {
                PullResponse::ManifestFollows { bytes } => {
                    let bytes = self.receive_manifest(stream, bytes as usize).await?;
                    return self.report(Input::Manifest { request, bytes }).await;
                }
                PullResponse::RangesFollow { .. } => return self.receive_frames(stream).await,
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
    }

    async fn receive_frames(&self, stream: &mut dyn RecvStream) -> Result<(), RequestError> {
        let request = self.request;
        while let Some(encoded) = read_array(stream).await? {
            let header = wire::decode_chunk_header(&encoded)?;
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
        stream: &mut dyn RecvStream,
        mut left: usize,
    ) -> Result<(), RequestError> {
        while left > 0 {
            // The users of the rate limit take turns by the piece, so all need the same size.
            let wanted = left.min(self.limiter.piece_bytes());
            let mut piece = BytesMut::with_capacity(wanted);
            let result = fill_piece(stream, &mut piece, wanted).await;
            left -= piece.len();
            if !piece.is_empty() {
                self.report(Input::uncompressed(self.request, piece.freeze())).await?;
            }
            result?;
        }
        Ok(())
    }

    async fn receive_blocks(
        &self,
        stream: &mut dyn RecvStream,
        mut left: usize,
    ) -> Result<(), RequestError> {
        let request = self.request;
        while left > 0 {
            let content_bytes = left.min(BLOCK_BYTES);
            let length = read_array(stream).await?.ok_or_else(truncated)?;
            let length = block_length(length, content_bytes)?;
            let mut block = BytesMut::with_capacity(length);
            loop {
                fill_piece(stream, &mut block, length).await?;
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

    /// Receives the manifest. Allocates as data arrives, not by the announced length.
    async fn receive_manifest(
        &self,
        stream: &mut dyn RecvStream,
        bytes: usize,
    ) -> Result<Bytes, RequestError> {
        let mut content = BytesMut::new();
        while content.len() < bytes {
            fill_piece(stream, &mut content, bytes).await?;
            self.report(Input::Receiving { request: self.request }).await?;
        }
        Ok(content.freeze())
    }

    async fn report(&self, input: Input) -> Result<(), RequestError> {
        self.inputs.send(input).await.map_err(|_| RequestError::Closing)
    }
}
