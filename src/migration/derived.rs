//! Rebuilds the rows that level 4 derives from others, and that level 3 lacked or derived differently.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use ratoon_core::features::branches::merge::messages::{BranchBase, Pairing, Partner};
use ratoon_core::features::branches::tables::{BRANCH_BASES, MERGE_BASES};
use ratoon_core::features::files::state::chunks::put_chunk;
use ratoon_core::features::files::tables::{CHUNK_USES, CHUNKS, ChunkDigest, UNREFERENCED};
use ratoon_core::features::mirrors::state::store_replication;
use ratoon_core::features::mirrors::tables::REPLICATIONS;
use ratoon_core::features::quotas::charges;
use ratoon_core::features::quotas::tables::{ACCOUNTS, Account};
use ratoon_model::kv::{Family, View};
use ratoon_model::proto::internal::v1::LogRow;
use ratoon_model::proto::v1::{LogEntry, log_entry::Kind};
use ratoon_model::types::{CollectionId, Index, Name};
use ratoon_store::commits::known_time_of;
use ratoon_store::history::log::count_all;
use ratoon_store::key::{Expiring, RetainedBy};
use ratoon_store::read::members::members;
use ratoon_store::stored::{Charge, Commit, Deadline, Retention, Tag};
use ratoon_store::table::{AnyTable, Writer};
use ratoon_store::tables::{
    CLONE_AUDIT, DATA_AUDIT, DEADLINES, DROPPED, DUE, LAYERS, LOG, NAMESPACES, RETENTIONS, TAGS,
};
use ratoon_store::transaction::Transaction;
use ratoon_store::{StateError, catalog};
use slog::{Logger, info};

use crate::rows::{self, FINALIZED, HOLDS, Hold, OldNamespace};
use crate::{Migration, impossible, records};

/// The first byte of the owner of a hold's retention reference.
const RETAINED_BY_HOLD: u8 = 3;

pub fn rebuild(
    old: &dyn View,
    migration: &mut Migration<'_>,
    logger: &Logger,
) -> Result<(), StateError> {
    // Level 4 has tags with a TTL instead of holds, and does not count those whose name is temporary.
    migration.edit(uncount_temporary_tags)?;
    for row in HOLDS.scan().rows(old) {
        let (id, hold) = row?;
        info!(logger, "a hold has become a tag with the same expiry"; "tag" => %tag_of_hold(id));
        migration.edit(|tx| replace_hold(tx, id, hold))?;
    }

    for row in REPLICATIONS.scan().rows(old) {
        let (scope, replication) = row?;
        migration.edit(|tx| {
            store_replication(tx, &scope, &replication);
            Ok(())
        })?;
    }
    requeue_chunks(old, migration)?;
    migration.edit(log_drops)?;

    if FINALIZED.get(old, &())?.is_some() {
        records::convert(old, migration, logger)?;
        for row in NAMESPACES.range().rows(old) {
            let (key, value) = row?;
            if let Some(clone) = NAMESPACES.decode_key(&key)
                && let Some((_, cloned_to)) = OldNamespace::decode(&value)?.source
            {
                migration.edit(|tx| presume_base(tx, &clone, cloned_to))?;
            }
        }
    }

    // This comes last, because the steps above change what namespaces are charged.
    migration.edit(recount_quotas)
}

pub fn tag_of_hold(id: Index) -> Name {
    Name::parse("tag", &format!("tmp-hold-{id}")).expect("the name is short, and has no odd byte")
}

/// A tag whose name begins with `tmp-` was like any other. It still never expires.
fn uncount_temporary_tags(tx: &mut Transaction<'_>) -> Result<(), StateError> {
    for ((_, name), tag) in TAGS.scan().all(tx)? {
        if name.is_temporary_tag() {
            uncount(tx, &tag)?;
        }
    }
    Ok(())
}

fn uncount(tx: &mut Transaction<'_>, tag: &Tag) -> Result<(), StateError> {
    let mut layer = tx.layer(tag.layer)?;
    layer.retentions = layer.retentions.saturating_sub(1);
    LAYERS.put(tx, &tag.layer, &layer);
    Ok(())
}

fn replace_hold(tx: &mut Transaction<'_>, id: Index, hold: Hold) -> Result<(), StateError> {
    let Hold { collection_id, index, layer, expires, client, .. } = hold;
    let name = tag_of_hold(id);

    // Give the retention reference to the tag.
    let prefix = RETENTIONS.with_prefix(&(layer, index)).range.start;
    let key = [&prefix[..], &[RETAINED_BY_HOLD], &id.to_be_bytes()].concat();
    let reference = tx.get(Family::Meta, &key)?.ok_or(StateError::Missing)?;
    let Retention { time } = RETENTIONS.decode_value(&reference)?;
    tx.delete_bytes(Family::Meta, key);
    let owner = RetainedBy::Tag { collection_id, name: name.clone() };
    RETENTIONS.put(tx, &(layer, index, owner), &Retention { time });

    // Store the tag, and its deadline.
    let tag = Tag { at: Commit { index, time }, layer, client, ..Tag::default() };
    TAGS.put(tx, &(collection_id, name.clone()), &tag);
    let expiring = Expiring::Tag(collection_id, name);
    DUE.put(tx, &(expires.ms, expiring.clone()), &Deadline(expires));
    DEADLINES.put(tx, &expiring, &Deadline(expires));
    uncount(tx, &tag)
}

