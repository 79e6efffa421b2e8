//! Resumable transfers: content that clients send or fetch in pieces, and the part that this node
//! keeps when a call is interrupted.
//!
//! On a bad link, even one chunk may take several connections. So the node keeps incomplete content
//! for a while, under its digest, and the next call resumes at that offset. Kept content belongs to
//! one client and one purpose: knowing a digest gives nobody else access to it.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use parking_lot::{Mutex, MutexGuard};
use ratoon_core::features::files::{Assembly, Chunk, Partials, Piece, digest_from};
use ratoon_model::limits::{
    API_REQUEST_TIMEOUT, CHUNKS_PER_CALL_MAX, PACK_BYTES_MAX, PARTIAL_IDLE_MAX, PIECE_BYTES,
};
use ratoon_model::proto::v1::{self, PushState, Receipt};
use ratoon_model::types::{Code, Digest, Failure, Name, Scope};
use ratoon_storage::objects::ended;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::grpc::Messages;
use crate::pipeline::{Caller, Units, spawn};

/// Timeout for the next message of a stream. Several streams may share a slow connection.
const MESSAGE_TIME_MAX: Duration = API_REQUEST_TIMEOUT.saturating_mul(5);
/// The interval between receipts. A client that receives nothing for five seconds sends a ping,
/// which would wait behind its pieces.
const RECEIPT_EVERY: Duration = Duration::from_secs(1);
const EXPIRE_EVERY: Duration = PARTIAL_IDLE_MAX.checked_div(10).expect("not zero");

/// The incomplete content of all clients of this node.
#[derive(Clone)]
pub(super) struct NodePartials {
    partials: Arc<Mutex<Partials<Name>>>,
    began: Instant,
}

