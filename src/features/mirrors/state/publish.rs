//! Makes the data that a *replication* has copied from another cluster visible to readers. One log
//! entry does this for all its collections, so the change is atomic for readers.
//!
//! The local collections of a replication are its *members*. The layer that stores a member's
//! records is *frozen*: readers see it as it was at one log index, the *watermark*. Rows that the
//! replication writes after the watermark are *staged*, and invisible. A publication has three
//! steps:
//!
//! 1. Drop and rename collections as the source has.
//! 2. Show the staged rows. A *mirror*, which keeps copying, moves the watermark to this entry. A
//!    one-time copy (a fetch or push) *thaws* the layer: it removes the watermark, and allows writes.
//! 3. Give each new member its name. Until then it is *hidden*.

use std::time::Duration;

use ratoon_api::parse::milliseconds;
use ratoon_files::prefixes;
use ratoon_model::types::{
    ClusterTime, Code, CollectionName, CommitTime, Failure, LayerId, Name, Scope, SettingsChange,
};
use ratoon_store::collections::{self, updated_settings};
use ratoon_store::error::{RequestError, StateError};
use ratoon_store::expiries::set_back;
use ratoon_store::read::has_tags;
use ratoon_store::read::hiding::{self, SourceTime};
use ratoon_store::staging::frozen;
use ratoon_store::stored::Layer;
use ratoon_store::tables::COLLECTIONS;
use ratoon_store::transaction::Transaction;
use ratoon_store::{catalog, layers};

use super::members::release_member;
use super::messages::wanted_range::Kind;
use super::messages::{Member, Page, Published, Replication};
use super::quota::{require_quota_to_publish, unregister_incoming};
use super::receive::name_beside;
use super::reservations::move_replication;
use super::senders::is_beyond_grant;

/// A mirror compares itself with its source this often.
const VERIFY_INTERVAL: Duration = Duration::from_hours(24);

/// Makes the staged rows, names and settings of all members visible.
pub(super) fn publish(
    tx: &mut Transaction<'_>,
    scope: &Scope,
    replication: &mut Replication,
    source: &SourceTime,
) -> Result<(), RequestError> {
    let time = source.time;
    require_quota_to_publish(tx, scope, replication, time)?;

    let members_before = replication.members.len();
    let renamed = publish_names(tx, scope, replication)?;
    let mut has_changes = replication.members.len() < members_before || !renamed.is_empty();

    let phase = replication.phase();
    for member in &mut replication.members {
        let mut layer = tx.layer(member.layer())?;
        let has_new_settings = adopt_settings(&mut layer, member);
        let is_changed = has_staged_rows(&layer) || member.is_hidden || has_new_settings;
        has_changes |= is_changed;

        if may_expire(&layer) {
            hiding::note_source(tx, member.layer(), source)?;
        }
        if !phase.is_mirror() {
            frozen::thaw(tx, member.layer(), &mut layer)?;
        } else if is_changed || may_expire(&layer) {
            let time = not_before_watermark(tx, &layer, time);
            frozen::set_watermark(tx, member.layer(), &mut layer, phase.freeze_reason(), time)?;
        } else {
            continue;
        }

        if member.is_hidden {
            reveal_member(tx, scope, member, layer)?;
        } else {
            layers::put_layer(tx, member.layer(), &layer)?;
            // The feed holds one event for each collection and entry, and a rename has already
            // stored that event.
            if has_new_settings && !renamed.contains(&member.layer()) {
                report_settings(tx, &layer)?;
            }
        }
    }

    // A whole namespace needs no check: it equals its source, which has done this check.
    if has_changes && scope.name.is_some() {
        prefixes::require_one_place(tx, scope)?;
    }
    if has_changes {
        // A failover or a recovery of the source compares this index to find lost writes.
        replication.changed_index = replication.contact_index;
    }
    Ok(())
}

/// Keeps garbage collection from deleting the records that a later publication would show again.
/// `time` is the source's.
pub(super) fn keep_returning_records(
    tx: &mut Transaction<'_>,
    replication: &Replication,
    time: CommitTime,
) -> Result<(), RequestError> {
    for member in &replication.members {
        let layer = tx.layer(member.layer())?;
        set_back::note_set_back(
            tx,
            member.layer(),
            &layer,
            not_before_watermark(tx, &layer, time),
        )?;
    }
    Ok(())
}

/// Adds an event for new settings to the change feed.
fn report_settings(tx: &mut Transaction<'_>, layer: &Layer) -> Result<(), RequestError> {
    let place = catalog::placement(tx, layer.collection_id)?;
    Ok(collections::put_event(tx, layer.collection_id, place)?)
}

/// Creates the collection of a hidden member. Its change feed begins at this entry.
fn reveal_member(
    tx: &mut Transaction<'_>,
    scope: &Scope,
    member: &mut Member,
    mut layer: Layer,
) -> Result<(), RequestError> {
    member.is_hidden = false;
    unregister_incoming(tx, member.incoming_id())?;
    collections::require_capacity(tx, 1)?;
    // For a whole namespace, the limit was checked when its catalog arrived.
    if scope.name.is_some() {
        collections::require_room_in(tx, &scope.namespace)?;
    }
    layer.changes.trimmed_to = tx.index();
    collections::put_collection(tx, &name_of(scope, member)?, member.incoming_id(), &layer, None)?;
    Ok(())
}

