//! The reads and writes of one entry: the store, overlaid with the batch that is not written yet.
//!
//! Many entries share one batch, and a later entry must see the writes of earlier ones.

use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use ratoon_api::fault::{self, Point};
use ratoon_model::kv::{
    Batch, Cursor, Deletion, Family, FamilyWrites, KeyWrites, KvError, RowHead, View,
};
use ratoon_model::types::RegisteredClient;
use twox_hash::XxHash3_64;

use crate::table::Writer;

/// Adds a write to the hash chain, which is the hash of all writes since the cluster was created. A
/// deletion has an empty value. The chain is meant to detect accidents, not attacks, so it uses a
/// fast hash.
pub fn chained(chain: u64, family: Family, key: &[u8], value: &[u8]) -> u64 {
    let words = [chain, family as u64, XxHash3_64::oneshot(key), XxHash3_64::oneshot(value)];
    XxHash3_64::oneshot(words.map(u64::to_le_bytes).as_flattened())
}

pub struct Overlay<'a> {
    pub chain: u64,
    /// See [`View::reader`].
    pub reader: Option<Arc<RegisteredClient>>,
    view: &'a dyn View,
    batch: &'a mut Batch,
    undo: Vec<Undo>,
    /// The keys of `undo`, one after the other. An allocation for each would cost more than its write.
    undo_keys: Vec<u8>,
}

/// The initial capacity of `undo_keys`, which is enough for the keys of a small put.
const UNDO_KEYS_BYTES: usize = 256;

/// The undo record of one write.
struct Undo {
    family: Family,
    /// Where its key begins in `undo_keys`.
    key_offset: usize,
    /// The earlier writes of the batch to this key.
    previous: KeyWrites,
}

/// A put that is in the chain, but not in the batch yet. Insert it before its row is read or written again.
#[must_use]
pub struct ChainedPut {
    family: Family,
    key: Vec<u8>,
    value: Vec<u8>,
}

impl<'a> Overlay<'a> {
    pub fn new(view: &'a dyn View, batch: &'a mut Batch) -> Self {
        let undo_keys = Vec::with_capacity(UNDO_KEYS_BYTES);
        Overlay { chain: 0, reader: None, view, batch, undo: Vec::new(), undo_keys }
    }

    /// Puts a row whose value enters the hash chain as `compared`, if that is given.
    pub fn put_compared(&mut self, key: Vec<u8>, value: Vec<u8>, compared: Option<Vec<u8>>) {
        let chain = compared.map(|compared| chained(self.chain, Family::Meta, &key, &compared));
        self.put_bytes(Family::Meta, key, value);
        self.chain = chain.unwrap_or(self.chain);
    }

    /// Adds a put to the hash chain without inserting it: the first half of `put_bytes`. The order
    /// of writes in the hash chain is part of the format, but the order of the insertions is not.
    pub fn chain_put(&mut self, family: Family, key: Vec<u8>, mut value: Vec<u8>) -> ChainedPut {
        if family == Family::Records && fault::fail(Point::RecordApplied).is_err() {
            value.iter_mut().rev().take(1).for_each(|last| *last ^= 1);
        }
        self.chain = chained(self.chain, family, &key, &value);
        ChainedPut { family, key, value }
    }

    pub fn insert(&mut self, ChainedPut { family, key, value }: ChainedPut) {
        self.write(family, key, |batch, family, key| batch.put(family, key, value));
    }

    /// Like `insert` for each put, but faster. Their keys must ascend; `single_delete_all` says why it reverses them.
    pub fn insert_all(&mut self, puts: Vec<ChainedPut>) {
        self.undo.reserve(puts.len());
        puts.into_iter().rev().for_each(|put| self.insert(put));
    }

    /// Deletes a row that was written exactly once.
    pub fn single_delete(&mut self, family: Family, key: Vec<u8>) {
        self.chain = chained(self.chain, family, &key, &[]);
        self.write(family, key, Batch::single_delete);
    }

