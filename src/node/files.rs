//! Where this node's packs are stored, and the content of files for its clients.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use futures::{Stream, stream};
use parking_lot::Mutex;
use ratoon_core::features::files::{ChunkRef, FileReader, LocalChunks, Packs, Upload, User};
use ratoon_model::storage::StorageError;
use ratoon_model::types::Failure;
use ratoon_storage::objects::{Cache, PackDirectory, Store};

use super::{Handle, Options};

pub(super) struct Files {
    pub directory: PackDirectory,
    pub cache: Arc<Cache>,
    /// The object stores, by URL.
    pub stores: Mutex<BTreeMap<String, Arc<Store>>>,
}

impl Files {
    pub fn open(options: &Options) -> Result<Files, StorageError> {
        let failed = || StorageError::io_at("opening the packs in", &options.data);
        Ok(Files {
            directory: PackDirectory::open(&options.data).map_err(failed())?,
            cache: Cache::open(&options.data, options.cache_bytes).map_err(failed())?.into(),
            stores: Mutex::default(),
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
