//! The core of one node: raft-rs's RawNode, and every decision around it.
//!
//! `handle` takes one input. `advance` runs Raft's Ready cycle over all inputs since its last call.
//! `poll_output` returns the next output. `Core` only dispatches: its fields, such as `Proposals`,
//! make the decisions.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use raft::eraftpb::{Message, MessageType};
use raft::{RawNode, StateRole};
use ratoon_model::log::{LogEntry, LogStart, LogStore};
use ratoon_model::proto::internal::v1::LineageRecord;
use ratoon_model::types::{
    CommitTime, ConfState, Index, Instant, Node, NodeId, Now, Pin, Role, ShownDuration, Term,
};
use ratoon_snapshot_proto::{EmbeddedSnapshot, SnapshotSource};
use slog::Logger;

use super::applying::Applying;
use super::catch_up::CatchUp;
use super::clock::StateClock;
use super::commit_notice::CommitNotice;
use super::compaction::{Compaction, Needed};
use super::config::{check_boot, raft_config, raft_error};
use super::context::Context;
use super::disk_space::DiskSpace;
use super::flow_control::FlowControl;
use super::install::Install;
use super::lineage::{Lineages, Sender};
use super::log_view::{LogView, unless_the_log_fails};
use super::log_writes::LogWrites;
use super::message_validation::{LocalState, validate};
use super::pacing::Pacing;
use super::priority::PreferredLeader;
use super::progress::Progress;
use super::proposals::Proposals;
use super::reads::Reads;
use super::refill::Refill;
use super::repaired::Repaired;
use super::snapshot_build::SnapshotBuild;
use super::snapshot_progress::SnapshotProgress;
use super::torn_tail::TornTail;
use super::wire::decode_message;
use super::{
    AppliedReply, Boot, Condition, Config, Halt, Input, InstalledState, Output, PeerReport,
    RaftStatus, RequestId,
};
use crate::conf_changes::Membership;

pub struct Core {
    pub(super) cx: Context,
    pub(super) writes: LogWrites,
    pub(super) applying: Applying,
    pub(super) proposals: Proposals,
    pub(super) disk: DiskSpace,
    pub(super) flow: FlowControl,
    pub(super) reads: Reads,
    pub(super) membership: Membership,
    pub(super) compaction: Compaction,
    pub(super) catch_up: CatchUp,
    pub(super) progress: SnapshotProgress,
    pub(super) build: SnapshotBuild,
    pub(super) refill: Refill,
    pub(super) lineages: Lineages,
    torn_tail: Option<TornTail>,
    pub(super) preferred: PreferredLeader,
    pub(super) repaired: Repaired,
    pub(super) install: Install,
    pub(super) notice: CommitNotice,
    pub(super) log_progress: Progress,
    /// The requests whose callers have given up since the last tick.
    cancelled: BTreeSet<RequestId>,
    pub(super) status: RaftStatus,
}

