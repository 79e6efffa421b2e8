//! Tests of behaviour that the simulation does not check: timing, budgets, and messages that no
//! correct peer sends.
//!
//! Each test runs one core and simulates the other nodes.

#![allow(clippy::unwrap_used)]

mod catch_up;
mod clock;
mod disk_space;
mod flow_control;
mod fuzz;
mod install;
mod lineage;
mod membership;
mod messages;
mod pins;
mod proposals;
mod refill;
mod requests;
mod snapshots;
mod torn_tail;

use std::time::Duration;

use bytes::Bytes;
use protobuf::Message as _;
use raft::eraftpb::{
    ConfChangeSingle, ConfChangeType, ConfChangeV2, Entry, EntryType, Message, MessageType,
};
use ratoon_model::codec;
use ratoon_model::codec::rows::{Applied, ClockSteps};
use ratoon_model::log::{HardState, LogStart};
use ratoon_model::storage::LogStorage as _;
use ratoon_model::storage::memory::MemoryLog;
use ratoon_model::types::{
    Addresses, ClusterId, Code, Command, CommitTime, Committed, ConfState, EncodedResponse,
    Failure, Index, Instant, MembershipChange, Node, NodeId, Now, Payload, Pin, Role, Term,
    UnixTime,
};
use slog::{Discard, Logger, o};

use super::wire::{decode_message, encode_message};
use super::{
    Answer, AppliedReply, Boot, ClientRequest, Config, Core, Halt, Input, Offer, Output,
    PeerReport, RequestId, Route, SnapshotMeta,
};
use crate::io::Condition;

const TICK_MS: u64 = 100;
const ELECTION_TICKS: usize = 10;
const LEASE: Duration = Duration::from_secs(5);
const APPEND_WINDOW_BYTES: u64 = 4 << 20;
/// The entry before the first entry of each log.
const START: LogStart = LogStart { index: 5, term: Term(1) };

/// A core of a cluster with voters 1 to 3 and learner 4.
struct Tester {
    core: Core,
    log: MemoryLog,
    /// The pins in the replicated state.
    pins: Vec<Pin>,
    /// The clock of the replicated state.
    clock: Applied,
    now: Now,
    /// Outputs that the tester does not execute, or has delayed: messages, responses, and work on
    /// snapshots.
    outputs: Vec<Output>,
    holds_writes: bool,
    holds_applies: bool,
    /// Peers that respond like correct nodes.
    peers: Vec<u64>,
    /// The peer whose log is empty; 0: none.
    empty_peer: u64,
    /// How far the clocks of the peers are ahead.
    ahead_ms: i64,
    /// Spare disk space of the peers.
    peer_disk_bytes: u64,
    /// What the peers announce in `PeerReport`.
    needed_after: Option<Index>,
    state_bytes: u64,
    last_request: RequestId,
}

const fn ticks_in(duration: Duration) -> usize {
    (duration.as_millis() as u64 / TICK_MS) as usize
}

fn config(node: u64) -> Config {
    Config {
        node: NodeId(node),
        cluster: ClusterId([7; 16]),
        bulk_address: format!("node{node}:7002"),
        seed: 11,
        boot: 1,
        tick: Duration::from_millis(TICK_MS),
        election_ticks: ELECTION_TICKS,
        heartbeat_ticks: 2,
        request_timeout: Duration::from_secs(10),
        lease: LEASE,
        pin_renewal: Duration::from_secs(2),
        pin_age_max: Duration::from_secs(60),
        pin_bytes_max: 4 << 20,
        log_bytes_soft: 1 << 20,
        log_bytes_hard: 2 << 20,
        flush_bytes: 8 * 1024,
        entry_cache_bytes: 64 << 20,
        append_window_bytes: APPEND_WINDOW_BYTES,
        promotion_lag_max: 100,
        promote: false,
    }
}

fn boot(hard_state: HardState, applied: Index) -> Boot {
    let node = |id| Node {
        id: NodeId(id),
        addresses: Addresses::default(),
        learner: false,
        lacks_packs: false,
        priority: 0,
    };
    Boot {
        condition: Condition::Intact,
        has_lost_log: false,
        has_torn_tail: false,
        lineage: Default::default(),
        hard_state,
        applied,
        conf_state: members(),
        time: CommitTime::default(),
        generation: 1,
        offer: None,
        pins: Vec::new(),
        nodes: (1..=5).map(node).collect(),
        log_bytes: 0,
        state_bytes: 0,
    }
}

