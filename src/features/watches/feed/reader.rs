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
//! 3. otherwise, the records that expired or were revived at that index, and then the writes that became visible there.
//!
//! A write is reported at the index that has published it, which can be above the *version* under which it
//! is stored: see `visibility`.
//!
//! The cursor is `(index, collection_id, version, key)`. The reader moves it to each event *before* it
//! tries to add that event to the page. So wherever a page ends, the cursor names the next event.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

use bytes::Bytes;
use prost::Message;
use ratoon_model::kv::{Family, View};
use ratoon_model::limits::{RANGE_CACHE_BYTES_MAX, SCAN_PAGE_READ_BYTES_MAX};
use ratoon_model::proto::internal::v1::FeedCursor;
use ratoon_model::proto::v1::event::Kind;
use ratoon_model::types::{CollectionId, Index, Revision, Scope};
use ratoon_store::change_log::{Changed, changes_from};
use ratoon_store::error::{RequestError, StateError};
use ratoon_store::expiries::{self, LayerClock};
use ratoon_store::key::record_row;
use ratoon_store::read::covers::ROW_COST_BYTES;
use ratoon_store::read::lookup::{Lookup, Value};
use ratoon_store::read::merge_iterator::{Keys, MergeIterator, Next, ScanBudget};
use ratoon_store::read::read_view::{ReadView, readable_at};
use ratoon_store::stored::{self, Applied, Change, Layer, Record as Row};
use ratoon_store::tables::LAYERS;
use ratoon_store::{catalog, visibility};

use super::expiries::{Candidate, Candidates, EXTRA_SERIES_MAX, Position};
use super::spans::{Span, Spans};
use super::{FeedEvent, FeedOptions, FeedPage, gap};

/// The `version` of a cursor that is before all events of its index and collection.
const OPENING: Index = 0;
/// The `version` of a cursor within the content of a collection. No record has this version.
const CONTENT: Index = 1;
/// The `version` of a cursor within the expiries of a collection. It can equal `CONTENT`, because a
/// collection never has both at one index.
const EXPIRIES: Index = CONTENT;
/// The maximum number of rows that a page reads for each event that it may return.
const ROWS_READ_PER_EVENT: usize = 8;

/// Reads one page of a feed. The caller must have checked the cursor.
pub fn read_page(
    view: &dyn View,
    scope: &Scope,
    cursor: &FeedCursor,
    applied: Applied,
    FeedOptions { is_latest, is_watch }: FeedOptions,
    size: ScanBudget,
    spans: Spans,
) -> Result<FeedPage, RequestError> {
    let mut reader = Reader {
        view,
        lookup: Lookup::new(view),
        scope,
        applied,
        is_latest,
        is_watch,
        series_left: EXTRA_SERIES_MAX,
        space_left: size,
        reads_left: ScanBudget {
            rows: size.rows * ROWS_READ_PER_EVENT,
            bytes: SCAN_PAGE_READ_BYTES_MAX,
        },
        cursor: FeedCursor {
            min_index: applied.index,
            min_ms: applied.time.monotonic.as_millis(),
            ..cursor.clone()
        },
        events: Vec::new(),
        catalog_rows: 0,
        setup_bytes: 0,
    };

    let caught_up = reader.read(spans)? == Progress::Finished;
    reader.complete_last_event();

    let cost_bytes = SCAN_PAGE_READ_BYTES_MAX - reader.reads_left.bytes
        + (reader.catalog_rows * ROW_COST_BYTES) as u64
        + reader.range_bytes();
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
    /// Whether only the last change of each key is reported, with its current value.
    is_latest: bool,
    is_watch: bool,
    series_left: usize,
    /// What the page may still return.
    space_left: ScanBudget,
    /// What the page may still read.
    reads_left: ScanBudget,
    /// How many rows were read to find the spans. They count toward the cost, but never end a page.
    catalog_rows: usize,
    /// The cost of the range deletions that were loaded to read contents.
    setup_bytes: u64,
    cursor: FeedCursor,
    events: Vec<FeedEvent>,
}

