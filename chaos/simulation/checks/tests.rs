//! Every check must be able to fail: each one gets a history that violates its invariant.
#![allow(clippy::unwrap_used)]

use std::collections::BTreeSet;

use bytes::Bytes;
use ratoon_core::features::integrity::ContentDigest;
use ratoon_history::{Effect, History, Outcome, linearizable};
use ratoon_model::log::{HardState, LogEntry, LogStart, LogWrite};
use ratoon_model::proto::v1;
use ratoon_model::types::{
    Action, Addresses, ClusterId, ClusterTime, CollectionName, Command, Committed, Condition,
    Digest, EncodedResponse, Node, NodeId, Payload, Pin, Request, SnapshotId, Term, UnixTime,
    Write, WriteBatch,
};
use ratoon_model::{codec, manifest};
use ratoon_snapshot_proto::{
    PullRequest, SnapshotReference, SnapshotSource, TransferState, TransferStatus,
};

use super::applied::Applied;
use super::bounds::{self, Resource, Usage};
use super::clock::Clock;
use super::committed::CommittedLog;
use super::digests::Digests;
use super::disk_space::DiskSpace;
use super::elections::Elections;
use super::log_matching::LogMatching;
use super::message::{APPEND_RESPONSE, Message, VOTE_RESPONSE};
use super::model::Model;
use super::offered::Offered;
use super::paused::{Paused, Peer};
use super::promises::Promises;
use super::replay::Replay;
use super::resent::Resent;
use super::snapshots::Snapshots;
use super::{compaction, history, leader_completeness, pins, transfers};

const ONE: NodeId = NodeId(1);
const TWO: NodeId = NodeId(2);

#[test]
fn a_wrong_answer_and_a_lost_command_are_detected() {
    let request = codec::encode_request(&Request::from(Command::OPEN_SESSION));
    let time = crate::cluster::EPOCH_MS;
    let payload = Payload::Command(codec::encode_entry(ClusterTime::from_millis(time), &request));
    let entry = Committed { index: 2, term: Term(1), payload };
    let mut model = Model::default();
    model.follow(std::slice::from_ref(&entry)).unwrap();
    let opened = |session| EncodedResponse::of(&v1::OpenSessionResponse { session });
    let check = |model: &Model, reply| model.check(0, &entry, &(2, Ok(opened(reply))));
    check(&model, 2).unwrap();
    check(&model, 3).unwrap_err();
    model.acknowledged(2, request, opened(2));
    check(&model, 2).unwrap();
    model.acknowledged(2, Bytes::from_static(b"another"), opened(2));
    check(&model, 2).unwrap_err();
}

#[test]
fn records_that_a_leader_accepts_for_a_full_disk_are_detected() {
    let name = CollectionName::parse("default", "c").unwrap();
    let entry = |write: Write| {
        let command = Command::write([write].into());
        let request = codec::encode_request(&Request::from(command));
        let data = codec::encode_entry(ClusterTime::from_millis(1), &request);
        // Field 4 of an entry is its data.
        let bytes = [&[0x22, u8::try_from(data.len()).unwrap()], &data[..]].concat().into();
        LogWrite { entries: vec![LogEntry { index: 9, term: Term(4), bytes }], hard_state: None }
    };
    let put = entry(Write::put(&name, "k", "v"));
    let deletion = entry(Write::delete(&name, "k"));
    let mut disks = DiskSpace::default();
    disks.leader_writes(ONE, Term(4), &put, 50).unwrap();
    disks.hears((ONE, TWO), 0, 10..90);
    disks.leader_writes(ONE, Term(4), &put, 50).unwrap_err();
    disks.leader_writes(ONE, Term(4), &deletion, 50).unwrap();
    disks.leader_writes(ONE, Term(4), &put, 95).unwrap();
    disks.hears((ONE, TWO), 7, 60..99);
    disks.leader_writes(ONE, Term(4), &put, 70).unwrap();
}

