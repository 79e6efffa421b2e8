//! The change feed of a scope, page by page.
//!
//! The events of collections divide the past into *spans*, in which a collection had one name and one
//! layer. The feed merges the changes of all spans by the index at which readers first saw them. A page
//! and the index that it vouches for come from the same view, so a heartbeat cannot overtake an event.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use crate::codec::stored::{
    Applied, Change, Cluster, CollectionEvent, Counters, Layer, Placement, Record as Row,
};
use crate::kv::{Family, View};
use crate::limits::{KEY_BYTES_MAX, SCAN_PAGE_READ_BYTES_MAX};
use crate::proto::internal::v1::FeedCursor;
use crate::proto::v1::{self, event::Kind};
use crate::types::{Code, CollectionId, CollectionName, Digest, Failure, Index, Moment, Scope};

use super::lookup::{Lookup, Value};
use super::merge_iterator::{Keys, MergeIterator, Next, ScanBudget};
use super::page_cursor::invalid;
use super::range_deletions::ROW_COST_BYTES;
use super::read_view::{ReadView, readable_at, require_applied, tag_row};
use crate::state::commits::{index_at, may_have_committed};
use crate::state::error::{RequestError, StateError};
use crate::state::key::Key;
use crate::state::{catalog, cuts, rows};

/// The `version` of a cursor within the content of a collection. No record has this version.
const CONTENT: Index = 1;
/// A page reads at most this many rows for each event that it may return.
const ROWS_READ_PER_EVENT: usize = 8;

/// A change. `changes.proto` explains the fields.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct FeedEvent {
    pub kind: Kind,
    pub index: Index,
    pub collection_id: CollectionId,
    pub collection: String,
    pub key: Bytes,
    pub value: Option<Value>,
    pub end: Bytes,
    pub previous_name: String,
}

pub struct FeedPage {
    pub events: Vec<FeedEvent>,
    pub cursor: FeedCursor,
    pub caught_up: bool,
    /// What the page has read, as the bytes of records that take as long.
    pub cost_bytes: u64,
}

/// The first bytes of a digest, where a collision does little harm.
pub fn short_hash(bytes: &[u8]) -> u64 {
    let digest = Digest::of(bytes).0;
    u64::from_le_bytes(std::array::from_fn(|at| digest[at]))
}

/// Identifies a scope among all clusters.
pub fn scope_hash(cluster: &[u8], scope: &Scope) -> u64 {
    short_hash(&[cluster, scope.to_string().as_bytes()].concat())
}

pub fn own_hash(view: &dyn View, scope: &Scope) -> Result<u64, StateError> {
    Ok(scope_hash(&rows::required::<Cluster>(view, &Key::Cluster)?.id, scope))
}

/// The cursor before the first change after an index.
pub fn cursor_after(
    view: &dyn View,
    scope: &Scope,
    index: Index,
) -> Result<FeedCursor, RequestError> {
    let (id, applied) = (catalog::scope_id(view, scope)?, require_applied(view, 0)?);
    Ok(FeedCursor {
        index: index.saturating_add(1),
        scope_id: if scope.name.is_some() { id } else { 0 },
        scope_hash: own_hash(view, scope)?,
        min_index: index,
        min_ms: if index == applied.index { applied.time.monotonic_ms } else { 0 },
        ..FeedCursor::default()
    })
}

/// The cursor with which a watch begins.
pub fn start_watch(
    view: &dyn View,
    scope: &Scope,
    from: &Moment,
    with_content: bool,
) -> Result<FeedCursor, RequestError> {
    let index = match (from, scope.collection()) {
        (Moment::Now, _) => super::applied(view)?,
        (Moment::Index(index), _) => *index,
        (Moment::Time(unix_ms), _) => index_at(view, *unix_ms)?.unwrap_or(0),
        (Moment::Tag(tag), Some(name)) => {
            tag_row(view, &name, catalog::scope_id(view, scope)?, tag)?.at.index
        }
        _ => {
            let message = "a watch begins at an index, a time, or a tag of its collection";
            return Err(Failure::new(Code::InvalidArgument, message).into());
        }
    };
    let cursor = cursor_after(view, scope, index)?;
    if let Some(name) = scope.collection() {
        refuse_namesake(view, &name, &cursor)?;
    }
    let is_initial = with_content && index > 0;
    Ok(FeedCursor {
        index: cursor.index - u64::from(is_initial),
        with_content,
        is_initial,
        ..cursor
    })
}

