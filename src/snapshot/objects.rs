//! Snapshots in S3, GCS, Azure or any other [`ObjectStore`].
//!
//! A receiver pulls from a bucket as from a peer: verified, rate-limited, and resumed after a crash.
//! Use it to seed a node without loading the leader, or to restore a backup.
//!
//! ```no_run
//! use ratoon_snapshot::objects::ObjectSnapshotStore;
//! use ratoon_snapshot::{Config, Transfers};
//!
//! # async fn run(bucket: std::sync::Arc<dyn object_store::ObjectStore>, leader: Transfers,
//! #     snapshot: ratoon_snapshot::Snapshot) -> Result<(), Box<dyn std::error::Error>> {
//! let bucket = ObjectSnapshotStore::new(bucket, "snapshots".into());
//! bucket.upload(&snapshot).await?;
//!
//! // On another node. With `bucket.with_peers(connector)`, it could pull from both.
//! let transfers = Transfers::start(Config::new(4, "10.0.0.4:7000", "snapshots"), bucket.clone())?;
//! let snapshot = transfers.pull(bucket.offer(snapshot.id()).await?).await?;
//! # Ok(()) }
//! ```
//!
//! A snapshot is `PREFIX/parts/ID/N` for each file that is not empty, and `PREFIX/manifests/ID`. The
//! manifest is written last and removed first, so every snapshot that is listed is complete.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;

use async_trait::async_trait;
use bytes::{Bytes, BytesMut};
use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryStreamExt};
use object_store::path::Path;
use object_store::{GetOptions, ObjectStore, ObjectStoreExt, WriteMultipart};
use thiserror::Error;
use tokio::sync::{Notify, OnceCell, oneshot};
use tokio::task::spawn_blocking;
use tokio_util::sync::CancellationToken;

use crate::limits::{MANIFEST_BYTES_MAX, MIB};
use crate::manifest::{Manifest, ManifestError, bounded, decode_manifest};
use crate::proto::sender::cut_frame;
use crate::proto::{ByteRange, ChunkHeader, PullRequest, PullResponse, RefusalReason, wire};
use crate::store::{PartReader, StoredManifest};
use crate::transport::framing::{frame, truncated};
use crate::transport::{Connection, Connector, RecvStream, SendStream, Stream};
use crate::{NodeId, Snapshot, SnapshotId, SnapshotOffer, SnapshotSource, StoreError};

/// Stands for the bucket among the sources of an offer.
pub const BUCKET_NODE: NodeId = NodeId::MAX;

const UPLOAD_PART_BYTES_MIN: u64 = 8 * MIB as u64;
/// The maximum number of parts of a multipart upload, which is the limit of S3.
const UPLOAD_PARTS_MAX: u64 = 10_000;
const CONCURRENT_UPLOADS: usize = 4;

