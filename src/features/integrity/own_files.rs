//! Notices that a file of the running node was deleted, truncated or replaced.
//!
//! The node itself would keep running, because it keeps its files open. Its next start would then
//! find them gone. So it must write their content again while it still has it:
//!
//! | lost | consequence |
//! |---|---|
//! | a file whose content is in memory | the disk has written it again |
//! | a file of the state | a repair copies the rows to a new state |
//! | another file of the Raft log | the node copies the entries to a new log, and then restarts |

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use ratoon_jobs::host::{Job, JobStep, LostFile};
use ratoon_model::kv::KvError;
use ratoon_model::types::Failure;
use slog::error;

use super::{Cause, Host};

const CHECK_EVERY: Duration = Duration::from_secs(2);

pub struct OwnFiles(pub Arc<dyn Host>);

#[async_trait]
impl Job for OwnFiles {
    async fn step(&mut self) -> Result<JobStep, Failure> {
        let host = &self.0;
        let health = host.live().health();
        let mut needs_new_log = false;
        let mut step = Ok(JobStep::Idle { pause: CHECK_EVERY });
        let generation = host.generation();
        for lost in host.disk().check_files() {
            match lost {
                Ok(LostFile::Rewritten(problem)) => {
                    error!(host.logger(), "a file of this node was lost, and is written again"; "problem" => problem);
                }
                // A repair has just replaced that state.
                Ok(LostFile::OfState(_)) if host.generation() != generation => {}
                Ok(LostFile::OfState(problem)) => {
                    health.note_corruption(Cause::Unreadable, problem)
                }
                Ok(LostFile::OfLog(problem)) => {
                    health.note_log_corruption(problem);
                    needs_new_log = true;
                }
                Err(error) => step = Err(KvError::from(error).into()),
            }
        }
        // A restart would close the deleted files from which a repair still reads.
        if needs_new_log && health.lock().corruption.is_none() {
            host.restart();
        }
        step
    }
}