    /// Like `single_delete` for each key, but faster for many ascending ones. Empties `keys`.
    pub fn single_delete_all(&mut self, family: Family, keys: &mut Vec<Vec<u8>>) {
        self.chain = keys.iter().fold(self.chain, |chain, key| chained(chain, family, key, &[]));
        self.undo.reserve(keys.len());
        // A `BTreeMap` searches each of its nodes from the left, so a new lowest key needs the fewest comparisons.
        for key in keys.drain(..).rev() {
            self.write(family, key, Batch::single_delete);
        }
    }

    /// Calls a method of the batch, and records how to undo its write.
    fn write(
        &mut self,
        family: Family,
        key: Vec<u8>,
        method: impl FnOnce(&mut Batch, Family, Vec<u8>) -> KeyWrites,
    ) {
        let key_offset = self.undo_keys.len();
        self.undo_keys.extend_from_slice(&key);
        let previous = method(self.batch, family, key);
        self.undo.push(Undo { family, key_offset, previous });
    }

    pub fn savepoint(&self) -> (usize, u64) {
        (self.undo.len(), self.chain)
    }

    /// Undoes all writes since a savepoint.
    pub fn roll_back(&mut self, (writes, chain): (usize, u64)) {
        self.chain = chain;
        for Undo { family, key_offset, previous } in self.undo.drain(writes..).rev() {
            self.batch.set(family, self.undo_keys.drain(key_offset..).collect(), previous);
        }
    }

    /// The writes that would restore the chosen rows to what they were before this transaction.
    pub fn undo_of(&self, is_chosen: impl Fn(Family, &[u8]) -> bool) -> Result<Batch, KvError> {
        let mut batch = Batch::default();
        let mut key_end = self.undo_keys.len();
        for Undo { family, key_offset, previous } in self.undo.iter().rev() {
            let key = &self.undo_keys[*key_offset..key_end];
            key_end = *key_offset;
            if !is_chosen(*family, key) {
                continue;
            }
            let value = match previous {
                KeyWrites { put: None, deletion: None } => {
                    self.view.get(*family, key)?.map(Vec::from)
                }
                KeyWrites { put, .. } => put.clone(),
            };
            let deletion = value.is_none().then_some(Deletion::Any);
            batch.set(*family, key.to_vec(), KeyWrites { deletion, put: value });
        }
        Ok(batch)
    }

    fn over<'b>(&'b self, family: Family, store: Box<dyn Cursor + 'b>) -> Box<dyn Cursor + 'b> {
        let writes = self.batch.family(family);
        Box::new(OverlayCursor { writes, store, written: None, next_write: None })
    }
}

impl Writer for Overlay<'_> {
    fn put_bytes(&mut self, family: Family, key: Vec<u8>, value: Vec<u8>) {
        let put = self.chain_put(family, key, value);
        self.insert(put);
    }

    fn delete_bytes(&mut self, family: Family, key: Vec<u8>) {
        self.chain = chained(self.chain, family, &key, &[]);
        self.write(family, key, Batch::delete);
    }
}

impl View for Overlay<'_> {
    fn reader(&self) -> Option<&RegisteredClient> {
        self.reader.as_deref()
    }

    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>, KvError> {
        let FamilyWrites { deletions, puts } = self.batch.family(family);
        match puts.get(key) {
            Some(value) => Ok(Some(Bytes::copy_from_slice(value))),
            None if deletions.contains_key(key) => Ok(None),
            None => self.view.get(family, key),
        }
    }

    fn cursor<'a>(&'a self, family: Family) -> Box<dyn Cursor + 'a> {
        self.over(family, self.view.cursor(family))
    }

    fn cursor_before<'a>(&'a self, family: Family, end: &[u8]) -> Box<dyn Cursor + 'a> {
        self.over(family, self.view.cursor_before(family, end))
    }

    fn version_cursor<'a>(&'a self) -> Box<dyn Cursor + 'a> {
        self.over(Family::Records, self.view.version_cursor())
    }
}

/// Merges the rows of store and batch; writes of the batch hide rows of the store.
struct OverlayCursor<'a> {
    writes: &'a FamilyWrites,
    store: Box<dyn Cursor + 'a>,
    /// The current row, if it is in the batch; otherwise the store's cursor has it.
    written: Option<(&'a [u8], &'a [u8])>,
    /// The first key after the current row that the batch writes, once `next` has looked for it. Up to there, a
    /// scan need not search the batch for each row.
    next_write: Option<NextWrite<'a>>,
}

