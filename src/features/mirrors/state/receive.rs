//! Applies one *page*, a batch of changes, that a *replication* has received from its *source*
//! cluster.
//!
//! 1. Validate the page, and check that it continues the previous one.
//! 2. Match the source's list of collections, the *catalog*, with the local ones (`binding.rs`).
//! 3. *Stage* the rows: store them, but hide them from readers (`staging.rs`).
//! 4. If nothing is missing, *publish*: show readers all staged rows atomically (`publish.rs`).
//!
//! The replication tracks what is missing in two fields. The *cursor* is its position in the
//! source's change feed. The *wanted ranges* are keys that it must still copy or compare. Apart
//! from these ranges and the changes after the cursor, the staged content always equals the source.
//! So when the cursor has caught up and no range is wanted, the copy is exact.
//!
//! # After a failover
//!
//! An *epoch* is a period in which one cluster accepted the writes, and the *lineage* lists all
//! epochs. A *fence* ends an epoch, and the *promotion* of a mirror begins the next. A source that
//! is in another epoch than the replication expects sends only its lineage, which
//! `follow_new_epoch` handles. In a *failback*, the receiver is the fenced former source, and now
//! mirrors the promoted cluster.

use std::collections::BTreeSet;
use std::time::Duration;

use prost::Message;
use ratoon_model::limits::{
    CLOCK_SKEW_MS_MAX, EPOCHS_MAX, KIB, REPLICATION_COLLECTIONS_MAX, SCAN_BOUND_BYTES_MAX,
};
use ratoon_model::proto::internal::v1::Epoch;
use ratoon_model::proto::internal::v1::ReceivePage;
use ratoon_model::proto::{decode_bounded, failure_to_proto, settings_from};
use ratoon_model::types::{
    Capability, CloneCollection, ClusterId, ClusterTime, Code, CollectionId, Failure,
    NAME_BYTES_MAX, Name, Revision, Scope, SettingsChange, UnixTime, validate_content_type,
    validate_key, validate_value,
};
use ratoon_store::catalog;
use ratoon_store::collections::clones;
use ratoon_store::error::RequestError;
use ratoon_store::read::collection_of;
use ratoon_store::read::hiding::SourceTime;
use ratoon_store::transaction::Transaction;
use ratoon_store::transaction::hooks::{self, Event};
use ratoon_watches::feed::{cursor_after, has_changed};

use super::binding::bind_members;
use super::failover::enter_phase;
use super::members::update_reasons;
use super::messages::wanted_range::Kind;
use super::messages::{Page, Replication, SourceCollection, WantedRange};
use super::phase::Phase;
use super::publish::{keep_returning_records, note_published, publish};
use super::ranges::{ClockOffset, LineageTime, page_size, want};
use super::senders::is_beyond_grant;
use super::source::catalog_hash;
use super::staging::{Layers, compare_sums, stage_rows, want_own_changes};

/// The size limit of the wanted ranges. Beyond it, whole collections are compared instead.
const WANTED_BYTES_MAX: usize = 128 * KIB;
/// The same kind of limit for the number of ranges that one page invalidates, because each of them
/// is compared with all wanted ranges.
const INVALIDATED_RANGES_MAX: usize = 256;
/// The work of comparing two ranges.
const COMPARISON_COST_BYTES: usize = 4;
/// The names for clones of lost writes. They are few, because the source decides when one is made.
const LOST_SUFFIXES: [&str; 3] = ["lost", "lost-2", "lost-3"];
/// No index, time or size of a real cluster is larger, and sums of such numbers cannot overflow.
pub(super) const NUMBER_MAX: u64 = 1 << 53;

/// Validates the rows, catalog and ranges of a page. The page comes from another cluster, so
/// nothing in it is trusted.
fn validate(scope: &Scope, page: &Page, has_catalog: bool) -> Result<(), Failure> {
    for row in &page.rows {
        validate_key(&row.key)?;
        validate_value("value", row.value.as_deref().unwrap_or_default())?;
        validate_content_type(&row.content_type)?;
    }
    let is_catalog_valid =
        has_unique_collections(&page.catalog)? && page.catalog.len() <= REPLICATION_COLLECTIONS_MAX;
    let is_one_collection = scope.name.is_some();
    let fits_scope = !(is_one_collection && has_catalog) || page.catalog.len() == 1;
    let sent_ranges = page.ranges.iter().flat_map(|sent| &sent.range);
    let are_ranges_valid = page.invalidated.iter().chain(sent_ranges).all(is_valid_range);
    if is_catalog_valid && fits_scope && are_ranges_valid && is_within_limits(page) {
        Ok(())
    } else {
        Err(malformed())
    }
}

