//! Keeps large values apart from the rows of their records.
//!
//! The family `Records` then has only the head of such a row (see `codec/versions.rs`), so that
//! lookups, listings, garbage collection and compactions do not move the value. The whole row lies
//! under the same key in the family of the values, which RocksDB stores in blob files. Readers of
//! the state see whole rows, unless they ask for heads.
//!
//! | part of a detached row | bytes |
//! |---|---|
//! | a marker, which is the format of no row | 1 |
//! | the length of the whole row | 4, little-endian |
//! | its length among the values; if that is less, zstd has compressed it | 4, little-endian |
//! | its head | the rest |

use std::borrow::Cow;
use std::cell::{Cell, OnceCell, RefCell};

use bytes::Bytes;
use ratoon_model::codec::versions::{detachable_head, looks_random};
use ratoon_model::kv::{Cursor, KvError, RowHead};
use ratoon_model::limits::{KIB, STORED_ROW_BYTES_MAX};

use super::options::ZSTD_LEVEL;

const MARKER: u8 = 0xff;
/// A scan reads this much of values that it does not need, rather than look up the next one.
const SKIPPED_BYTES_MAX: usize = 2 * KIB;

/// What the family `Records` has of a row whose value lies apart.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Detached<'a> {
    pub row_bytes: usize,
    pub stored_bytes: usize,
    head: &'a [u8],
}

/// Splits a large row into what the family `Records` gets, and what the family of the values gets.
pub fn detach(row: &[u8]) -> Option<(Vec<u8>, Cow<'_, [u8]>)> {
    let head = detachable_head(row)?;

    // Compressing it here, and not in RocksDB, spares each collection of garbage that work.
    let mut stored = Cow::Borrowed(row);
    if !looks_random(row)
        && let Ok(compressed) = zstd::bulk::compress(row, ZSTD_LEVEL)
        && compressed.len() < row.len() - row.len() / 8
    {
        stored = Cow::Owned(compressed);
    }

    let row_bytes = u32::try_from(row.len()).ok()?.to_le_bytes();
    let stored_bytes = u32::try_from(stored.len()).ok()?.to_le_bytes();
    Some(([&[MARKER][..], &row_bytes, &stored_bytes, head].concat(), stored))
}

impl<'a> Detached<'a> {
    /// None if the row is whole.
    pub fn parse(row: &'a [u8]) -> Option<Self> {
        let (row_bytes, rest) = row.strip_prefix(&[MARKER])?.split_first_chunk()?;
        let (stored_bytes, head) = rest.split_first_chunk()?;
        let [row_bytes, stored_bytes] =
            [row_bytes, stored_bytes].map(|it| u32::from_le_bytes(*it) as usize);
        Some(Detached { row_bytes, stored_bytes, head })
    }

    /// The whole row, from what the family of the values has. None if that is not this row.
    pub fn attach(&self, stored: &[u8]) -> Option<Bytes> {
        let row = if self.stored_bytes < self.row_bytes {
            zstd::bulk::decompress(stored, self.row_bytes.min(STORED_ROW_BYTES_MAX)).ok()?
        } else {
            stored.to_vec()
        };
        (row.len() == self.row_bytes && row.starts_with(self.head)).then(|| row.into())
    }
}

/// Where a cursor gets the rows of the family of the values.
pub trait ValueSource<'a>: Send + 'a {
    /// Looks up one row.
    fn attach(&self, key: &[u8], detached: Detached<'_>) -> Result<Bytes, KvError>;

    /// A cursor over that family. Each of its moves reads a value.
    fn values(&self) -> Box<dyn Cursor + 'a>;
}

/// A cursor over the family `Records` that loads a detached row when it is first asked for.
pub struct AttachingCursor<'a, Source> {
    stored: Box<dyn Cursor + 'a>,
    source: Source,
    loaded: OnceCell<Result<Bytes, KvError>>,
    /// The detached rows that it has left by `next` since it loaded one. None after other moves.
    passed: Cell<Option<Passed>>,
    /// Follows a scan through the values, which costs much less than a lookup for each.
    values: RefCell<Option<Box<dyn Cursor + 'a>>>,
    /// Whether `values` is at the row that was loaded last.
    is_following: Cell<bool>,
}

#[derive(Clone, Copy, Default)]
struct Passed {
    rows: usize,
    /// The size of those that were not loaded.
    skipped_bytes: usize,
}

impl<'a, Source: ValueSource<'a>> AttachingCursor<'a, Source> {
    pub fn boxed(stored: Box<dyn Cursor + 'a>, source: Source) -> Box<dyn Cursor + 'a> {
        Box::new(AttachingCursor {
            stored,
            source,
            loaded: OnceCell::new(),
            passed: Cell::new(None),
            values: RefCell::new(None),
            is_following: Cell::new(false),
        })
    }

    fn jumping(&mut self) -> &mut (dyn Cursor + 'a) {
        self.loaded.take();
        self.passed.set(None);
        &mut *self.stored
    }

    fn load(&self, key: &[u8], detached: Detached<'_>) -> Result<Bytes, KvError> {
        let passed = self.passed.replace(Some(Passed::default()));
        let was_following = self.is_following.replace(false);
        if let Some(passed) = passed.filter(|passed| passed.skipped_bytes <= SKIPPED_BYTES_MAX) {
            let mut values = self.values.borrow_mut();
            let values = values.get_or_insert_with(|| self.source.values());
            if was_following {
                (0..passed.rows).for_each(|_| values.next());
            } else {
                values.seek(key);
            }

            // After any surprise, the lookup finds the row or the real error.
            if let Some((_, stored)) = values.entry().filter(|(found, _)| *found == key)
                && let Some(row) = detached.attach(stored)
            {
                self.is_following.set(true);
                return Ok(row);
            }
        }
        self.source.attach(key, detached)
    }
}

impl<'a, Source: ValueSource<'a>> Cursor for AttachingCursor<'a, Source> {
    fn seek(&mut self, key: &[u8]) {
        self.jumping().seek(key);
    }

    fn seek_for_prev(&mut self, key: &[u8]) {
        self.jumping().seek_for_prev(key);
    }

    fn next(&mut self) {
        let was_loaded = self.loaded.take().is_some();
        if let Some(passed) = self.passed.get_mut()
            && let Some(left) = self.stored.entry().and_then(|(_, row)| Detached::parse(row))
        {
            passed.rows += 1;
            passed.skipped_bytes += if was_loaded { 0 } else { left.stored_bytes.max(KIB) };
        }
        self.stored.next();
    }

    fn prev(&mut self) {
        self.jumping().prev();
    }

    fn entry(&self) -> Option<(&[u8], &[u8])> {
        let (key, row) = self.stored.entry()?;
        let Some(detached) = Detached::parse(row) else { return Some((key, row)) };
        let loaded = self.loaded.get_or_init(|| self.load(key, detached));
        Some((key, loaded.as_ref().ok()?))
    }

    fn status(&self) -> Result<(), KvError> {
        match self.loaded.get() {
            Some(Err(error)) => Err(error.clone()),
            _ => self.stored.status(),
        }
    }

    fn head(&self) -> Option<RowHead<'_>> {
        let (key, row) = self.stored.entry()?;
        Some(match Detached::parse(row) {
            Some(Detached { row_bytes, head, .. }) => RowHead { key, bytes: head, row_bytes },
            None => RowHead::whole(key, row),
        })
    }

    fn key(&self) -> Option<&[u8]> {
        self.stored.key()
    }
}