#[test]
fn two_leaders_of_a_term_are_detected() {
    let mut elections = Elections::default();
    assert!(elections.leads(ONE, Term(3)).unwrap());
    assert!(!elections.leads(ONE, Term(3)).unwrap());
    elections.leads(TWO, Term(3)).unwrap_err();
}

#[test]
fn a_second_vote_in_a_term_is_detected_even_after_a_crash() {
    let vote = Message { kind: VOTE_RESPONSE, term: Term(4), ..Message::default() };
    let mut promises = Promises::default();
    promises.sends(ONE, TWO, &vote, |_, _| false).unwrap();
    promises.boot(ONE, HardState { term: Term(4), vote: 2, commit: 0 }).unwrap();
    promises.sends(ONE, NodeId(3), &vote, |_, _| false).unwrap_err();
}

#[test]
fn a_lost_term_and_an_early_acknowledgement_are_detected() {
    let ack = Message { kind: APPEND_RESPONSE, term: Term(4), index: 9, ..Message::default() };
    let mut logs = LogMatching::default();
    let mut promises = Promises::default();
    logs.installs(ONE, LogStart { index: 7, term: Term(3) }).unwrap();
    let mut sends = |logs: &LogMatching| {
        promises.sends(ONE, TWO, &ack, |index, term| logs.has_unsynced(ONE, index, term))
    };
    logs.persists(ONE, 1, &write_of(8, 3, b"a")).unwrap();
    logs.persists(ONE, 2, &write_of(9, 4, b"b")).unwrap();
    sends(&logs).unwrap_err();
    logs.synced(ONE, 1).unwrap();
    sends(&logs).unwrap_err();
    logs.synced(ONE, 2).unwrap();
    // A newer leader replaces durable entries.
    logs.persists(ONE, 3, &write_of(8, 5, b"c")).unwrap();
    sends(&logs).unwrap();
    promises.boot(ONE, HardState { term: Term(3), vote: 0, commit: 0 }).unwrap_err();
}

fn write_of(index: u64, term: u64, content: &'static [u8]) -> LogWrite {
    let entries = vec![LogEntry { index, term: Term(term), bytes: Bytes::from_static(content) }];
    LogWrite { entries, hard_state: None }
}

#[test]
fn two_contents_of_one_entry_are_detected() {
    let mut logs = LogMatching::default();
    for node in [ONE, TWO] {
        logs.installs(node, LogStart { index: 1, term: Term(1) }).unwrap();
    }
    logs.persists(ONE, 1, &write_of(2, 1, b"a")).unwrap();
    logs.synced(ONE, 1).unwrap();
    logs.persists(TWO, 1, &write_of(2, 1, b"b")).unwrap();
    logs.synced(TWO, 1).unwrap_err();
}

#[test]
fn a_leader_that_lacks_committed_entries_is_detected() {
    let mut logs = LogMatching::default();
    let mut committed = CommittedLog::default();
    logs.installs(ONE, LogStart { index: 1, term: Term(1) }).unwrap();
    committed.note_commit(Term(1), 2, Some(Term(1)));
    leader_completeness::check(ONE, Term(1), &logs, &committed).unwrap();
    leader_completeness::check(ONE, Term(2), &logs, &committed).unwrap_err();
    logs.persists(ONE, 1, &write_of(2, 1, b"a")).unwrap();
    leader_completeness::check(ONE, Term(2), &logs, &committed).unwrap();
    logs.persists(ONE, 2, &write_of(2, 2, b"b")).unwrap();
    leader_completeness::check(ONE, Term(2), &logs, &committed).unwrap_err();
}

fn entry(index: u64, content: &'static [u8]) -> Committed {
    Committed { index, term: Term(1), payload: Payload::Command(Bytes::from_static(content)) }
}

