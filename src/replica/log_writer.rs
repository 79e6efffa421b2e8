//! Writes the Raft log with group commit: one fsync makes all waiting writes durable.

use std::collections::VecDeque;

use ratoon_model::log::{InstallPlan, LogStart, LogWrite};
use ratoon_model::storage::{LogStorage, StorageError};
use ratoon_raft::Input;

/// Maximum number of writes in one group.
const GROUP_MAX: usize = 1024;

/// Work on the Raft log, executed in order.
#[derive(Debug)]
pub enum LogJob {
    Write(u64, LogWrite),
    /// Delete the beginning of the log.
    Compact(LogStart),
    /// Pass the plan to the applier, after all earlier jobs.
    Install(InstallPlan),
}

/// The result of a step.
#[derive(Debug)]
pub enum LogOutput {
    Report(Input),
    Install(InstallPlan),
}

pub struct LogWriter<L> {
    log: L,
}

impl<L: LogStorage> LogWriter<L> {
    /// Creates the writer of `log`, which must have no other writer.
    pub fn new(log: L) -> Self {
        LogWriter { log }
    }

    /// Executes the first job. If it is a write, the writes directly after it are executed with it,
    /// as one group. An error halts the node.
    pub fn step(&mut self, jobs: &mut VecDeque<LogJob>) -> Result<Option<LogOutput>, StorageError> {
        let input = match jobs.pop_front() {
            None => return Ok(None),
            Some(LogJob::Install(plan)) => return Ok(Some(LogOutput::Install(plan))),
            Some(LogJob::Compact(start)) => {
                self.log.compact_to(start.index)?;
                Input::Compacted { log_bytes: self.log.bytes() }
            }
            Some(LogJob::Write(mut number, write)) => {
                let mut writes = vec![write];
                while writes.len() < GROUP_MAX && matches!(jobs.front(), Some(LogJob::Write(..))) {
                    if let Some(LogJob::Write(next, write)) = jobs.pop_front() {
                        number = next;
                        writes.push(write);
                    }
                }
                self.log.write(&writes)?;
                Input::Persisted { number, log_bytes: self.log.bytes() }
            }
        };
        Ok(Some(LogOutput::Report(input)))
    }
}
