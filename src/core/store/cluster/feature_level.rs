//! The feature level of the cluster. For rolling upgrades, what an entry writes depends on the
//! entry, the state and this level, and never on the release that applies it. docs/compatibility.md
//! explains how to add a level.

use ratoon_model::kv::View;
use ratoon_model::types::{Code, Failure, FeatureLevel, NodeId, Release};

use crate::store::error::{RequestError, StateError};
use crate::store::read;
use crate::store::transaction::Transaction;
use crate::store::transaction::audit::{self, Audit};
use crate::store::transaction::hooks::Features;
use crate::store::transaction::state::State;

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
/// This node may have been rolled back since it has confirmed the level. So whoever applies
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

#[cfg(test)]
mod tests {
    use ratoon_model::proto::internal::v1::{RaiseFeatureLevel, RedeemToken};
    use ratoon_model::types::{FIRST_LEVEL, TEST_LEVEL};

    use super::*;
    use crate::FEATURES;
    use crate::store::testing::*;

    fn raise(level: FeatureLevel, confirmed: &[u64]) -> Command {
        RaiseFeatureLevel { level, confirmed: confirmed.to_vec() }.into()
    }

    #[test]
    fn the_level_never_falls() {
        let mut replica = Replica::new();
        replica.run(raise(TEST_LEVEL, &[1])).unwrap();
        replica.run(raise(FIRST_LEVEL, &[1])).unwrap();
        assert_eq!(replica.state.feature_level(), TEST_LEVEL);
    }

    #[test]
    fn a_raised_level_survives_a_restart_and_needs_a_release_that_supports_it() {
        let mut replica = Replica::new();
        replica.run(raise(TEST_LEVEL, &[1])).unwrap();

        let load = |release| load_supported(&replica.view(), &release, FEATURES);
        assert_eq!(load(Release::NEXT).unwrap().feature_level(), TEST_LEVEL);
        assert!(matches!(load(Release::THIS), Err(StateError::Unsupported(_))));
    }

    #[test]
    fn every_enrolled_node_must_have_confirmed_even_if_it_is_no_member_yet() {
        let mut replica = Replica::new();
        replica.enrol("two");
        let refusal = replica.run(raise(TEST_LEVEL, &[1])).unwrap_err();
        assert_eq!(refusal.message, "node 2 has joined while the upgrade was finalized");
    }

    #[test]
    fn the_chain_shows_a_node_that_applies_an_entry_at_another_level() {
        let chain_at = |level| {
            let mut replica = Replica::with_collection();
            replica.state.counters.feature_level = level;
            replica.put("k", "v");
            replica.state.mark()
        };
        assert_eq!(chain_at(FIRST_LEVEL), chain_at(FIRST_LEVEL));
        assert_ne!(chain_at(FIRST_LEVEL), chain_at(TEST_LEVEL));
    }

    #[test]
    fn a_node_that_lacks_the_level_cannot_join_and_leaves_the_token_unused() {
        let mut replica = Replica::new();
        replica.run(Command::create_token([1; 32], 1_000, false, String::new())).unwrap();
        let usual = || Command::redeem_token([1; 32], addresses("two"), join_keys());
        let Command::RedeemToken(redeem) = usual() else { unreachable!() };
        let levels = Some(FeatureLevels { lowest: TEST_LEVEL, highest: TEST_LEVEL });
        let refusal = replica.run(Command::from(RedeemToken { levels, ..redeem })).unwrap_err();
        assert_eq!(refusal.code, Code::Incompatible);
        assert_eq!(node_in(replica.run(usual())), Ok(NodeId(2)));
    }
}
