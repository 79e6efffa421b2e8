//! The temporary tags of readers. They are limited for each client, and yield when writers need the
//! space that they retain. `features/access/isolation.rs` has the rules for all that a client keeps.

use ratoon_model::kv::View;
use ratoon_model::limits::TEMPORARY_TAGS_OF_CLIENT_MAX;
use ratoon_model::types::{Code, CollectionId, Failure, Name};

use super::retention;
use crate::catalog;
use crate::deleted_ranges::RangeLimits;
use crate::error::{RequestError, StateError};
use crate::key::Expiring;
use crate::stored::Tag;
use crate::tables::{COUNTERS, DEADLINES, TAGS};
use crate::transaction::Transaction;
use crate::transaction::hooks::{Features, Shortage};

/// The work of reading one temporary tag.
const TAG_COST_BYTES: u64 = 256;

pub struct TemporaryTag {
    pub collection_id: CollectionId,
    pub name: Name,
    row: Tag,
}

/// The temporary tags that expire early, because writers will soon need what they retain: the space
/// of old versions in a quota or, with `lacks_space`, on a disk; or the places of range deletions.
pub fn yielding_tags(
    view: &dyn View,
    features: &Features,
    lacks_space: bool,
) -> Result<Vec<TemporaryTag>, StateError> {
    let mut yielding = Vec::new();
    for tag in temporary_tags(view)? {
        // The history keeps this revision anyway.
        let layer = catalog::layer(view, tag.row.layer)?;
        if tag.row.at.index >= layer.gc_horizon.index {
            continue;
        }

        let has_old_versions = layer.stored.superseded + layer.stored.retained > 0;
        let needs_space = has_old_versions
            && (lacks_space
                || features.has_shortage(view, tag.collection_id, Shortage::NearlyFull)?);
        if needs_space
            || layer.stored.ranges >= RangeLimits::at(COUNTERS.read(view)?.feature_level).count / 2
        {
            yielding.push(tag);
        }
    }
    Ok(yielding)
}

fn temporary_tags(view: &dyn View) -> Result<Vec<TemporaryTag>, StateError> {
    let mut tags = Vec::new();
    for deadline in DEADLINES.with_prefix(&[Expiring::TAG]).rows(view) {
        if let (Expiring::Tag(collection_id, name), _) = deadline?
            && name.is_temporary_tag()
        {
            let row = TAGS.require(view, &(collection_id, name.clone()))?;
            tags.push(TemporaryTag { collection_id, name, row });
        }
    }
    Ok(tags)
}

/// Removes all yielding tags at once. If one stayed, its client could tag its revision again.
pub fn remove_yielding_tags(tx: &mut Transaction<'_>, lacks_space: bool) -> Result<(), StateError> {
    for tag in yielding_tags(tx, tx.state.features, lacks_space)? {
        retention::remove_tag(tx, tag.collection_id, &tag.name)?;
    }
    Ok(())
}

pub fn require_room_for_temporary_tag(tx: &Transaction<'_>) -> Result<(), RequestError> {
    let tags = temporary_tags(tx)?;
    tx.count_metadata(tags.len() as u64 * TAG_COST_BYTES);

    let own = tags.iter().filter(|tag| tag.row.client == tx.client_name());
    if own.count() >= TEMPORARY_TAGS_OF_CLIENT_MAX {
        let message =
            format!("the client has its limit of {TEMPORARY_TAGS_OF_CLIENT_MAX} temporary tags");
        return Err(Failure::new(Code::LimitReached, message).into());
    }
    Ok(())
}

pub fn remove_temporary_tags_of(tx: &mut Transaction<'_>, client: &Name) -> Result<(), StateError> {
    for tag in temporary_tags(tx)? {
        if tag.row.client == client.as_str() {
            retention::remove_tag(tx, tag.collection_id, &tag.name)?;
        }
    }
    Ok(())
}
