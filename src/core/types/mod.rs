//! Types that all modules share: ids, names, commands, failures, membership.
//!
//! Plain data with its validation. `proto/` and `codec/` encode it.

mod access;
mod changes;
mod collection;
mod command;
mod escape;
mod failure;
mod id;
mod keyring;
mod membership;
mod name;
mod pull;
mod read;
mod shown;
mod snapshot;
mod token;

#[cfg(test)]
mod fuzz;

pub use access::{ClientCommand, Grants, Principal, RegisteredClient, Right};
pub use changes::{ChangeCommand, LinkAction, LinkCommand, OnConflict, Scope, SetSlot};
pub use collection::{
    CloneCollection, CollectCommand, CollectionCommand, CopyBelow, CreateTag, DeleteRange,
    Dependants, NamespaceCommand, OpenLease, Purge, RetentionCommand, SettingsChange, Trim,
};
pub use command::{
    Action, BackupCommand, Command, Condition, Expiry, FileCommand, Reply, Request, ScrubCommand,
    SessionSequence, Write, WriteBatch,
};
pub use escape::{escape, printable, unescape};
pub use failure::{Code, Failure, Retry, causes};
pub use id::{
    ClusterId, CollectionId, CommitTime, Digest, Index, LayerId, NodeId, Now, SnapshotId, Term,
    TokenId,
};
pub use keyring::{Admission, JoinKeys, Keyring, NodeKey, NodeKeys, Register};
pub use membership::{Addresses, Committed, ConfState, MembershipChange, Node, Payload, Pin, Role};
pub use name::{CollectionName, Name};
pub use pull::{
    ByteRange, ChunkHeader, ChunkSet, EmbeddedSnapshot, IncompletePart, PartialChunk, PullCounters,
    PullRecord, PullRequest, PullResponse, RefusalReason, SnapshotOffer,
};
pub use read::{
    Consistency, HistoryOptions, HistoryPage, KeyVersion, Moment, Record, ScanOptions, ScanPage,
    ScanShow,
};
pub use shown::{ShownDuration, ShownTime};
pub use snapshot::{SnapshotReference, SnapshotSource, TransferState, TransferStatus};
pub use token::JoinToken;
