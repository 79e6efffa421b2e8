//! Applies the commands about files, and keeps their metadata in the replicated state. Applying an
//! entry never needs the content of a file.
//!
//! A file is a record whose value references *chunks* of content by their digests. The chunks are
//! stored outside the state, in *packs*: either on the nodes, or in an object *store*.
//!
//! The entry that stores or deletes a version of a record also counts its references to chunks
//! (`chunks.rs`). A chunk without references waits in a queue until a *sweep* deletes it. The row
//! of a pack is deleted with its last chunk (`packs.rs`). `journal.rs` tells jobs which packs have
//! changed. `uploads.rs` charges chunks that no record references yet, and `claims.rs` hides from a
//! namespace that others have the same chunk. `sharing.rs` gives claims to readers.

pub mod chunks;
pub mod claims;
pub mod journal;
pub mod losses;
pub mod messages;
pub(super) mod packs;
pub mod read;
pub mod sharing;
pub(crate) mod uploads;

use ratoon_access::s3_keys;
use ratoon_model::limits::CLONES_PER_COMMAND_MAX;
use ratoon_model::proto::internal::v1::DropBucket;
use ratoon_model::types::{
    Code, CollectionName, Dependants, Failure, FileCommand, Name, Scope, validate_store_url,
};
use ratoon_store::collections::{self, Disposal, clones};
use ratoon_store::error::{RequestError, StateError, limit_reached};
use ratoon_store::tables::COLLECTIONS;
use ratoon_store::transaction::Transaction;
use ratoon_watches::feed;

use self::chunks::{add_chunks, sweep_chunks};
use self::messages::ChunkRow;
use self::packs::hold_packs;
use super::prefixes;
use crate::tables::FILE_STORES;

pub use claims::Wait;
pub use journal::{PackWalk, changed_packs};
pub use losses::{
    corrupt_files, find_extents, hide_incomplete_files, incomplete_files, invalid_cursor,
    is_corrupt, lost_chunks,
};
pub use read::*;
pub use sharing::{plan_opening, plan_sharing};
pub use uploads::{blocking_uploads, expired_uploads, uploads_by_namespace};

/// The least that an uploaded chunk costs. It pays for its rows.
pub const UPLOAD_BYTES_MIN: u64 = 256;
const FILE_STORES_MAX: usize = 1_000;

fn miscounted() -> StateError {
    StateError::corrupt("the references to a chunk or pack are miscounted")
}

fn too_late(problem: &str) -> RequestError {
    Failure::new(Code::Unavailable, problem).hint("send the chunks again").into()
}

fn just_deleted() -> RequestError {
    too_late("a chunk has just been deleted")
}

impl ChunkRow {
    /// What a version or an upload pays for this chunk. It never changes while the row exists.
    pub(crate) fn charged_bytes(&self) -> u64 {
        self.size.saturating_add(self.excess_bytes)
    }

    /// The cost of this chunk while no version pays for it.
    pub(crate) fn unpaid_bytes(&self) -> u64 {
        self.charged_bytes().max(UPLOAD_BYTES_MIN)
    }
}

pub fn file_command(tx: &mut Transaction<'_>, command: &FileCommand) -> Result<(), RequestError> {
    match command {
        FileCommand::Add(add) => add_chunks(tx, add)?,
        FileCommand::Hold(hold) => hold_packs(tx, hold)?,
        FileCommand::Sweep(sweep) => return sweep_chunks(tx, *sweep),
        FileCommand::DropBucket(bucket) => drop_bucket(tx, bucket)?,
        FileCommand::PlacePrefix(place) => {
            prefixes::place_prefix(tx, &CollectionName::parse(&place.namespace, &place.prefix)?)?;
        }
        FileCommand::SetS3Key(key) => s3_keys::set_s3_key(tx, key)?,
    }
    Ok(())
}

/// Drops a namespace, or some of its collections, unless they have changed since they were found empty.
fn drop_bucket(tx: &mut Transaction<'_>, bucket: &DropBucket) -> Result<(), RequestError> {
    let namespace = Name::parse("namespace", &bucket.namespace)?;
    let is_whole = bucket.collections.is_empty();
    let names: Vec<CollectionName> = if is_whole {
        let all = COLLECTIONS.with_prefix(&namespace).rows(tx);
        all.take(CLONES_PER_COMMAND_MAX + 1)
            .map(|row| row.map(|(name, _)| name))
            .collect::<Result<_, _>>()?
    } else {
        let parse = |name: &String| CollectionName::parse(&bucket.namespace, name);
        bucket.collections.iter().map(parse).collect::<Result<_, _>>()?
    };
    if names.len() > CLONES_PER_COMMAND_MAX {
        return Err(limit_reached("collections in one drop", CLONES_PER_COMMAND_MAX as u64).into());
    }

    let scopes = if is_whole {
        vec![Scope::from(&namespace)]
    } else {
        names.iter().map(Scope::from).collect()
    };
    for scope in scopes {
        if feed::has_changed(tx, &scope, bucket.empty_at)? {
            let message = format!("{scope} has just been changed");
            return Err(Failure::new(Code::NamespaceNotEmpty, message).into());
        }
    }

    for name in names {
        clones::drop_collection(tx, &name, Dependants::Refuse, Disposal::Keep)?;
    }
    if is_whole {
        collections::drop_namespace(tx, &namespace)?;
    }
    Ok(())
}

/// Sets the object store for new packs of a namespace. An empty URL means the nodes.
pub fn set_file_store(
    tx: &mut Transaction<'_>,
    namespace: &Name,
    url: &str,
) -> Result<(), RequestError> {
    let mut stores = stores(tx)?;
    let had_store = stores.current.remove(namespace.as_str()).is_some();
    if !had_store && url.is_empty() {
        return Ok(());
    }
    if !url.is_empty() {
        validate_store_url(url)?;
        stores.current.insert(namespace.to_string(), url.to_owned());
        stores.used.retain(|used| used != url);
        stores.used.push(url.to_owned());
    }
    if stores.used.len().max(stores.current.len()) > FILE_STORES_MAX {
        return Err(limit_reached("object stores", FILE_STORES_MAX as u64).into());
    }
    FILE_STORES.put(tx, &(), &stores);
    Ok(())
}

/// Forgets the object store of a namespace that is dropped. Its packs stay where they are.
pub(super) fn forget_file_store(
    tx: &mut Transaction<'_>,
    namespace: &Name,
) -> Result<(), StateError> {
    let mut stores = stores(tx)?;
    if stores.current.remove(namespace.as_str()).is_some() {
        FILE_STORES.put(tx, &(), &stores);
    }
    Ok(())
}