/// Whether all ids and names differ. Fails if a name or a setting is invalid.
fn has_unique_collections(catalog: &[SourceCollection]) -> Result<bool, Failure> {
    // The id 0 is reserved: it stands for a collection that the source does not have.
    let mut ids = BTreeSet::from([0]);
    let mut names = BTreeSet::new();
    let mut is_unique = true;
    for collection in catalog {
        settings_from(collection.settings.clone())?;
        let is_new_id = ids.insert(collection.collection_id);
        if !is_new_id {
            is_unique = false;
            continue;
        }
        is_unique &= names.insert(Name::parse("collection", &collection.name)?);
    }
    Ok(is_unique)
}

fn is_valid_range(range: &WantedRange) -> bool {
    range.start.len().max(range.end.len()) <= SCAN_BOUND_BYTES_MAX
        && (range.end.is_empty() || range.start < range.end)
        && Kind::try_from(range.kind).is_ok()
}

fn is_within_limits(page: &Page) -> bool {
    let times = [page.index, page.unix_ms, page.source_ms, page.read_ms, page.last_fence];
    let sizes = [page.source_records, page.source_bytes, page.source_file_bytes];
    times.iter().chain(&sizes).all(|number| *number <= NUMBER_MAX)
        && page.lineage.len() <= EPOCHS_MAX
        && page.locks.len() <= REPLICATION_COLLECTIONS_MAX
        && page.lineage.iter().all(|epoch| epoch.cluster.len() <= size_of::<ClusterId>())
        && page.cursor.as_ref().is_none_or(|cursor| cursor.key.len() <= SCAN_BOUND_BYTES_MAX)
        && page.invalidated.len().max(page.ranges.len()) <= page_size(page.page_bytes).rows
}

pub(super) fn malformed() -> Failure {
    Failure::new(Code::InvalidArgument, "the page of the source is malformed")
        .hint("both clusters must run the same release")
}

/// Checks that a page belongs to the replication's epoch and position, and applies it.
pub(super) fn receive(
    tx: &mut Transaction<'_>,
    scope: &Scope,
    replication: &mut Replication,
    message: &ReceivePage,
) -> Result<(), RequestError> {
    let age = Duration::from_millis(message.age_ms);
    let mut page: Page = decode_bounded("page", message.page.clone())?;
    if !tx.state.has(Capability::Incarnations) {
        // The nodes of an earlier release drop this field.
        for cursor in page.cursor.iter_mut().chain(&mut page.previous) {
            cursor.incarnation = 0;
        }
    }

    // Every page has the hash of the catalog, but most omit the catalog itself.
    let has_catalog = page.catalog_hash == catalog_hash(&page.catalog);
    validate(scope, &page, has_catalog)?;
    replication.require_sender(scope, &page)?;

    // Only the cursor of a watch has a prefix.
    let has_prefix = page.cursor.as_ref().is_some_and(|cursor| !cursor.prefix.is_empty());
    if has_prefix {
        return Err(malformed().into());
    }
    if replication.is_without_files() && page.has_files() {
        return Err(malformed().into());
    }
    if replication.is_archive() && !page.only_adds() {
        return Err(malformed().into());
    }

    replication.failure = None;
    replication.contact_ms = tx.time().assumed.as_millis();
    if replication.phase().is_promoted() {
        return receive_fence(tx, scope, replication, &page);
    }

    // A page has a lineage only if the source is not in the epoch that the request named.
    let is_first_contact = replication.lineage.is_empty();
    let has_lineage = !page.lineage.is_empty();
    if is_first_contact {
        if !has_lineage {
            return Err(malformed().into());
        }
        replication.lineage = page.lineage.clone();
    } else if has_lineage {
        return follow_new_epoch(tx, scope, replication, page.lineage);
    } else if replication.phase().is_fenced() {
        // In a failback, the request names this cluster's own epoch. A source that was really
        // promoted would be in a later epoch, and would have sent its lineage.
        return Err(diverged(tx, scope));
    }

    // Only the first page of an answer has the catalog. If that page was not applied, the
    // replication cannot interpret the later ones.
    let knows_catalog = has_catalog || page.catalog_hash == replication.catalog_hash;
    if page.previous != replication.cursor || !knows_catalog {
        let message = "the page does not continue the last one";
        return Err(Failure::new(Code::ConditionFailed, message).into());
    }

    // The source was recovered, and this may be the only copy of its last writes. The sender of
    // a one-time push may lack the permission to create a clone, and replaces the content on
    // purpose.
    let has_lost_writes = page.lost_after.is_some_and(|kept| replication.changed_index > kept);
    if has_lost_writes && (tx.client.is_none() || replication.is_pushed_mirror()) {
        replication.lost = clone_lost(tx, scope)?.to_string();
        replication.changed_index = 0;
    }

    // The node that has received a pushed page does not know how long it was in flight.
    let age = if replication.is_pushed_mirror() {
        tx.time().assumed - ClusterTime::from_millis(page.read_ms)
    } else {
        age
    };
    apply_page(tx, scope, replication, &page, age, message.has_short_lengths)
}

