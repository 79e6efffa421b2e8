//! Iterates over the records of a read view in key order, forward or backward, by a k-way merge of
//! its layers: the nearest layer with a version of a key determines its value.
//!
//! For each layer and key, only the newest version up to the layer's maximum is relevant. The
//! iterator steps over a few other versions one by one, and skips more with a seek. It pauses when
//! its budget is spent, so that a long range of deleted records costs several pages instead of one
//! long call.

use std::cmp::Ordering;

use bytes::Bytes;
use ratoon_api::files::{FILE_TYPE, File};
use ratoon_model::empty_ranges::Deadlines;
use ratoon_model::kv::{Cursor, Family, RowHead, VERSION_BYTES, View};
use ratoon_model::limits::{GARBAGE_STEP_BYTES_MAX, GARBAGE_STEP_ROWS_MAX, VERSION_STEPS_MAX};
use ratoon_model::types::{Index, LayerId, RunningTime};

use super::range_deletions::RangeDeletions;
use super::read_view::ReadView;
use crate::error::StateError;
use crate::key::{
    after_prefix, keys_with_prefix, record_key, split_version, version_row, versions_of,
};
use crate::stored::{self, IncrementId, LayerRef, StoredValue, VersionHead};
use crate::visibility::{Publications, Published};

/// Length of the layer id at the beginning of a row's key.
const LAYER_BYTES: usize = 8;

/// A number of rows and bytes: the limit of a scan, or what it has read.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ScanBudget {
    /// The number of rows, including skipped rows.
    pub rows: usize,
    pub bytes: u64,
}

impl ScanBudget {
    pub const UNLIMITED: ScanBudget = ScanBudget { rows: usize::MAX, bytes: u64::MAX };

    pub fn add(&mut self, row: &[u8], value: &[u8]) {
        self.rows += 1;
        self.bytes += (row.len() + value.len()) as u64;
    }

    fn add_row(&mut self, row: RowHead<'_>, values: Values) {
        let bytes = if values == Values::All { row.row_bytes } else { row.bytes.len() };
        self.rows += 1;
        self.bytes += (row.key.len() + bytes) as u64;
    }

    /// The budget of one log entry of background work. `rows` of 0 asks for the maximum.
    pub fn of_step(rows: u32) -> ScanBudget {
        let rows = if rows == 0 { usize::MAX } else { rows as usize };
        ScanBudget { rows: rows.min(GARBAGE_STEP_ROWS_MAX), bytes: GARBAGE_STEP_BYTES_MAX }
    }

    pub fn minus_bytes(self, bytes: u64) -> ScanBudget {
        self.minus(ScanBudget { rows: 0, bytes })
    }

    pub fn is_spent(self) -> bool {
        self.rows == 0 || self.bytes == 0
    }

    pub fn minus(self, spent: ScanBudget) -> ScanBudget {
        ScanBudget {
            rows: self.rows.saturating_sub(spent.rows),
            bytes: self.bytes.saturating_sub(spent.bytes),
        }
    }
}

#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Keys {
    pub prefix: Bytes,
    /// The inclusive start; empty: no lower bound.
    pub start: Bytes,
    /// The exclusive end; empty: no upper bound.
    pub end: Bytes,
}

impl Keys {
    pub const NONE: Keys = Keys {
        prefix: Bytes::new(),
        start: Bytes::from_static(&[0]),
        end: Bytes::from_static(&[0]),
    };

    /// Start and end of their rows in one layer.
    fn rows(&self, layer: LayerId) -> (Vec<u8>, Vec<u8>) {
        let mut start = keys_with_prefix(layer, &self.prefix);
        let mut end = after_prefix(&start);
        if !self.start.is_empty() {
            start = start.max(versions_of(layer, &self.start));
        }
        if !self.end.is_empty() {
            end = end.min(versions_of(layer, &self.end));
        }
        (start, end)
    }