#[test]
fn replicas_that_apply_different_entries_are_detected() {
    let mut committed = CommittedLog::default();
    committed.expect_next(ONE, 2);
    committed.expect_next(TWO, 2);
    assert_eq!(committed.dispatches(ONE, &[entry(2, b"a")]).unwrap(), 1);
    committed.dispatches(TWO, &[entry(2, b"b")]).unwrap_err();
    let mut committed = CommittedLog::default();
    committed.expect_next(ONE, 2);
    committed.dispatches(ONE, &[entry(3, b"a")]).unwrap_err();
}

#[test]
fn a_state_that_loses_flushed_data_is_detected() {
    let mut applied = Applied::default();
    applied.progress(ONE, 9).unwrap();
    applied.flushed(ONE, 7);
    applied.boot(ONE, 7).unwrap();
    applied.boot(ONE, 6).unwrap_err();
    applied.progress(ONE, 5).unwrap_err();
}

#[test]
fn a_compaction_beyond_the_durable_state_or_a_pin_is_detected() {
    let start = LogStart { index: 10, term: Term(1) };
    let pin =
        |receiver, index| Pin { receiver, index, snapshot: None, renewed_at: ClusterTime::ZERO };
    compaction::check(ONE, start, 10, &[pin(TWO, 10)]).unwrap();
    compaction::check(ONE, start, 9, &[]).unwrap_err();
    compaction::check(ONE, start, 10, &[pin(TWO, 9)]).unwrap_err();
    compaction::check(TWO, start, 10, &[pin(TWO, 9)]).unwrap();
}

#[test]
fn different_content_at_one_index_is_detected() {
    let digest = |bytes: &[u8]| content(16, bytes);
    let mut digests = Digests::default();
    digests.compare(ONE, &digest(b"a")).unwrap();
    digests.compare(TWO, &digest(b"a")).unwrap();
    digests.compare(TWO, &digest(b"b")).unwrap_err();
}

fn content(index: u64, bytes: &[u8]) -> ContentDigest {
    ContentDigest { index, digest: Digest::of(bytes), records: 1, bytes: bytes.len() as u64 }
}

#[test]
fn a_snapshot_that_differs_from_the_state_at_its_index_is_detected() {
    let id = SnapshotId::of(b"manifest");
    let mut snapshots = Snapshots::default();
    snapshots.built(id, 9, &content(8, b"a")).unwrap_err();
    snapshots.built(id, 8, &content(8, b"a")).unwrap();
    snapshots.opened(TWO, id, &content(8, b"a")).unwrap();
    snapshots.opened(TWO, id, &content(8, b"b")).unwrap_err();
    snapshots
        .opened(TWO, ratoon_snapshot_proto::Digest::of(b"another"), &content(8, b"a"))
        .unwrap_err();
    let mut replay = Replay::default();
    snapshots.check_against(&replay).unwrap_err();
    replay.contents.insert(8, content(8, b"a"));
    snapshots.check_against(&replay).unwrap();
    replay.contents.insert(8, content(8, b"b"));
    snapshots.check_against(&replay).unwrap_err();
}

#[test]
fn bytes_sent_again_without_a_fault_are_detected() {
    let id: SnapshotId = ratoon_snapshot_proto::Digest::of(b"manifest");
    let mut resent = Resent::default();
    resent.arrives(ONE, id, (0, 0), 0, 100).unwrap();
    resent.arrives(ONE, id, (0, 0), 100, 50).unwrap();
    // Another chunk, receiver or snapshot: nothing was sent twice.
    resent.arrives(ONE, id, (0, 1), 0, 100).unwrap();
    resent.arrives(TWO, id, (0, 0), 0, 100).unwrap();
    resent.arrives(ONE, ratoon_snapshot_proto::Digest::of(b"another"), (0, 0), 0, 100).unwrap();
    resent.allow(ONE, id, 30);
    resent.arrives(ONE, id, (0, 0), 120, 40).unwrap();
    assert_eq!((resent.repeated, resent.delivered), (30, 490));
    resent.arrives(ONE, id, (0, 0), 159, 1).unwrap_err();
    // After a receiver has removed a snapshot, all its bytes may be sent again.
    resent.removed(ONE, |gone| gone == id);
    resent.arrives(ONE, id, (0, 0), 0, 100).unwrap();
    resent.arrives(ONE, id, (0, 0), 0, 1).unwrap_err();
}

