//! Answers the requests of another cluster, the *receiver*, that copies a *scope* (a collection or
//! a namespace) from this one. Each answer is read from one view, and the source is stateless
//! between requests.
//!
//! A request has a *cursor*, the receiver's position in this cluster's change feed. It also lists
//! *wanted ranges*: keys for which the receiver asks for the records, or only for their *sum*, a
//! checksum. `read_pages` answers with *pages*, each of which the receiver applies as one log
//! entry:
//!
//! 1. First come the newest values of all keys that changed after the cursor.
//! 2. Once the cursor has reached the view, the wanted ranges fill the remaining space.
//!
//! In this order, each range can be read from the newest state, so a slow receiver does not make
//! this cluster retain old values.
//!
//! Before that, `prepare` lists the commands that the request needs. They concern:
//!
//! - The receiver's *slot*, which keeps the feed from being deleted before the receiver has read
//!   it.
//! - A *fence*, which stops writes here so that the receiver can be promoted to accept them. It
//!   ends this cluster's *epoch*, the period in which it accepted the writes. The *lineage* lists
//!   all epochs.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use prost::Message;
use ratoon_api::parse::milliseconds;
use ratoon_model::kv::View;
use ratoon_model::limits::{KIB, PAGES_BYTES_MAX, SCAN_PAGE_READ_BYTES_MAX, SLOT_INTERVAL};
use ratoon_model::proto::internal::v1::{Epoch, FeedCursor, Fence};
use ratoon_model::proto::revision_from;
use ratoon_model::proto::v1::StartReplicationRequest;
use ratoon_model::proto::v1::event::Kind as Event;
use ratoon_model::types::{
    Capability, ClusterTime, Code, CollectionId, Command, CommitTime, Failure, Name, Permission,
    RegisteredClient, Scope, SetSlot,
};
use ratoon_store::cluster::incarnations;
use ratoon_store::error::RequestError;
use ratoon_store::read::lookup::Value;
use ratoon_store::read::read_view::{ReadView, resolve};
use ratoon_store::read::{ScanBudget, hiding};
use ratoon_store::stored::{Applied, FreezeReason, Layer};
use ratoon_store::tables::{APPLIED, CLUSTER, COUNTERS};
use ratoon_store::{Features, catalog, clock, gaps};
use ratoon_watches::feed::{FeedEvent, cursor_after, feed, is_outdated, is_unprovable, short_hash};
use ratoon_watches::tables::{SLOTS, Slot};

use super::archive::Replay;
use super::messages::wanted_range::Kind;
use super::messages::{
    Clock, HeldLocks, Hold, Page, PageRequest, Replication, Row, SentRange, SourceCollection,
    WantedRange,
};
use super::ranges::{ClockOffset, REFINED_SIZE, RangeRead, RangeSum, advance, page_size, want};
use super::rest::{REST_MAX, may_skip};
use super::{collections_of, find_replication, refused};

/// How much one sum covers.
const SUM_SIZE: ScanBudget = ScanBudget { rows: 256, bytes: 256 * KIB as u64 };
/// The approximate factor by which comparing records is faster than writing them.
const SUM_SPEEDUP: usize = 4;
/// The maximum number of pages in one answer.
const PAGES_MAX: usize = 256;

/// A command to commit before the pages of a request are read.
pub struct Preparation {
    pub command: Command,
    /// Whether the request must fail if the command does.
    pub is_required: bool,
}

/// The epoch of a scope that was created in this cluster.
pub(super) fn first_epoch(view: &dyn View, scope: &Scope) -> Result<Epoch, RequestError> {
    let cluster = CLUSTER.read(view)?.id.to_vec().into();
    Ok(Epoch { cluster, scope_id: catalog::scope_id(view, scope)?, ..Epoch::default() })
}

