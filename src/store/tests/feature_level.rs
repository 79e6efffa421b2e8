use std::time::Duration;

use ratoon_core::FEATURES;
use ratoon_model::proto::internal::v1::{RaiseFeatureLevel, RedeemToken};
use ratoon_model::types::{Code, FIRST_LEVEL, FeatureLevel, NodeId, Release, TEST_LEVEL};
use ratoon_store::cluster::feature_level::load_supported;
use ratoon_store::error::StateError;
use ratoon_testkit::*;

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
    replica
        .run(Command::create_token([1; 32], Duration::from_secs(1), false, String::new()))
        .unwrap();
    let usual = || Command::redeem_token([1; 32], addresses("two"), join_keys());
    let Command::RedeemToken(redeem) = usual() else { unreachable!() };
    let levels = Some(FeatureLevels { lowest: TEST_LEVEL, highest: TEST_LEVEL });
    let refusal = replica.run(Command::from(RedeemToken { levels, ..redeem })).unwrap_err();
    assert_eq!(refusal.code, Code::Incompatible);
    assert_eq!(node_in(replica.run(usual())), Ok(NodeId(2)));
}
