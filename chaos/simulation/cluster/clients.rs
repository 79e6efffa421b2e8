//! Clients that read and write a few contended keys in closed loops, with and without sessions.
//! Every value is unique, so that a read identifies the write that it saw.

use std::sync::Arc;

use anyhow::Result;
use bytes::Bytes;
use ratoon_core::FEATURES;
use ratoon_core::replica::calls;
use ratoon_history::{Effect, OperationId, Outcome};
use ratoon_model::types::{
    Action, Code, CollectionName, Command, Condition, Failure, Index, NodeId, Record, Register,
    Request, Retry, SessionSequence, Write, WriteBatch,
};
use ratoon_raft::{Answer, ClientRequest};

use super::{Ask, Cluster, Event};
use crate::responses::{existed, session_in};

/// The origin of a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Caller {
    Client(usize),
    /// A client of the liveness phase.
    Writer(usize),
    Operator,
    /// The generator of random commands.
    Experimenter,
}

/// A response as a caller receives it.
#[derive(Clone, Debug)]
pub enum Response {
    Answer(Result<Answer, Failure>),
    /// A record at an applied index.
    Value(Index, Option<Record>),
    /// An operation of the operator has succeeded.
    Done,
    /// A node was enrolled. `register` is the sponsor's register.
    Enrolled {
        node: NodeId,
        sponsor: NodeId,
        register: Arc<Register>,
    },
    /// The feature level of the cluster after `cluster upgrade --finalize`.
    Finalized {
        level: u32,
    },
    /// The node could not be reached: the request was not executed.
    NeverSent,
    /// The connection broke: the outcome is unknown.
    Lost,
}

/// Number of operations that each client completes after all faults have ended. This shows that the
/// cluster serves requests again.
const CALM_OPERATIONS: u64 = 2;

/// The next event of a client.
#[derive(Debug)]
pub enum ClientEvent {
    /// It starts an operation or retries.
    Next,
    /// An attempt timed out.
    Impatient(u64),
}

pub struct Client {
    uses_session: bool,
    session: Option<u64>,
    sequence: u64,
    attempt: u64,
    /// Waiting for the response to `attempt`.
    waits: bool,
    doing: Option<Doing>,
    /// Operations started since all faults ended.
    begun_in_calm: u64,
    /// The last version it saw of each key, for preconditions.
    seen: std::collections::BTreeMap<Vec<u8>, Index>,
}

struct Doing {
    /// The current operation; `None` while the client opens its session.
    operation: Option<OperationId>,
    ask: Ask,
    /// An earlier attempt may have been executed.
    in_doubt: bool,
    /// Whether the request is deduplicated: executed at most once, however often it is retried.
    once: bool,
}

/// The collection used by clients.
pub fn collection() -> CollectionName {
    CollectionName::parse("default", "quarrel").expect("the name is valid")
}

impl Client {
    pub fn new(uses_session: bool) -> Self {
        Client {
            uses_session,
            session: None,
            sequence: 0,
            attempt: 0,
            waits: false,
            doing: None,
            begun_in_calm: 0,
            seen: Default::default(),
        }
    }

    /// Whether the client has completed its last operations, which it starts after all faults have
    /// ended.
    pub fn is_served(&self) -> bool {
        self.doing.is_none() && self.begun_in_calm == CALM_OPERATIONS
    }
}

impl Cluster {
    /// Starts all clients. Their collection must exist.
    pub(super) fn start_clients(&mut self) {
        self.have_clients_started = true;
        for client in 0..self.clients.len() {
            self.continue_client(client);
        }
        self.plan_experiment();
    }

    /// Lets each client complete its last operations again, if it did so in the liveness phase.
    pub(super) fn restart_clients(&mut self) {
        for client in 0..self.clients.len() {
            if std::mem::take(&mut self.clients[client].begun_in_calm) > 0 {
                self.continue_client(client);
            }
        }
    }

    fn continue_client(&mut self, client: usize) {
        let pause = self.random.interval(self.settings.load.think_ms * 1000);
        self.push(self.lull_us() + pause, Event::Client(client, ClientEvent::Next));
    }

    pub(super) fn clients_are_served(&self) -> bool {
        self.clients.iter().all(Client::is_served)
    }

