//! Commands to the replicated state, and its replies.

use super::{Index, NodeId, Principal, SessionSequence};

pub use crate::messages::internal::v1::backup_command::Kind as BackupCommand;
pub use crate::messages::internal::v1::file_command::Kind as FileCommand;
/// One deterministic change of the replicated state, as the log contains it. One command is one log
/// entry. `state/commands` has the rules and the effect of each.
pub use crate::messages::internal::v1::request::Command;
pub use crate::messages::internal::v1::scrub_command::Kind as ScrubCommand;
pub use crate::messages::internal::v1::{CopyBelow, Purge};

/// A command and, if the client wants exactly-once retries, its session and sequence number.
#[derive(Clone, PartialEq, Debug)]
pub struct Request {
    /// The session and sequence number; `None` if the command is executed each time it is sent.
    pub session: Option<SessionSequence>,
    /// The client that sent the command; `None` if a node did.
    pub client: Option<Principal>,
    pub command: Command,
}

impl From<Command> for Request {
    /// A node's own request, without a session.
    fn from(command: Command) -> Request {
        Request { session: None, client: None, command }
    }
}

/// The reply to a command.
#[derive(Clone, PartialEq, Debug)]
pub enum Reply {
    /// Success, without a value.
    Done,
    /// Success; the leader has new work to do in the background.
    Started,
    /// The result of a batch.
    Written {
        /// For each write, in order: whether its key existed before.
        existed: Vec<bool>,
        /// For each increment, in order: the new value.
        sums: Vec<i64>,
    },
    /// The id of a new session.
    Session(u64),
    /// The id of a newly enrolled node.
    Node(NodeId),
    /// A new collection.
    CollectionCreated {
        /// Unique over the cluster's life.
        collection_id: u64,
        /// Commit time.
        created_unix_ms: u64,
    },
    /// Collections that were cloned, dropped or restored, or records that were merged.
    Collections {
        count: u64,
        /// For clones, the index that they refer to; otherwise the index of the entry.
        index: Index,
    },
    /// A tag. For an access token, the time is its expiry.
    Revision {
        /// The index that stays readable.
        index: Index,
        /// Commit time of that index.
        time_unix_ms: u64,
    },
    /// The index after which a named watch resumes; 0: it begins with the content.
    WatchIndex(Index),
    /// The fencing token of a lock.
    Fence(u64),
    /// By how much the wall-clock time had jumped forward before this confirmation, ms.
    ClockConfirmed(u64),
    /// The result of a step of garbage collection.
    Purged {
        /// Deleted rows.
        rows: u64,
        /// Bytes of the deleted rows.
        bytes: u64,
        /// Whether it was the last step of its pass.
        done: bool,
    },
}

impl Reply {
    /// The result of a batch without increments.
    pub fn written(existed: Vec<bool>) -> Reply {
        Reply::Written { existed, sums: Vec::new() }
    }
}
