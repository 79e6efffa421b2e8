//! Slots, like the replication slots of PostgreSQL, retain the changed keys of a scope beyond its
//! history, but no old values. A slot stores the position of a watcher or a mirror; the API and the
//! documentation call it a *named watch*.
//!
//! A slot is never needed for correctness: a feed detects a gap by itself. So a slot that would keep too
//! much, or that is no longer set, is ignored and marked as lost.

use std::cmp::Reverse;
use std::time::Duration;

use ratoon_api::parse::milliseconds;
use ratoon_model::kv::View;
use ratoon_model::limits::{SLOT_BYTES_DEFAULT, SLOT_INTERVAL, SLOTS_OF_CLIENT_MAX};
use ratoon_model::proto::internal::v1::FeedCursor;
use ratoon_model::proto::v1;
use ratoon_model::types::{
    ClusterTime, Code, CollectionId, CollectionName, CommitTime, Failure, Index, Name, SetSlot,
};
use ratoon_store::catalog;
use ratoon_store::commits::known_time_of;
use ratoon_store::error::{RequestError, StateError};
use ratoon_store::read::contacts::{Contact, Contacts, Subject, is_connected};
use ratoon_store::stored::{LagGuard, Layer};
use ratoon_store::tables::UPSTREAMS;
use ratoon_store::transaction::hooks::ChangeReaders;
use ratoon_store::transaction::{Transaction, permissions};

use crate::tables::{MirrorReport, SLOTS, Slot};

pub const SLOT_IDLE_MAX: Duration = Duration::from_hours(30 * 24);
/// Mirrors with a maximum lag. Every write checks all of them.
const LAG_GUARDS_MAX: usize = 100;

/// All slots, by namespace and name.
pub struct Slots(Vec<(CollectionName, Slot)>);

