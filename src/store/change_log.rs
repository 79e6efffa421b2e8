//! The *change log* of a layer: which keys each version has written, in the order of version and key.
//!
//! A batch, a load, a merge or a replication writes many keys in one version. These keys share
//! rows, because the store's overhead per row far exceeds the cost of the bytes. The keys that share
//! a row are a *group*. A group is stored under its last key, so a seek to any of its keys finds it.
//! The groups of one version never overlap:
//!
//! | step | rows of the version |
//! |---|---|
//! | add `a b d e` | `e: [a b d]` |
//! | add `c` | `b: [a]`, `c`, `e: [d]` |
//! | remove `e` | `b: [a]`, `c`, `d` |

use std::ops::RangeInclusive;

use bytes::Bytes;
use ratoon_model::kv::{Family, View};
use ratoon_model::limits::KIB;
use ratoon_model::types::{Index, LayerId};

use super::error::StateError;
use super::key::{change_row, split_change};
use super::stored::{self, Change, ChangeGroup, ChangeLog, Layer};
use super::table::Writer;
use super::transaction::Transaction;
use crate::table::KeyRange;

/// The maximum number of keys in a group. It is small, because removing one key rewrites its group.
const GROUP_KEYS_MAX: usize = 32;
pub const GROUP_BYTES_MAX: usize = KIB;

/// What one version has done to one key.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Changed {
    pub version: Index,
    pub key: Bytes,
    pub change: Change,
}

/// One row of the change log: keys to which one version has made the same change.
struct Group {
    version: Index,
    /// The keys, sorted. There is at least one.
    keys: Vec<Bytes>,
    change: Change,
}

impl Group {
    fn decode(row: &[u8], value: &[u8]) -> Result<Group, StateError> {
        let (version, change, keys) = decode_row(row, value)?;
        Ok(Group { version, keys: keys.map(Bytes::copy_from_slice).collect(), change })
    }

    fn row(&self, id: LayerId) -> Vec<u8> {
        change_row(id, self.version, self.keys.last().expect("a group has a key"))
    }
}

/// What trimming must know of a group. It has no copies of the keys, because every write is trimmed once.
pub struct GroupSummary {
    pub version: Index,
    pub changes: usize,
    /// The size of the row's encoded key and value.
    pub row_bytes: u64,
    /// The sum of `change_bytes` over the keys of the group.
    changes_bytes: u64,
    end_bytes: usize,
    row: Vec<u8>,
}

impl GroupSummary {
    fn decode(row: &[u8], value: &[u8]) -> Result<GroupSummary, StateError> {
        let (version, change, keys) = decode_row(row, value)?;
        let (changes, changes_bytes) =
            keys.fold((0, 0), |(changes, bytes), key| (changes + 1, bytes + change_bytes(key)));
        let row_bytes = (row.len() + value.len()) as u64;
        let end_bytes = end_bytes(&change);
        Ok(GroupSummary {
            version,
            changes,
            row_bytes,
            changes_bytes,
            end_bytes,
            row: row.to_vec(),
        })
    }
}

/// The version, the change and the keys of a group.
fn decode_row<'a>(
    row: &'a [u8],
    value: &'a [u8],
) -> Result<(Index, Change, impl Iterator<Item = &'a [u8]>), StateError> {
    let (_, version, last) = split_change(row)
        .ok_or_else(|| StateError::corrupt("the change log has a row with too short a key"))?;
    let ChangeGroup { change, earlier_keys } =
        stored::decode(value).map_err(|error| StateError::row(Family::Changes, error))?;
    Ok((version, change, earlier_keys.into_iter().chain([last])))
}

/// The size of a change as slots count it, whether or not it is in a group.
pub fn change_bytes(key: &[u8]) -> u64 {
    (size_of::<(LayerId, Index)>() + key.len()) as u64
}

/// The length of a range deletion's end key; 0 for other changes. It counts toward the size of the
/// change. A range deletion never shares a row.
fn end_bytes(change: &Change) -> usize {
    match change {
        Change::DeleteRange { end } => end.as_ref().map_or(0, Vec::len),
        Change::Put | Change::Delete => 0,
    }
}

fn total_bytes(changes: &[(&[u8], Change)]) -> u64 {
    changes.iter().map(|(key, _)| change_bytes(key)).sum()
}