#[test]
fn a_disconnect_permits_only_incomplete_chunks_to_be_sent_again() {
    let id: SnapshotId = ratoon_snapshot_proto::Digest::of(b"manifest");
    let begin = || {
        let mut resent = Resent::default();
        resent.arrives(ONE, id, (0, 0), 0, 100).unwrap();
        resent.arrives(ONE, id, (0, 1), 0, 70).unwrap();
        resent.arrives(ONE, id, (0, 2), 0, 60).unwrap();
        resent
    };
    let length = |_| 100;
    let again = |resent: &mut Resent, chunk, bytes| resent.arrives(ONE, id, (0, chunk), 0, bytes);
    // A stream has at most one incomplete chunk.
    let mut resent = begin();
    resent.cut(ONE, id, (1, &BTreeSet::new()), length);
    again(&mut resent, 1, 70).unwrap();
    again(&mut resent, 2, 1).unwrap_err();
    // A complete chunk may be sent again only if it is not on the disk.
    let mut resent = begin();
    resent.cut(ONE, id, (2, &BTreeSet::new()), length);
    again(&mut resent, 2, 60).unwrap();
    again(&mut resent, 0, 71).unwrap_err();
    let mut resent = begin();
    resent.cut(ONE, id, (0, &BTreeSet::from([(0, 0)])), length);
    again(&mut resent, 0, 100).unwrap();
    again(&mut resent, 1, 1).unwrap_err();
    // The receiver got this chunk again because the first copy was corrupted. After the next
    // disconnect it may take the corrupt bytes for valid, and then needs the chunk twice.
    let mut resent = begin();
    let missing = BTreeSet::from([(0, 0)]);
    resent.cut(ONE, id, (0, &missing), length);
    again(&mut resent, 0, 100).unwrap();
    resent.cut(ONE, id, (0, &missing), length);
    again(&mut resent, 0, 100).unwrap();
    again(&mut resent, 0, 100).unwrap();
    again(&mut resent, 1, 1).unwrap_err();
}

fn status(state: TransferState) -> TransferStatus {
    TransferStatus {
        snapshot: ratoon_snapshot_proto::Digest::of(b"manifest"),
        index: 8,
        receiver: ONE.0,
        source: TWO.0,
        state,
        total_bytes: 1,
        done_bytes: 0,
        bytes_per_second: 0,
        resumed_from_bytes: 0,
        resumes: 0,
        resent_bytes: 0,
        discarded_bytes: 0,
        reused_bytes: 0,
        received_bytes: 0,
        stall_reason: String::new(),
        message_bytes: 0,
        started_at: UnixTime::ZERO,
        finished_at: UnixTime::ZERO,
    }
}

#[test]
fn a_transfer_that_does_not_end_is_detected_on_both_sides() {
    transfers::check_receiver(ONE, None, true).unwrap();
    transfers::check_receiver(ONE, Some(&status(TransferState::Installed)), true).unwrap();
    transfers::check_receiver(ONE, Some(&status(TransferState::Pulling)), true).unwrap_err();
    transfers::check_receiver(ONE, Some(&status(TransferState::Durable)), true).unwrap_err();
    transfers::check_receiver(ONE, Some(&status(TransferState::Superseded)), false).unwrap_err();
    transfers::check_source(ONE, 0).unwrap();
    transfers::check_source(ONE, 1).unwrap_err();
}

