//! A bucket as the source of a pull.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;

use async_trait::async_trait;
use bytes::{Bytes, BytesMut};
use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryStreamExt};
use object_store::GetOptions;
use object_store::ObjectStoreExt;
use ratoon_snapshot_io::transport::framing::{frame, truncated};
use ratoon_snapshot_proto::manifest::Manifest;
use ratoon_snapshot_proto::{
    ByteRange, ChunkHeader, PullRequest, PullResponse, RefusalReason, wire,
};
use tokio::sync::{Notify, OnceCell, oneshot};
use tokio_util::sync::CancellationToken;

use super::StoredManifest;
use super::bucket::{BUCKET_NODE, ObjectSnapshotStore, failed};
use crate::transport::{Connection, Connector, RecvStream, SendStream, SnapshotSource, Stream};
use crate::{SnapshotId, StoreError};

pub(super) struct WithPeers<P> {
    pub bucket: ObjectSnapshotStore,
    pub peers: P,
}

#[async_trait]
impl<P: Connector> Connector for WithPeers<P> {
    async fn connect(&self, source: &SnapshotSource) -> io::Result<Arc<dyn Connection>> {
        match source.node {
            BUCKET_NODE => self.bucket.connect(source).await,
            _ => self.peers.connect(source).await,
        }
    }
}

#[async_trait]
impl Connector for ObjectSnapshotStore {
    async fn connect(&self, source: &SnapshotSource) -> io::Result<Arc<dyn Connection>> {
        if source.node != BUCKET_NODE {
            let problem = "this connector reaches only its bucket: see `with_peers`";
            return Err(io::Error::new(io::ErrorKind::Unsupported, problem));
        }
        let bucket = self.with_prefix_of(source)?;
        let source = Source {
            bucket,
            manifest: OnceCell::new(),
            arrived: Notify::new(),
            closed: CancellationToken::new(),
        };
        Ok(Arc::new(BucketConnection(Arc::new(source))))
    }
}

/// Emulates a source: it turns each request into ranged reads, and their results into the bytes
/// that a node would send. The receiver checks them like any others.
struct BucketConnection(Arc<Source>);

struct Source {
    bucket: ObjectSnapshotStore,
    /// Cache of the manifest. One is enough, because a connection belongs to one pull.
    manifest: OnceCell<StoredManifest>,
    /// Notified when bytes have arrived from the bucket. Each frame is buffered, because its header
    /// contains its checksum.
    arrived: Notify,
    closed: CancellationToken,
}

type Answer = BoxStream<'static, io::Result<Bytes>>;

#[async_trait]
impl Connection for BucketConnection {
    async fn open(&self) -> io::Result<Stream> {
        let (sender, request) = oneshot::channel();
        let source = self.0.clone();
        let answer = stream::once(async move {
            let request: Bytes = request.await.map_err(|_| truncated())?;
            let request = wire::decode_pull_request(&request[4..]).map_err(io::Error::other)?;
            source.answer(request).await
        });
        let answer = answer.try_flatten().take_until(self.0.closed.clone().cancelled_owned());
        let reader = AnswerReader { answer: answer.boxed(), unread: Bytes::new() };
        let reader = Buffering { reader, source: self.0.clone() };
        Ok((Box::new(RequestWriter(Some(sender))), Box::new(reader)))
    }

    async fn accept(&self) -> io::Result<Stream> {
        Err(io::ErrorKind::Unsupported.into())
    }

    fn close(&self, _reason: &str) {
        self.0.closed.cancel();
    }

    async fn closed(&self) -> String {
        self.0.closed.cancelled().await;
        "the receiver has closed it".to_owned()
    }
}

impl Source {
    async fn answer(self: Arc<Self>, request: PullRequest) -> io::Result<Answer> {
        let snapshot = request.snapshot();
        let stored = match self
            .manifest
            .get_or_try_init(|| self.bucket.manifest(snapshot, &self.arrived))
            .await
        {
            Ok(stored) => stored.clone(),
            Err(error) => return refuse(error),
        };

        match request {
            PullRequest::Manifest { .. } => {
                let follows = PullResponse::ManifestFollows { bytes: stored.encoded.len() as u64 };
                Ok(respond(&follows).chain(stream::iter([Ok(stored.encoded)])).boxed())
            }
            // To compute them would take the download that they are to avoid.
            PullRequest::Sums { .. } => {
                let message = "a bucket has no checksums of blocks".to_owned();
                Ok(respond(&PullResponse::Refused { reason: RefusalReason::Malformed, message }))
            }
            // The same wrong bytes twice, over TLS: the object is corrupt.
            PullRequest::Suspect { .. } => {
                Ok(respond(&PullResponse::Verdict { part_is_good: false }))
            }
            PullRequest::Ranges { ranges, .. } => {
                let manifest = stored.manifest;
                let mut frames =
                    Frames { source: self, snapshot, manifest, ranges: ranges.into(), body: None };
                // Only the first read can still be answered with a refusal. A request that breaks
                // later is retried from there.
                let first = match frames.next().await {
                    Ok(first) => first,
                    Err(error) => return refuse(error),
                };

                let rest = stream::try_unfold(frames, |mut frames| async move {
                    let next = frames.next().await.map_err(io::Error::other)?;
                    Ok(next.map(|bytes| (bytes, frames)))
                });
                // The receiver does not use the number of frames.
                let follows = respond(&PullResponse::RangesFollow { frames: 0 });
                Ok(follows.chain(stream::iter(first.map(Ok))).chain(rest).boxed())
            }
        }
    }
}

