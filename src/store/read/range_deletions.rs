//! Finds the range deletions over keys.
//!
//! That takes a seek in the index of `covers.rs`. All range deletions of a layer are loaded only if
//! it has no index, or for an earlier revision of keys that were deleted many times.
//!
//! A small request can name thousands of layers, so whatever reads several collections must neither
//! keep what it has loaded of each, nor ignore `cost_bytes`.

use std::collections::BTreeMap;

use ratoon_model::kv::View;
use ratoon_model::types::{Index, LayerId};

use super::covers::{RangeDeletion, Segment, is_indexed};
use super::deletion_map::RangeDeletionMap;
use super::read_view::ReadView;
use crate::error::StateError;

/// A search for an earlier range deletion over one key reads at most this many.
const SEARCHED_ROWS_MAX: usize = 64;

/// The range deletions of one layer, for the readers of all revisions.
pub struct RangeDeletions<'a> {
    view: &'a dyn View,
    layer: LayerId,
    /// The segment of the last key.
    segment: Option<Segment>,
    loaded: Option<RangeDeletionMap>,
    /// The cost of the range deletions that were read so far.
    pub cost_bytes: u64,
}

impl<'a> RangeDeletions<'a> {
    pub fn of(view: &'a dyn View, layer: LayerId) -> Result<Self, StateError> {
        let mut deletions =
            RangeDeletions { view, layer, segment: None, loaded: None, cost_bytes: 0 };
        if !is_indexed(view, layer)? {
            deletions.load()?;
        }
        Ok(deletions)
    }

    /// The index of the newest range deletion up to `max_version` that covers `key`.
    pub fn over(&mut self, key: &[u8], max_version: Index) -> Result<Option<Index>, StateError> {
        if let Some(map) = &self.loaded {
            return Ok(map.over(key, max_version));
        }

        // The index knows the newest one.
        let segment = match self.segment.take() {
            Some(segment) if segment.contains(key) => segment,
            _ => Segment::at(self.view, self.layer, key)?,
        };
        let Some(cover) = &self.segment.insert(segment).cover else { return Ok(None) };
        if cover.newest <= max_version {
            return Ok(Some(cover.newest));
        }

        // That one is too new for the reader, so look through the others.
        let mut newest = None;
        let candidates =
            RangeDeletion::starting_within(self.view, self.layer, &cover.reach, Some(key));
        for (count, deletion) in candidates.enumerate() {
            if count == SEARCHED_ROWS_MAX {
                return Ok(self.load()?.over(key, max_version));
            }
            let deletion = deletion?;
            self.cost_bytes += deletion.cost_bytes();
            if deletion.index <= max_version && deletion.covers(key) {
                newest = newest.max(Some(deletion.index));
            }
        }
        Ok(newest)
    }

    fn load(&mut self) -> Result<&RangeDeletionMap, StateError> {
        let map = RangeDeletionMap::new(&RangeDeletion::all(self.view, self.layer)?);
        self.cost_bytes += map.cost_bytes;
        Ok(self.loaded.insert(map))
    }
}

/// The range deletions that cover the keys of a batch. Each key may have another read view.
#[derive(Default)]
pub struct CoveredKeys {
    /// The index of the newest covering deletion, by the position of the key and the layer.
    newest: BTreeMap<(usize, LayerId), Index>,
    pub cost_bytes: u64,
}

impl CoveredKeys {
    /// Finds the range deletions over these keys. It reads each layer once, and holds one map at a
    /// time. The result is incomplete if its cost exceeds `cost_bytes_max`.
    pub fn find<'k>(
        view: &dyn View,
        keys: impl Iterator<Item = (&'k ReadView, &'k [u8])>,
        cost_bytes_max: u64,
    ) -> Result<CoveredKeys, StateError> {
        let mut by_layer = BTreeMap::<LayerId, Vec<_>>::new();
        for (position, (read_view, key)) in keys.enumerate() {
            for layer in read_view.layers.iter().filter(|layer| layer.ranges) {
                by_layer.entry(layer.layer).or_default().push((position, key, layer.max_version));
            }
        }
        let mut covered = CoveredKeys::default();
        for (layer, keys) in by_layer {
            let mut deletions = RangeDeletions::of(view, layer)?;
            for (position, key, max_version) in keys {
                if let Some(index) = deletions.over(key, max_version)? {
                    covered.newest.insert((position, layer), index);
                }
            }
            covered.cost_bytes += deletions.cost_bytes;
            if covered.cost_bytes > cost_bytes_max {
                break;
            }
        }
        Ok(covered)
    }

    /// The newest range deletion of a layer that covers the key at this position.
    pub fn over(&self, position: usize, layer: LayerId) -> Option<Index> {
        self.newest.get(&(position, layer)).copied()
    }
}
