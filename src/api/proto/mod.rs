//! Converts between the messages of the public API and `types`. A conversion from a message validates it.

mod common;
mod error;
mod failure;
mod loads;
mod names;
mod reads;
mod records;
mod requests;

pub use crate::v1;
pub use common::{
    check_address, check_node_name, collection_from, consistency_from, cursor_from, invalid,
    node_id, note_from, revision_from, rules_from, scope_fields, scope_from, session_from,
    settings_from,
};
pub use error::DecodeError;
pub use failure::{failure_from_proto, failure_to_proto};
pub use loads::{LoadedAction, Removals, Run, ValidRun, loaded_from, loaded_to};
pub use records::{bounds_from, keys_from};
