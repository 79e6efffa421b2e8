//! Decides when this node campaigns, and handles the beginning and end of its leadership.

use raft::StateRole;
use ratoon_model::types::Role;

use super::context::Leadership;
use super::core::Core;
use super::refill::Refill;
use super::{Condition, Output, RaftStatus};

impl Core {
    /// Derives the election timeout from the seed, so that simulated runs are repeatable. raft-rs
    /// would use a global random generator.
    pub(super) fn draw_election_timeout(&mut self) {
        let may_campaign = self.may_campaign();
        let config = &self.cx.config;
        let raft = &mut self.cx.raw.raft;
        let mut mixed = config.seed ^ config.node.0.rotate_left(32) ^ raft.term;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^= mixed >> 31;
        let ticks = config.election_ticks;
        let extra = match (mixed % ticks as u64) as usize {
            _ if !may_campaign => ticks - 1,
            drawn if self.cx.condition == Condition::Intact => drawn,
            // A long timeout, so that an intact voter usually campaigns first.
            drawn => ticks - 1 - drawn / 4,
        };
        raft.set_randomized_election_timeout(ticks + extra);
    }

    /// Whether a campaign may begin. Three conditions must be met:
    ///
    /// - The log is complete.
    /// - The committed but unapplied entries fit into memory. Before a campaign, raft-rs reads all
    ///   of them to look for membership changes.
    /// - The disk works, because a candidate must persist its vote.
    ///
    /// Otherwise, the core withholds the tick that would start the campaign. A node with a complete log can still
    /// vote for others.
    pub(super) fn may_campaign(&self) -> bool {
        self.refill == Refill::Done
            && self.may_apply()
            && !self.applying.is_hanging(&self.cx)
            && !self.writes.is_hanging(&self.cx)
    }

    /// Transfers the leadership to a voter with a much faster disk, if this leader's disk is slow.
    /// See `disk_speed.rs`.
    pub(super) fn hand_over_if_slow(&mut self) {
        let cx = &mut self.cx;
        let speed = &mut self.writes.speed;
        if !cx.leads() || cx.raw.raft.lead_transferee.is_some() {
            return;
        }
        let latency_max = speed.successor_latency_max(cx.now.instant);
        let Some(to) = latency_max.and_then(|max| self.membership.fastest_successor(cx, max))
        else {
            return;
        };
        slog::warn!(cx.logger, "the disk is slow: handing the leadership over"; "to" => to.0,
            "sync_ms" => speed.sync_latency().map(|latency| latency.as_millis() as u64));
        speed.note_handover(cx.now.instant);
        cx.raw.transfer_leader(to.0);
    }

    /// Transfers the leadership to a voter with a higher priority, once that voter has been fit to
    /// lead for long enough. See `priority.rs`.
    pub(super) fn hand_over_to_preferred(&mut self) {
        let cx = &mut self.cx;
        let may_hand_over = cx.leads() && cx.raw.raft.lead_transferee.is_none();
        let best = may_hand_over.then(|| self.membership.preferred_successor(cx)).flatten();
        if let Some(to) = self.preferred.follow(best, cx.now.instant) {
            slog::info!(cx.logger, "handing the leadership to a voter with a higher priority"; "to" => to.0);
            cx.raw.transfer_leader(to.0);
        }
    }

    /// Reports changes of role, term, leader and membership, and acts on them.
    pub(super) fn update_status(&mut self) {
        let raft = &self.cx.raw.raft;
        let node = self.cx.config.node;
        let role = match raft.state {
            StateRole::Leader => Role::Leader,
            StateRole::Candidate | StateRole::PreCandidate => Role::Candidate,
            StateRole::Follower if self.membership.is_voter(node) => Role::Follower,
            StateRole::Follower if self.membership.conf_state.contains(node) => Role::Learner,
            StateRole::Follower => Role::Enrolled,
        };
        let leader = self.cx.leader();
        let term = self.cx.term();
        let is_new_term = (leader, term) != (self.status.leader, self.status.term);
        let elections = self.status.elections + u64::from(leader.is_some() && is_new_term);
        let conf_state = self.membership.conf_state.clone();
        let status = RaftStatus { role, term, leader, conf_state, elections };
        if status == self.status {
            return;
        }

        self.cx.outputs.push_back(Output::Changed(status.clone()));
        let previous = std::mem::replace(&mut self.status, status);

        if previous.role == Role::Leader && (role != Role::Leader || is_new_term) {
            self.cease_to_lead();
        }
        if role == Role::Leader && (previous.role != Role::Leader || is_new_term) {
            self.begin_to_lead();
        }

        if is_new_term && previous.leader.or(leader).is_some() {
            self.proposals.note_leader(&mut self.cx, leader);
        }
        if is_new_term && let Some(leader) = leader {
            self.send_queued(false);
            self.reads.reissue();
            self.membership.note_leader(&mut self.cx, leader);
        }
    }

    fn begin_to_lead(&mut self) {
        let first_index = self.cx.raw.store().last();
        self.cx.leadership = Some(Leadership {
            first_index,
            clock_set_at: first_index,
            clients_changed_at: first_index,
            has_time: false,
        });
        self.progress.begin_to_lead(&mut self.cx);
        self.membership.begin_to_lead();
        self.catch_up.begin_to_lead();
    }

    fn cease_to_lead(&mut self) {
        self.cx.leadership = None;
        self.progress.cease_to_lead(&mut self.cx);
        self.build.cease_to_lead();
        self.cx.raw.store().cancel_cold_reads();
    }
}
