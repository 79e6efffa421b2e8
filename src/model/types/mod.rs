//! Types that all modules share: commands, membership, keys, and everything of `ratoon_api::types`.
//!
//! Plain data with its validation. `proto/` and `codec/` encode it.

mod access;
mod certificate;
mod command;
mod guests;
mod id;
mod keyring;
mod lost_time;
mod nodes;
mod register;
mod slot;
mod takeover;
mod time;
mod traffic;

pub use access::{AccessToken, Credential, Principal, RegisteredClient, S3KeyHash};
pub use certificate::{Issued, Validity};
pub use command::{
    BackupCommand, Command, CopyBelow, EncodedResponse, FileCommand, Purge, Purged, Request,
    ScrubCommand,
};
pub use guests::{GuestPermissions, Invitations};
pub use id::{CollectionId, LayerId, Term};
pub use keyring::{Admission, JoinKeys, Keyring, NodeKey, NodeKeys};
pub use lost_time::{LostTime, Risk};
pub use nodes::{Addresses, Committed, ConfState, MembershipChange, Node, Payload, Pin, Role};
pub use ratoon_api::types::*;
pub use ratoon_snapshot_proto::{Instant, Now, SnapshotId, UnixTime};
pub use register::Register;
pub use slot::SetSlot;
pub use takeover::add_new;
pub use time::{ClusterTime, CommitTime, RunningTime};
pub use traffic::{BackupTraffic, ChannelProblem, ConnectionSample, Traffic};
