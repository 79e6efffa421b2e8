//! Types that all modules share: commands, membership, keys, and everything of `ratoon_api::types`.
//!
//! Plain data with its validation. `proto/` and `codec/` encode it.

mod access;
mod command;
mod guests;
mod keyring;
mod membership;
mod register;
mod slot;
mod time;

pub use ratoon_api::types::*;
pub use ratoon_snapshot::SnapshotId;
pub use ratoon_snapshot::proto::Now;

pub use access::{AccessToken, Credential, Principal, RegisteredClient, S3KeyHash};
pub use command::{
    BackupCommand, Command, CopyBelow, EncodedResponse, FileCommand, Purge, Purged, Request,
    ScrubCommand,
};
pub use guests::{GuestPermissions, Invitations};
pub use keyring::{Admission, JoinKeys, Keyring, NodeKey, NodeKeys};
pub use membership::{Addresses, Committed, ConfState, MembershipChange, Node, Payload, Pin, Role};
pub use register::Register;
pub use slot::SetSlot;
pub use time::{CommitTime, RunningTime};
