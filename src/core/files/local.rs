//! The chunks of this cluster as a source and a sink, for one user.

use std::sync::Arc;

use async_trait::async_trait;
use futures::FutureExt;
use futures::future::BoxFuture;

use super::{Chunk, ChunkRef, ChunkSink, ChunkSource, Packs, Upload, User};
use crate::host::{Host, Priority, Task};
use crate::types::Failure;

/// Its work runs as tasks of the host, so any thread may wait for it.
#[derive(Clone)]
pub struct LocalChunks {
    pub packs: Packs,
    pub user: User,
}

impl LocalChunks {
    pub fn new(host: Arc<dyn Host>, user: User) -> LocalChunks {
        LocalChunks { packs: Packs::new(host), user }
    }

    pub fn upload(&self) -> Upload {
        Upload::new(Arc::new(self.clone()), 1)
    }

    /// See `Packs::share`.
    pub async fn share(&self, chunks: Vec<ChunkRef>) -> Result<(), Failure> {
        if chunks.is_empty() {
            return Ok(());
        }
        self.spawn(|own| async move { own.packs.share(&own.user, &chunks).await }).await
    }

    fn spawn<T: Send + 'static, Work: Future<Output = Result<T, Failure>> + Send + 'static>(
        &self,
        work: impl FnOnce(LocalChunks) -> Work,
    ) -> Task<T> {
        self.packs.host.spawn(Priority::Normal, work(self.clone()))
    }
}

/// A read checks that the user is still enabled, but not whether it may see the chunks.
#[async_trait]
impl ChunkSource for LocalChunks {
    async fn read(&self, wanted: &[ChunkRef]) -> Result<Vec<Chunk>, Failure> {
        if let Some(client) = &self.user.client {
            self.packs.host.live().register().confirm(client)?;
        }
        let wanted = wanted.to_vec();
        self.spawn(|own| async move { own.packs.read(&wanted).await }).await
    }
}

#[async_trait]
impl ChunkSink for LocalChunks {
    async fn missing(&self, chunks: &[ChunkRef]) -> Result<Vec<bool>, Failure> {
        let chunks = chunks.to_vec();
        self.spawn(|own| async move { own.packs.missing(&own.user, &chunks).await }).await
    }

    fn store(&self, chunks: Vec<Chunk>) -> BoxFuture<'static, Result<(), Failure>> {
        self.spawn(|own| async move { own.packs.store(&own.user, chunks).await }).boxed()
    }

    fn now_ms(&self) -> u64 {
        self.packs.host.now().monotonic_ms
    }
}
