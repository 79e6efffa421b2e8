//! An in-memory fake of the state database: a crash restores the state of the last flush.
//!
//! `flush_some` flushes a prefix of the writes, as RocksDB does on its own. The fake panics if a
//! `SingleDelete` removes a key that was put more than once. RocksDB would not report this mistake,
//! but might resurrect old data later.

use std::sync::{Arc, Mutex, MutexGuard, OnceLock};

use bytes::Bytes;

use super::Fuse;
use super::map::{Entry, Map};
use crate::codec::versions::detachable_head;
use crate::empty_ranges::EmptyRanges;
use crate::kv::{
    Batch, Cursor, Deletion, Family, FamilyWrites, KvError, RowHead, StoreFault, View,
};
use crate::storage::StateStorage;

/// With more unflushed batches, the oldest are flushed automatically, because real memtables are
/// limited too.
const UNFLUSHED_BATCHES_MAX: usize = 1024;

/// An in-memory state database. Clones share the state, like clones of `StateDb`.
#[derive(Clone, Default)]
pub struct MemoryState {
    inner: Arc<Mutex<Inner>>,
    fuse: Fuse,
}

#[derive(Clone, Default)]
pub struct MemoryCheckpoint {
    families: Families,
}

/// What a flipped bit does to a row.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Flip {
    /// The bit was flipped on the disk, so a checksum fails.
    Unreadable,
    /// This bit of the value's last byte is wrong. In this variant and the following ones, the bit
    /// was flipped before the checksum was computed.
    Value(u8),
    Key(u8),
    Lost,
}

/// The first failed read since the last crash.
type FirstError = Arc<OnceLock<KvError>>;

type Families = [Map; Family::ALL.len()];

#[derive(Default)]
struct Inner {
    /// The content that survives a crash.
    persisted: Families,
    /// The content after each batch since the last flush, oldest first.
    unflushed: Vec<Families>,
    corruption: FirstError,
    empty_ranges: ShortRanges,
}

/// Remembers even the shortest empty ranges, so that small tests use them.
#[derive(Clone)]
struct ShortRanges(Arc<EmptyRanges>);

impl Default for ShortRanges {
    fn default() -> Self {
        ShortRanges(Arc::new(EmptyRanges::new(2)))
    }
}

impl Inner {
    fn newest(&self) -> &Families {
        self.unflushed.last().unwrap_or(&self.persisted)
    }

    fn flush_batches(&mut self, count: usize) {
        if let Some(last) = self.unflushed.drain(..count).next_back() {
            self.persisted = last;
        }
    }
}

impl MemoryState {
    pub fn new() -> Self {
        MemoryState::default()
    }

    /// An independent state with what would survive a crash now.
    pub(super) fn durable_copy(&self, fuse: Fuse) -> Self {
        let inner = Inner { persisted: self.lock().persisted.clone(), ..Inner::default() };
        MemoryState { inner: Arc::new(Mutex::new(inner)), fuse }
    }

    /// A durable state with the content of the checkpoint.
    pub fn from_checkpoint(checkpoint: &MemoryCheckpoint) -> Self {
        let inner = Inner { persisted: checkpoint.families.clone(), ..Inner::default() };
        MemoryState { inner: Arc::new(Mutex::new(inner)), fuse: Fuse::default() }
    }

    /// The same state, on a disk with this fuse.
    pub(super) fn with_fuse(&self, fuse: Fuse) -> Self {
        MemoryState { inner: self.inner.clone(), fuse }
    }

    /// Flushes a number of the oldest batches chosen by the seed, possibly none or all.
    pub fn flush_some(&self, seed: u64) {
        let mut inner = self.lock();
        let choices = inner.unflushed.len() as u64 + 1;
        inner.flush_batches((mix(seed) % choices) as usize);
    }

    /// Drops everything that is not flushed. Existing views do not change.
    pub fn crash(&self) {
        let mut inner = self.lock();
        inner.unflushed = Default::default();
        inner.corruption = Default::default();
        inner.empty_ranges = Default::default();
    }