fn members() -> ConfState {
    ConfState { voters: vec![1, 2, 3], learners: vec![4], ..ConfState::default() }
}

fn start(node: u64, boot: Boot, log: &MemoryLog, now: Now) -> Result<Core, Halt> {
    let logger = Logger::root(Discard, o!());
    Core::new(config(node), boot, Box::new(log.clone()), now, &logger)
}

impl Tester {
    fn new(node: u64) -> Tester {
        let hard_state = HardState { term: Term(1), vote: 0, commit: START.index };
        let log = MemoryLog::create(START, hard_state);
        let now = Now { instant: Instant::ZERO, unix: UnixTime::from_millis(1_700_000_000_000) };
        let time = CommitTime::new(now.unix);
        let index = START.index;
        let term = START.term;
        let boot = Boot { time, ..boot(hard_state, index) };
        Tester {
            core: start(node, boot, &log, now).unwrap(),
            log,
            pins: Vec::new(),
            clock: Applied { index, term, time, clock: ClockSteps::default(), chain: 0 },
            now,
            outputs: Vec::new(),
            holds_writes: false,
            holds_applies: false,
            peers: Vec::new(),
            empty_peer: 0,
            ahead_ms: 0,
            peer_disk_bytes: u64::MAX,
            needed_after: None,
            state_bytes: 0,
            last_request: 0,
        }
    }

    /// Node 1 as leader, with correct peers.
    fn leader() -> Tester {
        let mut leader = Tester { peers: vec![2, 3, 4], ..Tester::new(1) };
        leader.ticks(3 * ELECTION_TICKS);
        assert_eq!(leader.core.status().role, Role::Leader);
        leader
    }

    /// A follower of node 1, which has led since entry 6 of term 2.
    fn follower(node: u64) -> Tester {
        let mut follower = Tester::new(node);
        let mut append = message(MessageType::MsgAppend, 1, node, 2);
        append.index = START.index;
        append.log_term = START.term.0;
        append.commit = 6;
        append.mut_entries().push(entry(6, 2, Vec::new()));
        follower.deliver(append);
        assert_eq!(follower.core.status().leader, Some(NodeId(1)));
        follower
    }

    fn try_input(&mut self, input: Input) -> Result<(), Halt> {
        self.core.handle(self.now, input)?;
        self.run_until_idle()
    }

    /// Lets the time pass until the core asks to be called, and calls it.
    fn time_out(&mut self) {
        self.now.instant = self.core.wake_at().unwrap();
        self.run_until_idle().unwrap();
    }

    fn run_until_idle(&mut self) -> Result<(), Halt> {
        loop {
            self.core.advance(self.now)?;
            let outputs: Vec<Output> = std::iter::from_fn(|| self.core.poll_output()).collect();
            let inputs: Vec<Input> =
                outputs.into_iter().filter_map(|output| self.execute_output(output)).collect();
            if inputs.is_empty() {
                return Ok(());
            }
            for input in inputs {
                self.core.handle(self.now, input)?;
            }
        }
    }

    fn input(&mut self, input: Input) {
        self.try_input(input).unwrap();
    }

    /// Does the work of the log, the applier and the peers.
    fn execute_output(&mut self, output: Output) -> Option<Input> {
        match output {
            Output::Persist { number, write } if !self.holds_writes => {
                self.log.write(&[write]).unwrap();
                Some(Input::Persisted { number, log_bytes: self.log.bytes() })
            }
            Output::Apply { generation, entries } if !self.holds_applies => {
                let index = entries.last().unwrap().index;
                let replies = entries.iter().map(|entry| AppliedReply {
                    index: entry.index,
                    executed_at: entry.index,
                    reply: Ok(EncodedResponse::default()),
                });
                let replies = replies.collect();
                let nodes = None;
                entries.iter().for_each(|entry| self.apply(entry));
                let pins = Some(self.pins.clone());
                let time = self.clock.time;
                let unconfirmed_ms = self.clock.clock.unconfirmed();
                Some(Input::Applied {
                    generation,
                    index,
                    replies,
                    pins,
                    nodes,
                    time,
                    unconfirmed: unconfirmed_ms,
                })
            }
            Output::FlushState { .. } => {
                let index = self.core.applied_index();
                Some(Input::Flushed { index, state_bytes: self.state_bytes })
            }
            Output::CompactLog { start } => {
                self.log.compact_to(start.index).unwrap();
                Some(Input::Compacted { log_bytes: self.log.bytes() })
            }
            Output::Send { to, ref bytes, .. } if self.peers.contains(&to.0) => {
                let response = self.respond(&decode_message(bytes).unwrap());
                self.outputs.push(output);
                response.map(|response| self.message_input(&response))
            }
            output => {
                self.outputs.push(output);
                None
            }
        }
    }

