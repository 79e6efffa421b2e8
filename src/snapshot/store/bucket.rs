//! Snapshots in S3, GCS, Azure or any other [`ObjectStore`].
//!
//! A snapshot is `PREFIX/parts/ID/N` for each file that is not empty, and `PREFIX/manifests/ID`. The
//! manifest is written last and removed first, so every snapshot that is listed is complete.

use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::{Arc, mpsc};

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use object_store::path::Path;
use object_store::{ObjectStore, ObjectStoreExt, WriteMultipart};
use ratoon_snapshot_io::runtime::spawn_blocking;
use ratoon_snapshot_proto::limits::{MANIFEST_BYTES_MAX, MIB};
use ratoon_snapshot_proto::manifest::bounded;
use tokio::runtime::Handle;
use tokio::sync::Notify;

use super::bucket_source::WithPeers;
use super::{PartReader, SnapshotStore, StoredManifest};
use crate::transport::{Connector, SnapshotSource};
use crate::{Offer, SnapshotId, StoreError};

/// Stands for the bucket among the sources of an offer.
pub(super) const BUCKET_NODE: u64 = u64::MAX;

const UPLOAD_PART_BYTES_MIN: u64 = 8 * MIB as u64;
/// The maximum number of parts of a multipart upload, which is the limit of S3.
const UPLOAD_PARTS_MAX: u64 = 10_000;
const CONCURRENT_UPLOADS: usize = 4;

/// Keeps the snapshots of one node below a prefix of a bucket: S3, GCS, Azure, or any other [`ObjectStore`].
///
/// The offers of that node name the bucket as a second source. So a pull continues from the bucket if the
/// node is lost, provided that the receiver's connector reaches it:
///
/// ```no_run
/// use std::sync::Arc;
/// use ratoon_snapshot::store::ObjectSnapshotStore;
/// use ratoon_snapshot::transport::byte_stream::tcp;
/// use ratoon_snapshot::{Config, Transfers};
///
/// # async fn run(bucket: Arc<dyn object_store::ObjectStore>) -> std::io::Result<()> {
/// let store = ObjectSnapshotStore::new(bucket, "snapshots/node-1".into());
/// let mut config = Config::new(1, "10.0.0.1:7000", "staging");
/// config.store = Some(Arc::new(store.clone()));
/// let transfers = Transfers::start(config, store.with_peers(tcp())).await?;
/// # Ok(()) }
/// ```
///
/// Give each node its own prefix, because it removes the snapshots there that it does not need. Give the
/// bucket a lifecycle rule for unfinished multipart uploads, which a crash leaves behind.
///
/// It is also a [`Connector`] by itself, with which a node restores a backup: see [`offer`](Self::offer).
/// From a bucket, a pull reuses only whole chunks at the same offset.
#[derive(Clone, Debug)]
pub struct ObjectSnapshotStore {
    pub(super) objects: Arc<dyn ObjectStore>,
    prefix: Path,
    runtime: Handle,
}

impl ObjectSnapshotStore {
    /// Creates the store. Its requests run on the current runtime, so do not call the methods of
    /// [`SnapshotStore`], which wait for them, from a thread that runs its tasks.
    ///
    /// # Panics
    ///
    /// Outside of a tokio runtime.
    pub fn new(objects: Arc<dyn ObjectStore>, prefix: Path) -> Self {
        ObjectSnapshotStore { objects, prefix, runtime: Handle::current() }
    }

    /// An offer with the bucket as its only source, which any node can pull. Nothing pins the snapshot.
    ///
    /// # Errors
    ///
    /// A request fails, or the snapshot is missing or has a corrupt manifest.
    pub async fn offer(&self, id: SnapshotId) -> Result<Offer, StoreError> {
        let stored = self.manifest(id, &Notify::new()).await?;
        Offer::of(stored.reference(Vec::from_iter(self.source())), stored.manifest.index)
            .map_err(|error| StoreError::io("making an offer", io::Error::other(error)))
    }

    /// A connector to both this bucket, with any prefix, and other nodes.
    pub fn with_peers(self, peers: impl Connector) -> impl Connector {
        WithPeers { bucket: self, peers }
    }

    pub(super) fn with_prefix_of(&self, source: &SnapshotSource) -> io::Result<Self> {
        let prefix = Path::parse(&source.address).map_err(io::Error::other)?;
        Ok(ObjectSnapshotStore { prefix, ..self.clone() })
    }