/// What a span has not reported yet.
struct Pending<'a> {
    /// The next index with its opening event, or with writes.
    commit: Option<Index>,
    expiries: Option<Candidates<'a>>,
}

impl Pending<'_> {
    fn next_index(&self) -> Option<Index> {
        let expiry = self.expiries.as_ref().and_then(Candidates::next_index);
        self.commit.into_iter().chain(expiry).min()
    }
}

/// The outcome of one part of a read.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Progress {
    Finished,
    PageFull,
}

impl Reader<'_> {
    /// Merges the spans, up to the applied index.
    fn read(&mut self, spans: Spans) -> Result<Progress, RequestError> {
        let Spans { all: spans, event_rows } = spans;
        self.catalog_rows = event_rows + spans.len() * ROWS_READ_PER_EVENT;
        let layers: Vec<_> =
            spans.iter().map(|span| self.layer_of(span)).collect::<Result<_, _>>()?;

        // Has one entry for each unfinished span: the next index at which it has something to
        // report, its collection, and its position in `spans`.
        let mut queue = BTreeSet::new();
        let mut all_pending = Vec::with_capacity(spans.len());
        for (number, span) in spans.iter().enumerate() {
            // The kind is `Unspecified` if the span began before the cursor.
            let commit = match span.opening.kind {
                Kind::Unspecified => self.next_commit(span, &layers[number], span.opening.index)?,
                _ => Some(span.opening.index),
            };
            let pending = Pending { commit, expiries: self.expiries_of(span, &layers[number])? };
            queue.extend(
                pending.next_index().map(|index| (index, span.opening.collection_id, number)),
            );
            all_pending.push(pending);
        }

        // The feed of a dropped namespace reports only the drops: its name may have a new owner already.
        if queue.iter().any(|(_, _, number)| layers[*number].is_some()) {
            catalog::require_namespace(self.view, &self.scope.namespace)?;
        }

        while let Some((index, collection_id, number)) = queue.pop_first() {
            let span = &spans[number];
            let layer = &layers[number];
            let pending = &mut all_pending[number];

            let position = (self.cursor.index, CollectionId(self.cursor.collection_id));
            if (index, collection_id) > position {
                self.move_to(index, collection_id);
                if self.range_bytes() > RANGE_CACHE_BYTES_MAX {
                    return Ok(Progress::PageFull);
                }
            }

            let is_already_sent = (index, collection_id) < position;
            if !is_already_sent && self.read_commit(span, layer, pending)? == Progress::PageFull {
                return Ok(Progress::PageFull);
            }

            if pending.commit == Some(index) {
                pending.commit = self.next_commit(span, layer, index + 1)?;
            }
            queue.extend(pending.next_index().map(|index| (index, collection_id, number)));
        }

        self.move_to(self.applied.index + 1, CollectionId(0));
        Ok(Progress::Finished)
    }

    fn move_to(&mut self, index: Index, collection_id: CollectionId) {
        let cursor = &mut self.cursor;
        if index != cursor.index {
            cursor.is_initial = false;
        }
        cursor.index = index;
        cursor.collection_id = collection_id.0;
        cursor.version = OPENING;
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
        let layer = LAYERS.get(self.view, &span.layer)?;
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
        Ok(visibility::next_change(self.view, span.layer, layer, from)?
            .filter(|at| *at < span.until))
    }

    /// Reads what happened to a collection at the index of the cursor.
    fn read_commit(
        &mut self,
        span: &Span,
        layer: &Option<Layer>,
        pending: &mut Pending<'_>,
    ) -> Result<Progress, RequestError> {
        let index = self.cursor.index;
        let is_opening = index == span.opening.index && span.opening.kind != Kind::Unspecified;
        if is_opening && self.cursor.version == OPENING {
            if self.push(span.opening.clone()) == Progress::PageFull {
                return Ok(Progress::PageFull);
            }
            self.cursor.version = CONTENT;
        }
        if let (Some(layer), Some(expiries)) = (layer, &mut pending.expiries) {
            let progress = self.read_expiries(span, layer, expiries)?;
            if progress == Progress::PageFull || pending.commit != Some(index) {
                return Ok(progress);
            }
        }
        let is_entering = is_opening && span.opening.kind == Kind::Enter;
        match layer {
            Some(layer) if !is_entering => self.read_changes(span, layer),
            Some(layer) if self.cursor.with_content => self.read_content(span, layer),
            _ => Ok(Progress::Finished),
        }
    }

    /// Reads the changes that became visible at the index of the cursor.
    fn read_changes(&mut self, span: &Span, layer: &Layer) -> Result<Progress, RequestError> {
        let index = self.cursor.index;
        for versions in visibility::versions_published_at(self.view, span.layer, layer, index)? {
            if self.read_versions(span, layer, versions)? == Progress::PageFull {
                return Ok(Progress::PageFull);
            }
        }
        Ok(Progress::Finished)
    }

    /// What the range deletions that were loaded count toward this page.
    fn range_bytes(&self) -> u64 {
        self.lookup.range_bytes + self.setup_bytes
    }

    fn read_versions(
        &mut self,
        span: &Span,
        layer: &Layer,
        versions: RangeInclusive<Index>,
    ) -> Result<Progress, RequestError> {
        let first_change = (*versions.start(), Bytes::new());
        let cursor_position = (self.cursor.version, self.cursor.key.clone());
        // An earlier page may have ended in the middle of these changes.
        let (from, key) = first_change.max(cursor_position);
        let mut newest = self.newest(span, layer);
        if self.is_latest {
            newest = self.shown(layer, newest, &Revision::Now)?;
        }
        for row in changes_from(self.view, span.layer, from, key) {
            let changed = row?;
            if !versions.contains(&changed.version) {
                break;
            }
            self.cursor.version = changed.version;
            self.cursor.key = changed.key.clone();
            if self.reads_left.is_spent() {
                return Ok(Progress::PageFull);
            }
            self.reads_left.rows -= 1;
            let Some(event) = self.event_of(span, layer, &newest, changed)? else { continue };
            let progress = self.push(event);
            if progress == Progress::PageFull {
                return Ok(Progress::PageFull);
            }
        }
        Ok(Progress::Finished)
    }

    /// The event for one change; None if this feed does not report the change.
    fn event_of(
        &mut self,
        span: &Span,
        layer: &Layer,
        newest: &ReadView,
        Changed { version, key, change }: Changed,
    ) -> Result<Option<FeedEvent>, RequestError> {
        if !concerns_prefix(&change, &key, &self.cursor.prefix) {
            return Ok(None);
        }

        let index = self.cursor.index;
        if !self.is_latest && version < index && layer.changes.first_watermark > 0 {
            // A replication can stage a key several times. No reader has seen the earlier values.
            let published = ReadView::of_layer(span.layer, layer, index, self.applied.time);
            if self.is_overwritten(&published, &key, version)? {
                return Ok(None);
            }
        }

        let value = match change {
            Change::DeleteRange { end } => {
                let end = end.unwrap_or_default().into();
                return Ok(Some(FeedEvent {
                    end,
                    ..span.event(Kind::DeleteRange, index, key, None)
                }));
            }
            Change::Put | Change::Delete if self.is_latest => {
                if self.is_overwritten(newest, &key, version)? {
                    return Ok(None);
                }
                self.lookup.value(newest, &key)?
            }
            Change::Put => Some(self.written_value(span, layer, &key, version)?),
            Change::Delete => None,
        };

        let mut event = match value {
            Some(value) if self.is_published_too_late(span, layer, &value)? => {
                span.event(Kind::Expire, index, key, None)
            }
            Some(value) => span.event(Kind::Put, index, key, Some(value)),
            None => span.event(Kind::Delete, index, key, None),
        };
        if self.cursor.with_previous {
            event.previous = self.replaced_value(span, layer, &event.key)?;
        }
        Ok(Some(event))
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
        let before = at(self.cursor.index - 1)?;
        let after = at(self.cursor.index)?;
        let replaced = ReadView { time: after.time, ..before };
        let replaced = self.shown(layer, replaced, &Revision::Index(after.index))?;
        Ok(self.lookup.value(&replaced, key)?)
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

    /// Hides from a watch what reads of a revision hide. A replication copies these records, too.
    fn shown(
        &self,
        layer: &Layer,
        read_view: ReadView,
        revision: &Revision,
    ) -> Result<ReadView, StateError> {
        if !self.is_watch || (!layer.stored.has_expiry && layer.below.is_empty()) {
            return Ok(read_view);
        }
        read_view.shown_for(self.view, revision)
    }

    /// The value that the put at `version` has written.
    fn written_value(
        &mut self,
        span: &Span,
        layer: &Layer,
        key: &Bytes,
        version: Index,
    ) -> Result<Value, RequestError> {
        let row = self.view.get(Family::Records, &record_row(span.layer, key, version))?;
        let row = row.ok_or_else(|| self.gap(layer.gc_horizon.index))?;
        let (Row::Value { expires, content_type, value }, stamp) = stored::decode_stamped(&row)?
        else {
            return Err(StateError::corrupt("a put has written a tombstone").into());
        };
        let content_type = content_type.to_owned();
        let bytes = row.slice_ref(value);
        let published = self.lookup.publications.of_row([], span.layer, version, stamp)?;
        Ok(Value { version, published, expires, content_type, bytes, increment: None })
    }

    /// Reports every record of a collection that enters the feed, from the key of the cursor on.
    fn read_content(&mut self, span: &Span, layer: &Layer) -> Result<Progress, RequestError> {
        let index = self.cursor.index;
        let read_view = if self.is_latest {
            self.newest(span, layer)
        } else {
            readable_at(self.view, span.layer, layer, index)?
                .ok_or_else(|| self.gap(layer.gc_horizon.index))?
        };
        // Older content is followed by the events of its expiries.
        let is_newest = read_view.index == self.newest(span, layer).index;
        let revision = if is_newest { Revision::Now } else { Revision::Index(index) };
        let read_view = self.shown(layer, read_view, &revision)?;

        let start = self.cursor.key.clone();
        let prefix = self.cursor.prefix.clone();
        let keys = Keys { start, prefix, ..Keys::default() };
        let mut records = MergeIterator::new(self.view, &read_view, &keys, false, self.reads_left)?;
        self.setup_bytes += records.setup_bytes();

        loop {
            match records.next()? {
                Next::Record(record) => {
                    let value = Some(Value::from(&record));
                    self.cursor.key = record.key.clone();
                    if self.push(span.event(Kind::Put, index, record.key, value))
                        == Progress::PageFull
                    {
                        return Ok(Progress::PageFull);
                    }
                }
                Next::Paused(key) => {
                    self.cursor.key = key;
                    return Ok(Progress::PageFull);
                }
                Next::End => break,
            }
        }

        self.reads_left = self.reads_left.minus(records.spent);
        Ok(Progress::Finished)
    }

    /// Adds an event to the page, unless the page is full. The first event of a page is always
    /// accepted, so that the cursor moves.
    fn push(&mut self, event: FeedEvent) -> Progress {
        let values: usize = event.value.iter().chain(&event.previous).map(Value::size).sum();
        let cursor_bytes = if self.is_watch { self.cursor.encoded_len() } else { 0 };
        let bytes = event.key.len() + event.end.len() + values + cursor_bytes;
        if !self.events.is_empty()
            && (self.space_left.rows == 0 || bytes as u64 > self.space_left.bytes)
        {
            return Progress::PageFull;
        }
        self.space_left = self.space_left.minus(ScanBudget { rows: 1, bytes: bytes as u64 });
        self.complete_last_event();
        self.events.push(event);
        Progress::Finished
    }

    /// Gives the last event its cursor, once the reader is at the next event or at the end of the
    /// page. So a watch that resumes after a whole commit does not need the history of that commit.
    fn complete_last_event(&mut self) {
        if self.is_watch
            && let Some(last) = self.events.last_mut()
        {
            last.cursor = self.cursor.encode_to_vec().into();
        }
    }
}