impl Core {
    /// Continues from what the disk contains. `store` must match `boot`.
    pub fn new(
        config: Config,
        boot: Boot,
        store: Box<dyn LogStore>,
        now: Now,
        logger: &Logger,
    ) -> Result<Self, Halt> {
        let hard_state = check_boot(&boot, &*store)?;
        let raft_config = raft_config(&config, boot.applied);
        let index = store.last_index();
        let last = LogStart { index, term: store.term(index)?.unwrap_or_default() };

        let mut view = LogView::new(
            store.into(),
            hard_state,
            boot.conf_state.clone(),
            config.entry_cache_bytes,
        );
        let source = SnapshotSource { node: config.node.0, address: config.bulk_address.clone() };
        view.offering.source = Some((config.cluster, source));
        view.offering.offer = boot.offer;
        let raw = unless_the_log_fails(|| {
            RawNode::new(&raft_config, view, logger).map_err(|e| raft_error("starting", e))
        })?;
        let (commit, term) =
            unless_the_log_fails(|| Ok::<_, Halt>(raw.raft.raft_log.commit_info()))?;

        let logger = logger.clone();
        let clock = StateClock::new(boot.time, now, raw.store().last());
        let condition = boot.condition;
        let cx = Context {
            config,
            logger,
            raw,
            now,
            clock,
            outputs: VecDeque::new(),
            leadership: None,
            condition,
            pacing: Pacing::default(),
        };
        let catch_up = CatchUp::new(cx.log_start());

        let mut core = Core {
            cx,
            writes: LogWrites::new(hard_state, boot.hard_state.commit, last),
            applying: Applying::new(boot.generation, boot.applied, (commit, Term(term))),
            proposals: Proposals::default(),
            disk: DiskSpace::default(),
            flow: FlowControl::default(),
            reads: Reads::default(),
            membership: Membership::new(boot.conf_state, boot.applied),
            compaction: Compaction::new(boot.applied, boot.log_bytes, boot.state_bytes),
            progress: SnapshotProgress::default(),
            build: SnapshotBuild::default(),
            refill: if boot.has_lost_log { Refill::Silent } else { Refill::Done },
            lineages: Lineages::new(boot.lineage),
            torn_tail: boot.has_torn_tail.then(TornTail::default),
            preferred: PreferredLeader::default(),
            repaired: Repaired::default(),
            install: Install::default(),
            catch_up,
            log_progress: Progress::default(),
            cancelled: BTreeSet::new(),
            notice: CommitNotice::default(),
            status: RaftStatus {
                role: Role::Enrolled,
                term: Term(0),
                leader: None,
                conf_state: ConfState::default(),
                elections: 0,
            },
        };

        core.lineages.note_durable(core.writes.position);
        core.progress.set_pins(&mut core.cx, boot.pins);
        core.membership.set_nodes(&mut core.cx, boot.nodes);

        core.advance(now)?;
        unless_the_log_fails(|| core.campaign_if_alone())?;
        core.advance(now)?;
        Ok(core)
    }

    /// Campaigns immediately if this node is the only voter. No other node can lead then, so there
    /// is no need to wait for an election timeout.
    pub(super) fn campaign_if_alone(&mut self) -> Result<(), Halt> {
        if self.membership.conf_state.voters != [self.cx.config.node.0] || !self.may_campaign() {
            return Ok(());
        }
        self.cx.raw.campaign().map_err(|e| raft_error("campaigning alone", e))
    }

    /// Whether raft-rs is running. It gets no ticks, messages or requests in the last steps of an
    /// install.
    pub(super) fn is_raft_running(&self) -> bool {
        self.install.is_idle() && !self.repaired.is_draining()
    }

    /// Whether the state machine may get further entries.
    pub(super) fn may_apply(&self) -> bool {
        !self.applying.is_full(&self.cx) && !self.repaired.holds_back_entries()
    }

    /// Takes one input. Call `advance` after one or many. After an error the core must not be used.
    pub fn handle(&mut self, now: Now, input: Input) -> Result<(), Halt> {
        self.cx.now = now;
        // Queued commands soon become entries. The messages with these entries also contain the
        // commit index, so raft-rs need not send it separately.
        self.cx
            .raw
            .skip_bcast_commit(self.proposals.has_queued_commands() || self.notice.is_deferred());
        unless_the_log_fails(|| self.route(input))
    }

    /// Runs Raft over all inputs taken, until it has no more output. After an error the core must
    /// not be used.
    pub fn advance(&mut self, now: Now) -> Result<(), Halt> {
        self.cx.now = now;
        unless_the_log_fails(|| self.run())
    }

    /// When `advance` must be called even without an input, by the monotonic clock. `None` means
    /// not before the next tick.
    pub fn wake_at(&self) -> Option<Instant> {
        if !self.cx.leads() || !self.is_raft_running() {
            return None;
        }
        self.notice.due_at().into_iter().chain(self.proposals.held_until).min()
    }

    pub fn poll_output(&mut self) -> Option<Output> {
        self.cx.outputs.pop_front()
    }