/// Drops and renames collections as the source has. Returns the layers of the renamed ones.
fn publish_names(
    tx: &mut Transaction<'_>,
    scope: &Scope,
    replication: &mut Replication,
) -> Result<Vec<LayerId>, RequestError> {
    let mut renamed = Vec::new();
    let mut tagged = Vec::new();
    for member in replication.members.iter().filter(|member| !member.is_hidden) {
        let id = tx.layer(member.layer())?.collection_id;
        let name = catalog::current_name(tx, id)?;
        let name =
            name.ok_or_else(|| StateError::corrupt("a member of a replication has no name"))?;

        let is_dropped_at_source = !member.has_source();
        if is_dropped_at_source {
            let must_stay = must_keep_tags(replication) && has_tags(tx, &name)?;
            release_member(tx, member)?;
            if must_stay {
                tagged.push(name);
            } else {
                collections::drop_one(tx, &name, tx.collection(&name)?)?;
            }
        } else if name != name_of(scope, member)? {
            renamed.push((name_of(scope, member)?, tx.collection(&name)?));
            move_replication(tx, &name, None)?;
            COLLECTIONS.delete(tx, &name);
        }
    }

    keep_tagged(tx, scope, replication, &tagged)?;
    replication.members.retain(Member::has_source);

    // Two collections may swap their names, so all old names are deleted first.
    for (name, entry) in &renamed {
        collections::put_name(tx, name, entry)?;
    }
    Ok(renamed.iter().map(|(_, entry)| entry.layer).collect())
}

/// The time for the next watermark, which is normally the source's `time`.
///
/// The clock of a new source may be behind. Records that have expired here must not reappear
/// then, because garbage collection may delete them at any time. So the result is not before
/// the last watermark, or before now if that is earlier.
fn not_before_watermark(tx: &Transaction<'_>, layer: &Layer, time: CommitTime) -> CommitTime {
    let last_watermark = layer.frozen.map_or(time, |frozen| frozen.watermark.time);
    time.not_before(last_watermark.not_after(tx.time()))
}

/// Keeps the collections with tags that the source has dropped. A fetch or push fails. A mirror
/// moves them into a new namespace: if it stopped, a tag could increase the data loss in a
/// disaster, or block the writes of a source with a maximum lag.
fn keep_tagged(
    tx: &mut Transaction<'_>,
    scope: &Scope,
    replication: &Replication,
    tagged: &[CollectionName],
) -> Result<(), RequestError> {
    let Some(first) = tagged.first() else { return Ok(()) };
    let message = format!("the source no longer has {}, but {first} has tags", first.name);
    let refusal = Failure::new(Code::HasDependants, message);
    if !replication.options.as_ref().is_some_and(|options| options.mirror) {
        let id = catalog::scope_id(tx, scope)?;
        let hint =
            format!("clone what you need into another namespace, then pass --overwrite {id}");
        return Err(refusal.hint(hint).into());
    }
    let suffixes = ["dropped".to_owned(), format!("dropped-{}", tx.index())];
    let kept = name_beside(tx, &Scope::from(&scope.namespace), &suffixes)
        .ok_or_else(|| refusal.clone())?;
    if is_beyond_grant(tx, &kept.namespace) {
        let hint = "clone what you need into another namespace, then drop the tags";
        return Err(refusal.hint(hint).into());
    }
    collections::create_namespace(tx, &kept.namespace)?;
    for name in tagged {
        let entry = tx.collection(name)?;
        collections::move_collection(tx, name, &kept.with_name(name.name.clone()), &entry)?;
    }
    Ok(())
}

/// Records a publication in the replication's row. If a mirror is due for its periodic
/// comparison of all records with the source, this also starts the comparison.
pub(super) fn note_published(
    tx: &Transaction<'_>,
    replication: &mut Replication,
    page: &Page,
    age: Duration,
) {
    let now = tx.time().assumed;
    replication.published = Some(Published {
        index: tx.index(),
        at_ms: now.as_millis(),
        age_ms: milliseconds(age),
        source_index: page.index,
        source_unix_ms: page.unix_ms,
        source_ms: page.source_ms,
        term: tx.state.applied.term.0,
    });
    replication.is_current = true;
    let is_verification_due = replication.verified_ms == 0
        || now - ClusterTime::from_millis(replication.verified_ms) > VERIFY_INTERVAL;
    let equals_source = replication.phase().is_mirror() && !replication.is_archive();
    if equals_source && is_verification_due && replication.wanted.is_empty() {
        replication.want_all(Kind::Verify);
    }
}

/// Whether a frozen layer has staged rows. It saves its `published_counts` when the first row is
/// staged.
fn has_staged_rows(layer: &Layer) -> bool {
    layer.frozen.is_some_and(|frozen| frozen.published_counts.is_some())
}

/// Whether a layer may show records with an expiry. The records of a mirror expire by the time of
/// its watermark, so the watermark must then move even if nothing was staged.
fn may_expire(layer: &Layer) -> bool {
    layer.stored.has_expiry || !layer.below.is_empty()
}

/// Takes the settings of the source, except the length of the history. Returns whether any has changed.
fn adopt_settings(layer: &mut Layer, member: &Member) -> bool {
    let change =
        member.source.as_ref().and_then(|source| source.settings.clone()).unwrap_or_default();
    let change = SettingsChange { history_ms: None, undo_ms: None, ..change };
    let settings = updated_settings(layer.settings.clone(), &change);
    let has_changed = settings != layer.settings;
    layer.settings = settings;
    has_changed
}

pub(super) fn name_of(scope: &Scope, member: &Member) -> Result<CollectionName, Failure> {
    let name = member.source.as_ref().map_or("", |source| &source.name);
    Ok(scope.with_name(Name::parse("collection", name)?))
}

/// Whether the replication must keep tagged collections that the source has dropped. The
/// `--overwrite` of a mirror is not consent to drop tags, because most tags are created after the
/// mirror has started.
fn must_keep_tags(replication: &Replication) -> bool {
    replication.options.as_ref().is_none_or(|options| options.mirror || options.overwrite == 0)
}
