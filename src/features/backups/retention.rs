//! A job that keeps Raft from compacting log entries which are not in a backup yet.
//!
//! Only the leader writes backups, but the job runs on every node, because any may be the next
//! leader.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use ratoon_jobs::host::{Host, Job, JobStep};
use ratoon_model::types::{Failure, Index};
use ratoon_raft::Input;

use super::state;

const CHECK_INTERVAL: Duration = Duration::from_millis(500);

pub struct LogRetention {
    host: Arc<dyn Host>,
    /// The last index that was sent to the Raft core, which keeps the entries after it.
    reported: Option<Index>,
}

impl LogRetention {
    pub fn new(host: Arc<dyn Host>) -> LogRetention {
        LogRetention { host, reported: None }
    }
}

#[async_trait]
impl Job for LogRetention {
    async fn step(&mut self) -> Result<JobStep, Failure> {
        let host = &self.host;
        let destinations = state::list(&*host.state()?, host.now())?;
        let after = state::needed_log(&destinations, host.disk().log().start().index);
        if self.reported != Some(after) {
            self.reported = Some(after);
            host.report(Input::KeepLog { after });
        }
        Ok(JobStep::Idle { pause: CHECK_INTERVAL })
    }
}