    fn route(&mut self, input: Input) -> Result<(), Halt> {
        let is_raft_running = self.is_raft_running();
        let cx = &mut self.cx;

        match input {
            Input::Tick => self.tick(),
            Input::Message { from, bytes, report, embedded, lineage, mark } => {
                let sender = self.lineages.judge(from, lineage)?;
                if sender != Sender::Superseded {
                    cx.outputs.extend(mark.map(|mark| Output::CompareChain { from, mark }));
                    self.take_message(from, sender, &bytes, report, embedded)?;
                    self.membership.note_sender(&self.cx, from);
                }
            }
            Input::Lineage { from, lineage } => _ = self.lineages.judge(from, Some(lineage))?,
            Input::Client { request_id, request, route } => {
                self.take_request(request_id, request, route)
            }
            Input::Forwarded { attempt, result } => {
                self.proposals.note_forwarded(cx, attempt, result)
            }
            Input::Cancelled { request_id } => {
                self.cancelled.insert(request_id);
            }
            Input::Read { request_id } => self.take_read(request_id),
            Input::Health { condition, is_doubted } => self.take_health(condition, is_doubted),
            Input::Persisted { number, log_bytes } => {
                self.compaction.log_bytes = log_bytes;
                let messages = self.writes.note_durable(cx, number);
                self.lineages.note_durable(self.writes.position);
                self.send(messages);
            }
            Input::Applied { generation, index, replies, pins, nodes, time, unconfirmed } => {
                // Ignore results for a generation that a snapshot has replaced.
                if generation == self.applying.generation {
                    self.take_applied(index, replies);
                    self.take_state(pins, nodes, (time, unconfirmed));
                }
            }
            Input::Flushed { index, state_bytes } => {
                // The flush may include entries whose `Input::Applied` has not arrived yet.
                self.compaction.note_flushed(index.min(cx.applied()), state_bytes)
            }
            Input::Compacted { log_bytes } => self.compaction.note_compacted(log_bytes),
            Input::EntriesFetched { ticket, entries } => self.take_fetched(ticket, &entries),
            Input::SnapshotBuilt(offer) => self.build.note_built(cx, offer),
            Input::SnapshotFailed { reason } => self.build.note_failed(cx, &reason),
            Input::SnapshotLost { id } => self.build.note_lost(cx, id),
            Input::SnapshotReport { from, index, ok } if cx.leads() => {
                self.progress.note_end(cx, from, index, ok)
            }
            Input::PullProgress { from, id, index, source, wants_new_offer }
                if cx.leads() && self.membership.conf_state.contains(from) =>
            {
                self.progress.note_progress(cx, from, (id, index, source), wants_new_offer)
            }
            Input::Pulling { id, index, source, wants_new_offer } => {
                self.install.note_pulling(cx, (id, index, source), wants_new_offer)
            }
            Input::SnapshotDurable(meta) => self.install.prepare(cx, meta, self.repaired.is_busy()),
            Input::RepairDurable(meta) => {
                // Preparing deletes the snapshots of the corrupt state, and must not miss a
                // snapshot that is being built.
                let must_wait = self.install.is_busy() || self.build.is_running();
                self.repaired.prepare(cx, meta, must_wait)
            }
            Input::PullFailed { id, index, reason } => {
                self.install.report(cx, id, index, Err(reason))
            }
            Input::SnapshotPrepared { id, generation } if self.repaired.holds(id) => {
                self.repaired.note_prepared(generation)
            }
            Input::SnapshotPrepared { id, generation } => {
                self.install.note_prepared(id, generation)
            }
            Input::PrepareFailed { id, reason } if self.repaired.holds(id) => {
                self.repaired.note_prepare_failed(cx, id, &reason)
            }
            Input::PrepareFailed { id, reason } => {
                self.install.note_prepare_failed(cx, id, &reason)
            }
            Input::Installed(state) if self.repaired.is_busy() => {
                self.repaired.note_installed(state)
            }
            Input::Installed(state) => self.finish_install(state)?,
            Input::Unreachable(node) if is_raft_running => cx.raw.report_unreachable(node.0),
            Input::Committed(index, term) if is_raft_running => cx.note_committed(index, term),
            Input::BulkAddress(address) => {
                if let Some((_, source)) = &mut cx.raw.mut_store().offering.source {
                    source.address = address;
                }
            }
            Input::DiskSpace { spare_bytes } => self.disk.spare_bytes = spare_bytes,
            Input::KeepLog { after } => self.compaction.backed_up = after,
            // Only a leader uses the first two inputs, and a node that is installing a snapshot
            // does not use the other two.
            Input::SnapshotReport { .. }
            | Input::PullProgress { .. }
            | Input::Unreachable(_)
            | Input::Committed(..) => {}
        }
        Ok(())
    }

