//! Helpers for a staged state, shared by repairs and by pulls of key ranges.

use std::sync::Arc;
use std::time::Duration;

use ratoon_model::kv::{Batch, Family, KvError};
use ratoon_model::proto::internal::v1::RowRange;
use ratoon_model::row_range::{self, after};
use ratoon_model::storage::StagedState;
use ratoon_model::types::SnapshotId;
use ratoon_raft::SnapshotMeta;
use ratoon_store::transaction::hooks::Features;
use ratoon_store::{State, StateError};

use crate::host::Host;

const DELETED_ROWS_MAX: usize = 8_192;

/// Deletes all rows of a range through `write`. There may be any number of rows, for example all
/// rows of a dropped collection.
pub async fn clear(
    host: &Arc<dyn Host>,
    staged: &dyn StagedState,
    range: &RowRange,
    write: impl Fn(&Batch) -> Result<(), KvError>,
) -> Result<(), KvError> {
    let mut rest = Some(range.clone());
    while let Some(range) = rest {
        let keys = first_keys(staged, &range)?;
        rest = match keys.last() {
            Some(last) if keys.len() == DELETED_ROWS_MAX => range.rest_after(after(last)),
            _ => None,
        };
        let mut batch = Batch::default();
        keys.into_iter().for_each(|key| delete(&mut batch, range.column_family(), key));
        if !batch.is_empty() {
            write(&batch)?;
        }
        host.sleep(Duration::ZERO).await;
    }
    Ok(())
}

fn first_keys(staged: &dyn StagedState, range: &RowRange) -> Result<Vec<Vec<u8>>, KvError> {
    let mut keys = Vec::new();
    range.scan(&*staged.view(), |key, _| {
        keys.push(key.to_vec());
        row_range::go_on_if(keys.len() < DELETED_ROWS_MAX)
    })?;
    Ok(keys)
}

/// Deletes a row in the way that its family requires. The state machine removes the rows of some
/// families with `Deletion::Single`, which is only correct if no key is put twice without such a
/// deletion in between.
pub fn delete(batch: &mut Batch, family: Family, key: Vec<u8>) {
    match family {
        Family::Records | Family::Ranges | Family::Changes => batch.single_delete(family, key),
        Family::Meta | Family::Times => batch.delete(family, key),
    };
}

/// What the Raft core needs to know of a complete state.
pub fn describe(
    id: SnapshotId,
    staged: &dyn StagedState,
    features: &'static Features,
) -> Result<SnapshotMeta, StateError> {
    let state = State::load(&*staged.view(), features)?;
    let conf_state = state.conf_state().clone();
    Ok(SnapshotMeta { id, index: state.applied(), term: state.applied_term(), conf_state })
}
