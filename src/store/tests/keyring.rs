//! Rotations of the certificate authority, and their races with nodes that join and leave.

use std::time::Duration;

use ratoon_core::FEATURES;
use ratoon_model::types::{JoinKeys, Keyring};
use ratoon_store::State;
use ratoon_store::cluster::tokens;
use ratoon_testkit::*;

fn rotation(replica: &Replica) -> Command {
    let current = Keyring::clone(&replica.state.register().keyring);
    Command::rotate_authority(Keyring { rotations: current.rotations + 1, ..current })
}

fn create_token(replica: &mut Replica) {
    let secret_hash = [1; 32];
    let host = String::new();
    replica.run(Command::create_token(secret_hash, Duration::from_secs(1), false, host)).unwrap();
}

#[test]
fn a_rotation_is_refused_if_another_one_or_a_new_node_came_first() {
    let mut replica = Replica::new();
    let without_two = rotation(&replica);
    replica.enrol("two");
    assert_refused(replica.run(without_two), Code::MembershipBusy);
    let current = rotation(&replica);
    replica.run(current.clone()).unwrap();
    assert_refused(replica.run(current), Code::MembershipBusy);
    replica.write_batch();
    assert_eq!(State::load(&replica.view(), FEATURES).unwrap().register().keyring.rotations, 1);
}

#[test]
fn a_rotation_revokes_the_unused_tokens() {
    let mut replica = Replica::new();
    create_token(&mut replica);
    replica.run(rotation(&replica)).unwrap();
    replica.write_batch();
    assert_eq!(tokens::tokens(&replica.view()).unwrap(), []);
}

#[test]
fn a_join_needs_the_current_secret_and_an_enrolled_sponsor() {
    let mut replica = Replica::new();
    replica.run(rotation(&replica)).unwrap();
    create_token(&mut replica);
    let join = |sponsor, rotations| {
        Command::redeem_token(
            [1; 32],
            addresses("two"),
            JoinKeys { sponsor, rotations, ..JoinKeys::default() },
        )
    };
    assert_refused(replica.run(join(1, 0)), Code::MembershipBusy);
    assert_refused(replica.run(join(7, 1)), Code::MembershipBusy);
    assert_eq!(node_in(replica.run(join(1, 1))), Ok(NodeId(2)));
}
