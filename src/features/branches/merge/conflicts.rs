//! Write conflicts: what happens to a key that a client writes while a large write is staged.
//!
//! The client has not seen the staged rows, so in the serial order its write comes first. Keeping
//! its value instead of the staged value would not be serializable: a patch or an increment has
//! built on the old value. For example, a counter is 1, a merge stages 10, and a client increments
//! the counter to 2. If the merge is then published, no order of the two writes gives 2.
//!
//! | large write | does |
//! |---|---|
//! | merge, update, restore | compares the key again, as if it ran entirely in its last entry |
//! | load | fails with `merge_conflict` if the load contains the key |
//!
//! A load cannot compare again like the others. Its last entry can write only a few keys again, so
//! with more keys it would have to restart, and only its client has the records for a restart.

use ratoon_model::types::{Code, Failure};
use ratoon_store::error::RequestError;
use ratoon_store::staging::window;
use ratoon_store::stored::Layer;
use ratoon_store::transaction::Transaction;
use ratoon_store::write::SortedRecords;

use super::messages::{Merge, MergePart};

fn written_during_load(part: &MergePart, key: &[u8]) -> RequestError {
    let message = format!("{} was written during the import", part.shown(key));
    let hint = "import again while nobody writes these keys, or import into a clone and merge that";
    Failure::new(Code::MergeConflict, message).hint(hint).into()
}

/// Fails if a client has written a key of this run since the load began.
pub(super) fn refuse_written_keys(
    tx: &Transaction<'_>,
    part: &MergePart,
    layer: &Layer,
    run: &SortedRecords<'_>,
) -> Result<(), RequestError> {
    match window::written_in_window(tx, part.target_layer(), layer, run)?.first() {
        Some(key) => Err(written_during_load(part, key)),
        None => Ok(()),
    }
}

/// Fails if the merge is a load. Call it for a key that has a staged row, and that a client has
/// written.
pub(super) fn refuse_loaded_key(
    merge: &Merge,
    part: &MergePart,
    key: &[u8],
) -> Result<(), RequestError> {
    if merge.is_load() {
        return Err(written_during_load(part, key));
    }
    Ok(())
}
