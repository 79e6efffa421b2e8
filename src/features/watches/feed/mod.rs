//! The change feed of a scope, page by page (change data capture).
//!
//! A *scope* is a collection or a namespace. Its *feed* lists the writes to its records, and the
//! events of its collections, such as a rename, in the order of the Raft log. A *cursor* names the
//! next event to send. A *watch* is a client's stream of the feed, and may begin with the
//! *content*: all existing records.
//!
//! A cursor is untrusted input from the reader, so it never decides what may be read. Its
//! `scope_id` lets a watch follow a renamed collection, but only within the namespace of the
//! request, which is the unit of permissions.
//!
//! The events of collections divide the past into *spans*, in which a collection had one name and one
//! layer. The feed merges the changes of all spans by the index at which readers first saw them. A page
//! and the index up to which it is complete come from the same view, so a response never claims an index
//! before it has sent the events up to it.

mod expiries;
mod reader;
mod spans;

use bytes::Bytes;
use ratoon_model::kv::View;
use ratoon_model::limits::{KEY_BYTES_MAX, REPLICATION_COLLECTIONS_MAX};
use ratoon_model::proto::internal::v1::FeedCursor;
use ratoon_model::proto::v1;
use ratoon_model::proto::v1::event::Kind;
use ratoon_model::types::{
    ClusterTime, Code, CollectionId, CollectionName, Digest, Failure, Index, Revision, RunningTime,
    Scope, UnixTime,
};
use ratoon_store::commits::{index_at, last_commit, may_have_committed};
use ratoon_store::error::{RequestError, StateError};
use ratoon_store::read::lookup::Value;
use ratoon_store::read::merge_iterator::ScanBudget;
use ratoon_store::read::page_cursor::invalid;
use ratoon_store::read::read_view::{require_applied, tag_row};
use ratoon_store::stored::Placement;
use ratoon_store::tables::{CLUSTER, EVENTS};
use ratoon_store::transaction::Transaction;
use ratoon_store::{catalog, clock, gaps, namesakes, read};

use self::expiries::Position;
use self::spans::Spans;

/// How many events of other scopes an idle reader may have to skip in each read.
const SKIPPED_EVENTS_MAX: usize = 256;

/// A change. `changes.proto` explains the fields.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct FeedEvent {
    pub kind: Kind,
    pub index: Index,
    pub collection_id: CollectionId,
    pub collection: String,
    pub key: Bytes,
    pub value: Option<Value>,
    pub previous: Option<Value>,
    pub end: Bytes,
    pub previous_name: String,
    /// The encoded cursor after this event. It is set only for a watch.
    pub cursor: Bytes,
}

#[derive(Clone, Copy)]
struct FeedOptions {
    /// Whether only the last change of each key is reported, with its current value.
    is_latest: bool,
    /// Whether the reader is a watch. Only a watch gets expiries, and a cursor for each event. The
    /// receiver of a replication expires records itself.
    is_watch: bool,
}

pub struct FeedPage {
    pub events: Vec<FeedEvent>,
    pub cursor: FeedCursor,
    pub caught_up: bool,
    /// The work of reading the page, expressed as the bytes of records that take as long to read.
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
    Ok(scope_hash(&CLUSTER.read(view)?.id, scope))
}

/// The cursor before the first change after an index. `min_index` and `min_ms` let a later read
/// detect a replica that is behind, or that has a different Raft log.
pub fn cursor_after(
    view: &dyn View,
    scope: &Scope,
    index: Index,
) -> Result<FeedCursor, RequestError> {
    let id = catalog::scope_id(view, scope)?;
    let applied = require_applied(view, 0)?;
    Ok(FeedCursor {
        index: index.saturating_add(1),
        scope_id: if scope.name.is_some() { id } else { 0 },
        scope_hash: own_hash(view, scope)?,
        epoch: gaps::current(view)?,
        min_index: index,
        min_ms: if index == applied.index { applied.time.monotonic.as_millis() } else { 0 },
        ..FeedCursor::default()
    })
}

