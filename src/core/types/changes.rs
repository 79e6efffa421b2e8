//! Commands on slots, merges, remotes and links.

use bytes::Bytes;

use super::{CollectionName, Failure, Index, LinkAction, Moment, Name, OnConflict, Scope};
use crate::messages::internal::v1::Epoch;
use crate::messages::v1;

/// `changes.proto` explains the fields.
#[derive(Clone, PartialEq, Debug)]
pub enum ChangeCommand {
    SetSlot(SetSlot),
    DropSlot { namespace: Name, name: Name },
    Merge { clone: CollectionName, on_conflict: OnConflict, step_rows: u32 },
    Reset { collection: CollectionName, moment: Moment, step_rows: u32 },
}

#[derive(Clone, PartialEq, Debug)]
pub struct SetSlot {
    pub scope: Scope,
    pub name: Name,
    pub index: Index,
    pub bytes_max: u64,
    /// Unless it is 0, writes are refused from this long after `published_ms`.
    pub lag_ms_max: u64,
    /// The monotonic time whose content the slot's mirror has published; 0: none yet.
    pub published_ms: u64,
}

impl SetSlot {
    pub fn new(scope: Scope, name: Name, index: Index) -> SetSlot {
        SetSlot { scope, name, index, bytes_max: 0, lag_ms_max: 0, published_ms: 0 }
    }
}

/// A command on the link of a scope. `step` is the index of the link's last change: the command is
/// refused if there was a later one.
#[derive(Clone, PartialEq, Debug)]
pub enum LinkCommand {
    Start(Box<v1::StartLinkRequest>),
    Change(LinkAction),
    /// Applies an encoded page of the source.
    Receive {
        step: Index,
        page: Bytes,
        age_ms: u64,
        wire_bytes: u64,
    },
    /// A part of what the next page needs has arrived. The step stays the same.
    Progress {
        step: Index,
        awaited: v1::Awaited,
        new_bytes: u64,
    },
    /// Records why no page could be received.
    Fail {
        step: Index,
        failure: Failure,
    },
    /// Begins to receive a new collection from a client.
    StartUpload,
    /// Removes the link of the upload that is at this step.
    EndUpload(Index),
    /// Ends an epoch in favour of the mirror with this slot.
    Fence {
        epoch: Epoch,
        slot: Name,
    },
}
