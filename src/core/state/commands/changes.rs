//! Commands on slots and merges. `changes.proto` explains their fields.

use super::records::shown_range;
use super::{Plan, Rules};
use crate::limits::SLOT_BYTES_DEFAULT;
use crate::proto::internal::v1 as internal;
use crate::proto::v1::log_entry::Kind;
use crate::proto::{
    DecodeError, bounds_from, collection_from, moment_from, namespace_from, note_from, rules_from,
    v1,
};
use crate::state::audit::Audit;
use crate::state::collections::right_to_finish;
use crate::state::read::branch::Direction;
use crate::types::{CollectionName, KeyBounds, MergeOptions, Name, Right, Scope, SetSlot};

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

/// The effect checks the right in the source, and whose draft the clone is.
pub fn merge(request: v1::MergeRequest) -> Result<Plan, DecodeError> {
    let clone: Scope = request.clone.parse()?;
    let if_unchanged_since = request.if_unchanged_since.map(|moment| moment_from(Some(moment)));
    let options = MergeOptions {
        moment: moment_from(request.moment)?,
        update: request.update,
        rules: rules_from(request.rules)?,
        target: (!request.target.is_empty()).then(|| request.target.parse()).transpose()?,
        if_unchanged_since: if_unchanged_since.transpose()?,
        note: note_from(request.note)?,
    };
    Direction::of(options.update, &options.moment)?;
    let (right, audit) = match (options.update, clone.collection()) {
        (true, _) => (Right::Own, Audit::data("update clone", &clone).within(clone.clone())),
        (false, Some(name)) => (right_to_finish(&name), Audit::data("merge clone", &clone)),
        (false, None) => (Right::Own, Audit::data("merge clone", &clone)),
    };
    Ok(Rules::needs(right, &clone.namespace)
        .stores_data()
        .metered()
        .audit(audit)
        .call(move |execution| execution.merge(&clone, options, request.step_rows)))
}

pub fn reset(request: v1::ResetRequest) -> Result<Plan, DecodeError> {
    let v1::ResetRequest { collection, moment, step_rows, note, .. } = request;
    reset_range(v1::ResetRangeRequest { collection, moment, step_rows, note, ..Default::default() })
}

pub fn reset_range(request: v1::ResetRangeRequest) -> Result<Plan, DecodeError> {
    let collection = collection_from(request.collection)?;
    let (moment, note) = (moment_from(request.moment)?, note_from(request.note)?);
    let bounds = bounds_from(request.start, request.end)?;
    let audit = match bounds == KeyBounds::default() {
        true => Audit::data("reset collection", &collection),
        false => Audit::data("reset range", shown_range(&collection, &bounds.start, &bounds.end)),
    };
    Ok(Rules::needs(Right::Own, &collection.namespace)
        .stores_data()
        .metered()
        .audit(audit.within(&collection.namespace))
        .call(move |execution| {
            execution.reset(&collection, &moment, bounds, note, request.step_rows)
        }))
}
