//! Sends chunks in batches, several at a time. A list is sent only after its chunks are stored, so a sink
//! that has a list has everything below it.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use futures::future::BoxFuture;

use super::{Chunk, ChunkRef, ChunkSink, ChunkSource};
use crate::limits::{
    CHUNKS_PER_CALL_MAX, FILE_CHUNK_BYTES, LIST_CHUNKS_MAX, LISTS_PER_ENTRY_MAX, UPLOAD_RENEWAL_MS,
};
use crate::types::Failure;

/// Average chunks in a batch, which becomes one pack.
const BATCH_CHUNKS: usize = 16;

/// Chunks that are being stored, and the lists that the sink lacks until then.
type InFlight = (BoxFuture<'static, Result<(), Failure>>, Vec<Chunk>);

/// The chunks of any number of files on their way to a sink. Discard it after a failure.
pub struct Upload {
    /// The average size of chunks. The simulation lowers it.
    pub chunk_bytes: usize,
    sink: Arc<dyn ChunkSink>,
    batch: Vec<Chunk>,
    in_flight: VecDeque<InFlight>,
    in_flight_max: usize,
    /// Lists are stored in order, and beside the batches.
    listing: Option<InFlight>,
    renewed_ms: u64,
}

enum CopyStep {
    Read(Vec<ChunkRef>),
    AddList(Chunk),
}

impl Upload {
    /// Needs about 4 MiB of memory for each batch in flight, and for one more.
    pub fn new(sink: Arc<dyn ChunkSink>, in_flight_max: usize) -> Upload {
        let (batch, in_flight, listing) = Default::default();
        Upload {
            chunk_bytes: FILE_CHUNK_BYTES,
            renewed_ms: sink.now_ms(),
            sink,
            batch,
            in_flight,
            in_flight_max,
            listing,
        }
    }

    pub(super) async fn add(&mut self, chunk: Chunk) -> Result<ChunkRef, Failure> {
        let reference = chunk.reference.clone();
        if self.batch.iter().all(|it| it.reference != reference) {
            self.batch.push(chunk);
        }
        let bytes: usize = self.batch.iter().map(|it| it.bytes.len()).sum();
        if bytes >= BATCH_CHUNKS * self.chunk_bytes || self.batch.len() == LIST_CHUNKS_MAX {
            self.send().await?;
        }
        Ok(reference)
    }

    async fn send(&mut self) -> Result<(), Failure> {
        self.wait(self.in_flight_max - 1).await?;
        let (lists, content): (_, Vec<_>) =
            self.batch.drain(..).partition(|it| it.reference.is_list());
        let storing =
            if content.is_empty() { Box::pin(async { Ok(()) }) } else { self.sink.store(content) };
        self.in_flight.push_back((storing, lists));
        Ok(())
    }

    async fn wait(&mut self, in_flight_max: usize) -> Result<(), Failure> {
        while self.in_flight.len() > in_flight_max
            && let Some((storing, lists)) = self.in_flight.pop_front()
        {
            storing.await?;
            for lists in lists.chunks(LISTS_PER_ENTRY_MAX) {
                self.wait_for_lists().await?;
                self.listing = Some((self.sink.store(lists.to_vec()), lists.to_vec()));
            }
        }
        Ok(())
    }

    async fn wait_for_lists(&mut self) -> Result<(), Failure> {
        match self.listing.take() {
            Some((storing, _)) => storing.await,
            None => Ok(()),
        }
    }

    /// Returns when all chunks so far are stored.
    pub async fn flush(&mut self) -> Result<(), Failure> {
        self.send().await?;
        self.wait(0).await?;
        self.wait_for_lists().await
    }

    /// If it is due, keeps the sink from deleting these chunks, and those of the lists that it does not have
    /// yet. Their files may have been deleted since the upload began to rely on them.
    pub(super) async fn renew(&mut self, chunks: impl FnOnce() -> Vec<ChunkRef>) {
        if self.sink.now_ms() < self.renewed_ms + UPLOAD_RENEWAL_MS {
            return;
        }
        let (mut chunks, unfinished) = (chunks(), self.in_flight.iter().chain(&self.listing));
        let waiting = unfinished.flat_map(|(_, lists)| lists).chain(&self.batch);
        chunks.extend(waiting.flat_map(Chunk::children));
        // The next renewal may succeed.
        let _failed = self.missing(&chunks).await;
        self.renewed_ms = self.sink.now_ms();
    }

    async fn missing(&mut self, chunks: &[ChunkRef]) -> Result<Vec<ChunkRef>, Failure> {
        let (mut missing, mut seen) = (Vec::new(), BTreeSet::new());
        for chunks in chunks.chunks(CHUNKS_PER_CALL_MAX) {
            let answers = chunks.iter().zip(self.sink.missing(chunks).await?);
            missing.extend(
                answers
                    .filter(|(it, lacks)| *lacks && seen.insert(&it.digest))
                    .map(|it| it.0.clone()),
            );
        }
        Ok(missing)
    }

    /// Copies what the sink lacks of these chunks, and of everything below them. If the source fails, the
    /// sink keeps what has arrived.
    pub async fn copy(
        mut self,
        source: &dyn ChunkSource,
        roots: &[ChunkRef],
    ) -> Result<(), Failure> {
        let mut steps = vec![CopyStep::Read(self.missing(roots).await?)];
        let mut opened = BTreeSet::new();
        while let Some(step) = steps.pop() {
            let mut wanted = match step {
                CopyStep::Read(wanted) if wanted.is_empty() => continue,
                CopyStep::Read(wanted) => wanted,
                CopyStep::AddList(list) => {
                    self.add(list).await?;
                    continue;
                }
            };
            // Lists that share their entries would otherwise take exponential time.
            if wanted[0].is_list() && !opened.insert(wanted[0].digest.to_vec()) {
                steps.push(CopyStep::Read(wanted.split_off(1)));
                continue;
            }
            let count = wanted.iter().take_while(|it| !it.is_list()).count().max(1);
            let chunks = match source.read(&wanted[..count]).await {
                Ok(chunks) => chunks,
                Err(failure) => return self.flush().await.and(Err(failure)),
            };
            steps.push(CopyStep::Read(wanted.split_off(chunks.len())));
            for chunk in chunks {
                if chunk.reference.is_list() {
                    let missing = self.missing(&chunk.children()).await?;
                    steps.extend([CopyStep::AddList(chunk), CopyStep::Read(missing)]);
                } else {
                    self.add(chunk).await?;
                }
            }
            self.renew(|| {
                steps.iter().flat_map(CopyStep::children).chain(roots.to_vec()).collect()
            })
            .await;
        }
        self.flush().await
    }
}

impl CopyStep {
    fn children(&self) -> Vec<ChunkRef> {
        match self {
            CopyStep::AddList(list) => list.children(),
            CopyStep::Read(_) => Vec::new(),
        }
    }
}
