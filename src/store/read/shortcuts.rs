//! Lets the scans of clients jump over long runs of deleted, expired and hidden rows.
//!
//! Such rows stay for the history, and a queue has all of them in front of its head. So the scan
//! that passes a run leaves its bounds in the node's `EmptyRanges`, and later scans seek past it.
//! Only a put can end the emptiness of a range, and every put is in the change log. A scan therefore
//! first reads the changes since the range was last checked, on behalf of all ranges of its layer.
//! Each row and each change is passed about once, however often clients scan.

use std::ops::Bound;

use bytes::Bytes;
use ratoon_model::empty_ranges::{EmptyRange, EmptyRanges};
use ratoon_model::kv::View;
use ratoon_model::types::{Index, KeyBounds, LayerId};

use super::covers::{Segment, is_indexed};
use super::merge_iterator::{Keys, MergeIterator, Next, Position, ScanBudget, Values};
use super::read_view::ReadView;
use crate::catalog;
use crate::change_log::changes_from;
use crate::error::StateError;
use crate::stored::{Change, RunningTime};

/// The check of a range may read as many changes as the range has rows, within these limits.
const CHECKED_CHANGES_MIN: usize = 4_096;
const CHECKED_CHANGES_MAX: usize = 250_000;
/// A range gets a deadline for each step of the time of day. Beyond this many, it is learnt again
/// from the rows that still exist.
const DEADLINES_MAX: usize = 256;

/// The next possible key after `key`.
pub fn successor(key: &[u8]) -> Bytes {
    [key, &[0]].concat().into()
}

/// A `MergeIterator` that uses and extends what the node knows about empty ranges.
pub struct ShortcutScan<'a> {
    records: MergeIterator<'a>,
    budget: ScanBudget,
    shortcuts: Option<Shortcuts<'a>>,
}

struct Shortcuts<'a> {
    view: &'a dyn View,
    read_view: &'a ReadView,
    known: &'a EmptyRanges,
    layer: LayerId,
    index: Index,
    /// The keys that are left. A jump narrows them.
    keys: Keys,
    backward: bool,
    /// The bounds of the whole scan.
    start: Bytes,
    end: Option<Bytes>,
    /// The key of the last record.
    last_key: Option<Bytes>,
    /// What the jumps since that record have skipped.
    skipped: EmptyRange,
    /// Whether range deletions are still worth trying as empty ranges.
    tries_deletions: bool,
}

impl<'a> ShortcutScan<'a> {
    pub fn new(
        view: &'a dyn View,
        read_view: &'a ReadView,
        keys: Keys,
        backward: bool,
        budget: ScanBudget,
    ) -> Result<Self, StateError> {
        // Jump before the first seek, which would pass the rows that were collected but not yet compacted.
        let mut shortcuts = Shortcuts::new(view, read_view, &keys, backward);
        if let Some(shortcuts) = &mut shortcuts {
            let edge = if backward { shortcuts.end.clone() } else { Some(shortcuts.start.clone()) };
            shortcuts.jump_from(edge)?;
        }

        let keys = shortcuts.as_ref().map_or(&keys, |shortcuts| &shortcuts.keys);
        let records = MergeIterator::new(view, read_view, keys, backward, budget)?;
        Ok(ShortcutScan { records, budget, shortcuts })
    }

    pub fn next(&mut self, values: Values) -> Result<Next<'_>, StateError> {
        let ShortcutScan { records, budget, shortcuts } = self;
        records.values = values;
        let Some(shortcuts) = shortcuts else { return records.next() };

        // Pause after every few rows without a record, and look for a shortcut.
        let rows_before = records.spent.rows;
        let mut is_long = false;
        let position = loop {
            records.budget.rows = budget.rows.min(records.spent.rows + shortcuts.known.rows_min);
            let position = records.step()?;
            let Position::Paused = position else { break position };

            is_long = true;
            if budget.minus(records.spent).is_spent() {
                break position;
            }
            if shortcuts.jump_at(records.current_key()?)? {
                records.restart(&shortcuts.keys)?;
            }
        };

        // The run ends here.
        let mut run = std::mem::take(&mut shortcuts.skipped);
        let expired = std::mem::take(&mut records.expired);
        run.rows += records.spent.rows - rows_before;
        let next = match position {
            Position::Visible(layer) => Next::Record(records.record(layer)?),
            Position::Paused => Next::Paused(records.current_key()?),
            Position::End => Next::End,
        };
        let key = match &next {
            Next::Record(record) => Some(record.key.clone()),
            Next::Paused(key) => Some(key.clone()),
            Next::End => None,
        };
        if is_long {
            expired.0.into_iter().for_each(|deadline| run.deadlines.add(deadline));
            shortcuts.remember(run, key.as_ref());
        }
        shortcuts.last_key = key;
        Ok(next)
    }
}

impl<'a> Shortcuts<'a> {
    fn new(
        view: &'a dyn View,
        read_view: &'a ReadView,
        keys: &Keys,
        backward: bool,
    ) -> Option<Self> {
        // While a merge stages rows, changes appear under an earlier version. And what a clone shows
        // of the time before its creation is not what the readers of its source see.
        let own = read_view.layers.first()?;
        if own.hidden.is_some() || own.shift != RunningTime::default() {
            return None;
        }

        let ends = [keys.end.clone(), KeyBounds::of_prefix(keys.prefix.clone()).end];
        Some(Shortcuts {
            view,
            read_view,
            known: view.empty_ranges()?,
            layer: own.layer,
            index: own.max_version,
            keys: keys.clone(),
            backward,
            start: (&keys.prefix).max(&keys.start).clone(),
            end: ends.into_iter().filter(|end| !end.is_empty()).min(),
            last_key: None,
            skipped: EmptyRange::default(),
            tries_deletions: own.ranges,
        })
    }