    pub(super) fn client_event(&mut self, client: usize, event: ClientEvent) -> Result<()> {
        match event {
            ClientEvent::Next if self.clients[client].waits => Ok(()),
            ClientEvent::Next => {
                if self.clients[client].doing.is_none() {
                    if self.calm && self.clients[client].begun_in_calm == CALM_OPERATIONS {
                        return Ok(());
                    }
                    let doing = self.choose(client);
                    let state = &mut self.clients[client];
                    state.begun_in_calm += u64::from(self.calm && doing.operation.is_some());
                    state.doing = Some(doing);
                }
                self.try_again(client);
                Ok(())
            }
            ClientEvent::Impatient(attempt) => {
                let state = &self.clients[client];
                match state.waits && state.attempt == attempt {
                    true => self.take_response(Caller::Client(client), attempt, Response::Lost),
                    false => Ok(()),
                }
            }
        }
    }

    /// Sends the client's current request to a node.
    fn try_again(&mut self, client: usize) {
        let node = self.some_node();
        let state = &mut self.clients[client];
        state.attempt += 1;
        state.waits = true;
        let attempt = state.attempt;
        let caller = Caller::Client(client);
        let ask = state.doing.as_ref().expect("the client has an operation").ask.clone();
        let patience = self.settings.load.patience_ms * 1000;
        self.push(patience, Event::Client(client, ClientEvent::Impatient(attempt)));
        match self.settings.load.multiplexes {
            true => self.multiplex(client, attempt, ask),
            false => self.ask(caller, attempt, node, ask),
        }
    }

    /// Sends an external request to a node.
    pub(super) fn ask(&mut self, caller: Caller, attempt: u64, node: NodeId, ask: Ask) {
        if self.calm || !self.random.chance(self.settings.network.loss) {
            let delay = self.random.interval(self.settings.network.delay_us) + 20;
            self.push(delay, Event::Arrive { caller, attempt, node, ask });
        }
    }

    /// Sends a response to an external caller.
    pub(super) fn respond(&mut self, caller: Caller, attempt: u64, response: Response) {
        if self.calm || !self.random.chance(self.settings.network.loss) {
            let delay = self.random.interval(self.settings.network.delay_us) + 20;
            self.push(delay, Event::Respond { caller, attempt, response });
        }
    }

    /// A random node that was not removed, preferably one that is up.
    pub(super) fn some_node(&mut self) -> NodeId {
        let nodes: Vec<NodeId> = self
            .machines
            .iter()
            .filter(|(_, machine)| !machine.is_retired)
            .map(|(node, _)| *node)
            .collect();
        let mut node = *self.random.pick(&nodes);
        for _ in 0..2 {
            if self.machine(node).process.is_none() {
                node = *self.random.pick(&nodes);
            }
        }
        node
    }

    fn choose(&mut self, client: usize) -> Doing {
        let state = &mut self.clients[client];
        if state.uses_session && state.session.is_none() {
            let ask = Ask::Request(propose(None, Command::OPEN_SESSION));
            return Doing { operation: None, ask, in_doubt: false, once: false };
        }
        let random = &mut self.random;
        let key = |random: &mut ratoon_history::random::Random| {
            format!("key{}", random.below(self.settings.load.keys)).into_bytes()
        };
        let reads = random.chance(self.settings.load.reads);
        // After all faults have ended: first a write, then a read.
        let reads = if self.calm { state.begun_in_calm > 0 } else { reads };
        if reads {
            let key = key(random);
            let effect = Effect::Get(key.clone());
            let operation = Some(self.checks.history.begin(self.now_us, effect));
            return Doing { operation, ask: Ask::Get(key), in_doubt: false, once: true };
        }
        let value_bytes = random.magnitude(8, self.settings.load.value_bytes_max);
        let count = if random.chance(100) { 1 + random.below(4) } else { 1 };
        let mut keys: Vec<Vec<u8>> = (0..count).map(|_| key(random)).collect();
        keys.sort();
        keys.dedup();
        let mut writes = Vec::new();
        for key in keys {
            let condition = match random.below(10) {
                0 => Condition::Absent,
                1..4 => match state.seen.get(&key) {
                    Some(0) => Condition::Absent,
                    Some(version) => Condition::Version(*version),
                    None => Condition::Always,
                },
                _ => Condition::Always,
            };
            self.next_name += 1;
            let mut value = format!("{}.", self.next_name).into_bytes();
            value.resize((value_bytes as usize).max(value.len()), b'v');
            let action = match random.below(10) {
                0 | 1 => Action::Delete,
                _ => Action::put(Bytes::from(value), String::new()),
            };
            writes.push(Write { collection: collection(), key: key.into(), condition, action });
        }
        let batch = WriteBatch { writes };
        let once = state.session.is_some();
        let position = state.session.map(|session| {
            state.sequence += 1;
            SessionSequence { session, sequence: state.sequence }
        });
        let effect = Effect::Write(batch.clone());
        let operation = Some(self.checks.history.begin(self.now_us, effect));
        let ask = Ask::Request(propose(position, Command::write(batch)));
        Doing { operation, ask, in_doubt: false, once }
    }