impl Slots {
    pub fn load(view: &dyn View) -> Result<Slots, StateError> {
        SLOTS.scan().all(view).map(Slots)
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The slots whose readers need the changes of a layer.
    fn of(
        &self,
        view: &dyn View,
        layer: &Layer,
    ) -> Result<Vec<&(CollectionName, Slot)>, StateError> {
        if self.0.is_empty() || layer.closed_at.is_some() {
            return Ok(Vec::new());
        }
        let namespace =
            catalog::current_name(view, layer.collection_id)?.map(|name| name.namespace);
        let slots = self.0.iter().filter(|(name, slot)| {
            Some(&name.namespace) == namespace.as_ref()
                && covers(slot.collection_id, layer.collection_id)
        });
        Ok(slots.collect())
    }
}

impl ChangeReaders for Slots {
    fn read_up_to(
        &self,
        view: &dyn View,
        layer: &Layer,
        index: Index,
        now: CommitTime,
    ) -> Result<Index, StateError> {
        let slots = self.of(view, layer)?.into_iter().map(|(_, slot)| slot);
        let slots =
            slots.filter(|slot| layer.changes.bytes <= slot.bytes_max && !is_idle(slot, now));
        let lowest = slots.map(|slot| slot.index).fold(index, Index::min);
        let is_kept =
            lowest < index && ratoon_quotas::has_room_for_changes(view, layer.collection_id)?;
        Ok(if is_kept { lowest } else { index })
    }
}

/// Whether a slot or a lag guard with this collection id covers a collection. The id 0 stands
/// for a whole namespace.
fn covers(scope_id: CollectionId, collection_id: CollectionId) -> bool {
    scope_id == CollectionId(0) || scope_id == collection_id
}

fn is_idle(slot: &Slot, now: CommitTime) -> bool {
    slot.set_at.deadline(SLOT_IDLE_MAX).has_passed(now)
}

pub fn list_slots(
    view: &dyn View,
    now: CommitTime,
    contacts: &Contacts,
    may_see: impl Fn(&Name) -> bool,
) -> Result<Vec<v1::NamedWatch>, StateError> {
    let slots = Slots::load(view)?.0.into_iter().filter(|(name, _)| may_see(&name.namespace));
    slots.map(|(name, slot)| describe(view, &name, slot, now, contacts)).collect()
}

/// The slots that cover a collection.
pub fn list_slots_of(
    view: &dyn View,
    collection: &CollectionName,
    now: CommitTime,
    contacts: &Contacts,
) -> Result<Vec<v1::NamedWatch>, RequestError> {
    let id = catalog::collection(view, collection)?.collection_id;
    let mut slots = Slots::load(view)?.0;
    slots.retain(|(name, slot)| {
        name.namespace == collection.namespace && covers(slot.collection_id, id)
    });
    slots.into_iter().map(|(name, slot)| Ok(describe(view, &name, slot, now, contacts)?)).collect()
}

/// The slots of mirrors in other clusters, the most lagging first.
pub fn list_remote_mirrors(
    view: &dyn View,
    now: CommitTime,
    contacts: &Contacts,
    may_see: impl Fn(&Name) -> bool,
) -> Result<Vec<v1::NamedWatch>, StateError> {
    let mut slots = list_slots(view, now, contacts, may_see)?;
    slots.retain(|slot| slot.mirror.is_some());
    slots.sort_by_key(|slot| {
        Reverse(slot.mirror.and_then(|mirror| mirror.lag_ms).unwrap_or(u64::MAX))
    });
    Ok(slots)
}

fn describe(
    view: &dyn View,
    name: &CollectionName,
    slot: Slot,
    now: CommitTime,
    contacts: &Contacts,
) -> Result<v1::NamedWatch, StateError> {
    // After a promotion, the slot stays although its mirror no longer replicates.
    let mirror = match (slot.mirror, slot.scope.parse()) {
        (Some(report), Ok(scope))
            if !UPSTREAMS.get(view, &scope)?.is_some_and(|it| it.is_read_only) =>
        {
            let reported = report.describe(slot.set_at.monotonic, now.monotonic);
            // The slot may catch up with a resting mirror between two heartbeats.
            let is_newer = |contact: &Contact| {
                contact.silence_ms <= reported.report_age_ms
                    || (is_connected(contact) && slot.index <= contact.source_index)
            };
            let contact = contacts.get(&Subject::slot(name)).filter(is_newer);
            Some(contact.map_or(reported, idle_progress))
        }
        _ => None,
    };
    let Slot { scope, index, bytes_max, client, lag_ms_max, .. } = slot;
    let name = name.name.to_string();
    let lost = index < slot.lost_to;
    let unix_ms = slot.set_at.unix.as_millis();
    Ok(v1::NamedWatch { name, scope, index, client, bytes_max, lost, unix_ms, lag_ms_max, mirror })
}

/// The progress of a mirror that had everything at its last heartbeat.
fn idle_progress(contact: Contact) -> v1::MirrorProgress {
    let silence_ms = contact.silence_ms;
    v1::MirrorProgress {
        lag_ms: Some(if is_connected(&contact) { 0 } else { silence_ms }),
        progress_age_ms: silence_ms,
        report_age_ms: silence_ms,
    }
}

impl Slot {
    /// Whether this log has committed the entry at which a cursor was read, at the cursor's time.
    pub fn proves(&self, cursor: &FeedCursor) -> bool {
        self.index == cursor.min_index
            && self.index_time == Some(ClusterTime::from_millis(cursor.min_ms))
    }
}

impl MirrorReport {
    fn after(
        last: Option<MirrorReport>,
        published_at: ClusterTime,
        now: ClusterTime,
    ) -> MirrorReport {
        let unchanged = last.filter(|last| last.published_at == published_at);
        unchanged.unwrap_or(MirrorReport { published_at, progressed_at: now })
    }

