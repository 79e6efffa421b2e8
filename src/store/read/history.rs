//! The versions of one key, newest first, page by page.
//!
//! The collection's layers are read nearest first, each down to the newest version at its GC
//! horizon: older ones may be deleted at any time. The layer before a truncation is read after its
//! successor. Versions in a nearer layer are newer than versions in the next layer, so a cursor has
//! an index, and the next page continues below it.
//!
//! A tag keeps only one revision, so it cannot protect a history that is being read.
//! Instead, the cursor also has the oldest version that each layer had at the first page. A layer
//! loses its oldest versions first, so a later page knows where versions are missing, and the read
//! fails when it gets there.

use std::cmp::Reverse;
use std::ops::RangeInclusive;

use bytes::Bytes;
use ratoon_model::kv::{Family, View};
use ratoon_model::limits::{HISTORY_PAGE_VERSIONS_MAX, KEY_BYTES_MAX, SCAN_PAGE_BYTES_MAX};
use ratoon_model::types::{
    Code, CollectionId, CollectionName, Failure, HistoryOptions, HistoryPage, Index, KeyVersion,
    Record, Revision, RunningTime, UnixTime, validate_key,
};

use super::covers::RangeDeletion;
use super::page_cursor::{PageCursor, invalid};
use super::read_view::{BEFORE_EXPIRY, ReadView, resolve};
use super::sources;
use crate::catalog;
use crate::commits::{oldest_timed_index, time_of};
use crate::error::{RequestError, StateError};
use crate::key::{split_version, version_row, versions_of};
use crate::stored::{self, LayerRef, Record as Row};
use crate::tables::DESCRIPTORS;
use crate::visibility::{Publications, oldest_readable};

/// What an entry did to the key.
enum Change {
    Put(Record),
    Deleted,
    /// A range or the whole collection was deleted. It removed a value only if the next older
    /// change is a put.
    RangeDeleted,
}

impl Change {
    fn has_expired_by(&self, unix_time: UnixTime) -> bool {
        matches!(self, Change::Put(Record { expires_unix_ms: Some(end), .. }) if *end <= unix_time.as_millis())
    }
}

/// The layers of a collection between two truncations.
pub(super) struct LayerSpan {
    pub layers: Vec<LayerRef>,
    truncated_at: Option<Index>,
}

impl LayerSpan {
    /// Each layer, with the index up to which its versions are copies from the next layer.
    fn layers_with_copies(&self) -> impl Iterator<Item = (&LayerRef, Index)> {
        let copies_to = self.layers.iter().skip(1).map(|next| next.max_version);
        self.layers.iter().zip(copies_to.chain([0]))
    }
}

/// The versions that the next pages have to return.
struct HistoryCursor {
    /// The index below which the next page continues. Earlier pages had the versions from this
    /// index on.
    below: Index,
    /// The oldest version of each layer at the time of the first page, newest first.
    oldest: Vec<Index>,
}

impl HistoryCursor {
    fn encode(mut self, collection_id: CollectionId) -> Bytes {
        self.oldest.retain(|version| *version < self.below);
        // It takes hundreds of truncations to exceed the size of a cursor. The oldest layers are
        // collected first.
        let excess = self.oldest.len().saturating_sub(KEY_BYTES_MAX / size_of::<Index>());
        let key = self.oldest[excess..].iter().flat_map(|version| version.to_be_bytes()).collect();
        PageCursor { collection_id, position: self.below, key }.encode()
    }

    fn decode(bytes: &Bytes, collection_id: CollectionId) -> Result<Self, Failure> {
        let cursor = PageCursor::decode(bytes, collection_id)?;
        let (versions, []) = cursor.key.as_chunks() else {
            return Err(invalid("is malformed"));
        };
        let oldest = versions.iter().copied().map(Index::from_be_bytes).collect();
        Ok(HistoryCursor { below: cursor.position, oldest })
    }
}

