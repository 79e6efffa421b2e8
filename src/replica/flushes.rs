//! Flushes of the live state.
//!
//! A node flushes to shorten the part of the Raft log that a restart replays, and to free the space
//! of deleted rows. On a busy node, the store does both by itself, whenever its memtables are full.
//! A further flush would write small files, and cause more compactions. So each flush that is only
//! for upkeep first looks at what is already durable.

use bytes::Bytes;
use ratoon_model::kv::{Family, KvError, StoreFault};
use ratoon_model::storage::StateStorage;
use ratoon_model::types::Index;
use ratoon_raft::Input;
use ratoon_store::StateError;
use ratoon_store::stored::{self, Applied};

use super::{Live, ReplicaError};

/// Makes the applied state durable, and returns `Input::Flushed`.
pub fn flush<S: StateStorage>(live: &Live<S>) -> Result<Input, ReplicaError> {
    flush_beyond(live, Index::MAX)
}

/// Like `flush`, but only reports the durable index if that is already above `beyond`.
pub fn flush_beyond<S: StateStorage>(live: &Live<S>, beyond: Index) -> Result<Input, ReplicaError> {
    let nothing = Input::Flushed { index: 0, state_bytes: 0 };
    let Some((generation, db)) = live.current() else {
        return Ok(nothing);
    };
    let is_durable = durable_index(&db).is_some_and(|index| index > beyond);
    let flushed = if is_durable { Ok(()) } else { db.flush() };
    let flushed = flushed.and_then(|()| Ok((durable_row(&db)?, db.approximate_bytes()?)));
    match (flushed, live.current()) {
        (Ok((row, state_bytes)), _) => {
            let Applied { index, .. } =
                stored::decode(&row).map_err(|error| StateError::row(Family::Meta, error))?;
            Ok(Input::Flushed { index, state_bytes })
        }
        // An install has closed this generation in the meantime.
        (Err(_), Some((live, db))) if live != generation => {
            Ok(Input::Flushed { index: 0, state_bytes: db.approximate_bytes()? })
        }
        (Err(error), _) => live.freeze(error.into()).map(|()| nothing),
    }
}

/// Runs `Task::FlushDeletions`. If the state was flushed since the last call, deletions stay in
/// memory until the next call.
///
/// Ignores the failures of its checks: an install may have closed the state in the meantime, and the next write
/// reports any other failure.
pub fn flush_deletions<S: StateStorage>(live: &Live<S>) -> Result<Option<Input>, ReplicaError> {
    let Some((_, db)) = live.current() else { return Ok(None) };
    let beyond = live.durable_at_last_check.lock().unwrap_or(Index::MAX);
    let flushed = if db.has_unflushed_deletions() == Ok(true) {
        Some(flush_beyond(live, beyond)?)
    } else {
        let _compacted = db.compact_deletions();
        None
    };
    let _collected = db.collect_values();
    *live.durable_at_last_check.lock() = durable_index(&db);
    Ok(flushed)
}

/// The applied index that would survive a crash. Returns `None` if it cannot be read, and a flush
/// must not be skipped then.
pub fn durable_index(db: &impl StateStorage) -> Option<Index> {
    let Applied { index, .. } = stored::decode(&durable_row(db).ok()?).ok()?;
    Some(index)
}

fn durable_row(db: &impl StateStorage) -> Result<Bytes, KvError> {
    db.get_persisted(Family::Meta, Applied::KEY)?.ok_or_else(|| KvError {
        attempted: "reading the applied index after a flush".into(),
        cause: "the row does not exist".into(),
        fault: StoreFault::Corrupt,
    })
}