fn respond(response: &PullResponse) -> Answer {
    stream::iter([Ok(frame(&wire::encode_pull_response(response)))]).boxed()
}

/// Converts a permanent error into a refusal. After any other error, the receiver retries.
fn refuse(error: StoreError) -> io::Result<Answer> {
    let reason = match &error {
        StoreError::Unknown(_) => RefusalReason::UnknownSnapshot,
        _ if error.is_transient() => return Err(error.into()),
        _ => RefusalReason::Quarantined,
    };
    Ok(respond(&PullResponse::Refused { reason, message: error.to_string() }))
}

/// Reads each range with one request, and cuts it into frames.
struct Frames {
    source: Arc<Source>,
    snapshot: SnapshotId,
    manifest: Arc<Manifest>,
    ranges: VecDeque<ByteRange>,
    /// The rest of the first range.
    body: Option<AnswerReader>,
}

impl Frames {
    async fn next(&mut self) -> Result<Option<Bytes>, StoreError> {
        let Some(range) = self.ranges.pop_front() else { return Ok(None) };
        let mut body = match self.body.take() {
            Some(body) => body,
            None => self.get(range).await?,
        };

        let ByteRange { part, offset, bytes } = self.manifest.first_frame(range);
        let mut frame = BytesMut::zeroed(wire::CHUNK_HEADER_BYTES);
        let length = frame.len() + bytes as usize;
        while frame.len() < length {
            let read = body.read(length - frame.len()).await;
            let piece = read.and_then(|piece| piece.ok_or_else(truncated)).map_err(|error| {
                failed(
                    self.snapshot,
                    object_store::Error::Generic { store: "bucket", source: error.into() },
                )
            })?;
            frame.extend_from_slice(&piece);
            self.source.arrived.notify_one();
        }

        let (header, content) = frame.split_at_mut(wire::CHUNK_HEADER_BYTES);
        let crc32c = crc32c::crc32c(content);
        let described =
            ChunkHeader { part, offset, bytes: bytes as u32, crc32c, is_compressed: false };
        header.copy_from_slice(&wire::encode_chunk_header(&described));

        if bytes < range.bytes {
            self.ranges.push_front(ByteRange {
                part,
                offset: offset + bytes,
                bytes: range.bytes - bytes,
            });
            self.body = Some(body);
        }
        Ok(Some(frame.freeze()))
    }

    async fn get(&mut self, range: ByteRange) -> Result<AnswerReader, StoreError> {
        let bucket = &self.source.bucket;
        let path = bucket.part_path(self.snapshot, range.part);
        let expected = self.manifest.parts[range.part as usize].bytes;
        let options = GetOptions::new().with_range(Some(range.offset..range.offset + range.bytes));
        let failed = |error| failed(self.snapshot, error);
        let object = bucket.objects.get_opts(&path, options).await;
        // A range that lies beyond the end of a truncated object is an error like any other.
        let size = match &object {
            Ok(object) => object.meta.size,
            Err(_) => bucket.objects.head(&path).await.map_err(failed)?.size,
        };
        if size != expected {
            let problem = format!("it has {size} bytes instead of {expected}");
            return Err(StoreError::Corrupt { what: format!("object {path}"), problem });
        }
        let answer = object.map_err(failed)?.into_stream().map_err(io::Error::other).boxed();
        Ok(AnswerReader { answer, unread: Bytes::new() })
    }
}

/// The sending half of an emulated stream. The receiver writes its request in one piece.
struct RequestWriter(Option<oneshot::Sender<Bytes>>);

#[async_trait]
impl SendStream for RequestWriter {
    async fn write(&mut self, bytes: Bytes) -> io::Result<()> {
        let sender = self.0.take().ok_or(io::ErrorKind::BrokenPipe)?;
        sender.send(bytes).map_err(|_| io::ErrorKind::BrokenPipe.into())
    }

    async fn finish(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// A stream that reports progress while the bucket is sending but no frame is complete yet.
struct Buffering {
    reader: AnswerReader,
    source: Arc<Source>,
}

#[async_trait]
impl RecvStream for Buffering {
    async fn read(&mut self, bytes_max: usize) -> io::Result<Option<Bytes>> {
        tokio::select! {
            biased;
            read = self.reader.read(bytes_max) => read,
            () = self.source.arrived.notified() => Ok(Some(Bytes::new())),
        }
    }
}

struct AnswerReader {
    answer: Answer,
    unread: Bytes,
}

#[async_trait]
impl RecvStream for AnswerReader {
    async fn read(&mut self, bytes_max: usize) -> io::Result<Option<Bytes>> {
        while self.unread.is_empty() {
            let Some(next) = self.answer.try_next().await? else { return Ok(None) };
            self.unread = next;
        }
        Ok(Some(self.unread.split_to(bytes_max.min(self.unread.len()))))
    }
}
