//! The operator: creates the collection, enrolls and removes nodes, and transfers the leadership.

use std::collections::VecDeque;
use std::sync::Arc;

use anyhow::{Result, bail};
use ratoon_core::raft::{Answer, ClientRequest};
use ratoon_core::types::{
    Code, Command, MembershipChange, NodeId, Register, Reply, Retry, SessionSequence,
    SettingsChange,
};

use super::boot::addresses;
use super::clients::{Caller, Response, collection, propose};
use super::{Ask, Cluster, Event, keys};

/// Time limit of a request.
const PATIENCE_US: u64 = 8_000_000;

#[derive(Default)]
pub struct Operator {
    session: Option<u64>,
    sequence: u64,
    attempt: u64,
    waits_since_us: Option<u64>,
    doing: Option<Step>,
    next: VecDeque<Step>,
    began: bool,
    tokens: u64,
    next_node: u64,
    /// A removal was refused, but an earlier attempt of it may still be executed.
    removal_in_doubt: bool,
}

#[derive(Clone, Debug)]
enum Step {
    OpenSession,
    CreateCollection,
    CreateToken {
        number: u64,
        learner: bool,
    },
    /// This step and the next contain the register of the node that has prepared them. It may be old.
    RedeemToken {
        number: u64,
        sponsor: NodeId,
        register: Arc<Register>,
    },
    Rotate(Arc<Register>),
    Remove(NodeId),
    Promote(NodeId),
    Transfer(NodeId),
}

impl Cluster {
    pub(super) fn operate(&mut self) -> Result<()> {
        let now_us = self.now_us;
        if let Some(since) = self.operator.waits_since_us {
            if since + PATIENCE_US > now_us {
                self.push(1_000_000, Event::Operator);
                return Ok(());
            }
            self.operator.waits_since_us = None;
        }
        if !std::mem::replace(&mut self.operator.began, true) {
            self.operator.next = [Step::OpenSession, Step::CreateCollection].into();
        }
        if self.operator.doing.is_none() {
            self.operator.doing = self.operator.next.pop_front();
            if self.operator.doing.is_none() {
                self.plan_steps();
                self.operator.doing = self.operator.next.pop_front();
            }
            self.operator.sequence += u64::from(self.operator.doing.is_some());
        }
        if let Some(step) = self.operator.doing.clone() {
            self.operator.attempt += 1;
            self.operator.waits_since_us = Some(now_us);
            let (attempt, request) = (self.operator.attempt, self.request_of(&step));
            let node = self.some_node();
            self.trace.describe(now_us, node, || format!("operator: {step:?}"));
            self.ask(Caller::Operator, attempt, node, Ask::Request(request));
        }
        let pause = match (self.calm, self.members().len() as u64) {
            (true, _) => 200_000,
            (_, members) if members < self.settings.members_wanted => 100_000,
            _ => match self.settings.faults.operator_ms {
                0 => 500_000,
                mean => self.random.interval(mean * 1000),
            },
        };
        self.push(pause, Event::Operator);
        Ok(())
    }

    pub(super) fn operator_is_idle(&self) -> bool {
        let is_idle = self.operator.doing.is_none() && self.operator.next.is_empty();
        is_idle && self.lost_members().is_empty()
    }

    /// Whether a removal is in progress, or an abandoned one may still be executed.
    pub(super) fn operator_removes(&self) -> bool {
        let mut steps = self.operator.doing.iter().chain(&self.operator.next);
        self.operator.removal_in_doubt || steps.any(|step| matches!(step, Step::Remove(_)))
    }

    /// Machines that are in the cluster, or will be.
    pub(super) fn members(&self) -> Vec<NodeId> {
        let alive = self.machines.iter().filter(|(_, machine)| !machine.is_retired);
        alive.map(|(node, _)| *node).filter(|node| !self.checks.is_removed(*node)).collect()
    }

    fn plan_steps(&mut self) {
        if let Some(lost) = self.lost_members().first() {
            // Remove lost machines from the membership before anything else.
            self.operator.next.push_back(Step::Remove(*lost));
            return;
        }
        if self.calm {
            return;
        }
        let members = self.members();
        let count = members.len() as u64;
        let settings = &self.settings;
        let may_change = settings.faults.operator_ms > 0;
        let enrol = count < settings.members_wanted
            || (may_change && count < settings.members_max && self.random.chance(400));
        let sponsor = *self.random.pick(&members);
        let Some(process) = &self.machine(sponsor).process else { return };
        let register = process.live.register();
        if may_change && self.random.chance(150) {
            self.operator.next.push_back(Step::Rotate(register.clone()));
        }
        if enrol {
            self.operator.tokens += 1;
            let number = self.operator.tokens;
            let learner = self.random.chance(settings.learners);
            let steps = [
                Step::CreateToken { number, learner },
                Step::RedeemToken { number, sponsor, register },
            ];
            self.operator.next.extend(steps);
        } else if may_change {
            let node = *self.random.pick(&members);
            let step = match self.random.below(4) {
                0 if count > 2 && !self.needs_all_nodes() => Step::Remove(node),
                1 => Step::Promote(node),
                _ => Step::Transfer(node),
            };
            self.operator.next.push_back(step);
        }
    }

