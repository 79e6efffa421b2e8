//! Divides the history of the collections in a change feed into *spans*. It reads no records.
//!
//! A feed covers a *scope*: a collection or a namespace. An *event* is a change of a collection
//! itself. It stores the collection's *placement* before and after: its namespace, its name, and
//! the *layer* that stores its records. A span lasts from one event to the next. For example:
//!
//! | event | span | name | layer |
//! |---|---|---|---|
//! | create at index 10 | 10..20 | `a` | 1 |
//! | rename at index 20 | 20..30 | `b` | 1 |
//! | truncate at index 30 | 30.. | `b` | 2 |

use std::collections::BTreeMap;

use bytes::Bytes;
use ratoon_model::kv::View;
use ratoon_model::proto::internal::v1::FeedCursor;
use ratoon_model::proto::v1::event::Kind;
use ratoon_model::types::{Code, CollectionId, Failure, Index, LayerId, Scope};
use ratoon_store::catalog;
use ratoon_store::error::{RequestError, StateError};
use ratoon_store::read::lookup::Value;
use ratoon_store::stored::{CollectionEvent, Placement};
use ratoon_store::tables::{COLLECTIONS, COUNTERS, EVENTS, LAYERS};

use super::{FeedEvent, gap};

/// A collection from one of its events to the next.
pub struct Span {
    /// The event that began it. Its kind is `Unspecified` if that was before the cursor.
    pub opening: FeedEvent,
    pub layer: LayerId,
    /// The index of the collection's next event, or `Index::MAX` if there is none.
    pub until: Index,
    /// Whether the collection is still in the scope, with this layer.
    pub is_current: bool,
    /// Whether the collection was purged later. If so, its records are not reported.
    pub is_purged: bool,
}

impl Span {
    fn new(collection_id: CollectionId, index: Index, kind: Kind, place: &Placement) -> Span {
        let collection = place.name.clone();
        let opening = FeedEvent { kind, index, collection_id, collection, ..FeedEvent::default() };
        Span { opening, layer: place.layer, until: Index::MAX, is_current: false, is_purged: false }
    }

    /// An event for a record of this span's collection.
    pub fn event(&self, kind: Kind, index: Index, key: Bytes, value: Option<Value>) -> FeedEvent {
        FeedEvent { kind, index, key, value, previous_name: String::new(), ..self.opening.clone() }
    }
}

/// The spans from a cursor on, by collection and then by index.
pub struct Spans {
    pub all: Vec<Span>,
    /// The rows of events that were read, including the events of other scopes.
    pub event_rows: usize,
}

impl Spans {
    /// Replays the events after the cursor, and then adds the collections that have had none.
    pub fn load(
        view: &dyn View,
        scope: &Scope,
        cursor: &FeedCursor,
    ) -> Result<Spans, RequestError> {
        // A watch that begins with all existing records treats each collection as if it entered the
        // scope at the cursor. These records already reflect the events at that index.
        let (first_kind, from) = if cursor.is_initial {
            (Kind::Enter, cursor.index + 1)
        } else {
            (Kind::Unspecified, cursor.index)
        };
        let trimmed_to = COUNTERS.read(view)?.events_trimmed_to;
        if trimmed_to >= from {
            return Err(gap(scope, cursor, trimmed_to));
        }

        let first_span = |id, place: &Placement| Span::new(id, cursor.index, first_kind, place);
        let mut spans: BTreeMap<CollectionId, Vec<Span>> = BTreeMap::new();
        let mut event_rows = 0;
        let events = EVENTS.scan().starting_at(&(from, CollectionId(0)));
        for row in events.rows(view) {
            let ((index, id), CollectionEvent { before, after, is_empty, is_purged }) = row?;
            event_rows += 1;

            // The `scope_id` of a namespace is 0.
            let is_watched = cursor.scope_id == 0 || cursor.scope_id == id.0;
            let is_in_scope =
                |place: &Placement| is_watched && place.namespace == scope.namespace.as_str();
            let before = before.filter(is_in_scope);
            let after = after.filter(is_in_scope);
            let Some((kind, place)) = classify(before.as_ref(), after.as_ref(), is_empty) else {
                continue;
            };

            // A collection that was in the scope before its first event has a span up to that event.
            let earlier = before.iter().map(|before| first_span(id, before));
            let of_collection = spans.entry(id).or_insert_with(|| earlier.collect());
            append(of_collection, Span::new(id, index, kind, place));
            if is_purged {
                of_collection.iter_mut().for_each(|span| span.is_purged = true);
            }
        }

        for (id, place) in current_places(view, scope, cursor)? {
            let all = spans.entry(id).or_insert_with(|| vec![first_span(id, &place)]);
            // A collection may have left the scope and returned. Its spans from before it left are
            // not current.
            for span in all.iter_mut().rev().take_while(|span| span.opening.kind != Kind::Drop) {
                span.is_current = span.layer == place.layer;
            }
        }

        if spans.is_empty() {
            catalog::require_namespace(view, &scope.namespace)?;
            if scope.name.is_some() {
                let message = format!("the watched collection {scope} was dropped");
                return Err(Failure::new(Code::CollectionNotFound, message).into());
            }
        }
        Ok(Spans { all: spans.into_values().flatten().collect(), event_rows })
    }

