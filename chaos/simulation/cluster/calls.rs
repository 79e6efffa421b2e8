//! Calls between nodes, and the handling of received messages.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, ensure};
use bytes::Bytes;
use parking_lot::Mutex;
use ratoon_api::parse::milliseconds;
use ratoon_core::FEATURES;
use ratoon_core::replica::calls::{self, Call, Known};
use ratoon_core::replica::timing::EXCHANGE_TIMEOUT;
use ratoon_core::replica::{Question, frames};
use ratoon_model::codec::peer::decode_envelope;
use ratoon_model::limits::RAFT_IDLE_TIMEOUT;
use ratoon_model::proto::internal::v1::{peer_request, peer_response};
use ratoon_model::types::{Admission, Code, Failure, NodeId};
use ratoon_raft::{Answer, ClientRequest, Input, Route};

use super::boot::addresses;
use super::clients::{Caller, Response};
use super::machine::{CallFor, MachineEvent};
use super::network::{Channel, Packet};
use super::{Ask, Cluster, Event};
use crate::world::Reply;

/// The origin of a request to a node's core.
#[derive(Debug)]
pub enum Origin {
    /// A client or the operator, with the number of the attempt.
    Caller(Caller, u64),
    /// A peer's call.
    Peer { from: NodeId, call: u64 },
    /// The command at this position in a peer's call.
    Group(Arc<Group>, usize),
    /// The node's maintenance of its own membership.
    Membership,
    /// The operator's maintenance. The operator ignores the response.
    Operator,
    /// A background job of this node, or work for a client or for another cluster.
    Job(Reply<Answer>),
}

/// A peer's call with several commands.
#[derive(Debug)]
pub struct Group {
    pub from: NodeId,
    pub call: u64,
    /// The result of each command; `None` while it has no result yet.
    results: Mutex<Vec<Option<Result<Answer, Failure>>>>,
}

impl Cluster {
    fn take_commands(
        &mut self,
        node: NodeId,
        (from, call): (NodeId, u64),
        commands: Vec<Result<(ClientRequest, Route), Failure>>,
    ) {
        self.figures.forwarded_groups += 1;
        let group = Arc::new(Group { from, call, results: Mutex::new(vec![None; commands.len()]) });
        for (position, command) in commands.into_iter().enumerate() {
            match command {
                Ok((request, route)) => {
                    let origin = Origin::Group(group.clone(), position);
                    let process = self.machine_mut(node).alive();
                    let request_id = process.add_request(origin, Ask::Request(request.clone()));
                    self.report(node, Input::Client { request_id, request, route });
                }
                Err(failure) => self.answer_in_group(node, &group, position, Err(failure)),
            }
        }
    }

    /// Answers the call once all its commands have a result.
    pub(super) fn answer_in_group(
        &mut self,
        node: NodeId,
        group: &Group,
        position: usize,
        result: Result<Answer, Failure>,
    ) {
        let mut results = group.results.lock();
        results[position] = Some(result);
        if let Some(results) = results.iter().cloned().collect() {
            let response = calls::encode_results(results);
            self.send_on_stream(node, group.from, Packet::Reply { call: group.call, response });
        }
    }

    /// Called when a node receives a caller's request.
    pub(super) fn arrive(
        &mut self,
        caller: Caller,
        attempt: u64,
        node: NodeId,
        ask: Ask,
    ) -> Result<()> {
        let now_us = self.now_us;
        let machine = self.machine_mut(node);
        if let Some(until) = machine.paused_until(now_us) {
            machine.delayed_requests += 1;
            self.push_at(until, Event::Arrive { caller, attempt, node, ask });
            return Ok(());
        }
        let Some(process) = &mut machine.process else {
            self.respond(caller, attempt, Response::NeverSent);
            return Ok(());
        };
        let origin = Origin::Caller(caller, attempt);
        let input = match ask.clone() {
            Ask::Operation(operation) => return self.start_operation(node, attempt, operation),
            Ask::Request(request) => {
                let request_id = process.add_request(origin, ask);
                Input::Client { request_id, request, route: Route::AnyLeader }
            }
            Ask::Get(_) => Input::Read { request_id: process.add_request(origin, ask) },
        };
        self.report(node, input);
        Ok(())
    }

