//! Every node keeps the log entries that the next backup needs, because it may be the next leader.

use std::sync::Arc;

use async_trait::async_trait;

use crate::host::{Host, Job, JobStep};
use crate::raft::Input;
use crate::state::backups;
use crate::types::{Failure, Index};

const CHECK_MS: u64 = 500;

pub struct LogRetention {
    host: Arc<dyn Host>,
    /// The raft core keeps the entries after this index.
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
        let destinations = backups::list(&*host.state()?, host.now())?;
        let after = backups::needed_log(&destinations, host.disk().log().start().index);
        if self.reported.replace(after) != Some(after) {
            host.report(Input::KeepLog { after });
        }
        Ok(JobStep::Idle { pause_ms: CHECK_MS })
    }
}
