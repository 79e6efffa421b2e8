//! Finds the keys in which two *read views* may differ, without reading all records. It never
//! compares values; `diff.rs` does that for these *candidates*.
//!
//! A read view is the content of a collection at one revision. It is a stack of *layers* of
//! records, and sees each layer up to a highest *version*: the log index of a write. A key is a
//! candidate if:
//!
//! - only one view sees one of its versions;
//! - a range deletion that only one view sees covers it; or
//! - it may have expired in only one view.
//!
//! For example, take a clone that was made at index 50, and its source at index 80:
//!
//! | layer | the source sees | the clone sees | candidates are the keys with |
//! |---|---|---|---|
//! | the source's | up to 80 | up to 50 | a version from 51 to 80 |
//! | the clone's | nothing | all | any version |

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use ratoon_model::kv::{Family, RowHead, View};
use ratoon_model::types::{Index, LayerId};
use ratoon_store::catalog;
use ratoon_store::change_log::{Changed, changes_from};
use ratoon_store::error::StateError;
use ratoon_store::key::{record_key, version_row, versions_of};
use ratoon_store::read::covers::{RangeDeletion, is_indexed};
use ratoon_store::read::merge_iterator::ScanBudget;
use ratoon_store::read::read_view::ReadView;
use ratoon_store::stored::{Change, Layer, LayerRef};

/// Changes between two revisions that a diff looks up individually. If there are more, it scans the
/// layer.
const DIFF_CHANGES_MAX: usize = 40_000;

pub struct Candidates {
    /// The candidates. The set is complete only before `end`. Keys from `end` on must be ignored,
    /// because some are missing there.
    pub keys: BTreeSet<Bytes>,
    /// The lowest key at which a scan ran out of budget. None: the search is complete.
    pub end: Option<Bytes>,
    /// The rows that the search has read.
    pub rows: usize,
    /// The cost of the range deletions that it has read.
    pub range_bytes: u64,
}

impl Candidates {
    /// The candidates from `start` on. Each layer gets the whole budget.
    pub fn find(
        view: &dyn View,
        [one, other]: [&ReadView; 2],
        start: &Bytes,
        budget: ScanBudget,
    ) -> Result<Candidates, StateError> {
        let found = Candidates { keys: BTreeSet::new(), end: None, rows: 0, range_bytes: 0 };
        let mut search = Search { view, page_start: start, budget, found };
        search.collect(one, other)?;
        Ok(search.found)
    }
}

/// The versions above `after`, up to and including `up_to`.
#[derive(Clone, Copy)]
struct Versions {
    after: Index,
    up_to: Index,
}

impl Versions {
    const ALL: Versions = Versions { after: 0, up_to: Index::MAX };

    /// A range that includes all versions of a layer that one view sees and the other does not.
    fn seen_by_only_one(sides: Sides<'_>) -> Versions {
        let [one, other] = sides.map(|side| side.map_or(0, |side| side.max_version));
        let hidden = sides.map(|side| side.and_then(|side| side.hidden));
        let mut after = one.min(other);
        if hidden[0] != hidden[1] {
            for staged in hidden.into_iter().flatten() {
                after = after.min(staged - 1);
            }
        }
        Versions { after, up_to: one.max(other) }
    }

    fn contains(self, version: Index) -> bool {
        self.after < version && version <= self.up_to
    }

    fn is_empty(self) -> bool {
        self.after >= self.up_to
    }
}

/// How each of the two views sees a layer. None: that view does not have the layer.
type Sides<'a> = [Option<&'a LayerRef>; 2];

/// A range of keys. Ranges are ordered by `start`.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct KeyRange {
    start: Bytes,
    /// The exclusive end; None: no upper bound.
    end: Option<Bytes>,
}

impl KeyRange {
    fn everything() -> KeyRange {
        KeyRange { start: Bytes::new(), end: None }
    }
}

/// The scan of one layer, which may cover several ranges.
struct LayerScan {
    layer: LayerId,
    /// The versions that make a key a candidate.
    versions: Versions,
    budget_left: ScanBudget,
}

struct Search<'a> {
    view: &'a dyn View,
    /// The first key of this page. Earlier pages of the diff have covered the keys before it.
    page_start: &'a Bytes,
    /// The budget of each scan.
    budget: ScanBudget,
    found: Candidates,
}