    /// Applies commands about pins and the clock, as the state machine does.
    fn apply(&mut self, entry: &Committed) {
        let Payload::Command(bytes) = &entry.payload else { return };
        let Ok((monotonic_ms, request)) = codec::decode_entry(bytes.clone()) else { return };
        self.clock.pass_time(monotonic_ms);
        let renewed_at = self.clock.time.monotonic;
        match codec::decode_request(request).map(|request| request.command) {
            Ok(Command::SetPin(pin)) => {
                let receiver = NodeId(pin.receiver);
                let index = pin.index;
                // A pin without a snapshot has an empty id.
                let id = <[u8; 32]>::try_from(&pin.snapshot_id[..]).ok();
                let snapshot = id.map(|id| (ratoon_snapshot_proto::Digest(id), NodeId(pin.source)));
                self.pins.retain(|pin| pin.receiver != receiver);
                self.pins.push(Pin { receiver, index, snapshot, renewed_at });
            }
            Ok(Command::StepClock(step)) => {
                self.clock.step(step.by_ms, step.is_confirmed);
            }
            Ok(Command::ReleasePin(release)) => {
                self.pins.retain(|pin| pin.receiver.0 != release.receiver);
            }
            _ => {}
        }
    }

    /// Starts the core again with its log and a state at an earlier index.
    fn restart(&mut self, applied: Index) -> Result<(), Halt> {
        let node = self.core.cx.config.node.0;
        let boot = Boot { time: self.clock.time, ..boot(self.log.hard_state(), applied) };
        self.core = start(node, boot, &self.log, self.now)?;
        Ok(())
    }

    /// The response of a correct peer.
    fn respond(&self, to: &Message) -> Option<Message> {
        use MessageType as T;
        let kind = match to.get_msg_type() {
            T::MsgRequestPreVote => T::MsgRequestPreVoteResponse,
            T::MsgRequestVote => T::MsgRequestVoteResponse,
            T::MsgHeartbeat => T::MsgHeartbeatResponse,
            T::MsgAppend => T::MsgAppendResponse,
            _ => return None,
        };
        let mut response = message(kind, to.to, to.from, to.term);
        response.context = to.context.clone();
        if kind == T::MsgAppendResponse {
            response.index = to.get_entries().last().map_or(to.index, |entry| entry.index);
            if to.to == self.empty_peer {
                response.index = to.index;
                response.reject = true;
            }
        }
        Some(response)
    }

    fn message_input(&self, message: &Message) -> Input {
        let from = NodeId(message.from);
        let bytes = encode_message(message);
        let sent_unix_ms = self.now.unix.as_millis().saturating_add_signed(self.ahead_ms);
        let report = PeerReport {
            sent_at: UnixTime::from_millis(sent_unix_ms),
            clock_ahead_ms: 0,
            spare_disk_bytes: self.peer_disk_bytes,
            sync_latency: None,
            needed_after: self.needed_after,
            is_intact: true,
        };
        Input::Message { from, bytes, report, embedded: None, lineage: None, mark: None }
    }

    fn deliver(&mut self, message: Message) {
        self.input(self.message_input(&message));
    }

    fn ticks(&mut self, count: usize) {
        for _ in 0..count {
            self.now.instant += Duration::from_millis(TICK_MS);
            self.now.unix += Duration::from_millis(TICK_MS);
            self.input(Input::Tick);
        }
    }

    /// Executes delayed outputs and their consequences, in order.
    fn release(&mut self) {
        let is_held =
            |output: &Output| matches!(output, Output::Persist { .. } | Output::Apply { .. });
        while let Some(at) = self.outputs.iter().position(is_held) {
            let output = self.outputs.remove(at);
            self.holds_writes = false;
            self.holds_applies = false;
            let input = self.execute_output(output).unwrap();
            self.holds_writes = true;
            self.holds_applies = true;
            self.input(input);
        }
        self.holds_writes = false;
        self.holds_applies = false;
    }