/// The replication row that describes this cluster as the source of a scope. Only a scope that was
/// promoted or fenced has such a row. For any other scope, this synthesizes a row, with a lineage
/// of one epoch.
pub(super) fn replication_of_source(
    view: &dyn View,
    scope: &Scope,
) -> Result<Replication, RequestError> {
    match find_replication(view, scope)? {
        Some(replication)
            if replication.phase().is_promoted() || replication.phase().is_fenced() =>
        {
            Ok(replication)
        }
        other => Ok(Replication {
            lineage: vec![first_epoch(view, scope)?],
            offset: Some(Clock::default()),
            step: other.map_or(0, |replication| replication.step),
            ..Replication::default()
        }),
    }
}

fn is_mirror(view: &dyn View, scope: &Scope) -> Result<bool, RequestError> {
    Ok(find_replication(view, scope)?
        .is_some_and(|replication| replication.phase().follows_source()))
}

/// The commands that set the fence or the slot for a request. `now` is the monotonic time.
pub fn prepare(
    view: &dyn View,
    request: &PageRequest,
    now: ClusterTime,
) -> Result<Vec<Preparation>, RequestError> {
    let scope: Scope = request.scope.parse()?;
    let name = Name::parse("slot", &request.slot)?;
    let replication = replication_of_source(view, &scope)?;
    let mut commands = Vec::new();
    let is_other_epoch =
        request.epoch.is_some() && request.epoch.as_ref() != replication.lineage.last();
    if is_other_epoch || (request.is_mirror && is_mirror(view, &scope)?) {
        // `read_pages` will send no records for such a request.
        return Ok(commands);
    }
    if request.fence && !replication.phase().is_fenced_for(&request.slot) {
        // A receiver that is already promoted only needs the writes to stop. If an operator has
        // fenced the scope, they have stopped already.
        let is_required = !(request.fence_only && replication.phase().is_fenced_by_hand());
        let epoch = Some(request.epoch.clone().unwrap_or_default());
        let fence = Fence { scope: scope.to_string(), epoch, slot: name.to_string() };
        commands.push(Preparation { command: Command::Fence(fence), is_required });
    }
    let needs_slot = !request.fence && request.revision.is_none();
    if needs_slot {
        commands.extend(slot_commands(view, request, scope, name, now)?);
    }
    Ok(commands)
}

/// Refuses a mirror whose slot belongs to another client. A slot is named after the id of its cluster, so
/// the two are copies of one disk, and nothing here would show the lag of the second. An owner may take
/// the slot over.
pub fn require_own_slot(
    view: &dyn View,
    request: &PageRequest,
    client: &RegisteredClient,
) -> Result<(), RequestError> {
    let scope: Scope = request.scope.parse()?;
    let name = Name::parse("slot", &request.slot)?;
    let slot = SLOTS.get(view, &scope.with_name(name.clone()))?;
    let is_foreign =
        slot.is_some_and(|slot| !["", client.name.as_str()].contains(&slot.client.as_str()));
    if !request.is_mirror
        || !is_foreign
        || client.require(&scope.namespace, Permission::Own).is_ok()
    {
        return Ok(());
    }

    let message = format!("another client already mirrors {scope} from a cluster with the same id");
    let hint = "if this machine is a copy of another, empty its data directory, and run `ratoon init`; \
                if it only has a new client, disable the old one at the source";
    Err(refused(message, hint))
}

