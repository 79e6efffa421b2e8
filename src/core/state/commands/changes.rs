//! Commands on slots and merges. `changes.proto` explains their fields.

use super::records::shown_range;
use super::{Plan, Rules, enumerated};
use crate::limits::SLOT_BYTES_DEFAULT;
use crate::proto::internal::v1 as internal;
use crate::proto::v1::log_entry::Kind;
use crate::proto::{
    DecodeError, bounds_from, collection_from, moment_from, namespace_from, note_from, v1,
};
use crate::state::audit::Audit;
use crate::state::collections::right_to_finish;
use crate::types::{CollectionName, KeyBounds, Name, OnConflict, Right, SetSlot};

pub fn set_slot(message: internal::SetSlot) -> Result<Plan, DecodeError> {
    let internal::SetSlot { slot, lag_ms_max, published_ms, is_mirror } = message;
    let v1::SetSlotRequest { scope, name, index, bytes_max } = slot.unwrap_or_default();
    let (scope, name) = (scope.parse()?, Name::parse("slot", &name)?);
    let slot = SetSlot { scope, name, index, bytes_max, lag_ms_max, published_ms, is_mirror };
    let is_costly = lag_ms_max > 0 || bytes_max > SLOT_BYTES_DEFAULT;
    let right = if is_costly { Right::Own } else { Right::Read };
    Ok(Rules::needs(right, &slot.scope.namespace)
        .metered()
        .call(move |execution| execution.set_slot(&slot)))
}

pub fn drop_slot(request: v1::DropSlotRequest) -> Result<Plan, DecodeError> {
    let namespace = namespace_from(&request.namespace)?;
    let name = Name::parse("slot", &request.name)?;
    Ok(Rules::needs(Right::Read, &namespace)
        .metered()
        .audit(Audit::data("drop slot", format!("{namespace}/{name}")))
        .call(move |execution| execution.drop_slot(CollectionName { namespace, name })))
}

pub fn create_draft(request: v1::CreateDraftRequest) -> Result<Plan, DecodeError> {
    let source = collection_from(request.collection)?;
    Ok(Rules::needs(Right::Write, &source.namespace)
        .stores_data()
        .metered()
        .audit(Audit::new_clone("create draft", &source))
        .call(move |execution| execution.create_draft(&source)))
}

pub fn log_import(request: v1::LogImportRequest) -> Result<Plan, DecodeError> {
    let (collection, note) = (collection_from(request.collection)?, note_from(request.note)?);
    let (changed, undo_index) =
        (request.changed, (request.undo_index > 0).then_some(request.undo_index));
    Ok(Rules::needs(Right::Write, &collection.namespace).stores_data().metered().call(
        move |execution| {
            let entry = v1::LogEntry { changed, ..execution.log_entry(Kind::Import, note) };
            execution.log_import(&collection, entry, undo_index)
        },
    ))
}

/// The effect checks the right in the target, and whose draft the clone is.
pub fn merge(request: v1::MergeRequest) -> Result<Plan, DecodeError> {
    let clone = collection_from(request.clone)?;
    let on_conflict: OnConflict = enumerated("on_conflict", request.on_conflict)?;
    let step_rows = request.step_rows;
    Ok(Rules::needs(right_to_finish(&clone), &clone.namespace)
        .stores_data()
        .metered()
        .audit(Audit::data("merge clone", &clone))
        .call(move |execution| execution.merge(&clone, on_conflict, step_rows)))
}

pub fn reset(request: v1::ResetRequest) -> Result<Plan, DecodeError> {
    let collection = collection_from(request.collection)?;
    let moment = moment_from(request.moment)?;
    let step_rows = request.step_rows;
    Ok(Rules::needs(Right::Own, &collection.namespace)
        .stores_data()
        .metered()
        .audit(Audit::data("reset collection", &collection))
        .call(move |execution| {
            execution.reset(&collection, &moment, KeyBounds::default(), step_rows)
        }))
}

pub fn reset_range(request: v1::ResetRangeRequest) -> Result<Plan, DecodeError> {
    let collection = collection_from(request.collection)?;
    let moment = moment_from(request.moment)?;
    let bounds = bounds_from(request.start, request.end)?;
    let step_rows = request.step_rows;
    Ok(Rules::needs(Right::Own, &collection.namespace)
        .stores_data()
        .metered()
        .audit(Audit::data("reset range", shown_range(&collection, &bounds.start, &bounds.end)))
        .call(move |execution| execution.reset(&collection, &moment, bounds, step_rows)))
}