#[test]
fn a_pin_that_remains_or_has_no_known_receiver_is_detected() {
    let pin = |receiver| Pin { receiver, index: 7, snapshot: None, renewed_at: ClusterTime::ZERO };
    let address = String::new;
    let addresses =
        Addresses { raft: address(), bulk: address(), api: address(), ..Default::default() };
    let nodes = [Node { id: TWO, addresses, learner: false, lacks_packs: false, priority: 0 }];
    pins::check(ONE, &[pin(TWO)], &nodes).unwrap();
    pins::check(ONE, &[pin(TWO), pin(TWO)], &nodes).unwrap_err();
    pins::check(ONE, &[pin(NodeId(3))], &nodes).unwrap_err();
    pins::check_released(ONE, &[]).unwrap();
    pins::check_released(ONE, &[pin(TWO)]).unwrap_err();
}

#[test]
fn a_pin_that_is_released_too_early_is_detected() {
    let entry = |index, time, command| {
        let request = codec::encode_request(&Request::from(command));
        let payload = Payload::Command(codec::encode_entry(time, &request));
        Committed { index, term: Term(1), payload }
    };
    let set = |time| entry(2, time, Command::set_pin(TWO, 9, None));
    let release = |time| entry(3, time, Command::release_pin(TWO));
    for (released, is_excused, is_early) in
        [(500, false, false), (499, false, true), (0, true, false)]
    {
        let mut pins = pins::Pins::default();
        for renewed in [1_000, 2_000] {
            pins.follow(&set(ClusterTime::from_millis(renewed)), 500, |_, _| false).unwrap();
        }
        let followed =
            pins.follow(&release(ClusterTime::from_millis(2_000 + released)), 500, |_, _| {
                is_excused
            });
        assert_eq!(followed.is_err(), is_early);
        pins.follow(&release(ClusterTime::from_millis(2_000)), 500, |_, _| false).unwrap();
    }
    for (applied, is_early) in [(1, true), (2, false)] {
        let mut pins = pins::Pins::default();
        pins.follow(&set(ClusterTime::from_millis(1_000)), 500, |_, _| true).unwrap();
        pins.note_release((3, Term(1)), applied);
        assert_eq!(
            pins.follow(&release(ClusterTime::from_millis(2_000)), 500, |_, _| true).is_err(),
            is_early
        );
    }
}

#[test]
fn a_request_to_a_source_that_did_not_offer_the_snapshot_is_detected() {
    let source = |node| SnapshotSource { node, address: String::new() };
    let reference = |id, node| SnapshotReference {
        id: ratoon_snapshot_proto::Digest([id; 32]),
        cluster: manifest::cluster_id(ClusterId([7; 16])),
        total_bytes: 1,
        parts: 1,
        manifest_bytes: 1,
        sources: vec![source(node)],
    };
    let mut offered = Offered::default();
    offered.offers(ONE, &reference(1, TWO.0));
    offered.offers(ONE, &reference(2, 3));
    let manifest = |id| PullRequest::Manifest { snapshot: ratoon_snapshot_proto::Digest([id; 32]) };
    offered.asks(ONE, TWO, &manifest(1)).unwrap();
    offered.asks(ONE, NodeId(3), &manifest(1)).unwrap_err();
    offered.asks(ONE, TWO, &manifest(2)).unwrap_err();
}

#[test]
fn an_install_with_writes_in_flight_is_detected() {
    let start = LogStart { index: 7, term: Term(3) };
    let mut logs = LogMatching::default();
    logs.installs(ONE, start).unwrap();
    logs.persists(ONE, 1, &write_of(8, 3, b"a")).unwrap();
    logs.installs(ONE, start).unwrap_err();
    logs.synced(ONE, 1).unwrap();
    logs.installs(ONE, start).unwrap();
    let mut committed = CommittedLog::default();
    committed.expect_next(ONE, 2);
    committed.dispatches(ONE, &[entry(2, b"a")]).unwrap();
    committed.installs(ONE, 7, 1).unwrap_err();
    committed.installs(ONE, 7, 2).unwrap();
}