/// The commands that create or move the receiver's slot. There are none if it was moved recently.
fn slot_commands(
    view: &dyn View,
    request: &PageRequest,
    scope: Scope,
    name: Name,
    now: ClusterTime,
) -> Result<Vec<Preparation>, RequestError> {
    let PageRequest { lag_ms_max, published_ms, is_mirror, .. } = *request;
    // A slot with a lag limit stops the writes when it is too old, so it must be advanced well
    // before that.
    let interval = if lag_ms_max > 0 {
        SLOT_INTERVAL.min(Duration::from_millis(lag_ms_max / 8))
    } else {
        SLOT_INTERVAL
    };

    // The slot stays at the receiver's published content, not at its cursor. If the receiver is promoted
    // by force, this cluster needs its own changes since that content in order to become a mirror.
    let index = match (request.published_index, &request.cursor) {
        (0, Some(cursor)) => cursor.index.saturating_sub(1),
        (published, _) => published,
    };

    let mut commands = Vec::new();
    if let Some(slot) = SLOTS.get(view, &scope.with_name(name.clone()))? {
        let is_for_other_collection =
            slot.collection_id != CollectionId(cursor_after(view, &scope, 0)?.scope_id);
        let is_resting = request.may_rest && slot.index >= index;
        let interval = if is_resting { 2 * REST_MAX } else { interval };
        let is_recent = || now < slot.set_at.monotonic + interval;
        let has_first_content = published_ms > 0
            && slot.mirror.is_some_and(|report| report.published_at == ClusterTime::ZERO);
        if is_for_other_collection {
            let command = Command::drop_slot(scope.namespace.clone(), name.clone());
            commands.push(Preparation { command, is_required: false });
        } else if slot.lag_ms_max == lag_ms_max && is_recent() && !has_first_content {
            return Ok(Vec::new());
        }
    }

    let slot = SetSlot {
        lag_max: Duration::from_millis(lag_ms_max),
        published_at: ClusterTime::from_millis(published_ms),
        is_mirror,
        ..SetSlot::new(scope, name, index)
    };
    commands.push(Preparation { command: Command::set_slot(slot), is_required: lag_ms_max > 0 });
    Ok(commands)
}

/// Limits a request to what an administrator has chosen to push. The push runs with the
/// administrator's permissions, but its requests come from the other cluster. That cluster must not
/// read other data, fence the source, or throttle its writes.
pub fn restrict_to_push(request: PageRequest, pushed: &StartReplicationRequest) -> PageRequest {
    let digits = request.slot.trim_start_matches("replication-");
    PageRequest {
        scope: pushed.source.clone(),
        slot: format!("push-{digits}"),
        revision: pushed.revision.clone(),
        lag_ms_max: 0,
        is_mirror: pushed.mirror,
        without_files: pushed.without_files,
        fence: false,
        fence_only: false,
        ..request
    }
}

/// Whether pages are only a heartbeat, so that the source may wait for a change instead.
pub fn is_idle(request: &PageRequest, pages: &[Page]) -> bool {
    let position = request.cursor.as_ref().map(|cursor| cursor.index.saturating_sub(1));
    let is_following =
        request.is_mirror && !request.fence && position == Some(request.published_index);
    let is_empty = |page: &Page| {
        page.rows.is_empty()
            && page.invalidated.is_empty()
            && page.ranges.is_empty()
            && page.caught_up
            && !page.has_gap
            && page.catalog_hash == request.catalog_hash
    };
    is_following && pages.iter().all(is_empty)
}

/// Answers a request. Fails with `unavailable` if the view is older than an earlier answer.
pub fn read_pages(
    view: &dyn View,
    features: &Features,
    request: &PageRequest,
    now: ClusterTime,
) -> Result<Vec<Page>, RequestError> {
    read_pushed_pages(view, features, request, now, None)
}

