//! Decides which versions of a key garbage collection deletes.
//!
//! A version is superseded by a newer one, by a range deletion, or when its layer is closed. GC
//! deletes a superseded version once the GC horizon has reached the index at which it was
//! superseded. If the version is visible at a retained index, GC keeps it.
//!
//! GC also deletes a tombstone, or a value that has expired for every reader, if it hides nothing:
//! the key has no older version in the layer, and no value in a layer below. The GC horizon must
//! have reached the index of the deleted version.
//!
//! An unfinished materialization has copied records from the layers below. GC always deletes these
//! copies, because readers find the originals.

use bytes::Bytes;
use ratoon_api::files::ChunkRef;
use ratoon_model::kv::{Cursor, RowHead, View};
use ratoon_model::limits::REFERENCE_COST_BYTES;
use ratoon_model::types::{Index, RunningTime};

use crate::error::StateError;
use crate::key::{record_key, split_version};
use crate::stored::{self, Commit, Stamp, StoredValue};
use crate::table::KeyRange;
use crate::visibility::Window;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum GcDecision {
    Delete,
    Keep,
    /// Superseded, but above the GC horizon.
    Defer,
    /// Superseded, but needed by a retention reference.
    Pinned,
}

/// One stored version of a record, without its value.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Version {
    pub index: Index,
    pub bytes: u64,
    /// The length of its content type, which `bytes` does not include.
    pub type_bytes: usize,
    pub is_tombstone: bool,
    pub expires: Option<RunningTime>,
    /// The chunks that it references if it is a file.
    pub chunks: Vec<ChunkRef>,
    pub stamp: Stamp,
}

/// Versions of one key: all of them, or those in one step.
pub struct KeyVersions {
    pub key: Bytes,
    /// The next newer version, which belonged to an earlier step.
    pub newer: Option<Index>,
    /// Newest first.
    pub versions: Vec<Version>,
    /// Whether the last of `versions` is the oldest version of the key.
    pub reaches_oldest: bool,
}

impl KeyVersions {
    pub fn is_complete(&self) -> bool {
        self.newer.is_none() && self.reaches_oldest
    }
}

/// A row of the records family, with its cost.
pub struct VersionRow {
    pub key: Bytes,
    pub version: Version,
    pub row_bytes: u64,
}

/// The versions in a range of the records family.
pub fn versions<'a>(
    view: &'a dyn View,
    range: &KeyRange,
) -> impl Iterator<Item = Result<VersionRow, StateError>> + use<'a> {
    // The versions of a key are adjacent, and share its decoded form.
    let mut prefix = Vec::new();
    let mut key = Bytes::new();
    range.map_heads(view, move |row, cursor| {
        let (next_prefix, index) = split_version(row.key)?;
        if prefix.is_empty() || prefix != next_prefix {
            key = record_key(row.key)?.0;
            next_prefix.clone_into(&mut prefix);
        }
        version_row(row, cursor, key.clone(), index)
    })
}

fn version_row(
    row: RowHead<'_>,
    cursor: &dyn Cursor,
    key: Bytes,
    index: Index,
) -> Result<VersionRow, StateError> {
    let head = stored::decode_head(row)?;
    let chunks = match head.value {
        Some(head) => StoredValue { head, cursor }.references()?,
        None => Vec::new(),
    };
    let row_bytes = (row.key.len() + row.row_bytes + chunks.len() * REFERENCE_COST_BYTES) as u64;
    let version = Version {
        index,
        bytes: (key.len() + head.value_bytes()) as u64,
        type_bytes: head.value.map_or(0, |value| value.content_type.len()),
        is_tombstone: head.value.is_none(),
        expires: head.value.and_then(|value| value.expires),
        chunks,
        stamp: head.stamp,
    };
    Ok(VersionRow { key, version, row_bytes })
}