/// Fails if another collection had this name after a cursor: a watch would skip its last changes.
fn refuse_namesake(
    view: &dyn View,
    name: &CollectionName,
    cursor: &FeedCursor,
) -> Result<(), RequestError> {
    let has_name =
        |it: Placement| it.namespace == name.namespace.as_str() && it.name == name.name.as_str();
    for row in
        rows::events().starting_at(&Key::Event { index: cursor.index, collection_id: 0 }).rows(view)
    {
        let ((index, id), event) = row?;
        if id != cursor.scope_id && event.before.is_some_and(has_name) {
            let message = format!("{name} was another collection before index {index}");
            let hint = "watch the whole namespace, or begin again with the content (--content)";
            return Err(Failure::new(Code::CollectionNotFound, message).hint(hint).into());
        }
    }
    Ok(())
}

/// One response of a watch.
pub fn watch(
    view: &dyn View,
    scope: &Scope,
    cursor: &mut FeedCursor,
    is_latest: bool,
    size: ScanBudget,
) -> Result<v1::WatchResponse, RequestError> {
    let (page, now) = (feed(view, scope, cursor, is_latest, size)?, super::time(view)?);
    *cursor = page.cursor;
    let events = page.events.into_iter().map(|event| {
        let FeedEvent { kind, index, collection_id, collection, key, value, end, previous_name } =
            event;
        let record = matches!(kind, Kind::Put | Kind::Delete | Kind::DeleteRange)
            .then(|| value.unwrap_or_default().into_record(key, now));
        v1::Event {
            kind: kind.into(),
            index,
            collection_id,
            collection,
            record,
            end,
            previous_name,
        }
    });
    Ok(v1::WatchResponse {
        events: events.collect(),
        cursor: prost::Message::encode_to_vec(cursor).into(),
        index: if cursor.is_initial { 0 } else { cursor.index - 1 },
        caught_up: page.caught_up,
    })
}

