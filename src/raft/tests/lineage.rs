use ratoon_model::limits::LINEAGE_STARTS_MAX;
use ratoon_model::log::LogWrite;
use ratoon_model::proto::internal::v1::{ChainMark, Lineage};
use ratoon_model::storage::memory::MemoryStorage;
use ratoon_model::storage::{Generations, Storage};

use super::*;
use crate::lineage::{Lineages, Sender};
use crate::{log_position, normal_entry, record_start};

const NODE: NodeId = NodeId(2);
const WITNESS: NodeId = NodeId(3);

fn disk() -> MemoryStorage {
    MemoryStorage::create(START, START.hard_state())
}

fn run(disk: &MemoryStorage, id: u64) -> Lineages {
    let position = log_position(disk.log()).unwrap();
    let mut node = Lineages::new(record_start(disk, id, position).unwrap());
    node.note_durable(position);
    node
}

/// Makes an entry of `term` durable at `index`.
fn append(disk: &MemoryStorage, node: &mut Lineages, index: Index, term: u64) {
    let hard_state = HardState { term: Term(term), ..START.hard_state() };
    let entries = vec![normal_entry(index, Term(term), &Bytes::new())];
    disk.log().write(&[LogWrite { entries, hard_state: Some(hard_state) }]).unwrap();
    node.note_durable(log_position(disk.log()).unwrap());
}

/// Exchanges frames. Returns what the witness thinks of the node, and whether the node halts.
fn meet(node: &mut Lineages, witness: &mut Lineages) -> (Sender, bool) {
    let sender = witness.judge(NODE, node.for_peer(WITNESS)).unwrap();
    (sender, node.judge(WITNESS, witness.for_peer(NODE)).is_err())
}

/// Returns a copy of a running node's disk, and a witness that has seen one more entry.
fn copy_and_witness() -> (MemoryStorage, Lineages) {
    let original = disk();
    let mut node = run(&original, 1);
    append(&original, &mut node, 6, 2);
    let copy = original.copy();
    append(&original, &mut node, 7, 2);
    let mut witness = run(&disk(), 100);
    assert_eq!(meet(&mut node, &mut witness), (Sender::Current, false));
    (copy, witness)
}

#[test]
fn a_copy_of_a_running_node_is_recognized_however_often_it_has_started() {
    let (copy, mut witness) = copy_and_witness();
    for id in 2..3 * LINEAGE_STARTS_MAX as u64 {
        assert_eq!(meet(&mut run(&copy, id), &mut witness), (Sender::Superseded, true));
    }
}

#[test]
fn a_copy_is_recognized_after_it_has_got_further_than_the_original() {
    let (copy, mut witness) = copy_and_witness();
    let mut node = run(&copy, 2);
    append(&copy, &mut node, 7, 9);
    assert_eq!(meet(&mut node, &mut witness), (Sender::Superseded, true));
    assert_eq!(meet(&mut run(&copy, 3), &mut witness), (Sender::Superseded, true));
}

#[test]
fn a_copy_of_a_stopped_node_is_recognized_by_the_next_start_alone() {
    let original = disk();
    append(&original, &mut run(&original, 1), 6, 2);
    let copy = original.copy();
    let mut witness = run(&disk(), 100);
    meet(&mut run(&original, 2), &mut witness);
    assert_eq!(meet(&mut run(&copy, 3), &mut witness), (Sender::Superseded, true));
}

#[test]
fn a_machine_whose_memory_is_restored_too_is_recognized() {
    let original = disk();
    let mut node = run(&original, 1);
    append(&original, &mut node, 6, 2);
    let mut resumed = Lineages::new(node.record.clone());
    append(&original, &mut node, 7, 2);
    let mut witness = run(&disk(), 100);
    meet(&mut node, &mut witness);
    assert_eq!(meet(&mut resumed, &mut witness), (Sender::Overtaken, true));
}

