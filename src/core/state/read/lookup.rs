//! Reads single keys: the nearest layer with a version of the key determines the result.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use bytes::Bytes;

use crate::codec::stored::{LayerRef, Record as Row, RunningTime};
use crate::kv::{Cursor, View};
use crate::types::{CommitTime, Index, LayerId, Record};

use super::merge_iterator::VisibleRecord;
use super::range_deletions::RangeDeletionMap;
use super::read_view::ReadView;
use crate::state::error::StateError;
use crate::state::key::{split_version, version_row, versions_of};
use crate::state::rows::decode_record;

/// The value of a key.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Found<T> {
    pub version: Index,
    /// As the read view sees it.
    pub expires: Option<RunningTime>,
    pub is_expired: bool,
    /// Position of the layer in the read view; 0: the collection's own.
    pub depth: usize,
    /// What `take` returned.
    pub taken: T,
}

impl<T> Found<T> {
    pub fn map<U>(&self, take: impl FnOnce(&T) -> U) -> Found<U> {
        let Found { version, expires, is_expired, depth, .. } = *self;
        Found { version, expires, is_expired, depth, taken: take(&self.taken) }
    }
}

/// A record without its key.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Value {
    pub version: Index,
    pub expires: Option<RunningTime>,
    pub content_type: String,
    pub bytes: Bytes,
}

impl Value {
    pub fn size(&self) -> usize {
        self.bytes.len() + self.content_type.len()
    }

    pub fn into_record(self, key: Bytes, now: CommitTime) -> Record {
        let Value { version, expires, content_type, bytes: value } = self;
        let expires_unix_ms = expires.map(|deadline| deadline.unix_at(now));
        Record { key, value, version, content_type, expires_unix_ms }
    }
}

impl From<&VisibleRecord<'_>> for Value {
    fn from(record: &VisibleRecord<'_>) -> Value {
        let VisibleRecord { version, expires, content_type, value, .. } = *record;
        let content_type = content_type.to_owned();
        let bytes = Bytes::copy_from_slice(value);
        Value { version, expires, content_type, bytes }
    }
}

/// Looks up any number of keys in one view.
pub struct Lookup<'a> {
    view: &'a dyn View,
    /// The layers use them in turns, from the lowest up.
    cursors: Vec<VersionCursor<'a>>,
    /// By layer and maximum version.
    deletions: BTreeMap<(LayerId, Index), RangeDeletionMap>,
}

/// Avoids the seek if it is asked for an earlier version of the same key.
struct VersionCursor<'a> {
    records: Box<dyn Cursor + 'a>,
    /// The cursor is at the first row from here on.
    target: Vec<u8>,
}

impl VersionCursor<'_> {
    /// The newest version of a key that a reader of the layer sees, and its row.
    fn find(&mut self, layer: &LayerRef, key: &[u8]) -> Result<Option<(Index, &[u8])>, StateError> {
        let versions = versions_of(layer.layer, key);
        let target = version_row(&versions, layer.max_version);
        let is_near = self.target.starts_with(&versions) && self.target <= target;
        let is_too_new = |records: &dyn Cursor| {
            records.entry().is_some_and(|(row, _)| row.starts_with(&versions) && *row < *target)
        };
        if is_near && is_too_new(&*self.records) {
            self.records.next();
        }
        if !is_near || is_too_new(&*self.records) {
            self.records.seek(&target);
        }
        self.target = target;
        if let (Some(hidden), Some((row, _))) = (layer.hidden, self.records.entry())
            && *row == version_row(&versions, hidden)
        {
            self.records.next();
            self.target = version_row(&versions, hidden - 1);
        }
        match self.records.entry().filter(|(row, _)| row.starts_with(&versions)) {
            Some((row, value)) => Ok(Some((split_version(row)?.1, value))),
            None => Ok(self.records.status().map(|()| None)?),
        }
    }
}

impl<'a> Lookup<'a> {
    pub fn new(view: &'a dyn View) -> Self {
        Self::with_cursors(view, 1)
    }

    /// A cursor for each layer saves seeks if each key is looked up in several read views, the newest first.
    pub fn with_cursors(view: &'a dyn View, count: usize) -> Self {
        let cursor = |_| VersionCursor { records: view.version_cursor(), target: Vec::new() };
        Lookup { view, cursors: (0..count).map(cursor).collect(), deletions: BTreeMap::new() }
    }

    /// Finds the value of `key`; `take` extracts what the caller needs from its content type and
    /// bytes. Expired values are returned, too: they hide older ones and those in layers below.
    pub fn find<T>(
        &mut self,
        read_view: &ReadView,
        key: &[u8],
        take: impl Fn(&str, &[u8]) -> T,
    ) -> Result<Option<Found<T>>, StateError> {
        for (depth, layer) in read_view.layers.iter().enumerate() {
            let deleted_at = if layer.ranges { self.deletions_in(layer)?.over(key) } else { None };
            let cursor = (read_view.layers.len() - 1 - depth) % self.cursors.len();
            let Some((version, value)) = self.cursors[cursor].find(layer, key)? else {
                match deleted_at {
                    Some(_) => return Ok(None),
                    None => continue,
                }
            };
            if deleted_at.is_some_and(|index| index > version) {
                return Ok(None);
            }
            let Row::Value { expires, content_type, value } = decode_record(value)? else {
                return Ok(None);
            };
            let expires = layer.shifted(expires);
            let is_expired = expires.is_some_and(|deadline| deadline.has_passed(read_view.time));
            let taken = take(content_type, value);
            return Ok(Some(Found { version, expires, is_expired, depth, taken }));
        }
        Ok(None)
    }

    /// The value of a key, unless it has expired.
    pub fn value(&mut self, read_view: &ReadView, key: &[u8]) -> Result<Option<Value>, StateError> {
        let take = |kind: &str, value: &[u8]| (kind.to_owned(), Bytes::copy_from_slice(value));
        let found = self.find(read_view, key, take)?.filter(|found| !found.is_expired);
        Ok(found.map(|Found { version, expires, taken: (content_type, bytes), .. }| Value {
            version,
            expires,
            content_type,
            bytes,
        }))
    }

    /// The newest version of a key in the first layer, which may be a tombstone, and its size.
    pub fn own_version(
        &mut self,
        read_view: &ReadView,
        key: &[u8],
    ) -> Result<Option<(Index, u64)>, StateError> {
        let found = self.cursors[0].find(&read_view.layers[0], key)?;
        Ok(found.map(|(version, value)| (version, value.len() as u64)))
    }

    fn deletions_in(&mut self, layer: &LayerRef) -> Result<&RangeDeletionMap, StateError> {
        Ok(match self.deletions.entry((layer.layer, layer.max_version)) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(unknown) => unknown.insert(RangeDeletionMap::of(self.view, layer)?),
        })
    }
}