/// Like `read_pages`. With a hold, the receiver is an archive; see `archive.rs`.
pub fn read_pushed_pages(
    view: &dyn View,
    features: &Features,
    request: &PageRequest,
    now: ClusterTime,
    hold: Option<Hold>,
) -> Result<Vec<Page>, RequestError> {
    let scope: Scope = request.scope.parse()?;
    let replication = replication_of_source(view, &scope)?;
    let is_same_epoch = request.epoch.as_ref() == replication.lineage.last();
    let phase = replication.phase();
    let is_fenced = is_same_epoch && phase.is_fenced_for(&request.slot);
    // A receiver that expects another epoch, or none, is told all epochs.
    let lineage = if is_same_epoch { Vec::new() } else { replication.lineage.clone() };

    if request.fence_only {
        // The receiver was promoted by force, and only asks whether the writes here have stopped.
        let is_followed = follows_receiver(view, &scope, request)?;
        let is_fenced = is_fenced || is_followed || (is_same_epoch && phase.is_fenced_by_hand());
        return Ok(vec![Page { lineage, is_fenced, ..Page::default() }]);
    }

    let mut source = Source {
        features,
        view,
        request,
        offset: replication.offset.unwrap_or_default(),
        collections: BTreeMap::new(),
        wanted: request.wanted.clone(),
        work_bytes: 0,
        header: Page {
            is_fenced,
            source_ms: now.as_millis(),
            has_ended: phase.is_fenced(),
            previous: request.cursor.clone(),
            page_bytes: request.page_bytes,
            ..Page::default()
        },
        scope,
    };

    let catalog = source.read_catalog()?;
    if request.epoch.is_some() && !is_same_epoch {
        return Ok(vec![Page { lineage, ..Page::default() }]);
    }

    if let Some(cursor) = &request.cursor {
        require_own_history(view, cursor)?;
    }
    let mut pages = match hold {
        Some(hold) => {
            Replay { view, scope: source.scope, hold, header: source.header }.read(request)?
        }
        None => {
            let mut pages = source.read()?;
            pages[0].is_due = may_skip(request, &pages) && source.is_page_due()?;
            pages
        }
    };

    name_incarnations(view, &mut pages)?;
    pages[0].lineage = lineage;
    if pages[0].catalog_hash != request.catalog_hash {
        pages[0].catalog = catalog;
    }
    Ok(pages)
}

/// Fails if the cursor was read from another history of this cluster: from a copy, or before a
/// rollback. What a takeover has lost is no such case, because the pages report it.
fn require_own_history(view: &dyn View, cursor: &FeedCursor) -> Result<(), RequestError> {
    let is_comparable = cursor.incarnation != 0
        && cursor.epoch <= gaps::current(view)?
        && gaps::gap_at(view, cursor.read_at())?.is_none();
    if !is_comparable || incarnations::newest_at(view, cursor.min_index)? == cursor.incarnation {
        return Ok(());
    }
    let message = "the source runs from a copy or an old state of its disks, and lacks changes that \
                   the target has received";
    let hint = "if the source is a copy, stop it; otherwise decide which side is right: see \
                docs/guides/mirrors.md";
    Err(Failure::new(Code::Diverged, message).hint(hint).into())
}

/// Adds to each new cursor what `require_own_history` will check.
fn name_incarnations(view: &dyn View, pages: &mut [Page]) -> Result<(), RequestError> {
    for (position, page) in pages.iter_mut().enumerate() {
        // The first page continues the receiver's own cursor.
        let previous = page.previous.iter_mut().filter(|_| position > 0);
        for cursor in page.cursor.iter_mut().chain(previous) {
            cursor.incarnation = incarnations::newest_at(view, cursor.min_index)?;
        }
    }
    Ok(())
}

/// Whether this former source already mirrors the receiver. Fails if it mirrors another cluster.
fn follows_receiver(
    view: &dyn View,
    scope: &Scope,
    request: &PageRequest,
) -> Result<bool, RequestError> {
    let Some(replication) =
        find_replication(view, scope)?.filter(|replication| replication.phase().follows_source())
    else {
        return Ok(false);
    };
    if replication.slot_of_source(scope).is_some_and(|slot| slot.name.as_str() == request.slot) {
        return Ok(true);
    }
    let message = format!("{scope} follows a third cluster, which may accept writes, too");
    Err(Failure::new(Code::Diverged, message).hint("decide which of the two is to stay").into())
}

pub(super) fn catalog_hash(catalog: &[SourceCollection]) -> u64 {
    short_hash(
        &catalog.iter().flat_map(Message::encode_length_delimited_to_vec).collect::<Vec<_>>(),
    )
}