    /// Calls a peer. A call without a time limit ends with its response or its connection.
    pub(super) fn call(
        &mut self,
        node: NodeId,
        to: NodeId,
        request: Bytes,
        limit_ms: Option<u64>,
        on_behalf: CallFor,
    ) {
        let call = self.name();
        let never = |reason: &str| Failure::new(Code::Unavailable, format!("never sent: {reason}"));
        let process = self.machine_mut(node).alive();
        process.calls.insert(call, (to, on_behalf));
        if !process.addresses.contains_key(&to) {
            return self.end_call(node, call, Err(never("no address")));
        }
        if self.is_down(node, to) && self.random.chance(700) {
            return self.end_call(node, call, Err(never("the link is down")));
        }
        if let Some(limit_ms) = limit_ms {
            self.push_machine(node, limit_ms * 1_000, MachineEvent::CallTimeout(call));
        }
        let packet = Packet::Call { call, request };
        if self.has_lost(node, to) {
            return self.lose(node, to, &packet);
        }
        self.send_on_stream(node, to, packet);
    }

    /// Drops a packet. If it is part of a call, the caller later notices the broken connection.
    fn lose(&mut self, from: NodeId, to: NodeId, packet: &Packet) {
        match *packet {
            Packet::Call { call, .. } => self.break_call(from, call),
            Packet::Reply { call, .. } => self.break_call(to, call),
            Packet::Frame(_) | Packet::Removed => {}
        }
    }

    pub(super) fn break_call(&mut self, caller: NodeId, call: u64) {
        let delay_us = self.random.magnitude(100, RAFT_IDLE_TIMEOUT.as_micros() as u64);
        self.push_machine(caller, delay_us, MachineEvent::CallTimeout(call));
    }

    /// Whether `to` is unreachable at the address that `from` connects to.
    pub(super) fn is_down(&mut self, from: NodeId, to: NodeId) -> bool {
        let is_down = self.machines.get(&to).is_none_or(|machine| machine.process.is_none());
        is_down || self.has_lost(from, to)
    }

    /// Whether `to` has moved, and `from` has not found it yet. Dials it if that is due.
    pub(super) fn has_lost(&mut self, from: NodeId, to: NodeId) -> bool {
        let Some(machine) = self.machines.get(&to) else { return false };
        let current = addresses(to, machine.moves).raft;
        let now_us = self.now_us;
        let process = self.machines.get_mut(&from).expect("it sends").alive();
        let Some(known) = process.addresses.get(&to) else { return true };
        let connection = process.connections.entry(to).or_default();
        let lasted_us = match &connection.established {
            Some((address, _)) if *address == current => return false,
            Some((_, since_us)) => now_us - since_us,
            None if now_us < connection.next_attempt_us => return true,
            None if connection.dialler.next_address(known) == current => {
                connection.established = Some((current, now_us));
                return false;
            }
            None => {
                self.figures.redials += 1;
                0
            }
        };
        let draw = |most| self.random.between(0, most);
        let pause = connection.dialler.pause(Duration::from_millis(lasted_us / 1_000), draw);
        connection.established = None;
        connection.next_attempt_us = now_us + milliseconds(pause) * 1_000;
        true
    }

    /// Tells `node` the address of `from`, which a message from that node reveals.
    fn hear(&mut self, node: NodeId, from: NodeId) {
        let current = addresses(from, self.machine(from).moves).raft;
        let process = self.machine_mut(node).alive();
        let known = process.addresses.entry(from).or_insert_with(|| current.clone());
        let connection = process.connections.entry(from).or_default();
        if connection.established.as_ref().is_none_or(|(address, _)| *address != current) {
            connection.dialler.handle_heard(known, current);
        }
    }

    pub(super) fn set_address(&mut self, node: NodeId, other: NodeId, address: Option<&str>) {
        let process = self.machine_mut(node).alive();
        let before = match address {
            Some(address) => process.addresses.insert(other, address.to_owned()),
            None => process.addresses.remove(&other),
        };
        if before.as_deref() != address
            && let Some(connection) = process.connections.get_mut(&other)
        {
            connection.dialler.forget_heard();
            connection.established = None;
        }
    }

    fn learn(&mut self, node: NodeId, known: Known) {
        let (index, term) = known.committed;
        self.report(node, Input::Committed(index, term));
        let book = self.machine_mut(node).alive().book.clone();
        book.merge(known.addresses);
        for (other, address) in book.others() {
            self.set_address(node, other, Some(&address));
        }
    }

