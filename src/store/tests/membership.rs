//! Membership changes and pins.

use bytes::Bytes;
use ratoon_core::FEATURES;
use ratoon_model::codec::encode_entry;
use ratoon_model::types::ClusterTime;
use ratoon_store::tables::PRIORITIES;
use ratoon_store::{State, read};
use ratoon_testkit::*;

const TWO: NodeId = NodeId(2);

fn with_learner() -> Replica {
    let mut replica = Replica::new();
    replica.enrol("two");
    let outcome = replica.conf_change(Command::add_learner(TWO), members(&[1], &[2]));
    assert_eq!(outcome.reply, Ok(EncodedResponse::default()));
    replica
}

fn set_pin(index: u64, snapshot: Option<(SnapshotId, NodeId)>) -> Command {
    Command::set_pin(TWO, index, snapshot)
}

#[test]
fn adding_a_learner_pins_the_log_from_the_entry_that_adds_it() {
    let mut replica = Replica::new();
    replica.enrol("two");
    replica.clock_ms += 8;
    let outcome = replica.conf_change(Command::add_learner(TWO), members(&[1], &[2]));
    assert!(outcome.pins_changed);
    let pin = Pin {
        receiver: TWO,
        index: outcome.index,
        snapshot: None,
        renewed_at: ClusterTime::from_millis(FOUNDED_MS + 8),
    };
    assert_eq!(replica.state.pins(), std::slice::from_ref(&pin));
    let loaded = State::load(&replica.view(), FEATURES).unwrap();
    assert_eq!(loaded.pins(), [pin]);
    assert_eq!(loaded.conf_state(), &members(&[1], &[2]));
    assert_eq!(read::conf_state(&replica.view()).unwrap(), members(&[1], &[2]));
}

#[test]
fn adding_a_member_again_takes_no_new_pin() {
    let mut replica = with_learner();
    replica.run(Command::release_pin(TWO)).unwrap();
    let outcome = replica.conf_change(Command::add_learner(TWO), members(&[1], &[2]));
    assert_eq!((outcome.reply, outcome.pins_changed), (Ok(EncodedResponse::default()), false));
    assert!(replica.state.pins().is_empty());
}

#[test]
fn a_promoted_node_keeps_its_record_and_its_pin() {
    let mut replica = with_learner();
    let outcome = replica.conf_change(Command::promote_node(TWO), members(&[1, 2], &[]));
    assert_eq!(outcome.reply, Ok(EncodedResponse::default()));
    assert_eq!(replica.state.conf_state(), &members(&[1, 2], &[]));
    assert_eq!(replica.state.nodes().len(), 2);
    assert_eq!(replica.state.pins().len(), 1);
}

#[test]
fn removing_a_node_releases_its_pin_and_records_the_removal() {
    let mut replica = with_learner();
    let outcome = replica.conf_change(Command::remove_node(TWO), members(&[1], &[]));
    assert!(outcome.pins_changed && outcome.nodes_changed);
    assert_eq!(replica.state.nodes().len(), 1);
    assert!(replica.state.pins().is_empty());
    assert_refused(replica.run(set_pin(1, None)), Code::NodeNotFound);
    assert_eq!(read::removed_nodes(&replica.view()).unwrap(), [(TWO, outcome.index)]);
    assert_eq!(read::nodes(&replica.view()).unwrap().len(), 1);
    assert!(read::pins(&replica.view()).unwrap().is_empty());
}

#[test]
fn a_conf_change_without_a_command_is_stored_sorted() {
    let mut replica = Replica::new();
    let conf_state = ConfState {
        voters: vec![3, 1],
        learners: vec![9, 4],
        voters_outgoing: vec![2, 1],
        learners_next: vec![8, 5],
        auto_leave: true,
    };
    replica.apply(Payload::ConfChange { context: Bytes::new(), conf_state }).unwrap();
    let sorted = ConfState {
        voters: vec![1, 3],
        learners: vec![4, 9],
        voters_outgoing: vec![1, 2],
        learners_next: vec![5, 8],
        auto_leave: true,
    };
    assert_eq!(State::load(&replica.view(), FEATURES).unwrap().conf_state(), &sorted);
}