#[derive(Clone, Copy)]
enum NextWrite<'a> {
    At(&'a [u8]),
    Nowhere,
}

impl<'a> NextWrite<'a> {
    fn after(key: &[u8], writes: &'a FamilyWrites) -> Self {
        let later = (Bound::Excluded(key), Bound::Unbounded);
        let put = writes.puts.range::<[u8], _>(later).next().map(|(key, _)| key);
        let deletion = writes.deletions.range::<[u8], _>(later).next().map(|(key, _)| key);
        put.into_iter().chain(deletion).min().map_or(Self::Nowhere, |key| Self::At(key))
    }
}

impl<'a> OverlayCursor<'a> {
    /// Moves to the first row after the bound `from`. The store's cursor must already be there.
    fn choose_first(&mut self, from: Bound<&[u8]>) {
        self.skip_hidden(|store| store.next());
        let written = self.writes.puts.range::<[u8], _>((from, Bound::Unbounded)).next();
        self.choose(written, |written, stored| written < stored);
    }

    /// Moves to the last row before the bound `to`. The store's cursor must already be there.
    fn choose_last(&mut self, to: Bound<&[u8]>) {
        self.skip_hidden(|store| store.prev());
        let written = self.writes.puts.range::<[u8], _>((Bound::Unbounded, to)).next_back();
        self.choose(written, |written, stored| written > stored);
    }

    /// Moves the store's cursor to a row that the batch does not write.
    fn skip_hidden(&mut self, step: fn(&mut dyn Cursor)) {
        while let Some(key) = self.store.key()
            && (self.writes.puts.contains_key(key) || self.writes.deletions.contains_key(key))
        {
            step(self.store.as_mut());
        }
    }

    /// Uses the row of the batch if it comes before the row of the store.
    fn choose(
        &mut self,
        written: Option<(&'a Vec<u8>, &'a Vec<u8>)>,
        is_before: fn(&[u8], &[u8]) -> bool,
    ) {
        self.next_write = None;
        let stored = self.store.key();
        let written = written.map(|(key, value)| (key.as_slice(), value.as_slice()));
        self.written = written.filter(|(key, _)| match stored {
            Some(stored) => is_before(key, stored),
            // An unreadable row may come first.
            None => self.store.status().is_ok(),
        });
    }
}

