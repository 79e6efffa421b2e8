//! The places of this node's packs, and the content of files for its clients.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use futures::{Stream, TryStreamExt, stream};
use parking_lot::Mutex;
use ratoon_api::files::Md5Group;
use ratoon_core::files::{
    ChunkRef, File, FileReader, FileWriter, LocalChunks, Packs, Upload, User,
};
use ratoon_core::limits::{CUT_UPLOAD_BYTES, FILE_CHUNK_BYTES, FILE_CHUNK_BYTES_MAX};
use ratoon_core::storage::StorageError;
use ratoon_core::types::{Failure, Name};
use tokio::sync::Semaphore;

use super::{Handle, Options};
use crate::objects::{Cache, PackDirectory, Store};

pub(super) struct Files {
    pub directory: PackDirectory,
    pub cache: Arc<Cache>,
    /// By URL.
    pub stores: Mutex<BTreeMap<String, Arc<Store>>>,
    /// Bytes of memory for the files that this node cuts into chunks.
    uploads: Semaphore,
    /// Each client gets at most half of them.
    shares: Mutex<BTreeMap<Option<Name>, Arc<Semaphore>>>,
    md5: Md5Group,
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
            md5: Md5Group::new(std::thread::available_parallelism().map_or(1, usize::from)),
        })
    }

    /// The upload of a small file ends too soon to meet others in the group.
    fn writer(&self, bytes_max: u64) -> FileWriter {
        let is_small = bytes_max <= FILE_CHUNK_BYTES_MAX as u64;
        if is_small { FileWriter::default() } else { FileWriter::in_group(&self.md5) }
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
        let (files, bytes) = (&self.handle.shared.files, bytes_max.min(CUT_UPLOAD_BYTES) as u32);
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
        let (mut upload, mut writer, mut content) =
            (self.upload(), files.writer(bytes_max), std::pin::pin!(content));
        let mut turn_bytes = 0;
        while let Some(data) = content.try_next().await? {
            writer.write(&mut upload, &data).await?;
            turn_bytes += data.len();
            if turn_bytes >= FILE_CHUNK_BYTES {
                // If uploads advance in step, each of them has content when their MD5 is computed together.
                turn_bytes = 0;
                let_other_tasks_run().await;
            }
        }
        let file = writer.finish(&mut upload, attributes).await?;
        upload.flush().await?;
        Ok(File { modified_unix_ms: self.handle.now().unix_ms, ..file })
    }

    pub fn stream(
        self,
        reader: FileReader,
    ) -> impl Stream<Item = Result<Bytes, Failure>> + Send + 'static {
        stream::try_unfold((self.local(), reader), |(chunks, mut reader)| async move {
            Ok(reader.next(&chunks).await?.map(|data| (data, (chunks, reader))))
        })
    }
}

/// `yield_now` alone is not enough: a task that also drives its HTTP connection wakes itself. It would then run again
/// before the runtime has looked for other sockets with data.
async fn let_other_tasks_run() {
    // This fails only if the runtime is shutting down.
    let _ended = tokio::spawn(tokio::task::yield_now()).await;
}

impl Handle {
    pub fn packs(&self) -> Packs {
        Packs::new(self.host())
    }

    pub fn chunks(&self, user: User) -> Chunks {
        Chunks { handle: self.clone(), user }
    }
}