/// Adds the drop of each restorable collection to its commit history, where `ratoon log` looks for it.
fn log_drops(tx: &mut Transaction<'_>) -> Result<(), StateError> {
    let mut drops = BTreeMap::<_, Vec<CollectionId>>::new();
    for ((name, id), dropped) in DROPPED.scan().all(tx)? {
        // A merge has logged its drops already.
        if LOG.get(tx, &(id, Reverse(dropped.index)))?.is_none() {
            drops.entry((dropped.index, name.namespace)).or_default().push(id);
        }
    }

    for ((index, _), ids) in drops {
        let unix_ms = known_time_of(tx, index)?.unwrap_or(tx.time()).unix.as_millis();
        let audited = DATA_AUDIT.get(tx, &index)?.or(CLONE_AUDIT.get(tx, &index)?);
        let client = audited.map(|audited| audited.client).unwrap_or_default();
        let kind = Kind::Drop.into();
        let dropped =
            LogEntry { kind, index, unix_ms, client, dropped: true, ..Default::default() };
        for id in &ids {
            let mut entry = dropped.clone();
            count_all(&mut entry, &tx.layer(tx.descriptor(*id)?.layer)?);
            let sequence = LOG.of(id).first(tx)?.map_or(0, |(_, newest)| newest.sequence + 1);
            let siblings = ids.len() as u64 - 1;
            let row = LogRow { entry: Some(entry), sequence, siblings, ..LogRow::default() };
            LOG.put(tx, &(*id, Reverse(index)), &row);
        }
    }
    Ok(())
}

/// Fills the queues of unused chunks again, whose rows now say who pays for a chunk. It also removes
/// the namespaces that have a chunk without a claim; `records.rs` gives claims to those that use it.
fn requeue_chunks(old: &dyn View, migration: &mut Migration<'_>) -> Result<(), StateError> {
    for row in UNREFERENCED.range().rows(old) {
        let (key, _) = row?;
        migration.batch.delete(Family::Meta, key);
        migration.save_if_large()?;
    }

    for row in CHUNKS.scan().rows(old) {
        let (digest, mut chunk) = row?;
        let users = chunk.namespaces.drain(..).zip(chunk.namespace_indexes.drain(..));
        let claimed = users.filter(|(namespace, _)| chunk.claims.contains_key(namespace)).unzip();
        (chunk.namespaces, chunk.namespace_indexes) = claimed;

        migration.edit(|tx| {
            if !rows::has_all_uses(old, &digest)? {
                CHUNK_USES.of(&ChunkDigest(digest.clone())).range.delete_all(old, tx)?;
            }
            put_chunk(tx, &digest, &chunk);
            Ok(())
        })?;
    }
    Ok(())
}

/// Gives a merge base to a namespace that was cloned below level 3, and not merged since. It is
/// unknown which side has changed what, so every drop and rename becomes a conflict.
fn presume_base(
    tx: &mut Transaction<'_>,
    clone: &Name,
    cloned_to: Index,
) -> Result<(), StateError> {
    let source = catalog::source_of(tx, &NAMESPACES.require(tx, clone)?)?;
    let (Some(source), None) = (source, BRANCH_BASES.get(tx, clone)?) else { return Ok(()) };
    let members_of = |namespace: &Name| -> Result<BTreeMap<_, _>, StateError> {
        let found = members(tx, &namespace.into(), Index::MAX).map_err(impossible)?;
        Ok(found
            .into_iter()
            .map(|(member, descriptor)| (member.id, (member, descriptor)))
            .collect())
    };
    let clones = members_of(clone)?;
    let sources = members_of(&source)?;
    let pair = |name: &str, in_clone, in_source| {
        Pairing::new(name, Partner::new(in_clone, 0), Partner::new(in_source, 0))
    };

    // Pair each collection of the clone with its origin. An empty name means that one was renamed.
    let mut pairings = BTreeMap::new();
    for (member, descriptor) in clones.values() {
        let merged_into = MERGE_BASES.get(tx, &member.id)?.map(|base| base.source_id);
        if let Some(origin) =
            merged_into.or(descriptor.origin.as_ref().map(|origin| origin.collection_id))
            && !clones.contains_key(&origin)
        {
            let name = &member.name.name;
            let is_same = sources.get(&origin).is_some_and(|(it, _)| it.name.name == *name);
            let name = if is_same { name.as_str() } else { "" };
            pairings.entry(origin).or_insert_with(|| pair(name, member.id, origin));
        }
    }

    // The clone has dropped the other collections that it was given.
    for (id, (_, descriptor)) in sources {
        if descriptor.created.index <= cloned_to {
            pairings.entry(id).or_insert_with(|| pair("", CollectionId(0), id));
        }
    }
    BRANCH_BASES.put(tx, clone, &BranchBase { pairings: pairings.into_values().collect() });
    Ok(())
}

fn recount_quotas(tx: &mut Transaction<'_>) -> Result<(), StateError> {
    let charges = charges::count(tx, |_| true)?;
    for (pattern, account) in ACCOUNTS.scan().all(tx)? {
        let mut charge = Charge::default();
        for (_, more) in charges.iter().filter(|(namespace, _)| pattern.matches(namespace)) {
            charge += *more;
        }
        ACCOUNTS.put(tx, &pattern, &Account { charge, ..account });
    }
    Ok(())
}
