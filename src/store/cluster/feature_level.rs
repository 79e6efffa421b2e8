//! The feature level of the cluster. For rolling upgrades, what an entry writes depends on the
//! entry, the state and this level, and never on the release that applies it. docs/compatibility.md
//! explains how to add a level.

use ratoon_model::kv::View;
use ratoon_model::types::{Code, Failure, FeatureLevel, NodeId, Release};

use crate::error::{RequestError, StateError};
use crate::read;
use crate::transaction::Transaction;
use crate::transaction::audit::{self, Audit};
use crate::transaction::hooks::Features;
use crate::transaction::state::State;

/// Fails unless `release` can run a state at this level.
pub fn require_supported(release: &Release, level: FeatureLevel) -> Result<(), StateError> {
    release.require("the cluster", level).map_err(StateError::Unsupported)
}

/// `State::load`, by a node of this release.
pub fn load_supported(
    view: &dyn View,
    release: &Release,
    features: &'static Features,
) -> Result<State, StateError> {
    // The level comes first, because the other rows of a higher level may be unreadable.
    require_supported(release, read::feature_level(view)?)?;
    State::load(view, features)
}

/// Raises the feature level. `confirmed` are the nodes that have said that they support the
/// level. The reply is `Started` if the level has changed.
///
/// This node may have been downgraded since it confirmed the level. So whoever applies
/// entries must call `require_supported` before it stores their writes.
pub fn raise_feature_level(
    tx: &mut Transaction<'_>,
    level: FeatureLevel,
    confirmed: &[u64],
) -> Result<(), RequestError> {
    if level <= tx.state.feature_level() {
        return Ok(());
    }
    let is_unconfirmed = |node: &&NodeId| !confirmed.contains(&node.0);
    if let Some(node) = tx.state.nodes.keys().find(is_unconfirmed) {
        let message = format!("node {node} has joined while the upgrade was finalized");
        return Err(Failure::new(Code::MembershipBusy, message).hint("try again").into());
    }
    tx.state.counters.feature_level = level;
    tx.starts_work = true;
    Ok(audit::audit(tx, Audit::access("finalize upgrade", format!("feature level {level}")))?)
}