/// The rows of a layer up to a version, inclusive.
pub fn rows_to(id: LayerId, to: Index) -> KeyRange {
    let mut range = KeyRange::of_prefix(Family::Changes, id.0.to_be_bytes().to_vec());
    if let Some(after) = to.checked_add(1) {
        range.end = change_row(id, after, &[]);
    }
    range
}

/// A version below which a layer has no changes. Seek the oldest change from here: a seek from 0
/// steps over every tombstone that the store has not compacted yet.
///
/// Changes are trimmed oldest first, and `trimmed_to` is usually the version of the last trimmed
/// change. But after a staged version, `trimmed_to` is the index that has published that version,
/// and changes between these two indexes may be left.
pub fn version_floor(layer: &Layer) -> Index {
    let ChangeLog { trimmed_to, first_watermark, last_window_end, .. } = layer.changes;
    let may_follow_staged = first_watermark > 0 || trimmed_to <= last_window_end;
    if may_follow_staged || trimmed_to == Index::MAX { 0 } else { trimmed_to }
}

/// The first groups among these versions, until they have `changes_max` changes.
pub fn oldest_groups(
    view: &dyn View,
    id: LayerId,
    versions: RangeInclusive<Index>,
    changes_max: usize,
) -> Result<Vec<GroupSummary>, StateError> {
    if versions.is_empty() {
        return Ok(Vec::new());
    }
    let start = change_row(id, *versions.start(), &[]);
    let range = KeyRange { start, ..rows_to(id, *versions.end()) };
    let mut rows = range.map(view, GroupSummary::decode);
    let mut groups = Vec::new();
    let mut changes = 0;
    while changes < changes_max
        && let Some(group) = rows.next().transpose()?
    {
        changes += group.changes;
        groups.push(group);
    }
    Ok(groups)
}

/// The changes from a version and a key on.
pub fn changes_from(
    view: &dyn View,
    id: LayerId,
    version: Index,
    key: Bytes,
) -> impl Iterator<Item = Result<Changed, StateError>> {
    let range = KeyRange { start: change_row(id, version, &key), ..rows_to(id, Index::MAX) };
    let changes = range.map(view, Group::decode).flat_map(|group| match group {
        Ok(Group { version, keys, change }) => keys
            .into_iter()
            .map(|key| Ok(Changed { version, key, change: change.clone() }))
            .collect(),
        Err(error) => vec![Err(error)],
    });
    changes.skip_while(move |next| {
        next.as_ref().is_ok_and(|next| next.version == version && next.key < key)
    })
}

/// The first version from `from` on that has changes.
pub fn first_version(
    view: &dyn View,
    id: LayerId,
    from: Index,
) -> Result<Option<Index>, StateError> {
    let first = changes_from(view, id, from, Bytes::new()).next().transpose()?;
    Ok(first.map(|first| first.version))
}

/// How many of the first changes share a row.
fn group_length(changes: &[(&[u8], Change)]) -> usize {
    let mut bytes = 0;
    let fitting = changes.iter().take(GROUP_KEYS_MAX).take_while(|(key, change)| {
        bytes += key.len();
        bytes <= GROUP_BYTES_MAX && *change == changes[0].1
    });
    fitting.count().max(1)
}

/// These methods change the layer's row in memory, and the caller stores it.
/// Adds a change of this entry. Unlike `log_sorted_changes`, it reads nothing, so the entry must not
/// use both for one layer.
pub fn log_change(
    tx: &mut Transaction<'_>,
    id: LayerId,
    layer: &mut Layer,
    key: &[u8],
    change: Change,
) {
    layer.changes.bytes += change_bytes(key) + end_bytes(&change) as u64;
    put_group(tx, id, tx.index(), [key].into_iter(), change);
}

/// Adds all changes that this entry makes to a layer. Their keys are distinct, and in any order.
pub fn log_all_changes(
    tx: &mut Transaction<'_>,
    id: LayerId,
    layer: &mut Layer,
    mut changes: Vec<(&[u8], Change)>,
) {
    changes.sort_unstable_by_key(|(key, _)| *key);
    layer.changes.bytes += total_bytes(&changes);
    put_groups(tx, id, tx.index(), &changes);
}