    /// Runs requests on the runtime, and waits for them.
    fn wait<T, Requests>(&self, requests: impl FnOnce(Self) -> Requests) -> Result<T, StoreError>
    where
        T: Send + 'static,
        Requests: Future<Output = Result<T, StoreError>> + Send + 'static,
    {
        let (sender, result) = mpsc::channel();
        let requests = requests(self.clone());
        self.runtime.spawn(async move { sender.send(requests.await).is_ok() });
        result.recv().unwrap_or_else(|_| Err(unreachable("the runtime has shut down")))
    }

    /// Uploads a file, and checks each chunk on the way.
    async fn upload(
        &self,
        stored: &StoredManifest,
        part: u32,
        file: PathBuf,
    ) -> Result<(), StoreError> {
        let failed = |error| failed(stored.id, error);
        let bytes = stored.manifest.parts[part as usize].bytes;
        let path = self.part_path(stored.id, part);
        // An earlier attempt may have uploaded it.
        if bytes == 0 || self.objects.head(&path).await.is_ok_and(|found| found.size == bytes) {
            return Ok(());
        }

        let chunks = stream::iter(0..stored.manifest.chunks(part)).then(|chunk| {
            let (stored, file) = (stored.clone(), file.clone());
            let reading = spawn_blocking(move || read_chunk(&stored, &file, part, chunk));
            async { reading.await?.map_err(io::Error::from) }
        });
        let mut chunks =
            std::pin::pin!(chunks.map_err(|cause| StoreError::io("reading a snapshot", cause)));
        if bytes <= UPLOAD_PART_BYTES_MIN {
            let content: Vec<Bytes> = chunks.try_collect().await?;
            return self
                .objects
                .put(&path, content.into_iter().collect())
                .await
                .map(drop)
                .map_err(failed);
        }

        let part_bytes = bytes.div_ceil(UPLOAD_PARTS_MAX).max(UPLOAD_PART_BYTES_MIN) as usize;
        let upload = self.objects.put_multipart(&path).await.map_err(failed)?;
        let mut upload = WriteMultipart::new_with_chunk_size(upload, part_bytes);
        while let Some(chunk) = chunks.try_next().await? {
            upload.wait_for_capacity(2).await.map_err(failed)?;
            upload.put(chunk);
        }
        upload.finish().await.map(drop).map_err(failed)
    }

    /// The snapshots that have an object directly below, or a directory in, `manifests` or `parts`.
    fn ids_in(&self, directory: &'static str) -> Result<BTreeSet<SnapshotId>, StoreError> {
        self.wait(|store| async move {
            let listing = store
                .objects
                .list_with_delimiter(Some(&store.prefix.clone().join(directory)))
                .await;
            let listing = listing.map_err(unreachable)?;
            let paths = listing
                .objects
                .into_iter()
                .map(|object| object.location)
                .chain(listing.common_prefixes);
            // Other names are not ours.
            Ok(paths.filter_map(|path| path.filename()?.parse().ok()).collect())
        })
    }

    async fn remove(&self, id: SnapshotId) -> object_store::Result<()> {
        match self.objects.delete(&self.manifest_path(id)).await {
            Ok(()) | Err(object_store::Error::NotFound { .. }) => {}
            Err(error) => return Err(error),
        }
        let parts = self.objects.list(Some(&self.parts_path(id))).map_ok(|part| part.location);
        self.objects.delete_stream(parts.boxed()).try_for_each(async |_| Ok(())).await
    }

    /// Notifies `arrived` whenever bytes of it have.
    pub(super) async fn manifest(
        &self,
        id: SnapshotId,
        arrived: &Notify,
    ) -> Result<StoredManifest, StoreError> {
        let object =
            self.objects.get(&self.manifest_path(id)).await.map_err(|error| failed(id, error))?;
        let length = usize::try_from(object.meta.size).unwrap_or(usize::MAX);
        bounded("encoded manifest", length, MANIFEST_BYTES_MAX)?;

        let pieces = object.into_stream().inspect(|_| arrived.notify_one());
        let pieces: Vec<Bytes> = pieces.try_collect().await.map_err(unreachable)?;
        StoredManifest::decode(id, pieces.concat().into())
    }

    fn manifest_path(&self, id: SnapshotId) -> Path {
        self.prefix.clone().join("manifests").join(id.to_string())
    }

    fn parts_path(&self, id: SnapshotId) -> Path {
        self.prefix.clone().join("parts").join(id.to_string())
    }

