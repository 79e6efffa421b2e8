//! The operator: creates the collection, enrolls and removes nodes, and transfers the leadership.
//! It also gives a guest the permissions to change the membership, and revokes them again.

use std::collections::VecDeque;
use std::sync::Arc;

use anyhow::{Result, bail};
use ratoon_model::types::{
    Code, Command, Failure, Grants, Keyring, MembershipChange, NodeId, Release, Retry,
    SessionSequence, SettingsChange,
};
use ratoon_raft::Answer;

use super::boot::addresses;
use super::clients::{Caller, Response, collection, propose};
use super::operations::{KEY_HASH, Operation, guest_name, operator_name};
use super::{Ask, Cluster, Event, keys};
use crate::responses::session_in;

/// Request timeout.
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
    /// Whether a removal was refused, but an earlier attempt of it may still be executed.
    removal_in_doubt: bool,
    /// Whether a rotation was requested. A rotation has no session, so an abandoned attempt may
    /// revoke a join token at any later time.
    has_rotated: bool,
}

impl Operator {
    /// Creates the operator of a cluster that has taken over. It does not create the clients'
    /// collection, which already exists or is not needed.
    pub fn after_take_over(first: NodeId) -> Operator {
        let next = [Step::OpenSession, Step::Register].into();
        Operator { began: true, next, next_node: first.0 - 1, ..Operator::default() }
    }

    pub fn plan_finalize(&mut self) {
        if self.began && self.next.is_empty() {
            self.next.push_back(Step::FinalizeUpgrade);
        }
    }
}

#[derive(Clone, Debug)]
enum Step {
    OpenSession,
    CreateCollection,
    Register,
    CreateToken {
        number: u64,
        learner: bool,
    },
    /// This step and the next begin with the keyring of some node, which may be old.
    RedeemToken {
        number: u64,
        old: Option<Arc<Keyring>>,
    },
    Rotate {
        old: Option<Arc<Keyring>>,
    },
    Remove(NodeId),
    Promote(NodeId),
    Transfer(NodeId),
    SetPriority(NodeId, i32),
    Guest(GuestStep),
    FinalizeUpgrade,
}