/// Why an operation on a bucket has failed.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum ObjectError {
    /// The request has failed, after the retries of the client. `NotFound`: no such snapshot.
    #[error(transparent)]
    Bucket(#[from] object_store::Error),
    /// The manifest in the bucket is corrupt.
    #[error("manifest: {0}")]
    Manifest(#[from] ManifestError),
    /// The local snapshot cannot be read, or is corrupt.
    #[error(transparent)]
    Local(#[from] StoreError),
}

/// The snapshots below one prefix of a bucket. It is also a [`Connector`] to them.
#[derive(Clone, Debug)]
pub struct ObjectSnapshotStore {
    objects: Arc<dyn ObjectStore>,
    prefix: Path,
}

impl ObjectSnapshotStore {
    /// Creates the store for a prefix of a bucket. Makes no request.
    pub fn new(objects: Arc<dyn ObjectStore>, prefix: Path) -> Self {
        ObjectSnapshotStore { objects, prefix }
    }

    /// Copies a snapshot to the bucket, and checks each chunk on the way.
    ///
    /// Cancellation safe. The next call skips the files that are complete. An unfinished multipart
    /// upload stays behind, so give the bucket a lifecycle rule that removes unfinished uploads.
    ///
    /// # Errors
    ///
    /// A request fails, or the local snapshot is corrupt. It is not listed in the bucket then.
    pub async fn upload(&self, snapshot: &Snapshot) -> Result<(), ObjectError> {
        let parts = stream::iter(0..snapshot.manifest().parts.len() as u32).map(Ok);
        let upload = |part| self.upload_part(snapshot, part);
        parts.try_for_each_concurrent(CONCURRENT_UPLOADS, upload).await?;
        let encoded = snapshot.encoded_manifest().clone();
        self.objects.put(&self.manifest_path(snapshot.id()), encoded.into()).await?;
        Ok(())
    }

    async fn upload_part(&self, snapshot: &Snapshot, part: u32) -> Result<(), ObjectError> {
        let manifest = snapshot.manifest();
        let bytes = manifest.parts[part as usize].bytes;
        let path = self.part_path(snapshot.id(), part);
        if bytes == 0 || self.objects.head(&path).await.is_ok_and(|found| found.size == bytes) {
            return Ok(());
        }
        let reader = snapshot.open_part(part)?;
        let chunks = stream::iter(0..manifest.chunks(part));
        let chunks = chunks.then(|chunk| read_chunk(snapshot.clone(), reader.clone(), part, chunk));
        if bytes <= UPLOAD_PART_BYTES_MIN {
            let content: Vec<Bytes> = chunks.try_collect().await?;
            self.objects.put(&path, content.into_iter().collect()).await?;
            return Ok(());
        }
        let part_bytes = bytes.div_ceil(UPLOAD_PARTS_MAX).max(UPLOAD_PART_BYTES_MIN) as usize;
        let upload = self.objects.put_multipart(&path).await?;
        let mut upload = WriteMultipart::new_with_chunk_size(upload, part_bytes);
        let mut chunks = std::pin::pin!(chunks);
        while let Some(chunk) = chunks.try_next().await? {
            upload.wait_for_capacity(2).await?;
            upload.put(chunk);
        }
        upload.finish().await?;
        Ok(())
    }

    /// The complete snapshots, the latest upload first.
    ///
    /// # Errors
    ///
    /// A request fails.
    pub async fn list(&self) -> Result<Vec<SnapshotId>, ObjectError> {
        let listing = self.objects.list(Some(&self.prefix.clone().join("manifests")));
        let mut manifests: Vec<_> = listing.try_collect().await?;
        manifests.sort_by_key(|object| std::cmp::Reverse(object.last_modified));
        // Other names are not ours.
        Ok(manifests.iter().filter_map(|object| object.location.filename()?.parse().ok()).collect())
    }

    /// An offer with the bucket as its only source.
    ///
    /// # Errors
    ///
    /// A request fails, or the snapshot is missing or has a corrupt manifest.
    pub async fn offer(&self, id: SnapshotId) -> Result<SnapshotOffer, ObjectError> {
        let stored = self.manifest(id, &Notify::new()).await?;
        let reference = stored.reference(id, vec![self.source()]);
        let index = stored.manifest.index;
        Ok(SnapshotOffer { reference, index, message_bytes: 0, embedded: None })
    }

    /// Returns the bucket as a source. Add it to the sources of a node's offer, so that the pull
    /// survives the loss of that node.
    pub fn source(&self) -> SnapshotSource {
        SnapshotSource { node: BUCKET_NODE, address: "bucket".to_owned() }
    }

    /// A connector to both this bucket and other nodes.
    pub fn with_peers(self, peers: impl Connector) -> impl Connector {
        WithPeers { bucket: self, peers }
    }

    /// Deletes a snapshot, or what an interrupted upload or removal has left of it.
    ///
    /// # Errors
    ///
    /// A request fails. Retry in that case.
    pub async fn remove(&self, id: SnapshotId) -> Result<(), ObjectError> {
        match self.objects.delete(&self.manifest_path(id)).await {
            Ok(()) | Err(object_store::Error::NotFound { .. }) => {}
            Err(error) => return Err(error.into()),
        }
        let parts = self.objects.list(Some(&self.parts_path(id))).map_ok(|part| part.location);
        self.objects.delete_stream(parts.boxed()).try_for_each(|_| async { Ok(()) }).await?;
        Ok(())
    }

    async fn manifest(
        &self,
        id: SnapshotId,
        arrived: &Notify,
    ) -> Result<StoredManifest, ObjectError> {
        let object = self.objects.get(&self.manifest_path(id)).await?;
        let length = usize::try_from(object.meta.size).unwrap_or(usize::MAX);
        bounded("encoded manifest", length, MANIFEST_BYTES_MAX)?;
        let pieces = object.into_stream().inspect(|_| arrived.notify_one());
        let encoded = Bytes::from(pieces.try_collect::<Vec<_>>().await?.concat());
        Ok(StoredManifest { manifest: Arc::new(decode_manifest(id, &encoded)?), encoded })
    }

    fn manifest_path(&self, id: SnapshotId) -> Path {
        self.prefix.clone().join("manifests").join(id.to_string())
    }

    fn parts_path(&self, id: SnapshotId) -> Path {
        self.prefix.clone().join("parts").join(id.to_string())
    }

    fn part_path(&self, id: SnapshotId, part: u32) -> Path {
        self.parts_path(id).join(part.to_string())
    }
}

async fn read_chunk(
    snapshot: Snapshot,
    reader: Arc<dyn PartReader>,
    part: u32,
    chunk: u32,
) -> Result<Bytes, StoreError> {
    let failed = |cause| StoreError::io("reading a snapshot", cause);
    let read = move || {
        let (offset, bytes) = snapshot.manifest().chunk_bounds(part, chunk);
        let content = reader.read_at(offset, bytes as usize).map_err(failed)?;
        let range = ByteRange { part, offset, bytes: bytes.into() };
        match cut_frame(snapshot.manifest(), range, &content) {
            Ok(_) => Ok(content),
            Err(problem) => {
                Err(StoreError::Corrupt { what: format!("snapshot {}", snapshot.id()), problem })
            }
        }
    };
    spawn_blocking(read).await.map_err(|error| failed(error.into()))?
}

struct WithPeers<P> {
    bucket: ObjectSnapshotStore,
    peers: P,
}

#[async_trait]
impl<P: Connector> Connector for WithPeers<P> {
    async fn connect(
        &self,
        local: NodeId,
        source: &SnapshotSource,
    ) -> io::Result<Arc<dyn Connection>> {
        match source.node {
            BUCKET_NODE => self.bucket.connect(local, source).await,
            _ => self.peers.connect(local, source).await,
        }
    }
}

#[async_trait]
impl Connector for ObjectSnapshotStore {
    async fn connect(&self, _: NodeId, source: &SnapshotSource) -> io::Result<Arc<dyn Connection>> {
        if source.node != BUCKET_NODE {
            let problem = "this connector reaches only its bucket: see `with_peers`";
            return Err(io::Error::new(io::ErrorKind::Unsupported, problem));
        }
        let bucket = self.clone();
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
    fn peer(&self) -> NodeId {
        BUCKET_NODE
    }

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
        let (PullRequest::Manifest { snapshot }
        | PullRequest::Ranges { snapshot, .. }
        | PullRequest::Suspect { snapshot, .. }) = request;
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
fn refuse(error: ObjectError) -> io::Result<Answer> {
    let reason = match &error {
        ObjectError::Bucket(object_store::Error::NotFound { .. }) => RefusalReason::UnknownSnapshot,
        ObjectError::Bucket(_) => return Err(io::Error::other(error)),
        ObjectError::Manifest(_) | ObjectError::Local(_) => RefusalReason::Quarantined,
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
    async fn next(&mut self) -> Result<Option<Bytes>, ObjectError> {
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
                object_store::Error::Generic { store: "bucket", source: error.into() }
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

    async fn get(&mut self, range: ByteRange) -> Result<AnswerReader, ObjectError> {
        let bucket = &self.source.bucket;
        let path = bucket.part_path(self.snapshot, range.part);
        let expected = self.manifest.parts[range.part as usize].bytes;
        let options = GetOptions::new().with_range(Some(range.offset..range.offset + range.bytes));
        let object = bucket.objects.get_opts(&path, options).await;
        // A range that lies beyond the end of a truncated object is an error like any other.
        let size = match &object {
            Ok(object) => object.meta.size,
            Err(_) => bucket.objects.head(&path).await?.size,
        };
        if size != expected {
            let problem = format!("it has {size} bytes instead of {expected}");
            return Err(StoreError::Corrupt { what: format!("object {path}"), problem }.into());
        }
        let answer = object?.into_stream().map_err(io::Error::other).boxed();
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
