//! The stream of PullCollection: a scan, in which the content of files precedes each page of records.
//!
//! ```text
//! chunk    metadata   content ...   records   content ...   records
//! cursor   start      start         A         A             none: the last
//! ```
//!
//! So a receiver can store each chunk as it arrives. A pull that resumes within the content
//! receives that content again, which is why a page with large files ends early.

use bytes::Bytes;
use futures::stream::{self, Stream, StreamExt};
use prost::Message;
use ratoon_core::features::files::{ChunkRef, ChunkWalk, FILE_TYPE};
use ratoon_core::store::read::{self, describe};
use ratoon_model::limits::{LIST_BYTES_MAX, MIB};
use ratoon_model::proto::v1::{Collection, CollectionChunk, FileChunk, PullCollectionRequest};
use ratoon_model::proto::{collection_from, consistency_from, cursor_from, revision_from};
use ratoon_model::types::{
    CollectionName, Consistency, Failure, Permission, Record, RegisteredClient, ScanOptions,
    ScanPage,
};
use ratoon_node::{Handle, StateView};

use super::reads::Reads;
use crate::content::BudgetedChunks;
use crate::pipeline::{Budget, Caller, Units};

/// A page ends with the record that reaches this much content.
const PAGE_CONTENT_BYTES: u64 = 64 * MIB as u64;

struct Pull {
    reads: Reads,
    client: Caller,
    selection: Selection,
    source: BudgetedChunks,
    /// The cursor after the records that were sent.
    cursor: Bytes,
    pending: Option<PendingPage>,
}

#[derive(Clone)]
struct Selection {
    name: CollectionName,
    without_files: bool,
}

/// Records that wait until the content of their files is sent.
struct PendingPage {
    page: ScanPage,
    content: ChunkWalk,
    _memory: Option<Units>,
}

pub(super) async fn start(
    handle: &Handle,
    reads: Reads,
    client: Caller,
    request: PullCollectionRequest,
) -> Result<impl Stream<Item = Result<CollectionChunk, Failure>> + use<>, Failure> {
    let name = collection_from(request.collection)?;
    client.require(&name.namespace, Permission::Read)?;
    let consistency = consistency_from(request.consistency)?;
    let revision = revision_from(request.revision)?;
    let cursor = cursor_from(request.cursor)?;
    let chunks = handle.chunks(client.user(name.namespace.clone())).local();
    let selection = Selection { name, without_files: request.without_files };

    let selected = selection.clone();
    let options = ScanOptions { cursor: cursor.clone(), ..ScanOptions::default() };
    let starting = move |state: &StateView, _: &RegisteredClient| {
        let page = selected.scan(
            state,
            ScanOptions { revision: state.resolve_in(&selected.name, revision), ..options },
        )?;
        Ok((describe::describe(&*state.view, &selected.name)?, page))
    };
    let ((collection, page), _) = reads.read(client.clone(), consistency, starting).await?;
    let metadata = CollectionChunk {
        collection: Some(Collection { origin: None, ..collection }),
        cursor: cursor.clone(),
        index: page.index,
        ..CollectionChunk::default()
    };

    let pending = Some(PendingPage::new(page, &client.budget)?);
    let source = BudgetedChunks { chunks, budget: client.budget.clone() };
    let pull = Pull { reads, client, selection, source, cursor, pending };
    let rest = stream::try_unfold(pull, |mut pull| async move {
        Ok(pull.next().await?.map(|chunk| (chunk, pull)))
    });
    Ok(stream::iter([Ok(metadata)]).chain(rest))
}

impl Pull {
    async fn next(&mut self) -> Result<Option<CollectionChunk>, Failure> {
        let mut pending = match self.pending.take() {
            Some(pending) => pending,
            None if self.cursor.is_empty() => return Ok(None),
            None => self.read_page().await?,
        };
        let mut chunk = CollectionChunk { index: pending.page.index, ..CollectionChunk::default() };
        if let Some(content) = pending.content.next(&self.source).await? {
            for part in content {
                chunk
                    .file_chunks
                    .push(FileChunk { is_list: part.reference.is_list(), data: part.bytes });
            }
            self.pending = Some(pending);
        } else {
            self.cursor = pending.page.cursor;
            chunk.records = pending.page.records;
            chunk.last = self.cursor.is_empty();
        }
        chunk.cursor = self.cursor.clone();
        Ok(Some(chunk))
    }

    async fn read_page(&self) -> Result<PendingPage, Failure> {
        let selection = self.selection.clone();
        let options = ScanOptions { cursor: self.cursor.clone(), ..ScanOptions::default() };
        let reading = move |state: &StateView, _: &RegisteredClient| selection.scan(state, options);
        let here = Consistency::Stale { min_index: 0 };
        let (page, _) = self.reads.read(self.client.clone(), here, reading).await?;
        PendingPage::new(page, &self.client.budget)
    }
}

impl Selection {
    fn scan(&self, state: &StateView, options: ScanOptions) -> Result<ScanPage, Failure> {
        let mut page = read::scan(&*state.view, &self.name, &options)?;
        if self.without_files {
            page.records.retain(|record| record.content_type != FILE_TYPE);
        }
        let limit = fitting_records(&page.records);
        if limit == page.records.len() {
            return Ok(page);
        }
        drop(page);
        Ok(read::scan(&*state.view, &self.name, &ScanOptions { limit: limit as u32, ..options })?)
    }
}

impl PendingPage {
    /// Creates a pending page. Call it right after the page was read, because it may take over the
    /// reservation of that read.
    fn new(page: ScanPage, budget: &Budget) -> Result<PendingPage, Failure> {
        let roots: Vec<ChunkRef> =
            page.records.iter().filter_map(Record::file).flat_map(|file| file.chunks).collect();
        let memory = match roots.iter().map(|chunk| chunk.level as usize).max() {
            Some(levels) => {
                // An open list is in memory twice: encoded, and decoded.
                let walk_bytes = size_of_val(&roots[..]) + 2 * levels * LIST_BYTES_MAX;
                budget.keep_read(page.encoded_len() + walk_bytes)?
            }
            None => None,
        };
        Ok(PendingPage { page, content: ChunkWalk::new(roots), _memory: memory })
    }
}

fn fitting_records(records: &[Record]) -> usize {
    let mut bytes = 0;
    for (count, record) in records.iter().enumerate() {
        if bytes >= PAGE_CONTENT_BYTES {
            return count;
        }
        bytes += record.content_bytes();
    }
    records.len()
}
