//! Writes a pack to another node, which may pass it on to further nodes. This module has both the
//! writing and the receiving side.
//!
//! The receiver keeps the beginning of a pack if the stream breaks. A writer starts at byte 0
//! without asking, which saves a round trip. After a break, the writer claims to have sent
//! everything. In both cases, the receiver corrects the offset with `ResumeAt`.

use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use ratoon_core::features::files::Piece;
use ratoon_model::codec::bulk::{
    BulkRequest, ContentResponse, WriteRequest, encode_content_response,
};
use ratoon_model::limits::RECONNECT_MIN;
use ratoon_model::pack::PackId;
use ratoon_model::types::{Failure, NodeId};
use ratoon_net::{NetError, RecvStream, SendStream};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use tokio_util::task::AbortOnDropHandle;

use super::content::{Peer, read_response};
use super::{Holder, Transport, TransportError};

/// How often a receiver confirms that bytes arrive.
const RECEIVING_EVERY: Duration = Duration::from_secs(1);

/// The pieces of a pack from its first byte on. In a pipeline, they are still arriving.
type Pieces = watch::Receiver<Vec<Bytes>>;

/// A write that passes a pack on to the next node of its pipeline, until it is dropped.
struct Relay {
    pieces: watch::Sender<Vec<Bytes>>,
    writing: AbortOnDropHandle<Result<(), Failure>>,
}

impl Transport {
    /// Writes a pack, and returns when it is durable on `node` and on all nodes of `pipeline`.
    pub async fn write(
        &self,
        node: NodeId,
        pipeline: Vec<NodeId>,
        pack: PackId,
        pieces: Vec<Bytes>,
    ) -> Result<(), Failure> {
        let size: usize = pieces.iter().map(Bytes::len).sum();
        let peer = self.peer(node);
        // A relay takes no permit: pipelines that form a cycle would deadlock.
        let _turn = peer.writes.acquire_many(size as u32).await;
        let request = WriteRequest { pack, size, offset: 0, pipeline };
        self.write_pieces(node, request, watch::channel(pieces).1).await
    }

    async fn write_pieces(
        &self,
        node: NodeId,
        mut request: WriteRequest,
        pieces: Pieces,
    ) -> Result<(), Failure> {
        let peer = self.peer(node);
        let priority = self.next_priority();
        let writing = async {
            loop {
                let attempt = self.write_once(node, &peer, &request, pieces.clone(), priority);
                request.offset = match attempt.await {
                    Ok(ContentResponse::Stored) => return Ok(()),
                    Ok(ContentResponse::ResumeAt(offset)) if offset < request.size => offset,
                    Ok(_) => return Err(TransportError::unexpected_response()),
                    Err(TransportError::Broken(_)) => {
                        sleep(RECONNECT_MIN).await;
                        request.size
                    }
                    Err(error) => return Err(error),
                };
            }
        };
        peer.unless_stalled(writing).await.map_err(|error| self.explain(node, error))
    }

    /// Makes one attempt to write a pack, and returns the last response. The stream is never
    /// finished, so that dropping it aborts the write.
    async fn write_once(
        &self,
        node: NodeId,
        peer: &Peer,
        request: &WriteRequest,
        pieces: Pieces,
        priority: i32,
    ) -> Result<ContentResponse, TransportError> {
        let (mut send, mut responses) =
            self.request(node, &BulkRequest::Write(request.clone())).await?;

        let sending = async {
            if request.offset < request.size {
                // If this fails, the response or its absence gives the reason.
                let _sent = self.send_pieces(&mut send, priority, pieces, request.offset).await;
            }
            std::future::pending().await
        };

        let answer = async {
            loop {
                match read_response(&mut responses).await? {
                    ContentResponse::Receiving => peer.note_progress(),
                    ContentResponse::Stored => {
                        peer.note_progress();
                        return Ok(ContentResponse::Stored);
                    }
                    response => return Ok(response),
                }
            }
        };

        tokio::select! {
            answer = answer => answer,
            never = sending => never,
        }
    }

    async fn send_pieces(
        &self,
        stream: &mut SendStream,
        priority: i32,
        mut pieces: Pieces,
        mut skipped: usize,
    ) -> Result<(), NetError> {
        stream.set_priority(priority)?;
        let mut next = 0;
        loop {
            let Ok(piece) =
                pieces.wait_for(|pieces| pieces.len() > next).await.map(|all| all[next].clone())
            else {
                return Ok(());
            };
            let start = skipped.min(piece.len());
            skipped -= start;
            next += 1;
            self.send_content(stream, piece.slice(start..)).await?;
        }
    }