    pub fn contains(&self, key: &[u8]) -> bool {
        key.starts_with(&self.prefix)
            && *key >= *self.start
            && (self.end.is_empty() || *key < *self.end)
    }
}

/// The values that an iterator reads. The records of the others have an empty `value`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Values {
    /// Only with this choice is the spent budget the same on all replicas.
    All,
    OfFiles,
    None,
}

#[derive(PartialEq, Eq, Debug)]
pub struct VisibleRecord<'a> {
    pub key: Bytes,
    /// The version under which the row is stored. Clients see `published.index`.
    pub version: Index,
    pub published: Published,
    /// The expiry, as the read view sees it.
    pub expires: Option<RunningTime>,
    /// MIME type; may be empty.
    pub content_type: &'a str,
    pub value: &'a [u8],
    /// The length of the value, even if that was not read.
    pub value_bytes: usize,
    pub increment: Option<IncrementId>,
}

impl VisibleRecord<'_> {
    pub fn bytes(&self) -> u64 {
        (self.key.len() + self.value_bytes) as u64
    }

    /// Like `bytes`, with the size of a file instead of its value.
    pub fn content_bytes(&self) -> u64 {
        if self.content_type == FILE_TYPE
            && let Ok(file) = File::parse(self.value)
        {
            return self.key.len() as u64 + file.size;
        }
        self.bytes()
    }
}

#[derive(PartialEq, Eq, Debug)]
pub enum Next<'a> {
    Record(VisibleRecord<'a>),
    End,
    /// The budget is spent. To continue, iterate from this key on (backward: up to it, inclusive).
    Paused(Bytes),
}

pub struct MergeIterator<'a> {
    layers: Vec<LayerIterator<'a>>,
    publications: Publications<'a>,
    /// Decides what has expired.
    read_view: ReadView,
    backward: bool,
    /// The layer of the record that was returned last.
    current: Option<usize>,
    pub spent: ScanBudget,
    pub(super) budget: ScanBudget,
    pub values: Values,
    /// The deadlines of the expired records that it has passed.
    pub(super) expired: Deadlines,
    /// The first key that was read, escaped as in rows.
    first_key: Option<Vec<u8>>,
}

#[derive(Clone, Copy)]
pub(super) enum Position {
    /// Positioned on a visible record of this layer.
    Visible(usize),
    End,
    Paused,
}

impl<'a> MergeIterator<'a> {
    pub fn new(
        view: &'a dyn View,
        read_view: &ReadView,
        keys: &Keys,
        backward: bool,
        budget: ScanBudget,
    ) -> Result<Self, StateError> {
        let layers = read_view.layers.iter();
        let layers = layers.map(|layer| LayerIterator::new(view, *layer, keys, backward));
        Ok(MergeIterator {
            layers: layers.collect::<Result<_, StateError>>()?,
            publications: Publications::new(view),
            read_view: read_view.clone(),
            backward,
            current: None,
            spent: ScanBudget::default(),
            budget,
            values: Values::All,
            expired: Deadlines::default(),
            first_key: None,
        })
    }

    /// The cost of the range deletions that it has read, which `spent` does not include.
    pub fn setup_bytes(&self) -> u64 {
        self.layers
            .iter()
            .flat_map(|layer| &layer.deletions)
            .map(|deletions| deletions.cost_bytes)
            .sum()
    }

