//! Executes the steps of a scenario file or of `ratoon dev`.
//!
//! Steps may overlap: the user heals a node while another step waits for a transfer. So a step
//! locks the cluster only to change it, and never while it waits. The links are always recomputed
//! from all active faults, so the end of one fault cannot undo another.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow};
use ratoon_cli::node_commands::steps::{Aim, LinkFlags, Step, Target};
use ratoon_client::Client;
use ratoon_harness::proxy::{Bottleneck, Link};
use ratoon_harness::{Channel, Node, NodeNumber, POLL_INTERVAL, Role};
use ratoon_model::proto::v1;
use serde::Serialize;
use tokio::sync::{MappedMutexGuard, Mutex, MutexGuard};
use tokio::time::sleep;

use super::cluster::{ChaosCluster, NODES_MAX};
use super::kind::{self, Kind, Quorum};
use super::timeline::FaultId;

/// A node that needs a snapshot gets an offer within this time.
const OFFER_TIMEOUT: Duration = Duration::from_secs(5);
/// A step gives up on transfers that make no progress for this time.
const STALL_TIMEOUT: Duration = Duration::from_secs(180);
/// The timeout for a leader or a source to appear. An election or the choice of a source takes
/// less.
const ROLE_TIMEOUT: Duration = Duration::from_secs(15);
const ENROLMENT_TIMEOUT: Duration = Duration::from_secs(60);
/// A node that was stopped from outside is started again after this time.
const RESTART_PAUSE: Duration = Duration::from_secs(1);
/// The buffer of a slow link holds the bytes of this time, and of four round trips. That is more than
/// a sender has in flight, so the link loses only what the user has set.
const QUEUE: Duration = Duration::from_secs(10);

#[derive(Debug, thiserror::Error)]
pub enum StepError {
    /// The step does not fit the cluster as it is now. Nothing has changed.
    #[error("{0}")]
    Refused(String),
    /// The transfer never reached the percentage. The next verdict says so.
    #[error("the fault has hit nothing: {0}")]
    Missed(String),
    #[error("{0:#}")]
    Failed(#[from] anyhow::Error),
}

/// What was done to a node.
#[derive(Clone, Debug, Serialize)]
pub struct NodeState {
    /// The node's id; 0 if it has not joined yet.
    pub id: u64,
    #[serde(skip)]
    pub number: NodeNumber,
    /// The process id; `None` if the node does not run.
    pub pid: Option<u32>,
    pub is_paused: bool,
    /// The ids of the nodes from which it is cut off.
    pub cut_from: Vec<u64>,
    /// The flags of its last step `add` or `link`; empty after `heal`.
    pub link: String,
}

/// What a step has done.
pub struct Done {
    /// A human-readable description.
    pub message: String,
    /// The id of the node that it has added or hit.
    pub node: Option<u64>,
}

pub struct Controls<'a>(Mutex<State<'a>>);

struct State<'a> {
    cluster: &'a mut ChaosCluster,
    active: Vec<Active>,
    links: BTreeMap<NodeNumber, LinkFlags>,
    /// Ended faults, until all nodes respond again.
    unrecovered: Vec<FaultId>,
    /// Since when a node has been down without a fault.
    stopped: BTreeMap<NodeNumber, Instant>,
}

struct Active {
    id: FaultId,
    node: NodeNumber,
    effect: Effect,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Effect {
    Killed,
    Paused,
    /// Slowed down by the step `link`.
    Slowed,
    /// Cut off from one node, or from all nodes.
    Cut(Option<NodeNumber>),
}

/// The cluster at the time when a step is due.
pub struct Due {
    status: v1::StatusResponse,
    /// The transfer that has reached the percentage of the step.
    transfer: Option<v1::Transfer>,
}

impl<'a> Controls<'a> {
    pub fn new(cluster: &'a mut ChaosCluster) -> Controls<'a> {
        Controls(Mutex::new(State {
            cluster,
            active: Vec::new(),
            links: BTreeMap::new(),
            unrecovered: Vec::new(),
            stopped: BTreeMap::new(),
        }))
    }

    /// Locks the cluster. All steps wait until the guard is dropped.
    pub async fn cluster(&self) -> MappedMutexGuard<'_, ChaosCluster> {
        MutexGuard::map(self.0.lock().await, |state| &mut *state.cluster)
    }