/// Applies a page after a forced promotion. The page then only says whether the former source
/// is fenced.
fn receive_fence(
    tx: &Transaction<'_>,
    scope: &Scope,
    replication: &mut Replication,
    page: &Page,
) -> Result<(), RequestError> {
    let is_in_other_epoch = !page.lineage.is_empty();
    if !page.is_fenced && is_in_other_epoch {
        return Err(diverged(tx, scope));
    }
    replication.set_phase(&Phase::ForcePromoted { is_fencing: !page.is_fenced });
    Ok(())
}

/// Applies a validated page: steps 2 to 4 of the module comment.
fn apply_page(
    tx: &mut Transaction<'_>,
    scope: &Scope,
    replication: &mut Replication,
    page: &Page,
    age: Duration,
    has_short_lengths: bool,
) -> Result<(), RequestError> {
    let source_time = match page.time {
        Some(time) if page.catalog_hash != 0 => time,
        _ => return Err(malformed().into()),
    };
    let offset = *replication.offset.get_or_insert_with(|| offset_from(tx, source_time));
    let time = offset.commit_time(source_time, UnixTime::from_millis(page.unix_ms));

    if page.catalog_hash != replication.catalog_hash {
        bind_members(tx, scope, replication, page)?;
    }
    let layers = replication.layers_by_source_id();
    replication.want_invalidated(&layers, page);

    let wanted_before = replication.wanted.len();
    stage_rows(tx, replication, &layers, page)?;
    compare_sums(tx, replication, &layers, page, time, has_short_lengths)?;
    let comparisons =
        (page.invalidated.len() + page.ranges.len()) * wanted_before.max(replication.wanted.len());
    tx.work_bytes.add(comparisons * COMPARISON_COST_BYTES);

    want_own_changes(tx, scope, replication)?;
    if replication.is_archive() {
        // An archive differs from its source on purpose, and gets all records through the feed.
        replication.wanted.clear();
    }

    replication.note_position(page);
    replication.source_file_bytes = page.source_file_bytes;

    // Ranges of the last kind, `Verify`, are a periodic check that does not delay a
    // publication.
    let is_complete = page.caught_up && !replication.wants_before(Kind::Verify);
    if is_complete {
        let source = SourceTime {
            time,
            set_backs: page.set_backs.clone().map(|it| it.moved(time.ahead_ms())),
            idle: Duration::from_millis(page.idle_ms.min(NUMBER_MAX)),
            transit_max: age,
        };
        publish(tx, scope, replication, &source)?;
        note_published(tx, replication, page, age);
        note_locks(tx, &layers, page)?;
        let next = replication.phase().after_publication(page.is_fenced);
        enter_phase(tx, scope, replication, &next)?;
    } else {
        keep_returning_records(tx, replication, time)?;
    }
    Ok(())
}

/// Keeps the locks that are held at a fenced source from getting a second holder here.
fn note_locks(tx: &mut Transaction<'_>, layers: &Layers, page: &Page) -> Result<(), RequestError> {
    for held in &page.locks {
        let Some(layer) = layers.get(&CollectionId(held.collection_id)) else { continue };
        if let Some(name) = collection_of(tx, *layer)? {
            hooks::announce(
                tx,
                Event::HeldAtSource {
                    collection: &name,
                    left: Duration::from_millis(held.left_ms),
                },
            )?;
        }
    }
    Ok(())
}