    /// Flushes the state, and corrupts a row until it is written again. Existing views do not
    /// change.
    pub fn flip(&self, family: Family, key: &[u8], flip: Flip) {
        let mut inner = self.lock();
        let all = inner.unflushed.len();
        inner.flush_batches(all);
        let map = &mut inner.persisted[position(family)];
        let Some(entry) = map.get(key).cloned() else { return };
        let flipped = |bytes: &[u8], bit: u8| {
            let mut bytes = bytes.to_vec();
            bytes.iter_mut().rev().take(1).for_each(|last| *last ^= 1 << bit);
            bytes.into()
        };
        map.remove(key);
        // The row may now be put once more than its writer knows.
        let entry = Entry { puts: 0, ..entry };
        match flip {
            Flip::Unreadable => map.set(Entry { is_unreadable: true, ..entry }),
            Flip::Value(bit) => map.set(Entry { value: flipped(&entry.value, bit), ..entry }),
            Flip::Key(bit) => map.set(Entry { key: flipped(key, bit), ..entry }),
            Flip::Lost => {}
        }
    }

    /// A view whose failed reads the node does not learn of.
    pub fn inspect(&self) -> Arc<dyn View> {
        MemoryCheckpoint { families: self.lock().newest().clone() }.view()
    }

    /// Flushes the state and returns its content, like a real checkpoint.
    pub fn checkpoint(&self) -> Result<MemoryCheckpoint, KvError> {
        self.flush()?;
        Ok(MemoryCheckpoint { families: self.lock().newest().clone() })
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().expect("a panic in the fake ends the simulation")
    }
}

impl StateStorage for MemoryState {
    fn view(&self) -> Arc<dyn View> {
        let inner = self.lock();
        Arc::new(MemoryView {
            families: inner.newest().clone(),
            corruption: inner.corruption.clone(),
            empty_ranges: Some(inner.empty_ranges.clone()),
        })
    }

    fn latest(&self) -> impl View + use<> {
        LatestMemoryView { state: self.clone() }
    }

    fn write(&self, batch: &Batch) -> Result<(), KvError> {
        if batch.is_empty() {
            return Ok(());
        }
        self.fuse.operate()?;
        let mut inner = self.lock();
        let mut families = inner.newest().clone();
        for (family, map) in Family::ALL.into_iter().zip(&mut families) {
            apply(map, family, batch.family(family));
        }
        inner.unflushed.push(families);
        if inner.unflushed.len() > UNFLUSHED_BATCHES_MAX {
            inner.flush_batches(UNFLUSHED_BATCHES_MAX / 2);
        }
        Ok(())
    }

    fn flush(&self) -> Result<(), KvError> {
        self.fuse.operate()?;
        let mut inner = self.lock();
        let all = inner.unflushed.len();
        inner.flush_batches(all);
        Ok(())
    }