    fn take_health(&mut self, condition: Condition, is_doubted: bool) {
        let cx = &mut self.cx;
        cx.condition = condition;
        self.build.note_doubt(cx, is_doubted);
        if let Err(failure) = condition.admit_client() {
            self.proposals.lose_track(cx, "the state of this node is corrupt");
            self.reads.expire(cx, &self.log_progress, &self.cancelled, Some(&failure));
            self.membership.continue_transfer(cx);
        }
    }

    fn take_fetched(&mut self, ticket: u64, entries: &[LogEntry]) {
        let context = self.cx.raw.store().finish_cold_read(ticket);
        if self.is_raft_running()
            && let Some(context) = context
        {
            let raw = &mut self.cx.raw;
            raw.store().put_fetched(entries);
            raw.on_entries_fetched(context);
        }
    }

    fn run(&mut self) -> Result<(), Halt> {
        if self.refill != Refill::Silent {
            self.install.poll(&mut self.cx);
        }
        if self.install.is_draining() {
            self.process_ready()?;
            let is_drained =
                self.cx.applied() == self.applying.last || self.cx.condition == Condition::Frozen;
            if self.writes.is_durable() && is_drained {
                self.install.install(&mut self.cx);
            }
        }

        self.continue_repair()?;
        if !self.is_raft_running() {
            return Ok(());
        }

        self.draw_election_timeout();
        self.keep_time();

        self.notice.note_commit(self.cx.now.instant, self.cx.committed());
        let is_paced = self.proposals.pace(&mut self.cx);
        self.send_queued(is_paced);
        if self.notice.take_due(self.cx.now.instant) && self.cx.leads() {
            self.cx.raw.raft.bcast_append();
        }

        loop {
            self.reads.issue(&mut self.cx);
            self.process_ready()?;
            self.continue_refill();
            self.continue_torn_tail();
            self.flow.grant_credit(&mut self.cx);
            // If there is a new leader, this also proposes or forwards the requests that waited.
            self.update_status();
            if !self.has_ready() {
                break;
            }
        }
        self.draw_election_timeout();

        let cx = &mut self.cx;
        for (ticket, from, to, max_bytes) in cx.raw.store().take_cold_reads() {
            cx.outputs.push_back(Output::FetchEntries { ticket, from, to, max_bytes });
        }
        self.build.start_if_needed(cx, self.membership.changed_at);

        if self.compaction.is_due {
            let built = match cx.condition {
                Condition::Intact | Condition::Corrupt if !self.repaired.is_busy() => {
                    self.build.kept_index(cx, &self.compaction)
                }
                // The log must continue from the state that a repair is building.
                _ => 0,
            };
            let needed = Needed {
                by_snapshots: self.progress.pinned_index(cx).min(built),
                by_followers: self.membership.confirmed_by_followers(cx),
                for_catch_up: self.catch_up.kept_index(cx, &self.compaction, self.disk.spare_bytes),
            };
            self.compaction.run(cx, &mut self.writes, &needed)?;
        }
        Ok(())
    }