    fn describe(self, reported_at: ClusterTime, now: ClusterTime) -> v1::MirrorProgress {
        let report_age = now - reported_at;
        // Until the next report is overdue, the lag of the mirror is assumed to be constant.
        let compared_at = if report_age <= 2 * SLOT_INTERVAL { reported_at } else { now };
        v1::MirrorProgress {
            lag_ms: (self.published_at > ClusterTime::ZERO)
                .then(|| milliseconds(compared_at - self.published_at)),
            progress_age_ms: milliseconds(now - self.progressed_at),
            report_age_ms: milliseconds(report_age),
        }
    }
}

pub fn set_slot(tx: &mut Transaction<'_>, set: &SetSlot) -> Result<Index, RequestError> {
    let scope_id = catalog::scope_id(tx, &set.scope)?;
    let collection_id = CollectionId(if set.scope.name.is_some() { scope_id } else { 0 });
    if set.index > tx.index() {
        let message = format!("the log has not reached index {}", set.index);
        return Err(Failure::new(Code::InvalidArgument, message).into());
    }
    let name = set.scope.with_name(set.name.clone());
    let mut slot = match own_slot(tx, &name)? {
        Some(slot) if slot.collection_id == collection_id => slot,
        Some(Slot { scope, .. }) => {
            let earlier =
                if scope == set.scope.to_string() { "an earlier collection named " } else { "" };
            let message = format!("the watch {name} is for {earlier}{scope}");
            let hint =
                format!("`ratoon watch {} --name {} --drop` removes it", name.namespace, name.name);
            return Err(Failure::new(Code::AlreadyExists, message).hint(hint).into());
        }
        None => new_slot(tx, collection_id, set)?,
    };

    let index_before = slot.index;
    if set.with_content && slot.index < slot.lost_to {
        slot.needs_content = true;
    }
    if slot.needs_content {
        // The content replaces all earlier changes. It is complete once the reader reports an index.
        slot.needs_content = set.index == 0;
        slot.index = if slot.needs_content { tx.index() } else { set.index };
    }
    slot.scope = set.scope.to_string();
    slot.index = slot.index.max(set.index);
    // This entry has no stored time yet, and no cursor has been read at it.
    let time = if slot.index < tx.index() { known_time_of(tx, slot.index)? } else { None };
    let kept = slot.index_time.filter(|_| slot.index == index_before);
    slot.index_time = time.map(|time| time.monotonic).or(kept);
    slot.set_at = tx.time();
    slot.lag_ms_max = milliseconds(set.lag_max);
    let now = tx.time().monotonic;
    slot.mirror = set.is_mirror.then(|| MirrorReport::after(slot.mirror, set.published_at, now));
    if set.bytes_max > 0 {
        slot.bytes_max = set.bytes_max;
    }
    if slot.client.is_empty() {
        slot.client = tx.client_name().to_owned();
    }

    remove_lag_guard(tx, &name);
    if !set.lag_max.is_zero() && set.published_at > ClusterTime::ZERO {
        let guards = &mut tx.state.counters.lag_guards;
        if guards.len() >= LAG_GUARDS_MAX {
            let message = format!("{LAG_GUARDS_MAX} mirrors already have a maximum lag");
            return Err(Failure::new(Code::LimitReached, message).into());
        }
        let namespace = name.namespace.to_string();
        let slot = name.name.to_string();
        let until = set.published_at + set.lag_max;
        guards.push(LagGuard { namespace, slot, collection_id, until });
    }

    SLOTS.put(tx, &name, &slot);
    Ok(if slot.needs_content { 0 } else { slot.index })
}

/// Fails if the client has its limit of slots, even without the idle ones.
fn make_room_for_slot(tx: &mut Transaction<'_>) -> Result<(), RequestError> {
    let now = tx.time();
    let mut own = Slots::load(tx)?.0;
    own.retain(|(_, slot)| slot.client == tx.client_name());
    if own.len() >= SLOTS_OF_CLIENT_MAX {
        let idle = own.extract_if(.., |(_, slot)| is_idle(slot, now) && slot.lag_ms_max == 0);
        idle.for_each(|(name, _)| remove_slot(tx, name));
    }
    if own.len() >= SLOTS_OF_CLIENT_MAX {
        let message = format!("the client has its limit of {SLOTS_OF_CLIENT_MAX} named watches");
        return Err(Failure::new(Code::LimitReached, message).into());
    }
    Ok(())
}

fn new_slot(
    tx: &mut Transaction<'_>,
    collection_id: CollectionId,
    set: &SetSlot,
) -> Result<Slot, RequestError> {
    // Nodes set one slot for each push, and the pushes have a limit of their own.
    if tx.client.is_some() {
        make_room_for_slot(tx)?;
    }
    Ok(Slot {
        scope: String::new(),
        collection_id,
        index: if set.index == 0 { tx.index() } else { set.index },
        index_time: None,
        bytes_max: SLOT_BYTES_DEFAULT,
        lost_to: 0,
        client: String::new(),
        set_at: tx.time(),
        lag_ms_max: 0,
        mirror: None,
        needs_content: set.with_content,
    })
}

pub fn drop_slot(tx: &mut Transaction<'_>, name: CollectionName) -> Result<(), RequestError> {
    if own_slot(tx, &name)?.is_none() {
        return Err(Failure::new(Code::WatchNotFound, format!("there is no watch {name}")).into());
    }
    remove_slot(tx, name);
    Ok(())
}

/// Returns the slot with this name, if it exists. Fails if the client may not change it.
fn own_slot(tx: &Transaction<'_>, name: &CollectionName) -> Result<Option<Slot>, RequestError> {
    let slot = SLOTS.get(tx, name)?;
    if let Some(slot) = &slot
        && !slot.client.is_empty()
    {
        permissions::require_creator_or_owner(tx, &slot.client, &name.namespace)?;
    }
    Ok(slot)
}

pub fn remove_slots(
    tx: &mut Transaction<'_>,
    which: impl Fn(&Name, &Slot) -> bool,
) -> Result<(), StateError> {
    let slots = Slots::load(tx)?.0.into_iter();
    let slots = slots.filter(|(name, slot)| which(&name.namespace, slot));
    slots.for_each(|(name, _)| remove_slot(tx, name));
    Ok(())
}

pub fn remove_slot(tx: &mut Transaction<'_>, name: CollectionName) {
    remove_lag_guard(tx, &name);
    SLOTS.delete(tx, &name);
}

fn remove_lag_guard(tx: &mut Transaction<'_>, CollectionName { namespace, name }: &CollectionName) {
    let guards = &mut tx.state.counters.lag_guards;
    guards.retain(|guard| guard.namespace != namespace.as_str() || guard.slot != name.as_str());
}

/// Marks the slots that needed changes which the layer no longer has.
pub fn mark_lost_slots(
    tx: &mut Transaction<'_>,
    layer: &Layer,
    lost_to: Index,
) -> Result<(), StateError> {
    let slots = Slots::load(tx)?;
    for (name, slot) in slots.of(tx, layer)? {
        if slot.index.max(slot.lost_to) < lost_to {
            SLOTS.put(tx, name, &Slot { lost_to, ..slot.clone() });
        }
    }
    Ok(())
}

/// Fails if a mirror of the collection is further behind than its maximum lag.
pub(super) fn require_no_late_mirror(
    tx: &Transaction<'_>,
    name: &CollectionName,
    layer: &Layer,
) -> Result<(), Failure> {
    let late = tx.state.counters.lag_guards.iter().find(|guard| {
        guard.until < tx.time().monotonic
            && guard.namespace == name.namespace.as_str()
            && covers(guard.collection_id, layer.collection_id)
    });
    let Some(LagGuard { namespace, slot, .. }) = late else { return Ok(()) };
    let message = format!("a mirror of {name} is further behind than its maximum lag");
    Err(Failure::new(Code::MirrorBehind, message).hint(format!(
        "to write without that mirror: ratoon watch {namespace} --name {slot} --drop"
    )))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lag_of_a_mirror_is_the_reported_one_until_its_next_report_is_overdue() {
        let report = MirrorReport::after(
            None,
            ClusterTime::from_millis(99_000),
            ClusterTime::from_millis(100_000),
        );
        assert_eq!(
            report
                .describe(ClusterTime::from_millis(100_000), ClusterTime::from_millis(130_000))
                .lag_ms,
            Some(1_000)
        );
        assert_eq!(
            report
                .describe(ClusterTime::from_millis(100_000), ClusterTime::from_millis(400_000))
                .lag_ms,
            Some(301_000)
        );
    }

    #[test]
    fn a_report_without_newer_content_is_no_progress() {
        let first = MirrorReport::after(None, ClusterTime::ZERO, ClusterTime::from_millis(100_000));
        let stuck =
            MirrorReport::after(Some(first), ClusterTime::ZERO, ClusterTime::from_millis(400_000))
                .describe(ClusterTime::from_millis(400_000), ClusterTime::from_millis(401_000));
        assert_eq!(
            stuck,
            v1::MirrorProgress { lag_ms: None, progress_age_ms: 301_000, report_age_ms: 1_000 }
        );
        assert_eq!(
            MirrorReport::after(
                Some(first),
                ClusterTime::from_millis(5),
                ClusterTime::from_millis(400_000)
            )
            .progressed_at,
            ClusterTime::from_millis(400_000)
        );
    }
}