    fn request_of(&self, step: &Step) -> ClientRequest {
        let operator = &self.operator;
        let in_session = |command| {
            let session = operator.session.unwrap_or(0);
            propose(Some(SessionSequence { session, sequence: operator.sequence }), command)
        };
        match step {
            Step::OpenSession => propose(None, Command::OPEN_SESSION),
            Step::CreateCollection => {
                let history_ms = Some(self.settings.load.history_ms);
                let settings = SettingsChange { history_ms, ..SettingsChange::default() };
                let create = Command::create_collection_with(collection(), settings);
                in_session(create)
            }
            Step::CreateToken { number, learner } => in_session(Command::create_token(
                keys::key(*number),
                3 * 24 * 3_600_000,
                *learner,
                String::new(),
            )),
            // A joining machine has no session.
            Step::RedeemToken { number, sponsor, register } => propose(
                None,
                Command::redeem_token(
                    keys::key(*number),
                    addresses(NodeId(operator.next_node + 2), 0),
                    keys::join_keys(*sponsor, &register.keyring, *number),
                ),
            ),
            Step::Rotate(register) => {
                in_session(Command::rotate_authority(keys::rotated(&register.keyring)))
            }
            Step::Remove(node) => ClientRequest::Membership(MembershipChange::Remove(*node), None),
            Step::Promote(node) => {
                ClientRequest::Membership(MembershipChange::Promote(*node), None)
            }
            Step::Transfer(node) => ClientRequest::TransferLeader(*node),
        }
    }

    pub(super) fn operator_response(&mut self, attempt: u64, response: Response) -> Result<()> {
        if self.operator.attempt != attempt || self.operator.waits_since_us.take().is_none() {
            return Ok(());
        }
        self.trace.describe(self.now_us, NodeId(0), || format!("operator receives {response:?}"));
        let Some(step) = self.operator.doing.clone() else { return Ok(()) };
        match response {
            Response::Answer(Ok(answer)) => self.step_done(&step, answer)?,
            // The clock of the cluster may have gone ahead. Another token is created next.
            Response::Answer(Err(failure)) if failure.code == Code::TokenExpired => {
                self.operator.doing = None;
            }
            // The step was prepared with an old register.
            Response::Answer(Err(failure))
                if failure.code == Code::MembershipBusy
                    && matches!(step, Step::RedeemToken { .. } | Step::Rotate(_)) =>
            {
                self.operator.doing = None;
            }
            Response::Answer(Err(failure)) if failure.retry == Retry::Never => {
                let is_fine =
                    matches!(step, Step::Remove(_) | Step::Promote(_) | Step::Transfer(_))
                        && matches!(failure.code, Code::MembershipRefused | Code::NodeNotFound);
                if !is_fine {
                    bail!("the operator's {step:?} was refused: {failure}");
                }
                if let Step::Remove(node) = step {
                    // The log of some node may still contain an earlier attempt.
                    self.operator.removal_in_doubt |= !self.machine(node).is_lost;
                }
                self.operator.doing = None;
            }
            // Retry the same step, unless it depends on the current state.
            _ if matches!(step, Step::Promote(_) | Step::Transfer(_)) => {
                self.operator.doing = None;
            }
            _ => {}
        }
        Ok(())
    }

    fn step_done(&mut self, step: &Step, answer: Answer) -> Result<()> {
        match (step, answer) {
            (Step::OpenSession, Answer::Applied(_, Reply::Session(session))) => {
                self.operator.session = Some(session);
                self.operator.sequence = 0;
            }
            (Step::CreateCollection, Answer::Applied(..)) => self.start_clients(),
            (Step::Remove(node), Answer::Applied(..)) => {
                self.figures.machines_replaced += u64::from(self.machine(*node).is_lost);
            }
            (Step::Rotate(_), Answer::Applied(..)) => self.figures.rotations += 1,
            (
                Step::RedeemToken { number, sponsor, register },
                Answer::Applied(_, Reply::Node(node)),
            ) => {
                self.operator.next_node += 1;
                self.add_joiner((node, keys::key(*number)), *sponsor, register.clone());
                self.figures.clusters_of_seven += u64::from(self.members().len() == 7);
            }
            (Step::CreateToken { .. } | Step::Promote(_), Answer::Applied(..))
            | (Step::Transfer(_), Answer::Leader(_)) => {}
            (step, answer) => bail!("the operator's {step:?} was answered with {answer:?}"),
        }
        self.operator.doing = None;
        Ok(())
    }
}
