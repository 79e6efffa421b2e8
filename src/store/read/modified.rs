//! The timestamps of a record that another read has returned. `visibility/times.rs` has the rules.

use ratoon_model::kv::View;
use ratoon_model::types::{CollectionName, Record, Revision, UnixTime};

use super::history::layer_spans;
use super::lookup::Lookup;
use super::read_view::{BEFORE_EXPIRY, ReadView, resolve};
use crate::catalog;
use crate::error::{RequestError, StateError};
use crate::stored::LayerRef;
use crate::visibility::arrival_time;

/// The modification time of a key that has this record at a revision.
pub fn modified_at(
    view: &dyn View,
    collection: &CollectionName,
    revision: &Revision,
    record: &Record,
) -> Result<UnixTime, RequestError> {
    let layer = catalog::collection(view, collection)?.layer;
    let arrived = arrival_time(view, layer, record.version)?;
    Ok(published_at(view, collection, revision, record)?.max(arrived))
}

/// When a record in the history up to a revision was published, whichever name its collection had
/// then.
pub fn published_at(
    view: &dyn View,
    collection: &CollectionName,
    revision: &Revision,
    record: &Record,
) -> Result<UnixTime, RequestError> {
    let (collection_id, read_view) = resolve(view, collection, revision)?;
    let mut stamped = stamped_at(view, read_view.layers.iter(), record)?;
    if stamped.is_none() {
        // The collection was truncated since.
        let spans = layer_spans(view, collection_id, read_view)?;
        stamped = stamped_at(view, spans.iter().flat_map(|span| &span.layers), record)?;
    }
    Ok(stamped.ok_or_else(|| StateError::corrupt("a record that was read is not stored"))?)
}

/// The modification time in a record's stamp; None if these layers do not have the record.
fn stamped_at<'a>(
    view: &dyn View,
    layers: impl Iterator<Item = &'a LayerRef>,
    record: &Record,
) -> Result<Option<UnixTime>, StateError> {
    // No range deletion hides a record at its own version, so none needs to be loaded.
    let up_to_record = |layer: &LayerRef| LayerRef {
        max_version: layer.max_version.min(record.version),
        ranges: false,
        ..*layer
    };
    let layers = layers.map(up_to_record).collect();
    let read_view = ReadView { index: record.version, time: BEFORE_EXPIRY, layers, hiding: None };
    let found = Lookup::new(view).find_size(&read_view, &record.key)?;
    Ok(found.map(|found| found.published.unix_time))
}
