//! Types that all modules share: commands, membership, keys, pulls, and everything of `ratoon_api::types`.
//!
//! Plain data with its validation. `proto/` and `codec/` encode it.

mod access;
mod changes;
mod collection;
mod command;
mod keyring;
mod membership;
mod pull;
mod snapshot;
mod time;

pub use ratoon_api::types::*;

pub use access::{ClientCommand, Principal, RegisteredClient};
pub use changes::{ChangeCommand, LinkCommand, SetSlot};
pub use collection::{
    CollectCommand, CollectionCommand, CopyBelow, NamespaceCommand, Purge, RetentionCommand, Trim,
};
pub use command::{BackupCommand, Command, FileCommand, Reply, Request, ScrubCommand};
pub use keyring::{Admission, JoinKeys, Keyring, NodeKey, NodeKeys, Register};
pub use membership::{Addresses, Committed, ConfState, MembershipChange, Node, Payload, Pin, Role};
pub use pull::{
    ByteRange, ChunkHeader, ChunkSet, EmbeddedSnapshot, IncompletePart, PartialChunk, PullCounters,
    PullRecord, PullRequest, PullResponse, RefusalReason, SnapshotOffer,
};
pub use snapshot::{SnapshotReference, SnapshotSource, TransferState, TransferStatus};
pub use time::{CommitTime, Now, RunningTime};