    fn continue_refill(&mut self) {
        if self.reads.was_ever_confirmed() {
            self.refill.note_confirmed_leader(&mut self.cx);
        }
        let (_, term) = self.applying.committed;
        let was_done = self.refill == Refill::Done;
        self.refill.note_committed(&mut self.cx, term);
        if !was_done && self.refill == Refill::Done {
            self.lineages.begin(self.cx.config.boot, self.writes.position);
        }
    }

    fn continue_torn_tail(&mut self) {
        if self.torn_tail.is_none() || self.reads.caught_up_at().is_none() {
            return;
        }
        self.torn_tail = None;
        // Nobody can make up for what the only voter has dropped.
        if self.membership.conf_state.voters != [self.cx.config.node.0] {
            self.cx.outputs.push_back(Output::TailRestored);
        }
    }

    fn tick(&mut self) {
        self.watch_progress();
        let cx = &mut self.cx;
        self.lineages.tick(cx, &self.membership.conf_state);
        self.membership.count_tick(cx);
        let lost_quorum = self.membership.lost_quorum(cx);

        let cancelled = std::mem::take(&mut self.cancelled);
        self.proposals.drop_cancelled(cx, &cancelled);
        self.proposals.tick(cx, &self.log_progress, lost_quorum.as_ref());
        self.reads.expire(cx, &self.log_progress, &cancelled, lost_quorum.as_ref());
        self.membership.expire(cx);
        if !self.is_raft_running() {
            return;
        }

        let cx = &self.cx;
        let is_campaign_next = cx.raw.raft.state != StateRole::Leader && cx.is_election_due();
        if !is_campaign_next || self.may_campaign() {
            self.cx.raw.tick();
        }
        self.compare_clocks();

        let cx = &mut self.cx;
        let is_hanging = self.writes.is_hanging(cx)
            || (cx.condition == Condition::Frozen && cx.raw.raft.lead_transferee.is_none())
            || self.applying.is_hanging(cx);
        if cx.leads() && is_hanging && self.membership.has_other_quorum(cx) {
            // The node still replicates, but applies nothing and serves no client.
            slog::error!(cx.logger, "the disk does not respond: another node should lead");
            cx.step_down();
        }

        self.writes.speed.update(cx.now.instant);
        self.hand_over_if_slow();
        self.hand_over_to_preferred();

        let cx = &mut self.cx;
        self.membership.tick(cx);
        if cx.leads() {
            self.progress.tick(cx, &self.membership, &self.compaction);
            self.catch_up.tick(cx);
        }
        self.compaction.tick(cx);
    }

    fn take_message(
        &mut self,
        from: NodeId,
        sender: Sender,
        bytes: &Bytes,
        report: PeerReport,
        embedded: Option<EmbeddedSnapshot>,
    ) -> Result<(), Halt> {
        if !self.is_raft_running() {
            // Peers retransmit their messages.
            return Ok(());
        }

        let message = match self.checked_message(from, bytes) {
            Ok(message) => message,
            Err(problem) => {
                slog::warn!(self.cx.logger, "dropped a message that no correct node sends";
                    "peer" => from.0, "problem" => problem);
                return Ok(());
            }
        };

        let Some(message) = self.refill.filter(&mut self.cx, message) else { return Ok(()) };
        let kind = message.get_msg_type();
        // Entries have a stream of their own, which other messages overtake all the time.
        let has_entries = matches!(kind, MessageType::MsgAppend | MessageType::MsgSnapshot);
        if sender == Sender::Overtaken && !has_entries {
            return Ok(());
        }
        if let Some(torn_tail) = &mut self.torn_tail
            && !torn_tail.admits(&self.cx, &self.membership.conf_state, &message)
        {
            // The sender is reachable all the same.
            self.membership.note_message(&self.cx, from, report);
            return Ok(());
        }
        if kind == MessageType::MsgHeartbeat && !self.has_promised_entries(from, &message)? {
            return Ok(());
        }

        self.membership.note_message(&self.cx, from, report);
        let Message { term, commit, .. } = message;
        match kind {
            MessageType::MsgSnapshot => {
                self.install.take_offer(&mut self.cx, message, bytes.len(), embedded);
            }
            // `Output::Forward` replaces these messages.
            MessageType::MsgPropose | MessageType::MsgTransferLeader => {}
            MessageType::MsgTimeoutNow if !self.may_campaign() => {}
            // This node is a former leader. raft-rs would relay the message in the name of its
            // sender.
            MessageType::MsgReadIndex if self.cx.raw.raft.state != StateRole::Leader => {}
            MessageType::MsgAppendResponse if self.is_stale_rejection(&message) => {}
            MessageType::MsgAppendResponse | MessageType::MsgHeartbeatResponse => {
                self.flow.handle_response(&mut self.cx, message);
                self.progress.note_log_position(&mut self.cx, from);
            }
            _ => self.cx.step(message),
        }

        if kind == MessageType::MsgHeartbeat && self.cx.leader() == Some(from) {
            self.catch_up.note_leader_message(report.needed_after);
            self.cx.clock.note_heartbeat(self.cx.now, &report);
            self.log_progress.note_heartbeat(Term(term), commit);
        }
        Ok(())
    }

