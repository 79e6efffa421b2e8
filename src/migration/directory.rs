//! Migrates a data directory.
//!
//! The new state, Raft log and seeds are built in `DataDir::migrating`, where the state shares its
//! table files with the old one. Until one write of the file `LEVEL` commits them, the old release can still open
//! the directory. From then on, every `DataDir::open` completes the switch.

use std::path::Path;

use ratoon_model::codec::{frame, keys, local};
use ratoon_model::kv::{Family, View};
use ratoon_model::limits::MIB;
use ratoon_model::log::{HardState, LogEntry, LogStart, LogStore, LogWrite};
use ratoon_model::proto::internal::v1::Corruption;
use ratoon_model::storage::{Generations, LogStorage, StateStorage, StorageError};
use ratoon_model::types::{Code, Failure, NodeId, ShownSize};
use ratoon_raft::{logged_entry, with_data};
use ratoon_storage::{
    DataDir, LAYOUT_LEVEL, Options, RaftLog, Shared, StateDb, TORN_FILE, durable_file,
};
use ratoon_store::stored::Node;
use ratoon_store::table::KeyRange;
use slog::{Logger, info, warn};

use crate::rows::{FINALIZED, OldNode};
use crate::{BATCH_BYTES, Migration, OLD_LEVEL, Source, old_log, require_level};

const SEEDS_FORMAT: u8 = 3;
const SMALL_FILE_BYTES_MAX: usize = 2 * MIB;
/// For the small files of the new node.
const SPARE_BYTES: u64 = 16 * MIB as u64;

/// Why a migration has failed. The caller knows what to advise for a fault of the disk.
pub enum Error {
    Storage(StorageError),
    Other(Failure),
}

impl From<StorageError> for Error {
    fn from(error: StorageError) -> Error {
        Error::Storage(error)
    }
}

impl From<Failure> for Error {
    fn from(failure: Failure) -> Error {
        Error::Other(failure)
    }
}

fn corrupt(error: impl ToString) -> Failure {
    Failure::new(Code::Corrupt, error.to_string())
}

/// Whether the directory must be migrated before it is opened. Fails if it is too old for that.
pub fn is_due(data: &Path) -> Result<bool, Failure> {
    // `DataDir::open` reports the I/O error of an unreadable directory.
    let data = DataDir::unlocked(data);
    let Ok(level) = data.feature_level() else { return Ok(false) };
    let Some(level) = level else { return Ok(old_log::is_in(&data.raft())) };
    require_level(Source::Directory, level)?;
    Ok(level < LAYOUT_LEVEL)
}

/// Migrates the directory at `path`, for which [`is_due`] holds.
pub fn migrate_directory(path: &Path, options: &Options, logger: &Logger) -> Result<(), Error> {
    let data = DataDir::open_at_any_level(path)?;
    if !is_due(path)? {
        return Ok(());
    }
    let has_old_state = data.feature_level()? == Some(OLD_LEVEL);
    let release = if has_old_state { "0.4.0" } else { "0.5.0" };
    if data.lost_log().exists() {
        let message =
            format!("ratoon {release} has not finished refilling the Raft log of this node");
        let hint = format!(
            "nothing was changed; run the node with {release} until it votes again, and then upgrade it"
        );
        return Err(Failure::new(Code::Incompatible, message).hint(hint).into());
    }

    info!(logger, "migrating the data of ratoon {}; it is safe to interrupt this", release);

    durable_file::remove_directory(&data.migrating())?;
    if let Err(error) = build(&data, has_old_state, options, logger) {
        // Give the space back. The next attempt deletes whatever remains.
        let _removed = durable_file::remove_directory(&data.migrating());
        return Err(error);
    }

    data.commit_migration()?;
    if !has_old_state {
        info!(logger, "migrated the Raft log");
        return Ok(());
    }
    info!(
        logger,
        "migrated the data; uploads, imports and transfers that were running end or resume \
        as after a crash, and a lock that was held expires unless an owner renews it"
    );
    Ok(())
}

/// Builds the files of the migrated node.
fn build(
    data: &DataDir,
    has_old_state: bool,
    options: &Options,
    logger: &Logger,
) -> Result<(), Error> {
    let databases = Shared::new(options, logger.clone());
    databases.stop_waiting();

    let target = data.migrating().join(if has_old_state { "untranslated" } else { "raft" });
    require_free(data, old_log::bytes(&data.raft()).unwrap_or(0))?;
    let log = old_log::convert(&data.raft(), &target, &databases, options)?;
    if has_old_state { build_state(data, &log, &databases, options, logger) } else { Ok(()) }
}

