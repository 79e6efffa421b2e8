//! Commands on tags and retention holds, which keep a revision of a collection readable.

use super::{Plan, Rules};
use crate::limits;
use crate::proto::{
    DecodeError, collection_from, invalid, note_from, revision_from, scope_from, v1,
};
use crate::state::audit::Audit;
use crate::types::{Failure, Name, OpenHold, Permission};

pub fn create_tag(request: v1::CreateTagRequest) -> Result<Plan, DecodeError> {
    let scope = scope_from(request.collection, &request.namespace)?;
    let tag = Name::parse("tag", &request.tag)?;
    let revision = revision_from(request.revision)?;
    let note = note_from(request.note)?;
    Ok(Rules::needs(Permission::Own, &scope.namespace)
        .stores_data_if(!note.message.is_empty())
        .metered()
        .despite_protection()
        .audit(Audit::data("create tag", format!("{scope}@{tag}")).within(&scope.namespace))
        .call(move |execution| execution.create_tag(&scope, &tag, &revision, note)))
}

pub fn drop_tag(request: v1::DropTagRequest) -> Result<Plan, DecodeError> {
    let scope = scope_from(request.collection, &request.namespace)?;
    let tag = Name::parse("tag", &request.tag)?;
    Ok(Rules::needs(Permission::Own, &scope.namespace)
        .audit(Audit::data("drop tag", format!("{scope}@{tag}")).within(&scope.namespace))
        .call(move |execution| execution.drop_tag(&scope, &tag)))
}

pub fn open_hold(request: v1::OpenHoldRequest) -> Result<Plan, DecodeError> {
    let hold = OpenHold {
        collection: collection_from(request.collection)?,
        revision: revision_from(request.revision)?,
        ttl_ms: ttl_from(request.ttl_ms)?,
        bytes_max: growth_from(request.bytes_max)?,
    };
    Ok(Rules::needs(Permission::Read, &hold.collection.namespace)
        .call(move |execution| execution.open_hold(&hold)))
}

/// Renews a retention hold. Only the state knows who has opened the hold, so the effect checks the
/// owner.
pub fn renew_hold(request: v1::RenewHoldRequest) -> Result<Plan, DecodeError> {
    let hold = hold_from(request.hold)?;
    let ttl_ms = ttl_from(request.ttl_ms)?;
    Ok(Rules::any_client().call(move |execution| execution.renew_hold(hold, ttl_ms)))
}

/// Closes a retention hold. Only the state knows who has opened the hold, so the effect checks the
/// owner.
pub fn close_hold(request: v1::CloseHoldRequest) -> Result<Plan, DecodeError> {
    let hold = hold_from(request.hold)?;
    Ok(Rules::any_client().call(move |execution| execution.close_hold(hold)))
}

fn hold_from(id: u64) -> Result<u64, Failure> {
    match id {
        0 => Err(invalid("a hold id is never 0").hint("use the id that OpenHold returned")),
        id => Ok(id),
    }
}

fn ttl_from(ttl_ms: u64) -> Result<u64, Failure> {
    match ttl_ms {
        1..=limits::HOLD_TTL_MS_MAX => Ok(ttl_ms),
        _ => {
            let limit = limits::HOLD_TTL_MS_MAX;
            Err(invalid(format!("ttl_ms is {ttl_ms}, but must be 1 to {limit}")))
        }
    }
}

fn growth_from(bytes_max: u64) -> Result<u64, Failure> {
    match bytes_max {
        0 => Err(invalid("bytes_max is 0: the next write would end the hold")
            .hint("set it to the number of bytes by which the collection may grow")),
        bytes_max => Ok(bytes_max),
    }
}