    /// Jumps over the range that contains the next key of the scan. Returns whether there is one.
    fn jump_at(&mut self, key: Bytes) -> Result<bool, StateError> {
        let edge = if self.backward { successor(&key) } else { key.clone() };
        if self.jump_from(Some(edge))? {
            return Ok(true);
        }
        let Some(deleted) = self.deleted_range(&key)? else { return Ok(false) };
        self.skip(&deleted);
        Ok(true)
    }

    /// Jumps over the range that continues from an edge of the keys that are left: their start, or
    /// their exclusive end in a backward scan.
    fn jump_from(&mut self, edge: Option<Bytes>) -> Result<bool, StateError> {
        let find = || match &edge {
            Some(start) if !self.backward => self
                .known
                .last_before(self.layer, Bound::Included(start))
                .filter(|it| it.ends_after(start)),
            Some(end) => {
                let last = self.known.last_before(self.layer, Bound::Excluded(end));
                last.filter(|it| it.end.as_ref().is_none_or(|own| own >= end))
            }
            None => {
                self.known.last_before(self.layer, Bound::Unbounded).filter(|it| it.end.is_none())
            }
        };
        let Some(mut range) = find().filter(|range| self.applies(range)) else { return Ok(false) };

        // Bring it up to date, which may split it.
        if range.checked_to < self.index {
            let Some(puts) = self.puts_since(&range)? else {
                self.known.forget(self.layer, &range);
                return Ok(false);
            };
            self.known.advance(self.layer, range.checked_to, self.index, &puts);
            match find().filter(|range| self.applies(range) && range.checked_to >= self.index) {
                Some(piece) => range = piece,
                None => return Ok(false),
            }
        }
        self.skip(&range);
        Ok(true)
    }

    /// Whether a range is empty for this reader, unless it has got records since its last check.
    fn applies(&self, range: &EmptyRange) -> bool {
        range.since <= self.index
            && range.deadlines.0.iter().all(|it| self.read_view.has_expired(*it))
    }

    /// What is still empty around a key of the range deletion over it.
    fn deleted_range(&mut self, key: &[u8]) -> Result<Option<EmptyRange>, StateError> {
        if !self.tries_deletions || !is_indexed(self.view, self.layer)? {
            return Ok(None);
        }
        let Segment { start, end, cover } = Segment::at(self.view, self.layer, key)?;
        let Some(cover) = cover.filter(|cover| cover.newest <= self.index) else { return Ok(None) };

        // One attempt for each scan bounds the changes that it reads in vain.
        self.tries_deletions = false;
        let deleted = EmptyRange { start, end, checked_to: cover.newest, ..EmptyRange::default() };
        let pieces =
            self.puts_since(&deleted)?.map_or_else(Vec::new, |puts| deleted.without(&puts));
        Ok(pieces.into_iter().find(|piece| piece.contains(key)))
    }

    /// The sorted keys of the layer's puts since the last check of a range. None if the change log
    /// lacks some, or if it would be quicker to pass the rows of the range.
    fn puts_since(&self, range: &EmptyRange) -> Result<Option<Vec<Bytes>>, StateError> {
        if catalog::layer(self.view, self.layer)?.changes.trimmed_to > range.checked_to {
            return Ok(None);
        }
        let mut puts = Vec::new();
        let changes = changes_from(self.view, self.layer, range.checked_to + 1, Bytes::new());
        for (count, changed) in changes.enumerate() {
            let changed = changed?;
            if changed.version > self.index {
                break;
            }
            if count >= range.rows.clamp(CHECKED_CHANGES_MIN, CHECKED_CHANGES_MAX) {
                return Ok(None);
            }
            puts.extend((changed.change == Change::Put).then_some(changed.key));
        }
        puts.sort_unstable();
        puts.dedup();
        Ok(Some(puts))
    }

    fn skip(&mut self, range: &EmptyRange) {
        self.skipped.absorb(range);
        let beyond = if self.backward {
            Some(&range.start).filter(|it| !it.is_empty())
        } else {
            range.end.as_ref()
        };
        match beyond {
            Some(key) if self.backward => self.keys.end = key.clone(),
            Some(key) => self.keys.start = key.clone(),
            None => self.keys = Keys::NONE,
        }
    }

    /// Remembers the run from the last record to `next`; None: to the end of the scan.
    fn remember(&self, run: EmptyRange, next: Option<&Bytes>) {
        let last = self.last_key.as_ref();
        let (below, above) = if self.backward { (next, last) } else { (last, next) };
        let start = below.map_or_else(|| self.start.clone(), |key| successor(key));
        let end = above.or(self.end.as_ref()).cloned();
        let range = EmptyRange { start, end, since: self.index, checked_to: self.index, ..run };

        if range.deadlines.0.len() > DEADLINES_MAX {
            self.known.forget(self.layer, &range);
        } else if range.ends_after(&range.start) {
            self.known.remember(self.layer, range);
        }
    }
}