/// Builds the state of level 4, and a log that continues it.
fn build_state(
    data: &DataDir,
    log: &RaftLog,
    databases: &Shared,
    options: &Options,
    logger: &Logger,
) -> Result<(), Error> {
    // Finish what a crash has interrupted, as 0.4.0 would.
    let mut generation = data.current_generation()?;
    let logged = log.start().index..=log.last_index();
    if let Some(plan) = data.install_plan()?.filter(|plan| Some(plan.generation) != generation) {
        log.reset_to(plan.start, plan.hard_state)?;
        generation = Some(plan.generation);
    } else if data.rebuilt_index()?.is_some_and(|index| logged.contains(&index)) {
        data.adopt_rebuilt()?;
    }
    if generation.is_none() && log.last_index() > 0 {
        return Err(
            corrupt("the Raft log has entries, but no generation of the state is live").into()
        );
    }

    let new = DataDir::open(&data.migrating())?;
    convert_seeds(data, &new)?;

    // A node that was waiting for its first snapshot has no state.
    let mut start = log.start();
    let mut tail = Vec::new();
    if let Some(generation) = generation {
        let from = data.generation(generation);
        let to = new.generation(generation);
        let old = StateDb::open_at_least(&from, start.index, databases, options)?;
        require_space(data, &*old.view(), log)?;
        old.checkpoint(&to)?;
        old.discard();

        let db = StateDb::open(&to, databases, options)?;
        let replayed = replay(&db, log, new.load_seeds()?.0.is_empty(), logger);
        db.discard();
        (start, tail) = replayed?;
        new.set_first_generation(generation)?;
        new.mark_migrated()?;
        if let Some(bytes) = durable_file::read(&from.join("DAMAGED"), SMALL_FILE_BYTES_MAX)? {
            warn!(logger, "the state is known to be corrupt, and will be repaired");
            new.save_corruption(
                &<Corruption as prost::Message>::decode(&*bytes).map_err(corrupt)?,
            )?;
        }
    }

    // The new log keeps the vote, and every entry that the node may have acknowledged.
    let hard_state = log.hard_state();
    let hard_state = HardState { commit: hard_state.commit.max(start.index), ..hard_state };
    let new_log = RaftLog::create(&new.raft(), databases, options, start, start.hard_state())?;
    new_log.write(&[LogWrite { entries: tail, hard_state: Some(hard_state) }])?;
    let untranslated = data.migrating().join("untranslated");
    if untranslated.join(TORN_FILE).exists() {
        old_log::keep_torn_write(&untranslated, &new.raft())?;
    }
    Ok(())
}

/// Fails unless the disk can hold the rows that are written again, and those of the log.
fn require_space(data: &DataDir, old: &dyn View, log: &RaftLog) -> Result<(), Error> {
    let size = |family| {
        let KeyRange { start, end, .. } = KeyRange::whole(family);
        old.stored_bytes(family, &start, &end).map_err(Failure::from)
    };
    let mut rewritten = size(Family::Meta)? + log.bytes();
    if FINALIZED.get(old, &()).map_err(Failure::from)?.is_some() {
        rewritten += size(Family::Records)?;
    }

    // A compaction holds both its input and its output.
    require_free(data, 2 * rewritten)
}

fn require_free(data: &DataDir, bytes: u64) -> Result<(), Error> {
    let needed = bytes + SPARE_BYTES;
    let free = data.free_bytes()?;
    if needed <= free {
        return Ok(());
    }
    let (needed, free) = (ShownSize(needed), ShownSize(free));
    let message = format!("the migration needs {needed} of free disk space, and there are {free}");
    let hint = "nothing was changed; free some space, and start the node again";
    Err(Failure::new(Code::DiskFull, message).hint(hint).into())
}

/// Converts the state, and applies the committed entries to it. Returns the last of these, and the
/// translation of all later ones.
fn replay(
    db: &StateDb,
    log: &RaftLog,
    is_alone: bool,
    logger: &Logger,
) -> Result<(LogStart, Vec<LogEntry>), Failure> {
    let mut migration = Migration::begin(Source::Directory, db, logger)?;
    let read = |from, to| log.entries(from, to + 1, BATCH_BYTES as u64).map_err(corrupt);

    let mut committed = log.hard_state().commit.min(log.last_index());
    if is_alone {
        // No other leader can overwrite its log.
        committed = log.last_index();
    }
    while migration.applied() < committed {
        info!(logger, "replaying the Raft log"; "index" => migration.applied(), "to" => committed);
        for entry in read(migration.applied() + 1, committed)? {
            migration.apply(logged_entry(&entry).map_err(corrupt)?)?;
        }
    }
    migration.finish(logger)?;
    let start = LogStart { index: migration.applied(), term: migration.state.applied_term() };

    // Later entries are applied only in memory, because the translation of each needs the state before it.
    let mut tail = Vec::new();
    while migration.applied() < log.last_index() {
        for entry in read(migration.applied() + 1, log.last_index())? {
            let (translated, direct) =
                migration.translate_and_apply(logged_entry(&entry).map_err(corrupt)?)?;
            if direct.is_some_and(|direct| !direct.is_dispensable()) {
                let problem = format!("only 0.4.0 can commit entry {}", entry.index);
                return Err(Source::Directory.refuse(problem, false));
            }
            tail.push(with_data(&entry, translated.data).map_err(corrupt)?);
        }
    }
    Ok((start, tail))
}

fn convert_seeds(data: &DataDir, new: &DataDir) -> Result<(), Error> {
    let Some(bytes) = durable_file::read(&data.path().join("SEEDS"), SMALL_FILE_BYTES_MAX)? else {
        return Ok(());
    };
    let payload = frame::decode(SEEDS_FORMAT, b"seeds", &bytes).map_err(corrupt)?;
    let (nodes, register): (Vec<(u64, OldNode)>, &[u8]) =
        local::decode("the list of seeds", SEEDS_FORMAT, payload).map_err(corrupt)?;
    let nodes = nodes.into_iter().map(|(id, node)| Node::from(node).into_node(NodeId(id)));
    let register = keys::decode_join_register(register).map_err(corrupt)?;
    Ok(new.save_seeds(&Vec::from_iter(nodes), &register)?)
}