/// Clock skew: how far this cluster's clocks are ahead of the source's. A small difference
/// counts as none, so both clusters use the same expiry times. Otherwise each record keeps its
/// remaining TTL.
fn offset_from(tx: &Transaction<'_>, source_time: LineageTime) -> ClockOffset {
    let now = tx.time().deadline(Duration::ZERO);
    let offset = ClockOffset::between(now, source_time);
    let is_small = offset.ms.unsigned_abs() <= CLOCK_SKEW_MS_MAX && offset.assumed_ahead_ms == 0;
    if is_small { ClockOffset::default() } else { offset }
}

pub(super) fn diverged(tx: &Transaction<'_>, scope: &Scope) -> RequestError {
    let message = format!(
        "the source is not the one that {scope} came from: it was created anew, it belongs to \
         another cluster, or it has missed a promotion"
    );
    let hint = match catalog::scope_id(tx, scope) {
        Ok(id) => {
            format!("to replace the content of {scope}, start again with --overwrite {id}")
        }
        Err(_) => format!("run `ratoon mirror drop {scope}`, and start again"),
    };
    Failure::new(Code::Diverged, message).hint(hint).into()
}

/// Continues with a source that has begun one or more epochs after the replication's last
/// epoch. Fails if the source's lineage does not extend the replication's lineage.
fn follow_new_epoch(
    tx: &mut Transaction<'_>,
    scope: &Scope,
    replication: &mut Replication,
    lineage: Vec<Epoch>,
) -> Result<(), RequestError> {
    let new_epochs = lineage.strip_prefix(&replication.lineage[..]).unwrap_or_default();
    let Some(first_new) = new_epochs.first() else {
        return Err(diverged(tx, scope));
    };
    // The promoted cluster had the writes of the replication's epoch up to this index, and no
    // later ones.
    let handover_index = first_new.previous_index;
    let old_phase = replication.phase();
    // The cursor and the collection ids belong to the cluster of the old epoch.
    replication.forget_position();
    replication.set_phase(&old_phase.clone().after_new_epoch());

    // Does this cluster have writes that never reached the promoted cluster?
    let has_lost_writes = if old_phase.is_fenced() {
        // This cluster is the former source. Its layers are now frozen like the layers of a
        // mirror.
        update_reasons(tx, replication)?;
        has_changed(tx, scope, handover_index)?
    } else {
        // This cluster has copied from the former source, as the promoted cluster has.
        let was_ahead_of_promoted = replication.changed_index > handover_index;
        old_phase.is_mirror() && was_ahead_of_promoted
    };
    if has_lost_writes {
        replication.lost = clone_lost(tx, scope)?.to_string();
    }
    // After several promotions, a third cluster may have written, so everything is compared.
    if old_phase.is_fenced() && new_epochs.len() == 1 {
        fail_back_by_feeds(tx, scope, replication, first_new)?;
    }
    replication.adopt_lineage(lineage);
    Ok(())
}

/// Begins a failback that copies only the keys written since `epoch` began. Both clusters had
/// the same content then, so they differ only in the keys that their two change feeds name
/// since.
fn fail_back_by_feeds(
    tx: &Transaction<'_>,
    scope: &Scope,
    replication: &mut Replication,
    epoch: &Epoch,
) -> Result<(), RequestError> {
    // `from_index` is a position in the source's feed, and `tail` is a position in this
    // cluster's own feed.
    replication.from_index = epoch.opened_index;
    replication.tail = Some(cursor_after(tx, scope, epoch.previous_index)?);
    Ok(())
}

/// The first name like `SCOPE.SUFFIX` that is not in use. A long name is shortened for its suffix.
pub(super) fn name_beside(
    tx: &Transaction<'_>,
    scope: &Scope,
    suffixes: &[impl AsRef<str>],
) -> Option<Scope> {
    let name = scope.name.as_ref().unwrap_or(&scope.namespace).as_str();
    let beside = |suffix: &str| {
        let name = &name[..name.len().min(NAME_BYTES_MAX - 1 - suffix.len())];
        let name = Name::parse("clone", &format!("{name}.{suffix}")).ok()?;
        Some(match scope.name {
            Some(_) => Scope::from(&scope.with_name(name)),
            None => Scope::from(&name),
        })
    };
    let mut names = suffixes.iter().filter_map(|suffix| beside(suffix.as_ref()));
    names.find(|name| catalog::scope_id(tx, name).is_err())
}