/// Estimates the size of a layer's current files. A layer knows only the total for all its
/// versions, so this takes the share of the current versions. It omits what a clone inherits: the
/// sizes of those layers may belong to another tenant.
fn estimate_file_bytes(layer: &Layer) -> u64 {
    let versions = layer.stored.versions.max(1);
    let current = layer.published_counts().records.min(versions);
    (u128::from(layer.stored.file_bytes) * u128::from(current) / u128::from(versions)) as u64
}

/// Decides when an answer has enough pages.
pub(super) struct AnswerBudget {
    bytes_left: usize,
    pages_left: usize,
    /// The minimum cost of a page: half a full page, because even a page with little content has
    /// cost work.
    page_cost_min: usize,
}

impl AnswerBudget {
    pub fn of(request: &PageRequest) -> AnswerBudget {
        AnswerBudget {
            bytes_left: (request.total_bytes as usize).min(PAGES_BYTES_MAX),
            pages_left: PAGES_MAX,
            page_cost_min: page_size(request.page_bytes).bytes as usize / 2,
        }
    }

    pub fn count_page(&mut self, bytes: usize) {
        self.bytes_left = self.bytes_left.saturating_sub(bytes.max(self.page_cost_min));
        self.pages_left -= 1;
    }

    /// Whether the answer has enough pages. `work_bytes` is what the pages so far have read.
    pub fn is_spent(&self, work_bytes: u64) -> bool {
        let is_full = self.bytes_left < self.page_cost_min || self.pages_left == 0;
        is_full || work_bytes > SCAN_PAGE_READ_BYTES_MAX
    }
}

/// Builds the pages of one answer.
struct Source<'a> {
    view: &'a dyn View,
    features: &'a Features,
    request: &'a PageRequest,
    scope: Scope,
    offset: ClockOffset,
    /// What is read of each collection of the scope.
    collections: BTreeMap<CollectionId, ReadView>,
    /// What the receiver will want after the pages so far.
    wanted: Vec<WantedRange>,
    /// The fields that all pages share, and the cursor that the pages so far have reached.
    header: Page,
    /// What the pages so far have read.
    work_bytes: u64,
}

