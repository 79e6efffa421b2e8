//! The validated arguments of the command that sets a slot.

use super::{Index, Name, Scope};

/// The arguments of the command that sets a slot. `changes.proto` explains the fields.
#[derive(Clone, PartialEq, Debug)]
pub struct SetSlot {
    pub scope: Scope,
    pub name: Name,
    pub index: Index,
    pub bytes_max: u64,
    pub with_content: bool,
    /// The longest permitted lag: writes are refused from this long after `published_ms`. 0 means
    /// no limit.
    pub lag_ms_max: u64,
    /// The monotonic time whose content the slot's mirror has published; 0: none yet.
    pub published_ms: u64,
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
            lag_ms_max: 0,
            published_ms: 0,
            is_mirror: false,
        }
    }
}