    /// Like `learn`, from an exchange that `caller` has begun. A probe takes no time.
    fn learn_from_caller(&mut self, node: NodeId, caller: NodeId, known: Known) {
        let book = self.machine_mut(node).alive().book.clone();
        if let Some(probe) = book.merge_call(caller, known.addresses) {
            let machine = self.machine(caller);
            let has_answered = machine.process.is_some()
                && probe.claimed.raft == addresses(caller, machine.moves).raft
                && self.network.is_connected(node, caller);
            book.end_probe(probe, has_answered);
        }
        self.learn(node, Known { addresses: Vec::new(), committed: known.committed });
    }

    /// Sends a packet that arrives unless the connection breaks.
    pub(super) fn send_on_stream(&mut self, from: NodeId, to: NodeId, packet: Packet) {
        match self.stream_delay(Channel::Raft, from, to, packet.bytes()) {
            Some(delay) => self.push(delay, Event::Deliver { from, to, packet }),
            None => self.lose(from, to, &packet),
        }
    }

    pub(super) fn call_timed_out(&mut self, node: NodeId, call: u64) {
        let failure = Failure::new(Code::OutcomeUnknown, "no answer in time");
        self.end_call(node, call, Err(failure));
    }

    fn end_call(&mut self, node: NodeId, call: u64, response: Result<Bytes, Failure>) {
        let Some(process) = &mut self.machine_mut(node).process else { return };
        let Some((to, on_behalf)) = process.calls.remove(&call) else { return };
        let decode = |bytes| calls::decode_response(to, bytes);
        match on_behalf {
            CallFor::Clients(forwarding) => {
                forwarding.finish(response).into_iter().for_each(|input| self.report(node, input));
            }
            CallFor::Scrub(reply) => {
                drop(reply.send(response.and_then(decode).and_then(calls::scrub_answer)))
            }
            CallFor::Membership => {
                let answer = response.and_then(decode).and_then(|body| {
                    if let Some(peer_response::Body::Addresses(known)) = body {
                        self.learn(node, calls::decode_known(known)?);
                    }
                    Ok(())
                });
                self.membership_answered(node, Some(answer));
            }
        }
    }

    /// Called when a node receives a packet from a peer.
    pub(super) fn deliver(&mut self, from: NodeId, to: NodeId, packet: Packet) -> Result<()> {
        let now_us = self.now_us;
        let is_cut = self.network.is_cut(from, to);
        // An enrolled node that has not started yet has no machine.
        if (is_cut && self.random.chance(500)) || !self.machines.contains_key(&to) {
            self.lose(from, to, &packet);
            return Ok(());
        }
        let machine = self.machine_mut(to);
        if let Some(until) = machine.paused_until(now_us) {
            machine.delayed_requests += u64::from(matches!(packet, Packet::Call { .. }));
            self.push_at(until, Event::Deliver { from, to, packet });
            return Ok(());
        }
        let Some(process) = &mut machine.process else {
            self.lose(from, to, &packet);
            return Ok(());
        };
        let keyring = &process.live.register().keyring;
        let admission = keyring.admit(&self.machine(from).disk.chain);
        ensure!(admission != Admission::Unregistered, "node {to} refuses the key of node {from}");
        let refused = keyring.refuse_removed(from);
        if refused.is_ok() && !matches!(packet, Packet::Reply { .. }) {
            self.hear(to, from);
        }
        match packet {
            Packet::Call { call, request } => {
                let response = match refused.and_then(|()| calls::decode(FEATURES, from, request)) {
                    Ok(Call::Client(request, route)) => {
                        let ask = Ask::Request(request.clone());
                        let process = self.machine_mut(to).alive();
                        let request_id = process.add_request(Origin::Peer { from, call }, ask);
                        self.report(to, Input::Client { request_id, request, route });
                        return Ok(());
                    }
                    Ok(Call::Commands(commands)) => {
                        self.take_commands(to, (from, call), commands);
                        return Ok(());
                    }
                    Ok(Call::Addresses(known)) => self.answer_exchange(to, from, known).map(Some),
                    Ok(Call::Scrub(call)) => {
                        self.answer_scrub(to, call).map(peer_response::Body::Scrub).map(Some)
                    }
                    Ok(_) => Ok(None),
                    Err(failure) => Err(failure),
                };
                let response = calls::encode_response(response);
                self.send_on_stream(to, from, Packet::Reply { call, response });
            }
            Packet::Reply { call, response } => self.end_call(to, call, Ok(response)),
            // A node that was removed itself cannot remove others.
            Packet::Removed if refused.is_ok() => self.retire(to),
            Packet::Removed => {}
            Packet::Frame(_) if refused.is_err() => {
                self.send_on_stream(to, from, Packet::Removed);
            }
            Packet::Frame(bytes) => {
                if let Some(input) = frames::input(from, decode_envelope(bytes)?)? {
                    self.report(to, input);
                }
            }
        }
        Ok(())
    }

