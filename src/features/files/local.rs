//! Adapts this cluster's own file storage to the traits `ChunkSource` and `ChunkSink`, so that the
//! code which uploads and downloads files for clients also runs inside a node.
//!
//! A *chunk* is a piece of a file. `Packs` does the actual reading and storing.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use futures::FutureExt;
use futures::future::BoxFuture;
use ratoon_jobs::host::{Host, Priority, Task};
use ratoon_model::types::{ClusterTime, Failure};

use super::{Chunk, ChunkRef, ChunkSink, ChunkSource, Packs, Upload, User};

/// Reads and stores chunks for one user. Each call runs as a task of the host, so any thread may
/// wait for it.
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
        let in_flight_max = 1;
        Upload::new(Arc::new(self.clone()), in_flight_max)
    }

    /// Lets the user read chunks that it has found in a record of its namespace.
    pub async fn share(&self, chunks: Vec<ChunkRef>) -> Result<(), Failure> {
        if chunks.is_empty() {
            return Ok(());
        }
        self.spawn(|own| async move { own.packs.share(&own.user, &chunks).await }).await
    }

    /// Like `share`, for chunks that the user is about to write into a new file. Fails if the
    /// chunks are lost.
    pub async fn reuse(&self, chunks: Vec<ChunkRef>) -> Result<(), Failure> {
        self.share(chunks.clone()).await?;
        self.spawn(|own| async move { own.packs.require_content(&chunks).await }).await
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
            self.packs.host.register().confirm(client, self.packs.host.now())?;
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

    async fn renew(&self, chunks: &[ChunkRef]) -> Result<(), Failure> {
        let chunks = chunks.to_vec();
        self.spawn(|own| async move { own.packs.renew(&own.user, &chunks).await }).await
    }

    fn store(&self, chunks: Vec<Chunk>) -> BoxFuture<'static, Result<(), Failure>> {
        self.spawn(|own| async move { own.packs.store(&own.user, chunks).await }).boxed()
    }

    fn elapsed(&self) -> Duration {
        self.packs.host.now().monotonic - ClusterTime::ZERO
    }
}