    fn checked_message(&self, from: NodeId, bytes: &Bytes) -> Result<Message, String> {
        let message = decode_message(bytes).map_err(|error| error.to_string())?;
        let raft = &self.cx.raw.raft;
        let local = LocalState {
            node: self.cx.config.node,
            term: Term(raft.term),
            last: raft.raft_log.last_index(),
            leads: raft.state == StateRole::Leader,
        };
        validate(&message, from, local)?;
        Ok(message)
    }

    /// Checks that the log has the committed entry whose index a heartbeat contains. This node has
    /// acknowledged that entry, so if the log lacks it, the node has lost acknowledged entries and
    /// must halt. But if the sender cannot be a leader, its heartbeat proves nothing: the result is
    /// false, and the caller drops the heartbeat.
    fn has_promised_entries(&self, from: NodeId, heartbeat: &Message) -> Result<bool, Halt> {
        let commit = heartbeat.commit;
        let last = self.cx.raw.raft.raft_log.last_index();
        if heartbeat.term < self.cx.raw.raft.term || commit <= last {
            return Ok(true);
        }
        if self.membership.conf_state.voters.is_empty() || self.membership.is_voter(from) {
            return Err(Halt::LogLost { leader: from, commit, last });
        }
        slog::warn!(self.cx.logger, "dropped a heartbeat of a node that cannot lead";
            "peer" => from.0, "commit" => commit);
        Ok(false)
    }

    /// Whether `message` is a duplicate or late rejection of entries that the peer has acknowledged
    /// since. raft-rs 0.7 would move the peer's next index below its matched index.
    fn is_stale_rejection(&self, message: &Message) -> bool {
        let peer = self.cx.progress(NodeId(message.from));
        message.reject
            && message.term == self.cx.raw.raft.term
            && peer.is_some_and(|peer| message.index <= peer.matched)
    }

    fn take_applied(&mut self, index: Index, replies: Vec<AppliedReply>) {
        let expected = self.cx.applied() + 1..=self.applying.last;
        assert!(expected.contains(&index), "applied {index} out of order: {expected:?}");
        self.applying.note_applied(self.cx.now.instant, index);
        self.cx.raw.advance_apply_to(index);
        self.proposals.note_applied(&mut self.cx, replies);
        self.reads.serve(&mut self.cx);
    }

    /// Takes changes of the applied state.
    fn take_state(
        &mut self,
        pins: Option<Vec<Pin>>,
        nodes: Option<Vec<Node>>,
        clock: (CommitTime, Duration),
    ) {
        let leads = self.cx.leads();
        if self.cx.clock.note_applied(self.cx.now, clock, leads) {
            slog::warn!(self.cx.logger, "the clock went ahead: records expire by it, but nothing is \
                deleted. If the clock is right: `ratoon cluster clock confirm`. If not: correct it";
                "by" => %ShownDuration(clock.1));
        }
        if let Some(nodes) = nodes {
            self.membership.set_nodes(&mut self.cx, nodes);
        }
        if let Some(pins) = pins {
            self.progress.set_pins(&mut self.cx, pins);
        }
    }

