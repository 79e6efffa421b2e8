//! Fills one page of a feed. The cursor always names the next event, so a page can end anywhere.

use std::collections::BTreeSet;

use bytes::Bytes;

use crate::codec::stored::{Applied, Change, Layer, Record as Row};
use crate::kv::{Family, View};
use crate::limits::SCAN_PAGE_READ_BYTES_MAX;
use crate::proto::internal::v1::FeedCursor;
use crate::proto::v1::event::Kind;
use crate::types::{CollectionId, Index, Scope};

use super::spans::{Span, Spans};
use super::{FeedEvent, FeedPage, gap};
use crate::state::error::{RequestError, StateError};
use crate::state::key::Key;
use crate::state::read::lookup::{Lookup, Value};
use crate::state::read::merge_iterator::{Keys, MergeIterator, Next, ScanBudget};
use crate::state::read::range_deletions::ROW_COST_BYTES;
use crate::state::read::read_view::{ReadView, readable_at};
use crate::state::{cuts, rows};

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
        left: size,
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

struct Reader<'a> {
    view: &'a dyn View,
    lookup: Lookup<'a>,
    scope: &'a Scope,
    applied: Applied,
    is_latest: bool,
    /// What the page may still return, and read.
    left: ScanBudget,
    reads_left: ScanBudget,
    /// Events of collections, and spans, that were read. A page needs all of them.
    catalog_rows: usize,
    cursor: FeedCursor,
    events: Vec<FeedEvent>,
}

/// Methods that return a bool return false when the page is full.
impl Reader<'_> {
    fn read(&mut self) -> Result<bool, RequestError> {
        let Spans { all: spans, event_rows } = Spans::load(self.view, self.scope, &self.cursor)?;
        self.catalog_rows = event_rows + spans.len() * ROWS_READ_PER_EVENT;
        let layers: Vec<_> =
            spans.iter().map(|span| self.layer_of(span)).collect::<Result<_, _>>()?;
        // The next index at which each span has something to report.
        let mut queue = BTreeSet::new();
        for (number, span) in spans.iter().enumerate() {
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
            if (index, collection_id) >= position && !self.read_commit(span, layer)? {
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

    fn gap(&self, to: Index) -> RequestError {
        gap(self.scope, &self.cursor, to)
    }

    /// None if the records of the span are of no interest.
    fn layer_of(&self, span: &Span) -> Result<Option<Layer>, RequestError> {
        let FeedEvent { kind, index, .. } = span.opening;
        if kind == Kind::Drop || index == span.until || (self.is_latest && !span.is_current) {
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
        let seen = cuts::version_at(self.view, span.layer, layer, from - 1)?;
        let first = rows::changes_from(span.layer, seen + 1, Bytes::new()).first(self.view)?;
        let Some(((version, _), _)) = first else { return Ok(None) };
        Ok(cuts::published_at(self.view, span.layer, layer, version)?.filter(|at| *at < span.until))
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

    /// Reads the changes that became visible at the index of the cursor. After a cut, they have many versions.
    fn read_changes(&mut self, span: &Span, layer: &Layer) -> Result<bool, RequestError> {
        let index = self.cursor.index;
        let seen = cuts::version_at(self.view, span.layer, layer, index - 1)?;
        let (from, key) =
            (seen + 1, Bytes::new()).max((self.cursor.version, self.cursor.key.clone()));
        let newest = self.newest(span, layer);
        for row in rows::changes_from(span.layer, from, key).rows(self.view) {
            let ((version, key), change) = row?;
            if version > index {
                break;
            }
            self.cursor.version = version;
            self.cursor.key = key.clone();
            if self.reads_left.rows == 0 || self.reads_left.bytes == 0 {
                return Ok(false);
            }
            self.reads_left.rows -= 1;
            let (value, end) = match change {
                Change::DeleteRange { end } => (None, Some(end.unwrap_or_default())),
                _ if self.is_latest => match self.lookup.own_version(&newest, &key)? {
                    Some((newer, bytes)) if newer > version => {
                        self.reads_left = self.reads_left.minus(ScanBudget { rows: 0, bytes });
                        continue;
                    }
                    _ => (self.lookup.value(&newest, &key)?, None),
                },
                Change::Delete => (None, None),
                Change::Put => (Some(self.version(span, layer, &key, version)?), None),
            };
            let kind = match (&value, &end) {
                (Some(_), _) => Kind::Put,
                (None, Some(_)) => Kind::DeleteRange,
                (None, None) => Kind::Delete,
            };
            let end = end.unwrap_or_default().into();
            if !self.push(FeedEvent { end, ..span.event(kind, index, key, value) }) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    fn newest(&self, span: &Span, layer: &Layer) -> ReadView {
        ReadView::published(span.layer, layer, self.applied.index, self.applied.time)
    }

    /// The value that a put has written.
    fn version(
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

    fn read_content(&mut self, span: &Span, layer: &Layer) -> Result<bool, RequestError> {
        let index = self.cursor.index;
        let read_view = if self.is_latest {
            self.newest(span, layer)
        } else {
            readable_at(self.view, span.layer, layer, index)?
                .ok_or_else(|| self.gap(layer.gc_horizon.index))?
        };
        let keys = Keys { start: self.cursor.key.clone(), ..Keys::default() };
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
        let bytes = event.key.len() + event.end.len() + event.value.as_ref().map_or(0, Value::size);
        if !self.events.is_empty() && (self.left.rows == 0 || bytes as u64 > self.left.bytes) {
            return false;
        }
        self.left = self.left.minus(ScanBudget { rows: 1, bytes: bytes as u64 });
        self.events.push(event);
        true
    }
}