    fn answer_exchange(
        &mut self,
        node: NodeId,
        from: NodeId,
        known: Known,
    ) -> Result<peer_response::Body, Failure> {
        known.admit_from_other_machine(from)?;
        self.learn_from_caller(node, from, known);
        let known = self.machine_mut(node).alive().known();
        Ok(peer_response::Body::Addresses(calls::encode_known(known)))
    }

    pub(super) fn watch_membership(&mut self, node: NodeId) {
        let now = self.machine(node).now(self.now_us).instant;
        self.seek(node);
        self.save_seeds(node);
        let process = self.machine_mut(node).alive();
        let raft_status = process.core.status();
        let condition = process.live.health.condition();
        match process.membership.next(now, raft_status, &process.nodes, condition) {
            None => self.membership_answered(node, None),
            Some(Question::Addresses(to)) => {
                let known = calls::encode_known(process.known_with_candidate());
                let request = calls::encode_body(peer_request::Body::Addresses(known));
                self.call(
                    node,
                    to,
                    request,
                    Some(milliseconds(EXCHANGE_TIMEOUT)),
                    CallFor::Membership,
                );
            }
            Some(Question::Request(Some(to), request)) => {
                let limit_ms = Some(self.settings.request_timeout_ms);
                self.call(node, to, calls::encode_request(&request), limit_ms, CallFor::Membership);
            }
            Some(Question::Request(None, request)) => {
                let request_id =
                    process.add_request(Origin::Membership, Ask::Request(request.clone()));
                self.report(node, Input::Client { request_id, request, route: Route::AnyLeader });
            }
        }
    }

    pub(super) fn membership_answered(
        &mut self,
        node: NodeId,
        answer: Option<Result<(), Failure>>,
    ) {
        self.trace.describe(self.now_us, node, || format!("membership: {answer:?}"));
        match self.machine_mut(node).alive().membership.answered(answer) {
            Ok(pause_ms) => {
                self.push_machine(
                    node,
                    milliseconds(pause_ms * 1_000),
                    MachineEvent::WatchMembership,
                );
            }
            Err(_) => self.retire(node),
        }
    }

    /// Looks for the cluster. A node that moves is started with a host name that resolves to any
    /// running node (`--peer`). It connects to this name, and exchanges addresses with the node there.
    fn seek(&mut self, node: NodeId) {
        let process = self.machine_mut(node).alive();
        let (book, leader) = (process.book.clone(), process.core.status().leader);
        if self.settings.moves == 0 || !book.must_seek(leader, |to| !self.is_down(node, to)) {
            return;
        }
        let mut others = self.members();
        others.retain(|other| *other != node && self.machine(*other).process.is_some());
        if others.is_empty() {
            return;
        }
        let found = *self.random.pick(&others);
        if !self.network.is_connected(node, found) || self.refuses(found, node) {
            return;
        }
        self.hear(found, node);
        let own = self.machine_mut(node).alive().known_with_candidate();
        let theirs = self.machine_mut(found).alive().known();
        self.learn(node, theirs);
        self.learn_from_caller(found, node, own);
    }

    /// Whether a node refuses a peer because it was removed. Then it tells the peer.
    pub(super) fn refuses(&mut self, node: NodeId, peer: NodeId) -> bool {
        let process = self.machine_mut(node).alive();
        let is_removed = process.live.register().keyring.is_removed(peer);
        if is_removed {
            self.send_on_stream(node, peer, Packet::Removed);
        }
        is_removed
    }

    /// Called when the cluster answered that it has removed this node. The node stops permanently.
    pub(super) fn retire(&mut self, node: NodeId) {
        self.trace.note(self.now_us, node, "retire", []);
        self.figures.nodes_retired += 1;
        self.checks.retires(node);
        let machine = self.machine_mut(node);
        machine.is_retired = true;
        machine.process = None;
        self.checks.crash(node);
    }
}
