//! The health rules that read the replicated state. Only a node that is up to date evaluates them.

use ratoon_model::kv::View;
use ratoon_model::types::{ConditionCode as Code, Node};
use ratoon_store::{StateError, read};

use super::{Finding, Observation, advice, node_name};

/// The rules of a feature.
pub trait HealthRules: Sync {
    fn findings(
        &self,
        view: &dyn View,
        observation: &Observation<'_>,
    ) -> Result<Vec<Finding>, StateError>;

    /// The findings that do not depend on the state, which a node reports even if it has none.
    fn findings_of_node(&self, _observation: &Observation<'_>) -> Vec<Finding> {
        Vec::new()
    }

    /// Whether an earlier finding may still be true, although `findings` no longer has it.
    fn is_undecided(
        &self,
        _view: &dyn View,
        _observation: &Observation<'_>,
        _earlier: &Finding,
    ) -> Result<bool, StateError> {
        Ok(false)
    }
}

pub(super) fn findings(
    view: &dyn View,
    observation: &Observation<'_>,
    rules: &[&dyn HealthRules],
) -> Result<Vec<Finding>, StateError> {
    let mut found = outsiders(view)?;
    for rules in rules {
        found.extend(rules.findings(view, observation)?);
    }
    Ok(found)
}

/// Reports the nodes that have enrolled but never connected. Raft knows nothing of these nodes, so
/// no rule about voters sees them.
fn outsiders(view: &dyn View) -> Result<Vec<Finding>, StateError> {
    let members = read::conf_state(view)?;
    let outside = read::nodes(view)?.into_iter().filter(|node| !members.contains(node.id));
    let finding = |Node { id, .. }| {
        let message = format!("node {id} has enrolled, but has not reached the leader since");
        Finding::new(Code::TransferStalled, node_name(id.0), message)
            .advising(advice::NEVER_CONNECTED)
    };
    Ok(outside.map(finding).collect())
}
