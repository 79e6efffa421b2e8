//! Reads single keys: the nearest layer with a version of the key determines the result.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use bytes::Bytes;
use ratoon_model::kv::{Cursor, RowHead, View};
use ratoon_model::limits::RANGE_CACHE_BYTES_MAX;
use ratoon_model::types::{Index, LayerId, Record, RunningTime, UnixTime};

use super::merge_iterator::VisibleRecord;
use super::range_deletions::RangeDeletions;
use super::read_view::ReadView;
use crate::error::StateError;
use crate::key::{split_version, version_row, versions_of};
use crate::stored::{IncrementId, LayerRef, StoredValue, VersionHead, decode_head};
use crate::visibility::{Publications, Published};

/// The value of a key.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Found<T> {
    /// The version under which the row is stored. Clients see `published.index`.
    pub version: Index,
    pub published: Published,
    /// The expiry, as the read view sees it.
    pub expires: Option<RunningTime>,
    pub is_expired: bool,
    pub increment: Option<IncrementId>,
    /// Position of the layer in the read view; 0: the collection's own.
    pub depth: usize,
    /// What `take` returned.
    pub taken: T,
}

impl<T> Found<T> {
    pub fn map<U>(&self, take: impl FnOnce(&T) -> U) -> Found<U> {
        let Found { version, published, expires, is_expired, increment, depth, .. } = *self;
        Found {
            version,
            published,
            expires,
            is_expired,
            increment,
            depth,
            taken: take(&self.taken),
        }
    }
}

/// A record without its key.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Value {
    /// The version under which the row is stored. Clients see `published.index`.
    pub version: Index,
    pub published: Published,
    pub expires: Option<RunningTime>,
    pub content_type: String,
    pub bytes: Bytes,
    /// The increment whose result this is.
    pub increment: Option<IncrementId>,
}

impl Value {
    pub fn size(&self) -> usize {
        self.bytes.len() + self.content_type.len()
    }

    pub fn into_record(self, key: Bytes, expires_at: impl Fn(RunningTime) -> UnixTime) -> Record {
        let Value { published, expires, content_type, bytes: value, .. } = self;
        let expires_unix_ms = expires.map(|deadline| expires_at(deadline).as_millis());
        Record { key, value, version: published.index, content_type, expires_unix_ms }
    }
}

impl From<&VisibleRecord<'_>> for Value {
    fn from(record: &VisibleRecord<'_>) -> Value {
        let VisibleRecord { version, published, expires, content_type, value, .. } = *record;
        let content_type = content_type.to_owned();
        let bytes = Bytes::copy_from_slice(value);
        Value { version, published, expires, content_type, bytes, increment: record.increment }
    }
}

/// The content type and the bytes of a value, as the `take` of a lookup.
pub fn copied(value: StoredValue<'_>) -> Result<(String, Bytes), StateError> {
    Ok((value.head.content_type.to_owned(), Bytes::copy_from_slice(value.bytes()?)))
}

/// Looks up any number of keys in one view.
pub struct Lookup<'a> {
    view: &'a dyn View,
    /// A pool of cursors, which the layers use round-robin, from the lowest layer up.
    cursors: Vec<VersionCursor<'a>>,
    deletions: BTreeMap<LayerId, RangeDeletions<'a>>,
    pub publications: Publications<'a>,
    /// The layers whose range deletions are never evicted.
    pinned: Vec<LayerId>,
    /// The cost of the maps in `deletions`.
    cached_bytes: u64,
    /// The cost of all range deletions that were loaded.
    pub range_bytes: u64,
}

/// A cursor that avoids the seek if it is asked for an earlier version of the same key.
struct VersionCursor<'a> {
    records: Box<dyn Cursor + 'a>,
    /// The row key that was sought last. The cursor is at the first row from this key on.
    target: Vec<u8>,
}

impl VersionCursor<'_> {
    /// Moves to the newest version of a key that a reader of the layer sees, and returns that version.
    fn find(&mut self, layer: &LayerRef, key: &[u8]) -> Result<Option<Index>, StateError> {
        let versions = versions_of(layer.layer, key);
        let target = version_row(&versions, layer.max_version);
        let is_near = self.target.starts_with(&versions) && self.target <= target;
        let is_too_new = |records: &dyn Cursor| {
            records.key().is_some_and(|row| row.starts_with(&versions) && *row < *target)
        };
        if is_near && is_too_new(&*self.records) {
            self.records.next();
        }
        if !is_near || is_too_new(&*self.records) {
            self.records.seek(&target);
        }
        self.target = target;
        if let (Some(hidden), Some(row)) = (layer.hidden, self.records.key())
            && *row == version_row(&versions, hidden)
        {
            self.records.next();
            self.target = version_row(&versions, hidden - 1);
        }
        match self.records.key().filter(|row| row.starts_with(&versions)) {
            Some(row) => Ok(Some(split_version(row)?.1)),
            None => Ok(self.records.status().map(|()| None)?),
        }
    }

    fn head(&self) -> Result<RowHead<'_>, StateError> {
        self.records.head().ok_or_else(|| StateError::corrupt("a cursor lost its row"))
    }
}

impl<'a> Lookup<'a> {
    pub fn new(view: &'a dyn View) -> Self {
        Self::with_cursors(view, 1, Vec::new())
    }

