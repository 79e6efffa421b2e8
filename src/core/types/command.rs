//! Commands to the replicated state, and its replies.

use super::{
    Action, Addresses, ChangeCommand, ClientCommand, CollectCommand, CollectionCommand,
    CollectionName, DeleteRange, Dependants, Index, JoinKeys, Keyring, LinkCommand, Name,
    NamespaceCommand, NodeId, Principal, RetentionCommand, Scope, SessionSequence, SettingsChange,
    SnapshotId, TokenId, WriteBatch,
};

pub use crate::messages::internal::v1::backup_command::Kind as BackupCommand;
pub use crate::messages::internal::v1::file_command::Kind as FileCommand;
pub use crate::messages::internal::v1::scrub_command::Kind as ScrubCommand;

/// A command and, if the client wants exactly-once retries, its session and sequence number.
#[derive(Clone, PartialEq, Debug)]
pub struct Request {
    /// None: the command is executed each time it is sent.
    pub session: Option<SessionSequence>,
    /// The client that sent it; None: a node.
    pub client: Option<Principal>,
    pub command: Command,
}

impl From<Command> for Request {
    /// A node's own request, without a session.
    fn from(command: Command) -> Request {
        Request { session: None, client: None, command }
    }
}

/// One deterministic change of the replicated state. One command is one log entry.
#[derive(Clone, PartialEq, Debug)]
pub enum Command {
    Namespace(NamespaceCommand),
    Collection(CollectionCommand),
    Retention(RetentionCommand),
    Client(ClientCommand),
    Collect(CollectCommand),
    Change(ChangeCommand),
    Link(Scope, LinkCommand),
    File(Box<FileCommand>),
    Backup(Box<BackupCommand>),
    Scrub(Box<ScrubCommand>),
    /// Removes the remote if it has no endpoints.
    SetRemote {
        name: Name,
        remote: Box<crate::messages::v1::Remote>,
        replace: bool,
    },
    /// Lets a restored cluster call a remote again.
    ResumeRemote(Name),
    /// Deletes a range of keys.
    DeleteRange(DeleteRange),
    /// Writes records atomically.
    Write(WriteBatch),
    /// Opens a client session; its id is the entry's index.
    OpenSession,
    /// Stores a join token by the BLAKE3 hash of its secret.
    CreateToken {
        /// The secret itself is in no log.
        secret_hash: [u8; 32],
        /// The token is refused after this time.
        ttl_ms: u64,
        /// A node that joins with it stays a learner until promoted by hand.
        learner: bool,
        /// Only a node that advertises this host may join with it; empty: any node.
        host: String,
    },
    /// Deletes an unused join token. It is named by the beginning of its hash.
    RevokeToken(TokenId),
    /// Enrolls a new node and marks its join token as used.
    RedeemToken {
        secret_hash: [u8; 32],
        addresses: Addresses,
        keys: Box<JoinKeys>,
    },
    /// Replaces the certificate authority and the cluster secret with those of this keyring.
    RotateAuthority(Box<Keyring>),
    /// Changes the addresses of a node.
    SetNodeAddresses {
        node: NodeId,
        addresses: Addresses,
    },
    /// In a conf change: an enrolled node becomes a learner. Also sets a pin, so that the other
    /// nodes keep the log entries that it needs.
    AddLearner(NodeId),
    /// In a conf change: a learner becomes a voter.
    PromoteNode(NodeId),
    /// In a conf change: removes a node permanently.
    RemoveNode(NodeId),
    /// Keeps the data that the receiver of a snapshot needs: every node keeps the log entries above
    /// `index`, and the source keeps the snapshot.
    SetPin {
        receiver: NodeId,
        /// Entries above this are kept.
        index: Index,
        /// The snapshot being pulled and its source, once known.
        snapshot: Option<(SnapshotId, NodeId)>,
    },
    /// The receiver no longer needs its pin, or its pin was broken.
    ReleasePin(NodeId),
    /// Changes nothing, but fixes the index at which replicas compute a content digest.
    ComputeDigest,
    /// Moves the time of day. Only a leader proposes steps; a person may confirm earlier ones.
    StepClock {
        by_ms: i64,
        /// The time of day is right now. Until that is known, nothing expires because of a large
        /// step ahead.
        is_confirmed: bool,
    },
}