    /// Runs the steps of a file, each with its line. Then it heals everything, and waits for the transfers.
    pub(super) async fn run_all(&self, steps: &[(usize, Step)]) -> Result<()> {
        self.supervised(async {
            for (line, step) in steps {
                match self.run(step).await {
                    Ok(_) | Err(StepError::Missed(_)) => {}
                    Err(error) => return Err(error).context(format!("line {line}, `{step}`")),
                }
            }
            Ok(())
        })
        .await
    }

    /// Runs `steps` beside `supervise`. Then it heals everything, and waits for the transfers.
    pub(super) async fn supervised(&self, steps: impl Future<Output = Result<()>>) -> Result<()> {
        let running = async {
            steps.await?;
            self.settle().await
        };
        tokio::select! {
            error = self.supervise() => Err(error),
            result = running => result,
        }
    }

    pub(super) async fn run(&self, step: &Step) -> Result<Done, StepError> {
        let due = self.wait_until_due(step).await?;
        self.execute(step, due).await
    }

    /// Ends all faults, and makes all links fast.
    pub async fn heal(&self) -> Result<()> {
        self.0.lock().await.heal(None)
    }

    /// Heals everything, and waits for the transfers. Afterwards, no step refers to the timeline.
    pub async fn settle(&self) -> Result<()> {
        self.heal().await?;
        let ended = self.wait_for_transfers().await;
        let mut state = self.0.lock().await;
        match ended {
            Ok(()) => state.note_recovery(),
            Err(_) => state.unrecovered.clear(),
        }
        ended
    }