    /// Creates a lookup for keys that are each looked up in all these read views, the newest view
    /// first. It has a cursor for each layer of the deepest view, which saves seeks.
    pub fn across<'r>(view: &'a dyn View, read_views: impl Iterator<Item = &'r ReadView>) -> Self {
        let mut depth = 1;
        let mut layers = Vec::new();
        for read_view in read_views {
            depth = depth.max(read_view.layers.len());
            layers.extend(read_view.layers.iter().map(|layer| layer.layer));
        }
        Self::with_cursors(view, depth, layers)
    }

    fn with_cursors(view: &'a dyn View, count: usize, pinned: Vec<LayerId>) -> Self {
        let cursor = |_| VersionCursor { records: view.version_cursor(), target: Vec::new() };
        let cursors = (0..count).map(cursor).collect();
        Lookup {
            view,
            cursors,
            deletions: BTreeMap::new(),
            publications: Publications::new(view),
            pinned,
            cached_bytes: 0,
            range_bytes: 0,
        }
    }

    /// Finds the value of `key`; `take` extracts what the caller needs from it.
    /// Expired values are returned, too: they hide older ones and those in layers below.
    pub fn find<T>(
        &mut self,
        read_view: &ReadView,
        key: &[u8],
        take: impl FnOnce(StoredValue<'_>) -> Result<T, StateError>,
    ) -> Result<Option<Found<T>>, StateError> {
        self.search(read_view, key, take, |lookup, layer| lookup.deleted_at(read_view, layer, key))
    }

    /// Like `find`, but takes only the length of the value, and so does not read it.
    pub fn find_size(
        &mut self,
        read_view: &ReadView,
        key: &[u8],
    ) -> Result<Option<Found<usize>>, StateError> {
        self.find(read_view, key, |value| Ok(value.head.length))
    }

    /// Like `find`, for a caller that knows the newest range deletion over the key in each layer.
    pub fn find_covered<T>(
        &mut self,
        read_view: &ReadView,
        key: &[u8],
        deleted_at: impl Fn(LayerId) -> Option<Index>,
        take: impl FnOnce(StoredValue<'_>) -> Result<T, StateError>,
    ) -> Result<Option<Found<T>>, StateError> {
        self.search(read_view, key, take, |_, layer| Ok(deleted_at(layer.layer)))
    }

    fn search<T>(
        &mut self,
        read_view: &ReadView,
        key: &[u8],
        take: impl FnOnce(StoredValue<'_>) -> Result<T, StateError>,
        deleted_at: impl Fn(&mut Self, &LayerRef) -> Result<Option<Index>, StateError>,
    ) -> Result<Option<Found<T>>, StateError> {
        for (depth, layer) in read_view.layers.iter().enumerate() {
            let deleted_at = if layer.ranges { deleted_at(self, layer)? } else { None };
            let cursor = (read_view.layers.len() - 1 - depth) % self.cursors.len();
            let cursor = &mut self.cursors[cursor];
            let Some(version) = cursor.find(layer, key)? else {
                match deleted_at {
                    Some(_) => return Ok(None),
                    None => continue,
                }
            };

            if deleted_at.is_some_and(|index| index > version) {
                return Ok(None);
            }
            let VersionHead { value: Some(head), stamp, increment } = decode_head(cursor.head()?)?
            else {
                return Ok(None);
            };

            let nearer = read_view.layers[..depth].iter().map(|nearer| nearer.layer);
            let published = self.publications.of_row(nearer, layer.layer, version, stamp)?;
            let expires = layer.shifted(head.expires);
            let is_expired = expires.is_some_and(|deadline| read_view.has_expired(deadline));
            let taken = take(StoredValue { head, cursor: &*cursor.records })?;
            return Ok(Some(Found {
                version,
                published,
                expires,
                is_expired,
                increment,
                depth,
                taken,
            }));
        }
        Ok(None)
    }

    /// The value of a key, unless it has expired.
    pub fn value(&mut self, read_view: &ReadView, key: &[u8]) -> Result<Option<Value>, StateError> {
        let found = self.find(read_view, key, copied)?.filter(|found| !found.is_expired);
        let Some(Found { version, published, expires, increment, taken, .. }) = found else {
            return Ok(None);
        };
        let (content_type, bytes) = taken;
        Ok(Some(Value { version, published, expires, content_type, bytes, increment }))
    }

    /// The newest version of a key in the first layer, which may be a tombstone, and its size.
    pub fn own_version(
        &mut self,
        read_view: &ReadView,
        key: &[u8],
    ) -> Result<Option<(Index, u64)>, StateError> {
        let Some(version) = self.cursors[0].find(&read_view.layers[0], key)? else {
            return Ok(None);
        };
        Ok(Some((version, self.cursors[0].head()?.row_bytes as u64)))
    }

    fn deleted_at(
        &mut self,
        read_view: &ReadView,
        layer: &LayerRef,
        key: &[u8],
    ) -> Result<Option<Index>, StateError> {
        if self.cached_bytes > RANGE_CACHE_BYTES_MAX && !self.deletions.contains_key(&layer.layer) {
            self.evict_all_but(read_view);
        }
        let (counted_bytes, deletions) = match self.deletions.entry(layer.layer) {
            Entry::Occupied(known) => (known.get().cost_bytes, known.into_mut()),
            Entry::Vacant(unknown) => {
                (0, unknown.insert(RangeDeletions::of(self.view, layer.layer)?))
            }
        };

        let index = deletions.over(key, layer.max_version)?;
        self.cached_bytes += deletions.cost_bytes - counted_bytes;
        self.range_bytes += deletions.cost_bytes - counted_bytes;
        Ok(index)
    }

    /// Evicts cached range deletions. The range deletions of the layers in use stay whatever their
    /// size, because the next key would load them again.
    fn evict_all_but(&mut self, read_view: &ReadView) {
        let is_read = |id: &LayerId| read_view.layers.iter().any(|layer| layer.layer == *id);
        self.deletions.retain(|id, _| is_read(id) || self.pinned.contains(id));
        self.cached_bytes = self.deletions.values().map(|map| map.cost_bytes).sum();
    }
}
