//! Reads content from another node. What has arrived is kept if a read fails or is dropped, and the
//! next read of the same range resumes there, from any node.

use std::ops::Range;

use bytes::{Bytes, BytesMut};
use ratoon_core::features::files::Piece;
use ratoon_model::codec::bulk::{
    BulkFile, BulkRequest, ContentResponse, ReadRequest, encode_bulk_request,
};
use ratoon_model::types::{Digest, Failure, NodeId};
use tokio::time::Instant;

use super::content::{Peer, read_response};
use super::{Transport, TransportError};

/// Content that is arriving.
#[derive(Default)]
struct Arriving {
    /// The size of the content, once the other node has announced it.
    size: usize,
    bytes: BytesMut,
}

/// A guard that returns incomplete content to the store of partial content when it is dropped.
/// Until then it owns the content, so concurrent reads of one range do not disturb each other.
struct Resumable<'a> {
    transport: &'a Transport,
    key: Digest,
    content: Arriving,
}

/// A guard that reports the bytes that were added to the content. A read that is dropped within a
/// piece keeps them, and the next read does not receive them again.
struct Counted<'a, F: Fn(usize)> {
    bytes: &'a mut BytesMut,
    before: usize,
    on_progress: &'a F,
}

impl Transport {
    /// Reads a range, or its part before the end of the file. None: the node lacks the file. The caller
    /// verifies the bytes. `on_progress` gets the number of bytes of each piece that arrives.
    pub async fn read(
        &self,
        node: NodeId,
        file: BulkFile,
        range: Range<u64>,
        on_progress: impl Fn(usize),
    ) -> Result<Option<Bytes>, Failure> {
        let peer = self.peer(node);
        let whole = ReadRequest { file, range, kept_bytes: 0, kept_crc32c: 0 };
        let mut resumable = Resumable::new(self, &whole);
        let content = &mut resumable.content;

        let reading = async {
            let mut may_be_fruitless = true;
            loop {
                let began = Instant::now();
                let request = BulkRequest::Read(ReadRequest {
                    kept_bytes: content.bytes.len() as u64,
                    kept_crc32c: crc32c::crc32c(&content.bytes),
                    ..whole.clone()
                });
                match self.read_once(node, &peer, &request, content, &on_progress).await {
                    Err(TransportError::Broken(_)) if peer.advanced() > began => {}
                    // A snapshot pull may have closed the connection. If the next connection also
                    // breaks without progress, the node is probably down, and the caller can try
                    // other nodes.
                    Err(TransportError::Broken(_)) if may_be_fruitless => may_be_fruitless = false,
                    result => return result,
                }
            }
        };

        peer.unless_stalled(reading).await.map_err(|error| self.explain(node, error))
    }

    async fn read_once(
        &self,
        node: NodeId,
        peer: &Peer,
        request: &BulkRequest,
        content: &mut Arriving,
        on_progress: &impl Fn(usize),
    ) -> Result<Option<Bytes>, TransportError> {
        let (mut send, mut stream) = self.request(node, request).await?;
        send.finish()?;
        let (size, offset) = match read_response(&mut stream).await? {
            ContentResponse::Follows { size, offset } if offset <= content.bytes.len() => {
                (size, offset)
            }
            ContentResponse::Missing => return Ok(None),
            _ => return Err(TransportError::unexpected_response()),
        };
        content.size = size;
        content.bytes.truncate(offset);
        content.bytes.reserve(size - offset);
        while let missing @ 1.. = size - content.bytes.len() {
            let piece = Counted { before: size - missing, bytes: &mut content.bytes, on_progress };
            self.receive_piece(peer, &mut stream, piece.bytes, missing).await?;
        }
        Ok(Some(std::mem::take(&mut content.bytes).freeze()))
    }
}

impl<'a> Resumable<'a> {
    fn new(transport: &'a Transport, whole: &ReadRequest) -> Self {
        let key = Digest::of(&encode_bulk_request(&BulkRequest::Read(whole.clone())));
        let size = (whole.range.end - whole.range.start) as usize;
        let writers: Vec<NodeId> = transport.peers.lock().keys().copied().collect();
        let mut partials = transport.partials.lock();
        let mut bytes = BytesMut::from(Bytes::from(partials.take(&transport.node, &key)));
        // A writer does not wait for a slow voter, which then fetches the rest of the pack.
        if let BulkFile::Pack(id) = &whole.file
            && bytes.is_empty()
        {
            let written = writers.iter().map(|writer| partials.beginning(writer, &id.digest));
            let longest = written.max_by_key(|written| written.len()).unwrap_or_default();
            let kept = longest.get(whole.range.start as usize..).unwrap_or_default();
            bytes.extend_from_slice(&kept[..kept.len().min(size)]);
        }
        Resumable { transport, key, content: Arriving { size, bytes } }
    }
}

impl Drop for Resumable<'_> {
    fn drop(&mut self) {
        let Arriving { size, bytes } = std::mem::take(&mut self.content);
        if bytes.is_empty() {
            return;
        }
        let Transport { node, partials, .. } = self.transport;
        let piece = Piece { digest: self.key, size, offset: 0, bytes: bytes.freeze() };
        // If it is refused, the next read starts at the beginning.
        let _kept = partials.lock().add(node, piece, self.transport.elapsed());
    }
}

impl<F: Fn(usize)> Drop for Counted<'_, F> {
    fn drop(&mut self) {
        (self.on_progress)(self.bytes.len() - self.before);
    }
}