    /// Watches the processes, and must run beside the steps. Returns only if nodes keep failing.
    pub async fn supervise(&self) -> anyhow::Error {
        loop {
            if let Err(error) = self.supervise_once().await {
                return error;
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn supervise_once(&self) -> Result<()> {
        let mut state = self.0.lock().await;
        state.restart_stopped()?;
        let has_new_node = state.cluster.nodes.values().any(|node| node.id == 0);
        let is_whole = state.active.iter().all(|fault| fault.effect == Effect::Slowed);
        let may_have_recovered = is_whole && !state.unrecovered.is_empty();
        drop(state);
        if has_new_node {
            let listed = self.admin().await.list_nodes().await.unwrap_or_default();
            let mut cluster = self.cluster().await;
            for number in cluster.numbers() {
                if cluster.node(number).id == 0 && cluster.learn_id(number, &listed) {
                    cluster.save_profile()?;
                }
            }
        }
        if may_have_recovered {
            let status = self.status().await;
            if status.leader != 0 && status.nodes.iter().all(|node| node.reachable) {
                self.0.lock().await.note_recovery();
            }
        }
        Ok(())
    }

    pub async fn nodes(&self) -> Vec<NodeState> {
        let state = self.0.lock().await;
        let nodes = &state.cluster.nodes;
        let describe = |(number, node): (&NodeNumber, &Node)| {
            let cut_from = nodes.iter().filter(|(other, _)| state.is_cut(*number, **other));
            let link = state.links.get(number).map(LinkFlags::to_string).unwrap_or_default();
            NodeState {
                id: node.id,
                number: *number,
                pid: node.pid(),
                is_paused: node.is_paused(),
                cut_from: cut_from.map(|(_, other)| other.id).collect(),
                link: link.trim().to_owned(),
            }
        };
        nodes.iter().map(describe).collect()
    }

    async fn admin(&self) -> Client {
        self.cluster().await.client().clone()
    }

    /// The status from the running node with the fewest cut links. Empty if there is none, or it
    /// does not respond.
    async fn status(&self) -> v1::StatusResponse {
        let Some(client) = self.0.lock().await.best_connected() else {
            return v1::StatusResponse::default();
        };
        client.with_outage_timeout(Duration::ZERO).status(false).await.unwrap_or_default()
    }

    /// Waits for the percentage of the step, if it has one, and for a short time for its leader or source.
    /// Cancelling this changes nothing.
    pub async fn wait_until_due(&self, step: &Step) -> Result<Due, StepError> {
        let mut due = self.wait_for_progress(step).await?;
        let Some(Aim { node: role @ (Target::Leader | Target::Source), .. }) = step.aim() else {
            return Ok(due);
        };
        let began = Instant::now();
        while !self.0.lock().await.is_present(role, &due) && began.elapsed() < ROLE_TIMEOUT {
            sleep(POLL_INTERVAL).await;
            due.status = self.status().await;
        }
        Ok(due)
    }

    async fn wait_for_progress(&self, step: &Step) -> Result<Due, StepError> {
        let Some(Aim { node, at: Some(percent) }) = step.aim() else {
            let needs_status = step.targets().next().is_some();
            let status = if needs_status { self.status().await } else { Default::default() };
            return Ok(Due { status, transfer: None });
        };
        if let Target::Id(id) = node {
            self.0.lock().await.number_of(id)?;
        }
        let mut watch = TransferWatch::new();
        let problem = loop {
            let status = self.status().await;
            let mut running = running_transfers(&status);
            let is_to_target = |transfer: &&v1::Transfer| Target::Id(transfer.receiver) == node;
            if running.iter().any(is_to_target) {
                running.retain(is_to_target);
            }
            let is_due =
                |transfer: &&v1::Transfer| (percent..100.0).contains(&percent_of(transfer));
            if let Some(transfer) = running.iter().copied().find(is_due).cloned() {
                return Ok(Due { status, transfer: Some(transfer) });
            }
            let is_expected = !running.is_empty() || status.leader == 0 || has_new_node(&status);
            match watch.unchanged_for(&running) {
                idle if !is_expected && (watch.has_seen_one || idle >= OFFER_TIMEOUT) => {
                    break "no transfer is in progress; use more data or a slower link";
                }
                idle if idle >= STALL_TIMEOUT => break "the transfer makes no progress",
                _ => sleep(POLL_INTERVAL).await,
            }
        };
        let cluster = self.cluster().await;
        let totals = cluster.fault_totals();
        let missed = cluster.timeline.begin(kind::MISSED, format!("`{step}`: {problem}"), totals);
        cluster.timeline.end(missed, totals);
        Err(StepError::Missed(problem.to_owned()))
    }

    /// Executes a step. If this is cancelled, a fault with `--for` stays active.
    pub async fn execute(&self, step: &Step, due: Due) -> Result<Done, StepError> {
        match step {
            Step::Add { link } => self.add(*link, Role::Voter).await,
            Step::Kill(fault) => self.inject(step, fault.aim, &due, Effect::Killed).await,
            Step::Pause(fault) => self.inject(step, fault.aim, &due, Effect::Paused).await,
            Step::Cut { fault, from } => {
                let state = self.0.lock().await;
                let from = state.resolve(from.unwrap_or(Target::All), &due)?;
                drop(state);
                self.inject(step, fault.aim, &due, Effect::Cut(from)).await
            }
            Step::Restart { aim } => {
                self.0.lock().await.for_each(*aim, &due, |state, node| state.restart(node, &due))
            }
            Step::Link { aim, link } => {
                let mut state = self.0.lock().await;
                state.for_each(*aim, &due, |state, node| state.set_link(node, *link, &due))
            }
            Step::Heal { node } => {
                let mut state = self.0.lock().await;
                let node = state.resolve(node.unwrap_or(Target::All), &due)?;
                state.heal(node)?;
                Ok(match node {
                    Some(node) => state.done(node, "is healed"),
                    None => Done::anywhere("all nodes are healed"),
                })
            }
            Step::Wait { duration: Some(duration) } => {
                sleep(*duration).await;
                Ok(Done::anywhere("the time is over"))
            }
            Step::Wait { duration: None } => {
                self.wait_for_transfers().await?;
                Ok(Done::anywhere("no transfer to a connected node is in progress"))
            }
        }
    }

    pub(super) async fn add(&self, link: LinkFlags, role: Role) -> Result<Done, StepError> {
        let token =
            self.admin().await.create_token(Duration::ZERO, role == Role::Learner, "").await;
        let token = token
            .map_err(|failure| StepError::Refused(format!("no node can join now: {failure}")))?;
        let number = self.0.lock().await.add(token.token, link).await?;
        let began = Instant::now();
        while began.elapsed() < ENROLMENT_TIMEOUT {
            let state = self.0.lock().await;
            let has_joined = |node: &Node| node.id != 0;
            if state.cluster.nodes.get(&number).is_some_and(has_joined) {
                return Ok(state.done(number, "has started, and pulls a snapshot"));
            }
            drop(state);
            sleep(POLL_INTERVAL).await;
        }
        Err(anyhow!("the new node does not reach the others; it keeps trying").into())
    }

    async fn inject(
        &self,
        step: &Step,
        aim: Aim,
        due: &Due,
        effect: Effect,
    ) -> Result<Done, StepError> {
        let mut ids = Vec::new();
        let mut done = self.0.lock().await.for_each(aim, due, |state, node| {
            let (id, done) = state.begin(node, aim.node, due, effect)?;
            ids.push(id);
            Ok(done)
        })?;
        let Some(lasts) = step.duration() else { return Ok(done) };
        sleep(lasts).await;
        let mut state = self.0.lock().await;
        if !state.active.iter().any(|fault| ids.contains(&fault.id)) {
            done.message += ", and another step has healed it";
            return Ok(done);
        }
        state.end(|fault| ids.contains(&fault.id))?;
        done.message += &format!(", and healed after {}", humantime::format_duration(lasts));
        Ok(done)
    }

    /// Waits until every node without a fault has a state, and pulls nothing.
    async fn wait_for_transfers(&self) -> Result<()> {
        let mut watch = TransferWatch::new();
        loop {
            let status = self.status().await;
            let state = self.0.lock().await;
            let running = running_transfers(&status);
            let is_done = |id: u64| {
                let has_state = |node: &v1::NodeStatus| node.id == id && node.applied_index > 0;
                status.nodes.iter().any(has_state)
                    && running.iter().all(|transfer| transfer.receiver != id)
            };
            let mut nodes = state.cluster.nodes.iter();
            if nodes.all(|(number, node)| state.is_away(*number) || is_done(node.id)) {
                return Ok(());
            }
            drop(state);
            if watch.unchanged_for(&running) >= STALL_TIMEOUT {
                let status = self.cluster().await.describe().await;
                anyhow::bail!("no progress for {STALL_TIMEOUT:?}; {status}");
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}

impl State<'_> {
    fn name(&self, number: NodeNumber) -> String {
        match self.cluster.nodes.get(&number).map_or(0, |node| node.id) {
            0 => "the new node".to_owned(),
            id => format!("node {id}"),
        }
    }

    fn done(&self, number: NodeNumber, what: &str) -> Done {
        let node = self.cluster.nodes.get(&number).map(|node| node.id);
        Done { message: format!("{} {what}", self.name(number)), node }
    }

    fn number_of(&self, id: u64) -> Result<NodeNumber, StepError> {
        let unknown =
            || StepError::Refused(format!("this test cluster has not started a node {id}"));
        self.cluster.number_of(id).ok_or_else(unknown)
    }

    /// Applies an action to the target's nodes. With the target `all`, it skips the nodes that
    /// refuse, unless all do.
    fn for_each(
        &mut self,
        aim: Aim,
        due: &Due,
        mut act: impl FnMut(&mut Self, NodeNumber) -> Result<Done, StepError>,
    ) -> Result<Done, StepError> {
        if let Some(node) = self.resolve(aim.node, due)? {
            return act(self, node);
        }
        let mut messages = Vec::new();
        for node in self.cluster.numbers() {
            match act(self, node) {
                Ok(done) => messages.push(done.message),
                Err(StepError::Refused(_)) => {}
                Err(error) => return Err(error),
            }
        }
        match messages.is_empty() {
            true => Err(StepError::Refused("this would change no node".to_owned())),
            false => Ok(Done::anywhere(&messages.join("; "))),
        }
    }

    /// Resolves a target to a node; `None` stands for all nodes.
    fn resolve(&self, target: Target, due: &Due) -> Result<Option<NodeNumber>, StepError> {
        let refused = |problem: &str| StepError::Refused(problem.to_owned());
        let id = match target {
            Target::All => return Ok(None),
            Target::Id(id) => id,
            Target::Leader if due.status.leader == 0 => {
                return Err(refused("there is no leader now"));
            }
            Target::Leader => due.status.leader,
            Target::Source => {
                let transfer =
                    due.transfer.as_ref().or(running_transfers(&due.status).first().copied());
                transfer
                    .ok_or_else(|| refused("no transfer is in progress, so there is no source"))?
                    .source
            }
        };
        self.number_of(id).map(Some)
    }

    fn is_cut(&self, one: NodeNumber, other: NodeNumber) -> bool {
        let cuts = |fault: &Active, from, to| {
            fault.node == from
                && matches!(fault.effect, Effect::Cut(only) if only.is_none_or(|only| only == to))
        };
        one != other
            && self.active.iter().any(|fault| cuts(fault, one, other) || cuts(fault, other, one))
    }

    fn has(&self, node: NodeNumber, effect: Effect) -> bool {
        self.active.iter().any(|fault| fault.node == node && fault.effect == effect)
    }

    fn is_away(&self, node: NodeNumber) -> bool {
        [Effect::Killed, Effect::Paused, Effect::Cut(None)]
            .into_iter()
            .any(|effect| self.has(node, effect))
    }

    /// Whether a node currently has this role. The other nodes may still name a leader that was
    /// just killed.
    fn is_present(&self, role: Target, due: &Due) -> bool {
        matches!(self.resolve(role, due), Ok(Some(node)) if !self.is_away(node))
    }

    fn best_connected(&self) -> Option<Client> {
        let numbers = self.cluster.numbers();
        let cuts = |number: NodeNumber| {
            numbers.iter().filter(|other| self.is_cut(number, **other)).count()
        };
        let running = self.cluster.running().into_iter();
        let best = running.min_by_key(|number| (cuts(*number), self.links.contains_key(number)))?;
        Some(self.cluster.client_of(best))
    }

    async fn add(&mut self, token: String, link: LinkFlags) -> Result<NodeNumber, StepError> {
        if self.cluster.nodes.len() >= NODES_MAX {
            return Err(StepError::Refused(format!(
                "a test cluster has at most {NODES_MAX} nodes"
            )));
        }
        let number = self.cluster.add().await?;
        if link != LinkFlags::default() {
            self.links.insert(number, link);
        }
        self.apply_links();
        self.cluster.timeline.note(format!("a node is added{link}"));
        self.cluster.node_mut(number).token = Some(token);
        self.cluster.start_process(number)?;
        Ok(number)
    }

    /// Begins a fault. Returns its id, and what it has done.
    fn begin(
        &mut self,
        node: NodeNumber,
        target: Target,
        due: &Due,
        effect: Effect,
    ) -> Result<(FaultId, Done), StepError> {
        let name = self.name(node);
        let (kind, state) = match effect {
            Effect::Killed if target == Target::Source => (kind::KILL_SOURCE, "killed".to_owned()),
            Effect::Killed => (kind::KILL_ONE, "killed".to_owned()),
            Effect::Paused => (kind::PAUSE_ONE, "paused".to_owned()),
            Effect::Slowed => unreachable!("`set_link` begins it"),
            Effect::Cut(None) => (kind::CUT, "cut off".to_owned()),
            Effect::Cut(Some(other)) => (kind::CUT, format!("cut off from {}", self.name(other))),
        };
        let is_running = self.cluster.node(node).pid().is_some();
        let problem = match effect {
            _ if self.has(node, effect) => Some(format!("{name} is already {state}")),
            Effect::Killed | Effect::Paused if !is_running => Some(format!("{name} does not run")),
            Effect::Cut(only) if only == Some(node) || self.cluster.nodes.len() == 1 => {
                Some(format!("{name} has no such link"))
            }
            _ => None,
        };
        if let Some(problem) = problem {
            return Err(StepError::Refused(problem));
        }
        let done = self.done(node, &format!("was {state}{}", due.progress()));
        let id = self.record(kind, node, effect == Effect::Cut(None) || kind != kind::CUT, due);
        self.active.push(Active { id, node, effect });
        match effect {
            Effect::Killed => self.cluster.kill(node)?,
            Effect::Paused => self.cluster.pause(node)?,
            Effect::Slowed | Effect::Cut(_) => self.apply_links(),
        }
        Ok((id, done))
    }

    /// Begins a fault in the timeline. The checks require writes during it only if it surely leaves
    /// a quorum: it takes one whole node away, and nothing else is wrong.
    fn record(&mut self, kind: Kind, node: NodeNumber, is_whole_node: bool, due: &Due) -> FaultId {
        let voters = due.status.nodes.iter().filter(|node| ratoon_harness::is_voter(node));
        let others: Vec<_> = voters
            .filter_map(|voter| self.cluster.number_of(voter.id))
            .filter(|voter| *voter != node)
            .collect();
        let has_quorum = is_whole_node
            && self.active.is_empty()
            && others.len() >= 2
            && !others.iter().any(|voter| self.links.contains_key(voter));
        self.cluster.timeline.doubt_quorum();
        let quorum = if has_quorum { Quorum::Kept } else { Quorum::Unknown };
        let detail = format!("{}{}", self.name(node), due.progress());
        self.cluster.begin_fault(Kind { quorum, ..kind }, &[node], detail)
    }

    fn restart(&mut self, node: NodeNumber, due: &Due) -> Result<Done, StepError> {
        let was_killed = self.has(node, Effect::Killed);
        self.end(|fault| {
            fault.node == node && matches!(fault.effect, Effect::Killed | Effect::Paused)
        })?;
        if !was_killed && self.cluster.running().contains(&node) {
            let id = self.record(kind::RESTART, node, true, due);
            self.cluster.stop(node)?;
            self.cluster.start_process(node)?;
            self.cluster.end_fault(id);
            self.unrecovered.push(id);
        }
        Ok(self.done(node, &format!("was restarted{}", due.progress())))
    }

    fn set_link(
        &mut self,
        node: NodeNumber,
        link: LinkFlags,
        due: &Due,
    ) -> Result<Done, StepError> {
        self.end(|fault| fault.node == node && fault.effect == Effect::Slowed)?;
        let done = if link == LinkFlags::default() {
            self.links.remove(&node);
            self.done(node, "has fast links again")
        } else {
            self.links.insert(node, link);
            self.cluster.timeline.doubt_quorum();
            let detail = format!("{}{link}{}", self.name(node), due.progress());
            let id = self.cluster.begin_fault(kind::BAD_LINK, &[node], detail);
            self.active.push(Active { id, node, effect: Effect::Slowed });
            self.done(node, &format!("has links with{link}{}", due.progress()))
        };
        self.apply_links();
        Ok(done)
    }

    /// Ends the faults of one node, or with `None` of all nodes.
    fn heal(&mut self, node: Option<NodeNumber>) -> Result<()> {
        let is_healed = |number: NodeNumber| node.is_none_or(|node| node == number);
        self.links.retain(|number, _| !is_healed(*number));
        self.end(|fault| {
            is_healed(fault.node)
                || matches!(fault.effect, Effect::Cut(Some(other)) if is_healed(other))
        })
    }

    fn end(&mut self, is_ending: impl Fn(&Active) -> bool) -> Result<()> {
        let ended: Vec<Active> = self.active.extract_if(.., |fault| is_ending(fault)).collect();
        self.apply_links();
        for Active { id, node: number, effect } in ended {
            self.cluster.end_fault(id);
            self.unrecovered.push(id);
            // The user may have removed it from the cluster.
            let Some(node) = self.cluster.nodes.get_mut(&number) else { continue };
            match effect {
                Effect::Killed => self.cluster.start_process(number)?,
                Effect::Paused => node.resume()?,
                Effect::Slowed | Effect::Cut(_) => {}
            }
        }
        Ok(())
    }

    fn note_recovery(&mut self) {
        for id in std::mem::take(&mut self.unrecovered) {
            self.cluster.timeline.recovered(id);
        }
    }

    fn apply_links(&self) {
        let numbers = self.cluster.net.numbers();
        for from in &numbers {
            for to in numbers.iter().filter(|to| *to != from) {
                let ends = [from, to].map(|end| self.links.get(end).copied().unwrap_or_default());
                let link = Link { cut: self.is_cut(*from, *to), ..between(ends) };
                for channel in Channel::BOTH {
                    self.cluster.net.set(*from, *to, channel, link.clone());
                }
            }
        }
    }

    fn restart_stopped(&mut self) -> Result<()> {
        self.cluster.check_processes()?;
        for number in self.cluster.numbers() {
            if self.cluster.node(number).pid().is_some() || self.has(number, Effect::Killed) {
                self.stopped.remove(&number);
            } else if self.stopped.entry(number).or_insert_with(Instant::now).elapsed()
                >= RESTART_PAUSE
            {
                self.cluster.start_process(number)?;
            }
        }
        Ok(())
    }
}

impl Done {
    fn anywhere(message: &str) -> Done {
        Done { message: message.to_owned(), node: None }
    }
}

impl Due {
    fn progress(&self) -> String {
        let of = |transfer: &v1::Transfer| {
            format!(
                " at {:.0}% of the transfer to node {}",
                percent_of(transfer).floor(),
                transfer.receiver
            )
        };
        self.transfer.as_ref().map(of).unwrap_or_default()
    }
}

/// Combines the link settings of two nodes, because a path crosses the links of both its ends.
fn between([one, other]: [LinkFlags; 2]) -> Link {
    let delay = one.delay.unwrap_or_default() + other.delay.unwrap_or_default();
    let arrives = |end: LinkFlags| 1.0 - end.loss.unwrap_or(0.0) / 100.0;
    let bits_per_second = one.bits_per_second.into_iter().chain(other.bits_per_second).min();
    Link {
        delay,
        loss: 1.0 - arrives(one) * arrives(other),
        bytes_per_second: bits_per_second.unwrap_or(0) / 8,
        bottleneck: Bottleneck::Queue(QUEUE + 8 * delay),
        ..Link::default()
    }
}

fn running_transfers(status: &v1::StatusResponse) -> Vec<&v1::Transfer> {
    let all = status.nodes.iter().flat_map(|node| &node.transfers);
    all.filter(|transfer| transfer.finished_unix_ms == 0).collect()
}

/// Returns the progress of a transfer in percent, including the received parts of packs.
/// `done_bytes` alone could jump over the percentage at which a fault is due, by megabytes.
fn percent_of(transfer: &v1::Transfer) -> f64 {
    let wasted_bytes = transfer.resent_bytes + transfer.discarded_bytes;
    let useful_bytes = transfer.received_bytes.saturating_sub(wasted_bytes);
    100.0 * transfer.done_bytes.max(useful_bytes) as f64 / transfer.total_bytes.max(1) as f64
}

/// Whether a node still waits for its first snapshot.
fn has_new_node(status: &v1::StatusResponse) -> bool {
    status.nodes.iter().any(|node| {
        node.applied_index == 0
            && matches!(node.role(), v1::NodeRole::Enrolled | v1::NodeRole::Learner)
    })
}

/// Notices when transfers make no progress.
struct TransferWatch {
    done_bytes: u64,
    changed: Instant,
    has_seen_one: bool,
}

impl TransferWatch {
    fn new() -> TransferWatch {
        TransferWatch { done_bytes: 0, changed: Instant::now(), has_seen_one: false }
    }

    fn unchanged_for(&mut self, running: &[&v1::Transfer]) -> Duration {
        self.has_seen_one |= !running.is_empty();
        let done_bytes = running.iter().map(|transfer| transfer.done_bytes).sum();
        if std::mem::replace(&mut self.done_bytes, done_bytes) != done_bytes {
            self.changed = Instant::now();
        }
        self.changed.elapsed()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_has_the_lower_rate_both_delays_and_both_losses() {
        let end = |megabits: u64, delay_ms| LinkFlags {
            bits_per_second: Some(megabits * 1_000_000),
            delay: Some(Duration::from_millis(delay_ms)),
            loss: Some(50.0),
        };
        let link = between([end(8, 10), end(80, 30)]);
        assert_eq!(
            (link.bytes_per_second, link.delay.as_millis(), link.loss),
            (1_000_000, 40, 0.75)
        );
        let fast = between([LinkFlags::default(); 2]);
        assert_eq!((fast.bytes_per_second, fast.delay, fast.loss), (0, Duration::ZERO, 0.0));
    }
}
