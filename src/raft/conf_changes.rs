//! Membership changes, promotion of learners, and leadership transfers.
//!
//! ```text
//! enrolled ──► learner ──(has caught up, has all packs and disk space)──► voter
//! ```
//!
//! raft-rs keeps a change safe, but does not protect availability: it would promote a node that is
//! down, or hand the leadership to a node that lags. So this module keeps a `Contact` for each
//! member, from the report that comes with its messages, and the leader checks a change against
//! these before it proposes it. The same contacts tell whether quorum is lost, which voter has the
//! least disk space, and the wall-clock time.

use std::collections::BTreeMap;
use std::iter;
use std::time::Duration;

use raft::eraftpb::{self, ConfChangeSingle, ConfChangeType, ConfChangeV2};
use ratoon_model::codec;
use ratoon_model::limits::{CLOCK_SKEW_MS_MAX, HANDSHAKE_TIMEOUT, RECONNECT_MAX, SLOW_SYNC};
use ratoon_model::types::{
    Code, Command, ConfState, Failure, Index, Instant, MembershipChange, Node, NodeId, Principal,
    Request, UnixTime,
};

use super::context::{Context, unavailable};
use super::wire::conf_state_from_raft;
use super::{Answer, AttemptId, CheckedClient, Condition, Output, PeerReport, RequestId};

/// Interval between attempts to promote a learner.
const PROMOTION_INTERVAL: Duration = Duration::from_secs(1);
/// The number of election timeouts without a leader after which reachable voters would have elected
/// one.
const ELECTION_TIMEOUTS_MAX: u64 = 3;
/// How long a healthy node may take to respond to a new leader. If that leader has just restarted,
/// the node must first dial it again.
pub(super) const FIRST_ANSWER_DELAY_MAX: Duration = HANDSHAKE_TIMEOUT.saturating_add(RECONNECT_MAX);

pub(super) struct Membership {
    /// The membership that raft-rs uses: the result of the newest change sent to the state machine.
    pub conf_state: ConfState,
    /// Index of that change.
    pub changed_at: Index,
    /// Nodes in the applied state.
    nodes: Vec<Node>,
    ticks: u64,
    /// The last tick at which a leader was reachable.
    led_at: u64,
    /// The tick of the last message from the node that this node follows.
    leader_heard_at: Option<u64>,
    /// The tick at which this node last became the leader.
    elected_at: u64,
    contacts: BTreeMap<NodeId, Contact>,
    next_promotion_at: Instant,
    transfer: Option<Transfer>,
}

struct Contact {
    tick: u64,
    /// The member's wall-clock time minus this node's monotonic clock, which never jumps.
    clock_offset_ms: i64,
    /// The tick at which `clock_offset_ms` was measured.
    clock_tick: u64,
    spare_disk_bytes: u64,
    sync_latency: Option<Duration>,
    is_intact: bool,
}

/// A leadership transfer that a client waits for.
struct Transfer {
    to: NodeId,
    request_id: RequestId,
    deadline: Instant,
}

impl Membership {
    pub fn new(conf_state: ConfState, applied: Index) -> Self {
        Membership {
            conf_state,
            changed_at: applied,
            nodes: Vec::new(),
            ticks: 0,
            led_at: 0,
            leader_heard_at: None,
            elected_at: 0,
            contacts: BTreeMap::new(),
            next_promotion_at: Instant::ZERO,
            transfer: None,
        }
    }

    pub fn set_nodes(&mut self, cx: &mut Context, nodes: Vec<Node>) {
        cx.outputs.push_back(Output::Nodes(nodes.clone()));
        self.nodes = nodes;
    }

    /// Records the membership change at `index`, which raft-rs has adopted.
    pub fn note_changed(&mut self, index: Index, conf_state: &eraftpb::ConfState) {
        self.changed_at = index;
        self.conf_state = conf_state_from_raft(conf_state);
        self.contacts.retain(|node, _| self.conf_state.contains(*node));
    }

    pub fn is_voter(&self, node: NodeId) -> bool {
        self.conf_state.voters.contains(&node.0)
    }