    fn get_persisted(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>, KvError> {
        let inner = self.lock();
        get(&inner.persisted, family, key, &inner.corruption)
    }

    fn has_unflushed_deletions(&self) -> Result<bool, KvError> {
        Ok(!self.lock().unflushed.is_empty())
    }

    fn corruption(&self) -> Option<KvError> {
        self.lock().corruption.get().cloned()
    }

    fn approximate_bytes(&self) -> Result<u64, KvError> {
        Ok(self.lock().newest().iter().map(Map::bytes).sum())
    }
}

impl MemoryCheckpoint {
    pub fn view(&self) -> Arc<dyn View> {
        Arc::new(MemoryView {
            families: self.families.clone(),
            corruption: Arc::default(),
            empty_ranges: None,
        })
    }
}

fn apply(map: &mut Map, family: Family, writes: &FamilyWrites) {
    for (key, deletion) in &writes.deletions {
        let puts = map.get(key).map_or(1, |entry| entry.puts);
        assert!(
            *deletion == Deletion::Any || puts <= 1,
            "a single delete of {family:?} {key:?}, which was put {puts} times"
        );
        map.remove(key);
    }
    writes.puts.iter().for_each(|(key, value)| map.put(key, value));
}

fn get(
    families: &Families,
    family: Family,
    key: &[u8],
    corruption: &FirstError,
) -> Result<Option<Bytes>, KvError> {
    let entry = families[position(family)].get(key);
    verify(entry, corruption).map(|()| entry.map(|entry| entry.value.clone()))
}

fn verify(entry: Option<&Entry>, corruption: &FirstError) -> Result<(), KvError> {
    let error = || KvError {
        attempted: "reading the state".to_owned(),
        cause: "block checksum mismatch".to_owned(),
        fault: StoreFault::Corrupt,
    };
    entry
        .filter(|it| it.is_unreadable)
        .map_or(Ok(()), |_| Err(corruption.get_or_init(error).clone()))
}

fn position(family: Family) -> usize {
    Family::ALL.iter().position(|other| *other == family).expect("ALL contains every family")
}

/// Distributes the seed over all bits (the finalizer of splitmix64).
pub(super) fn mix(seed: u64) -> u64 {
    let mut word = seed.wrapping_add(0x9e37_79b9_7f4a_7c15);
    word = (word ^ (word >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    word = (word ^ (word >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    word ^ (word >> 31)
}

struct MemoryView {
    corruption: FirstError,
    families: Families,
    empty_ranges: Option<ShortRanges>,
}

impl View for MemoryView {
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>, KvError> {
        get(&self.families, family, key, &self.corruption)
    }

    fn cursor<'a>(&'a self, family: Family) -> Box<dyn Cursor + 'a> {
        Box::new(MemoryCursor {
            map: self.families[position(family)].clone(),
            family,
            here: None,
            corruption: self.corruption.clone(),
        })
    }

    fn empty_ranges(&self) -> Option<&EmptyRanges> {
        self.empty_ranges.as_ref().map(|ranges| &*ranges.0)
    }
}

struct LatestMemoryView {
    state: MemoryState,
}

impl View for LatestMemoryView {
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>, KvError> {
        let inner = self.state.lock();
        get(inner.newest(), family, key, &inner.corruption)
    }

    fn cursor<'a>(&'a self, family: Family) -> Box<dyn Cursor + 'a> {
        let inner = self.state.lock();
        let map = inner.newest()[position(family)].clone();
        Box::new(MemoryCursor { map, family, here: None, corruption: inner.corruption.clone() })
    }
}

struct MemoryCursor {
    map: Map,
    family: Family,
    here: Option<Entry>,
    corruption: FirstError,
}

impl Cursor for MemoryCursor {
    fn seek(&mut self, key: &[u8]) {
        self.here = self.map.first_from(key, true).cloned();
    }

    fn seek_for_prev(&mut self, key: &[u8]) {
        self.here = self.map.last_to(key, true).cloned();
    }

    fn next(&mut self) {
        if let Some((key, _)) = self.entry() {
            self.here = self.map.first_from(key, false).cloned();
        }
    }

    fn prev(&mut self) {
        if let Some((key, _)) = self.entry() {
            self.here = self.map.last_to(key, false).cloned();
        }
    }

    fn entry(&self) -> Option<(&[u8], &[u8])> {
        self.here.as_ref().filter(|it| !it.is_unreadable).map(|it| (&it.key[..], &it.value[..]))
    }

    fn status(&self) -> Result<(), KvError> {
        verify(self.here.as_ref(), &self.corruption)
    }

    fn head(&self) -> Option<RowHead<'_>> {
        let (key, row) = self.entry()?;
        let head = if self.family == Family::Records { detachable_head(row) } else { None };
        Some(RowHead { key, bytes: head.unwrap_or(row), row_bytes: row.len() })
    }
}
