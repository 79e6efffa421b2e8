//! Works out what the revert of an entry of the log has to change.
//!
//! As in git, a revert is a merge: its base is the scope just after the entry, and theirs is the
//! scope just before it. So later changes stay, and later changes of the same records are
//! conflicts. Entries belong to collections and not to their names, so a revert never touches a
//! collection that has taken over a name since.

use std::cmp::Reverse;

use ratoon_model::kv::View;
use ratoon_model::proto::internal::v1::LogRow;
use ratoon_model::proto::v1::LogEntry;
use ratoon_model::proto::v1::log_entry::Kind;
use ratoon_model::types::{Code, CollectionName, Failure, Index, MergeRules, OnConflict, Scope};
use ratoon_store::catalog;
use ratoon_store::error::RequestError;
use ratoon_store::read::members::{Known, Member, known_members};
use ratoon_store::read::read_view::{ReadView, read_view_at};
use ratoon_store::tables::LOG;

use super::arrangement::{Decision, Side, Sides, decide};
use super::branch::is_changed_since;

/// What a revert or a restore does to one collection.
pub struct Reversal {
    pub decision: Decision,
    /// The contents to compare; None if it writes no records in this collection.
    pub contents: Option<Contents>,
}

pub struct Contents {
    /// The content to return to.
    pub theirs: ReadView,
    /// The content just after the entry that is reverted. A restore has none.
    pub base: Option<ReadView>,
}

/// The entry in the log of one collection.
struct Logged {
    member: Member,
    dropped_index: Option<Index>,
    entry: LogEntry,
    given_name: String,
    siblings: u64,
}

/// Returns the revert of each collection. Fails unless the whole entry can be undone, apart from
/// conflicts.
pub fn reversals(
    view: &dyn View,
    scope: &Scope,
    index: Index,
    rules: &MergeRules,
) -> Result<Vec<Reversal>, RequestError> {
    let found = entries_at(view, scope, index)?;
    let Some(Logged { siblings, .. }) = found.first() else {
        let message = format!("the log of {scope} has no change at index {index}");
        let name = scope.name.as_ref().map_or("NAME", |name| name.as_str());
        let hint = format!(
            "to undo the write of one key, run `ratoon restore {}/{name}@{} KEY`; `ratoon log` \
             without a key shows what can be reverted",
            scope.namespace,
            index.saturating_sub(1)
        );
        return Err(Failure::new(Code::ConditionFailed, message).hint(hint).into());
    };
    let is_incomplete = scope.name.is_none() && found.len() as u64 <= *siblings;
    if is_incomplete && rules.on_conflict() != OnConflict::Ours {
        let message =
            format!("index {index} has also changed a collection that {scope} no longer has");
        let hint = "--ours reverts the others; or revert them one by one";
        return Err(Failure::new(Code::MergeConflict, message).hint(hint).into());
    }

    let sides: Vec<Sides> =
        found.iter().map(|logged| logged.sides(view)).collect::<Result<_, _>>()?;
    let decisions = decide(view, &scope.namespace, &sides, rules, index)?;
    found.iter().zip(decisions).map(|(logged, decision)| logged.reversal(view, decision)).collect()
}

/// The entries with an index in the collections of a scope. The name of a collection also stands for
/// one that had this name at the index.
fn entries_at(view: &dyn View, scope: &Scope, index: Index) -> Result<Vec<Logged>, RequestError> {
    let name = scope.collection();
    let mut found = Vec::new();
    for known in known_members(view, &(&scope.namespace).into())? {
        let key = (known.member.id, Reverse(index));
        let Some(row) = LOG.get(view, &key)? else { continue };
        let is_in_scope = name.as_ref().is_none_or(|name| *name == known.member.name)
            || known.name_at(view, index)? == name;
        if is_in_scope {
            let Known { member, dropped_index } = known;
            let LogRow { entry, given_name, siblings, .. } = row;
            let entry = entry.unwrap_or_default();
            found.push(Logged { member, dropped_index, entry, given_name, siblings });
        }
    }
    Ok(found)
}

impl Logged {
    fn sides(&self, view: &dyn View) -> Result<Sides, RequestError> {
        let Logged { member, entry, given_name, .. } = self;
        let mut sides = Sides { base: None, ours: None, theirs: None };
        // A collection that was restored and dropped again no longer has the content that the entry dropped.
        let is_dropped_later = self.dropped_index.is_some_and(|index| index > entry.index);
        if !entry.dropped || is_dropped_later {
            let name = if given_name.is_empty() { member.name.name.as_str() } else { given_name };
            sides.base = Some(name.to_owned());
        }
        if self.dropped_index.is_none() {
            let is_written = is_changed_since(view, member.id, entry.index)?;
            sides.ours = Some(Side { member: member.clone(), is_written });
        }
        if !entry.added {
            let name = entry.renamed_from.as_deref().unwrap_or(member.name.name.as_str());
            let name = CollectionName::parse(member.name.namespace.as_str(), name)?;
            sides.theirs = Some(Side {
                member: Member { name, id: member.id },
                is_written: self.has_written() || entry.dropped,
            });
        }
        Ok(sides)
    }

    /// A range deletion does not count its records.
    fn has_written(&self) -> bool {
        self.entry.changed > 0 || self.entry.kind() == Kind::Delete
    }

    fn reversal(&self, view: &dyn View, mut decision: Decision) -> Result<Reversal, RequestError> {
        let Logged { member, entry, .. } = self;
        let index = entry.index;
        if let Some(dropped_index) = self.dropped_index {
            let is_blocked =
                decision.conflict.is_some() || (decision.is_addition() && !entry.dropped);
            if dropped_index > index && is_blocked {
                let drop = format!("{}@{dropped_index}", member.name);
                let reason = match catalog::require_restorable(view, member.id, &member.name) {
                    Ok(_) => format!("was dropped later; first run `ratoon revert {drop}`"),
                    Err(RequestError::Refused(_)) => "is gone, and only a backup has it".to_owned(),
                    Err(error) => return Err(error),
                };
                decision.conflict = Some(reason);
            } else if decision.is_addition() {
                catalog::require_restorable(view, member.id, &member.name)?;
            }
            return Ok(Reversal { decision, contents: None });
        }

        let mut contents = None;
        if self.has_written() && !entry.added && !entry.dropped {
            let base = Some(self.content_at(view, index)?);
            contents = Some(Contents { theirs: self.content_at(view, index - 1)?, base });
        }
        Ok(Reversal { decision, contents })
    }

    fn content_at(&self, view: &dyn View, index: Index) -> Result<ReadView, RequestError> {
        match read_view_at(view, &self.member.name, self.member.id, index) {
            Err(RequestError::Refused(failure)) if failure.code == Code::BelowGcHorizon => {
                Err(failure
                    .hint("`ratoon log` shows until when each change can be reverted")
                    .into())
            }
            other => other,
        }
    }
}