/// The cursor with which a watch begins.
pub fn start_watch(
    view: &dyn View,
    scope: &Scope,
    from: &Revision,
    with_content: bool,
) -> Result<FeedCursor, RequestError> {
    let index = match (from, scope.collection()) {
        (Revision::Now, _) => read::applied(view)?,
        (Revision::Index(index), _) => *index,
        (Revision::Time(unix_ms), _) => {
            index_at(view, UnixTime::from_millis(*unix_ms))?.unwrap_or(0)
        }
        (Revision::Tag(tag), Some(name)) => {
            tag_row(view, &name, catalog::collection(view, &name)?.collection_id, tag)?.at.index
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
    // The content is sent as of `index` itself; changes begin after it.
    let first_index = if is_initial { cursor.index - 1 } else { cursor.index };
    Ok(FeedCursor { index: first_index, with_content, is_initial, ..cursor })
}

/// Fails if another collection had this name at some time after the cursor. A watch follows one
/// collection by its id, and would silently omit the changes of the other collection. For example,
/// `orders` is dropped and created again while a watcher is disconnected.
fn refuse_namesake(
    view: &dyn View,
    name: &CollectionName,
    cursor: &FeedCursor,
) -> Result<(), RequestError> {
    let has_name = |place: Placement| {
        place.namespace == name.namespace.as_str() && place.name == name.name.as_str()
    };
    for row in EVENTS.scan().starting_at(&(cursor.index, CollectionId(0))).rows(view) {
        let ((index, id), event) = row?;
        if id != CollectionId(cursor.scope_id) && event.before.is_some_and(has_name) {
            let message = format!("{name} was another collection before index {index}");
            let hint = "watch the whole namespace, or begin again with the content (--content)";
            return Err(Failure::new(Code::CollectionNotFound, message).hint(hint).into());
        }
    }
    Ok(())
}

/// Fails if the cursor would lead through an earlier namespace with the same name. Skipping that
/// part would hide from the reader that its collections were dropped.
fn refuse_earlier_namespace(
    view: &dyn View,
    scope: &Scope,
    cursor: &FeedCursor,
) -> Result<(), RequestError> {
    let namespace = &scope.namespace;
    let created = namesakes::created_index(view, namespace)?;
    let Some(created) = created.filter(|created| cursor.index < *created) else { return Ok(()) };
    let from = (cursor.index, CollectionId(0));
    let to = (created, CollectionId(0));
    // Each collection of a dropped namespace has left it with an event.
    for row in EVENTS.scan().starting_at(&from).before(&to).rows(view) {
        let (_, event) = row?;
        if event.before.is_some_and(|place| place.namespace == namespace.as_str()) {
            let message = format!("{namespace} was another namespace before index {created}");
            let hint = "begin again with the content (--content), at that index or later";
            return Err(Failure::new(Code::BelowGcHorizon, message).hint(hint).into());
        }
    }
    Ok(())
}

/// The first response of a watch, whose cursor may be forged. The namespace must exist. Otherwise its drop
/// events would reveal its collections to any client that was later granted that name.
pub fn open_watch(
    view: &dyn View,
    scope: &Scope,
    cursor: &mut FeedCursor,
    is_latest: bool,
    size: ScanBudget,
) -> Result<v1::WatchResponse, RequestError> {
    let start_cursor = prost::Message::encode_to_vec(cursor).into();
    // This comes first: a replica that is behind must say so, instead of missing the namespace.
    let response = watch(view, scope, cursor, is_latest, size)?;
    catalog::require_namespace(view, &scope.namespace)?;
    Ok(v1::WatchResponse { start_cursor, ..response })
}

/// A later response of a watch.
pub fn watch(
    view: &dyn View,
    scope: &Scope,
    cursor: &mut FeedCursor,
    is_latest: bool,
    size: ScanBudget,
) -> Result<v1::WatchResponse, RequestError> {
    refuse_earlier_namespace(view, scope, cursor)?;
    let options = FeedOptions { is_latest, is_watch: true };
    let page = read_feed(view, scope, cursor, options, size, Spans::load)?;
    let now = read::time(view)?;
    let set_backs = clock::set_backs(view)?;
    let expires_at = |deadline: RunningTime| deadline.unix_at(set_backs.time_for(deadline, now));
    let content_index = cursor.is_initial.then_some(cursor.index);
    *cursor = page.cursor;

    let events = page.events.into_iter().map(|event| {
        let FeedEvent {
            kind,
            index,
            collection_id,
            collection,
            key,
            value,
            previous,
            end,
            previous_name,
            cursor,
        } = event;
        let previous = previous.map(|value| value.into_record(key.clone(), expires_at));
        let record = matches!(kind, Kind::Put | Kind::Delete | Kind::Expire | Kind::DeleteRange)
            .then(|| value.unwrap_or_default().into_record(key, expires_at));
        v1::Event {
            kind: kind.into(),
            index,
            collection_id: collection_id.0,
            collection,
            record,
            end,
            previous_name,
            previous,
            cursor,
        }
    });
    let mut events: Vec<_> = events.collect();
    if let Some(index) = content_index
        && !cursor.is_initial
    {
        insert_ready(&mut events, scope, index, cursor);
    }

    Ok(v1::WatchResponse {
        start_cursor: Bytes::new(),
        events,
        cursor: prost::Message::encode_to_vec(cursor).into(),
        index: if cursor.is_initial { 0 } else { cursor.index - 1 },
        caught_up: page.caught_up,
    })
}

/// Inserts the event that ends the initial content, which is the content at `index`. `later` is any
/// later cursor of the watch.
fn insert_ready(events: &mut Vec<v1::Event>, scope: &Scope, index: Index, later: &FeedCursor) {
    let later = FeedCursor { version: 0, key: Bytes::new(), ..later.clone() };
    let before = FeedCursor { index, collection_id: u64::MAX, is_initial: true, ..later.clone() };
    let after = FeedCursor { index: index + 1, collection_id: 0, ..later };

    // A reader that resumes after the last record of the content must still get the new event.
    let position = events.partition_point(|event| event.index <= index);
    if let Some(last) = events[..position].last_mut() {
        last.cursor = prost::Message::encode_to_vec(&before).into();
    }

    let ready = v1::Event {
        kind: Kind::Ready.into(),
        index,
        collection_id: after.scope_id,
        collection: scope.name.as_ref().map(ToString::to_string).unwrap_or_default(),
        cursor: prost::Message::encode_to_vec(&after).into(),
        ..Default::default()
    };
    events.insert(position, ready);
}

/// The events from a cursor on: at most `size.rows`. Only a page with a single event may exceed
/// `size.bytes`.
///
/// With `is_latest`, a change is omitted if its key was written again, and values are read from the
/// view.
pub fn feed(
    view: &dyn View,
    scope: &Scope,
    cursor: &FeedCursor,
    is_latest: bool,
    size: ScanBudget,
) -> Result<FeedPage, RequestError> {
    let options = FeedOptions { is_latest, is_watch: false };
    read_feed(view, scope, cursor, options, size, Spans::load)
}

/// Like `feed`, for a reader of one collection that needs only its records. It does not depend on the
/// events of collections, of which the whole cluster keeps a limited number.
pub fn record_feed(
    view: &dyn View,
    scope: &Scope,
    cursor: &FeedCursor,
    size: ScanBudget,
) -> Result<FeedPage, RequestError> {
    let options = FeedOptions { is_latest: false, is_watch: false };
    read_feed(view, scope, cursor, options, size, Spans::of_layers)
}

fn read_feed(
    view: &dyn View,
    scope: &Scope,
    cursor: &FeedCursor,
    options: FeedOptions,
    size: ScanBudget,
    load_spans: fn(&dyn View, &Scope, &FeedCursor) -> Result<Spans, RequestError>,
) -> Result<FeedPage, RequestError> {
    if cursor.scope_hash != own_hash(view, scope)? {
        return Err(invalid("belongs to another scope or cluster").into());
    }
    let key_bytes_max = KEY_BYTES_MAX + Position::OVERHEAD_BYTES;
    if cursor.index == 0 || cursor.key.len() > key_bytes_max || cursor.prefix.len() > KEY_BYTES_MAX
    {
        return Err(invalid("is malformed").into());
    }

    // The refusal must be temporary, so that the reader fails over to the cluster that has taken
    // over.
    let epoch = gaps::current(view)?;
    if cursor.epoch > epoch {
        let message = format!("this cluster was taken over by that of epoch {}", cursor.epoch);
        return Err(Failure::new(Code::Unavailable, message).hint("stop its nodes").into());
    }

    // This replica must not be behind the replica that sent the previous page.
    let applied = require_applied(view, cursor.read_at())?;
    if let Some(gap) = gaps::gap_at(view, cursor.read_at())? {
        return Err(gap.refusal(cursor.read_at()));
    }
    // The cursor has the commit time of that page's index. A different time means a different Raft
    // log.
    if cursor.min_ms > 0
        && !may_have_committed(view, cursor.min_index, ClusterTime::from_millis(cursor.min_ms))?
    {
        let message = format!(
            "the log of {scope} has another entry at index {} than before",
            cursor.min_index
        );
        let hint =
            "if its cluster was started from old disks, the reader has changes that it has lost";
        return Err(Failure::new(Code::Diverged, message).hint(hint).into());
    }

    reader::read_page(
        view,
        scope,
        &FeedCursor { epoch, ..cursor.clone() },
        applied,
        options,
        size,
        load_spans(view, scope, cursor)?,
    )
}

/// The refusal of a cursor after which changes up to the index `to` were deleted.
fn gap(scope: &Scope, cursor: &FeedCursor, to: Index) -> RequestError {
    let from = cursor.index - 1;
    let message = format!("some changes of {scope} between index {from} and {to} are gone");
    let hint = format!(
        "begin again with the content (--content), or accept the gap and watch from index {to}; a \
         longer history or a named watch keeps changes longer"
    );
    Failure::new(Code::BelowGcHorizon, message).hint(hint).into()
}

/// Whether the cursor's commit time is no longer stored. A feed then cannot tell if the cursor
/// comes from a different Raft log.
pub fn is_unprovable(cursor: &FeedCursor, view: &dyn View) -> Result<bool, StateError> {
    Ok(cursor.min_ms > 0 && last_commit(view, ClusterTime::from_millis(cursor.min_ms))?.is_none())
}

/// Whether a reader that has all changes should still move its cursor: to learn that records have
/// expired, or because the events of other scopes pile up after it.
pub fn is_outdated(
    view: &dyn View,
    scope: &Scope,
    cursor: &FeedCursor,
) -> Result<bool, StateError> {
    let events = EVENTS.scan().starting_at(&(cursor.index, CollectionId(0)));
    if events.rows(view).nth(SKIPPED_EVENTS_MAX).is_some() {
        return Ok(true);
    }
    let options = FeedOptions { is_latest: true, is_watch: true };
    let size = ScanBudget { rows: REPLICATION_COLLECTIONS_MAX, bytes: 0 };
    match read_feed(view, scope, cursor, options, size, Spans::load) {
        Ok(page) => Ok(!page.events.is_empty() || !page.caught_up),
        Err(RequestError::State(error)) => Err(error),
        Err(RequestError::Refused(_) | RequestError::NotReached { .. }) => Ok(true),
    }
}

/// Whether records or collections of a scope may have changed after an index.
pub fn has_changed(
    tx: &Transaction<'_>,
    scope: &Scope,
    index: Index,
) -> Result<bool, RequestError> {
    let cursor = cursor_after(tx, scope, index)?;
    let size = ScanBudget { rows: REPLICATION_COLLECTIONS_MAX, bytes: 0 };
    let is_latest = true;
    match feed(tx, scope, &cursor, is_latest, size) {
        Ok(page) => {
            tx.work_bytes.add(page.cost_bytes as usize);
            // A change of settings does not count. Events that were not read may be changes.
            let has_change =
                page.events.iter().any(|event| event.kind != v1::event::Kind::Configure);
            Ok(has_change || !page.caught_up)
        }
        // Without the feed, a change cannot be ruled out.
        Err(RequestError::Refused(_) | RequestError::NotReached { .. }) => Ok(true),
        Err(error) => Err(error),
    }
}