#[test]
fn the_conf_state_is_stored_even_if_the_command_is_invalid() {
    let garbage = Bytes::from_static(b"\xff\xff");
    for context in [encode_entry(ClusterTime::from_millis(FOUNDED_MS), &garbage), garbage] {
        let mut replica = Replica::new();
        let conf_state = members(&[1], &[5]);
        let outcome = replica.apply(Payload::ConfChange { context, conf_state }).unwrap();
        assert_refused(outcome.reply, Code::InvalidArgument);
        assert_eq!(replica.state.conf_state(), &members(&[1], &[5]));
    }
    let mut replica = Replica::new();
    let outcome = replica.conf_change(Command::add_learner(NodeId(5)), members(&[1], &[5]));
    assert_refused(outcome.reply, Code::NodeNotFound);
    assert!(replica.state.conf_state().contains(NodeId(5)));
    let outcome = replica.conf_change(Command::OPEN_SESSION, members(&[1], &[]));
    assert_refused(outcome.reply, Code::InvalidArgument);
}

#[test]
fn membership_commands_outside_of_conf_changes_are_refused() {
    let mut replica = with_learner();
    for command in
        [Command::add_learner(TWO), Command::promote_node(TWO), Command::remove_node(TWO)]
    {
        assert_refused(replica.run(command), Code::InvalidArgument);
    }
    assert_eq!(replica.state.nodes().len(), 2);
}

#[test]
fn a_pin_moves_back_only_for_another_snapshot() {
    let mut replica = with_learner();
    for number in 0..10 {
        replica.clock_ms += number;
        replica.apply(Payload::Empty).unwrap();
    }
    let first = Some((SnapshotId::of(b"first"), NodeId(1)));
    let second = Some((SnapshotId::of(b"second"), NodeId(1)));
    let start = replica.state.pins()[0].index;
    // Each step: the new pin, and the expected index and snapshot.
    let steps = [
        ((start + 3, first), (start + 3, first)),
        ((start + 1, first), (start + 3, first)),
        ((start + 5, first), (start + 5, first)),
        ((start + 6, None), (start + 6, first)),
        ((start + 2, None), (start + 6, first)),
        ((start + 2, second), (start + 2, second)),
    ];
    for ((index, snapshot), expected) in steps {
        replica.clock_ms += 1;
        replica.run(set_pin(index, snapshot)).unwrap();
        let pin = replica.state.pins()[0].clone();
        assert_eq!((pin.index, pin.snapshot), expected);
        assert_eq!(pin.renewed_at, ClusterTime::from_millis(replica.clock_ms));
    }
    assert_eq!(State::load(&replica.view(), FEATURES).unwrap().pins(), replica.state.pins());
}

#[test]
fn pins_ahead_of_the_log_and_of_unknown_nodes_are_refused() {
    let mut replica = with_learner();
    let next = replica.state.applied() + 1;
    assert_refused(replica.run(set_pin(next + 1, None)), Code::InvalidArgument);
    let unknown = Command::set_pin(NodeId(9), 1, None);
    assert_refused(replica.run(unknown), Code::NodeNotFound);
    assert_eq!(replica.state.pins().len(), 1);
}

#[test]
fn releasing_a_pin_twice_is_harmless() {
    let mut replica = with_learner();
    assert_eq!(replica.run(Command::release_pin(TWO)), Ok(EncodedResponse::default()));
    assert_eq!(replica.run(Command::release_pin(TWO)), Ok(EncodedResponse::default()));
    assert!(State::load(&replica.view(), FEATURES).unwrap().pins().is_empty());
    // A member that falls behind later is pinned again.
    replica.run(set_pin(1, None)).unwrap();
    assert_eq!(replica.state.pins()[0].index, 1);
}

#[test]
fn a_priority_is_stored_until_its_node_is_removed() {
    let set = |id, priority| Command::set_priority(NodeId(id), priority);
    let mut replica = Replica::new();
    replica.enrol("two");
    replica.run(set(2, -3)).unwrap();
    assert_eq!(read::nodes(&replica.view()).unwrap(), replica.state.nodes());
    assert_eq!(replica.state.nodes()[1].priority, -3);
    assert_refused(replica.run(set(2, 101)), Code::InvalidArgument);
    assert_refused(replica.run(set(3, 1)), Code::NodeNotFound);
    replica.conf_change(Command::remove_node(TWO), members(&[1], &[]));
    assert!(PRIORITIES.scan().all(&replica.view()).unwrap().is_empty());
}
