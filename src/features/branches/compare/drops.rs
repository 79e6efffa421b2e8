//! Refuses a restore that would succeed without bringing back what its caller has lost.
//!
//! A name can have had several collections. Typically an application creates its dropped collection
//! again at startup, so that the last one to be dropped is empty. And once a dropped collection is
//! removed, only its events show that a restore leaves something out.
//!
//! The node that receives a restore checks this before it proposes the command. A check must not
//! begin to fail because the restore has succeeded: a retry would then miss its cached response.

use std::collections::BTreeMap;

use ratoon_model::kv::View;
use ratoon_model::types::{Code, CollectionId, CollectionName, Failure, Index, Revision, Scope};
use ratoon_store::error::RequestError;
use ratoon_store::read::members::{Known, is_internal, known_members};
use ratoon_store::read::read_view::index_of;
use ratoon_store::tables::EVENTS;
use ratoon_store::{catalog, namesakes};

/// The revisions that a refusal offers.
const CHOICES_MAX: usize = 5;

/// A collection that was dropped after some index, and cannot be restored.
struct Gone {
    name: CollectionName,
    /// Whether the scope already had it at that index.
    existed: bool,
}

/// Fails if a restore from the history would have to guess its revision, or would lack a
/// collection. The command itself reports all other problems.
pub fn require_faithful_restore(
    view: &dyn View,
    scope: &Scope,
    revision: &Revision,
) -> Result<(), RequestError> {
    match revision {
        Revision::Now => require_one_drop(view, scope),
        // The tag selects the collection that has it.
        Revision::Tag(_) if scope.name.is_some() => Ok(()),
        revision => match unless_refused(index_of(view, scope, revision))? {
            Some(index) => require_none_missing(&gone_after(view, scope, index)?),
            None => Ok(()),
        },
    }
}

/// Fails unless "the drop" of a scope can only mean its last one that can be restored.
fn require_one_drop(view: &dyn View, scope: &Scope) -> Result<(), RequestError> {
    if unless_refused(catalog::scope_id(view, scope))?.is_some() {
        return Ok(());
    }

    // The records that each drop has removed, by its index.
    let mut drops = BTreeMap::<Index, u64>::new();
    for known in unless_refused(known_members(view, scope))?.unwrap_or_default() {
        let Known { member, dropped_index: Some(index) } = known else { continue };
        let restorable = catalog::require_restorable(view, member.id, &member.name);
        if let Some(layer) = unless_refused(restorable)? {
            let records = catalog::layer(view, layer)?.published_counts().records;
            *drops.entry(index).or_default() += records;
        }
    }
    let Some((&last, &records)) = drops.last_key_value() else { return Ok(()) };

    let gone = gone_after(view, scope, last - 1)?;
    require_none_missing(&gone)?;
    let problem = if drops.len() > 1 || !gone.is_empty() {
        "has had several drops"
    } else if records == 0 {
        "had no records when it was last dropped"
    } else {
        return Ok(());
    };

    let shown = if scope.name.is_some() { scope.to_string() } else { format!("{scope}/") };
    let mut choices = Vec::new();
    for (index, records) in drops.iter().rev().take(CHOICES_MAX) {
        let plural = if *records == 1 { "" } else { "s" };
        choices.push(format!("{shown}@{} ({records} record{plural})", index - 1));
    }
    let message = format!("{shown} {problem}, so its restore needs a revision");
    let hint =
        format!("restore it as it was before a drop, the last first: {}", choices.join(", "));
    Err(Failure::new(Code::ConditionFailed, message).hint(hint).into())
}

fn require_none_missing(gone: &[Gone]) -> Result<(), RequestError> {
    let Some(Gone { name, .. }) = gone.iter().find(|gone| gone.existed) else { return Ok(()) };
    let message = format!("the {name} of that revision was dropped, and is no longer kept");
    let hint = "use `ratoon restore --from` a backup, or restore the other collections one by one";
    Err(Failure::new(Code::CollectionNotFound, message).hint(hint).into())
}

/// The collections that were dropped from a scope after an index, and cannot be restored.
fn gone_after(view: &dyn View, scope: &Scope, index: Index) -> Result<Vec<Gone>, RequestError> {
    let mut gone = Vec::new();
    let mut was_in_scope = BTreeMap::new();
    let first = (index.saturating_add(1), CollectionId(0));
    for row in EVENTS.scan().starting_at(&first).rows(view) {
        let ((event_index, id), event) = row?;
        let name = match &event.before {
            Some(before) => Some(CollectionName::parse(&before.namespace, &before.name)?),
            None => None,
        };
        let name = name.filter(|name| is_content_of(scope, name));

        // The first event of a collection shows where it was at the index.
        let existed = *was_in_scope.entry(id).or_insert(name.is_some());

        if let (Some(name), None) = (name, event.after)
            && namesakes::reaches(view, view.reader(), &scope.namespace, event_index)?
            && is_gone(view, id, &name)?
        {
            gone.push(Gone { name, existed });
        }
    }
    Ok(gone)
}

fn is_content_of(scope: &Scope, name: &CollectionName) -> bool {
    match scope.collection() {
        Some(collection) => collection == *name,
        None => scope.namespace == name.namespace && !is_internal(name),
    }
}

/// Whether a collection neither exists nor can be restored.
fn is_gone(view: &dyn View, id: CollectionId, name: &CollectionName) -> Result<bool, RequestError> {
    if catalog::descriptor_at(view, id, Index::MAX)?.is_some_and(|newest| !newest.dropped) {
        return Ok(false);
    }
    Ok(unless_refused(catalog::require_restorable(view, id, name))?.is_none())
}

fn unless_refused<T>(result: Result<T, RequestError>) -> Result<Option<T>, RequestError> {
    match result {
        Err(RequestError::Refused(_)) => Ok(None),
        result => result.map(Some),
    }
}
