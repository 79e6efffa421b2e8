//! The indexes that a restore or a takeover has lost. `features/recovery/epochs.rs` explains them.

use ratoon_model::kv::View;
use ratoon_model::types::{Code, Failure, Index};

use super::error::{RequestError, StateError};
use super::stored::{Cluster, Gap};
use super::tables::CLUSTER;

/// The gap that a feed from this index would have to cross.
pub fn gap_at(view: &dyn View, index: Index) -> Result<Option<Gap>, StateError> {
    let Cluster { gaps, .. } = CLUSTER.read(view)?;
    Ok(gaps.into_iter().find(|gap| gap.committed < index && index < gap.epoch))
}

/// The first index after the last restore or recovery; 0 if there was none.
pub fn current(view: &dyn View) -> Result<Index, StateError> {
    let Cluster { gaps, .. } = CLUSTER.read(view)?;
    Ok(gaps.last().map_or(0, |gap| gap.epoch))
}

/// The last index up to which this cluster certainly has the history of its predecessor; 0 if it has none.
pub fn last_common_index(view: &dyn View) -> Result<Index, StateError> {
    let Cluster { gaps, .. } = CLUSTER.read(view)?;
    Ok(gaps.last().map_or(0, |gap| gap.committed))
}

/// Fails if only the old cluster had an entry with this index.
pub fn require_kept(view: &dyn View, index: Index) -> Result<(), RequestError> {
    match gap_at(view, index)? {
        Some(gap) if index > gap.applied => Err(gap.refusal(index)),
        _ => Ok(()),
    }
}

impl Gap {
    pub fn refusal(self, index: Index) -> RequestError {
        let Gap { committed, epoch, .. } = self;
        let message = format!(
            "index {index} is from a lost past: the cluster was recovered or restored, and \
             continued at index {epoch} after {committed}"
        );
        Failure::new(Code::IndexLost, message).into()
    }
}