#[test]
fn a_peer_that_neither_progresses_nor_pulls_is_detected() {
    let peer = |matched, is_pulling| [Peer { node: TWO, matched, is_pulling }];
    let mut paused = Paused::default();
    paused.observe(0, Term(1), 9, &peer(5, false), 100).unwrap();
    paused.observe(100, Term(1), 9, &peer(5, false), 100).unwrap();
    paused.observe(101, Term(1), 9, &peer(5, false), 100).unwrap_err();
    // Each of these is permitted: the peer made progress, it pulls, it is up to date, or the leader
    // is new.
    paused.observe(500, Term(1), 9, &peer(6, false), 100).unwrap();
    paused.observe(900, Term(1), 9, &peer(6, true), 100).unwrap();
    paused.observe(1_000, Term(1), 9, &peer(6, false), 100).unwrap();
    paused.observe(1_100, Term(1), 9, &peer(9, false), 100).unwrap();
    paused.observe(1_900, Term(1), 9, &peer(9, false), 100).unwrap();
    paused.observe(2_000, Term(2), 12, &peer(9, false), 100).unwrap();
    paused.observe(2_101, Term(2), 12, &peer(9, false), 100).unwrap_err();
}

#[test]
fn a_resource_over_its_bound_is_detected() {
    let usage = |used| Usage { resource: Resource::Inputs, used, bound: 5 };
    bounds::check(&[usage(0), usage(5)]).unwrap();
    let error = bounds::check(&[usage(5), usage(6)]).unwrap_err();
    assert!(error.to_string().contains("Inputs reaches 6"));
}

fn put(value: &'static str, condition: Condition) -> Effect {
    let value = Bytes::from_static(value.as_bytes());
    Effect::Write(WriteBatch {
        writes: vec![Write {
            collection: CollectionName::parse("default", "quarrel").unwrap(),
            key: Bytes::from_static(b"key"),
            condition,
            action: Action::put(value, ""),
        }],
    })
}

