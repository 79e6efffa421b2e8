//! Sends chunks in batches, several at a time. A list is sent only after its chunks are stored, so a sink
//! that has a list has everything below it.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;

use super::{Chunk, ChunkRef, ChunkSink, ChunkSource, Meter, content_bytes};
use crate::limits::{
    CHUNKS_PER_CALL_MAX, FILE_CHUNK_BYTES, LIST_CHUNKS_MAX, LISTS_PER_ENTRY_MAX, UPLOAD_RENEWAL,
};
use crate::types::{Code, Failure};
use crate::v1::Awaited;

/// Average chunks in a batch, which becomes one pack.
const BATCH_CHUNKS: usize = 16;
/// A copy reads the chunk lists for this much content in one step, because each read of lists
/// leaves the network idle for some round trips.
const OPENED_BYTES_MAX: u64 = (LIST_CHUNKS_MAX * FILE_CHUNK_BYTES) as u64;
/// Chunk lists that a copy reads in one step. The number is limited because the copy holds their
/// entries in memory, and renews them.
const OPENED_LISTS_MAX: usize = 32;

/// Chunks that are being stored, and the lists that the sink lacks until then.
type InFlight = (BoxFuture<'static, Result<(), Failure>>, Vec<Chunk>);

/// Uploads the chunks of any number of files to a sink. Discard it after a failure. After a
/// cancelled call, it refuses to continue.
pub struct Upload {
    /// The average size of chunks. The simulation lowers it.
    pub chunk_bytes: usize,
    /// A copy records here what it has to transfer, and what the sink already has.
    pub meter: Meter,
    sink: Arc<dyn ChunkSink>,
    batch: Vec<Chunk>,
    in_flight: VecDeque<InFlight>,
    in_flight_max: usize,
    /// The lists that are being stored. They are stored in order, concurrently with the batches.
    listing: Option<InFlight>,
    renewed_at: Duration,
    progress: Progress,
}

/// Detects that a step was cancelled halfway, and so may have lost content.
#[derive(Default)]
pub(super) struct Progress {
    is_within_step: bool,
}

impl Progress {
    pub(super) fn begin_step(&mut self) -> Result<(), Failure> {
        if self.is_within_step {
            let message = "an earlier call of this upload was cancelled or has failed";
            return Err(Failure::new(Code::InvalidArgument, message).hint("upload the file again"));
        }
        self.is_within_step = true;
        Ok(())
    }

    pub(super) fn end_step(&mut self) {
        self.is_within_step = false;
    }
}

enum CopyStep {
    Read(Vec<ChunkRef>),
    AddList(Chunk),
}

impl Upload {
    /// Creates an upload. It needs about 4 MiB of memory for each batch in flight, and for one
    /// more.
    pub fn new(sink: Arc<dyn ChunkSink>, in_flight_max: usize) -> Upload {
        Upload {
            chunk_bytes: FILE_CHUNK_BYTES,
            meter: Meter::default(),
            renewed_at: sink.elapsed(),
            sink,
            batch: Default::default(),
            in_flight: Default::default(),
            in_flight_max,
            listing: Default::default(),
            progress: Progress::default(),
        }
    }

    /// Adds a chunk to the current batch, and sends the batch when it is full. Add a list only
    /// after the chunks that it references.
    pub async fn add(&mut self, chunk: Chunk) -> Result<ChunkRef, Failure> {
        let reference = chunk.reference.clone();
        if self.batch.iter().all(|it| it.reference != reference) {
            self.batch.push(chunk);
        }
        let bytes: usize = self.batch.iter().map(|it| it.bytes.len()).sum();
        if bytes >= BATCH_CHUNKS * self.chunk_bytes || self.batch.len() == LIST_CHUNKS_MAX {
            self.progress.begin_step()?;
            self.send().await?;
            self.progress.end_step();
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

    /// Sends what is left, and waits until all chunks added so far are stored.
    pub async fn flush(&mut self) -> Result<(), Failure> {
        self.progress.begin_step()?;
        self.send().await?;
        self.wait(0).await?;
        self.wait_for_lists().await?;
        self.progress.end_step();
        Ok(())
    }

    /// Renews the retention of `chunks`, and of the chunks referenced by lists that the sink does
    /// not have yet. Does nothing until a renewal is due. Without it, the sink could delete chunks
    /// that the upload relies on, because their files may have been deleted meanwhile.
    pub(super) async fn renew(&mut self, chunks: impl FnOnce() -> Vec<ChunkRef>) {
        if self.sink.elapsed() < self.renewed_at + UPLOAD_RENEWAL {
            return;
        }
        let mut chunks = chunks();
        let unfinished = self.in_flight.iter().chain(&self.listing);
        let waiting = unfinished.flat_map(|(_, lists)| lists).chain(&self.batch);
        chunks.extend(waiting.flat_map(Chunk::children));
        for chunks in chunks.chunks(CHUNKS_PER_CALL_MAX) {
            if self.sink.renew(chunks).await.is_err() {
                // The next renewal may succeed.
                break;
            }
        }
        self.renewed_at = self.sink.elapsed();
    }

    async fn missing(&mut self, chunks: &[ChunkRef]) -> Result<Vec<ChunkRef>, Failure> {
        let mut missing = Vec::new();
        let mut seen = BTreeSet::new();
        for chunks in chunks.chunks(CHUNKS_PER_CALL_MAX) {
            let answers = chunks.iter().zip(self.sink.missing(chunks).await?);
            for (chunk, _) in answers.filter(|(_, is_missing)| *is_missing) {
                let is_first = seen.insert(&chunk.digest);
                if is_first {
                    missing.push(chunk.clone());
                }
            }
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
        self.meter.begin(Awaited::files(content_bytes(roots)));
        let mut steps = vec![self.plan(roots).await?];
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

            if wanted[0].is_list() {
                let mut lists: Vec<_> = wanted.drain(..lists_to_open(&wanted)).collect();
                // Lists that share their entries would otherwise take exponential time.
                lists.retain(|list| opened.insert(list.digest.to_vec()));
                let lists = match read_all(source, &lists).await {
                    Ok(lists) => lists,
                    Err(failure) => return self.flush().await.and(Err(failure)),
                };

                let children: Vec<_> = lists.iter().flat_map(Chunk::children).collect();
                steps.push(CopyStep::Read(wanted));
                steps.extend(lists.into_iter().map(CopyStep::AddList));
                steps.push(self.plan(&children).await?);
            } else {
                let count = wanted.partition_point(|chunk| !chunk.is_list());
                let chunks = match source.read(&wanted[..count]).await {
                    Ok(chunks) => chunks,
                    Err(failure) => return self.flush().await.and(Err(failure)),
                };

                wanted.drain(..chunks.len());
                steps.push(CopyStep::Read(wanted));
                for chunk in chunks {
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

    /// Returns the step that reads those of `chunks` that the sink lacks. The chunks are sorted by
    /// level, so that the content of many files is sent in one stream.
    async fn plan(&mut self, chunks: &[ChunkRef]) -> Result<CopyStep, Failure> {
        let mut missing = self.missing(chunks).await?;
        missing.sort_by_key(|chunk| chunk.level);
        self.meter.skip(content_bytes(chunks) - content_bytes(&missing));
        Ok(CopyStep::Read(missing))
    }
}

/// How many of the first lists to read in one step. They all have the same level, so none is below
/// another.
fn lists_to_open(lists: &[ChunkRef]) -> usize {
    let fits = |count: &usize| {
        lists[count - 1].level == lists[0].level
            && content_bytes(&lists[..*count]) <= OPENED_BYTES_MAX
    };
    (2..=lists.len().min(OPENED_LISTS_MAX)).take_while(fits).last().unwrap_or(1)
}

async fn read_all(source: &dyn ChunkSource, wanted: &[ChunkRef]) -> Result<Vec<Chunk>, Failure> {
    let mut chunks = Vec::new();
    while chunks.len() < wanted.len() {
        chunks.extend(source.read(&wanted[chunks.len()..]).await?);
    }
    Ok(chunks)
}

impl CopyStep {
    fn children(&self) -> Vec<ChunkRef> {
        match self {
            CopyStep::AddList(list) => list.children(),
            CopyStep::Read(_) => Vec::new(),
        }
    }
}
