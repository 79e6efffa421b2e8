//! Finds the files whose content is in packs that are lost. It reads every record, so only commands that work
//! offline use it.

use std::collections::BTreeSet;

use bytes::Bytes;
use ratoon_api::files::ChunkRef;

use super::{chunk, list, pack_of, references};
use crate::codec::stored::{self, Record};
use crate::kv::{Batch, Family, View};
use crate::pack::PackId;
use crate::state::error::RequestError;
use crate::state::{read, rows};
use crate::types::{CollectionName, ScanOptions};

fn lacks_content(
    view: &dyn View,
    mut chunks: Vec<ChunkRef>,
    lost: &BTreeSet<PackId>,
) -> Result<bool, RequestError> {
    while let Some(next) = chunks.pop() {
        if next.is_list() {
            chunks.extend(list(view, &next)?.children());
        } else if let Some(row) = chunk(view, &next)?
            && lost.contains(&pack_of(view, &row)?.0)
        {
            return Ok(true);
        }
    }
    Ok(false)
}

/// The present files that lack some of their content, with their keys.
pub fn incomplete_files(
    view: &dyn View,
    lost: &BTreeSet<PackId>,
) -> Result<Vec<(CollectionName, Bytes)>, RequestError> {
    let mut found = Vec::new();
    if lost.is_empty() {
        return Ok(found);
    }
    for (collection, _) in rows::collections(None).all(view)? {
        let mut options = ScanOptions::default();
        loop {
            let page = read::scan(view, &collection, &options)?;
            for record in page.records {
                let content_type = &*record.content_type;
                let value = &record.value[..];
                let chunks = references(&Record::Value { expires: None, content_type, value })?;
                if lacks_content(view, chunks, lost)? {
                    found.push((collection.clone(), record.key));
                }
            }
            if page.cursor.is_empty() {
                break;
            }
            options.cursor = page.cursor;
        }
    }
    Ok(found)
}

/// Replaces every version of an incomplete file by a deletion. The counts of the state are then wrong, so this
/// is only for a temporary state from which the rest is copied.
pub fn hide_incomplete_files(
    view: &dyn View,
    lost: &BTreeSet<PackId>,
) -> Result<Batch, RequestError> {
    let mut batch = Batch::default();
    for (layer, _) in rows::layers().all(view)? {
        let with_chunks =
            |key: &[u8], row: &[u8]| Ok((key.to_vec(), references(&rows::decode_record(row)?)?));
        for version in rows::records(layer).map(view, with_chunks) {
            let (key, chunks) = version?;
            if lacks_content(view, chunks, lost)? {
                batch.put(Family::Records, key, stored::encode(&Record::Tombstone));
            }
        }
    }
    Ok(batch)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::memory::testing::{Cluster, noise};
    use crate::state::testing::collection;
    use crate::storage::StateStorage;

    #[test]
    fn only_the_files_of_a_lost_pack_are_listed_and_hidden() {
        let cluster = Cluster::of(1);
        cluster.edit("a=1");
        cluster.write_file("lost", &noise(1, 600));
        let lost = cluster.packs().into_iter().map(|(id, _)| id).collect();
        cluster.write_file("whole", &noise(2, 700));
        let listed = incomplete_files(&*cluster.view(), &lost).unwrap();
        assert_eq!(listed, [(collection("c"), "lost".into())]);
        cluster.nodes[0]
            .db
            .write(&hide_incomplete_files(&*cluster.view(), &lost).unwrap())
            .unwrap();
        assert_eq!(cluster.shown(), "a=1 whole=file(700)");
    }
}
