//! Reads the chunks of a download in its own task, if the kernel has them in its page cache.
//!
//! Each chunk is then read, verified and sent by one thread, while it is in the cache of the processor. This is only a
//! shortcut. Whatever goes wrong on it, `LocalChunks` reads the chunk again, tries other nodes, and reports damage.

use std::sync::atomic::{AtomicU64, Ordering};

use ratoon_core::files::{Chunk, ChunkRef, ChunkSource, PackId};
use ratoon_core::limits::CHUNKS_READ_BYTES_MAX;
use ratoon_core::pack::Extent;
use ratoon_core::state::files;
use ratoon_core::types::Failure;

use super::Chunks;
use super::runtimes::let_other_tasks_run;

pub(super) struct Download {
    chunks: Chunks,
    /// What it has read since other tasks had their turn. With a fast client, it would never have to wait.
    turn_bytes: AtomicU64,
}

impl Download {
    pub fn new(chunks: Chunks) -> Download {
        Download { chunks, turn_bytes: AtomicU64::new(0) }
    }

    /// None also for a list, which is in no pack.
    fn read_cached(&self, wanted: &ChunkRef) -> Option<Chunk> {
        let Chunks { handle, user } = &self.chunks;
        if let Some(client) = &user.client {
            handle.confirm_client(client).ok()?;
        }
        let row = files::chunk(&*handle.state().ok()?, wanted).ok()??;
        let pack = PackId::from_bytes(&row.pack)?.to_string();
        let extent =
            Extent { chunk: wanted.clone(), offset: row.offset, length: row.stored_bytes() };
        extent.unpack(handle.shared.files.directory.get_cached(&pack, extent.range())?)
    }
}

#[tonic::async_trait]
impl ChunkSource for Download {
    async fn read(&self, wanted: &[ChunkRef]) -> Result<Vec<Chunk>, Failure> {
        if self.turn_bytes.load(Ordering::Relaxed) >= CHUNKS_READ_BYTES_MAX {
            self.turn_bytes.store(0, Ordering::Relaxed);
            let_other_tasks_run().await;
        }
        let Some(chunk) = self.read_cached(&wanted[0]) else {
            return self.chunks.local().read(wanted).await;
        };
        self.turn_bytes.fetch_add(chunk.reference.size, Ordering::Relaxed);
        Ok(vec![chunk])
    }
}