    /// Serves a write of `writer`. Returns the last response.
    pub(super) async fn receive_write(
        self: &Arc<Self>,
        holder: &dyn Holder,
        writer: NodeId,
        request: WriteRequest,
        (send, stream): (&mut SendStream, &mut RecvStream),
    ) -> Result<ContentResponse, TransportError> {
        let WriteRequest { pack, size, offset, .. } = request;
        let kept = self.partials.lock().offset(&writer, &pack.digest);
        // The pack may be stored already, and only the response was lost.
        let stored = if offset == size {
            holder.read_pack(pack, 0..size as u64).await.ok().flatten()
        } else {
            None
        };

        let (content, relay) = match stored {
            Some(content) => (content.clone(), self.relay(&request, || content)),
            None if offset > kept || (offset == 0 && kept > 0) => {
                return Ok(ContentResponse::ResumeAt(kept));
            }
            None => {
                let relay = self.relay(&request, || {
                    let partials = self.partials.lock();
                    let beginning = partials.beginning(&writer, &pack.digest);
                    // If it has just been evicted, the first piece aborts this write and the relay.
                    Bytes::copy_from_slice(&beginning[..offset.min(beginning.len())])
                });
                let peer = self.peer(writer);
                let receiving = self.receive_pack(
                    writer,
                    &peer,
                    &request,
                    relay.as_ref(),
                    (&mut *send, stream),
                );
                match peer.unless_stalled(receiving).await? {
                    Some(content) => (content, relay),
                    None => return Ok(ContentResponse::ResumeAt(0)),
                }
            }
        };

        holder.store_pack(pack, content).await.map_err(TransportError::Answered)?;
        if let Some(Relay { writing, .. }) = relay {
            tokio::select! {
                Ok(written) = writing => written.map_err(TransportError::Answered)?,
                () = send.stopped() => return Err(NetError::Closed.into()),
            }
        }
        Ok(ContentResponse::Stored)
    }

    /// Receives the rest of a pack, and returns the whole pack, unverified. Returns `None` if its
    /// beginning is no longer kept.
    async fn receive_pack(
        &self,
        writer: NodeId,
        peer: &Peer,
        request: &WriteRequest,
        relay: Option<&Relay>,
        (send, stream): (&mut SendStream, &mut RecvStream),
    ) -> Result<Option<Bytes>, TransportError> {
        let WriteRequest { pack, size, mut offset, .. } = *request;
        let mut confirmed = Instant::now();
        while offset < size {
            let mut bytes =
                BytesMut::with_capacity(self.receiving.piece_bytes().min(size - offset));
            let result = self.receive_piece(peer, stream, &mut bytes, size - offset).await;

            let bytes = bytes.freeze();
            let piece = Piece { digest: pack.digest, size, offset, bytes: bytes.clone() };
            let added = self.partials.lock().add(&writer, piece, self.elapsed());
            let Ok(complete) = added else { return Ok(None) };
            offset += bytes.len();

            if let Some(relay) = relay {
                // Another write of the same pack may have brought the rest.
                let rest = complete.iter().map(|content| content.slice(offset..));
                relay.pieces.send_modify(|pieces| pieces.extend([bytes].into_iter().chain(rest)));
            }
            if complete.is_some() {
                return Ok(complete);
            }

            result?;
            if confirmed.elapsed() >= RECEIVING_EVERY {
                confirmed = Instant::now();
                send.write_frame(&encode_content_response(&ContentResponse::Receiving)).await?;
            }
        }
        Ok(None)
    }

    /// Starts to pass a pack on, if it has a pipeline. The next node verifies it for itself.
    fn relay(
        self: &Arc<Self>,
        request: &WriteRequest,
        beginning: impl FnOnce() -> Bytes,
    ) -> Option<Relay> {
        let (&next, rest) = request.pipeline.split_first()?;
        // If this write is a continuation, the next node has a beginning, too.
        let offset = if request.offset == 0 { 0 } else { request.size };
        let request = WriteRequest { offset, pipeline: rest.to_vec(), ..*request };
        let (pieces, arrived) = watch::channel(vec![beginning()]);
        let transport = self.clone();
        let writing = async move { transport.write_pieces(next, request, arrived).await };
        Some(Relay { pieces, writing: AbortOnDropHandle::new(tokio::spawn(writing)) })
    }
}
