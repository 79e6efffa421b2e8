//! Finds the keys in which two read views may differ. It never compares values.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use crate::codec::stored::LayerRef;
use crate::kv::{Family, View};
use crate::limits::DIFF_CHANGES_MAX;
use crate::types::{Index, LayerId};

use super::merge_iterator::ScanBudget;
use super::range_deletions::RangeDeletion;
use super::read_view::ReadView;
use crate::state::error::StateError;
use crate::state::key::{record_key, version_row, versions_of};
use crate::state::{catalog, rows};

pub struct Candidates {
    /// Complete only before `end`.
    pub keys: BTreeSet<Bytes>,
    /// The lowest key at which a budget was spent.
    pub end: Option<Bytes>,
}

impl Candidates {
    /// The candidates from `start` on. Each layer gets the whole budget.
    pub fn find(
        view: &dyn View,
        [one, other]: [&ReadView; 2],
        start: &Bytes,
        budget: ScanBudget,
    ) -> Result<Candidates, StateError> {
        let mut search = Search { view, start, budget, keys: BTreeSet::new(), end: None };
        search.collect(one, other)?;
        Ok(Candidates { keys: search.keys, end: search.end })
    }
}

struct Search<'a> {
    view: &'a dyn View,
    start: &'a Bytes,
    budget: ScanBudget,
    keys: BTreeSet<Bytes>,
    end: Option<Bytes>,
}

impl Search<'_> {
    fn collect(&mut self, one: &ReadView, other: &ReadView) -> Result<(), StateError> {
        let mut layers: BTreeMap<LayerId, [Option<&LayerRef>; 2]> = BTreeMap::new();
        for (side, read_view) in [one, other].into_iter().enumerate() {
            for layer in read_view.layers.iter() {
                layers.entry(layer.layer).or_default()[side] = Some(layer);
            }
        }
        let mut deleted = Vec::new();
        for (&id, sides) in &layers {
            let layer = catalog::layer(self.view, id)?;
            // Only one of the views sees the versions after `low` up to `high`.
            let [first, second] = sides.map(|side| side.map_or(0, |side| side.max_version));
            let (low, high) = (first.min(second), first.max(second));
            if layer.stored.ranges > 0 {
                let ranges = RangeDeletion::all(self.view, id)?.into_iter();
                let ranges = ranges.filter(|range| low < range.index && range.index <= high);
                deleted.extend(ranges.map(|range| (range.start, range.end)));
            }
            let [one_shift, other_shift] = sides.map(|side| side.map(|side| side.shift));
            let everything = [(Bytes::new(), None)];
            if layer.stored.has_expiry && (one.time != other.time || one_shift != other_shift) {
                // Any record may have expired in only one of the views.
                self.scan(id, &everything, 0, high)?;
            } else if low < high {
                let has_changes =
                    low > 0 && low >= layer.stored.first_write.max(layer.changes.trimmed_to);
                let is_listed = has_changes && self.add_changes(id, low, high)?;
                if !is_listed {
                    self.scan(id, &everything, low, high)?;
                }
            }
        }
        // A range deletion may hide keys of every layer.
        deleted.sort();
        layers.keys().try_for_each(|id| self.scan(*id, &deleted, 0, Index::MAX))
    }

    /// Adds the keys written after `low` up to `high`. False if there are too many.
    fn add_changes(&mut self, id: LayerId, low: Index, high: Index) -> Result<bool, StateError> {
        let mut keys = Vec::new();
        for row in rows::changes_from(id, low + 1, Bytes::new()).rows(self.view) {
            match row? {
                ((version, _), _) if version > high => break,
                _ if keys.len() >= DIFF_CHANGES_MAX.min(4 * self.budget.rows) => return Ok(false),
                ((_, key), _) => keys.push(key),
            }
        }
        self.keys.extend(keys.into_iter().filter(|key| !key.is_empty() && key >= self.start));
        Ok(true)
    }

    /// Adds the keys in `ranges`, which are sorted, that have a version after `low` up to `high`.
    fn scan(
        &mut self,
        id: LayerId,
        ranges: &[(Bytes, Option<Bytes>)],
        low: Index,
        high: Index,
    ) -> Result<(), StateError> {
        let mut left = self.budget;
        let mut from = self.start.clone();
        for (start, end) in ranges {
            let mut cursor = self.view.cursor(Family::Records);
            cursor.seek(&versions_of(id, start.max(&from)));
            let mut previous = None;
            while let Some((row, value)) =
                cursor.entry().filter(|(row, _)| row.starts_with(&id.to_be_bytes()))
            {
                let (key, version) = record_key(row)?;
                if end.iter().chain(&self.end).any(|end| key >= *end) {
                    break;
                }
                let is_repeated = previous.as_ref() == Some(&key);
                if !is_repeated && (left.rows == 0 || left.bytes == 0) {
                    self.end = Some(key);
                    return Ok(());
                }
                left = left.minus(ScanBudget { rows: 1, bytes: (row.len() + value.len()) as u64 });
                if low < version && version <= high {
                    self.keys.insert(key.clone());
                }
                // A key may have many versions, and only the newest up to `high` matters.
                if version > high {
                    cursor.seek(&version_row(&versions_of(id, &key), high));
                } else if is_repeated {
                    cursor.seek(&version_row(&versions_of(id, &key), 0));
                } else {
                    cursor.next();
                }
                previous = Some(key);
            }
            cursor.status()?;
            let Some(end) = end else { break };
            from = from.max(end.clone());
        }
        Ok(())
    }
}
