//! Tracks the *packs* of a backup, the objects with the content of files, in a way that scales to
//! millions.
//!
//! - A round finds out which packs to store from the state's journal of packs, not by reading all
//!   rows.
//! - A long list of packs is stored in pieces, whose boundaries depend on the ids of the packs
//!   (content-defined chunking). A change of the list therefore changes few pieces, and only these
//!   are encoded and stored again.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use prost::Message;
use ratoon_files::digest_of;
use ratoon_files::messages::PackRow;
use ratoon_model::kv::View;
use ratoon_model::pack::PackId;
use ratoon_model::types::Failure;
use ratoon_store::StateError;

use super::messages::{ObjectRef, PointContents, StoredPack};
use super::store::SMALL_REQUESTS;
use super::timeline::Timeline;
use super::uploader::Uploader;

/// The packs that the last point of a timeline has.
pub struct StoredPacks {
    ids: BTreeSet<PackId>,
    /// The state's counter of pack changes, as of the last comparison.
    seen_changes: Option<u64>,
    /// The packs that were missing at the last comparison.
    missing: BTreeSet<PackId>,
    /// How many of these are corrupt, and so cannot be stored.
    pub left_out: u64,
}

/// How the packs of a state differ from the packs in the backup.
#[derive(Default, PartialEq, Debug)]
pub struct Difference {
    /// The packs that the backup lacks. Corrupt packs are left out, so that they do not prevent the
    /// backup of everything else.
    pub missing: Vec<(PackId, PackRow)>,
    pub removed: Vec<PackId>,
}

impl StoredPacks {
    pub fn of(timeline: &Timeline) -> StoredPacks {
        let ids = timeline.packs().keys().filter_map(|id| PackId::from_bytes(id)).collect();
        StoredPacks { ids, seen_changes: None, missing: BTreeSet::new(), left_out: 0 }
    }

    /// Records that the backup now has this pack. Call it when the pack is added to a point.
    pub fn note_added(&mut self, pack: &StoredPack) {
        self.ids.extend(PackId::from_bytes(&pack.id));
    }

    /// Compares the packs in `view` with the packs in the backup. The caller must record the
    /// removed packs in the last point, because they are returned only once.
    pub fn compare(&mut self, view: &dyn View) -> Result<Difference, StateError> {
        let changes = ratoon_files::storage(view)?.pack_changes;
        let changed = self.seen_changes.map(|seen| ratoon_files::changed_packs(view, seen));
        let mut difference = match changed.transpose()?.flatten() {
            Some(changed) => self.compare_some(view, changed.union(&self.missing).copied())?,
            None => self.compare_all(view)?,
        };
        for id in &difference.removed {
            self.ids.remove(id);
        }
        self.missing = difference.missing.iter().map(|(id, _)| *id).collect();
        difference.missing.retain(|(_, row)| !row.is_corrupt);
        self.left_out = (self.missing.len() - difference.missing.len()) as u64;
        self.seen_changes = Some(changes);
        Ok(difference)
    }

    fn compare_some(
        &self,
        view: &dyn View,
        ids: impl Iterator<Item = PackId>,
    ) -> Result<Difference, StateError> {
        let mut difference = Difference::default();
        for id in ids {
            match ratoon_files::pack(view, id)? {
                Some(row) if !self.ids.contains(&id) => difference.missing.push((id, row)),
                None if self.ids.contains(&id) => difference.removed.push(id),
                Some(_) | None => {}
            }
        }
        Ok(difference)
    }

    fn compare_all(&self, view: &dyn View) -> Result<Difference, StateError> {
        let mut removed = self.ids.clone();
        let missing = ratoon_files::packs(view, |id, _| !removed.remove(&id))?;
        Ok(Difference { missing, removed: removed.into_iter().collect() })
    }
}

/// Sorts the packs, and cuts them into pieces of `length` on average.
fn pieces(packs: &mut [StoredPack], length: usize) -> impl Iterator<Item = &[StoredPack]> {
    packs.sort_by(|one, other| one.id.cmp(&other.id));
    packs.split_inclusive(move |pack| {
        // An id ends with a digest.
        let random = pack.id.last_chunk().map_or(0, |end| u32::from_be_bytes(*end));
        (random as usize).is_multiple_of(length)
    })
}

/// The digests of the pieces of the last long list, by their `Fingerprint`s. A first backup extends its list
/// in every round, and encoding millions of packs each time would take longer than the uploads.
pub(super) type PieceDigests = BTreeMap<Fingerprint, Bytes>;

/// A hash of the ids of a piece's objects. An object is written once and contains one pack, so
/// equal fingerprints mean equal pieces.
type Fingerprint = [u8; 32];

fn fingerprint(packs: &[StoredPack]) -> Fingerprint {
    let ids = packs.iter().map(|pack| pack.object.as_ref().map(ObjectRef::id).unwrap_or_default());
    let words: Vec<_> = ids.flat_map(<[u64; 2]>::from).map(u64::to_le_bytes).collect();
    blake3::hash(words.as_flattened()).into()
}

impl Uploader {
    /// Stores the contents of a point, and sets their `pack_lists` if they add more than `list_length` packs.
    pub async fn put_contents(
        &mut self,
        contents: &mut PointContents,
        list_length: usize,
    ) -> Result<ObjectRef, Failure> {
        if contents.added_packs.len() <= list_length {
            contents.pack_lists.clear();
            return self.put(vec![contents.encode_to_vec().into()]).await;
        }
        let earlier: BTreeMap<Bytes, ObjectRef> =
            contents.pack_lists.iter().map(|list| (list.digest.clone(), list.clone())).collect();
        let (fingerprints, lists): (Vec<_>, Vec<_>) =
            pieces(&mut contents.added_packs, list_length)
                .map(|packs| (fingerprint(packs), packs))
                .map(|(fingerprint, packs)| {
                    (fingerprint, self.put_list(packs, fingerprint, &earlier))
                })
                .unzip();
        contents.pack_lists = stream::iter(lists).buffered(SMALL_REQUESTS).try_collect().await?;
        let digests = contents.pack_lists.iter().map(|list| list.digest.clone());
        self.piece_digests = fingerprints.into_iter().zip(digests).collect();
        let rest = PointContents {
            log: contents.log.clone(),
            snapshot: contents.snapshot.clone(),
            removed_packs: contents.removed_packs.clone(),
            added_packs: Vec::new(),
            pack_lists: contents.pack_lists.clone(),
        };
        self.put(vec![rest.encode_to_vec().into()]).await
    }

    /// Stores one piece of a list of packs, or reuses an equal piece from `earlier`. Only `earlier`
    /// says which pieces are in the store, because healing removes lost pieces from it.
    async fn put_list(
        &self,
        packs: &[StoredPack],
        fingerprint: Fingerprint,
        earlier: &BTreeMap<Bytes, ObjectRef>,
    ) -> Result<ObjectRef, Failure> {
        if let Some(digest) = self.piece_digests.get(&fingerprint)
            && let Some(stored) = earlier.get(digest)
        {
            return Ok(stored.clone());
        }
        let list = PointContents { added_packs: packs.to_vec(), ..PointContents::default() };
        let list = list.encode_to_vec();
        match earlier.get(&digest_of(&list)) {
            Some(stored) => Ok(stored.clone()),
            None => self.put(vec![list.into()]).await,
        }
    }
}
