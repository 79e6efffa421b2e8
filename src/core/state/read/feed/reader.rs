//! Fills one page of a change feed, starting at a cursor.
//!
//! The history of each collection is divided into *spans*: periods in which it had one name, and
//! one *layer* that stores its records. A span begins with its *opening* event, such as a creation
//! or a rename. The reader merges all spans by log index. For each index and collection, it
//! reports:
//!
//! 1. the opening event, if a span begins there;
//! 2. all records (the *content*), if the collection *enters* the feed with records, as a clone
//!    does;
//! 3. otherwise, the writes that became visible at that index.
//!
//! The cursor is `(index, collection_id, version, key)`, and always names the next event. So a page
//! can end anywhere.
//!
//! The *version* of a write is the log index at which it was stored. It is usually visible from the
//! same index on. But a merge or a link hides its writes until one entry publishes them
//! all. For example, versions 11 to 14 may all become visible, and be reported, at index 15.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

use bytes::Bytes;

use crate::codec::stored::{Applied, Change, Layer, Record as Row};
use crate::kv::{Family, View};
use crate::limits::SCAN_PAGE_READ_BYTES_MAX;
use crate::proto::internal::v1::FeedCursor;
use crate::proto::v1::event::Kind;
use crate::types::{CollectionId, Index, Scope};

use super::spans::{Span, Spans};
use super::{FeedEvent, FeedPage, gap};
use crate::state::change_log::{Changed, changes_from};
use crate::state::error::{RequestError, StateError};
use crate::state::key::Key;
use crate::state::read::lookup::{Lookup, Value};
use crate::state::read::merge_iterator::{Keys, MergeIterator, Next, ScanBudget};
use crate::state::read::range_deletions::ROW_COST_BYTES;
use crate::state::read::read_view::{ReadView, readable_at};
use crate::state::{cuts, rows, staging};

/// The `version` of a cursor within the content of a collection. No record has this version.
const CONTENT: Index = 1;
/// A page reads at most this many rows for each event that it may return.
const ROWS_READ_PER_EVENT: usize = 8;

/// The caller has checked the cursor.
pub fn read_page(
    view: &dyn View,
    scope: &Scope,
    cursor: &FeedCursor,
    applied: Applied,
    is_latest: bool,
    size: ScanBudget,
) -> Result<FeedPage, RequestError> {
    let mut reader = Reader {
        view,
        lookup: Lookup::new(view),
        scope,
        applied,
        is_latest,
        space_left: size,
        reads_left: ScanBudget {
            rows: size.rows * ROWS_READ_PER_EVENT,
            bytes: SCAN_PAGE_READ_BYTES_MAX,
        },
        cursor: FeedCursor {
            min_index: applied.index,
            min_ms: applied.time.monotonic_ms,
            ..cursor.clone()
        },
        events: Vec::new(),
        catalog_rows: 0,
    };
    let caught_up = reader.read()?;
    let cost_bytes = SCAN_PAGE_READ_BYTES_MAX - reader.reads_left.bytes
        + (reader.catalog_rows * ROW_COST_BYTES) as u64;
    Ok(FeedPage { cost_bytes, events: reader.events, cursor: reader.cursor, caught_up })
}

/// Whether a change at `key` affects any key with this prefix.
fn concerns_prefix(change: &Change, key: &[u8], prefix: &[u8]) -> bool {
    match change {
        Change::DeleteRange { end } if key < prefix => {
            end.as_deref().is_none_or(|end| end > prefix)
        }
        _ => key.starts_with(prefix),
    }
}

struct Reader<'a> {
    view: &'a dyn View,
    lookup: Lookup<'a>,
    scope: &'a Scope,
    applied: Applied,
    /// Only the last change of each key is reported, with its present value.
    is_latest: bool,
    /// What the page may still return.
    space_left: ScanBudget,
    /// What the page may still read.
    reads_left: ScanBudget,
    /// How many rows were read to find the spans. They count toward the cost, but never end a page.
    catalog_rows: usize,
    cursor: FeedCursor,
    events: Vec<FeedEvent>,
}

