//! The places of this node's packs, and the content of files for its clients.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use futures::{Stream, TryStreamExt, stream};
use parking_lot::Mutex;
use ratoon_core::files::{
    ChunkRef, File, FileReader, FileWriter, LocalChunks, Packs, Upload, User,
};
use ratoon_core::limits::CUT_UPLOAD_BYTES;
use ratoon_core::storage::StorageError;
use ratoon_core::types::{Failure, Name};
use tokio::sync::Semaphore;

use super::{Handle, Options};
use ratoon_storage::objects::{Cache, PackDirectory, Store};

/// With one, the last batch of a file would wait until the one before it is durable. `CUT_UPLOAD_BYTES` has room for two.
const BATCHES_IN_FLIGHT_MAX: usize = 2;

pub(super) struct Files {
    pub directory: PackDirectory,
    pub cache: Arc<Cache>,
    /// By URL.
    pub stores: Mutex<BTreeMap<String, Arc<Store>>>,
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
            stores: Mutex::default(),
            uploads: Semaphore::new(options.memory.upload_bytes),
            shares: Mutex::default(),
        })
    }
}

/// The content of files, for one user. Reads do not check whether the user may see it.
#[derive(Clone)]
pub struct Chunks {
    pub handle: Handle,
    pub user: User,
}

impl Chunks {
    pub fn local(&self) -> LocalChunks {
        LocalChunks::new(self.handle.host(), self.user.clone())
    }

    /// See `Packs::share`.
    pub async fn share(&self, chunks: Vec<ChunkRef>) -> Result<(), Failure> {
        self.local().share(chunks).await
    }

    pub fn upload(&self) -> Upload {
        self.local().upload()
    }

    /// Cuts and stores the content of a file of at most `bytes_max`. Call it through `spawn`.
    pub async fn write<E: From<Failure>>(
        &self,
        attributes: File,
        bytes_max: u64,
        content: impl Stream<Item = Result<Bytes, E>>,
    ) -> Result<File, E> {
        attributes.validate()?;
        let files = &self.handle.shared.files;
        let bytes = bytes_max.min(CUT_UPLOAD_BYTES) as u32;
        let client = self.user.client.as_ref().map(|client| client.name.clone());
        let share = files
            .shares
            .lock()
            .entry(client)
            .or_insert_with(|| {
                Semaphore::new(self.handle.shared.options.memory.upload_bytes / 2).into()
            })
            .clone();
        let _memory = (share.acquire_many(bytes).await, files.uploads.acquire_many(bytes).await);
        let mut upload = Upload::new(Arc::new(self.local()), BATCHES_IN_FLIGHT_MAX);
        let mut writer = FileWriter::default();
        let mut content = std::pin::pin!(content);
        while let Some(data) = content.try_next().await? {
            writer.write(&mut upload, &data).await?;
        }
        let file = writer.finish(&mut upload, attributes).await?;
        upload.flush().await?;
        Ok(File { modified_unix_ms: self.handle.now().unix_ms, ..file })
    }

    /// The content that `reader` selects. Any thread may poll it.
    pub fn stream(
        self,
        reader: FileReader,
    ) -> impl Stream<Item = Result<Bytes, Failure>> + Send + 'static {
        stream::try_unfold((reader, self.local()), |(mut reader, source)| async move {
            Ok(reader.next(&source).await?.map(|data| (data, (reader, source))))
        })
    }
}

impl Handle {
    pub fn packs(&self) -> Packs {
        Packs::new(self.host())
    }

    pub fn chunks(&self, user: User) -> Chunks {
        Chunks { handle: self.clone(), user }
    }
}
