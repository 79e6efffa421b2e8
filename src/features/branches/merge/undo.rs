//! Begins a restore or a revert. `compare/restore.rs` and `compare/reversal.rs` find their sides, and from
//! then on each is a merge like any other.

use ratoon_model::proto::invalid;
use ratoon_model::proto::v1::log_entry::Kind;
use ratoon_model::proto::v1::{self, LogEntry};
use ratoon_model::types::{CollectionName, Index, KeyBounds, MergeRules, Note, Revision, Scope};
use ratoon_store::error::RequestError;
use ratoon_store::history::log;
use ratoon_store::read::read_view::ReadView;
use ratoon_store::transaction::Transaction;
use ratoon_store::transaction::hooks::{self, Event};
use ratoon_store::{collections, namesakes};

use super::messages::{Merge, MergePart};
use super::{ROW_COST_BYTES, begin_merge, new_merge, retain_side, writable_layer};
use crate::compare::arrangement::Decision;
use crate::compare::restore::Restore;
use crate::compare::reversal::{Contents, Reversal, reversals};

/// For `backup_index`, see `RestoreRequest`.
pub fn restore(
    tx: &mut Transaction<'_>,
    restore: Restore,
    backup_index: Index,
    note: Note,
    step_rows: u32,
) -> Result<v1::MergeResponse, RequestError> {
    if let Revision::Index(index) = restore.revision
        && index >= tx.index()
    {
        return Err(invalid(format!("the cluster has not reached index {index}")).into());
    }
    let restore = Restore { revision: tx.earlier(&restore.revision)?, ..restore };
    let (from_index, reversals) = restore.reversals(tx)?;

    let Restore { scope, source, bounds: KeyBounds { start, end }, .. } = restore;
    let content_index = if source.is_some() { backup_index } else { from_index };
    let entry = log::log_entry(tx, Kind::Restore, note);
    let merge = Merge {
        start_key: start,
        end_key: end,
        step_rows,
        may_overdraw: source.is_none(),
        ..new_merge(tx, &scope.namespace, &scope, from_index, entry)
    };
    begin_reversals(tx, merge, &scope, content_index, reversals)
}

/// Undoes the entry at `index` in the log of a scope.
pub fn revert(
    tx: &mut Transaction<'_>,
    scope: &Scope,
    index: Index,
    rules: MergeRules,
    note: Note,
    step_rows: u32,
) -> Result<v1::MergeResponse, RequestError> {
    let reversals = reversals(tx, scope, index, &rules)?;

    let entry = LogEntry { reverted_index: Some(index), ..log::log_entry(tx, Kind::Revert, note) };
    let merge = Merge {
        rules: Some(rules),
        step_rows,
        may_overdraw: true,
        ..new_merge(tx, &scope.namespace, scope, index - 1, entry)
    };
    begin_reversals(tx, merge, scope, index - 1, reversals)
}

/// Creates the namespace of a scope if it was dropped. `index` is that of the content that returns.
fn revive_namespace(
    tx: &mut Transaction<'_>,
    scope: &Scope,
    index: Index,
) -> Result<(), RequestError> {
    if namesakes::created_index(tx, &scope.namespace)?.is_some() {
        return Ok(());
    }
    let reaches = namesakes::client_reaches(tx, &scope.namespace, index)?;
    collections::create_namespace(tx, &scope.namespace)?;
    if reaches {
        hooks::announce(tx, Event::NamespaceRestored(&scope.namespace, index))?;
    }
    Ok(())
}

fn begin_reversals(
    tx: &mut Transaction<'_>,
    mut merge: Merge,
    scope: &Scope,
    content_index: Index,
    reversals: Vec<Reversal>,
) -> Result<v1::MergeResponse, RequestError> {
    tx.count_metadata((reversals.len() * ROW_COST_BYTES) as u64);
    revive_namespace(tx, scope, content_index)?;

    for Reversal { decision, contents } in reversals {
        decision.require_resolved()?;
        merge.count(decision.choice);
        merge.rearrangements.extend(decision.rearrangement(&scope.namespace));
        if let Some(contents) = contents {
            merge.parts.extend(part_of_reversal(tx, decision, contents)?);
        }
    }
    begin_merge(tx, merge)
}

/// The part that writes the records of one collection. If that is dropped, the part is staged in
/// its last layer, so that it returns with the right content.
fn part_of_reversal(
    tx: &mut Transaction<'_>,
    decision: Decision,
    Contents { theirs, base }: Contents,
) -> Result<Option<MergePart>, RequestError> {
    let (target, layer): (&CollectionName, _) = match (&decision.ours, &decision.theirs) {
        (Some(ours), _) => (&ours.name, writable_layer(tx, &ours.name)?),
        (None, Some(dropped)) => {
            (&dropped.name, collections::restorable_layer(tx, dropped.id, &dropped.name)?)
        }
        (None, None) => return Ok(None),
    };
    for side in [&theirs].into_iter().chain(&base) {
        retain_side(tx, side)?;
    }

    let part = MergePart::new(target, layer, target, &theirs);
    Ok(Some(MergePart { base: base.as_ref().map(ReadView::top), ..part }))
}