/// The steps of a guest's life, in order.
#[derive(Clone, Copy, Debug)]
enum GuestStep {
    Create,
    Grant,
    Promote(NodeId),
    Drop,
    PromoteAfterDrop(NodeId),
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
            self.operator.next = [Step::OpenSession, Step::CreateCollection, Step::Register].into();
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
            self.operator.has_rotated |= matches!(step, Step::Rotate { .. });
            let attempt = self.operator.attempt;
            let ask = self.request_of(&step);
            let node = self.some_node();
            self.trace.describe(now_us, node, || format!("operator: {step:?}"));
            self.ask(Caller::Operator, attempt, node, ask);
        }
        let pause = match (self.calm, self.members().len() as u64) {
            (true, _) => 200_000,
            // Some nodes should still lag behind the last step.
            _ if matches!(self.operator.doing, Some(Step::Guest(_))) => 100_000,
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

    /// Whether a removal is in progress, or an abandoned removal may still be executed.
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
        let some_member = *self.random.pick(&members);
        let Some(process) = &self.machine(some_member).process else { return };
        let old = Some(process.live.register().keyring.clone());
        if may_change && self.random.chance(150) {
            self.operator.next.push_back(Step::Rotate { old: old.clone() });
        }
        if enrol {
            self.releases.choose_joiner();
            self.operator.tokens += 1;
            let number = self.operator.tokens;
            let learner = self.random.chance(settings.learners);
            let steps = [Step::CreateToken { number, learner }, Step::RedeemToken { number, old }];
            self.operator.next.extend(steps);
        } else if may_change {
            let node = *self.random.pick(&members);
            let step = match self.random.below(4) {
                0 if count > 2 && !self.needs_all_nodes() => Step::Remove(node),
                1 => Step::Promote(node),
                2 if self.random.chance(300) => {
                    Step::SetPriority(node, *self.random.pick(&[-1, 0, 1]))
                }
                _ => Step::Transfer(node),
            };
            self.operator.next.push_back(step);
            if self.random.chance(150) {
                use GuestStep::{Create, Drop, Grant, Promote, PromoteAfterDrop};
                let steps = [Create, Grant, Promote(node), Drop, PromoteAfterDrop(node)];
                self.operator.next.extend(steps.map(Step::Guest));
            }
        }
    }

    fn request_of(&self, step: &Step) -> Ask {
        let operator = &self.operator;
        let in_session = |command| {
            let session = operator.session.unwrap_or(0);
            let sequence = operator.sequence;
            Ask::Request(propose(Some(SessionSequence { session, sequence }), command))
        };
        Ask::Operation(match step.clone() {
            Step::OpenSession => return Ask::Request(propose(None, Command::OPEN_SESSION)),
            Step::CreateCollection => {
                let history_ms = Some(self.settings.load.history_ms);
                let settings = SettingsChange { history_ms, ..SettingsChange::default() };
                return in_session(Command::create_collection_with(collection(), settings));
            }
            Step::Guest(GuestStep::Create) => {
                return in_session(Command::create_client(
                    guest_name(),
                    KEY_HASH,
                    Grants::default(),
                ));
            }
            Step::Guest(GuestStep::Grant) => {
                let grants = Some(Grants::admin());
                return in_session(Command::update_client(guest_name(), None, grants, None));
            }
            Step::Guest(GuestStep::Drop) => return in_session(Command::drop_client(guest_name())),
            Step::Guest(GuestStep::Promote(node)) => {
                Operation::Change(guest_name(), MembershipChange::Promote(node))
            }
            Step::Guest(GuestStep::PromoteAfterDrop(node)) => {
                Operation::ChangeByDroppedGuest(MembershipChange::Promote(node))
            }
            Step::Register => Operation::Register,
            Step::CreateToken { number, learner } => Operation::CreateToken { number, learner },
            Step::RedeemToken { number, old } => {
                let addresses = addresses(NodeId(operator.next_node + 2), 0);
                Operation::Enroll { number, addresses, levels: self.releases.joiner().levels, old }
            }
            Step::Rotate { old } => Operation::Rotate { old },
            Step::Remove(node) => Operation::Remove { node, force: self.machine(node).is_lost },
            Step::Promote(node) => {
                Operation::Change(operator_name(), MembershipChange::Promote(node))
            }
            Step::Transfer(node) => Operation::Transfer(node),
            Step::SetPriority(node, priority) => Operation::SetPriority(node, priority),
            Step::FinalizeUpgrade => Operation::FinalizeUpgrade,
        })
    }

    pub(super) fn operator_response(&mut self, attempt: u64, response: Response) -> Result<()> {
        if self.operator.attempt != attempt || self.operator.waits_since_us.take().is_none() {
            return Ok(());
        }
        self.trace.describe(self.now_us, NodeId(0), || format!("operator receives {response:?}"));
        let Some(step) = self.operator.doing.take() else { return Ok(()) };
        match response {
            Response::Answer(Err(failure)) if failure.retry == Retry::Never => {
                return self.step_refused(&step, &failure);
            }
            Response::Answer(Err(failure)) => {
                self.operator.doing = step.retried(Some(failure.code))
            }
            Response::NeverSent | Response::Lost => self.operator.doing = step.retried(None),
            success => return self.step_done(&step, success),
        }
        Ok(())
    }

    fn step_refused(&mut self, step: &Step, failure: &Failure) -> Result<()> {
        let is_impossible = matches!(failure.code, Code::MembershipRefused | Code::NodeNotFound);
        match (step, failure.code) {
            // An earlier attempt has created it.
            (Step::CreateToken { .. }, Code::AlreadyExists) => {}
            // The clock of the cluster may have jumped ahead. Another join token is created next.
            (Step::RedeemToken { .. }, Code::TokenExpired) => {}
            (Step::RedeemToken { .. }, Code::TokenUnknown) if self.operator.has_rotated => {}
            (Step::RedeemToken { .. }, Code::Incompatible)
                if self.settings.upgrade_ms > 0 && self.releases.joiner() == Release::THIS =>
            {
                self.figures.old_joiners_refused += 1;
            }
            (Step::FinalizeUpgrade, Code::Incompatible | Code::ConditionFailed) => {
                self.figures.finalizations_refused += 1;
            }
            (Step::SetPriority(..), Code::NodeNotFound) => {}
            (Step::Remove(node), _) if is_impossible => {
                // The log of some node may still contain an earlier attempt.
                self.operator.removal_in_doubt |= !self.machine(*node).is_lost;
            }
            (Step::Promote(_) | Step::Transfer(_) | Step::Guest(GuestStep::Promote(_)), _)
                if is_impossible => {}
            // A node that lags and finds no leader decides by the grants that it knows.
            (Step::Guest(GuestStep::Promote(_)), Code::PermissionDenied) => {}
            (Step::Guest(GuestStep::PromoteAfterDrop(_)), Code::Unauthenticated) => {
                self.figures.changes_denied += 1;
            }
            _ => bail!("the operator's {step:?} was refused: {failure}"),
        }
        Ok(())
    }

    fn step_done(&mut self, step: &Step, response: Response) -> Result<()> {
        match (step, response) {
            (Step::OpenSession, Response::Answer(Ok(Answer::Applied(_, response)))) => {
                self.operator.session = Some(session_in(&response));
                self.operator.sequence = 0;
            }
            (Step::RedeemToken { number, .. }, Response::Enrolled { node, sponsor, register }) => {
                self.operator.next_node += 1;
                self.add_joiner((node, keys::key(*number)), sponsor, register);
                self.figures.clusters_of_seven += u64::from(self.members().len() == 7);
            }
            (Step::CreateCollection, Response::Answer(Ok(Answer::Applied(..)))) => {
                self.start_clients();
            }
            (Step::Remove(node), Response::Done) => {
                self.figures.machines_replaced += u64::from(self.machine(*node).is_lost);
            }
            (Step::FinalizeUpgrade, Response::Finalized { level }) => self.note_finalized(level)?,
            (Step::Rotate { .. }, Response::Done) => self.figures.rotations += 1,
            (
                Step::Register
                | Step::CreateToken { .. }
                | Step::Promote(_)
                | Step::Transfer(_)
                | Step::SetPriority(..)
                | Step::Guest(GuestStep::Promote(_)),
                Response::Done,
            )
            | (
                Step::Guest(GuestStep::Create | GuestStep::Grant | GuestStep::Drop),
                Response::Answer(Ok(Answer::Applied(..))),
            ) => {}
            (step, response) => bail!("the operator's {step:?} was answered with {response:?}"),
        }
        Ok(())
    }
}

impl Step {
    /// What the operator sends after a transient failure; `code` is None if there was no response.
    fn retried(self, code: Option<Code>) -> Option<Step> {
        let was_outdated = code == Some(Code::MembershipBusy);
        match self {
            Step::RedeemToken { number, .. } if was_outdated => {
                Some(Step::RedeemToken { number, old: None })
            }
            Step::Rotate { .. } if was_outdated => Some(Step::Rotate { old: None }),
            // These steps depend on the current state, so they are not retried.
            Step::Promote(_)
            | Step::Transfer(_)
            | Step::SetPriority(..)
            | Step::Guest(GuestStep::Promote(_))
            | Step::FinalizeUpgrade => None,
            step => Some(step),
        }
    }
}
