//! Commands that write records, and the sessions that make their retries safe.

use ratoon_model::proto::v1;
use ratoon_model::types::{DeleteRange, Permission};

use crate::transaction::audit::{Audit, shown_range};
use crate::transaction::plan::{Effect, Planned, Rules};
use crate::{collections, sessions};

pub fn batch(request: v1::BatchRequest) -> Planned<v1::BatchResponse> {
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

pub fn delete_range(request: v1::DeleteRangeRequest) -> Planned<v1::DeleteRangeResponse> {
    let range = DeleteRange::try_from(request)?;
    let object = format!("{} {}", range.collection, shown_range(&range.start, &range.end));
    Ok(Rules::needs(Permission::Own, &range.collection.namespace)
        .metered()
        .audit(Audit::data("delete range", object).within(&range.collection.namespace))
        .call(move |tx| {
            collections::delete_range(tx, &range)?;
            Ok(v1::DeleteRangeResponse { index: tx.index(), was_empty: false })
        }))
}

pub fn open_session(_: v1::OpenSessionRequest) -> Planned<v1::OpenSessionResponse> {
    Ok(Rules::any_client().call(|tx| Ok(sessions::open_session(tx))))
}
