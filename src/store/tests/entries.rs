//! Applying entries: order, time, corruption, and the genesis state.

use bytes::Bytes;
use ratoon_core::FEATURES;
use ratoon_model::codec::{encode_entry, encode_request};
use ratoon_model::kv::{Family, View};
use ratoon_model::limits::REQUEST_BYTES_MAX;
use ratoon_model::storage::StateStorage;
use ratoon_model::storage::memory::MemoryState;
use ratoon_model::types::{ClusterTime, UnixTime};
use ratoon_store::error::StateError;
use ratoon_store::stored::{self, Applied};
use ratoon_store::{State, read};
use ratoon_testkit::*;

#[test]
fn a_new_cluster_has_one_voter_and_one_namespace_at_index_1() {
    let replica = Replica::new();
    assert_eq!((replica.state.applied(), replica.state.applied_term()), (1, Term(1)));
    assert_eq!(replica.state.conf_state(), &members(&[1], &[]));
    assert_eq!(replica.state.cluster(), ClusterId([7; 16]));
    assert_eq!(replica.state.time(), CommitTime::new(UnixTime::from_millis(FOUNDED_MS)));
    assert_eq!(replica.state.nodes()[0].addresses, addresses("one"));
    assert!(replica.state.pins().is_empty());
    let namespaces = read::list_namespaces(&replica.view()).unwrap();
    assert_eq!(namespaces[0].name, "default");
    assert_eq!(replica.state.register().keyring.last_node, 1);
    let row = replica.view().get(Family::Meta, Applied::KEY).unwrap().unwrap();
    let Applied { index, term, .. } = stored::decode(&row).unwrap();
    assert_eq!((index, term), (1, Term(1)));
}

#[test]
fn an_empty_store_has_no_state() {
    let error = State::load(&MemoryState::new().latest(), FEATURES).unwrap_err();
    assert_eq!(error, StateError::Missing);
}

#[test]
fn an_entry_out_of_order_halts_the_node() {
    let mut replica = Replica::new();
    for (index, term) in [(1, 1), (3, 1), (2, 0)] {
        let committed = Committed { index, term: Term(term), payload: Payload::Empty };
        let result = replica.state.apply(&replica.view(), &mut replica.batch, &committed);
        assert!(matches!(result, Err(StateError::OutOfOrder { .. })), "{index} {term}");
        assert!(replica.batch.is_empty());
    }
}

#[test]
fn every_kind_of_entry_moves_the_applied_index() {
    let mut replica = Replica::new();
    replica.apply(Payload::Empty).unwrap();
    replica
        .apply(Payload::Command(encode_entry(ClusterTime::from_millis(FOUNDED_MS + 5), &[])))
        .unwrap();
    let conf_state = members(&[1], &[]);
    replica.apply(Payload::ConfChange { context: Bytes::new(), conf_state }).unwrap();
    assert_eq!(read::applied(&replica.view()).unwrap(), 4);
    assert_eq!(State::load(&replica.view(), FEATURES).unwrap().applied_term(), Term(2));
}

#[test]
fn commit_time_never_decreases() {
    let mut replica = Replica::new();
    for (clock, expected) in [(50, 50), (20, 50), (50, 50), (60, 60)] {
        let entry = encode_entry(ClusterTime::from_millis(FOUNDED_MS + clock), &[]);
        replica.apply(Payload::Command(entry)).unwrap();
        assert_eq!(
            replica.state.time(),
            CommitTime::new(UnixTime::from_millis(FOUNDED_MS + expected))
        );
    }
}

#[test]
fn the_times_family_contains_the_last_index_of_each_millisecond() {
    let mut replica = Replica::new();
    for clock in [0, 7, 7, 9] {
        replica
            .apply(Payload::Command(encode_entry(
                ClusterTime::from_millis(FOUNDED_MS + clock),
                &[],
            )))
            .unwrap();
    }
    replica.apply(Payload::Empty).unwrap();
    let rows: Vec<_> = replica.rows(Family::Times).into_iter().collect();
    let row = |ms: u64, index: u8| {
        ((FOUNDED_MS + ms).to_be_bytes().to_vec(), Bytes::from(vec![1, index, 0, 0, 0]))
    };
    assert_eq!(rows, [row(0, 2), row(7, 4), row(9, 6)]);
}

#[test]
fn malformed_entries_are_refused_equally_by_every_replica() {
    let mut replica = Replica::new();
    let mut garbled =
        Vec::from(encode_entry(ClusterTime::from_millis(FOUNDED_MS), b"\xff\xff\xff"));
    for entry in [garbled.clone(), garbled.split_off(garbled.len() - 3)] {
        let outcome = replica.apply(Payload::Command(entry.into())).unwrap();
        assert_refused(outcome.reply, Code::InvalidArgument);
    }
    assert_eq!(replica.state.applied(), 3);
}

#[test]
fn a_command_of_a_newer_release_halts_the_node() {
    let mut replica = Replica::new();
    // Field 99 of Request, an unknown command.
    let entry = encode_entry(ClusterTime::from_millis(FOUNDED_MS), &[0x9a, 0x06, 0x00]);
    let error = replica.apply(Payload::Command(entry)).unwrap_err();
    assert!(matches!(error, StateError::TooOld { .. }));
    // Field 15 of `Write` in place of `check`, an unknown action.
    let check = vec![write("k", Condition::Always, Action::Check)];
    let request = Request::from(Command::write(WriteBatch { writes: check }));
    let mut bytes = encode_request(&request).to_vec();
    let position = bytes.windows(2).rposition(|field| field == [0x32, 0]).unwrap();
    bytes[position] = 0x7a;
    let mut replica = Replica::new();
    let entry = encode_entry(ClusterTime::from_millis(FOUNDED_MS), &bytes);
    let error = replica.apply(Payload::Command(entry)).unwrap_err();
    assert!(matches!(error, StateError::TooOld { .. }));
}

#[test]
fn an_invalid_request_is_refused_by_the_decoder_and_by_apply() {
    // CreateNamespace with the name NO.
    let bytes = Bytes::from_static(b"\x12\x04\x0a\x02NO");
    assert_refused(FEATURES.plan_request(bytes.clone()), Code::InvalidName);
    let mut replica = Replica::new();
    let outcome = replica
        .apply(Payload::Command(encode_entry(ClusterTime::from_millis(FOUNDED_MS), &bytes)))
        .unwrap();
    assert_refused(outcome.reply, Code::InvalidName);
    let long = Bytes::from(vec![0; REQUEST_BYTES_MAX + 1]);
    assert_refused(FEATURES.plan_request(long), Code::BatchTooLarge);
}

#[test]
fn compute_digest_changes_nothing_but_the_index() {
    let mut replica = Replica::new();
    assert_eq!(replica.run(Command::COMPUTE_DIGEST), Ok(EncodedResponse::default()));
    let loaded = State::load(&replica.view(), FEATURES).unwrap();
    assert_eq!(replica.state.nodes(), loaded.nodes());
    assert_eq!(replica.batch.len(), 2, "the applied row and the time");
}