/// What a caller is authorised for. Content that was kept for one purpose is invisible for all others.
pub(super) enum Purpose<'a> {
    PutChunks(&'a Name),
    ReadPages(&'a Scope),
    WritePages(&'a Scope),
}

/// The incomplete content of one client, for one purpose.
#[derive(Clone)]
pub(super) struct ClientPartials {
    node: NodePartials,
    client: Name,
    purpose: String,
}

/// Joins the pieces of one call.
pub(super) struct Incoming {
    client: Caller,
    partials: ClientPartials,
    assembly: Assembly,
    /// The number and the whole size of the contents that the call has begun.
    contents: usize,
    content_bytes: usize,
    /// Reservations for the partial content from earlier calls, and for what decompression adds.
    /// The request itself counts only its own bytes.
    memory: Vec<Units>,
    /// The bytes that decompression has added, and that `memory` does not hold yet.
    expanded_bytes: usize,
    received_bytes: Arc<AtomicU64>,
}

impl NodePartials {
    pub(super) fn new(bytes_max: usize) -> NodePartials {
        NodePartials {
            partials: Arc::new(Partials::within(bytes_max).into()),
            began: Instant::now(),
        }
    }

    /// Frees the memory of abandoned transfers.
    pub(super) async fn expire_until(self, shutdown: CancellationToken) {
        while shutdown.run_until_cancelled(sleep(EXPIRE_EVERY)).await.is_some() {
            self.lock().expire(self.elapsed());
        }
    }

    pub(super) fn of(&self, client: &Name, purpose: Purpose) -> ClientPartials {
        let purpose = match purpose {
            Purpose::PutChunks(namespace) => format!("put {namespace}"),
            Purpose::ReadPages(scope) => format!("read {scope}"),
            Purpose::WritePages(scope) => format!("write {scope}"),
        };
        ClientPartials { node: self.clone(), client: client.clone(), purpose }
    }

    fn elapsed(&self) -> Duration {
        self.began.elapsed()
    }

    fn lock(&self) -> MutexGuard<'_, Partials<Name>> {
        self.partials.lock()
    }
}

impl ClientPartials {
    /// Returns the offset at which the content with this digest resumes; 0 for an invalid digest.
    pub(super) fn offset(&self, digest: &[u8]) -> u32 {
        let Ok(key) = digest_from(digest).map(|digest| self.key(digest)) else { return 0 };
        self.node.lock().offset(&self.client, &key) as u32
    }

    pub(super) fn keep(&self, digest: Digest, content: &[u8]) {
        let key = self.key(digest);
        let content = content.to_vec();
        self.node.lock().keep(&self.client, key, content, self.node.elapsed());
    }

    /// Returns the bytes that are kept for a digest; empty if they are gone.
    pub(super) fn kept(&self, digest: Digest) -> Bytes {
        Bytes::copy_from_slice(self.node.lock().beginning(&self.client, &self.key(digest)))
    }

    pub(super) fn renew(&self, digest: Digest) {
        self.node.lock().renew(&self.client, &self.key(digest), self.node.elapsed());
    }

    fn key(&self, digest: Digest) -> Digest {
        Digest::of(&[&digest.0, self.purpose.as_bytes()].concat())
    }
}

impl Incoming {
    pub(super) fn new(client: Caller, partials: ClientPartials) -> Incoming {
        Incoming {
            client,
            partials,
            assembly: Assembly::default(),
            contents: 0,
            content_bytes: 0,
            memory: Vec::new(),
            expanded_bytes: 0,
            received_bytes: Arc::default(),
        }
    }

    /// Adds a piece. If the piece completes its content, returns the content and its expected
    /// digest.
    pub(super) fn add(
        &mut self,
        piece: Option<v1::Piece>,
    ) -> Result<Option<(Digest, Bytes)>, Failure> {
        let message = piece.unwrap_or_default();
        let wire_bytes = message.data.len();
        let piece = Piece::try_from(message)?;
        self.count_expansion(piece.bytes.len().saturating_sub(wire_bytes))?;
        let digest = piece.digest;
        let bytes = piece.bytes.len() as u64;
        let piece = Piece { digest: self.partials.key(digest), ..piece };
        if !self.assembly.is_continued_by(&piece) {
            self.admit(&piece)?;
        }
        let ClientPartials { node, client, .. } = &self.partials;
        let content = self.assembly.add(&mut node.lock(), client, piece, node.elapsed())?;
        self.received_bytes.fetch_add(bytes, Ordering::Relaxed);
        Ok(content.map(|content| (digest, content)))
    }

    /// Lets the next call resume at the last byte of a chunk that has arrived, but is not stored yet.
    pub(super) fn keep_unstored(&self, chunk: &Chunk) {
        let Ok(digest) = digest_from(&chunk.reference.digest) else { return };
        let ClientPartials { node, client, .. } = &self.partials;
        let size = chunk.bytes.len();
        let bytes = chunk.bytes.slice(..size.saturating_sub(1));
        let piece = Piece { digest: self.partials.key(digest), size, offset: 0, bytes };
        // Without it, the client sends the chunk again.
        let _kept = node.lock().add(client, piece, node.elapsed());
    }

    /// Fails unless the last content is complete.
    pub(super) fn end(&self) -> Result<(), Failure> {
        if !self.assembly.is_empty() {
            return Err(interrupted("the last piece is missing"));
        }
        Ok(())
    }

    /// Runs the work of the call, which goes on when the client disconnects, and returns its receipts.
    pub(super) fn run<Work>(self, work: impl FnOnce(Incoming) -> Work) -> Messages<Receipt>
    where
        Work: Future<Output = Result<Option<PushState>, Failure>> + Send + 'static,
    {
        let received_bytes = self.received_bytes.clone();
        let task = tokio::spawn(spawn(work(self)));
        let receipts = stream::try_unfold(Some(task), |task| async move {
            let Some(mut task) = task else { return Ok::<_, Failure>(None) };
            let Ok(result) = timeout(RECEIPT_EVERY, &mut task).await else {
                return Ok(Some((Receipt::default(), Some(task))));
            };
            let push = result.map_err(ended).flatten()?;
            Ok(Some((Receipt { is_stored: true, push, ..Receipt::default() }, None)))
        });
        let counted = move |receipt: Result<Receipt, Failure>| {
            Ok(Receipt { received_bytes: received_bytes.load(Ordering::Relaxed), ..receipt? })
        };
        receipts.map(counted).boxed()
    }

    fn count_expansion(&mut self, bytes: usize) -> Result<(), Failure> {
        self.expanded_bytes += bytes;
        if self.expanded_bytes >= PIECE_BYTES {
            self.memory.push(self.client.budget.hold(std::mem::take(&mut self.expanded_bytes))?);
        }
        Ok(())
    }

    fn admit(&mut self, first: &Piece) -> Result<(), Failure> {
        self.contents += 1;
        self.content_bytes = self.content_bytes.saturating_add(first.size);
        if self.contents > CHUNKS_PER_CALL_MAX || self.content_bytes > PACK_BYTES_MAX {
            return Err(too_many());
        }
        if first.offset > 0 {
            self.memory.push(self.client.budget.hold(first.offset.min(first.size))?);
        }
        Ok(())
    }
}

pub(super) async fn next<T>(messages: &mut Messages<T>) -> Result<Option<T>, Failure> {
    timeout(MESSAGE_TIME_MAX, messages.try_next())
        .await
        .map_err(|_| interrupted("nothing arrives"))?
}

pub(super) fn interrupted(problem: &str) -> Failure {
    Failure::new(Code::Unavailable, format!("the upload was interrupted: {problem}"))
}

pub(super) fn too_many() -> Failure {
    let message = format!(
        "a call has at most {CHUNKS_PER_CALL_MAX} chunks, and sends at most {PACK_BYTES_MAX} bytes"
    );
    Failure::new(Code::BatchTooLarge, message)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn content_is_visible_only_to_its_client_and_for_its_purpose() {
        let name = |text| Name::parse("name", text).unwrap();
        let node = NodePartials::new(PACK_BYTES_MAX);
        let digest = Digest::of(b"pages");
        let a = Scope::from(&name("a"));
        let b = Scope::from(&name("b"));
        node.of(&name("us"), Purpose::ReadPages(&a)).keep(digest, b"pages");
        let offset = |client, purpose| node.of(&name(client), purpose).offset(&digest.0);
        assert_eq!(offset("us", Purpose::ReadPages(&a)), 5);
        assert_eq!(offset("eu", Purpose::ReadPages(&a)), 0);
        assert_eq!(offset("us", Purpose::ReadPages(&b)), 0);
        assert_eq!(offset("us", Purpose::WritePages(&a)), 0);
        assert_eq!(offset("us", Purpose::PutChunks(&a.namespace)), 0);
    }
}