    fn request(&mut self, request: ClientRequest) -> RequestId {
        self.last_request += 1;
        let request_id = self.last_request;
        self.input(Input::Client { request_id, request, route: Route::AnyLeader });
        request_id
    }

    /// Proposes a command with arbitrary content.
    fn write(&mut self, bytes: usize) -> RequestId {
        self.request(ClientRequest::Propose(Bytes::from(vec![7; bytes])))
    }

    /// Shows a leader that its quorum is fast, so that it admits 16 MB. It discards all outputs.
    fn widen_window(&mut self) {
        self.write(4_000_000);
        self.outputs.clear();
    }

    fn answer(&self, id: RequestId) -> Option<Result<Answer, Failure>> {
        self.outputs.iter().find_map(|output| match output {
            Output::Answer { request_id, result } if *request_id == id => Some(result.clone()),
            _ => None,
        })
    }

    fn refusal(&self, id: RequestId) -> Option<Code> {
        self.answer(id).and_then(Result::err).map(|failure| failure.code)
    }

    /// Removes and returns the messages of one type.
    fn take_sent(&mut self, kind: MessageType) -> Vec<Message> {
        let sent = self.outputs.extract_if(.., |output| match output {
            Output::Send { bytes, .. } => decode_message(bytes).unwrap().get_msg_type() == kind,
            _ => false,
        });
        let bytes = sent.map(|output| match output {
            Output::Send { bytes, .. } => decode_message(&bytes).unwrap(),
            _ => unreachable!(),
        });
        bytes.collect()
    }

    /// Removes matching outputs and returns their number.
    fn take(&mut self, is_wanted: impl Fn(&Output) -> bool) -> usize {
        self.outputs.extract_if(.., |output| is_wanted(output)).count()
    }

    fn term(&self) -> u64 {
        self.core.cx.raw.raft.term
    }
}

fn message(kind: MessageType, from: u64, to: u64, term: u64) -> Message {
    let mut message = Message::default();
    message.set_msg_type(kind);
    message.from = from;
    message.to = to;
    message.term = term;
    message
}

fn entry(index: Index, term: u64, data: Vec<u8>) -> Entry {
    let mut entry = Entry::default();
    entry.index = index;
    entry.term = term;
    entry.data = Bytes::from(data);
    entry
}

fn snapshot_at(index: Index) -> SnapshotMeta {
    let id = ratoon_snapshot_proto::Digest::of(&index.to_be_bytes());
    SnapshotMeta { id, index, term: Term(2), conf_state: members() }
}

fn offer_at(index: Index) -> Offer {
    Offer { meta: snapshot_at(index), total_bytes: 1 << 40, parts: 9, manifest_bytes: 900 }
}

#[test]
fn a_log_that_contradicts_the_state_is_an_error() {
    let good = HardState { term: Term(1), vote: 0, commit: START.index };
    let log = MemoryLog::create(START, good);
    let now = Now { instant: Instant::ZERO, unix: UnixTime::ZERO };
    let last = START.index;
    let cases = [
        ("the state ends before the log begins", good, last - 1),
        ("the state ends after the log", good, last + 1),
        ("more was committed than the log contains", HardState { commit: last + 1, ..good }, last),
        ("the log begins in a later term", HardState { term: Term(0), ..good }, last),
    ];
    for (case, hard_state, applied) in cases {
        let error = start(1, boot(hard_state, applied), &log, now).err();
        assert!(matches!(error, Some(Halt::Boot(_))), "{case}: {error:?}");
    }
    // A change of the commit index alone is not written. So after a restart, the applied index may
    // be higher than the commit index on disk. The core corrects this, because raft-rs would panic.
    let core = start(1, boot(HardState { commit: 0, ..good }, last), &log, now).unwrap();
    assert_eq!(core.commit_index(), last);
}

