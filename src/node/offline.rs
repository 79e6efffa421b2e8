//! Creates the log and the state of a new node, and reads a state, without starting a node.

use std::path::Path;
use std::time::Duration;

use ratoon_api::fault::{self, Point};
use ratoon_core::FEATURES;
use ratoon_core::store::{self, Genesis, load_supported};
use ratoon_model::log::{HardState, LogStart, LogStore};
use ratoon_model::storage::{Generations, StateStorage, StorageError};
use ratoon_model::types::Release;
use ratoon_storage::{DataDir, RaftLog, StateDb};
use slog::Logger;

use super::NodeError;

/// How often opening the state of a running node is retried.
const READ_REPEATS_MAX: u32 = 5;

/// Creates the first node of a new cluster: state at index 1, and a log that starts after it. The
/// directory must contain neither. The caller checks that, after it has cleaned up interrupted
/// attempts.
pub fn create_first(
    data: &DataDir,
    options: &ratoon_storage::Options,
    genesis: &Genesis,
    logger: &Logger,
) -> Result<(), NodeError> {
    let databases = ratoon_storage::Shared::new(options, logger.clone());
    // A person waits for the result.
    databases.stop_waiting();
    let generation = data.next_generation()?;
    let directory = data.generation(generation);
    let db = StateDb::create(&directory, &databases, options)?;
    db.write(&store::genesis(genesis))?;
    make_first(data, generation, db, options)?;
    slog::info!(logger, "created the first node"; "generation" => generation);
    Ok(())
}

/// Makes a generation the live state of a new node, with a log that starts after it.
pub fn make_first(
    data: &DataDir,
    generation: u64,
    db: StateDb,
    options: &ratoon_storage::Options,
) -> Result<(), NodeError> {
    let state = load_supported(&*db.view(), &Release::THIS, FEATURES)?;
    let index = state.applied();
    let term = state.applied_term();
    db.flush()?;
    db.close()?;
    fault::point(Point::GenesisFlushed);
    data.raise_feature_level(state.feature_level())?;
    data.set_first_generation(generation)?;
    let databases = ratoon_storage::Shared::new(options, Logger::root(slog::Discard, slog::o!()));
    databases.stop_waiting();
    let start = LogStart { index, term };
    RaftLog::create(&data.raft(), &databases, options, start, start.hard_state())?;
    Ok(())
}

/// Opens what a node has flushed of its state, whether it runs or not. None: it has no state yet.
pub fn read_state(
    data: &Path,
    options: &ratoon_storage::Options,
) -> Result<Option<StateDb>, StorageError> {
    let data = DataDir::unlocked(data);
    let databases = ratoon_storage::Shared::new(options, Logger::root(slog::Discard, slog::o!()));
    // A large state has more files than the usual soft limit.
    ratoon_storage::raise_open_files_max();
    let mut attempts = 0;
    loop {
        let Some(generation) = data.current_generation()? else { return Ok(None) };
        match StateDb::open_read_only(&data.generation(generation), &databases, options) {
            Ok(state) => return Ok(Some(state)),
            // A running node may have deleted a file that it had just listed.
            Err(_) if attempts < READ_REPEATS_MAX => {
                std::thread::sleep(Duration::from_millis(50 << attempts));
                attempts += 1;
            }
            Err(error) => {
                let attempted = "reading the state, which a running node may change".to_owned();
                return Err(StorageError::Failed { attempted, cause: error.to_string() });
            }
        }
    }
}

/// Creates the empty log of a joining node. The caller must do this before it stores the node's
/// identity: a node that has an identity but no log is assumed to have lost its votes.
///
/// The call can be retried after a crash. It fails if the directory contains another node's data.
pub fn create_joiner(
    data: &DataDir,
    options: &ratoon_storage::Options,
    logger: &Logger,
) -> Result<(), NodeError> {
    data.check_not_lost()?;
    let databases = ratoon_storage::Shared::new(options, logger.clone());
    if !data.raft().exists() {
        let start = LogStart::default();
        let hard_state = HardState::default();
        RaftLog::create(&data.raft(), &databases, options, start, hard_state)?;
    }
    let (log, hard_state) = RaftLog::open(&data.raft(), &databases, options)?;
    let is_new = hard_state == HardState::default() && log.last_index() == 0;
    if !is_new || data.current_generation()?.is_some() {
        return Err(StorageError::Exists { path: data.raft() }.into());
    }
    Ok(())
}