impl Command {
    /// Whether the command stores more data, so that it is refused while a disk is almost full.
    /// Everything that frees disk space, or that only adds a few rows which are needed for that, is
    /// always accepted.
    pub fn stores_data(&self) -> bool {
        match self {
            Command::Write(batch) => batch
                .writes
                .iter()
                .any(|write| matches!(write.action, Action::Put { .. } | Action::Patch { .. })),
            Command::Namespace(command) => !matches!(command, NamespaceCommand::Drop(_)),
            Command::Collection(command) => matches!(
                command,
                CollectionCommand::Create { .. }
                    | CollectionCommand::Clone(_)
                    | CollectionCommand::Materialize { wanted: true, .. }
                    | CollectionCommand::Drop { dependants: Dependants::Materialize, .. }
            ),
            Command::Collect(CollectCommand::Advance(step)) => !step.is_disk_full,
            Command::Collect(command) => matches!(command, CollectCommand::Copy(_)),
            Command::Change(command) => {
                matches!(command, ChangeCommand::Merge { .. } | ChangeCommand::Reset { .. })
            }
            Command::Link(_, command) => matches!(command, LinkCommand::Receive { .. }),
            Command::File(command) => {
                matches!(&**command, FileCommand::Add(add) if add.replaces.is_empty() && (add.pack.is_some() || !add.lists.is_empty()))
            }
            Command::SetRemote { .. }
            | Command::ResumeRemote(_)
            | Command::Backup(_)
            | Command::Scrub(_)
            | Command::DeleteRange(_)
            | Command::Retention(_)
            | Command::Client(_)
            | Command::OpenSession
            | Command::CreateToken { .. }
            | Command::RevokeToken(_)
            | Command::RedeemToken { .. }
            | Command::RotateAuthority(_)
            | Command::SetNodeAddresses { .. }
            | Command::AddLearner(_)
            | Command::PromoteNode(_)
            | Command::RemoveNode(_)
            | Command::SetPin { .. }
            | Command::ReleasePin(_)
            | Command::ComputeDigest
            | Command::StepClock { .. } => false,
        }
    }

    /// Creates a collection with the default settings.
    pub fn create_collection(name: CollectionName) -> Command {
        CollectionCommand::Create { name, settings: SettingsChange::default() }.into()
    }

    /// Drops a collection unless it has clones.
    pub fn drop_collection(name: CollectionName) -> Command {
        CollectionCommand::Drop { name, dependants: Dependants::Refuse }.into()
    }
}

impl From<NamespaceCommand> for Command {
    fn from(command: NamespaceCommand) -> Command {
        Command::Namespace(command)
    }
}

impl From<CollectionCommand> for Command {
    fn from(command: CollectionCommand) -> Command {
        Command::Collection(command)
    }
}

impl From<RetentionCommand> for Command {
    fn from(command: RetentionCommand) -> Command {
        Command::Retention(command)
    }
}

impl From<ChangeCommand> for Command {
    fn from(command: ChangeCommand) -> Command {
        Command::Change(command)
    }
}

impl From<ClientCommand> for Command {
    fn from(command: ClientCommand) -> Command {
        Command::Client(command)
    }
}

impl From<CollectCommand> for Command {
    fn from(command: CollectCommand) -> Command {
        Command::Collect(command)
    }
}

/// The reply to a command.
#[derive(Clone, PartialEq, Debug)]
pub enum Reply {
    /// Success, without a value.
    Done,
    /// Success; the leader has new work to do in the background.
    Started,
    /// For each write, in order: whether its key existed before.
    Written {
        /// In the order of the batch's writes.
        existed: Vec<bool>,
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
        /// For clones and slots, the index that they refer to; otherwise the index of the entry.
        index: Index,
    },
    /// A tag or a lease.
    Moment {
        /// The lease's id; 0 for a tag.
        lease: u64,
        /// The index that stays readable.
        index: Index,
        /// Commit time of that index.
        time_unix_ms: u64,
    },
    /// How far the time of day had gone ahead without a confirmation, and now has one, ms.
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
