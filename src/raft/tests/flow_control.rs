//! What the leader sends to a follower whose appends are slow, while its heartbeats are answered.

use ratoon_model::limits::{APPEND_BYTES_MAX, APPENDS_IN_FLIGHT_MAX, PEER_QUEUE_FRAMES_MAX};

use super::*;

const SLOW: u64 = 3;
/// One such entry fills an append.
const ENTRY_BYTES: usize = APPEND_BYTES_MAX as usize - 100;

/// A leader whose follower `SLOW` responds only when the test makes it.
fn leader() -> Tester {
    let mut leader = Tester::leader();
    leader.widen_window();
    leader.peers.retain(|peer| *peer != SLOW);
    leader
}

impl Tester {
    /// Sends a heartbeat response from `SLOW`.
    fn hear_from_slow(&mut self) {
        self.deliver(message(MessageType::MsgHeartbeatResponse, SLOW, 1, self.term()));
    }

    fn take_appends_to_slow(&mut self) -> Vec<Message> {
        let mut appends = self.take_sent(MessageType::MsgAppend);
        appends.retain(|append| append.to == SLOW);
        appends
    }

    fn acknowledge(&mut self, append: &Message) {
        self.deliver(self.respond(append).unwrap());
    }
}

fn indexes(appends: &[Message]) -> Vec<Index> {
    appends.iter().flat_map(Message::get_entries).map(|entry| entry.index).collect()
}

#[test]
fn answers_to_heartbeats_release_no_entries_beyond_the_window() {
    let mut leader = leader();
    for _ in 0..10 {
        leader.write(ENTRY_BYTES);
    }
    (0..200).for_each(|_| leader.hear_from_slow());
    let sent_bytes = (indexes(&leader.take_appends_to_slow()).len() * ENTRY_BYTES) as u64;
    assert!(sent_bytes.abs_diff(APPEND_WINDOW_BYTES) < APPEND_BYTES_MAX, "{sent_bytes}");
}

#[test]
fn many_reads_do_not_flood_a_slow_follower_with_empty_appends() {
    let mut leader = leader();
    leader.write(ENTRY_BYTES);
    (0..2 * PEER_QUEUE_FRAMES_MAX).for_each(|_| leader.hear_from_slow());
    assert!(leader.take_appends_to_slow().len() < PEER_QUEUE_FRAMES_MAX / 4);
}

#[test]
fn large_entries_exceed_the_window_by_at_most_one() {
    let mut leader = Tester { holds_applies: true, ..leader() };
    leader.write(10);
    let small = leader.take_appends_to_slow();
    let last = indexes(&small)[0];
    leader.input(Input::Unreachable(NodeId(SLOW)));
    for _ in 0..4 {
        leader.write(3 * ENTRY_BYTES);
    }
    leader.outputs.clear();
    // With an empty window, raft-rs has the credit for all four.
    leader.acknowledge(&small[0]);
    let first = leader.take_appends_to_slow();
    assert_eq!(indexes(&first), [last + 1, last + 2]);
    first.iter().for_each(|append| leader.acknowledge(append));
    assert_eq!(indexes(&leader.take_appends_to_slow()), [last + 3, last + 4]);
}

#[test]
fn small_appends_are_limited_by_their_number() {
    let mut leader = leader();
    for _ in 0..2 * APPENDS_IN_FLIGHT_MAX {
        leader.write(10);
        leader.hear_from_slow();
    }
    assert_eq!(indexes(&leader.take_appends_to_slow()).len(), APPENDS_IN_FLIGHT_MAX);
}

#[test]
fn a_slow_follower_gets_every_entry_exactly_once() {
    let mut leader = Tester { holds_applies: true, ..leader() };
    let first = leader.core.commit_index() + 1;
    for _ in 0..10 {
        leader.write(ENTRY_BYTES);
    }
    let mut under_way = leader.take_appends_to_slow();
    let mut arrived = Vec::new();
    while indexes(&arrived).len() < 10 {
        leader.hear_from_slow();
        let append = under_way.remove(0);
        leader.acknowledge(&append);
        arrived.push(append);
        under_way.extend(leader.take_appends_to_slow());
    }
    assert_eq!(indexes(&arrived), (first..first + 10).collect::<Vec<_>>());
    assert_eq!(indexes(&under_way), Vec::<Index>::new());
}

#[test]
fn a_full_window_whose_acknowledgements_were_lost_opens_again() {
    let mut leader = Tester { holds_applies: true, ..leader() };
    for _ in 0..10 {
        leader.write(ENTRY_BYTES);
    }
    let last = *indexes(&leader.take_appends_to_slow()).last().unwrap();
    leader.hear_from_slow();
    let [question] = &leader.take_appends_to_slow()[..] else { panic!("one append expected") };
    assert_eq!((question.index, question.get_entries()), (last, &[][..]));
    leader.acknowledge(question);
    assert_eq!(indexes(&leader.take_appends_to_slow())[0], last + 1);
}

#[test]
fn after_a_broken_connection_large_entries_follow_only_the_answer_to_a_probe() {
    let mut leader = leader();
    leader.write(ENTRY_BYTES);
    let lost = indexes(&leader.take_appends_to_slow());
    leader.input(Input::Unreachable(NodeId(SLOW)));
    (0..20).for_each(|_| leader.hear_from_slow());
    let probes = leader.take_appends_to_slow();
    assert_eq!((probes.len(), indexes(&probes)), (20, Vec::new()));
    probes.iter().for_each(|probe| leader.acknowledge(probe));
    assert_eq!(indexes(&leader.take_appends_to_slow()), lost);
}
