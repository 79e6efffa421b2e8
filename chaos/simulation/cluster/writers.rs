//! The clients of the liveness phase. They put large values, with the timeouts and pauses of the
//! client library, and never give up.

use anyhow::Result;
use bytes::Bytes;
use ratoon_api::retry;
use ratoon_history::random::Random;
use ratoon_history::{Effect, OperationId, Outcome};
use ratoon_model::types::{
    Action, Code, Command, Condition, NodeId, SessionSequence, Write, WriteBatch,
};
use ratoon_raft::{Answer, Input};

use super::calls::Origin;
use super::clients::{Caller, ClientEvent, Response, collection, propose};
use super::{Ask, Cluster, Event};
use crate::responses::{existed, session_in};

/// The smallest value of a writer. The values of all other clients are smaller.
pub const VALUE_BYTES_MIN: u64 = 5_000;

pub struct Writer {
    writes_left: u64,
    value_bytes: u64,
    /// Whether an attempt goes on while its node responds to probes, as in the client library.
    /// Other programs resend their request after a fixed time.
    probes: bool,
    session: Option<SessionSequence>,
    /// The current request, and its operation; `None` for the request that opens the session.
    request: Option<(Ask, Option<OperationId>)>,
    /// The position of the current node among the members. It wraps around.
    endpoint: usize,
    /// The number of the current attempt, among all attempts of this writer.
    attempt: u64,
    /// The node that the current attempt waits for, and the number of its process.
    waits_for: Option<(NodeId, u64)>,
    failures: u32,
}

impl Writer {
    /// Draws writers that put about this many bytes together.
    pub fn draw(random: &mut Random, payload_bytes: u64) -> Vec<Writer> {
        let count = random.between(1, 8);
        let draw = |_| {
            let writes_left = random.magnitude(1, 8);
            Writer {
                writes_left,
                value_bytes: (payload_bytes / count / writes_left).max(VALUE_BYTES_MIN),
                probes: random.chance(500),
                session: None,
                request: None,
                endpoint: random.below(8) as usize,
                attempt: 0,
                waits_for: None,
                failures: 0,
            }
        };
        (0..count).map(draw).collect()
    }

    pub fn writes_left(&self) -> u64 {
        self.writes_left
    }

    pub fn bytes_left(&self) -> u64 {
        self.writes_left * self.value_bytes
    }
}

impl Cluster {
    pub(super) fn start_writers(&mut self) {
        for number in 0..self.liveness.as_ref().map_or(0, |phase| phase.writers.len()) {
            self.push(0, Event::Writer(number, ClientEvent::Next));
        }
    }

    /// A writer; `None` after the end of the phase.
    fn writer(&mut self, number: usize) -> Option<&mut Writer> {
        self.liveness.as_mut().map(|phase| &mut phase.writers[number])
    }

    pub(super) fn writer_event(&mut self, number: usize, event: ClientEvent) -> Result<()> {
        let Some(writer) = self.writer(number) else { return Ok(()) };
        match event {
            ClientEvent::Next if writer.writes_left > 0 => self.send_attempt(number),
            ClientEvent::Impatient(attempt) if attempt == writer.attempt => {
                let Some((node, life)) = writer.waits_for else { return Ok(()) };
                let probes = writer.probes;
                if !probes || !self.is_running(node) || self.machine(node).life != life {
                    self.cancel_attempt(node, number, attempt);
                    return self.writer_answered(number, attempt, Response::Lost);
                }
                self.plan_impatience(number, attempt);
            }
            ClientEvent::Next | ClientEvent::Impatient(_) => {}
        }
        Ok(())
    }

    /// Lets a node notice that a writer has given up an attempt.
    fn cancel_attempt(&mut self, node: NodeId, number: usize, attempt: u64) {
        let Some(process) = &self.machine(node).process else { return };
        let request = process.pending.iter().find(|(_, waiting)| {
            matches!(waiting.origin, Origin::Caller(Caller::Writer(writer), of) if (writer, of) == (number, attempt))
        });
        if let Some((&request_id, _)) = request {
            self.report(node, Input::Cancelled { request_id });
        }
    }