/// One page of the versions of a key in a collection.
pub fn history(
    view: &dyn View,
    collection: &CollectionName,
    options: &HistoryOptions,
) -> Result<HistoryPage, RequestError> {
    validate_key(&options.key)?;
    let is_first = options.cursor.is_empty();
    let revision = if is_first { &options.revision } else { &Revision::Now };
    let (collection_id, read_view) = resolve(view, collection, revision)?;
    let HistoryCursor { below, mut oldest } = if is_first {
        HistoryCursor { below: Index::MAX, oldest: Vec::new() }
    } else {
        HistoryCursor::decode(&options.cursor, collection_id)?
    };

    let spans = layer_spans(view, collection_id, read_view.clone())?;
    let oldest_layers = spans.last().map_or(&[][..], |span| &span.layers);
    let mut reader = HistoryReader {
        view,
        options,
        below,
        lowest: sources::lowest_version(view, collection_id, oldest_layers, &options.key)?,
        shown: read_view.clone().shown_after(view, RunningTime::default())?,
        oldest_timed: oldest_timed_index(view)?,
        range_deleted_at: None,
        bytes: 0,
        page: HistoryPage { index: read_view.index, ..HistoryPage::default() },
    };

    let is_last = reader.read_spans(&spans)?;
    if is_first && is_last {
        return Ok(reader.page);
    }

    let kept = reader.kept_ranges(&spans)?;
    if is_first {
        oldest = kept.iter().map(|range| *range.start()).collect();
    }

    let mut page = reader.page;
    match oldest.iter().find(|version| !kept.iter().any(|range| range.contains(*version))) {
        // The page ends before the gap, and the next one fails.
        Some(lost) => page.versions.retain(|version| version.version > *lost),
        None if is_last => return Ok(page),
        None => {}
    }

    let last = page.versions.last().ok_or_else(|| collected(collection, below))?;
    page.cursor = HistoryCursor { below: last.version, oldest }.encode(collection_id);
    Ok(page)
}

fn collected(collection: &CollectionName, below: Index) -> Failure {
    let message = format!(
        "the history is incomplete: {collection} no longer keeps all versions before {below} that \
         it had when the read began"
    );
    Failure::new(Code::BelowGcHorizon, message).hint(format!(
        "a new read shows what is left; `ratoon collection set {collection} --history DURATION` \
         keeps versions longer"
    ))
}

/// The layers of a collection at the index of a read view, and before each truncation, newest
/// first.
pub(super) fn layer_spans(
    view: &dyn View,
    collection_id: CollectionId,
    read_view: ReadView,
) -> Result<Vec<LayerSpan>, StateError> {
    let ReadView { index, layers, .. } = read_view;
    let mut layer = layers.first().map(|own| own.layer);
    let mut spans = vec![LayerSpan { layers, truncated_at: None }];
    let mut began = index;
    let newest = Reverse(index);
    for row in DESCRIPTORS.of(&collection_id).starting_at(&newest).rows(view) {
        let (Reverse(since), descriptor) = row?;
        if layer != Some(descriptor.layer) {
            let row = catalog::layer(view, descriptor.layer)?;
            if row.gc_horizon.index >= began {
                break;
            }
            let layers =
                ReadView::of_layer(descriptor.layer, &row, began - 1, BEFORE_EXPIRY).layers;
            spans.push(LayerSpan { layers, truncated_at: Some(began) });
            layer = Some(descriptor.layer);
        }
        began = since;
    }
    Ok(spans)
}

/// Reads one page.
struct HistoryReader<'a> {
    view: &'a dyn View,
    options: &'a HistoryOptions,
    /// The index below which this page continues. Earlier pages had the versions from this index
    /// on.
    below: Index,
    /// The lowest version to return. Older versions belong to a source that the client may not
    /// read.
    lowest: Index,
    /// Tells when records expire.
    shown: ReadView,
    /// The first index whose commit time is known.
    oldest_timed: Index,
    /// A range deletion that is returned if the next older change is a value.
    range_deleted_at: Option<Index>,
    /// Size of the page so far.
    bytes: usize,
    page: HistoryPage,
}

