//! The keys that are part of a load, but for which it stages no row.
//!
//! A record that the collection already has gets no new version. The load must still remember its key: a
//! replacement must not remove it, and a concurrent write to it is a conflict.
//!
//! A nightly import keeps nearly all of its keys, so a row for each would cost as much as writing them. Instead,
//! sorted *groups* share the row of their last key, like the leaves of a B-tree. Groups never overlap, so one seek
//! finds the only group that can have a key:
//!
//! ```text
//! groups            [a c f] [m p]
//! after adding d x  [a c d f] [m p] [x]
//! ```

use bytes::Bytes;
use prost::Message;
use ratoon_model::kv::View;
use ratoon_model::limits::KIB;
use ratoon_model::proto::v1::PackedBytes;
use ratoon_model::types::Index;
use ratoon_store::error::StateError;
use ratoon_store::read::merge_iterator::ScanBudget;
use ratoon_store::transaction::Transaction;

use crate::tables::KEPT_KEYS;

/// The size limit of a group. It is small, because a run of scattered keys rewrites a group for
/// each key.
const GROUP_BYTES: usize = KIB;

struct Group {
    last: Bytes,
    keys: PackedBytes,
}

/// The only group that can have a key.
fn group_for(view: &dyn View, load: Index, key: &[u8]) -> Result<Option<Group>, StateError> {
    let from = Bytes::copy_from_slice(key);
    let Some((last, row)) = KEPT_KEYS.of(&load).starting_at(&from).first(view)? else {
        return Ok(None);
    };
    Ok(Some(Group { last, keys: row }))
}

/// Returns the `keys` that the load does not keep. The keys must ascend.
pub fn without_kept(
    view: &dyn View,
    load: Index,
    keys: Vec<Bytes>,
) -> Result<Vec<Bytes>, StateError> {
    let mut others = Vec::new();
    let mut keys = keys.into_iter().peekable();
    while let Some(first) = keys.peek() {
        let Some(group) = group_for(view, load, first)? else { break };
        let kept = Vec::from_iter(group.keys.iter());
        while let Some(key) = keys.next_if(|key| *key <= group.last) {
            if kept.binary_search(&&key[..]).is_err() {
                others.push(key);
            }
        }
    }
    others.extend(keys);
    Ok(others)
}

pub fn is_kept(view: &dyn View, load: Index, key: &[u8]) -> Result<bool, StateError> {
    let group = group_for(view, load, key)?;
    Ok(group.is_some_and(|group| group.keys.iter().any(|kept| kept == key)))
}

/// Adds keys to the kept keys of a load. The keys must ascend.
pub(super) fn add_kept_keys(
    tx: &mut Transaction<'_>,
    load: Index,
    mut keys: &[&[u8]],
) -> Result<(), StateError> {
    while let Some(first) = keys.first() {
        let Some(group) = group_for(tx, load, first)? else { break };
        tx.count_metadata(GROUP_BYTES.max(group.keys.data.len()) as u64);
        let (within, later) = keys.split_at(keys.partition_point(|key| **key <= *group.last));
        let mut united = Vec::from_iter(group.keys.iter());
        united.extend(within);
        united.sort();
        united.dedup();
        // The last of the new groups replaces the row of the old group.
        store_kept_keys(tx, load, &united);
        keys = later;
    }
    store_kept_keys(tx, load, keys);
    Ok(())
}

fn store_kept_keys(tx: &mut Transaction<'_>, load: Index, keys: &[&[u8]]) {
    let Some(last) = keys.last() else { return };
    let bytes: usize = keys.iter().map(|key| key.len() + size_of::<u32>()).sum();
    if bytes > GROUP_BYTES && keys.len() > 1 {
        let (lower, upper) = keys.split_at(keys.len() / 2);
        store_kept_keys(tx, load, lower);
        store_kept_keys(tx, load, upper);
        return;
    }
    let row = (load, Bytes::copy_from_slice(last));
    KEPT_KEYS.put(tx, &row, &PackedBytes::from_iter(keys.iter().copied()));
}

/// Deletes the groups from a key on, as far as the budget reaches. Returns the key at which to continue.
pub(super) fn clear_kept_keys(
    tx: &mut Transaction<'_>,
    load: Index,
    from: Bytes,
    mut budget: ScanBudget,
) -> Result<Option<Bytes>, StateError> {
    let mut cleared = Vec::new();
    let mut next = None;
    for group in KEPT_KEYS.of(&load).starting_at(&from).rows(tx) {
        let (last, row) = group?;
        if budget.is_spent() {
            next = Some(last);
            break;
        }
        budget = budget.minus(ScanBudget { rows: 1, bytes: row.encoded_len() as u64 });
        cleared.push(last);
    }
    for last in cleared {
        KEPT_KEYS.delete(tx, &(load, last));
    }
    Ok(next)
}