#[test]
fn a_node_that_cannot_read_its_log_halts_with_that_error() {
    // raft-rs treats some failed reads as missing entries, and panics on others.
    let mut node = Tester::leader();
    node.write(10);
    let applied = node.core.applied_index();
    let compaction = ClientRequest::CompactLog;
    let compaction = Input::Client { request_id: 99, request: compaction, route: Route::AnyLeader };
    for input in [Input::Tick, compaction] {
        node.log.set_unreadable(false);
        node.restart(applied).unwrap();
        node.log.set_unreadable(true);
        // After some ticks it campaigns, and needs the term of its last entry.
        let halt = (0..100).find_map(|_| {
            node.now.instant += Duration::from_millis(TICK_MS);
            node.try_input(input.clone()).err()
        });
        assert!(matches!(halt, Some(Halt::Log(_))), "{input:?}: {halt:?}");
    }
    let halt = node.restart(START.index).unwrap_err();
    assert!(matches!(halt, Halt::Log(_)), "{halt}");
}

#[test]
fn a_membership_change_is_replayed_after_a_crash() {
    // The state stores the membership and the applied index in one batch, so after the crash both
    // are from before the change.
    let mut node = Tester::leader();
    node.request(ClientRequest::Membership(MembershipChange::Promote(NodeId(4)), None));
    node.write(10);
    node.restart(START.index).unwrap();
    assert_eq!(node.core.status().conf_state.voters, [1, 2, 3, 4]);
}

#[test]
fn a_vote_is_sent_only_once_it_is_durable() {
    let mut candidate = Tester { peers: vec![2, 3], holds_writes: true, ..Tester::new(1) };
    candidate.ticks(3 * ELECTION_TICKS);
    assert_eq!(candidate.take_sent(MessageType::MsgRequestVote).len(), 0);
    candidate.release();
    assert_ne!(candidate.take_sent(MessageType::MsgRequestVote).len(), 0);
    let mut voter = Tester { holds_writes: true, ..Tester::new(2) };
    let mut request = message(MessageType::MsgRequestVote, 1, 2, 5);
    request.index = START.index;
    request.log_term = START.term.0;
    voter.deliver(request);
    assert_eq!(voter.take_sent(MessageType::MsgRequestVoteResponse).len(), 0);
    voter.release();
    assert_eq!(voter.take_sent(MessageType::MsgRequestVoteResponse).len(), 1);
}

#[test]
fn a_follower_answers_heartbeats_while_its_disk_is_slow_but_not_once_it_hangs() {
    let mut follower = Tester { holds_writes: true, ..Tester::follower(2) };
    follower.outputs.clear();
    let mut append = message(MessageType::MsgAppend, 1, 2, 2);
    append.index = 6;
    append.log_term = 2;
    append.mut_entries().push(entry(7, 2, Vec::new()));
    follower.deliver(append);

    let answered = (0..20).map(|_| {
        follower.ticks(ELECTION_TICKS - 1);
        follower.deliver(message(MessageType::MsgHeartbeat, 1, 2, 2));
        follower.take_sent(MessageType::MsgHeartbeatResponse).len()
    });
    let answered: Vec<usize> = answered.collect();
    assert_eq!((&answered[..10], answered[19]), (&[1; 10][..], 0));
    assert_eq!(follower.take_sent(MessageType::MsgAppendResponse).len(), 0);
}

#[test]
fn a_node_cannot_apply_its_own_addition_from_the_log() {
    // raft-rs refuses a membership without voters. A node with an empty state would get one from
    // the entry that adds it as a learner. So a new node starts from a snapshot, not from the log.
    let mut node = Tester::new(2);
    let hard_state = node.log.hard_state();
    let boot = Boot { conf_state: ConfState::default(), ..boot(hard_state, START.index) };
    node.core = start(2, boot, &node.log, node.now).unwrap();
    let mut addition = ConfChangeSingle::default();
    addition.set_change_type(ConfChangeType::AddLearnerNode);
    addition.node_id = 2;
    let mut change = ConfChangeV2::default();
    change.mut_changes().push(addition);
    let mut entry = entry(6, 2, change.write_to_bytes().unwrap());
    entry.set_entry_type(EntryType::EntryConfChangeV2);
    let mut append = message(MessageType::MsgAppend, 1, 2, 2);
    append.index = START.index;
    append.log_term = START.term.0;
    append.commit = 6;
    append.mut_entries().push(entry);
    let halt = node.try_input(node.message_input(&append)).unwrap_err();
    assert!(halt.to_string().contains("removed all voters"), "{halt}");
}
