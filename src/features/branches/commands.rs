//! Commands on merges, restores and loads. `changes.proto` explains their fields.

use std::time::Duration;

use ratoon_model::limits::LOAD_IDLE_MAX;
use ratoon_model::proto::internal::v1::AdvanceMerge;
use ratoon_model::proto::v1::cancel_merge_request::Which;
use ratoon_model::proto::{
    bounds_from, collection_from, invalid, loaded_from, namespace_from, note_from, revision_from,
    rules_from, v1,
};
use ratoon_model::types::{
    CollectionName, KeyBounds, MergeOptions, Permission, Scope, validate_content_type,
};
use ratoon_store::transaction::audit::{Audit, shown_range};
use ratoon_store::transaction::plan::{Planned, Rules};

use super::compare::branch::Direction;
use super::compare::restore::Restore;
use super::merge::{self, cancel, load, steps, undo};

pub fn begin_load(request: v1::BeginLoadRequest) -> Planned<v1::BeginLoadResponse> {
    let collection = collection_from(request.collection)?;
    let note = note_from(request.note)?;
    let v1::BeginLoadRequest { idle_ms, step_rows, replace, .. } = request;
    let idle = Duration::from_millis(idle_ms);
    if idle.is_zero() || idle > LOAD_IDLE_MAX {
        return Err(
            invalid(format!("idle_ms must be from 1 to {}", LOAD_IDLE_MAX.as_millis())).into()
        );
    }
    if let Some(replacement) = &replace {
        replacement.validate()?;
    }
    Ok(Rules::needs(Permission::Write, &collection.namespace)
        .stores_data()
        .metered()
        .audit(Audit::data("begin load", &collection))
        .call(move |tx| {
            load::begin_load(tx, &collection, note, replace, idle, step_rows)?;
            Ok(v1::BeginLoadResponse { index: tx.index() })
        }))
}

pub fn load(request: v1::LoadRequest) -> Planned<v1::LoadResponse> {
    let namespace = namespace_from(&request.namespace)?;
    let began_index = request.began_index;
    let content_type = request.content_type.clone();
    let run = loaded_from(request)?;
    validate_content_type(&content_type)?;
    Ok(Rules::needs(Permission::Write, &namespace).stores_data_if(!run.is_empty()).metered().call(
        move |tx| {
            load::load(tx, &namespace, began_index, &run, &content_type)?;
            Ok(v1::LoadResponse { index: tx.index() })
        },
    ))
}

pub fn end_load(request: v1::EndLoadRequest) -> Planned<v1::EndLoadResponse> {
    let v1::EndLoadRequest { namespace, began_index, records, cancel, session: _ } = request;
    let namespace = namespace_from(&namespace)?;
    Ok(Rules::needs(Permission::Write, &namespace).call(move |tx| {
        if cancel {
            load::cancel_load(tx, &namespace, began_index)?;
        } else {
            load::publish_load(tx, &namespace, began_index, records)?;
        }
        Ok(v1::EndLoadResponse { index: tx.index() })
    }))
}

/// Plans the cancellation of a merge. The effect checks the permission to cancel another client's
/// merge.
pub fn cancel_merge(request: v1::CancelMergeRequest) -> Planned<v1::CancelMergeResponse> {
    let namespace = namespace_from(&request.namespace)?;
    let which = request.which.ok_or_else(|| invalid("name an index or a target"))?;
    let subject = match &which {
        Which::BeganIndex(index) => format!("{namespace}@{index}"),
        Which::Target(name) => CollectionName::parse(namespace.as_str(), name)?.to_string(),
    };
    Ok(Rules::needs(Permission::Write, &namespace)
        .despite_protection()
        .metered()
        .audit(Audit::data("cancel merge", subject))
        .call(move |tx| {
            let cancelled = cancel::cancel_merge(tx, &namespace, &which)?;
            Ok(v1::CancelMergeResponse { cancelled, index: tx.index() })
        }))
}

/// Plans a merge or an update. The effect checks the client's permission in the source.
pub fn merge(request: v1::MergeRequest) -> Planned<v1::MergeResponse> {
    let clone: Scope = request.clone.parse()?;
    let if_unchanged_since =
        request.if_unchanged_since.map(|revision| revision_from(Some(revision)));
    let options = MergeOptions {
        revision: revision_from(request.revision)?,
        update: request.update,
        rules: rules_from(request.rules)?,
        target: (!request.target.is_empty()).then(|| request.target.parse()).transpose()?,
        if_unchanged_since: if_unchanged_since.transpose()?,
        note: note_from(request.note)?,
    };
    Direction::of(options.update, &options.revision)?;
    let audit = if options.update {
        Audit::data("update clone", &clone).within(clone.clone())
    } else {
        Audit::data("merge clone", &clone)
    };
    Ok(Rules::needs(Permission::Own, &clone.namespace)
        .despite_protection()
        .stores_data()
        .metered()
        .audit(audit)
        .call(move |tx| merge::merge(tx, &clone, options, request.step_rows)))
}

pub fn revert(request: v1::RevertRequest) -> Planned<v1::MergeResponse> {
    let scope: Scope = request.scope.parse()?;
    let rules = rules_from(request.rules)?;
    let note = note_from(request.note)?;
    let v1::RevertRequest { index, step_rows, .. } = request;
    Ok(Rules::needs(Permission::Own, &scope.namespace)
        .despite_protection()
        .stores_data()
        .metered()
        .audit(Audit::data("revert", format!("{scope}@{index}")).within(&scope.namespace))
        .call(move |tx| undo::revert(tx, &scope, index, rules, note, step_rows)))
}

pub fn restore(request: v1::RestoreRequest) -> Planned<v1::MergeResponse> {
    let v1::RestoreRequest { scope, revision, start, end, source, note, .. } = request;
    let v1::RestoreRequest { backup_index, step_rows, .. } = request;
    let source = (!source.is_empty()).then(|| source.parse()).transpose()?;
    let bounds = bounds_from(start, end)?;
    let restore = Restore::new(scope.parse()?, revision_from(revision)?, source, bounds)?;
    let note = note_from(note)?;

    let Restore { scope, source, bounds, .. } = &restore;
    let mut object = scope.to_string();
    if *bounds != KeyBounds::default() {
        object += &format!(" {}", shown_range(&bounds.start, &bounds.end));
    }
    let mut rules = Rules::needs(Permission::Own, &scope.namespace);
    if let Some(source) = source {
        rules = rules.and_needs(Permission::Own, &source.namespace);
    }
    Ok(rules
        .stores_data()
        .metered()
        .audit(Audit::data("restore", object).within(&scope.namespace))
        .call(move |tx| undo::restore(tx, restore, backup_index, note, step_rows)))
}

pub fn advance_merge(step: AdvanceMerge) -> Planned<()> {
    Ok(Rules::admin()
        .stores_data_if(!step.is_disk_full)
        .overdraws_quota()
        .call(move |tx| Ok(steps::advance_merge(tx, &step)?)))
}