impl Source<'_> {
    /// Lists the collections of the scope, opens a read view of each, and completes the header.
    fn read_catalog(&mut self) -> Result<Vec<SourceCollection>, RequestError> {
        let Applied { mut index, time: now, .. } = APPLIED.read(self.view)?;
        let mut time = self.expiry_time(now)?;
        let mut catalog = Vec::new();
        let mut has_mirror = is_mirror(self.view, &self.scope)?;
        self.header.last_fence = COUNTERS.read(self.view)?.last_fence.max(index);

        for (name, entry) in collections_of(self.view, &self.scope)? {
            let layer = catalog::layer(self.view, entry.layer)?;
            has_mirror |= layer.frozen.is_some_and(|frozen| frozen.reason == FreezeReason::Mirror);

            let mut read_view =
                ReadView { time, ..ReadView::published(entry.layer, &layer, index, time) };
            if self.request.revision.is_some() {
                let revision =
                    revision_from(self.request.revision.clone()).map_err(Failure::from)?;
                read_view = resolve(self.view, &name, &revision)?.1;
                index = read_view.index;
                time = read_view.time;
            }
            self.collections.insert(entry.collection_id, read_view);

            if self.header.has_ended
                && let Some(left) = self.features.find(|it| it.held_for(self.view, &name, now))?
            {
                self.header.locks.push(HeldLocks {
                    collection_id: entry.collection_id.0,
                    left_ms: milliseconds(left),
                });
            }

            self.header.source_records += layer.published_counts().records;
            self.header.source_bytes += layer.published_counts().bytes;
            if !self.request.without_files {
                self.header.source_file_bytes =
                    self.header.source_file_bytes.saturating_add(estimate_file_bytes(&layer));
            }

            catalog.push(SourceCollection {
                collection_id: entry.collection_id.0,
                name: name.name.to_string(),
                settings: Some(layer.settings.into()),
                begins_empty: false,
            });
        }

        if has_mirror && self.request.is_mirror {
            let message = format!("the source {} is a mirror itself, or contains one", self.scope);
            return Err(refused(
                message,
                "run `ratoon mirror create` with the cluster that accepts the writes",
            ));
        }

        let header = &mut self.header;
        header.catalog_hash = catalog_hash(&catalog);
        header.index = index;
        header.unix_ms = time.unix.as_millis();
        header.time = Some(self.offset.to_lineage(time.deadline(Duration::ZERO)));
        header.idle_ms = header.source_ms.saturating_sub(time.monotonic.as_millis());
        if Capability::ExpiryByTimeOfDay.is_in(COUNTERS.read(self.view)?.feature_level) {
            let layers = Vec::from_iter(self.collections.values().flat_map(|it| it.layers.clone()));
            let all = hiding::with_sources(self.view, clock::set_backs(self.view)?, &layers)?;
            let mut set_backs = all.moved(-time.ahead_ms());
            // The copy of an earlier revision has seen none of the later steps.
            set_backs.steps.retain(|step| step.at_ms < 0);
            header.set_backs = Some(set_backs);
        }
        Ok(catalog)
    }

    /// The time that decides which records the pages omit as expired.
    ///
    /// The time of a fenced scope stands still, so mirrors get the time of the fence. Otherwise a
    /// promoted mirror would lack records that are still stored here, and no change would tell a
    /// failback to delete them. A first page has the current time, because the receiver compares
    /// its own clocks with it.
    fn expiry_time(&self, now: CommitTime) -> Result<CommitTime, RequestError> {
        let is_following = self.request.is_mirror && self.has_position();
        if !(is_following && self.header.has_ended) {
            return Ok(now);
        }
        // One entry has frozen all collections of the scope.
        let Some((_, entry)) = collections_of(self.view, &self.scope)?.pop() else {
            return Ok(now);
        };
        let frozen = catalog::layer(self.view, entry.layer)?.frozen;
        Ok(frozen.map_or(now, |frozen| frozen.watermark.time))
    }

    /// Whether the request has a position in the change feed. A first request has none.
    fn has_position(&self) -> bool {
        self.request.cursor.is_some() || self.request.from_index > 0
    }

    /// The pages of the answer. There is at least one.
    fn read(&mut self) -> Result<Vec<Page>, RequestError> {
        let PageRequest { from_index, revision, page_bytes, .. } = self.request;
        // A copy of a fixed revision must start over if that revision now resolves to another
        // index.
        let is_other_revision = revision.is_some() && *from_index != self.header.index;
        if !self.has_position() || is_other_revision {
            return Ok(vec![self.gap()?]);
        }
        self.header.cursor = self.first_cursor()?;
        if let Some(cursor) = &self.header.cursor
            && let Some(lost) = gaps::gap_at(self.view, cursor.read_at())?
        {
            return Ok(vec![Page { lost_after: Some(lost.committed), ..self.gap()? }]);
        }
        self.header.caught_up = revision.is_some();
        self.wanted.retain(|range| self.collections.contains_key(&range.collection_id()));
        // This cluster may have been started from old disks since, so the receiver must compare
        // everything. It gets the changes first, which normally leave no difference to repair.
        if let Some(cursor) = &self.header.cursor
            && is_unprovable(cursor, self.view)?
            && !self.slot()?.is_some_and(|slot| slot.proves(cursor))
        {
            self.header.has_gap = true;
            self.wanted.clear();
        }

        let size = page_size(*page_bytes);
        let mut budget = AnswerBudget::of(self.request);
        let mut pages = Vec::new();
        loop {
            let Some(page) = self.next_page(size)? else { return Ok(vec![self.gap()?]) };
            budget.count_page(page.encoded_len());
            self.header.previous = page.cursor.clone();
            self.header.has_gap = false;
            pages.push(page);
            let is_complete = self.header.caught_up && self.wanted.is_empty();
            if is_complete || budget.is_spent(self.work_bytes) {
                return Ok(pages);
            }
        }
    }

    /// The receiver's slot.
    fn slot(&self) -> Result<Option<Slot>, RequestError> {
        let Ok(name) = Name::parse("slot", &self.request.slot) else { return Ok(None) };
        Ok(SLOTS.get(self.view, &self.scope.with_name(name))?)
    }

    /// Whether a receiver that has all changes needs an empty page. Without a slot, nothing would keep
    /// its position valid while it rests.
    fn is_page_due(&self) -> Result<bool, RequestError> {
        let Some(cursor) = self.first_cursor()? else { return Ok(true) };
        // The mirror hides records by the clock of its last page.
        if clock::set_backs(self.view)?.last_index > self.request.published_index {
            return Ok(true);
        }
        Ok(self.slot()?.is_none() || is_outdated(self.view, &self.scope, &cursor)?)
    }

    /// Where the answer begins in the feed. A copy of a fixed revision does not read the feed.
    fn first_cursor(&self) -> Result<Option<FeedCursor>, RequestError> {
        if self.request.revision.is_some() {
            return Ok(None);
        }
        let own = cursor_after(self.view, &self.scope, self.request.from_index)?;
        let Some(cursor) = self.request.cursor.clone() else { return Ok(Some(own)) };
        // The receiver chooses only the position. The receiver of a push has no permission for the
        // rest of the namespace, and the cursors of the pages would leak keys from there.
        let FeedCursor { scope_id, prefix, with_content, with_previous, is_initial, .. } = own;
        Ok(Some(FeedCursor { scope_id, prefix, with_content, with_previous, is_initial, ..cursor }))
    }

    /// Fills a page with changes, and with wanted ranges once no change is left. Returns None if the
    /// changes after the cursor have been deleted.
    fn next_page(&mut self, size: ScanBudget) -> Result<Option<Page>, RequestError> {
        let mut events = Vec::new();
        if !self.header.caught_up
            && let Some(cursor) = &self.header.cursor
        {
            let is_latest = true;
            let changes = match feed(self.view, &self.scope, cursor, is_latest, size) {
                Err(RequestError::Refused(failure)) if failure.code == Code::BelowGcHorizon => {
                    return Ok(None);
                }
                changes => changes?,
            };
            self.header.cursor = Some(changes.cursor);
            self.header.caught_up = changes.caught_up;
            self.work_bytes += changes.cost_bytes;
            events = changes.events;
        }
        let mut page = self.header.clone();
        for event in events {
            self.add_change(&mut page, event);
        }
        if page.caught_up {
            let bytes = page.rows.iter().map(Message::encoded_len).sum::<usize>() as u64;
            let space_left = size.minus(ScanBudget { rows: page.rows.len(), bytes });
            self.add_ranges(&mut page, space_left)?;
        }
        Ok(Some(page))
    }

    /// A page that gives the receiver a new position at this view. The changes before that position are
    /// unknown, so the receiver must compare everything.
    fn gap(&self) -> Result<Page, RequestError> {
        let cursor = cursor_after(self.view, &self.scope, self.header.index)?;
        let cursor = self.request.revision.is_none().then_some(cursor);
        Ok(Page { cursor, has_gap: true, caught_up: true, ..self.header.clone() })
    }

    /// Adds a changed key as a row. An event that affects many keys becomes an *invalidated* range,
    /// which the receiver adds to its wanted ranges.
    fn add_change(&mut self, page: &mut Page, event: FeedEvent) {
        let FeedEvent { kind, collection_id, key, value, end, .. } = event;
        if !self.collections.contains_key(&collection_id) {
            return;
        }
        let kind = match kind {
            Event::Put | Event::Delete | Event::Expire => {
                let value = value.filter(|value| self.request.wants_type(&value.content_type));
                page.rows.push(self.row(collection_id, key, value));
                return;
            }
            Event::DeleteRange | Event::Truncate => Kind::Copy,
            Event::Create | Event::Enter => Kind::Compare,
            // Before its first publication, a receiver matches collections by name. After a rename,
            // it may have matched the wrong collection.
            Event::Rename if self.request.published_index == 0 => Kind::Compare,
            Event::Rename | Event::Configure | Event::Drop | Event::Ready | Event::Unspecified => {
                return;
            }
        };
        let range = WantedRange { start: key, end, ..WantedRange::whole(kind, collection_id) };
        if kind == Kind::Copy {
            want(&mut self.wanted, range.clone());
        }
        page.invalidated.push(range);
    }

    fn row(&self, collection_id: CollectionId, key: Bytes, value: Option<Value>) -> Row {
        let expires = value
            .as_ref()
            .and_then(|value| value.expires)
            .map(|local| self.offset.to_lineage(local));
        let (value, content_type) = value.map(|value| (value.bytes, value.content_type)).unzip();
        let content_type = content_type.unwrap_or_default();
        Row { collection_id: collection_id.0, key, value, content_type, expires }
    }

    /// Answers the first wanted ranges until the page is full.
    fn add_ranges(
        &mut self,
        page: &mut Page,
        mut space_left: ScanBudget,
    ) -> Result<(), RequestError> {
        while let Some(mut range) = self.wanted.first().cloned() {
            let is_full = space_left.rows == 0 || space_left.bytes == 0;
            // A page answers one range whatever it costs, so that the replication makes progress.
            let is_costly = self.work_bytes > SCAN_PAGE_READ_BYTES_MAX && !page.ranges.is_empty();
            if is_full || is_costly {
                break;
            }
            let RangeAnswer { read, cost, sum } = if range.kind() == Kind::Copy {
                self.copy_range(page, &range, space_left)?
            } else {
                self.sum_range(&range, space_left)?
            };
            self.work_bytes += read.work.bytes;
            if let Some(unread_key) = read.rest {
                range.end = unread_key;
            }
            let bounds_cost = ScanBudget { rows: 1, bytes: range.encoded_len() as u64 };
            space_left = space_left.minus(cost).minus(bounds_cost);
            advance(&mut self.wanted, &range);
            page.ranges.push(SentRange { range: Some(range), sum });
        }
        Ok(())
    }

    /// Adds the first records of a range to a page.
    fn copy_range(
        &self,
        page: &mut Page,
        range: &WantedRange,
        space_left: ScanBudget,
    ) -> Result<RangeAnswer, RequestError> {
        let id = range.collection_id();
        let read = range.read(self.view, &self.collections[&id], space_left, |record| {
            if self.request.wants_type(record.content_type) {
                page.rows.push(self.row(id, record.key.clone(), Some(Value::from(&record))));
            }
        })?;
        Ok(RangeAnswer { cost: read.size, read, sum: Bytes::new() })
    }

    /// Computes one sum, of the first records of a range.
    fn sum_range(
        &self,
        range: &WantedRange,
        space_left: ScanBudget,
    ) -> Result<RangeAnswer, RequestError> {
        let size = if range.kind() == Kind::Refine { REFINED_SIZE } else { SUM_SIZE };
        let budget = ScanBudget { rows: size.rows.min(space_left.rows * SUM_SPEEDUP), ..size };
        let mut read_view = self.collections[&range.collection_id()].clone();
        read_view.time = range.sum_time(read_view.time, self.offset);
        let mut sum = RangeSum::default();
        let read = range.read(self.view, &read_view, budget, |record| {
            if self.request.wants_type(record.content_type) {
                sum.add(&record, self.offset);
            }
        })?;
        let cost = ScanBudget {
            rows: read.size.rows / SUM_SPEEDUP,
            bytes: read.size.bytes / SUM_SPEEDUP as u64,
        };
        Ok(RangeAnswer { read, cost, sum: sum.finish() })
    }
}

struct RangeAnswer {
    read: RangeRead,
    /// How much of the page's budget the answer takes.
    cost: ScanBudget,
    /// The checksum of the range. Empty for a copy.
    sum: Bytes,
}