    /// The next visible record.
    #[allow(clippy::should_implement_trait, reason = "its records borrow from it")]
    pub fn next(&mut self) -> Result<Next<'_>, StateError> {
        match self.step()? {
            Position::End => Ok(Next::End),
            Position::Paused => Ok(Next::Paused(self.current_key()?)),
            Position::Visible(layer) => Ok(Next::Record(self.record(layer)?)),
        }
    }

    /// Like `next`, but only moves. After a pause, it continues if the budget has been raised.
    pub(super) fn step(&mut self) -> Result<Position, StateError> {
        if let Some(current) = self.current.take() {
            self.leave_key(current)?;
        }
        let position = self.advance()?;
        if let Position::Visible(layer) = position {
            self.current = Some(layer);
        }
        Ok(position)
    }

    /// Begins again, with narrower bounds.
    pub(super) fn restart(&mut self, keys: &Keys) -> Result<(), StateError> {
        self.current = None;
        self.layers.iter_mut().try_for_each(|layer| layer.restart(keys, self.backward))
    }

    /// The current version of a layer, which must be a value.
    pub(super) fn record(&mut self, depth: usize) -> Result<VisibleRecord<'_>, StateError> {
        let current = &self.layers[depth];
        let row = current.head()?;
        let (key, version) = record_key(row.key)?;
        let VersionHead { value: Some(head), stamp, increment } = stored::decode_head(row)? else {
            return Err(StateError::corrupt("a value became a tombstone"));
        };
        let expires = current.layer.shifted(head.expires);
        let nearer = self.layers[..depth].iter().map(|nearer| nearer.layer.layer);
        let published = self.publications.of_row(nearer, current.layer.layer, version, stamp)?;

        let content_type = head.content_type;
        let is_wanted_file = self.values == Values::OfFiles && content_type == FILE_TYPE;
        let mut value = &[][..];
        if self.values == Values::All || is_wanted_file {
            value = StoredValue { head, cursor: &*current.cursor }.bytes()?;
        }
        if is_wanted_file {
            self.spent.bytes += (row.row_bytes - row.bytes.len()) as u64;
        }
        let value_bytes = head.length;
        Ok(VisibleRecord {
            key,
            version,
            published,
            expires,
            content_type,
            value,
            value_bytes,
            increment,
        })
    }

    /// Moves to the first visible record at or after the current key.
    ///
    /// Only the layer with the next key reads rows, so every row read is progress. The iterator
    /// never pauses on its first key, however small its budget: otherwise a caller that resumes
    /// where it paused would never finish.
    fn advance(&mut self) -> Result<Position, StateError> {
        loop {
            for layer in &mut self.layers {
                layer.check_end()?;
            }
            let Some(next) = self.layer_of_next_key() else { return Ok(Position::End) };
            let layer = &self.layers[next];
            if layer.is_positioned {
                if self.is_visible(next)? {
                    return Ok(Position::Visible(next));
                }
                self.leave_key(next)?;
                continue;
            }
            let is_spent =
                self.spent.rows >= self.budget.rows || self.spent.bytes >= self.budget.bytes;
            match &self.first_key {
                Some(first) if is_spent && layer.key() != Some(first.as_slice()) => {
                    return Ok(Position::Paused);
                }
                Some(_) => {}
                None => self.first_key = layer.key().map(<[u8]>::to_vec),
            }
            self.layers[next].read_row(self.backward, self.values, &mut self.spent)?;
        }
    }

    /// Whether the layer's current version is a live value, and neither a newer range deletion of
    /// this layer nor any of a nearer layer covers its key.
    fn is_visible(&mut self, depth: usize) -> Result<bool, StateError> {
        let layer = &self.layers[depth];
        let row = layer.head()?;
        let Some(value) = stored::decode_head(row)?.value else { return Ok(false) };
        if let Some(deadline) = layer.layer.shifted(value.expires)
            && self.read_view.has_expired(deadline)
        {
            self.expired.add(deadline);
            return Ok(false);
        }
        if self.layers[..=depth].iter().all(|layer| layer.deletions.is_none()) {
            return Ok(true);
        }

        // A range deletion in a nearer layer hides every version of this one.
        let (key, version) = record_key(row.key)?;
        for nearer in &mut self.layers[..depth] {
            if nearer.deleted_at(&key)?.is_some() {
                return Ok(false);
            }
        }
        Ok(self.layers[depth].deleted_at(&key)?.is_none_or(|index| index <= version))
    }

    /// The layer with the next key; if there are several, the nearest.
    fn layer_of_next_key(&self) -> Option<usize> {
        let mut best: Option<(usize, &[u8])> = None;
        for (depth, layer) in self.layers.iter().enumerate() {
            let Some(key) = layer.key() else { continue };
            let order = best.map_or(Ordering::Less, |(_, known)| key.cmp(known));
            let is_before =
                if self.backward { best.is_none() || order.is_gt() } else { order.is_lt() };
            if is_before {
                best = Some((depth, key));
            }
        }
        best.map(|(depth, _)| depth)
    }

    /// Moves every layer past the current key of `layer`.
    fn leave_key(&mut self, layer: usize) -> Result<(), StateError> {
        let (before, rest) = self.layers.split_at_mut(layer);
        let Some((current, after)) = rest.split_first_mut() else { return Ok(()) };
        for other in before.iter_mut().chain(after) {
            if other.key().is_some() && other.key() == current.key() {
                other.leave_key(self.backward, self.values, &mut self.spent)?;
            }
        }
        current.leave_key(self.backward, self.values, &mut self.spent)
    }

    /// The key of the current record, or the one at which the iterator has paused.
    pub(super) fn current_key(&self) -> Result<Bytes, StateError> {
        let rows = self.layers.iter().filter_map(LayerIterator::row);
        let keys = rows.map(|row| record_key(row).map(|(key, _)| key));
        let keys = keys.collect::<Result<Vec<_>, _>>()?.into_iter();
        let next = if self.backward { keys.max() } else { keys.min() };
        next.ok_or_else(|| StateError::corrupt("an iterator paused at its end"))
    }
}

