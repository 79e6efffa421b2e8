//! The health conditions of packs and object stores.

use std::collections::BTreeMap;

use ratoon_jobs::conditions::{Finding, HealthRules, Observation, node_name};
use ratoon_model::kv::View;
use ratoon_model::proto::v1;
use ratoon_model::types::{ConditionCode as Code, NodeId};
use ratoon_store::StateError;

use super::state::storage;
use crate::notes::{PackNotes, StoreHealth};

const NAMED_COLLECTIONS_MAX: usize = 5;

pub struct Rules;

impl HealthRules for Rules {
    fn findings(
        &self,
        view: &dyn View,
        observation: &Observation<'_>,
    ) -> Result<Vec<Finding>, StateError> {
        let corrupt_files = observation.notes.get::<PackNotes>().corrupt_files.lock().clone();
        Ok(packs(&storage(view)?, NodeId(observation.status.id), corrupt_files.as_ref()))
    }

    fn findings_of_node(&self, observation: &Observation<'_>) -> Vec<Finding> {
        let node = node_name(observation.status.id);
        let finding = |store: &StoreHealth| {
            let failure = store.failure()?;
            let message = format!("{node} cannot use an object store: {}", failure.message);
            Some(Finding::new(Code::StoreUnreachable, &store.url, message).advising(&failure.hint))
        };
        observation.notes.get::<PackNotes>().stores.lock().values().filter_map(finding).collect()
    }

    fn is_undecided(
        &self,
        view: &dyn View,
        observation: &Observation<'_>,
        earlier: &Finding,
    ) -> Result<bool, StateError> {
        // Packs without an intact copy are not reported as missing.
        Ok(earlier.code == Code::PacksMissing
            && storage(view)?.lacking(NodeId(observation.status.id)) > 0)
    }
}

fn packs(
    storage: &v1::FileStorage,
    own: NodeId,
    corrupt_files: Option<&BTreeMap<String, u64>>,
) -> Vec<Finding> {
    let mut found = Vec::new();
    if let count @ 1.. = storage.corrupt_packs {
        let files = corrupt_files.map(affected).unwrap_or_default();
        let message =
            format!("{count} packs have no intact copy, and backups may lack them{files}");
        found.push(Finding::new(Code::PacksCorrupt, "", message));
    }
    if let lacking @ 1.. = storage.lacking(own).saturating_sub(storage.corrupt_packs) {
        let message = format!("node {own} lacks {lacking} of {} packs of files", storage.packs);
        let held = storage.held_packs.get(&own.0).copied().unwrap_or(0);
        found.push(
            Finding::new(Code::PacksMissing, node_name(own.0), message).unless_changing(held),
        );
    }
    found
}

fn affected(files_by_collection: &BTreeMap<String, u64>) -> String {
    let named = files_by_collection.iter().take(NAMED_COLLECTIONS_MAX);
    let named: Vec<_> =
        named.map(|(collection, count)| format!("{count} in {collection}")).collect();
    match files_by_collection.len() {
        0 => "; no current file is affected".to_owned(),
        1..=NAMED_COLLECTIONS_MAX => format!("; affected files: {}", named.join(", ")),
        _ => format!("; affected files: {}, and more", named.join(", ")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pack_that_no_node_has_is_one_problem() {
        let storage = v1::FileStorage {
            packs: 2,
            corrupt_packs: 1,
            held_packs: [(1, 1)].into(),
            ..Default::default()
        };
        let codes = |node| {
            packs(&storage, NodeId(node), None)
                .into_iter()
                .map(|finding| finding.code)
                .collect::<Vec<_>>()
        };
        assert_eq!(codes(1), [Code::PacksCorrupt]);
        assert_eq!(codes(2), [Code::PacksCorrupt, Code::PacksMissing]);
    }
}
