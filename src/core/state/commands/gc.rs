//! Commands of the leader: steps of garbage collection, of materializations and of merges.

use super::{Plan, Rules};
use crate::proto::DecodeError;
use crate::proto::internal::v1::{
    AdvanceLayer, AdvanceMerge, CopyBelow, EndCopy, Expire, Purge, TrimChanges, TrimTimes,
};
use crate::types::Reply;

pub fn purge(step: Purge) -> Result<Plan, DecodeError> {
    Ok(Rules::admin().call(move |execution| execution.purge(&step)))
}

pub fn trim_changes(step: TrimChanges) -> Result<Plan, DecodeError> {
    Ok(Rules::admin().call(move |execution| execution.trim_changes(step.layer, step.to)))
}

pub fn trim_times(step: TrimTimes) -> Result<Plan, DecodeError> {
    Ok(Rules::admin().call(move |execution| execution.trim_times(step.to_ms)))
}

pub fn copy_below(step: CopyBelow) -> Result<Plan, DecodeError> {
    Ok(Rules::admin()
        .stores_data()
        .overdraws_quota()
        .call(move |execution| execution.copy_below(&step)))
}

pub fn end_copy(step: EndCopy) -> Result<Plan, DecodeError> {
    Ok(Rules::admin().call(move |execution| execution.end_copy(step.layer, step.proved)))
}

pub fn advance_layer(step: AdvanceLayer) -> Result<Plan, DecodeError> {
    Ok(Rules::admin()
        .overdraws_quota()
        .call(move |execution| execution.advance_layer(&step).map(|()| Reply::Done)))
}

pub fn advance_merge(step: AdvanceMerge) -> Result<Plan, DecodeError> {
    Ok(Rules::admin()
        .stores_data_if(!step.is_disk_full)
        .overdraws_quota()
        .call(move |execution| Ok(execution.advance_merge(&step).map(|()| Reply::Done)?)))
}

pub fn expire(step: Expire) -> Result<Plan, DecodeError> {
    Ok(Rules::admin().call(move |execution| execution.expire(step.lacks_space)))
}