    fn send_attempt(&mut self, number: usize) {
        let phase = self.liveness.as_mut().expect("it has writers");
        if phase.writers[number].request.is_none() {
            let request = self.next_request(number);
            self.writer(number).expect("it exists").request = Some(request);
        }

        let members = self.members();
        let endpoint = self.writer(number).expect("it exists").endpoint;
        let node = members[endpoint % members.len()];
        let life = self.machine(node).life;

        let writer = self.writer(number).expect("it exists");
        writer.attempt += 1;
        writer.waits_for = Some((node, life));
        let attempt = writer.attempt;
        let (ask, _) = writer.request.clone().expect("it was just made");
        self.plan_impatience(number, attempt);
        self.ask(Caller::Writer(number), attempt, node, ask);
    }

    fn plan_impatience(&mut self, number: usize, attempt: u64) {
        let timeout_us = retry::ATTEMPT_TIMEOUT.as_micros() as u64;
        self.push(timeout_us, Event::Writer(number, ClientEvent::Impatient(attempt)));
    }

    fn next_request(&mut self, number: usize) -> (Ask, Option<OperationId>) {
        let mut value = format!("{}.", self.name()).into_bytes();
        let writer = self.writer(number).expect("it exists");
        let Some(session) = &mut writer.session else {
            return (Ask::Request(propose(None, Command::OPEN_SESSION)), None);
        };
        session.sequence += 1;
        let session = *session;

        value.resize(writer.value_bytes as usize, b'v');
        let write = Write {
            collection: collection(),
            key: format!("large{number}").into(),
            condition: Condition::Always,
            action: Action::put(Bytes::from(value), String::new()),
        };
        let batch = WriteBatch { writes: vec![write] };
        let operation = self.checks.history.begin(self.now_us, Effect::Write(batch.clone()));
        (Ask::Request(propose(Some(session), Command::write(batch))), Some(operation))
    }

    pub(super) fn writer_answered(
        &mut self,
        number: usize,
        attempt: u64,
        response: Response,
    ) -> Result<()> {
        let Some(writer) = self.writer(number) else { return Ok(()) };
        if writer.attempt != attempt || writer.waits_for.take().is_none() {
            return Ok(());
        }
        let Response::Answer(Ok(Answer::Applied(index, reply))) = response else {
            self.plan_retry(number, &response);
            return Ok(());
        };

        writer.failures = 0;
        let (_, operation) = writer.request.take().expect("it has waited for one");
        if writer.session.is_none() {
            let session = session_in(&reply);
            writer.session = Some(SessionSequence { session, sequence: 0 });
        }
        if let Some(operation) = operation {
            writer.writes_left -= 1;
            self.checks.end_operation(
                operation,
                self.now_us,
                Outcome::Applied(index, existed(&reply)),
            )?;
        }
        self.push(0, Event::Writer(number, ClientEvent::Next));
        Ok(())
    }

    fn plan_retry(&mut self, number: usize, response: &Response) {
        self.describe(|| format!("writer {number} retries after {response:?}"));
        self.figures.large_retries += 1;
        let endpoints = self.members().len();
        let jitter = self.random.below(1_000) as f64 / 1_000.0;

        let writer = self.writer(number).expect("it exists");
        writer.failures += 1;
        // All nodes pass writes to the same leader, so another node is no help against overload.
        if !matches!(response, Response::Answer(Err(failure)) if failure.code == Code::Overloaded) {
            writer.endpoint += 1;
        }
        let pause = retry::pause(writer.failures, endpoints, jitter);
        self.push(pause.as_micros() as u64, Event::Writer(number, ClientEvent::Next));
    }
}