/// The rules for one layer.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct GcRules {
    pub horizon: Commit,
    /// The commits that retention references keep readable, sorted.
    pub retained: Vec<Commit>,
    /// The index at which the collection was truncated or dropped. From there on, all versions are
    /// invisible.
    pub closed_at: Option<Index>,
    /// The highest version that is a copy of a record in the layers below.
    pub copies_to: Index,
    /// The windows of merges (see `visibility/windows.rs`), sorted. The version at the start of a
    /// window became visible only at the end of the window.
    pub windows: Vec<Window>,
}

impl GcRules {
    /// Decides about the versions of one key. `range_deletions` are those that cover the key;
    /// `hides_value` says whether a layer below has a value for it.
    pub fn decide(
        &self,
        key: &KeyVersions,
        range_deletions: &[Index],
        hides_value: impl FnOnce() -> Result<bool, StateError>,
    ) -> Result<Vec<GcDecision>, StateError> {
        let superseded = self.decide_superseded(key, range_deletions);
        if !key.reaches_oldest {
            return Ok(superseded);
        }
        let with_hiding = self.decide_hiding(key, superseded.clone());
        if with_hiding != superseded && hides_value()? {
            return Ok(superseded);
        }
        Ok(with_hiding)
    }

    /// Decides which of the superseded versions to delete.
    fn decide_superseded(&self, key: &KeyVersions, range_deletions: &[Index]) -> Vec<GcDecision> {
        let mut decisions = Vec::with_capacity(key.versions.len());
        let mut newer = key.newer.map(|version| self.visible_from(version));
        for version in &key.versions {
            let range_deletion =
                range_deletions.iter().copied().filter(|index| *index > version.index).min();
            let superseded_at = [newer, range_deletion, self.closed_at].into_iter().flatten().min();
            decisions.push(match superseded_at {
                _ if version.index <= self.copies_to => GcDecision::Delete,
                Some(at) if at > self.horizon.index => GcDecision::Defer,
                Some(at) if self.is_retained(version.index, at) => GcDecision::Pinned,
                Some(_) => GcDecision::Delete,
                None => GcDecision::Keep,
            });
            newer = Some(self.visible_from(version.index));
        }
        decisions
    }

    /// Adds the deletion of tombstones and expired values that no longer hide an older version.
    /// Begins with the oldest version, and stops at the first version that must remain.
    fn decide_hiding(&self, key: &KeyVersions, mut decisions: Vec<GcDecision>) -> Vec<GcDecision> {
        for (version, decision) in key.versions.iter().zip(&mut decisions).rev() {
            if *decision == GcDecision::Delete {
                continue;
            }
            if !self.is_invisible(version) {
                if *decision == GcDecision::Keep && self.has_expired(version) {
                    *decision = GcDecision::Pinned;
                }
                break;
            }
            if self.visible_from(version.index) > self.horizon.index {
                *decision = GcDecision::Defer;
                break;
            }
            *decision = GcDecision::Delete;
        }
        decisions
    }

    fn visible_from(&self, version: Index) -> Index {
        let staged = self.windows.binary_search_by_key(&version, |window| window.start);
        staged.map_or(version, |position| self.windows[position].end)
    }

    fn is_retained(&self, from: Index, to: Index) -> bool {
        let first = self.retained.partition_point(|retained| retained.index < from);
        self.retained.get(first).is_some_and(|retained| retained.index < to)
    }

    /// Whether the version has expired by the GC horizon. Then only readers of retained indexes may
    /// still see it.
    fn has_expired(&self, version: &Version) -> bool {
        version.expires.is_some_and(|deadline| deadline.has_passed(self.horizon.time))
    }

    /// Whether the version is a tombstone, or a value that has expired for every reader.
    fn is_invisible(&self, version: &Version) -> bool {
        let sees = |reader: &Commit| {
            reader.index >= version.index
                && version.expires.is_some_and(|deadline| !deadline.has_passed(reader.time))
        };
        version.is_tombstone || (self.has_expired(version) && !self.retained.iter().any(sees))
    }
}