impl Search<'_> {
    fn collect(&mut self, one: &ReadView, other: &ReadView) -> Result<(), StateError> {
        let mut layers: BTreeMap<LayerId, Sides<'_>> = BTreeMap::new();
        for (side, read_view) in [one, other].into_iter().enumerate() {
            for layer in read_view.layers.iter() {
                layers.entry(layer.layer).or_default()[side] = Some(layer);
            }
        }
        let mut deleted = Vec::new();
        for (&id, &sides) in &layers {
            let layer = catalog::layer(self.view, id)?;
            let versions = Versions::seen_by_only_one(sides);
            if layer.stored.ranges > 0 {
                deleted.extend(self.deleted_ranges(id, &layer, versions)?);
            }
            // A view's shift is added to the expiry times of the layer's records.
            let [one_shift, other_shift] = sides.map(|side| side.map(|side| side.shift));
            let has_other_clock =
                one.time != other.time || one.hiding != other.hiding || one_shift != other_shift;
            if layer.stored.has_expiry && has_other_clock {
                // Any record may have expired in only one of the views.
                self.scan(id, &[KeyRange::everything()], Versions { after: 0, ..versions })?;
            } else if !versions.is_empty() {
                self.add_written_keys(id, &layer, versions)?;
            }
        }
        // A range deletion may hide keys of every layer.
        deleted.sort();
        layers.keys().try_for_each(|id| self.scan(*id, &deleted, Versions::ALL))
    }

    /// The ranges that a layer has deleted in these versions.
    fn deleted_ranges(
        &mut self,
        id: LayerId,
        layer: &Layer,
        versions: Versions,
    ) -> Result<Vec<KeyRange>, StateError> {
        let mut ranges = Vec::new();

        // An indexed layer may have far more deletions than recent changes.
        if is_indexed(self.view, id)?
            && let Some(changes) = self.listed_changes(id, layer, versions)?
        {
            for Changed { key, change, .. } in changes {
                if let Change::DeleteRange { end } = change {
                    ranges.push(KeyRange { start: key, end: end.map(Bytes::from) });
                }
            }
            return Ok(ranges);
        }

        for deletion in RangeDeletion::each(self.view, id) {
            let deletion = deletion?;
            self.found.range_bytes += deletion.cost_bytes();
            if versions.contains(deletion.index) {
                ranges.push(KeyRange { start: deletion.start, end: deletion.end });
            }
        }
        Ok(ranges)
    }

    /// Adds the keys that have one of these versions. The layer's change log is cheaper than a scan
    /// of its records, but it can only be used if it is complete and short.
    fn add_written_keys(
        &mut self,
        id: LayerId,
        layer: &Layer,
        versions: Versions,
    ) -> Result<(), StateError> {
        if let Some(changes) = self.listed_changes(id, layer, versions)? {
            self.found.rows += changes.len();
            let keys = changes.into_iter().map(|changed| changed.key);
            let in_page = keys.filter(|key| !key.is_empty() && key >= self.page_start);
            self.found.keys.extend(in_page);
            return Ok(());
        }
        self.scan(id, &[KeyRange::everything()], versions)
    }

    /// These versions in the layer's change log. None if it lacks some, or if there are too many.
    fn listed_changes(
        &self,
        id: LayerId,
        layer: &Layer,
        versions: Versions,
    ) -> Result<Option<Vec<Changed>>, StateError> {
        // The change log is complete only after the layer's first write, and after the trimmed
        // changes.
        let listed_after = layer.stored.first_write.max(layer.changes.trimmed_to);
        if versions.after == 0 || versions.after < listed_after {
            return Ok(None);
        }

        let mut changes = Vec::new();
        for changed in changes_from(self.view, id, versions.after + 1, Bytes::new()) {
            let changed = changed?;
            if changed.version > versions.up_to {
                break;
            }
            if changes.len() >= DIFF_CHANGES_MAX.min(4 * self.budget.rows) {
                return Ok(None);
            }
            changes.push(changed);
        }
        Ok(Some(changes))
    }

    /// Adds the keys in `ranges` that have one of these versions. The ranges are sorted, and may overlap.
    fn scan(
        &mut self,
        layer: LayerId,
        ranges: &[KeyRange],
        versions: Versions,
    ) -> Result<(), StateError> {
        let mut scan = LayerScan { layer, versions, budget_left: self.budget };
        let mut scanned_to = self.page_start.clone();
        for range in ranges {
            let start = (&range.start).max(&scanned_to).clone();
            let unscanned = KeyRange { start, end: range.end.clone() };
            if let Some(unread_key) = self.scan_range(&mut scan, &unscanned)? {
                self.found.end = Some(unread_key);
                break;
            }
            // A range without an end covers all later ranges.
            let Some(end) = unscanned.end else { break };
            scanned_to = scanned_to.max(end);
        }
        Ok(())
    }

    /// Adds the candidates of one range. Returns the first unread key if the budget runs out.
    fn scan_range(
        &mut self,
        scan: &mut LayerScan,
        range: &KeyRange,
    ) -> Result<Option<Bytes>, StateError> {
        let LayerScan { layer, versions, .. } = *scan;
        // The page ends where an earlier scan ran out of budget, so later keys are of no use.
        let stop_at = range.end.iter().chain(&self.found.end).min().cloned();

        // Rows are sorted by layer and key, and the versions of a key from newest to oldest.
        let mut cursor = self.view.cursor(Family::Records);
        cursor.seek(&versions_of(layer, &range.start));
        let mut previous_key = None;
        while let Some(RowHead { key: row, row_bytes, .. }) = cursor.head() {
            if !row.starts_with(&layer.0.to_be_bytes()) {
                break;
            }
            let (key, version) = record_key(row)?;
            if stop_at.as_ref().is_some_and(|stop_at| key >= *stop_at) {
                break;
            }

            // The scan stops only between keys, because the next page begins at a key.
            let is_new_key = previous_key.as_ref() != Some(&key);
            if is_new_key && scan.budget_left.is_spent() {
                return Ok(Some(key));
            }

            let cost = ScanBudget { rows: 1, bytes: (row.len() + row_bytes) as u64 };
            scan.budget_left = scan.budget_left.minus(cost);
            self.found.rows += 1;
            if versions.contains(version) {
                self.found.keys.insert(key.clone());
            }

            if version > versions.up_to {
                // This version is too new. Skip to the newest one that can matter.
                cursor.seek(&version_row(&versions_of(layer, &key), versions.up_to));
            } else if is_new_key {
                // Most keys have one version, and a step is cheaper than a seek.
                cursor.next();
            } else {
                // The key is decided. Skip its older versions.
                cursor.seek(&version_row(&versions_of(layer, &key), 0));
            }
            previous_key = Some(key);
        }

        cursor.status()?;
        Ok(None)
    }
}