#[test]
fn restarts_replaced_entries_and_a_lost_record_are_no_rollback() {
    let own = disk();
    let mut node = run(&own, 1);
    let mut witness = run(&disk(), 100);
    (6..9).for_each(|index| append(&own, &mut node, index, 2));
    assert_eq!(meet(&mut node, &mut witness), (Sender::Current, false));
    let absent = witness.record.clone();

    append(&own, &mut node, 6, 3);
    for id in 2..3 * LINEAGE_STARTS_MAX as u64 {
        node = run(&own, id);
        append(&own, &mut node, 5 + id, 3);
        assert_eq!(meet(&mut node, &mut witness), (Sender::Current, false));
        assert_eq!(meet(&mut node, &mut Lineages::new(absent.clone())), (Sender::Current, false));
    }
    own.directory().save_lineage(&Default::default()).unwrap();
    assert_eq!(meet(&mut run(&own, 99), &mut witness), (Sender::Current, false));
}

#[test]
fn a_copy_cannot_stop_an_original_with_what_it_has_seen_of_another_copy() {
    let disks = [disk(), disk()];
    let copies = disks.each_ref().map(|disk| {
        append(disk, &mut run(disk, 1), 6, 2);
        disk.copy()
    });
    let [mut originals, mut copies] = [(disks, 2), (copies, 3)].map(|(disks, id)| {
        let [mut node, mut witness] = disks.each_ref().map(|disk| run(disk, id));
        append(&disks[0], &mut node, 7, 2);
        append(&disks[1], &mut witness, 7, 2);
        meet(&mut node, &mut witness);
        (node, witness)
    });
    assert_eq!(meet(&mut copies.0, &mut originals.1), (Sender::Superseded, false));
    assert_eq!(meet(&mut originals.0, &mut originals.1), (Sender::Current, false));
}

/// Node 3 with the memory of `witness`.
fn core_of(witness: &Lineages) -> Tester {
    let mut node = Tester::new(3);
    let lineage = witness.record.clone();
    let boot = Boot { lineage, ..boot(node.log.hard_state(), START.index) };
    node.core = start(3, boot, &node.log, node.now).unwrap();
    node
}

fn deliver_with(node: &mut Tester, message: &Message, sent: Option<Lineage>) {
    let mut input = node.message_input(message);
    if let Input::Message { lineage, mark, .. } = &mut input {
        *lineage = sent;
        *mark = Some(ChainMark::default());
    }
    node.input(input);
}

#[test]
fn a_witness_ignores_the_messages_of_a_copy_but_not_those_of_an_earlier_release() {
    let (copy, witness) = copy_and_witness();
    let mut node = core_of(&witness);
    let mut request = message(MessageType::MsgRequestVote, 2, 3, 5);
    request.index = 6;
    request.log_term = 2;
    for (lineage, responses) in [(run(&copy, 2).for_peer(WITNESS), 0), (None, 1)] {
        deliver_with(&mut node, &request, lineage);
        assert_eq!(node.take_sent(MessageType::MsgRequestVoteResponse).len(), responses);
        assert_eq!(node.take(|output| matches!(output, Output::CompareChain { .. })), responses);
    }
}

#[test]
fn a_node_announces_only_what_is_durable() {
    let mut node = Tester { holds_writes: true, ..core_of(&run(&disk(), 1)) };
    let mut append = message(MessageType::MsgAppend, 1, 3, 2);
    append.index = START.index;
    append.log_term = START.term.0;
    append.mut_entries().push(entry(6, 2, Vec::new()));
    node.deliver(append);
    let announced = |node: &mut Tester| {
        node.ticks(ticks_in(Duration::from_secs(1)));
        node.outputs.iter().rev().find_map(|output| match output {
            Output::SendLineage { to: NODE, lineage } => lineage.starts.last()?.position,
            _ => None,
        })
    };
    assert_eq!(announced(&mut node).map(|it| (it.term, it.index)), Some((1, 5)));
    node.release();
    assert_eq!(announced(&mut node).map(|it| (it.term, it.index)), Some((2, 6)));
}

#[test]
fn a_voter_tells_a_learner_where_it_was_last_seen_although_it_does_not_lead() {
    let learner = NodeId(4);
    let mut witness = run(&disk(), 100);
    witness.judge(learner, run(&disk(), 1).for_peer(WITNESS)).unwrap();
    let mut node = core_of(&witness);
    node.ticks(ticks_in(Duration::from_secs(1)));
    let is_told =
        |output: &Output| matches!(output, Output::SendLineage { to, .. } if *to == learner);
    assert!(node.take(is_told) > 0);
}
