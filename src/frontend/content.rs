//! Uploads and downloads of files, within the memory budget of their client. All protocols use them.
//!
//! The peer decides how long a transfer takes, so no transfer reserves its largest buffers in
//! advance. A transfer reserves memory as bytes arrive or are read. When memory is short, it takes
//! smaller steps instead of failing.
//!
//! An upload never waits for memory. Its unread bytes would fill the window of an HTTP/2
//! connection, and so block the other uploads on that connection, which hold the memory that it
//! waits for.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryStreamExt};
use ratoon_core::features::files::{
    Chunk, ChunkRef, ChunkSource, File, FileReader, FileWriter, LocalChunks, Upload, first_chunks,
};
use ratoon_model::limits::{CHUNKS_READ_BYTES_MAX, CUT_UPLOAD_BYTES, LIST_BYTES_MAX};
use ratoon_model::types::Failure;
use ratoon_node::Chunks;
use tokio::time::{Instant, timeout_at};

use crate::pipeline::{Budget, Resource, exhausted, holding};

/// How many batches of chunks an upload stores concurrently. With only one, the last batch of a
/// file would wait until the previous batch is durable. `CUT_UPLOAD_BYTES` has room for two.
const BATCHES_IN_FLIGHT_MAX: usize = 2;
/// The flush interval: at least this often, an upload stores its buffered content and frees the
/// memory.
const FLUSH_EVERY: Duration = Duration::from_secs(5);

/// Splits the content of a file into chunks, and stores them. It blocks, so call it through
/// `spawn`.
pub(crate) async fn upload<E: From<Failure>>(
    chunks: &Chunks,
    budget: &Budget,
    attributes: File,
    mut content: BoxStream<'_, Result<Bytes, E>>,
) -> Result<File, E> {
    attributes.validate()?;

    let mut upload = Upload::new(Arc::new(chunks.local()), BATCHES_IN_FLIGHT_MAX);
    let mut writer = FileWriter::default();
    let mut uncut = budget.none_of(Resource::RequestBytes);
    let mut unstored = budget.none_of(Resource::FileBytes);
    let mut due = Instant::now() + FLUSH_EVERY;

    // Empty data means that the sender is idle.
    while let Some(data) =
        timeout_at(due, content.try_next()).await.unwrap_or(Ok(Some(Bytes::new())))?
    {
        writer.write(&mut upload, &data).await?;
        let cut_bytes = uncut.count() + data.len() - writer.uncut_bytes();

        // Chunks are in memory twice: alone, and in their pack.
        let wanted_bytes = (unstored.count() + 2 * cut_bytes).min(CUT_UPLOAD_BYTES as usize);
        if Instant::now() >= due || !unstored.resize(wanted_bytes) {
            upload.flush().await?;
            unstored.resize(0);
            due = Instant::now() + FLUSH_EVERY;
        }
        if !uncut.resize(writer.uncut_bytes()) {
            return Err(exhausted().into());
        }
    }

    let file = writer.finish(&mut upload, attributes).await?;
    upload.flush().await?;

    // The content of a small file is stored inline, in its record.
    drop(uncut);
    budget.keep(file.inline.len())?;
    Ok(File { modified_unix_ms: chunks.handle.now().unix.as_millis(), ..file })
}

/// Streams a range of a file whose record the request has just read. Each piece owns the
/// reservation for its memory. Any thread may poll the stream.
pub(crate) fn download(
    chunks: &Chunks,
    budget: &Arc<Budget>,
    mut file: File,
    range: Range<u64>,
) -> Result<BoxStream<'static, Result<Bytes, Failure>>, Failure> {
    let record = budget.keep_read(file.inline.len())?;
    file.inline = holding(file.inline, record);
    // The reader has one list of each level open.
    let levels = file.chunks.iter().map(|chunk| chunk.level as usize).max().unwrap_or(0);
    budget.keep(levels * LIST_BYTES_MAX)?;
    let source = BudgetedChunks { chunks: chunks.local(), budget: budget.clone() };
    let state = (FileReader::new(&file, range), source);
    let pieces = stream::try_unfold(state, |(mut reader, source)| async move {
        Ok(reader.next(&source).await?.map(|data| (data, (reader, source))))
    });
    Ok(pieces.boxed())
}

/// A reader of chunks in which the result of each read owns the reservation for its memory.
pub(crate) struct BudgetedChunks {
    pub chunks: LocalChunks,
    pub budget: Arc<Budget>,
}

#[tonic::async_trait]
impl ChunkSource for BudgetedChunks {
    async fn read(&self, wanted: &[ChunkRef]) -> Result<Vec<Chunk>, Failure> {
        if wanted[0].is_list() {
            return self.chunks.read(&wanted[..1]).await;
        }
        let bytes_of = |chunks: &[ChunkRef]| chunks.iter().map(|chunk| chunk.size as usize).sum();
        let mut wanted = first_chunks(wanted, CHUNKS_READ_BYTES_MAX);
        let memory = match self.budget.try_take(Resource::FileBytes, bytes_of(wanted)) {
            Some(memory) => memory,
            None => {
                wanted = &wanted[..1];
                self.budget.take(Resource::FileBytes, bytes_of(wanted)).await
            }
        };
        let memory = Arc::new(memory);
        let mut chunks = self.chunks.read(wanted).await?;
        for chunk in &mut chunks {
            chunk.bytes = holding(std::mem::take(&mut chunk.bytes), memory.clone());
        }
        Ok(chunks)
    }
}