impl Cursor for OverlayCursor<'_> {
    fn seek(&mut self, key: &[u8]) {
        self.store.seek(key);
        self.choose_first(Bound::Included(key));
    }

    fn seek_for_prev(&mut self, key: &[u8]) {
        self.store.seek_for_prev(key);
        self.choose_last(Bound::Included(key));
    }

    fn next(&mut self) {
        if let Some((key, _)) = self.written {
            // After a backward move, the store's cursor is before this key.
            self.store.seek(key);
            return self.choose_first(Bound::Excluded(key));
        }
        let Some(key) = self.store.key() else { return };
        let next_write = *self.next_write.get_or_insert_with(|| NextWrite::after(key, self.writes));
        self.store.next();
        if let NextWrite::At(written) = next_write
            && self.store.key().is_none_or(|stored| stored >= written)
        {
            self.choose_first(Bound::Included(written));
        }
    }

    fn prev(&mut self) {
        let Some(key) = self.key().map(<[u8]>::to_vec) else { return };
        match self.written {
            None => self.store.prev(),
            Some(_) => self.store.seek_for_prev(&key),
        }
        self.choose_last(Bound::Excluded(&key));
    }

    fn entry(&self) -> Option<(&[u8], &[u8])> {
        self.written.or_else(|| self.store.entry())
    }

    fn status(&self) -> Result<(), KvError> {
        self.store.status()
    }

    fn head(&self) -> Option<RowHead<'_>> {
        match self.written {
            Some((key, value)) => Some(RowHead::whole(key, value)),
            None => self.store.head(),
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;
    use ratoon_model::storage::StateStorage;
    use ratoon_model::storage::memory::MemoryState;

    use super::*;
    use crate::table::KeyRange;

    #[test]
    fn keys_that_are_deleted_together_give_the_same_batch_and_chain() {
        let view = MemoryState::new().latest();
        let mut keys = vec![b"a".to_vec(), b"b".to_vec(), b"c".to_vec()];
        let [mut first, mut second] = [Batch::default(), Batch::default()];
        let mut singly = Overlay::new(&view, &mut first);
        keys.iter().for_each(|key| singly.single_delete(Family::Records, key.clone()));
        let mut together = Overlay::new(&view, &mut second);
        together.single_delete_all(Family::Records, &mut keys);
        assert_eq!((singly.chain, singly.batch), (together.chain, together.batch));
    }

    #[test]
    fn a_rollback_restores_the_batch_of_its_savepoint() {
        let view = MemoryState::new().latest();
        let mut batch = Batch::default();
        let mut transaction = Overlay::new(&view, &mut batch);
        transaction.put_bytes(Family::Changes, b"a".to_vec(), b"1".to_vec());
        transaction.single_delete(Family::Changes, b"bb".to_vec());
        let savepoint = transaction.savepoint();
        let expected = transaction.batch.clone();
        for _ in 0..2 {
            transaction.single_delete(Family::Changes, b"a".to_vec());
            transaction.put_bytes(Family::Changes, b"bb".to_vec(), b"2".to_vec());
            transaction.put_bytes(Family::Times, b"ccc".to_vec(), b"3".to_vec());
            transaction.roll_back(savepoint);
            assert_eq!((transaction.savepoint(), &*transaction.batch), (savepoint, &expected));
        }
    }

    proptest! {
        #[test]
        fn store_and_batch_are_merged(
            writes in prop::collection::vec((0..8_u8, any::<bool>(), any::<u8>()), 0..30),
            flushed in 0..30_usize,
            moves in prop::collection::vec((0..4_u8, 0..9_u8), 1..20),
        ) {
            let store = MemoryState::new();
            let mut model: BTreeMap<Vec<u8>, Vec<u8>> = BTreeMap::new();
            let mut batch = Batch::default();
            for (number, (key, is_put, value)) in writes.iter().enumerate() {
                if number == flushed {
                    store.write(&std::mem::take(&mut batch)).unwrap();
                }
                let key = vec![*key];
                let value = vec![*value];
                match is_put {
                    true => {
                        batch.put(Family::Meta, key.clone(), value.clone());
                        model.insert(key, value);
                    }
                    false => {
                        batch.delete(Family::Meta, key.clone());
                        model.remove(&key);
                    }
                }
            }
            let view = store.latest();
            let transaction = Overlay::new(&view, &mut batch);
            let range = KeyRange { family: Family::Meta, start: vec![2], end: vec![6] };
            let rows: Vec<_> = range.rows(&transaction).map(Result::unwrap).collect();
            let expected = model.range(vec![2]..vec![6]);
            let expected = expected.map(|(key, value)| (key.clone(), Bytes::from(value.clone())));
            prop_assert_eq!(rows, expected.collect::<Vec<_>>());

            let mut cursor = transaction.cursor(Family::Meta);
            let mut at: Option<Vec<u8>> = None;
            for (step, key) in moves {
                let bound = vec![key];
                let first = |from| model.range((from, Bound::Unbounded)).next();
                let last = |to| model.range((Bound::Unbounded, to)).next_back();
                let expected = match (step, &at) {
                    (0, _) => {
                        cursor.seek(&bound);
                        first(Bound::Included(bound))
                    }
                    (1, _) => {
                        cursor.seek_for_prev(&bound);
                        last(Bound::Included(bound))
                    }
                    (2, Some(at)) => {
                        cursor.next();
                        first(Bound::Excluded(at.clone()))
                    }
                    (_, Some(at)) => {
                        cursor.prev();
                        last(Bound::Excluded(at.clone()))
                    }
                    (_, None) => None,
                };
                let entry = expected.map(|(key, value)| (key.as_slice(), value.as_slice()));
                prop_assert_eq!(cursor.entry(), entry);
                at = expected.map(|(key, _)| key.clone());
            }
        }
    }
}
