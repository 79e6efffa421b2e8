//! Measures the disk space that a collection uses, and how much is kept only for a clone.
//!
//! The sums of each layer are stored. But the bytes that a clone shares with other layers, and
//! those retained only for the clone, can be computed only by reading every key. So they are
//! measured page by page: each page reads a limited number of keys from one view, and the caller
//! adds up the pages. Sizes count keys and values before compression.
//!
//! A clone retains at most one version of a key in each layer below: the version that it reads. The
//! bytes of this version count as retained only for the clone in one case: the version was
//! superseded at or before the GC horizon, and no other retention reference needs it. The remaining
//! content of a dropped source is charged to its oldest clone.

use bytes::Bytes;

use crate::codec::stored::{Layer, LayerRef, RunningTime};
use crate::kv::{Cursor, Family, View};
use crate::limits::{SCAN_PAGE_READ_BYTES_MAX, SCAN_PAGE_ROWS_MAX, SPACE_PAGE_KEYS_MAX};
use crate::proto::v1::{LayerSpace, MeasureSpaceResponse as Space};
use crate::types::{CollectionName, Index, LayerId, Revision};

use super::lookup::Lookup;
use super::merge_iterator::{Keys, MergeIterator, Next, ScanBudget, VisibleRecord};
use super::page_cursor::{PageCursor, invalid};
use super::range_deletions::RangeDeletionMap;
use super::read_view::{ReadView, resolve};
use crate::state::catalog;
use crate::state::error::{RequestError, StateError};
use crate::state::key::{RetainedBy, split_version, version_row, versions_of};
use crate::state::rows;

/// Returns the stored sums of a collection's layers. With a cursor, it also measures one page of
/// keys. An empty cursor selects the first page.
pub fn space(
    view: &dyn View,
    name: &CollectionName,
    cursor: Option<&Bytes>,
) -> Result<Space, RequestError> {
    let (collection_id, read_view) = resolve(view, name, &Revision::Now)?;
    let mut layers = read_view.layers.iter().map(|layer| layer_space(view, layer));
    let own = layers.next().ok_or_else(|| StateError::corrupt("a read view without a layer"))??;
    let below = layers.collect::<Result<_, _>>()?;
    let mut space = Space { own: Some(own), below, index: read_view.index, ..Space::default() };
    let Some(cursor) = cursor else { return Ok(space) };
    let (depth, key) = match cursor.is_empty() {
        true => (1, Bytes::new()),
        false => {
            let PageCursor { position, key, .. } = PageCursor::decode(cursor, collection_id)?;
            let depth = read_view.layers.iter().position(|layer| layer.layer == position);
            let depth = depth.filter(|depth| *depth > 0);
            (depth.ok_or_else(|| invalid("refers to a layer that is no longer read"))?, key)
        }
    };
    if let Some((depth, key)) = measure(view, &read_view, (depth, key), &mut space)? {
        let position = read_view.layers[depth].layer;
        space.cursor = PageCursor { collection_id, position, key }.encode();
    }
    Ok(space)
}

fn layer_space(view: &dyn View, layer: &LayerRef) -> Result<LayerSpace, StateError> {
    let row = catalog::layer(view, layer.layer)?;
    let collection = match row.closed_at {
        None => catalog::current_name(view, row.collection_id)?,
        Some(_) => None,
    };
    Ok(LayerSpace {
        layer: layer.layer,
        collection_id: row.collection_id,
        collection: collection.as_ref().map(Into::into),
        max_version: layer.max_version,
        versions: row.stored.versions,
        bytes: row.stored.bytes,
        superseded: row.stored.superseded + row.stored.retained,
        ranges: row.stored.ranges,
    })
}

