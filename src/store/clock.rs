//! Applies the time of an entry, and steps of the time of day. `model/clock.rs` explains the clocks.
//!
//! At level 4, a confirmation adds a forward step to the monotonic clock. From level 5 on, it only
//! ends the report of the step, and the cluster records its set-backs instead.

use ratoon_model::kv::View;
use ratoon_model::proto::internal::v1::SetBacks;
use ratoon_model::types::{Capability, ClusterTime};

use crate::error::StateError;
use crate::tables::{APPLIED, SET_BACKS};
use crate::transaction::Transaction;

/// The set-backs of this cluster's time of day.
pub fn set_backs(view: &dyn View) -> Result<SetBacks, StateError> {
    match SET_BACKS.get(view, &())? {
        Some(recorded) => Ok(recorded),
        None => Ok(APPLIED.read(view)?.unrecorded_set_backs()),
    }
}

/// Advances the clocks to the time of this entry, and confirms a step that has waited for a day.
pub(crate) fn pass_time(
    tx: &mut Transaction<'_>,
    proposed_at: ClusterTime,
) -> Result<(), StateError> {
    tx.state.applied.pass_time(proposed_at);
    if !tx.state.applied.is_confirmation_due() {
        return Ok(());
    }

    if tx.state.has(Capability::ExpiryByTimeOfDay) {
        // Without a row, only the unconfirmed steps would hide records.
        let set_backs = set_backs(tx)?;
        SET_BACKS.put(tx, &(), &set_backs);
        tx.state.applied.clock.dismiss_oldest();
    } else {
        tx.state.applied.confirm_oldest();
    }
    Ok(())
}

/// See `Applied::step`.
pub(crate) fn step(
    tx: &mut Transaction<'_>,
    by_ms: i64,
    is_confirmed: bool,
) -> Result<u64, StateError> {
    if !tx.state.has(Capability::ExpiryByTimeOfDay) {
        return Ok(tx.state.applied.step(by_ms, is_confirmed));
    }

    let mut set_backs = set_backs(tx)?;
    let mut confirmed_ms = 0;
    if by_ms < 0 {
        let index = tx.index();
        tx.state.applied.set_back(by_ms, &mut set_backs, index);
    } else if by_ms == 0 && is_confirmed {
        confirmed_ms = tx.state.applied.clock.dismiss_all();
    } else {
        tx.state.applied.step(by_ms, is_confirmed);
    }
    SET_BACKS.put(tx, &(), &set_backs);
    Ok(confirmed_ms)
}