    pub fn note_message(&mut self, cx: &Context, from: NodeId, report: PeerReport) {
        if !self.conf_state.contains(from) {
            return;
        }
        let PeerReport { sent_at, spare_disk_bytes, sync_latency, is_intact, .. } = report;
        let clock_offset_ms =
            sent_at.as_millis().wrapping_sub(cx.now.instant.as_millis()).cast_signed();
        let tick = self.ticks;
        let measured = Contact {
            tick,
            clock_offset_ms,
            clock_tick: tick,
            spare_disk_bytes,
            sync_latency,
            is_intact,
        };
        let contact = self.contacts.entry(from).or_insert(measured);
        contact.tick = tick;
        contact.spare_disk_bytes = spare_disk_bytes;
        contact.is_intact = is_intact;
        contact.sync_latency = sync_latency;
        // Network delay makes the member's clock seem to be behind, so the fastest message is the
        // best measurement.
        if clock_offset_ms >= contact.clock_offset_ms
            || contact.clock_tick + (cx.config.election_ticks as u64) < tick
        {
            contact.clock_offset_ms = clock_offset_ms;
            contact.clock_tick = tick;
        }
    }

    /// The voter with the least spare disk space, among this node and the voters that it can reach.
    pub fn least_disk_space(&self, cx: &Context, own_bytes: u64) -> (NodeId, u64) {
        let others = self
            .contacts
            .iter()
            .filter(|(node, _)| self.is_voter(**node) && self.is_reachable(cx, **node))
            .map(|(node, contact)| (*node, contact.spare_disk_bytes));
        let own = (cx.config.node, own_bytes);
        others.fold(own, |least, other| if other.1 < least.1 { other } else { least })
    }

    /// Whether this node has received a message from `node` within an election timeout. The record
    /// of raft-rs is no substitute: raft-rs resets it at the end of each election timeout, so all
    /// members would briefly seem to be gone.
    pub fn is_reachable(&self, cx: &Context, node: NodeId) -> bool {
        self.was_reachable(cx, node, 1)
    }

    /// Like `is_reachable`, within several election timeouts.
    fn was_reachable(&self, cx: &Context, node: NodeId, timeouts: u64) -> bool {
        let ticks = timeouts * cx.config.election_ticks as u64;
        self.contacts.get(&node).is_some_and(|last| last.tick + ticks >= self.ticks)
    }

    /// Fails with a retryable error if this node has led too briefly to know whether `node` is
    /// reachable. Followers do not hear from each other, and an election needs only a quorum.
    fn check_had_time_to_answer(&self, cx: &Context, node: NodeId) -> Result<(), Failure> {
        let led_ticks = u32::try_from(self.ticks - self.elected_at).unwrap_or(u32::MAX);
        let has_answered = cx.progress(node).is_some_and(|progress| progress.matched > 0);
        if led_ticks * cx.config.tick <= FIRST_ANSWER_DELAY_MAX && !has_answered {
            return Err(unavailable(&format!("the new leader has not heard from node {node} yet")));
        }
        Ok(())
    }

    /// The error for quorum loss: there is no leader, and will be none until other nodes are back.
    /// None while there is a leader, or while one may still be elected.
    pub fn lost_quorum(&self, cx: &Context) -> Option<Failure> {
        let voters = self.conf_state.voters.len();
        let ticks = ELECTION_TIMEOUTS_MAX * cx.config.election_ticks as u64;
        if voters == 0 || self.led_at + ticks >= self.ticks {
            return None;
        }
        // Without a leader, voters send each other requests for votes.
        let reachable = self.reachable_voters(cx, ELECTION_TIMEOUTS_MAX);
        (2 * reachable <= voters).then(|| {
            let are = if reachable == 1 { "is" } else { "are" };
            let message = format!("no leader: {reachable} of {voters} voters {are} reachable");
            Failure::new(Code::NoQuorum, message)
        })
    }