/// Iterates over the keys of one layer. For each key it stops at the newest version that readers of
/// the layer see, tombstones included.
struct LayerIterator<'a> {
    cursor: Box<dyn Cursor + 'a>,
    layer: LayerRef,
    /// None if the readers of the layer see no range deletion.
    deletions: Option<RangeDeletions<'a>>,
    start: Vec<u8>,
    /// Row after the last.
    end: Vec<u8>,
    /// Whether the cursor is on the relevant version of a key, or past the end.
    is_positioned: bool,
    /// The prefix of the current record's rows; a field to reuse its memory.
    versions: Vec<u8>,
}

impl<'a> LayerIterator<'a> {
    fn new(
        view: &'a dyn View,
        layer: LayerRef,
        keys: &Keys,
        backward: bool,
    ) -> Result<Self, StateError> {
        let cursor = if backward {
            view.cursor(Family::Records)
        } else {
            view.cursor_before(Family::Records, &keys.rows(layer.layer).1)
        };
        let mut iterator = LayerIterator {
            cursor,
            layer,
            deletions: layer.ranges.then(|| RangeDeletions::of(view, layer.layer)).transpose()?,
            start: Vec::new(),
            end: Vec::new(),
            is_positioned: false,
            versions: Vec::new(),
        };
        iterator.restart(keys, backward)?;
        Ok(iterator)
    }

    fn restart(&mut self, keys: &Keys, backward: bool) -> Result<(), StateError> {
        (self.start, self.end) = keys.rows(self.layer.layer);
        self.is_positioned = false;
        if self.start >= self.end {
            return Ok(());
        }
        if backward {
            // No row equals `end`, which has no version.
            self.cursor.seek_for_prev(&self.end);
        } else {
            self.cursor.seek(&self.start);
        }
        Ok(self.cursor.status()?)
    }

    /// The newest range deletion over a key that readers of the layer see.
    fn deleted_at(&mut self, key: &[u8]) -> Result<Option<Index>, StateError> {
        let Some(deletions) = &mut self.deletions else { return Ok(None) };
        deletions.over(key, self.layer.max_version)
    }

    /// The current row, if it is within bounds.
    fn row(&self) -> Option<&[u8]> {
        let row = self.cursor.key()?;
        (row >= self.start.as_slice() && row < self.end.as_slice()).then_some(row)
    }