fn read(history: &mut History, called: u64, ended: u64, seen: Option<(u64, &'static str)>) {
    let id = history.begin(called, Effect::Get(b"key".to_vec()));
    let value = seen.map(|(version, value)| (version, Bytes::from_static(value.as_bytes())));
    history.end(id, ended, Outcome::Read(version_of(&value), value));
}

fn version_of(seen: &Option<(u64, Bytes)>) -> u64 {
    seen.as_ref().map_or(1, |(version, _)| *version)
}

fn wrote(
    history: &mut History,
    called: u64,
    ended: u64,
    effect: Effect,
    index: u64,
    existed: bool,
) {
    let id = history.begin(called, effect);
    history.end(id, ended, Outcome::Applied(index, vec![existed]));
}

#[test]
fn a_stale_read_is_detected() {
    let mut history = History::default();
    wrote(&mut history, 1, 2, put("a", Condition::Always), 5, false);
    wrote(&mut history, 3, 4, put("b", Condition::Always), 6, true);
    read(&mut history, 5, 6, Some((5, "a")));
    linearizable::check(&history).unwrap_err();
}

#[test]
fn an_acknowledged_write_must_take_effect_even_if_its_answer_has_only_a_version() {
    for (seen, is_linearizable) in [(Some((5, "a")), true), (None, false)] {
        let mut history = History::default();
        let id = history.begin(1, put("a", Condition::Always));
        history.end(id, 2, Outcome::Applied(5, Vec::new()));
        read(&mut history, 3, 4, seen);
        assert_eq!(linearizable::check(&history).is_ok(), is_linearizable);
    }
}

#[test]
fn a_read_concurrent_with_a_write_may_see_it_or_not() {
    for seen in [Some((5, "a")), Some((6, "b"))] {
        let mut history = History::default();
        wrote(&mut history, 1, 2, put("a", Condition::Always), 5, false);
        wrote(&mut history, 3, 7, put("b", Condition::Always), 6, true);
        read(&mut history, 5, 6, seen);
        assert_eq!(linearizable::check(&history).unwrap(), 0);
    }
}

#[test]
fn a_write_without_an_answer_may_take_effect_late_or_never() {
    for seen in [None, Some((9, "a"))] {
        let mut history = History::default();
        let id = history.begin(1, put("a", Condition::Always));
        history.end(id, 2, Outcome::Unknown);
        read(&mut history, 3, 4, None);
        read(&mut history, 5, 6, seen);
        assert_eq!(linearizable::check(&history).unwrap(), 0);
    }
    // The write must not take effect before its call.
    let mut history = History::default();
    read(&mut history, 1, 2, Some((9, "a")));
    let id = history.begin(3, put("a", Condition::Always));
    history.end(id, 4, Outcome::Unknown);
    linearizable::check(&history).unwrap_err();
}

#[test]
fn two_conflicting_conditional_writes_are_detected() {
    let mut history = History::default();
    wrote(&mut history, 1, 4, put("a", Condition::Absent), 5, false);
    wrote(&mut history, 2, 3, put("b", Condition::Absent), 6, false);
    linearizable::check(&history).unwrap_err();
}

#[test]
fn an_acknowledged_write_missing_in_the_log_is_detected() {
    let mut history = History::default();
    wrote(&mut history, 1, 2, put("a", Condition::Always), 5, false);
    history::check(&history, &Replay::default()).unwrap_err();
}

#[test]
fn a_refused_write_that_was_executed_is_detected() {
    let mut history = History::default();
    let effect = put("a", Condition::Always);
    let Effect::Write(batch) = effect.clone() else { unreachable!() };
    let id = history.begin(1, effect);
    history.end(id, 2, Outcome::NotDone);
    history::check(&history, &Replay::default()).unwrap();
    let mut replay = Replay::default();
    replay.executed.insert(5, (batch, Ok(EncodedResponse::default())));
    history::check(&history, &replay).unwrap_err();
}

#[test]
fn a_write_that_was_executed_twice_is_detected() {
    let Effect::Write(batch) = put("a", Condition::Always) else { unreachable!() };
    let mut replay = Replay::default();
    replay.executed.insert(5, (batch.clone(), Ok(EncodedResponse::default())));
    history::check(&History::default(), &replay).unwrap();
    replay.executed.insert(6, (batch, Ok(EncodedResponse::default())));
    history::check(&History::default(), &replay).unwrap_err();
}

#[test]
fn a_log_order_that_contradicts_client_times_is_detected() {
    let mut history = History::default();
    let mut replay = Replay::default();
    for (called, ended, index) in [(1, 2, 8), (3, 4, 7)] {
        let value = if index == 8 { "a" } else { "b" };
        let effect = put(value, Condition::Always);
        let Effect::Write(batch) = effect.clone() else { unreachable!() };
        let reply =
            EncodedResponse::of(&v1::BatchResponse { existed: vec![false], ..Default::default() });
        replay.executed.insert(index, (batch, Ok(reply)));
        wrote(&mut history, called, ended, effect, index, false);
    }
    history::check(&history, &replay).unwrap_err();
}

#[test]
fn a_wrong_clock_that_ages_records_is_detected() {
    let now_ms = 1_700_000_000_000;
    let day_ms = 24 * 3_600_000;
    let mut clock = Clock::default();
    clock.follow(now_ms + 9 * day_ms, now_ms, false).unwrap();
    clock.follow(now_ms - 60 * day_ms, now_ms, true).unwrap();
    clock.follow(now_ms + 9 * day_ms, now_ms, true).unwrap();
    clock.follow(now_ms + 10 * day_ms, now_ms, true).unwrap_err();
}
