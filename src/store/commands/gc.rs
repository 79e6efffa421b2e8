//! Commands of the leader: steps of garbage collection and of materializations.

use ratoon_model::proto::internal::v1::{
    AdvanceLayer, CopyBelow, EndCopy, Expire, Purge, TrimChanges, TrimTimes,
};
use ratoon_model::types::{ClusterTime, LayerId, Purged};

use crate::collections::{expire, materialize};
use crate::error::RequestError;
use crate::gc;
use crate::staging::frozen;
use crate::transaction::Transaction;
use crate::transaction::plan::{Plan, Planned, Rules};

pub fn purge(step: Purge) -> Planned<Purged> {
    // A pass charges old versions to the clones that keep them, whether or not those have room.
    Ok(deletion(Rules::admin().overdraws_quota(), move |tx| gc::purge(tx, &step)))
}

pub fn trim_changes(step: TrimChanges) -> Planned<Purged> {
    Ok(deletion(Rules::admin(), move |tx| gc::trim_changes(tx, LayerId(step.layer), step.to)))
}

pub fn trim_times(step: TrimTimes) -> Planned<Purged> {
    Ok(deletion(Rules::admin(), move |tx| gc::trim_times(tx, ClusterTime::from_millis(step.to_ms))))
}

/// Plans a step that deletes garbage, which every node counts in its metrics.
fn deletion(
    rules: Rules,
    step: impl FnOnce(&mut Transaction<'_>) -> Result<Purged, RequestError> + Send + 'static,
) -> Plan<Purged> {
    rules.call(|tx| {
        tx.purged = step(tx)?;
        Ok(tx.purged)
    })
}

pub fn copy_below(step: CopyBelow) -> Planned<()> {
    Ok(Rules::admin()
        .stores_data()
        .overdraws_quota()
        .call(move |tx| materialize::copy_below(tx, &step)))
}

pub fn end_copy(step: EndCopy) -> Planned<()> {
    Ok(Rules::admin().call(move |tx| materialize::end_copy(tx, LayerId(step.layer), step.proved)))
}

pub fn advance_layer(step: AdvanceLayer) -> Planned<()> {
    Ok(Rules::admin().overdraws_quota().call(move |tx| frozen::advance_layer(tx, &step)))
}

pub fn expire(step: Expire) -> Planned<()> {
    Ok(Rules::admin().call(move |tx| expire::expire(tx, step.lacks_space)))
}