    /// The number of voters that are reachable within some election timeouts, with this node.
    fn reachable_voters(&self, cx: &Context, timeouts: u64) -> usize {
        let is_there = |voter| voter == cx.config.node || self.was_reachable(cx, voter, timeouts);
        self.conf_state.voters.iter().filter(|voter| is_there(NodeId(**voter))).count()
    }

    /// Whether `node` accepts entries and is near the commit index. A peer in state Probe may be
    /// caught up: after it has installed a snapshot, it stays in Probe until the next write.
    pub fn is_caught_up(&self, cx: &Context, node: NodeId) -> bool {
        let lag_max = cx.config.promotion_lag_max;
        let is_near = |matched| matched > 0 && matched + lag_max >= cx.committed();
        cx.progress(node).is_some_and(|progress| is_near(progress.matched))
            && !cx.awaits_snapshot(node)
            && self.is_reachable(cx, node)
    }

    fn has_disk_space(&self, node: NodeId) -> bool {
        self.contacts.get(&node).is_some_and(|contact| contact.spare_disk_bytes > 0)
    }

    fn could_lead(&self, cx: &Context, node: NodeId) -> bool {
        self.is_voter(node) && self.is_caught_up(cx, node) && self.contacts[&node].is_intact
    }

    /// Returns the voter with the highest priority, among the voters that could lead immediately
    /// and have a higher priority than this node. A voter with a slow disk is skipped, because it
    /// would only hand the leadership back.
    pub fn preferred_successor(&self, cx: &Context) -> Option<NodeId> {
        let own = self.nodes.iter().find(|node| node.id == cx.config.node)?.priority;
        let is_fast =
            |node| self.contacts[&node].sync_latency.is_none_or(|latency| latency < SLOW_SYNC);
        let better = self.nodes.iter().filter(|node| node.priority > own);
        let fit = better.filter(|node| self.could_lead(cx, node.id) && is_fast(node.id));
        fit.max_by_key(|node| node.priority).map(|node| node.id)
    }

    /// Returns the voter with the fastest disk, among the voters that could lead immediately and
    /// whose writes take at most `latency_max`.
    pub fn fastest_successor(&self, cx: &Context, latency_max: Duration) -> Option<NodeId> {
        let fit = self.contacts.iter().filter(|(node, _)| self.could_lead(cx, **node));
        let (sync_latency, node) =
            fit.filter_map(|(node, contact)| Some((contact.sync_latency?, *node))).min()?;
        (sync_latency <= latency_max).then_some(node)
    }

    /// The other members from which no message has recently arrived. Only a leader hears from all.
    pub fn silent_members(&self, cx: &Context) -> Vec<NodeId> {
        let members =
            self.conf_state.voters.iter().chain(&self.conf_state.learners).map(|id| NodeId(*id));
        members
            .filter(|node| cx.leads() && *node != cx.config.node && !self.is_reachable(cx, *node))
            .collect()
    }

    /// Whether this node can reach a quorum of the voters without counting itself.
    pub fn has_other_quorum(&self, cx: &Context) -> bool {
        let voters = &self.conf_state.voters;
        2 * voters.iter().filter(|voter| self.is_reachable(cx, NodeId(**voter))).count()
            > voters.len()
    }

    /// The last entry that every reachable follower has. While the log keeps all later entries,
    /// none of these followers needs a snapshot.
    pub fn confirmed_by_followers(&self, cx: &Context) -> Index {
        let followers = cx.raw.raft.prs().iter().map(|(id, progress)| (NodeId(*id), progress));
        let live = followers.filter(|(node, progress)| {
            // A follower without entries needs a snapshot anyway.
            *node != cx.config.node
                && progress.matched > 0
                && self.is_reachable(cx, *node)
                && !cx.awaits_snapshot(*node)
        });
        live.map(|(_, progress)| progress.matched).min().unwrap_or(Index::MAX)
    }

