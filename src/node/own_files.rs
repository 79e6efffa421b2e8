//! Detects and rewrites the files of this node that were deleted or corrupted.
//! `ratoon_core::features::integrity::OwnFiles` decides when.

use ratoon_core::host::LostFile;
use ratoon_core::replica::flush;
use ratoon_model::storage::{Generations, StorageError};
use ratoon_raft::{Input, can_be_refilled};
use ratoon_storage::{DataDir, RaftLog, StateDb, corrupt_log};

use super::Options;
use super::shared::Shared;

/// Opens the Raft log at a start. If the log is corrupt and a leader can refill it (send its
/// entries again), the node continues with an empty log.
pub(super) fn open_log(
    data: &DataDir,
    databases: &ratoon_storage::Shared,
    options: &Options,
) -> Result<RaftLog, StorageError> {
    let is_refillable = can_be_refilled(&options.seeds);
    if !is_refillable {
        data.check_not_lost()?;
    }
    let corruption = match RaftLog::open(&data.raft(), databases, &options.storage) {
        Ok((log, _)) => return Ok(log),
        Err(error) if error.is_corruption() && is_refillable => error,
        Err(error) => return Err(error),
    };
    // The new log must continue from an intact state.
    let Ok(Some(generation)) = data.current_generation() else { return Err(corruption) };
    let state = StateDb::open_read_only(&data.generation(generation), databases, &options.storage);
    let Ok(start) = state.and_then(|state| state.last_entry()) else { return Err(corruption) };
    corrupt_log::replace_by_empty(data, &corruption.to_string(), start, databases, &options.storage)
}

/// See `Disk::check_files`.
pub(super) fn check(shared: &Shared) -> Vec<Result<LostFile, StorageError>> {
    let checks = [check_state, restore_current, check_log, restore_identity];
    checks.into_iter().filter_map(|check| check(shared).transpose()).collect()
}

fn check_state(shared: &Shared) -> Result<Option<LostFile>, StorageError> {
    let Some((generation, db)) = shared.live.current() else { return Ok(None) };
    let Some(problem) = db.find_lost_file()? else { return Ok(None) };
    shared.storage.data.restore_state_directory(generation)?;
    Ok(Some(LostFile::OfState(problem)))
}

fn check_log(shared: &Shared) -> Result<Option<LostFile>, StorageError> {
    let log = &shared.storage.log;
    match log.find_lost_file()? {
        Some(problem) => Ok(Some(LostFile::OfLog(problem))),
        None => Ok(log.restore_witness()?.map(LostFile::Rewritten)),
    }
}

fn restore_identity(shared: &Shared) -> Result<Option<LostFile>, StorageError> {
    let problems = shared.identity_files.restore()?;
    if problems.is_empty() {
        return Ok(None);
    }
    Ok(Some(LostFile::Rewritten(problems.join("; "))))
}

fn restore_current(shared: &Shared) -> Result<Option<LostFile>, StorageError> {
    let data = &shared.storage.data;
    // The live generation, if `state/CURRENT` does not name it.
    let find_unnamed = || {
        let Some((live, _)) = shared.live.current() else { return Ok(None) };
        match data.current_generation() {
            // An install changes the file before it changes the live state.
            Ok(named) if named >= Some(live) => Ok(None),
            Err(error) if !error.is_corruption() => Err(error),
            _ => Ok(Some(live)),
        }
    };
    // The lock can be held for minutes, so the usual case must not wait for it.
    if find_unnamed()?.is_none() {
        return Ok(None);
    }

    let _no_install = shared.live.lock_prepared();
    let Some(live) = find_unnamed()? else { return Ok(None) };
    data.set_current_generation(live)?;
    let problem = format!("state/CURRENT in {} was deleted or changed", data.path().display());
    Ok(Some(LostFile::Rewritten(problem)))
}

fn save_log(shared: &Shared) -> Result<(), StorageError> {
    let log = &shared.storage.log;
    let Some(problem) = log.find_lost_file()?.or_else(|| shared.live.health.log_corruption())
    else {
        return Ok(());
    };
    slog::error!(shared.logger, "the Raft log is corrupt, and is written again"; "problem" => problem);
    // The state may be corrupt too.
    let flushed = match flush(&shared.live) {
        Ok(Input::Flushed { index, .. }) => index,
        _ => 0,
    };
    corrupt_log::rewrite(
        &shared.storage.data,
        log,
        flushed,
        &shared.databases,
        &shared.options.storage,
    )
}

/// The last step before a process exits: copies what is lost or corrupt while its files are still
/// open.
pub(super) fn save_all(shared: &Shared) -> Result<(), StorageError> {
    shared.databases.stop_waiting();
    let mut results = Vec::new();
    for lost in check(shared) {
        results.push(match lost {
            Ok(LostFile::OfState(_)) => save_state(shared),
            other => other.map(drop),
        });
    }
    results.push(save_log(shared));
    results.into_iter().collect()
}

fn save_state(shared: &Shared) -> Result<(), StorageError> {
    let Some((_, db)) = shared.live.current() else { return Ok(()) };
    let data = &shared.storage.data;
    // A copy of wrong rows would look repaired.
    if shared.live.health.has_wrong_rows() {
        return Ok(());
    }
    slog::error!(shared.logger, "a file of the state is lost, so the state is written again");
    let scratch = data.scratch()?;
    let copy = scratch.path().join("state");
    let index =
        db.copy_into(StateDb::create(&copy, &shared.databases, &shared.options.storage)?)?;

    data.finish_rebuild(&copy, index)
}
