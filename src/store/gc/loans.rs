//! The old versions that only clones in other namespaces keep are *lent* to these namespaces: they
//! count for their quotas, and not for that of the source.
//!
//! A clone needs only `read` on its source. If the source paid, a reader could stop its writers with
//! clones that cost the reader nothing. A namespace that is over its quota gets no further clones of
//! others, which bounds what it can keep.
//!
//! Only a pass of garbage collection knows why it keeps a version, so each pass counts the loans of
//! its layer anew, and replaces them when it ends. Until then, what the pass deletes may have been
//! lent, so it is taken from the credit first. Nobody is ever charged too little.

use ratoon_model::kv::View;
use ratoon_model::types::{Index, LayerId, Name};

use super::do_tags_count;
use super::rules::{GcDecision, KeyVersions, Version};
use crate::catalog::{self, is_restorable};
use crate::error::StateError;
use crate::key::RetainedBy;
use crate::sizes::{type_charge, with_overhead};
use crate::stored::{Commit, Layer, Loans};
use crate::tables::{LOANS, RETENTIONS};
use crate::transaction::Transaction;

/// The retention references of a layer, sorted by index.
#[derive(Default)]
pub(crate) struct Keepers {
    /// Those that its own namespace would have without the others.
    pub own: Vec<Commit>,
    /// Those of other namespaces.
    pub foreign: Vec<(Index, Name)>,
}

impl Keepers {
    pub fn of(view: &dyn View, id: LayerId, layer: &Layer) -> Result<Keepers, StateError> {
        let own_namespace = catalog::owner(view, layer.collection_id)?.map(|name| name.namespace);
        let has_ended = is_abandoned(view, id, layer)?;

        let mut keepers = Keepers::default();
        for row in RETENTIONS.of(&id).rows(view) {
            let ((index, owner), retention) = row?;
            let (collection_id, is_wanted) = match owner {
                RetainedBy::Layer(id) => {
                    let clone = catalog::layer(view, id)?;
                    (clone.collection_id, !is_abandoned(view, id, &clone)?)
                }
                RetainedBy::MergeBase(clone) => (clone, !has_ended),
                RetainedBy::Tag { .. } | RetainedBy::Log(_) => (layer.collection_id, !has_ended),
                RetainedBy::Merge(_) => (layer.collection_id, true),
            };
            match catalog::owner(view, collection_id)?.map(|name| name.namespace) {
                Some(other) if Some(&other) != own_namespace.as_ref() => {
                    keepers.foreign.push((index, other));
                }
                _ if is_wanted => keepers.own.push(Commit { index, time: retention.time }),
                _ => {}
            }
        }
        Ok(keepers)
    }

    /// Counts the versions that a step keeps, but would delete if there were only the own references.
    pub fn count(
        &self,
        loans: &mut Loans,
        keys: &[KeyVersions],
        decisions: &[Vec<GcDecision>],
        own_decisions: &[Vec<GcDecision>],
    ) {
        let versions = keys.iter().flat_map(|key| &key.versions);
        let decisions = decisions.iter().flatten().zip(own_decisions.iter().flatten());
        for (version, (decision, own_decision)) in versions.zip(decisions) {
            if *decision == GcDecision::Delete || *own_decision != GcDecision::Delete {
                continue;
            }
            // The oldest clone that sees it pays. No clone sees a tombstone that hides such a version.
            let first = self.foreign.partition_point(|(index, _)| *index < version.index);
            if let Some((_, namespace)) = self.foreign.get(first).or(self.foreign.last()) {
                let debt = loans.counted.entry(namespace.to_string()).or_default();
                *debt = debt.saturating_add(cost(version));
            }
        }
    }
}

/// Stores the loans after a step that has freed this many bytes.
pub(super) fn put_loans(
    tx: &mut Transaction<'_>,
    id: LayerId,
    mut loans: Loans,
    freed_bytes: u64,
    has_ended: bool,
) -> Result<(), StateError> {
    loans.credit_bytes = loans.credit_bytes.saturating_sub(freed_bytes);
    if has_ended {
        loans.debts = std::mem::take(&mut loans.counted);
        loans.credit_bytes = loans.debts.values().copied().fold(0, u64::saturating_add);
    }

    if LOANS.get(tx, &id)?.unwrap_or_default() == loans {
        return Ok(());
    }
    if loans == Loans::default() {
        LOANS.delete(tx, &id);
    } else {
        LOANS.put(tx, &id, &loans);
    }
    Ok(())
}

/// Whether a layer exists only for its clones.
fn is_abandoned(view: &dyn View, id: LayerId, layer: &Layer) -> Result<bool, StateError> {
    Ok(!is_restorable(view, id, layer)? && !do_tags_count(view, id, layer)?)
}

fn cost(version: &Version) -> u64 {
    let own_bytes = with_overhead(version.bytes, 1) + type_charge(version.type_bytes);
    version.chunks.iter().map(|chunk| chunk.size).fold(own_bytes, u64::saturating_add)
}