/// Clones a scope whose last writes the new source lacks, so that an operator can recover them.
fn clone_lost(tx: &mut Transaction<'_>, scope: &Scope) -> Result<Scope, RequestError> {
    let Some(lost) = name_beside(tx, scope, &LOST_SUFFIXES) else {
        let message = format!(
            "the source of {scope} has lost writes again, and no name is free for their clone"
        );
        let hint = format!("drop or rename {scope}.lost");
        return Err(Failure::new(Code::HasDependants, message).hint(hint).into());
    };
    if lost.namespace != scope.namespace && is_beyond_grant(tx, &lost.namespace) {
        let id = catalog::scope_id(tx, scope)?;
        let message = format!("{scope} has writes that its source has lost");
        let hint = format!("clone it to keep them, then start again with --overwrite {id}");
        return Err(Failure::new(Code::Diverged, message).hint(hint).into());
    }
    match scope.collection().zip(lost.collection()) {
        Some((source, target)) => {
            let revision = Revision::Now;
            clones::clone_collection(
                tx,
                &CloneCollection { source, revision, target, settings: SettingsChange::default() },
            )?
        }
        None => clones::clone_namespace(tx, &scope.namespace, &lost.namespace, &Revision::Now)?,
    };
    Ok(lost)
}

impl Replication {
    /// Enters the last epoch of a lineage, in which nothing is published or verified yet.
    fn adopt_lineage(&mut self, lineage: Vec<Epoch>) {
        self.lineage = lineage;
        self.changed_index = 0;
        self.is_current = false;
        self.verified_ms = 0;
    }

    fn layers_by_source_id(&self) -> Layers {
        let with_source = self.members.iter().filter(|member| member.has_source());
        with_source.map(|member| (member.source_id(), member.layer())).collect()
    }

    /// Adds the ranges that the source has deleted or replaced to the wanted ones. Falls back to
    /// comparing everything if these are too many, or after a *gap*: the source no longer has the
    /// changes that follow the cursor.
    fn want_invalidated(&mut self, layers: &Layers, page: &Page) {
        let known =
            page.invalidated.iter().filter(|range| layers.contains_key(&range.collection_id()));
        if page.invalidated.len() <= INVALIDATED_RANGES_MAX {
            known.for_each(|range| want(&mut self.wanted, range.clone()));
        } else {
            for id in BTreeSet::from_iter(known.map(|range| range.collection_id())) {
                want(&mut self.wanted, WantedRange::whole(Kind::Compare, id));
            }
        }
        let wanted_bytes = || self.wanted.iter().map(Message::encoded_len).sum::<usize>();
        let has_overflowed = !page.invalidated.is_empty() && wanted_bytes() > WANTED_BYTES_MAX;
        if page.has_gap || has_overflowed {
            // Ranges without an end, such as the rest of a first copy, stay wanted after a gap, because
            // copying is faster than comparing.
            let keeps_copies = wanted_bytes() <= WANTED_BYTES_MAX;
            self.wanted.retain(|range| keeps_copies && range.end.is_empty());
            self.want_all(Kind::Compare);
        }
    }

    /// Records how far a page has brought the replication, and what it says about the source.
    fn note_position(&mut self, page: &Page) {
        self.cursor = page.cursor.clone();
        self.contact_index = page.index;
        self.source_records = page.source_records;
        self.source_bytes = page.source_bytes;
        self.source_last_fence = self.source_last_fence.max(page.last_fence);
        if page.cursor.is_none() {
            // Only a copy of a fixed revision has no cursor. Later requests must name the same
            // index.
            self.revision_index = page.index;
        }
        self.source_has_ended = page.has_ended && self.phase() == Phase::Mirror;
        if self.source_has_ended {
            let failure =
                Failure::new(Code::MirrorBehind, "the source is fenced, and gets no more writes")
                    .hint("run `ratoon mirror create` with the cluster that has taken over");
            self.failure = Some(failure_to_proto(&failure));
        }
    }
}
