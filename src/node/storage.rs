//! This node's storage, as the workers of the replica use it.

use std::sync::Arc;

use ratoon_model::storage::Storage;
use ratoon_storage::{DataDir, RaftLog, StateDb};

/// The data directory and the databases of this node. Cheap to clone.
#[derive(Clone)]
pub(super) struct NodeStorage {
    pub data: Arc<DataDir>,
    pub log: RaftLog,
}

impl Storage for NodeStorage {
    type Log = RaftLog;
    type State = StateDb;
    type Directory = DataDir;

    fn log(&self) -> &RaftLog {
        &self.log
    }

    fn directory(&self) -> &DataDir {
        &self.data
    }
}
