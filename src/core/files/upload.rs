//! Sends chunks in batches, several at a time. A list is sent only after its chunks are stored, so a sink
//! that has a list has everything below it.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use futures::future::BoxFuture;

use super::{Chunk, ChunkRef, ChunkSink, ChunkSource};
use crate::limits::{CHUNKS_PER_CALL_MAX, FILE_CHUNK_BYTES, LIST_CHUNKS_MAX, LISTS_PER_ENTRY_MAX};
use crate::types::Failure;

/// Average chunks in a batch, which becomes one pack.
const BATCH_CHUNKS: usize = 24;
/// After this many batches, the chunks without a reference are renewed.
const RENEWAL_BATCHES: usize = 16;

/// A batch that is being stored, and the lists that wait for it.
type InFlight = (BoxFuture<'static, Result<(), Failure>>, Vec<Chunk>);

/// The chunks of any number of files on their way to a sink. Discard it after a failure.
pub struct Upload {
    /// The average size of chunks. The simulation lowers it.
    pub chunk_bytes: usize,
    sink: Arc<dyn ChunkSink>,
    batch: Vec<Chunk>,
    in_flight: VecDeque<InFlight>,
    in_flight_max: usize,
    unrenewed_batches: usize,
}

enum CopyStep {
    Read(Vec<ChunkRef>),
    AddList(Chunk),
}

impl Upload {
    /// Needs about 6 MiB of memory for each batch in flight, and for one more.
    pub fn new(sink: Arc<dyn ChunkSink>, in_flight_max: usize) -> Upload {
        let (batch, in_flight) = Default::default();
        Upload {
            chunk_bytes: FILE_CHUNK_BYTES,
            sink,
            batch,
            in_flight,
            in_flight_max,
            unrenewed_batches: 0,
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
        self.unrenewed_batches += 1;
        Ok(())
    }

    async fn wait(&mut self, in_flight_max: usize) -> Result<(), Failure> {
        while self.in_flight.len() > in_flight_max
            && let Some((storing, lists)) = self.in_flight.pop_front()
        {
            storing.await?;
            for lists in lists.chunks(LISTS_PER_ENTRY_MAX) {
                self.sink.store(lists.to_vec()).await?;
            }
        }
        Ok(())
    }

    /// Returns when all chunks so far are stored.
    pub async fn flush(&mut self) -> Result<(), Failure> {
        self.send().await?;
        self.wait(0).await
    }

    /// Keeps the sink from deleting these chunks, and those of the lists that it does not have yet.
    pub(super) async fn keep(&mut self, mut chunks: Vec<ChunkRef>) -> Result<(), Failure> {
        let waiting = self.in_flight.iter().flat_map(|(_, lists)| lists).chain(&self.batch);
        chunks.extend(waiting.flat_map(Chunk::children));
        self.unrenewed_batches = 0;
        self.missing(&chunks).await.map(drop)
    }

    /// Keeps the beginning of an upload that takes days.
    pub(super) async fn renew(
        &mut self,
        chunks: impl FnOnce() -> Vec<ChunkRef>,
    ) -> Result<(), Failure> {
        if self.unrenewed_batches >= RENEWAL_BATCHES {
            self.keep(chunks()).await?;
        }
        Ok(())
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
            .await?;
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