/// The events from a cursor on: at most `size.rows`, and more than `size.bytes` only if it is one.
///
/// With `is_latest`, a change is omitted if its key was written again, and values are those of the view.
pub fn feed(
    view: &dyn View,
    scope: &Scope,
    cursor: &FeedCursor,
    is_latest: bool,
    size: ScanBudget,
) -> Result<FeedPage, RequestError> {
    if cursor.scope_hash != own_hash(view, scope)? {
        return Err(invalid("belongs to another scope or cluster").into());
    }
    if cursor.index == 0 || cursor.key.len() > KEY_BYTES_MAX {
        return Err(invalid("is malformed").into());
    }
    let applied = require_applied(view, cursor.min_index.max(cursor.index - 1))?;
    if cursor.min_ms > 0 && !may_have_committed(view, cursor.min_index, cursor.min_ms)? {
        let message = format!(
            "the log of {scope} has another entry at index {} than before",
            cursor.min_index
        );
        let hint =
            "if its cluster was started from old disks, the reader has changes that it has lost";
        return Err(Failure::new(Code::Diverged, message).hint(hint).into());
    }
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

/// A collection from one of its events to the next.
struct Span {
    /// The event that began it; of no kind if that was before the cursor.
    opening: FeedEvent,
    layer: u64,
    /// Index of the next event.
    until: Index,
    /// The collection is still in the scope, with this layer.
    is_current: bool,
}

impl Span {
    fn new(collection_id: CollectionId, index: Index, kind: Kind, place: &Placement) -> Span {
        let collection = place.name.clone();
        let opening = FeedEvent { kind, index, collection_id, collection, ..FeedEvent::default() };
        Span { opening, layer: place.layer, until: Index::MAX, is_current: false }
    }

    fn event(&self, kind: Kind, index: Index, key: Bytes, value: Option<Value>) -> FeedEvent {
        FeedEvent { kind, index, key, value, previous_name: String::new(), ..self.opening.clone() }
    }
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
        let spans = self.spans()?;
        self.catalog_rows += spans.len() * ROWS_READ_PER_EVENT;
        let layers: Vec<_> = spans.iter().map(|it| self.layer_of(it)).collect::<Result<_, _>>()?;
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
        cursor.is_initial &= index == cursor.index;
        (cursor.index, cursor.collection_id) = (index, collection_id);
        (cursor.version, cursor.key) = (0, Bytes::new());
    }

    /// The collections of the scope now.
    fn current(&self) -> Result<BTreeMap<CollectionId, Placement>, StateError> {
        let namespace = &self.scope.namespace;
        if self.scope.name.is_some() {
            let id = self.cursor.scope_id;
            let place = catalog::placement(self.view, id)?;
            let place = place.filter(|place| place.namespace == namespace.as_str());
            return Ok(place.map(|place| (id, place)).into_iter().collect());
        }
        let collections = rows::collections(Some(namespace)).rows(self.view).map(|row| {
            let (name, entry) = row?;
            let (namespace, name) = (namespace.to_string(), name.name.to_string());
            Ok((entry.collection_id, Placement { namespace, name, layer: entry.layer }))
        });
        collections.collect()
    }

    /// The spans from the cursor on.
    fn spans(&mut self) -> Result<Vec<Span>, RequestError> {
        let FeedCursor { index: start, is_initial, scope_id, .. } = self.cursor;
        let first_kind = if is_initial { Kind::Enter } else { Kind::Unspecified };
        let from = start + u64::from(is_initial);
        let trimmed_to = rows::required::<Counters>(self.view, &Key::Counters)?.events_trimmed_to;
        if trimmed_to >= from {
            return Err(self.gap(trimmed_to));
        }
        let mut spans: BTreeMap<CollectionId, Vec<Span>> = BTreeMap::new();
        let events = rows::events().starting_at(&Key::Event { index: from, collection_id: 0 });
        for row in events.rows(self.view) {
            let ((index, id), CollectionEvent { before, after, is_empty }) = row?;
            self.catalog_rows += 1;
            let is_in_scope = |place: &Placement| {
                place.namespace == self.scope.namespace.as_str() && [0, id].contains(&scope_id)
            };
            let (before, after) = (before.filter(is_in_scope), after.filter(is_in_scope));
            let (kind, place) = match (&before, &after) {
                (None, None) => continue,
                (None, Some(after)) if is_empty => (Kind::Create, after),
                (None, Some(after)) => (Kind::Enter, after),
                (Some(before), None) => (Kind::Drop, before),
                (Some(before), Some(after)) if before.layer != after.layer => {
                    (Kind::Truncate, after)
                }
                (Some(before), Some(after)) if before.name != after.name => (Kind::Rename, after),
                (Some(_), Some(after)) => (Kind::Configure, after),
            };
            let first = before.iter().map(|before| Span::new(id, start, first_kind, before));
            let of_collection = spans.entry(id).or_insert_with(|| first.collect());
            let mut span = Span::new(id, index, kind, place);
            if let Some(previous) = of_collection.last_mut() {
                previous.until = index;
                if kind == Kind::Rename {
                    span.opening.previous_name = previous.opening.collection.clone();
                }
            }
            of_collection.push(span);
        }
        for (id, place) in self.current()? {
            let all =
                spans.entry(id).or_insert_with(|| vec![Span::new(id, start, first_kind, &place)]);
            let since_drop = all.iter_mut().rev().take_while(|it| it.opening.kind != Kind::Drop);
            since_drop.for_each(|span| span.is_current = span.layer == place.layer);
        }
        if spans.is_empty() {
            catalog::require_namespace(self.view, &self.scope.namespace)?;
            if self.scope.name.is_some() {
                let message = format!("the watched collection {} was dropped", self.scope);
                return Err(Failure::new(Code::CollectionNotFound, message).into());
            }
        }
        Ok(spans.into_values().flatten().collect())
    }

    /// None if the records of the span are of no interest.
    fn layer_of(&self, span: &Span) -> Result<Option<Layer>, RequestError> {
        let FeedEvent { kind, index, .. } = span.opening;
        if kind == Kind::Drop || index == span.until || (self.is_latest && !span.is_current) {
            return Ok(None);
        }
        let layer = rows::find::<Layer>(self.view, &Key::Layer(span.layer))?;
        let layer = layer.ok_or_else(|| self.gap(span.until))?;
        match layer.changes.trimmed_to >= index + u64::from(kind == Kind::Enter) {
            true => Err(self.gap(layer.changes.trimmed_to.max(layer.gc_horizon.index))),
            false => Ok(Some(layer)),
        }
    }

    fn gap(&self, to: Index) -> RequestError {
        let (scope, from) = (self.scope, self.cursor.index - 1);
        let message = format!("some changes of {scope} between index {from} and {to} are gone");
        let hint = format!(
            "begin again with the content (--content), or accept the gap and watch from index {to}; a \
             longer history or a slot keeps changes longer"
        );
        Failure::new(Code::BelowGcHorizon, message).hint(hint).into()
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
        let seen = cuts::version_at(self.view, span.layer, layer, index - 1)?;
        let (from, key) =
            (seen + 1, Bytes::new()).max((self.cursor.version, self.cursor.key.clone()));
        let newest = self.newest(span, layer);
        for row in rows::changes_from(span.layer, from, key).rows(self.view) {
            let ((version, key), change) = row?;
            if version > index {
                break;
            }
            (self.cursor.version, self.cursor.key) = (version, key.clone());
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
        let read_view = match self.is_latest {
            true => self.newest(span, layer),
            false => readable_at(self.view, span.layer, layer, index)?
                .ok_or_else(|| self.gap(layer.gc_horizon.index))?,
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