    pub(super) fn take_response(
        &mut self,
        caller: Caller,
        attempt: u64,
        response: Response,
    ) -> Result<()> {
        let client = match caller {
            Caller::Client(client) => client,
            Caller::Writer(number) => return self.writer_answered(number, attempt, response),
            Caller::Operator => return self.operator_response(attempt, response),
            Caller::Experimenter => {
                self.experiment_answered(attempt, response);
                return Ok(());
            }
        };
        let state = &mut self.clients[client];
        if !state.waits || state.attempt != attempt {
            return Ok(());
        }
        state.waits = false;
        let mut doing = state.doing.take().expect("the client has an operation");
        self.trace
            .describe(self.now_us, NodeId(0), || format!("client {client} receives {response:?}"));
        if let Response::Answer(Err(Failure { code: Code::DiskFull, .. })) = response {
            self.figures.refused_by_full_disks += 1;
        }
        let Some(outcome) = judge(&doing, &response) else {
            // The request was not executed, or may safely be sent again: retry at another node.
            doing.in_doubt |= leaves_doubt(&response);
            let gives_up = self.random.chance(if self.calm { 0 } else { 30 });
            if gives_up && let Some(operation) = doing.operation {
                let outcome = if doing.in_doubt { Outcome::Unknown } else { Outcome::NotDone };
                self.end_operation(operation, outcome)?;
            } else {
                self.clients[client].doing = Some(doing);
            }
            self.continue_client(client);
            return Ok(());
        };
        match (doing.operation, response) {
            (Some(operation), response) => {
                self.note_seen(client, operation, &response);
                self.end_operation(operation, outcome)?;
            }
            (None, Response::Answer(Ok(Answer::Applied(_, response)))) => {
                let session = session_in(&response);
                self.clients[client].session = Some(session);
                self.clients[client].sequence = 0;
            }
            (None, _) => {}
        }
        self.continue_client(client);
        Ok(())
    }

    fn end_operation(&mut self, id: OperationId, outcome: Outcome) -> Result<()> {
        self.figures.operations += 1;
        self.figures.unknown += u64::from(outcome == Outcome::Unknown);
        self.checks.end_operation(id, self.now_us, outcome)
    }

    fn note_seen(&mut self, client: usize, operation: OperationId, response: &Response) {
        let seen = &mut self.clients[client].seen;
        match (self.checks.history.effect(operation), response) {
            (Effect::Get(key), Response::Value(_, record)) => {
                seen.insert(key.clone(), record.as_ref().map_or(0, |record| record.version));
            }
            (Effect::Write(batch), Response::Answer(Ok(Answer::Applied(index, _)))) => {
                for write in &batch.writes {
                    let version = if matches!(write.action, Action::Delete) { 0 } else { *index };
                    seen.insert(write.key.to_vec(), version);
                }
            }
            _ => {}
        }
    }
}

/// Encodes a command as a client does.
pub fn propose(session: Option<SessionSequence>, command: Command) -> ClientRequest {
    calls::proposal(FEATURES, &Request { session, client: None, command })
}

/// Whether the outcome is unknown after this response: the command may have been executed, or may
/// still be executed.
fn leaves_doubt(response: &Response) -> bool {
    match response {
        Response::Lost => true,
        Response::Answer(Err(failure)) => failure.retry == Retry::Unknown,
        _ => false,
    }
}

/// The outcome of an operation; None: retry.
fn judge(doing: &Doing, response: &Response) -> Option<Outcome> {
    match response {
        Response::Answer(Ok(Answer::Applied(index, reply))) => {
            Some(Outcome::Applied(*index, existed(reply)))
        }
        Response::Value(index, record) => {
            let value = record.as_ref().map(|record| (record.version, record.value.clone()));
            Some(Outcome::Read(*index, value))
        }
        Response::Answer(Err(failure)) if failure.code == Code::ConditionFailed => {
            Some(Outcome::ConditionFailed)
        }
        Response::Answer(Ok(_)) => Some(Outcome::Broken(format!("{response:?}"))),
        Response::Answer(Err(failure)) if failure.retry == Retry::Never => {
            Some(Outcome::Broken(failure.to_string()))
        }
        _ if leaves_doubt(response) && !doing.once => Some(Outcome::Unknown),
        _ => None,
    }
}