/// Adds changes whose keys are in ascending order, and are new in this version.
pub fn log_sorted_changes(
    tx: &mut Transaction<'_>,
    id: LayerId,
    layer: &mut Layer,
    version: Index,
    changes: &[(&[u8], Change)],
) -> Result<(), StateError> {
    let Some(((first, _), (last, _))) = changes.first().zip(changes.last()) else {
        return Ok(());
    };
    // No watch reads the changes of a collection from before it had a name.
    if version <= layer.changes.trimmed_to {
        return Ok(());
    }
    layer.changes.bytes += total_bytes(changes);
    let is_among_others =
        next_group(tx, id, version, first)?.is_some_and(|next| next.keys[0] <= **last);
    if is_among_others {
        for key in keys_within_groups(tx, id, version, changes)? {
            split_group(tx, id, version, key)?;
        }
        for (key, change) in changes {
            put_group(tx, id, version, [*key].into_iter(), change.clone());
        }
    } else {
        put_groups(tx, id, version, changes);
    }
    Ok(())
}

pub fn remove_change(
    tx: &mut Transaction<'_>,
    id: LayerId,
    layer: &mut Layer,
    version: Index,
    key: &[u8],
) -> Result<(), StateError> {
    layer.changes.bytes = layer.changes.bytes.saturating_sub(change_bytes(key));
    split_group(tx, id, version, key)
}

pub fn remove_group(tx: &mut Transaction<'_>, layer: &mut Layer, group: GroupSummary) {
    let bytes = group.changes_bytes + group.end_bytes as u64;
    layer.changes.bytes = layer.changes.bytes.saturating_sub(bytes);
    tx.rows.single_delete(Family::Changes, group.row);
}

/// The first group of a version that ends at this key or later.
fn next_group(
    tx: &Transaction<'_>,
    id: LayerId,
    version: Index,
    key: &[u8],
) -> Result<Option<Group>, StateError> {
    let range = KeyRange { start: change_row(id, version, key), ..rows_to(id, version) };
    range.map(tx, Group::decode).next().transpose()
}

/// Returns the keys of `changes` that lie within an existing group. This is like `next_group`
/// for each key, but uses one cursor, and at most one seek for each group.
fn keys_within_groups<'k>(
    tx: &Transaction<'_>,
    id: LayerId,
    version: Index,
    changes: &[(&'k [u8], Change)],
) -> Result<Vec<&'k [u8]>, StateError> {
    let end = rows_to(id, version).end;
    let mut cursor = tx.rows.cursor_before(Family::Changes, &end);
    let mut keys = changes.iter().map(|(key, _)| *key).peekable();
    let mut within = Vec::new();
    while let Some(key) = keys.peek() {
        cursor.seek(&change_row(id, version, key));
        let Some((row, value)) = cursor.entry().filter(|(row, _)| **row < *end) else { break };
        let group = Group::decode(row, value)?;
        while let Some(key) = keys.next_if(|key| group.keys.last().is_some_and(|last| last >= key))
        {
            within.extend((*key >= group.keys[0]).then_some(key));
        }
    }
    Ok(cursor.status().map(|()| within)?)
}

/// Replaces the group that has or surrounds a key with two groups, of the keys before and after
/// it.
fn split_group(
    tx: &mut Transaction<'_>,
    id: LayerId,
    version: Index,
    key: &[u8],
) -> Result<(), StateError> {
    let Some(group) = next_group(tx, id, version, key)?.filter(|next| next.keys[0] <= *key) else {
        return Ok(());
    };
    tx.rows.single_delete(Family::Changes, group.row(id));
    let Group { keys, change, .. } = group;
    let keys = keys.iter().map(|other| &other[..]);
    put_group(tx, id, version, keys.clone().filter(|other| *other < key), change.clone());
    put_group(tx, id, version, keys.filter(|other| *other > key), change);
    Ok(())
}

/// Stores changes as groups. Their keys must ascend, and the version must have no other change
/// between the first key and the last.
fn put_groups(
    tx: &mut Transaction<'_>,
    id: LayerId,
    version: Index,
    mut changes: &[(&[u8], Change)],
) {
    while !changes.is_empty() {
        let (group, rest) = changes.split_at(group_length(changes));
        put_group(tx, id, version, group.iter().map(|(key, _)| *key), group[0].1.clone());
        changes = rest;
    }
}

/// Stores one group. Does nothing if there are no keys.
fn put_group<'k>(
    tx: &mut Transaction<'_>,
    id: LayerId,
    version: Index,
    mut keys: impl DoubleEndedIterator<Item = &'k [u8]>,
    change: Change,
) {
    let Some(last) = keys.next_back() else { return };
    let group = ChangeGroup { change, earlier_keys: keys.collect() };
    tx.put_bytes(Family::Changes, change_row(id, version, last), stored::encode(&group));
}
