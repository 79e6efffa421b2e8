//! Accepts the connections and streams of other nodes, and serves each request or passes it to the
//! source of snapshots. QUIC limits the number of streams.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use ratoon_model::codec::bulk::{
    BulkFile, BulkRequest, ContentResponse, ReadRequest, decode_bulk_request,
    encode_content_response,
};
use ratoon_model::limits::{BULK_FRAME_BYTES_MAX, BULK_STALL_TIMEOUT, CHUNKS_READ_BYTES_MAX};
use ratoon_model::pack::PackId;
use ratoon_model::types::{Code, Failure, NodeId};
use ratoon_net::{Connection, NetError, RecvStream, SendStream};
use ratoon_snapshot_io::runtime::{SenderHandle, Session};
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::{Transport, TransportError};

/// Responses to range calls of up to this size are sent first. So outlines and sums overtake the
/// rows of ranges, and the next calls are ready in time.
const URGENT_RANGE_BYTES_MAX: u64 = 16 * 1024;

/// The content of this node. No method may block the calling thread.
#[async_trait::async_trait]
pub trait Holder: Send + Sync {
    /// Reads a range of a pack, or its part before the end of the pack. Returns `None` if this node
    /// lacks the pack.
    async fn read_pack(&self, id: PackId, range: Range<u64>) -> Result<Option<Bytes>, Failure>;

    /// Verifies a pack, and stores it durably.
    async fn store_pack(&self, id: PackId, content: Bytes) -> Result<(), Failure>;

    /// Takes an encoded `RangeCall`, and returns an encoded `RangeAnswer`.
    async fn read_ranges(&self, call: Bytes) -> Result<Bytes, Failure>;
}

#[derive(Clone)]
struct Server {
    transport: Arc<Transport>,
    snapshots: SenderHandle,
    holder: Arc<dyn Holder>,
}

impl Transport {
    /// Serves until the endpoint is closed. Dropping the future aborts all requests for content.
    pub async fn serve(self: Arc<Self>, snapshots: SenderHandle, holder: Arc<dyn Holder>) {
        let server = Server { transport: self.clone(), snapshots, holder };
        let mut connections = JoinSet::new();
        while let Some(connection) = self.endpoint.accept().await {
            while connections.try_join_next().is_some() {}
            self.pool.note_accepted(connection.peer());
            connections.spawn(server.clone().serve_connection(connection));
        }
    }
}

impl Server {
    async fn serve_connection(self, connection: Connection) {
        let session = self.snapshots.session(connection.peer().0, Arc::new(connection.clone()));
        let mut streams = JoinSet::new();
        while let Ok((send, stream)) = connection.accept_bi().await {
            while streams.try_join_next().is_some() {}
            streams.spawn(self.clone().serve_stream(
                connection.peer(),
                session.clone(),
                send,
                stream,
            ));
        }
        // Writes keep the bytes that have arrived before the end.
        while streams.join_next().await.is_some() {}
    }

    /// Serves the request on one stream. An error resets the stream, which the caller sees.
    async fn serve_stream(
        self,
        peer: NodeId,
        session: Session,
        mut send: SendStream,
        mut stream: RecvStream,
    ) -> Result<(), NetError> {
        let Some(frame) = stream.read_frame(BULK_FRAME_BYTES_MAX).await? else { return Ok(()) };
        let request = decode_bulk_request(&frame);
        let urgent_bytes_max = match &request {
            Ok(BulkRequest::Read(ReadRequest { file: BulkFile::RangeAnswer(_), .. })) => {
                URGENT_RANGE_BYTES_MAX
            }
            _ => CHUNKS_READ_BYTES_MAX,
        };

        let (response, content) = match request {
            Ok(BulkRequest::Pull(request)) => {
                session.serve(Box::new(send), Ok(request)).await;
                return Ok(());
            }
            Err(error) => {
                session.serve(Box::new(send), Err(error)).await;
                return Ok(());
            }
            Ok(BulkRequest::Read(request)) => unless_disk_hangs(self.read(request)).await,
            Ok(BulkRequest::Write(request)) => {
                let streams = (&mut send, &mut stream);
                match self.transport.receive_write(&*self.holder, peer, request, streams).await {
                    Ok(response) => (response, Bytes::new()),
                    Err(TransportError::Answered(failure)) => failed(failure),
                    Err(_) => return Err(NetError::Closed),
                }
            }
        };

        // A client may wait for a small read, so it is not queued behind whole packs.
        if content.len() as u64 > urgent_bytes_max {
            send.set_priority(self.transport.next_priority())?;
        }
        send.write_frame(&encode_content_response(&response)).await?;
        self.transport.send_content(&mut send, content).await?;
        send.finish()
    }

    async fn read(&self, request: ReadRequest) -> (ContentResponse, Bytes) {
        let ReadRequest { file, range, kept_bytes, kept_crc32c } = request;
        let content = match file {
            BulkFile::Pack(id) => self.holder.read_pack(id, range).await,
            BulkFile::RangeAnswer(call) => self.holder.read_ranges(call).await.map(Some),
        };
        match content {
            Ok(Some(content)) => {
                // The caller's partial content may come from a corrupt copy on another node.
                let kept = content.get(..kept_bytes as usize);
                let is_same = kept.is_some_and(|kept| crc32c::crc32c(kept) == kept_crc32c);
                follows(content, if is_same { kept_bytes as usize } else { 0 })
            }
            Ok(None) => (ContentResponse::Missing, Bytes::new()),
            Err(failure) => failed(failure),
        }
    }
}

/// Runs a disk operation with a timeout. The calling node waits for as long as any content
/// advances, so without this timeout it would never turn to another node.
async fn unless_disk_hangs(
    read: impl Future<Output = (ContentResponse, Bytes)>,
) -> (ContentResponse, Bytes) {
    let limit = BULK_STALL_TIMEOUT;
    let hangs =
        || Failure::new(Code::Unavailable, format!("its disk has not answered for {limit:?}"));
    timeout(limit, read).await.unwrap_or_else(|_| failed(hangs()))
}

fn follows(content: Bytes, offset: usize) -> (ContentResponse, Bytes) {
    (ContentResponse::Follows { size: content.len(), offset }, content.slice(offset..))
}

fn failed(failure: Failure) -> (ContentResponse, Bytes) {
    (ContentResponse::Failed(failure), Bytes::new())
}
