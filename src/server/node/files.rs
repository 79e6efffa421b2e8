//! Runs `ratoon_core::files` with the disk, the peers and the object stores of this node.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use futures::future::BoxFuture;
use futures::{Stream, TryStreamExt, stream};
use tokio::runtime::Runtime;
use tokio::sync::Semaphore;
use tokio_util::task::AbortOnDropHandle;

use super::packs::NodePacks;
use super::shared::Shared;
use super::{Handle, Options};
use crate::net::LogLimit;
use crate::objects::{Cache, PackDirectory, Store, ended};
use ratoon_core::files::{
    Chunk, ChunkRef, ChunkSink, ChunkSource, File, FileReader, FileWriter, Host, Packs, Pipeline,
    Place, Suspects, Upkeep, Upload, User,
};
use ratoon_core::kv::View;
use ratoon_core::limits::{CUT_UPLOAD_BYTES, CUT_UPLOADS_BYTES_MAX};
use ratoon_core::objects::Objects;
use ratoon_core::replica::PackProgress;
use ratoon_core::state::{files, read};
use ratoon_core::storage::{StateStorage, StorageError};
use ratoon_core::types::{
    Code, CommitTime, Consistency, Failure, Index, Name, NodeId, Reply, Request, Role,
};

const UPKEEP_PAUSE: Duration = Duration::from_secs(1);
/// How often a new node looks for its state, after which it fetches the packs.
const STATE_POLL: Duration = Duration::from_millis(50);

/// Hashing and reads of the state block its threads, which must not be those of raft messages or the API.
static RUNTIME: LazyLock<Runtime> = LazyLock::new(|| {
    let built =
        tokio::runtime::Builder::new_multi_thread().thread_name("files").enable_all().build();
    built.expect("the node could start its other threads")
});

/// Starts work on the threads for files. It ends if the result is dropped.
pub fn spawn<T: Send + 'static>(
    work: impl Future<Output = Result<T, Failure>> + Send + 'static,
) -> BoxFuture<'static, Result<T, Failure>> {
    let task = AbortOnDropHandle::new(RUNTIME.spawn(work));
    Box::pin(async { task.await.map_err(ended)? })
}

pub(super) struct Files {
    pub directory: PackDirectory,
    pub join: Mutex<PackProgress>,
    pub repaired: AtomicU64,
    cache: Arc<Cache>,
    stores: Mutex<BTreeMap<String, Arc<Store>>>,
    pub suspects: Suspects,
    pipeline: Arc<Pipeline>,
    /// Bytes of memory for the files that this node cuts into chunks.
    uploads: Semaphore,
    /// Each client gets at most half of them.
    shares: Mutex<BTreeMap<Option<Name>, Arc<Semaphore>>>,
}

impl Files {
    pub fn open(options: &Options) -> Result<Files, StorageError> {
        let failed = || StorageError::io_at("opening the packs in", &options.data);
        Ok(Files {
            directory: PackDirectory::open(&options.data).map_err(failed())?,
            cache: Cache::open(&options.data, options.cache_bytes).map_err(failed())?.into(),
            join: Mutex::default(),
            uploads: Semaphore::new(CUT_UPLOADS_BYTES_MAX),
            shares: Mutex::default(),
            repaired: 0.into(),
            stores: Mutex::default(),
            suspects: Suspects::default(),
            pipeline: Arc::default(),
        })
    }
}

#[tonic::async_trait]
impl Host for Handle {
    fn id(&self) -> NodeId {
        self.shared.id()
    }

    fn leads(&self) -> bool {
        self.shared.published.borrow().raft_status.role == Role::Leader
    }

    fn state(&self) -> Result<Arc<dyn View>, Failure> {
        Ok(self.current_view(Consistency::Stale { min_index: 0 })?.view)
    }

    fn is_doubted(&self) -> bool {
        self.shared.live.doubt().is_some()
    }