    /// The wall-clock time by the clocks of this node and of the members that it hears from. If
    /// these clocks disagree, the result is the time nearest to `expected`. `None` without
    /// the clocks of a quorum.
    pub fn time_of_day(&self, cx: &Context, expected: UnixTime) -> Option<UnixTime> {
        let others = self.contacts.iter().filter(|(node, _)| self.is_reachable(cx, **node));
        let others = others.map(|(node, contact)| {
            let unix_ms = cx.now.instant.as_millis().wrapping_add_signed(contact.clock_offset_ms);
            (self.is_voter(*node), UnixTime::from_millis(unix_ms))
        });
        let clocks: Vec<(bool, UnixTime)> = iter::once((true, cx.now.unix)).chain(others).collect();
        let by_voters = || clocks.iter().filter(|(is_voter, _)| *is_voter).map(|(_, it)| *it);
        if 2 * by_voters().count() <= self.conf_state.voters.len() {
            // This node will soon no longer lead. Until then, its clock may be the clock that is
            // wrong.
            return None;
        }
        let distance_ms = |a: UnixTime, b: UnixTime| a.as_millis().abs_diff(b.as_millis());
        let is_agreed = |unix_time: &UnixTime| {
            let agree =
                clocks.iter().filter(|(_, it)| distance_ms(*it, *unix_time) <= CLOCK_SKEW_MS_MAX);
            let voters = agree.clone().filter(|(is_voter, _)| *is_voter).count();
            agree.count() >= 2 && 2 * voters > self.conf_state.voters.len()
        };
        let nearest = || by_voters().min_by_key(|unix_time| distance_ms(*unix_time, expected));
        by_voters().find(is_agreed).or_else(nearest)
    }

    /// Proposes a change and returns its index; None if there is nothing to change.
    pub fn propose(
        &self,
        cx: &mut Context,
        change: MembershipChange,
        client: Option<CheckedClient>,
        attempt: Option<AttemptId>,
    ) -> Result<Option<Index>, Failure> {
        let (kind, node) = match change {
            MembershipChange::AddLearner(node) => (ConfChangeType::AddLearnerNode, node),
            MembershipChange::Promote(node) => (ConfChangeType::AddNode, node),
            MembershipChange::Remove(node) => (ConfChangeType::RemoveNode, node),
        };

        if !self.conf_state.contains(node) {
            self.check_enrolled(cx, node, kind == ConfChangeType::AddLearnerNode)?;
        }
        if !self.check_change(cx, change)? {
            return Ok(None);
        }
        if cx.raw.raft.has_pending_conf() {
            let message = "another membership change is in progress";
            return Err(Failure::new(Code::MembershipBusy, message).hint("try again"));
        }

        let checked_at = client.as_ref().map(|client| client.index);
        let changed_at = cx.leadership.as_ref().map(|term| term.clients_changed_at);
        if checked_at.is_some() && checked_at < changed_at {
            return Err(unavailable(
                "a client may have changed since the permissions were checked",
            ));
        }

        let mut single = ConfChangeSingle::default();
        single.set_change_type(kind);
        single.node_id = node.0;
        let mut conf_change = ConfChangeV2::default();
        conf_change.mut_changes().push(single);

        // The state cannot refuse a membership change, so it needs only the name, for the audit.
        let client = client.map(|client| Principal { name: client.name, key: [0; 8] });
        let command = Command::change_membership(change);
        let request = codec::encode_request(&Request { session: None, client, command });
        conf_change.context = codec::encode_entry(cx.clock.stamp(cx.now), &request);

        let context = attempt.map(AttemptId::encode).unwrap_or_default();
        let proposed = cx.raw.propose_conf_change(context, conf_change);
        cx.proposed_index(proposed).map(Some)
    }

    fn check_enrolled(&self, cx: &Context, node: NodeId, joins: bool) -> Result<(), Failure> {
        if self.nodes.iter().any(|known| known.id == node) {
            return Ok(());
        }
        // The enrollment of the node may not be applied here yet, for instance on a new leader, or
        // on an old leader that does not know its successor. Ids are assigned in order, so a higher
        // id than all known ids may also appear later. Ask the joining node to retry: after
        // `NodeNotFound` it would give up.
        let newest = self.nodes.iter().map(|known| known.id).max();
        if !cx.has_applied_earlier_terms() || (joins && Some(node) > newest) {
            return Err(unavailable(&format!("this node does not know node {node} yet")));
        }
        Err(Failure::new(Code::NodeNotFound, format!("no node {node} is enrolled"))
            .hint("`ratoon node list` shows the nodes"))
    }

