//! The validated arguments of the command that sets a slot.

use std::time::Duration;

use super::{Index, Name, Scope};
use crate::types::ClusterTime;

/// The arguments of the command that sets a slot. `changes.proto` explains the fields.
#[derive(Clone, PartialEq, Debug)]
pub struct SetSlot {
    pub scope: Scope,
    pub name: Name,
    pub index: Index,
    pub bytes_max: u64,
    pub with_content: bool,
    /// The longest permitted lag: writes are refused from this long after `published_at`. 0 means
    /// no limit.
    pub lag_max: Duration,
    /// The monotonic time whose content the slot's mirror has published; 0: none yet.
    pub published_at: ClusterTime,
    pub is_mirror: bool,
}

impl SetSlot {
    pub fn new(scope: Scope, name: Name, index: Index) -> SetSlot {
        SetSlot {
            scope,
            name,
            index,
            bytes_max: 0,
            with_content: false,
            lag_max: Duration::ZERO,
            published_at: ClusterTime::ZERO,
            is_mirror: false,
        }
    }
}
