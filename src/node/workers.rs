//! The log thread and the apply thread. Each runs a worker of the replica, and reports its results.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender};
use std::time::Instant;

use ratoon_core::replica::{
    Applier, ApplierOptions, ApplyJob, ApplyOutput, LogJob, LogOutput, LogWriter, flush,
};
use ratoon_core::store::State;
use ratoon_model::log::LogStore;
use ratoon_model::storage::{Generations, StorageError};
use ratoon_raft::Input;
use ratoon_storage::{RaftLog, StateDb};

use super::NodeError;
use super::shared::Shared;
use crate::meters::Milestone;

pub(super) fn run_log(
    shared: &Shared,
    jobs: &Receiver<LogJob>,
    apply_jobs: &Sender<ApplyJob>,
) -> Result<(), NodeError> {
    let mut writer = LogWriter::new(shared.storage.log.clone());
    step_until_closed(jobs, |jobs| {
        match write_log(shared, &mut writer, jobs)? {
            Some(LogOutput::Report(input)) => shared.inbox.report(input),
            Some(LogOutput::Install(plan)) => {
                // Sending fails only if the apply thread has failed. Then the node stops.
                let _ending = apply_jobs.send(ApplyJob::Install(plan));
            }
            None => {}
        }
        Ok(())
    })
}

pub(super) fn run_apply(
    shared: &Shared,
    jobs: &Receiver<ApplyJob>,
    state: Option<State>,
) -> Result<(), NodeError> {
    let storage = Arc::new(shared.storage.clone());
    let mut applier = Applier::new(storage, shared.live.clone(), state, ApplierOptions::default());
    step_until_closed(jobs, |jobs| {
        if let Some(output) = applier.step(jobs)? {
            take_applied(shared, output);
        }
        Ok(())
    })
}

/// Runs the worker's jobs until the queue is closed and empty. An error halts the node.
fn step_until_closed<J>(
    jobs: &Receiver<J>,
    mut step: impl FnMut(&mut VecDeque<J>) -> Result<(), NodeError>,
) -> Result<(), NodeError> {
    let mut queue = VecDeque::new();
    while let Ok(first) = jobs.recv() {
        queue.push_back(first);
        while !queue.is_empty() {
            queue.extend(jobs.try_iter());
            step(&mut queue)?;
        }
    }
    Ok(())
}

/// One step of the log writer, and its measurement.
fn write_log(
    shared: &Shared,
    writer: &mut LogWriter<RaftLog>,
    jobs: &mut VecDeque<LogJob>,
) -> Result<Option<LogOutput>, StorageError> {
    let began = Instant::now();
    let output = writer.step(jobs)?;
    if let Some(LogOutput::Report(Input::Persisted { .. })) = output {
        shared.timeline.note_log_write(began.elapsed());
        shared.timeline.note(Milestone::Synced, shared.storage.log.last_index(), Instant::now());
    }
    Ok(output)
}

/// Executes the result of one step of the applier.
fn take_applied(shared: &Shared, output: ApplyOutput<StateDb>) {
    let keyring = &shared.live.register().keyring;
    if !Arc::ptr_eq(keyring, &shared.keyring.borrow()) {
        let before = shared.keyring.send_replace(keyring.clone());
        if before.rotations != keyring.rotations {
            slog::info!(shared.logger, "the certificate authority was rotated";
                "rotations" => keyring.rotations);
            // `ratoon profile create` reads the authority from the files of the state.
            let live = shared.live.clone();
            let logger = shared.logger.clone();
            shared.runtime.spawn_blocking(move || {
                if let Err(error) = flush(&live) {
                    slog::warn!(logger, "the new authority is not flushed yet"; "error" => %error);
                }
            });
        }
    }

    shared.jobs.note_applied(&output);
    let is_install = matches!(output.report, Input::Installed(_));
    shared.commit_clock.note(&output.report, shared.clock.now());
    shared.inbox.report(output.report);
    if !is_install {
        return;
    }

    shared.salvage.close();
    // Deleting the files of a whole generation must not delay Raft or the next entries.
    let data = shared.storage.data.clone();
    let live = shared.live.clone();
    let logger = shared.logger.clone();
    shared.runtime.spawn_blocking(move || {
        output.replaced.into_iter().for_each(StateDb::discard);
        // During the next install, the disk would count a generation as old that still serves reads.
        let _no_install = live.lock_prepared();
        if let Err(error) = data.remove_old_generations() {
            slog::warn!(logger, "old generations of the state remain until the next start";
                "error" => %error);
        }
    });
}