    /// Fails if the change is refused. Returns whether it has any effect.
    fn check_change(&self, cx: &Context, change: MembershipChange) -> Result<bool, Failure> {
        let refused = |message: String, hint: &str| {
            Err(Failure::new(Code::MembershipRefused, message).hint(hint))
        };

        match change {
            MembershipChange::AddLearner(node) => Ok(!self.conf_state.contains(node)),
            MembershipChange::Promote(node) if self.is_voter(node) => Ok(false),
            MembershipChange::Promote(node) if !self.conf_state.contains(node) => refused(
                format!("node {node} has not started yet"),
                "start it with `ratoon start`; it becomes a learner automatically",
            ),
            MembershipChange::Promote(node) if !self.is_caught_up(cx, node) => {
                self.check_had_time_to_answer(cx, node)?;
                Err(Failure::new(Code::NotCaughtUp, format!("node {node} lags behind"))
                    .hint("wait until its applied index is near the leader's"))
            }
            MembershipChange::Promote(node)
                if self.nodes.iter().any(|it| it.id == node && it.lacks_packs) =>
            {
                Err(Failure::new(
                    Code::NotCaughtUp,
                    format!("node {node} still fetches the content of files"),
                )
                .hint("`ratoon status` shows how many packs it lacks"))
            }
            MembershipChange::Promote(node) if !self.has_disk_space(node) => refused(
                format!("the disk of node {node} is almost full"),
                "give it more disk space: while the disk of a voter is full, the cluster refuses \
                 to store data",
            ),
            MembershipChange::Remove(node) if node == cx.config.node => refused(
                format!("node {node} is the leader"),
                "transfer leadership first: `ratoon node transfer-leader ID`",
            ),
            MembershipChange::Remove(node) if self.is_voter(node) => {
                let others = self.conf_state.voters.iter().map(|voter| NodeId(*voter));
                let remaining: Vec<NodeId> = others.filter(|voter| *voter != node).collect();
                let is_there =
                    |voter: &&NodeId| **voter == cx.config.node || self.is_reachable(cx, **voter);
                if remaining.iter().filter(is_there).count() * 2 <= remaining.len() {
                    for voter in remaining.iter().filter(|voter| !is_there(voter)) {
                        self.check_had_time_to_answer(cx, *voter)?;
                    }
                    return refused(
                        format!("without node {node}, no quorum is reachable"),
                        "restart the other voters, or add one, before removing this one",
                    );
                }
                Ok(true)
            }
            MembershipChange::Promote(_) | MembershipChange::Remove(_) => Ok(true),
        }
    }

    /// Promotes a learner that has caught up, unless it joined to stay a learner.
    fn promote_learner(&mut self, cx: &mut Context) {
        let now = cx.now.instant;
        if !cx.config.promote || now < self.next_promotion_at || cx.raw.raft.has_pending_conf() {
            return;
        }
        let learners = self.nodes.iter().filter(|node| {
            !node.learner && !node.lacks_packs && self.conf_state.learners.contains(&node.id.0)
        });
        let mut learners = learners.map(|node| node.id);
        let is_fit = |node: &NodeId| self.is_caught_up(cx, *node) && self.has_disk_space(*node);
        let Some(node) = learners.find(is_fit) else { return };
        self.next_promotion_at = now + PROMOTION_INTERVAL;
        match self.propose(cx, MembershipChange::Promote(node), None, None) {
            Ok(_) => slog::info!(cx.logger, "promoting a learner"; "peer" => node.0),
            Err(failure) => {
                slog::info!(cx.logger, "a learner is not promoted yet"; "peer" => node.0,
                    "error" => %failure);
            }
        }
    }