/// Measures one page of keys, starting in the layer at `depth`; returns where the next page starts.
fn measure(
    view: &dyn View,
    read_view: &ReadView,
    (first_depth, mut first_key): (usize, Bytes),
    space: &mut Space,
) -> Result<Option<(usize, Bytes)>, StateError> {
    let mut budget = ScanBudget { rows: SCAN_PAGE_ROWS_MAX, bytes: SCAN_PAGE_READ_BYTES_MAX };
    let mut lookup = Lookup::new(view);
    for (depth, layer) in read_view.layers.iter().enumerate().skip(first_depth) {
        let keys = Keys { start: std::mem::take(&mut first_key), ..Keys::default() };
        let only_this = ReadView { layers: vec![*layer], ..read_view.clone() };
        let mut retention = LayerRetention::new(view, layer, read_view.layers[0].layer)?;
        let mut records = MergeIterator::new(view, &only_this, &keys, false, budget)?;
        loop {
            let record = match records.next()? {
                Next::Record(record) => record,
                Next::Paused(key) => return Ok(Some((depth, key))),
                Next::End => break,
            };
            if space.keys_read >= SPACE_PAGE_KEYS_MAX as u64 {
                return Ok(Some((depth, record.key)));
            }
            space.keys_read += 1;
            if retention.is_only_for_clone(&record)? {
                space.retained_bytes += record.bytes();
            } else if let Some(found) = lookup.find(read_view, &record.key, |_, _| ())?
                && found.depth == depth
            {
                space.shared_bytes += record.bytes();
            }
        }
        budget = budget.minus(records.spent);
    }
    Ok(None)
}

/// The references that retain versions of one layer, except the references of the measured clone.
struct LayerRetention<'a> {
    id: LayerId,
    layer: Layer,
    records: Box<dyn Cursor + 'a>,
    /// All range deletions of the layer, including those that the clone does not see.
    deletions: RangeDeletionMap,
    /// Indexes retained by others, sorted.
    others: Vec<Index>,
}

impl LayerRetention<'_> {
    fn new<'a>(
        view: &'a dyn View,
        layer: &LayerRef,
        clone: LayerId,
    ) -> Result<LayerRetention<'a>, StateError> {
        let id = layer.layer;
        let layer = catalog::layer(view, id)?;
        let mut others = Vec::new();
        for row in rows::retentions(id).rows(view) {
            let ((index, owner), _) = row?;
            let is_other = match owner {
                // A closed layer is charged to its oldest remaining clone.
                RetainedBy::Layer(other) if layer.closed_at.is_some() => {
                    other < clone && catalog::layer(view, other)?.closed_at.is_none()
                }
                RetainedBy::Layer(other) => other != clone,
                _ => true,
            };
            if is_other {
                others.push(index);
            }
        }
        let ranges = layer.stored.ranges > 0;
        let whole = LayerRef {
            layer: id,
            max_version: Index::MAX,
            hidden: None,
            shift: RunningTime::default(),
            ranges,
        };
        let deletions = RangeDeletionMap::of(view, &whole)?;
        let records = view.cursor(Family::Records);
        Ok(LayerRetention { id, layer, records, deletions, others })
    }

    /// Whether a version that the clone reads would be deleted without the clone.
    fn is_only_for_clone(&mut self, record: &VisibleRecord<'_>) -> Result<bool, StateError> {
        let versions = versions_of(self.id, &record.key);
        self.records.seek(&version_row(&versions, record.version));
        self.records.prev();
        let newer = match self.records.entry().filter(|(row, _)| row.starts_with(&versions)) {
            Some((row, _)) => Some(split_version(row)?.1),
            None => self.records.status().map(|()| None)?,
        };
        let deleted = self.deletions.over(&record.key, Index::MAX);
        let deleted = deleted.filter(|index| *index > record.version);
        let superseded_at = [newer, deleted, self.layer.closed_at].into_iter().flatten().min();
        let Some(superseded_at) = superseded_at else { return Ok(false) };
        let first = self.others.partition_point(|index| *index < record.version);
        let is_retained = self.others.get(first).is_some_and(|index| *index < superseded_at);
        Ok(superseded_at <= self.layer.gc_horizon.index && !is_retained)
    }
}
