//! Finds the files and chunks whose content is in packs that are lost. There is no reverse index
//! from a pack to its files, so this reads every record: in one call for offline commands, and in
//! pages for a running node.

use std::collections::BTreeSet;

use bytes::Bytes;
use prost::Message;
use ratoon_api::files::{ChunkRef, chunks_of};
use ratoon_jobs::host::PackSizes;
use ratoon_model::kv::{Batch, Family, View};
use ratoon_model::limits::KIB;
use ratoon_model::pack::{Extent, PackId};
use ratoon_model::proto::v1::{CorruptFile, ListLossesResponse};
use ratoon_model::types::{Code, CollectionName, Failure, ScanOptions};
use ratoon_store::error::RequestError;
use ratoon_store::read;
use ratoon_store::stored::{self, Record};
use ratoon_store::tables::{self, COLLECTIONS, LAYERS};

use super::messages::PackRow;
use super::{chunk, list, pack_of, storage};
use crate::tables::CHUNKS;

const PAGE_FILES_MAX: usize = 250;

/// Looks for chunks in the packs for which `is_lost` holds.
struct Search<'a> {
    view: &'a dyn View,
    is_lost: &'a dyn Fn(PackId, &PackRow) -> bool,
    read_rows: usize,
}

impl Search<'_> {
    fn lacks_content(&mut self, mut chunks: Vec<ChunkRef>) -> Result<bool, RequestError> {
        // Lists that share their entries would otherwise take exponential time.
        let mut opened = BTreeSet::new();
        while let Some(next) = chunks.pop() {
            self.read_rows += 1;
            if next.is_list() {
                let is_new = opened.insert(next.digest.clone());
                if is_new {
                    chunks.extend(list(self.view, &next)?.children());
                }
            } else if let Some(row) = chunk(self.view, &next)? {
                let (id, pack) = pack_of(self.view, &row)?;
                if (self.is_lost)(id, &pack) {
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }

    /// Returns one page of the affected files. The cursor is the last record that was read, or a
    /// collection with an empty key.
    fn page(mut self, cursor: Bytes, page_rows: usize) -> Result<ListLossesResponse, RequestError> {
        let last = CorruptFile::decode(cursor).map_err(|_| invalid_cursor())?;
        let mut collections = COLLECTIONS.scan();
        if !last.collection.is_empty() {
            collections = collections.starting_at(&last.collection.parse()?);
        }
        let mut files = Vec::new();
        for row in collections.rows(self.view) {
            let (name, _) = row?;
            let collection = name.to_string();
            let after = if collection == last.collection { last.key.clone() } else { Bytes::new() };
            if let Some(key) = self.scan(&name, after, page_rows, &mut files)? {
                let cursor = CorruptFile { collection, key }.encode_to_vec().into();
                return Ok(ListLossesResponse { files, cursor, ..Default::default() });
            }
        }
        Ok(ListLossesResponse { files, ..Default::default() })
    }

    /// Adds the affected files of one collection to `files`. If the page fills up, returns the key
    /// after which the next page continues.
    fn scan(
        &mut self,
        collection: &CollectionName,
        after: Bytes,
        page_rows: usize,
        files: &mut Vec<CorruptFile>,
    ) -> Result<Option<Bytes>, RequestError> {
        self.read_rows += 1;
        if self.read_rows > page_rows {
            return Ok(Some(after));
        }

        let mut options = ScanOptions { start: after.clone(), ..ScanOptions::default() };
        loop {
            let page = read::scan(self.view, collection, &options)?;
            for record in page.records.into_iter().filter(|record| record.key != after) {
                // A large value costs as much as several rows.
                self.read_rows += 1 + record.value.len() / (4 * KIB);
                if self.lacks_content(chunks_of(&record.content_type, &record.value)?)? {
                    files.push(CorruptFile {
                        collection: collection.to_string(),
                        key: record.key.clone(),
                    });
                }
                if self.read_rows >= page_rows || files.len() == PAGE_FILES_MAX {
                    return Ok(Some(record.key));
                }
            }

            if page.cursor.is_empty() {
                return Ok(None);
            }
            options.cursor = page.cursor;
        }
    }
}

pub fn invalid_cursor() -> Failure {
    Failure::new(Code::InvalidArgument, "the cursor is not that of a previous page")
}

/// Whether any content below these chunks is in a corrupt pack.
pub fn is_corrupt(view: &dyn View, roots: &[ChunkRef]) -> Result<bool, RequestError> {
    if storage(view)?.corrupt_packs == 0 {
        return Ok(false);
    }
    Search { view, is_lost: &|_, pack| pack.is_corrupt, read_rows: 0 }.lacks_content(roots.to_vec())
}

/// A page of the current files that have content in corrupt packs. It reads about `page_rows` rows.
pub fn corrupt_files(
    view: &dyn View,
    cursor: Bytes,
    page_rows: usize,
) -> Result<ListLossesResponse, RequestError> {
    if storage(view)?.corrupt_packs == 0 {
        return Ok(ListLossesResponse::default());
    }
    Search { view, is_lost: &|_, pack| pack.is_corrupt, read_rows: 0 }.page(cursor, page_rows)
}

/// A page of the chunks in corrupt packs. The cursor is the digest of the next chunk.
pub fn lost_chunks(
    view: &dyn View,
    cursor: Bytes,
    page_rows: usize,
) -> Result<ListLossesResponse, RequestError> {
    let mut page = ListLossesResponse::default();
    if storage(view)?.corrupt_packs == 0 {
        return Ok(page);
    }
    for (position, row) in CHUNKS.scan().starting_at(&cursor).rows(view).enumerate() {
        let (digest, row) = row?;
        if position == page_rows {
            page.cursor = digest;
            break;
        }
        if row.level == 0 && pack_of(view, &row)?.1.is_corrupt {
            page.chunks.push(ChunkRef { digest, size: row.size, level: 0 });
        }
    }
    Ok(page)
}

/// The current files that lack some of their content, with their keys.
pub fn incomplete_files(
    view: &dyn View,
    lost: &BTreeSet<PackId>,
) -> Result<Vec<(CollectionName, Bytes)>, RequestError> {
    let mut found = Vec::new();
    if lost.is_empty() {
        return Ok(found);
    }
    let page_rows = PackSizes::default().searched_rows;
    let mut cursor = Bytes::new();
    loop {
        let page = Search { view, is_lost: &|id, _| lost.contains(&id), read_rows: 0 }
            .page(cursor, page_rows)?;
        for file in page.files {
            found.push((file.collection.parse()?, file.key));
        }
        if page.cursor.is_empty() {
            return Ok(found);
        }
        cursor = page.cursor;
    }
}

/// Replaces every version of an incomplete file by a deletion. The counts of the state are then wrong, so this
/// is only for a temporary state from which the rest is copied.
pub fn hide_incomplete_files(
    view: &dyn View,
    lost: &BTreeSet<PackId>,
) -> Result<Batch, RequestError> {
    let mut batch = Batch::default();
    let mut search = Search { view, is_lost: &|id, _| lost.contains(&id), read_rows: 0 };
    for (layer, _) in LAYERS.scan().all(view)? {
        let with_chunks = |key: &[u8], row: &[u8]| {
            let (record, stamp) = stored::decode_stamped(row)?;
            Ok((key.to_vec(), record.references()?, stamp))
        };
        for version in tables::records(layer).map(view, with_chunks) {
            let (key, chunks, stamp) = version?;
            if search.lacks_content(chunks)? {
                batch.put(Family::Records, key, stored::encode_record(Record::Tombstone, stamp));
            }
        }
    }
    Ok(batch)
}

/// Adds the chunks of a pack to `extents`, from one page of all chunks. Returns where the next page starts.
pub fn find_extents(
    view: &dyn View,
    id: PackId,
    start: Bytes,
    page_rows: usize,
    extents: &mut Vec<Extent>,
) -> Result<Option<Bytes>, RequestError> {
    let pack = id.to_bytes();
    for (position, row) in CHUNKS.scan().starting_at(&start).rows(view).enumerate() {
        let (digest, row) = row?;
        if position == page_rows {
            return Ok(Some(digest));
        }
        if row.pack == pack {
            let chunk = ChunkRef { digest, size: row.size, level: 0 };
            extents.push(Extent { chunk, offset: row.offset, length: row.stored_bytes() });
        }
    }
    Ok(None)
}