/// `push` and the methods named `read*` return false when the page is full.
impl Reader<'_> {
    /// Merges the spans. Returns true if the page has reached the applied index.
    fn read(&mut self) -> Result<bool, RequestError> {
        let Spans { all: spans, event_rows } = Spans::load(self.view, self.scope, &self.cursor)?;
        self.catalog_rows = event_rows + spans.len() * ROWS_READ_PER_EVENT;
        let layers: Vec<_> =
            spans.iter().map(|span| self.layer_of(span)).collect::<Result<_, _>>()?;
        // Has one entry for each unfinished span: the next index at which it has something to
        // report, its collection, and its position in `spans`.
        let mut queue = BTreeSet::new();
        for (number, span) in spans.iter().enumerate() {
            // The kind is `Unspecified` if the span began before the cursor.
            let first = match span.opening.kind {
                Kind::Unspecified => self.next_commit(span, &layers[number], span.opening.index)?,
                _ => Some(span.opening.index),
            };
            queue.extend(first.map(|index| (index, span.opening.collection_id, number)));
        }
        while let Some((index, collection_id, number)) = queue.pop_first() {
            let (span, layer) = (&spans[number], &layers[number]);
            let position = (self.cursor.index, self.cursor.collection_id);
            if (index, collection_id) > position {
                self.move_to(index, collection_id);
            }
            let is_already_sent = (index, collection_id) < position;
            if !is_already_sent && !self.read_commit(span, layer)? {
                return Ok(false);
            }
            let next = self.next_commit(span, layer, index + 1)?;
            queue.extend(next.map(|index| (index, collection_id, number)));
        }
        self.move_to(self.applied.index + 1, 0);
        Ok(true)
    }

    fn move_to(&mut self, index: Index, collection_id: CollectionId) {
        let cursor = &mut self.cursor;
        if index != cursor.index {
            cursor.is_initial = false;
        }
        cursor.index = index;
        cursor.collection_id = collection_id;
        cursor.version = 0;
        cursor.key = Bytes::new();
    }

    /// The error for a reader whose changes up to the index `to` have been deleted.
    fn gap(&self, to: Index) -> RequestError {
        gap(self.scope, &self.cursor, to)
    }

    /// The layer with the records of a span, or None if the feed reports none of them. Fails if
    /// changes that the cursor needs have been deleted.
    fn layer_of(&self, span: &Span) -> Result<Option<Layer>, RequestError> {
        let FeedEvent { kind, index, .. } = span.opening;
        let is_empty = kind == Kind::Drop || index == span.until;
        let is_superseded = self.is_latest && !span.is_current;
        if is_empty || is_superseded || span.is_purged {
            return Ok(None);
        }
        let layer = rows::find::<Layer>(self.view, &Key::Layer(span.layer))?;
        let layer = layer.ok_or_else(|| self.gap(span.until))?;
        // A collection enters with its content, so its changes are needed only after that index.
        let first_needed = if kind == Kind::Enter { index + 1 } else { index };
        if layer.changes.trimmed_to >= first_needed {
            return Err(self.gap(layer.changes.trimmed_to.max(layer.gc_horizon.index)));
        }
        Ok(Some(layer))
    }

    /// The first index from `from` on at which changes of a span became visible.
    fn next_commit(
        &self,
        span: &Span,
        layer: &Option<Layer>,
        from: Index,
    ) -> Result<Option<Index>, StateError> {
        let Some(layer) = layer else { return Ok(None) };
        Ok(staging::next_change(self.view, span.layer, layer, from)?.filter(|at| *at < span.until))
    }

    /// Reads what happened to a collection at the index of the cursor.
    fn read_commit(&mut self, span: &Span, layer: &Option<Layer>) -> Result<bool, RequestError> {
        let index = self.cursor.index;
        let is_opening = index == span.opening.index && span.opening.kind != Kind::Unspecified;
        if is_opening && self.cursor.version == 0 {
            if !self.push(span.opening.clone()) {
                return Ok(false);
            }
            self.cursor.version = CONTENT;
        }
        let Some(layer) = layer else { return Ok(true) };
        if is_opening && span.opening.kind == Kind::Enter {
            return Ok(!self.cursor.with_content || self.read_content(span, layer)?);
        }
        self.read_changes(span, layer)
    }

    /// Reads the changes that became visible at the index of the cursor: those that a merge has staged, and
    /// then the others. After a cut, these have many versions.
    fn read_changes(&mut self, span: &Span, layer: &Layer) -> Result<bool, RequestError> {
        let index = self.cursor.index;
        let window = staging::next_window(self.view, span.layer, layer, index)?;
        if let Some(window) = window.filter(|window| window.end == index)
            && !self.read_versions(span, layer, window.start..=window.start)?
        {
            return Ok(false);
        }
        let seen = cuts::version_at(self.view, span.layer, layer, index - 1)?;
        self.read_versions(span, layer, seen + 1..=index)
    }

    fn read_versions(
        &mut self,
        span: &Span,
        layer: &Layer,
        versions: RangeInclusive<Index>,
    ) -> Result<bool, RequestError> {
        let index = self.cursor.index;
        let first_change = (*versions.start(), Bytes::new());
        let cursor_position = (self.cursor.version, self.cursor.key.clone());
        // An earlier page may have ended in the middle of these changes.
        let (from, key) = first_change.max(cursor_position);
        let newest = self.newest(span, layer);
        for row in changes_from(self.view, span.layer, from, key) {
            let Changed { version, key, change } = row?;
            if !versions.contains(&version) {
                break;
            }
            self.cursor.version = version;
            self.cursor.key = key.clone();
            if self.reads_left.is_spent() {
                return Ok(false);
            }
            self.reads_left.rows -= 1;
            if !concerns_prefix(&change, &key, &self.cursor.prefix) {
                continue;
            }
            let put_or_delete = |key, value: Option<Value>| {
                let kind = if value.is_some() { Kind::Put } else { Kind::Delete };
                span.event(kind, index, key, value)
            };
            let mut event = match change {
                Change::DeleteRange { end } => {
                    let end = end.unwrap_or_default().into();
                    FeedEvent { end, ..span.event(Kind::DeleteRange, index, key, None) }
                }
                _ if self.is_latest => {
                    if self.is_overwritten(&newest, &key, version)? {
                        continue;
                    }
                    let value = self.lookup.value(&newest, &key)?;
                    put_or_delete(key, value)
                }
                Change::Delete => put_or_delete(key, None),
                Change::Put => {
                    let value = self.written_value(span, layer, &key, version)?;
                    put_or_delete(key, Some(value))
                }
            };
            if self.cursor.with_previous && event.kind != Kind::DeleteRange {
                event.previous = self.replaced_value(span, layer, &event.key)?;
            }
            if !self.push(event) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// The value that a change at the index of the cursor has replaced, unless it had expired by then.
    fn replaced_value(
        &mut self,
        span: &Span,
        layer: &Layer,
        key: &Bytes,
    ) -> Result<Option<Value>, RequestError> {
        let at = |index| {
            readable_at(self.view, span.layer, layer, index)?
                .ok_or_else(|| self.gap(layer.gc_horizon.index))
        };
        let (before, after) = (at(self.cursor.index - 1)?, at(self.cursor.index)?);
        Ok(self.lookup.value(&ReadView { time: after.time, ..before }, key)?)
    }

    /// Whether a key has a later version, which the feed will report instead. If so, the read of
    /// that version counts against the page's budget.
    fn is_overwritten(
        &mut self,
        newest: &ReadView,
        key: &Bytes,
        version: Index,
    ) -> Result<bool, RequestError> {
        match self.lookup.own_version(newest, key)? {
            Some((last_version, bytes)) if last_version > version => {
                self.reads_left = self.reads_left.minus(ScanBudget { rows: 0, bytes });
                Ok(true)
            }
            _ => Ok(false),
        }
    }

    /// The records of the span's layer as readers see them now.
    fn newest(&self, span: &Span, layer: &Layer) -> ReadView {
        ReadView::published(span.layer, layer, self.applied.index, self.applied.time)
    }

    /// The value that the put at `version` has written.
    fn written_value(
        &self,
        span: &Span,
        layer: &Layer,
        key: &Bytes,
        version: Index,
    ) -> Result<Value, RequestError> {
        let row = Key::Record { layer: span.layer, key: key.clone(), index: version };
        let row = self.view.get(Family::Records, &row.encode())?;
        let row = row.ok_or_else(|| self.gap(layer.gc_horizon.index))?;
        let Row::Value { expires, content_type, value } = rows::decode_record(&row)? else {
            return Err(StateError::corrupt("a put has written a tombstone").into());
        };
        let (content_type, bytes) = (content_type.to_owned(), row.slice_ref(value));
        Ok(Value { version, expires, content_type, bytes })
    }

    /// Reports every record of a collection that enters the feed, from the key of the cursor on.
    fn read_content(&mut self, span: &Span, layer: &Layer) -> Result<bool, RequestError> {
        let index = self.cursor.index;
        let read_view = if self.is_latest {
            self.newest(span, layer)
        } else {
            readable_at(self.view, span.layer, layer, index)?
                .ok_or_else(|| self.gap(layer.gc_horizon.index))?
        };
        let (start, prefix) = (self.cursor.key.clone(), self.cursor.prefix.clone());
        let keys = Keys { start, prefix, ..Keys::default() };
        let mut records = MergeIterator::new(self.view, &read_view, &keys, false, self.reads_left)?;
        loop {
            match records.next()? {
                Next::Record(record) => {
                    let value = Some(Value::from(&record));
                    self.cursor.key = record.key.clone();
                    if !self.push(span.event(Kind::Put, index, record.key, value)) {
                        return Ok(false);
                    }
                }
                Next::Paused(key) => {
                    self.cursor.key = key;
                    return Ok(false);
                }
                Next::End => break,
            }
        }
        self.reads_left = self.reads_left.minus(records.spent);
        Ok(true)
    }

    /// The first event of a page is always accepted, so that the cursor moves.
    fn push(&mut self, event: FeedEvent) -> bool {
        let values: usize = event.value.iter().chain(&event.previous).map(Value::size).sum();
        let bytes = event.key.len() + event.end.len() + values;
        if !self.events.is_empty()
            && (self.space_left.rows == 0 || bytes as u64 > self.space_left.bytes)
        {
            return false;
        }
        self.space_left = self.space_left.minus(ScanBudget { rows: 1, bytes: bytes as u64 });
        self.events.push(event);
        true
    }
}