/// Which value, expired or not, the key of a candidate has.
#[derive(PartialEq, Eq)]
enum Holder {
    Nothing,
    Candidate,
    Other,
}

/// The events of expiries.
impl<'a> Reader<'a> {
    /// The deadlines that pass in a span, from the cursor on. Fails if some of them are no longer known.
    fn expiries_of<'l>(
        &mut self,
        span: &Span,
        layer: &'l Option<Layer>,
    ) -> Result<Option<Candidates<'l>>, RequestError>
    where
        'a: 'l,
    {
        let Some(layer) = layer else { return Ok(None) };
        if !self.is_watch {
            return Ok(None);
        }
        let FeedEvent { kind, index, collection_id, .. } = span.opening;
        let own_place = (index, collection_id, EXPIRIES);
        let cursor_place =
            (self.cursor.index, CollectionId(self.cursor.collection_id), self.cursor.version);
        let had_records = matches!(kind, Kind::Unspecified | Kind::Rename | Kind::Configure);
        let first = if had_records && own_place >= cursor_place { index } else { index + 1 };
        let start = if had_records && own_place == cursor_place {
            Position::decode(&self.cursor.key)
        } else {
            None
        };
        let indexes = first..=self.applied.index.min(span.until - 1);
        let clock = LayerClock { view: self.view, id: span.layer, layer };
        let Some(candidates) = Candidates::open(clock, indexes, start, &mut self.series_left)?
        else {
            return Ok(None);
        };

        let is_trimmed = expiries::trimmed_to(self.view, span.layer)? >= first;
        // Below the GC horizon, a version that had returned and was then replaced leaves no trace.
        let lacks_returns = first <= layer.gc_horizon.index.min(candidates.set_back_index);
        let lacks_past = !self.is_latest && (candidates.is_approximate || lacks_returns);
        if is_trimmed || lacks_past || layer.is_out_of_history() {
            return Err(self.gap(layer.gc_horizon.index));
        }
        Ok(Some(candidates))
    }

    /// Reads the expiries at the index of the cursor.
    fn read_expiries(
        &mut self,
        span: &Span,
        layer: &Layer,
        candidates: &mut Candidates<'_>,
    ) -> Result<Progress, RequestError> {
        let index = self.cursor.index;
        while let Some(candidate) = candidates.pop_at(index)? {
            self.cursor.version = EXPIRIES;
            self.cursor.key = candidate.position.encode();
            if self.reads_left.is_spent() {
                return Ok(Progress::PageFull);
            }
            self.reads_left.rows -= 1;

            let key = &candidate.position.key;
            // If the time of a mirror goes back, a deadline passes again.
            let is_repeated =
                !candidates.is_approximate && candidate.expired_by.is_some_and(|by| by < index);
            if !key.starts_with(&self.cursor.prefix)
                || is_repeated
                || !self.was_current(span, layer, &candidate)?
            {
                continue;
            }

            let mut event = span.event(Kind::Expire, index, key.clone(), None);
            if candidate.is_revived {
                let Some(value) = self.revived_value(span, layer, &candidate)? else { continue };
                event = span.event(Kind::Put, index, key.clone(), Some(value));
            } else if self.cursor.with_previous {
                let before = readable_at(self.view, span.layer, layer, index - 1)?;
                let before = before.ok_or_else(|| self.gap(layer.gc_horizon.index))?;
                event.previous = self.lookup.value(&before, key)?;
            }

            let progress = self.push(event);
            if progress == Progress::PageFull {
                return Ok(Progress::PageFull);
            }
        }
        Ok(Progress::Finished)
    }

    /// Whether the candidate was the value of its key until the index of the cursor. For the latest changes:
    /// whether its key has had no value since.
    fn was_current(
        &mut self,
        span: &Span,
        layer: &Layer,
        candidate: &Candidate,
    ) -> Result<bool, RequestError> {
        if self.is_latest {
            let is_collected = candidate.expired_by.is_some();
            let expected = if is_collected { Holder::Nothing } else { Holder::Candidate };
            let newest = self.newest(span, layer);
            return Ok(self.holder(&newest, candidate)? == expected);
        }
        let clock = LayerClock { view: self.view, id: span.layer, layer };
        let before = clock.timeless_view(self.cursor.index - 1)?;
        if candidate.expired_by.is_some() {
            let own = before.layers[0];
            let version = candidate.position.version;
            return Ok(version <= own.max_version && own.hidden != Some(version));
        }
        if self.holder(&before, candidate)? != Holder::Candidate {
            return Ok(false);
        }
        // Below the GC horizon, a version that had replaced the candidate in time may be gone.
        let horizon = layer.gc_horizon.index;
        if self.cursor.index <= horizon
            && self.holder(&clock.timeless_view(horizon)?, candidate)? != Holder::Candidate
        {
            return Err(self.gap(horizon));
        }
        Ok(true)
    }

    /// The value that readers see again because the time of a mirror has gone back. None: it was
    /// replaced at the same index, or, for the latest changes, is gone by now.
    fn revived_value(
        &mut self,
        span: &Span,
        layer: &Layer,
        candidate: &Candidate,
    ) -> Result<Option<Value>, RequestError> {
        let read_view = if self.is_latest {
            self.newest(span, layer)
        } else if candidate.expired_by.is_some() {
            return Err(self.gap(layer.gc_horizon.index));
        } else {
            LayerClock { view: self.view, id: span.layer, layer }
                .timeless_view(self.cursor.index)?
        };
        if self.holder(&read_view, candidate)? != Holder::Candidate {
            return Ok(None);
        }
        Ok(self.lookup.value(&read_view, &candidate.position.key)?)
    }

    fn holder(
        &mut self,
        read_view: &ReadView,
        candidate: &Candidate,
    ) -> Result<Holder, StateError> {
        let found = self.lookup.find_size(read_view, &candidate.position.key)?;
        let Some(found) = found else { return Ok(Holder::Nothing) };
        self.reads_left = self.reads_left.minus_bytes(found.taken as u64);
        let is_candidate = found.version == candidate.position.version
            && candidate.layers.contains(&read_view.layers[found.depth].layer);
        Ok(if is_candidate { Holder::Candidate } else { Holder::Other })
    }

    /// Whether a value has expired while it was staged, so that no reader ever saw it.
    fn is_published_too_late(
        &self,
        span: &Span,
        layer: &Layer,
        value: &Value,
    ) -> Result<bool, StateError> {
        let Some(deadline) = value.expires else { return Ok(false) };
        if !self.is_watch || self.is_latest {
            return Ok(false);
        }
        let clock = LayerClock { view: self.view, id: span.layer, layer };
        let has_stepped = deadline.assumed_ahead_ms < self.newest(span, layer).time.ahead_ms();
        if has_stepped && let Some(time) = clock.time_at(self.cursor.index)? {
            return Ok(deadline.has_passed(clock.set_backs()?.time_for(deadline, time)));
        }
        clock.has_passed(deadline, self.cursor.index)
    }
}