impl HistoryReader<'_> {
    /// Adds the versions of all spans to the page. Returns false if the page is full.
    fn read_spans(&mut self, spans: &[LayerSpan]) -> Result<bool, StateError> {
        for span in spans {
            if !self.read_span(span)? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Adds the versions of one span to the page. Returns false if the page is full.
    fn read_span(&mut self, span: &LayerSpan) -> Result<bool, StateError> {
        if let Some(index) = span.truncated_at.filter(|index| *index < self.below) {
            self.range_deleted_at = Some(index);
        }
        for (depth, (layer, copies_to)) in span.layers_with_copies().enumerate() {
            for (version, change) in self.changes(&span.layers[..depth], layer, copies_to)? {
                let record = match change {
                    // Of consecutive range deletions, only the oldest removed a value.
                    Change::RangeDeleted => {
                        self.range_deleted_at = Some(version);
                        continue;
                    }
                    Change::Deleted => {
                        self.range_deleted_at = None;
                        None
                    }
                    Change::Put(record) => Some(record),
                };
                if let Some(index) = self.range_deleted_at.take()
                    && !self.add(index, None)?
                {
                    return Ok(false);
                }
                if !self.add(version, record)? {
                    return Ok(false);
                }
            }
        }
        Ok(true)
    }

    /// Adds one version to the page. Returns false, without adding it, if the page is full.
    fn add(&mut self, version: Index, record: Option<Record>) -> Result<bool, StateError> {
        let versions = &self.page.versions;
        let bytes = record.as_ref().map_or(0, |it| it.value.len() + it.content_type.len());
        if versions.len() >= self.versions_max()
            || (!versions.is_empty() && self.bytes + bytes > SCAN_PAGE_BYTES_MAX)
        {
            return Ok(false);
        }
        self.bytes += bytes;
        let unix_time = if version >= self.oldest_timed {
            Some(time_of(self.view, version)?.unix)
        } else {
            None
        };
        self.page.versions.push(KeyVersion {
            version,
            unix_ms: unix_time.map(UnixTime::as_millis),
            record,
        });
        Ok(true)
    }

    fn versions_max(&self) -> usize {
        match self.options.limit as usize {
            0 => HISTORY_PAGE_VERSIONS_MAX,
            limit => limit.min(HISTORY_PAGE_VERSIONS_MAX),
        }
    }

    /// The index of the oldest change so far, on this page or an earlier one.
    fn reached_index(&self) -> Index {
        let last_added = self.page.versions.last().map(|last| last.version);
        self.range_deleted_at.or(last_added).unwrap_or(self.below)
    }

    /// The changes in one layer that earlier pages did not return: all, or more than fit this page.
    /// Of the rows that one entry has published, readers have only ever seen the newest.
    fn changes(
        &self,
        nearer: &[LayerRef],
        layer: &LayerRef,
        copies_to: Index,
    ) -> Result<Vec<(Index, Change)>, StateError> {
        let range_deletions = self.range_deletions(layer)?;
        let lowest = self.lowest_index(layer, copies_to, &range_deletions)?;
        let highest = layer.max_version.min(self.below.saturating_sub(1));
        let mut range_deletions =
            range_deletions.into_iter().filter(|at| (lowest..=highest).contains(at)).peekable();

        let versions = versions_of(layer.layer, &self.options.key);
        let mut cursor = self.view.cursor(Family::Records);
        cursor.seek(&version_row(&versions, highest));
        let mut changes: Vec<(Index, Change)> = Vec::new();
        let mut bytes = self.bytes;
        let mut publications = Publications::new(self.view);
        let adoption = publications.adoption_among(nearer.iter().map(|nearer| nearer.layer))?;
        // One more than fits, because the last may be a range deletion that is not returned. The
        // caller interprets a shorter list as the end of the layer: to see that a page is full, it
        // needs two versions, however large.
        while changes.len() + self.page.versions.len() <= self.versions_max() + 1
            && (bytes <= SCAN_PAGE_BYTES_MAX || changes.len() <= 2)
        {
            let reached = changes.last().map_or(self.reached_index(), |(index, _)| *index);
            if adoption.is_some_and(|adoption| reached <= adoption.index) {
                break;
            }
            let mut next = None;
            if let Some(row) = cursor.key().filter(|row| row.starts_with(&versions)) {
                let (_, version) = split_version(row)?;
                if Some(version) == layer.hidden {
                    cursor.next();
                    continue;
                }
                if version >= lowest {
                    next = Some((version, cursor.require_entry()?.1));
                }
            }
            let newest = next.map_or(0, |(version, _)| version);
            let (index, change) = match range_deletions.next_if(|index| *index > newest) {
                Some(index) => (index, Change::RangeDeleted),
                None => {
                    let Some((version, value)) = next else { break };
                    let (record, stamp) = stored::decode_stamped(value)?;
                    let published = publications.of_row([], layer.layer, version, stamp)?;
                    let index = adoption.unwrap_or(published).index;
                    let mut change = self.change(layer, index, record);
                    if adoption.is_some_and(|it| change.has_expired_by(it.unix_time)) {
                        // This version was never visible in this collection.
                        change = Change::Deleted;
                    }
                    cursor.next();
                    if index >= reached {
                        continue;
                    }
                    (index, change)
                }
            };
            match &change {
                Change::Put(record) => bytes += record.value.len(),
                // The next newer range deletion removed nothing.
                Change::Deleted | Change::RangeDeleted => {
                    changes.pop_if(|(_, last)| matches!(last, Change::RangeDeleted));
                }
            }
            changes.push((index, change));
        }
        cursor.status()?;
        Ok(changes)
    }

    /// The index at which the history of the key ends in a layer.
    fn lowest_index(
        &self,
        layer: &LayerRef,
        copies_to: Index,
        range_deletions: &[Index],
    ) -> Result<Index, StateError> {
        let row = catalog::layer(self.view, layer.layer)?;
        let horizon = oldest_readable(self.view, layer.layer, &row)?.index;
        let horizon = horizon.min(layer.max_version);
        let shown_at_horizon = self.newest_version(layer, horizon)?.unwrap_or(0);
        let deleted_before_horizon =
            range_deletions.iter().copied().find(|index| *index <= horizon).unwrap_or(0);
        let kept = shown_at_horizon.max(deleted_before_horizon).max(copies_to.saturating_add(1));
        Ok(kept.max(self.lowest))
    }

    /// For each layer that has a history of the key: the indexes from its oldest change on.
    fn kept_ranges(&self, spans: &[LayerSpan]) -> Result<Vec<RangeInclusive<Index>>, StateError> {
        let mut kept = Vec::new();
        for (layer, copies_to) in spans.iter().flat_map(LayerSpan::layers_with_copies) {
            let mut changes = self.range_deletions(layer)?;
            let lowest = self.lowest_index(layer, copies_to, &changes)?;
            if copies_to == 0 {
                // Without a next layer, a range deletion before all versions removed nothing.
                changes.clear();
            }
            changes.extend(self.oldest_version(layer, lowest)?);
            changes.retain(|index| (lowest..=layer.max_version).contains(index));
            kept.extend(changes.iter().min().map(|oldest| *oldest..=layer.max_version));
        }
        Ok(kept)
    }

    /// Indexes of the range deletions that cover the key, newest first.
    fn range_deletions(&self, layer: &LayerRef) -> Result<Vec<Index>, StateError> {
        if !layer.ranges {
            return Ok(Vec::new());
        }
        let mut seen = Vec::new();
        let key = &self.options.key;
        for deletion in RangeDeletion::near(self.view, layer.layer, key, Some(key))? {
            if deletion.index <= layer.max_version && deletion.covers(key) {
                seen.push(deletion.index);
            }
        }
        seen.sort_unstable_by(|one, other| other.cmp(one));
        Ok(seen)
    }

    /// The newest version of the key at or below an index.
    fn newest_version(&self, layer: &LayerRef, index: Index) -> Result<Option<Index>, StateError> {
        let versions = versions_of(layer.layer, &self.options.key);
        let mut cursor = self.view.cursor(Family::Records);
        cursor.seek(&version_row(&versions, index));
        match cursor.key().filter(|row| row.starts_with(&versions)) {
            Some(row) => match split_version(row)?.1 {
                version if Some(version) == layer.hidden => self.newest_version(layer, version - 1),
                version => Ok(Some(version)),
            },
            None => Ok(cursor.status().map(|()| None)?),
        }
    }

    /// The oldest version of the key at or above an index.
    fn oldest_version(&self, layer: &LayerRef, index: Index) -> Result<Option<Index>, StateError> {
        let versions = versions_of(layer.layer, &self.options.key);
        let mut cursor = self.view.cursor(Family::Records);
        cursor.seek_for_prev(&version_row(&versions, index));
        match cursor.key().filter(|row| row.starts_with(&versions)) {
            Some(row) => match split_version(row)?.1 {
                version if Some(version) == layer.hidden => self.oldest_version(layer, version + 1),
                version => Ok(Some(version)),
            },
            None => Ok(cursor.status().map(|()| None)?),
        }
    }

    fn change(&self, layer: &LayerRef, version: Index, row: Row<'_>) -> Change {
        let Row::Value { expires, content_type, value } = row else {
            return Change::Deleted;
        };
        Change::Put(Record {
            key: self.options.key.clone(),
            value: if self.options.keys_only {
                Bytes::new()
            } else {
                Bytes::copy_from_slice(value)
            },
            version,
            content_type: content_type.to_owned(),
            expires_unix_ms: layer
                .shifted(expires)
                .map(|deadline| self.shown.expires_at(deadline).as_millis()),
        })
    }
}