    fn now(&self) -> CommitTime {
        self.shared.commit_clock.now(self.shared.clock.now())
    }

    fn objects(&self, place: &Place) -> Result<Arc<dyn Objects>, Failure> {
        let files = &self.shared.files;
        Ok(match place {
            Place::Node(node) => Arc::new(NodePacks::new(self, *node, &[])),
            Place::Pipeline(nodes) => Arc::new(NodePacks::new(self, nodes[0], &nodes[1..])),
            Place::Cache => {
                files
                    .cache
                    .spare_bytes
                    .store(self.shared.published.borrow().spare_disk_bytes, Ordering::Relaxed);
                files.cache.clone()
            }
            Place::Store(url) => {
                // Otherwise this node would write the only copy to its own disk.
                if url.strip_prefix("file://").is_some_and(|it| !std::path::Path::new(it).is_dir())
                {
                    let failure = Failure::new(
                        Code::StoreFailed,
                        format!("node {} does not see {url}", self.id()),
                    );
                    return Err(failure
                        .hint("mount the directory on all nodes; `ratoon file store` creates it"));
                }
                let mut stores = files.stores.lock();
                if !stores.contains_key(url) {
                    stores.insert(url.clone(), Store::open(url)?.into());
                }
                stores[url].clone()
            }
        })
    }

    async fn commit(&self, request: Request) -> Result<(Index, Reply), Failure> {
        self.execute_here(request).await
    }

    async fn catch_up(&self) -> Result<(), Failure> {
        self.wait_for(Consistency::Linearizable).await
    }

    async fn sleep(&self, ms: u64) {
        tokio::time::sleep(Duration::from_millis(ms)).await;
    }
}

/// The chunks of this cluster, for one user. Reads do not check whether the user may see them.
#[derive(Clone)]
pub struct LocalChunks {
    pub handle: Handle,
    pub user: User,
}

#[tonic::async_trait]
impl ChunkSource for LocalChunks {
    async fn read(&self, wanted: &[ChunkRef]) -> Result<Vec<Chunk>, Failure> {
        self.user.client.iter().try_for_each(|client| self.handle.confirm_client(client))?;
        let (packs, wanted) = (self.handle.packs(), wanted.to_vec());
        spawn(async move { packs.read(&wanted).await }).await
    }
}

#[tonic::async_trait]
impl ChunkSink for LocalChunks {
    async fn missing(&self, chunks: &[ChunkRef]) -> Result<Vec<bool>, Failure> {
        let (packs, user, chunks) = (self.handle.packs(), self.user.clone(), chunks.to_vec());
        spawn(async move { packs.missing(&user, &chunks).await }).await
    }

    fn store(&self, chunks: Vec<Chunk>) -> BoxFuture<'static, Result<(), Failure>> {
        let (packs, user) = (self.handle.packs(), self.user.clone());
        spawn(async move { packs.store(&user, chunks).await })
    }

    fn now_ms(&self) -> u64 {
        self.handle.now().monotonic_ms
    }
}

impl LocalChunks {
    /// See `Packs::share`.
    pub async fn share(&self, chunks: Vec<ChunkRef>) -> Result<(), Failure> {
        if chunks.is_empty() {
            return Ok(());
        }
        let (packs, user) = (self.handle.packs(), self.user.clone());
        spawn(async move { packs.share(&user, &chunks).await }).await
    }

    pub fn upload(&self) -> Upload {
        Upload::new(Arc::new(self.clone()), 1)
    }

