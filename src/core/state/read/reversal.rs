//! Works out what the revert of an entry of the commit history has to change.
//!
//! As in git, a revert is a merge: its base is the scope just after the entry, and theirs is the
//! scope just before it. So later changes stay, and later changes of the same records are
//! conflicts. The commit history retains both contents, and also the collections that the entry has
//! dropped.

use crate::kv::View;
use crate::proto::internal::v1::LogRow;
use crate::proto::v1::{LogEntry, log_entry::Kind};
use crate::types::{Code, CollectionName, Failure, Index, MergeRules, OnConflict, Scope};

use super::arrangement::{Decision, Side, Sides, decide};
use super::branch::{Member, dropped_members, is_changed_since, members};
use super::read_view::{ReadView, read_view_at};
use crate::state::error::RequestError;
use crate::state::key::Key;
use crate::state::{catalog, rows, visibility};

/// The revert of one collection.
pub struct Reversal {
    pub decision: Decision,
    /// The contents to compare; None if the revert writes no records in this collection.
    pub contents: Option<Contents>,
}

/// A collection before and after the entry.
pub struct Contents {
    pub before: ReadView,
    pub after: ReadView,
}

/// A collection in whose commit history the entry may be.
pub struct Candidate {
    member: Member,
    dropped_index: Option<Index>,
}

/// The entry in the commit history of one collection.
struct Logged {
    member: Member,
    dropped_index: Option<Index>,
    entry: LogEntry,
    given_name: String,
}

pub fn candidates(view: &dyn View, scope: &Scope) -> Result<Vec<Candidate>, RequestError> {
    let present = members(view, scope, Index::MAX)?
        .into_iter()
        .map(|(member, _)| Candidate { member, dropped_index: None });
    let dropped = dropped_members(view, scope)?
        .into_iter()
        .map(|(member, index)| Candidate { member, dropped_index: Some(index) });
    Ok(present.chain(dropped).collect())
}

/// Returns the revert of each collection. Fails unless the whole entry can be undone, apart from
/// conflicts.
pub fn reversals(
    view: &dyn View,
    scope: &Scope,
    candidates: Vec<Candidate>,
    index: Index,
    rules: &MergeRules,
) -> Result<Vec<Reversal>, RequestError> {
    let mut found = Vec::new();
    let mut siblings = 0;
    for Candidate { member, dropped_index } in candidates {
        let key = Key::Log { collection_id: member.id, index };
        let Some(row) = rows::message::<LogRow>(view, &key)? else { continue };
        let entry = row.entry.unwrap_or_default();
        siblings = row.siblings;
        found.push(Logged { member, dropped_index, entry, given_name: row.given_name });
    }
    if found.is_empty() {
        let message = format!("the log of {scope} has no change at index {index}");
        let hint = "`ratoon log` shows the index of each merge, import and reset";
        return Err(Failure::new(Code::ConditionFailed, message).hint(hint).into());
    }
    let is_incomplete = scope.name.is_none() && found.len() as u64 <= siblings;
    if is_incomplete && rules.on_conflict() != OnConflict::Ours {
        let message =
            format!("index {index} has also changed a collection that {scope} no longer has");
        let hint = "--ours reverts the others; or revert them one by one";
        return Err(Failure::new(Code::MergeConflict, message).hint(hint).into());
    }
    let sides: Vec<Sides> =
        found.iter().map(|logged| logged.sides(view)).collect::<Result<_, _>>()?;
    let decisions = decide(view, &scope.namespace, &sides, rules)?;
    found.iter().zip(decisions).map(|(logged, decision)| logged.reversal(view, decision)).collect()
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
                is_written: entry.changed > 0 || entry.dropped,
            });
        }
        Ok(sides)
    }

    fn reversal(&self, view: &dyn View, mut decision: Decision) -> Result<Reversal, RequestError> {
        let entry = &self.entry;
        if decision.is_addition() && !entry.dropped {
            decision.conflict = Some("was dropped later; restore it first".to_owned());
        }
        let has_written = entry.changed > 0 && !entry.added && !entry.dropped;
        let contents = if has_written && self.dropped_index.is_none() {
            Some(self.contents(view)?)
        } else {
            None
        };
        Ok(Reversal { decision, contents })
    }

    fn contents(&self, view: &dyn View) -> Result<Contents, RequestError> {
        let index = self.entry.index;
        let after = self.content_at(view, index)?;
        if !self.is_atomic(view, &after)? {
            let message = format!(
                "the import at index {index} was written in batches, between the writes of other clients"
            );
            let hint = "`ratoon collection reset` returns to a revision before it";
            return Err(Failure::new(Code::ConditionFailed, message).hint(hint).into());
        }
        Ok(Contents { before: self.content_at(view, index - 1)?, after })
    }

    /// Whether the logged change was atomic. An import in batches is not: it is logged after its
    /// writes, by an entry that writes no record.
    fn is_atomic(&self, view: &dyn View, after: &ReadView) -> Result<bool, RequestError> {
        let index = self.entry.index;
        if self.entry.kind() != Kind::Import {
            return Ok(true);
        }
        if let Some(undo_index) = self.entry.undo_index {
            return Ok(undo_index == index - 1);
        }
        let id = after.top().layer;
        Ok(visibility::next_change(view, id, &catalog::layer(view, id)?, index)? == Some(index))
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
