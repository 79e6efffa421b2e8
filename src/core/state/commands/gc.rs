//! Commands of the leader: steps of garbage collection, of materializations and of merges.

use ratoon_model::proto::internal::v1::{
    AdvanceLayer, AdvanceMerge, CopyBelow, EndCopy, Expire, Purge, TrimChanges, TrimTimes,
};
use ratoon_model::types::Purged;

use super::{Plan, Planned, Rules};
use crate::state::apply::Execution;
use crate::state::error::RequestError;

pub fn purge(step: Purge) -> Planned<Purged> {
    Ok(deletion(move |execution| execution.purge(&step)))
}

pub fn trim_changes(step: TrimChanges) -> Planned<Purged> {
    Ok(deletion(move |execution| execution.trim_changes(step.layer, step.to)))
}

pub fn trim_times(step: TrimTimes) -> Planned<Purged> {
    Ok(deletion(move |execution| execution.trim_times(step.to_ms)))
}

/// Plans a step that deletes garbage, which every node counts in its metrics.
fn deletion(
    step: impl FnOnce(&mut Execution<'_>) -> Result<Purged, RequestError> + Send + 'static,
) -> Plan<Purged> {
    Rules::admin().call(|execution| {
        execution.purged = step(execution)?;
        Ok(execution.purged)
    })
}

pub fn copy_below(step: CopyBelow) -> Planned<()> {
    Ok(Rules::admin()
        .stores_data()
        .overdraws_quota()
        .call(move |execution| execution.copy_below(&step)))
}

pub fn end_copy(step: EndCopy) -> Planned<()> {
    Ok(Rules::admin().call(move |execution| execution.end_copy(step.layer, step.proved)))
}

pub fn advance_layer(step: AdvanceLayer) -> Planned<()> {
    Ok(Rules::admin().overdraws_quota().call(move |execution| execution.advance_layer(&step)))
}

pub fn advance_merge(step: AdvanceMerge) -> Planned<()> {
    Ok(Rules::admin()
        .stores_data_if(!step.is_disk_full)
        .overdraws_quota()
        .call(move |execution| Ok(execution.advance_merge(&step)?)))
}

pub fn expire(step: Expire) -> Planned<()> {
    Ok(Rules::admin().call(move |execution| execution.expire(step.lacks_space)))
}
