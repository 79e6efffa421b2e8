//! Commands that write records, and the sessions that make their retries safe.

use super::{Effect, Plan, Rules};
use crate::proto::{DecodeError, v1};
use crate::state::audit::Audit;
use crate::types::{CollectionName, DeleteRange, Permission, escape};

pub fn write(request: v1::BatchRequest) -> Result<Plan, DecodeError> {
    let rules = Rules::any_client().stores_data_if(stores_values(&request)).metered();
    Ok(rules.effect(Effect::Write(request.try_into()?)))
}

pub fn stores_values(request: &v1::BatchRequest) -> bool {
    use v1::write::Action::{Increment, Patch, Put};
    request
        .writes
        .iter()
        .any(|write| matches!(write.action, Some(Put(_) | Patch(_) | Increment(_))))
}

pub fn delete_range(request: v1::DeleteRangeRequest) -> Result<Plan, DecodeError> {
    let range = DeleteRange::try_from(request)?;
    let object = shown_range(&range.collection, &range.start, &range.end);
    Ok(Rules::needs(Permission::Own, &range.collection.namespace)
        .metered()
        .audit(Audit::data("delete range", object).within(&range.collection.namespace))
        .call(move |execution| execution.delete_range(&range)))
}

pub fn open_session(_: v1::OpenSessionRequest) -> Result<Plan, DecodeError> {
    Ok(Rules::any_client().call(|execution| Ok(execution.open_session())))
}

/// A range of keys as the audit log names it.
pub fn shown_range(collection: &CollectionName, start: &[u8], end: &[u8]) -> String {
    format!("{collection} from {:?} to {:?}", shortened(start), shortened(end))
}

pub fn shortened(key: &[u8]) -> String {
    const SHOWN_BYTES_MAX: usize = 64;
    match key.len() > SHOWN_BYTES_MAX {
        true => escape(&key[..SHOWN_BYTES_MAX]) + "...",
        false => escape(key),
    }
}