    /// Cuts and stores the content of a file of at most `bytes_max`. Call it on the threads for files.
    pub async fn write<E: From<Failure>>(
        &self,
        attributes: File,
        bytes_max: u64,
        content: impl Stream<Item = Result<Bytes, E>>,
    ) -> Result<File, E> {
        attributes.validate()?;
        let (files, bytes) = (&self.handle.shared.files, bytes_max.min(CUT_UPLOAD_BYTES) as u32);
        let client = self.user.client.as_ref().map(|it| it.name.clone());
        let share = files.shares.lock()
            .entry(client)
            .or_insert_with(|| Semaphore::new(CUT_UPLOADS_BYTES_MAX / 2).into())
            .clone();
        let _memory = (share.acquire_many(bytes).await, files.uploads.acquire_many(bytes).await);
        let (mut upload, mut writer, mut content) =
            (self.upload(), FileWriter::default(), std::pin::pin!(content));
        while let Some(data) = content.try_next().await? {
            writer.write(&mut upload, &data).await?;
        }
        let file = writer.finish(&mut upload, attributes).await?;
        upload.flush().await?;
        Ok(File { modified_unix_ms: self.handle.now().unix_ms, ..file })
    }

    pub fn stream(
        self,
        reader: FileReader,
    ) -> impl Stream<Item = Result<Bytes, Failure>> + Send + 'static {
        stream::try_unfold((self, reader), |(chunks, mut reader)| async move {
            Ok(reader.next(&chunks).await?.map(|data| (data, (chunks, reader))))
        })
    }
}

impl Handle {
    pub fn packs(&self) -> Arc<Packs> {
        let (options, suspects) = (self.shared.options.files, self.shared.files.suspects.clone());
        let pipeline = self.shared.files.pipeline.clone();
        Arc::new(Packs { host: Arc::new(self.clone()), options, suspects, pipeline })
    }

    pub fn chunks(&self, user: User) -> LocalChunks {
        LocalChunks { handle: self.clone(), user }
    }

    pub(super) async fn keep_packs(self) {
        // It ends only together with the node.
        let _ended = spawn::<()>(async move {
            let mut upkeep = Upkeep::new(self.packs());
            let log = LogLimit::new(self.shared.logger.clone(), 1);
            // A node that starts with a state needs a moment to find the others. A new node has found
            // them by the time it gets one, and must not leave its link idle.
            if self.shared.live.current().is_some() {
                tokio::time::sleep(UPKEEP_PAUSE).await;
            }
            while self.shared.live.current().is_none() {
                tokio::time::sleep(STATE_POLL).await;
            }
            loop {
                step_upkeep(&self.shared, &mut upkeep, &log).await;
                tokio::time::sleep(UPKEEP_PAUSE).await;
            }
        })
        .await;
    }
}

async fn step_upkeep(shared: &Shared, upkeep: &mut Upkeep, log: &LogLimit) {
    note_join(shared);
    if let Err(failure) = upkeep.step().await
        && failure.code != Code::NotReady
    {
        if let Some(logger) = log.admit(failure.code.as_str()) {
            slog::warn!(logger, "packs cannot be fetched or deleted"; "error" => %failure);
        }
        shared.files.join.lock().handle_failure(failure.message);
    }
    note_join(shared);
    if shared.files.repaired.swap(upkeep.repaired, Ordering::Relaxed) < upkeep.repaired {
        slog::warn!(shared.logger, "replaced damaged or missing packs: check the disk";
            "total" => upkeep.repaired);
    }
}

/// Updates the progress of this node's join from its state.
pub(super) fn note_join(shared: &Shared) {
    let Some((_, db)) = shared.live.current() else { return };
    let update = || {
        let (view, node) = (db.view(), shared.id());
        let is_joining = read::nodes(&*view)?.iter().any(|own| own.id == node && own.lacks_packs);
        if is_joining && !shared.files.join.lock().has_begun() {
            let held = files::packs(&*view, |_, row| row.holders.contains(&node.0))?;
            shared.files.join.lock().begin(held.iter().map(|(_, row)| row.bytes).sum());
        }
        let total_bytes = files::storage(&*view)?.bytes;
        shared.files.join.lock().handle_state(shared.clock.now(), total_bytes, is_joining);
        Ok::<_, Failure>(())
    };
    // The upkeep reports a state that cannot be read.
    let _updated = update();
}