    pub(super) fn part_path(&self, id: SnapshotId, part: u32) -> Path {
        self.parts_path(id).join(part.to_string())
    }
}

impl SnapshotStore for ObjectSnapshotStore {
    fn save(&self, stored: &StoredManifest, directory: &std::path::Path) -> Result<(), StoreError> {
        let (stored, directory) = (stored.clone(), directory.to_owned());
        self.wait(|store| async move {
            let parts = stream::iter(0..stored.manifest.parts.len() as u32).map(Ok);
            let upload = |part: u32| {
                store.upload(
                    &stored,
                    part,
                    directory.join(&stored.manifest.parts[part as usize].name),
                )
            };
            parts.try_for_each_concurrent(CONCURRENT_UPLOADS, upload).await?;

            let path = store.manifest_path(stored.id);
            store.objects.put(&path, stored.encoded.into()).await.map(drop).map_err(unreachable)
        })
    }

    fn stream(&self, id: SnapshotId, part: u32) -> Result<Arc<dyn PartReader>, StoreError> {
        Ok(Arc::new(Object { store: self.clone(), id, part }))
    }

    fn metadata(&self, id: SnapshotId) -> Result<StoredManifest, StoreError> {
        self.wait(|store| async move { store.manifest(id, &Notify::new()).await })
    }

    fn list(&self) -> Result<Vec<SnapshotId>, StoreError> {
        Ok(self.ids_in("manifests")?.into_iter().collect())
    }

    fn compact(&self, keep: &dyn Fn(SnapshotId) -> bool) -> Result<(), StoreError> {
        let all = &self.ids_in("manifests")? | &self.ids_in("parts")?;
        for id in all.into_iter().filter(|id| !keep(*id)) {
            self.wait(|store| async move { store.remove(id).await.map_err(unreachable) })?;
        }
        Ok(())
    }

    fn source(&self) -> Option<SnapshotSource> {
        Some(SnapshotSource { node: BUCKET_NODE, address: format!("/{}", self.prefix) })
    }
}

/// A file of a snapshot. Each read is a request.
struct Object {
    store: ObjectSnapshotStore,
    id: SnapshotId,
    part: u32,
}

impl PartReader for Object {
    fn read_at(&self, offset: u64, length: usize) -> io::Result<Bytes> {
        if length == 0 {
            return Ok(Bytes::new());
        }
        let Object { id, part, .. } = *self;
        let range = offset..offset + length as u64;
        let content = self.store.wait(|store| async move { store.read(id, part, range).await })?;
        if content.len() < length {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        Ok(content)
    }
}

impl ObjectSnapshotStore {
    /// Returns fewer bytes if the object is too short.
    async fn read(
        &self,
        id: SnapshotId,
        part: u32,
        range: std::ops::Range<u64>,
    ) -> Result<Bytes, StoreError> {
        let path = self.part_path(id, part);
        match self.objects.get_range(&path, range.clone()).await {
            Ok(content) => Ok(content),
            // Each provider has its own error for a range after the end.
            Err(_) if self.objects.head(&path).await.is_ok_and(|found| found.size < range.end) => {
                Ok(Bytes::new())
            }
            Err(error) => Err(failed(id, error)),
        }
    }
}

fn read_chunk(
    stored: &StoredManifest,
    file: &std::path::Path,
    part: u32,
    chunk: u32,
) -> Result<Bytes, StoreError> {
    let (offset, bytes) = stored.manifest.chunk_bounds(part, chunk);
    let mut content = vec![0; bytes as usize];
    let read = File::open(file).and_then(|file| file.read_exact_at(&mut content, offset));
    read.map_err(|cause| StoreError::io(format!("reading {}", file.display()), cause))?;

    if crc32c::crc32c(&content) != stored.manifest.chunk_crc32c(part, chunk) {
        let problem = format!("chunk {chunk} has the wrong checksum");
        return Err(StoreError::Corrupt { what: file.display().to_string(), problem });
    }
    Ok(content.into())
}

/// Converts the error of a request for an object of this snapshot.
pub(super) fn failed(id: SnapshotId, error: object_store::Error) -> StoreError {
    match error {
        object_store::Error::NotFound { .. } => StoreError::Unknown(id),
        other => unreachable(other),
    }
}

/// An error that says nothing about a snapshot.
fn unreachable(error: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> StoreError {
    StoreError::io("a request to the bucket", io::Error::new(io::ErrorKind::HostUnreachable, error))
}