    /// One span, without a name, for each layer that the cursor's collection has had since.
    pub fn of_layers(
        view: &dyn View,
        scope: &Scope,
        cursor: &FeedCursor,
    ) -> Result<Spans, RequestError> {
        let collection_id = CollectionId(cursor.scope_id);
        let mut kind = if cursor.is_initial { Kind::Enter } else { Kind::Unspecified };
        let mut index = cursor.index;
        let mut all = Vec::new();
        while index < Index::MAX {
            let gone = || gap(scope, cursor, index);
            let id = catalog::descriptor_at(view, collection_id, index)?.ok_or_else(gone)?.layer;
            let layer = LAYERS.get(view, &id)?.ok_or_else(gone)?;
            let until = layer.closed_at.unwrap_or(Index::MAX);
            if until <= index || layer.is_being_removed() {
                return Err(gone());
            }
            let opening = FeedEvent { kind, index, collection_id, ..FeedEvent::default() };
            let is_current = layer.closed_at.is_none();
            all.push(Span { opening, layer: id, until, is_current, is_purged: false });
            kind = Kind::Truncate;
            index = until;
        }
        Ok(Spans { all, event_rows: 0 })
    }
}

/// Ends the last span of a collection where the next one begins.
fn append(spans: &mut Vec<Span>, mut next: Span) {
    if let Some(previous) = spans.last_mut() {
        previous.until = next.opening.index;
        if next.opening.kind == Kind::Rename {
            next.opening.previous_name = previous.opening.collection.clone();
        }
    }
    spans.push(next);
}

/// What an event means to a reader of the scope. A side that is outside the scope is None.
fn classify<'a>(
    before: Option<&'a Placement>,
    after: Option<&'a Placement>,
    is_empty: bool,
) -> Option<(Kind, &'a Placement)> {
    Some(match (before, after) {
        (None, None) => return None,
        (None, Some(after)) if is_empty => (Kind::Create, after),
        (None, Some(after)) => (Kind::Enter, after),
        (Some(before), None) => (Kind::Drop, before),
        (Some(before), Some(after)) if before.layer != after.layer => (Kind::Truncate, after),
        (Some(before), Some(after)) if before.name != after.name => (Kind::Rename, after),
        (Some(_), Some(after)) => (Kind::Configure, after),
    })
}

/// The collections of the scope now. A watched collection is found by its id, so it may be renamed.
fn current_places(
    view: &dyn View,
    scope: &Scope,
    cursor: &FeedCursor,
) -> Result<BTreeMap<CollectionId, Placement>, StateError> {
    let namespace = &scope.namespace;
    if scope.name.is_some() {
        let place = catalog::placement(view, CollectionId(cursor.scope_id))?;
        let place = place.filter(|place| place.namespace == namespace.as_str());
        return Ok(place.map(|place| (CollectionId(cursor.scope_id), place)).into_iter().collect());
    }
    let collections = COLLECTIONS.with_prefix(namespace).rows(view).map(|row| {
        let (name, entry) = row?;
        let namespace = namespace.to_string();
        let name = name.name.to_string();
        Ok((entry.collection_id, Placement { namespace, name, layer: entry.layer }))
    });
    collections.collect()
}