    fn finish_install(&mut self, state: InstalledState) -> Result<(), Halt> {
        let generation = state.generation;
        let Some((meta, hard_state, messages)) = self.install.finish(&mut self.cx, generation)
        else {
            return Err(Halt::Boot(format!(
                "generation {generation} was installed without a request"
            )));
        };
        self.writes.note_installed(hard_state, LogStart { index: meta.index, term: meta.term });
        self.lineages.note_durable(self.writes.position);
        self.compaction.note_log_reset();
        self.cx.outputs.push_back(Output::SnapshotInstalled { id: meta.id });
        self.install.report(&mut self.cx, meta.id, meta.index, Ok(()));
        self.send(messages);
        self.adopt_state(meta.index, (meta.index, meta.term), state);
        Ok(())
    }

    /// Continues with a new generation, which is durable at `index`.
    pub(super) fn adopt_state(
        &mut self,
        index: Index,
        committed: (Index, Term),
        state: InstalledState,
    ) {
        let InstalledState { generation, conf_state, pins, nodes, time, unconfirmed } = state;
        self.applying = Applying::new(generation, index, committed);
        self.membership.note_installed(index, conf_state);
        self.compaction.note_installed(index);
        self.proposals.lose_track(&mut self.cx, "a snapshot has replaced the log of this node");
        self.reads.serve(&mut self.cx);
        self.take_state(Some(pins), Some(nodes), (time, unconfirmed));
    }

    pub fn status(&self) -> &RaftStatus {
        &self.status
    }

    /// What this node should remember at its next start. Saving it is never urgent for this node,
    /// but a crash loses what it has seen of the others since.
    pub fn lineage(&self) -> &LineageRecord {
        &self.lineages.record
    }

    pub fn log_range(&self) -> (Index, Index) {
        (self.cx.log_start() + 1, self.cx.raw.store().last())
    }

    /// The highest index known to be committed.
    pub fn commit_index(&self) -> Index {
        self.cx.committed()
    }

    /// Index and term of the last entry known to be committed.
    pub fn last_committed(&self) -> (Index, Term) {
        self.applying.committed
    }

    /// Index of the newest membership change that this node uses. A crash can undo it until it is
    /// applied.
    pub fn membership_index(&self) -> Index {
        self.membership.changed_at
    }

    pub fn applied_index(&self) -> Index {
        self.cx.applied()
    }

    /// The newest index that needs no replay after a crash.
    pub fn flushed_index(&self) -> Index {
        self.compaction.flushed
    }

    pub fn log_bytes(&self) -> u64 {
        self.compaction.log_bytes
    }

    /// The number of bytes by which this node's data may grow before its disk reaches the reserve.
    pub fn spare_disk_bytes(&self) -> u64 {
        self.disk.spare_bytes
    }

    /// How long writes to the log have recently taken. `None` if there were too few writes.
    pub fn sync_latency(&self) -> Option<Duration> {
        self.writes.sync_latency(&self.cx)
    }

    /// The members that this leader does not hear from; empty on other nodes.
    pub fn silent_members(&self) -> Vec<NodeId> {
        self.membership.silent_members(&self.cx)
    }

    /// The last time, by the monotonic clock, at which this node's state contained everything that
    /// was committed. `None` if that has not been the case since the node started.
    pub fn caught_up_at(&self) -> Option<Instant> {
        self.reads.caught_up_at()
    }

    /// The matched index of each member on the leader; empty on other nodes.
    pub fn matched_indexes(&self) -> Vec<(NodeId, Index)> {
        if self.cx.raw.raft.state != StateRole::Leader {
            return Vec::new();
        }
        let members = self.cx.raw.raft.prs().iter();
        let mut list: Vec<_> = members.map(|(id, peer)| (NodeId(*id), peer.matched)).collect();
        list.sort_unstable();
        list
    }
}