    /// The escaped key of the current row; it sorts like the key itself.
    fn key(&self) -> Option<&[u8]> {
        let row = self.row()?;
        row.get(LAYER_BYTES..row.len().checked_sub(VERSION_BYTES)?)
    }

    fn head(&self) -> Result<RowHead<'_>, StateError> {
        self.cursor.head().ok_or_else(|| StateError::corrupt("a cursor lost its row"))
    }

    fn check_end(&mut self) -> Result<(), StateError> {
        if !self.is_positioned && self.row().is_none() {
            self.cursor.status()?;
            self.is_positioned = true;
        }
        Ok(())
    }

    /// Reads the current row: stops if it is the relevant version of its key, or moves towards that
    /// version.
    fn read_row(
        &mut self,
        backward: bool,
        values: Values,
        spent: &mut ScanBudget,
    ) -> Result<(), StateError> {
        let row = self.head()?;
        let (_, version) = split_version(row.key)?;
        spent.add_row(row, values);
        if backward {
            self.seek_newest_version()
        } else if version > self.layer.max_version {
            self.skip_newer_versions(values, spent)
        } else if Some(version) == self.layer.hidden {
            self.cursor.next();
            Ok(())
        } else {
            self.is_positioned = true;
            Ok(())
        }
    }

    /// Moves from any version of a key to its relevant one, or to the previous key.
    fn seek_newest_version(&mut self) -> Result<(), StateError> {
        self.remember_record()?;
        self.cursor.seek(&version_row(&self.versions, self.layer.max_version));
        if let (Some(hidden), Some(row)) = (self.layer.hidden, self.cursor.key())
            && *row == version_row(&self.versions, hidden)
        {
            self.cursor.next();
        }
        match self.cursor.key() {
            Some(row) if row.starts_with(&self.versions) => self.is_positioned = true,
            _ => {
                self.cursor.status()?;
                self.cursor.seek_for_prev(&self.versions);
            }
        }
        Ok(())
    }

    /// Moves past all versions of the current record.
    fn leave_key(
        &mut self,
        backward: bool,
        values: Values,
        spent: &mut ScanBudget,
    ) -> Result<(), StateError> {
        self.is_positioned = false;
        self.remember_record()?;
        if backward {
            self.cursor.seek_for_prev(&self.versions);
        } else if !self.step_over(|_| true, values, spent)? {
            // No entry has index 0, so this is after all versions.
            self.cursor.seek(&version_row(&self.versions, 0));
        }
        Ok(self.cursor.status()?)
    }

    /// Moves past the versions of the current record that are newer than the layer's maximum.
    fn skip_newer_versions(
        &mut self,
        values: Values,
        spent: &mut ScanBudget,
    ) -> Result<(), StateError> {
        self.remember_record()?;
        let max_version = self.layer.max_version;
        if !self.step_over(|version| version > max_version, values, spent)? {
            self.cursor.seek(&version_row(&self.versions, max_version));
        }
        Ok(())
    }

    fn remember_record(&mut self) -> Result<(), StateError> {
        let Some(row) = self.cursor.key() else {
            return Ok(self.cursor.status()?);
        };
        let (versions, _) = split_version(row)?;
        self.versions.clear();
        self.versions.extend_from_slice(versions);
        Ok(())
    }

    /// Steps over versions of the current record; false if there are too many.
    fn step_over(
        &mut self,
        skip: impl Fn(Index) -> bool,
        values: Values,
        spent: &mut ScanBudget,
    ) -> Result<bool, StateError> {
        for _ in 0..VERSION_STEPS_MAX {
            self.cursor.next();
            let Some(row) = self.cursor.head() else {
                self.cursor.status()?;
                return Ok(true);
            };
            let (versions, version) = split_version(row.key)?;
            if versions != self.versions || !skip(version) {
                return Ok(true);
            }
            spent.add_row(row, values);
        }
        Ok(false)
    }
}