    pub fn transfer_leader(&mut self, cx: &mut Context, request_id: RequestId, to: NodeId) {
        if to == cx.config.node {
            return cx.answer(request_id, Ok(Answer::Leader(to)));
        }
        if !self.is_voter(to) {
            let failure =
                Failure::new(Code::MembershipRefused, format!("node {to} is not a voter"))
                    .hint("`ratoon node list` shows the voters");
            return cx.answer(request_id, Err(failure));
        }
        let transfer = Transfer { to, request_id, deadline: cx.request_deadline() };
        if let Some(previous) = self.transfer.replace(transfer) {
            cx.answer(previous.request_id, Err(unavailable("another transfer replaced this one")));
        }
        self.continue_transfer(cx);
    }

    /// Starts a transfer once its target is ready. raft-rs aborts a transfer after an election
    /// timeout, for instance because the target first had to apply a membership change; the
    /// transfer then starts again. A transfer blocks all writes, so none starts while the target is
    /// down or lags.
    pub fn continue_transfer(&mut self, cx: &mut Context) {
        let wanted = self.transfer.iter().map(|transfer| &transfer.to);
        // A corrupt leader hands over to any intact voter. It builds no snapshot, so the log must
        // suffice.
        let first = cx.raw.raft.raft_log.first_index();
        let others = self.contacts.keys().filter(|node| {
            cx.condition != Condition::Intact
                && cx.progress(**node).is_some_and(|it| it.matched + 1 >= first)
        });
        let is_ready = |to: &NodeId| self.could_lead(cx, *to);
        if cx.leads()
            && cx.raw.raft.lead_transferee.is_none()
            && let Some(to) = wanted.chain(others).copied().find(is_ready)
        {
            cx.raw.transfer_leader(to.0);
        }
    }

    pub fn begin_to_lead(&mut self) {
        self.elected_at = self.ticks;
    }

    pub fn note_leader(&mut self, cx: &mut Context, leader: NodeId) {
        if let Some(transfer) = self.transfer.take_if(|transfer| transfer.to == leader) {
            cx.answer(transfer.request_id, Ok(Answer::Leader(leader)));
        }
    }

    pub fn expire(&mut self, cx: &mut Context) {
        let now = cx.now.instant;
        if let Some(transfer) = self.transfer.take_if(|transfer| transfer.deadline <= now) {
            cx.answer(
                transfer.request_id,
                Err(unavailable("leadership was not transferred in time")),
            );
        }
    }

    pub fn tick(&mut self, cx: &mut Context) {
        self.continue_transfer(cx);
        if cx.leads() {
            self.promote_learner(cx);
        }
    }

    /// Records when the leader was last heard from. Call this after every message. The contacts are
    /// no substitute: a state that is old or frozen does not list the leader as a member, and a
    /// node whose log is being refilled drops most messages.
    pub fn note_sender(&mut self, cx: &Context, from: NodeId) {
        if cx.leader() == Some(from) {
            self.leader_heard_at = Some(self.ticks);
        }
    }

    /// Counts a tick, even while raft-rs is paused.
    pub fn count_tick(&mut self, cx: &Context) {
        self.ticks += 1;
        let is_recent = |tick| tick + cx.config.election_ticks as u64 >= self.ticks;
        let is_led = match cx.leader() {
            None => false,
            Some(leader) if leader == cx.config.node => {
                2 * self.reachable_voters(cx, 1) > self.conf_state.voters.len()
            }
            Some(_) => self.leader_heard_at.is_some_and(is_recent),
        };
        if is_led {
            self.led_at = self.ticks;
        }
    }

    /// Whether a leader was reachable at the last tick.
    pub fn is_led(&self) -> bool {
        self.led_at == self.ticks
    }

    /// Adopts the membership of an installed snapshot. It also restarts the count of time without a
    /// leader, because the messages of other nodes were dropped during the install.
    pub fn note_installed(&mut self, index: Index, conf_state: ConfState) {
        self.changed_at = index;
        self.conf_state = conf_state;
        self.led_at = self.ticks;
    }
}
