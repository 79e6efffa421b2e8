//! The leader's record of followers that need a snapshot.
//!
//! raft-rs stops replication to a peer after it has sent a snapshot. So every offer must end: by
//! the receiver's report, by progress of its log, or by a timeout. A receiver that reports progress
//! keeps a lease (it gets no other offer) and a replicated pin (no node deletes the log entries
//! that it needs next).

use std::collections::BTreeMap;
use std::time::Duration;

use raft::{ProgressState, SnapshotStatus};
use ratoon_model::limits::OFFER_PAUSE_MAX;
use ratoon_model::types::{Command, Index, Instant, NodeId, Pin, SnapshotId};

use super::Output;
use super::compaction::Compaction;
use super::context::Context;
use crate::conf_changes::Membership;

/// Minimum interval between proposals that change a receiver's pin. The interval for renewals is
/// `Config::pin_renewal`.
const PIN_CHANGE_INTERVAL: Duration = Duration::from_secs(1);
/// Pause before the next offer to a receiver whose pull failed; doubles with each further failure.
const OFFER_PAUSE_MIN: Duration = Duration::from_millis(200);

#[derive(Default)]
pub(super) struct SnapshotProgress {
    pins: Vec<Pin>,
    /// The followers that need a snapshot; empty unless this node leads.
    receivers: BTreeMap<NodeId, Receiver>,
}

#[derive(Default)]
struct Receiver {
    /// Time of the last offer or progress report; `None` if the receiver has no offer.
    heard_at: Option<Instant>,
    /// Whether the receiver has reported progress.
    is_pulling: bool,
    /// Whether an offer has timed out since the receiver last reported the end of one. That offer
    /// may still be on its way, if it embeds a snapshot and the link is slow.
    has_timed_out: bool,
    /// After a failure, the receiver gets no offer before this time.
    paused_until: Instant,
    /// Length of the last pause.
    pause: Duration,
    /// Time and index of the newest proposal about the receiver's pin; `None` if there was none, or
    /// it was refused.
    pin_proposed: Option<(Instant, Index)>,
}

impl Receiver {
    fn accepts_offers(&self, now: Instant) -> bool {
        !self.is_pulling && self.paused_until <= now
    }
}

impl SnapshotProgress {
    pub fn set_pins(&mut self, cx: &mut Context, pins: Vec<Pin>) {
        cx.outputs.push_back(Output::Pins(pins.clone()));
        self.pins = pins;
    }

    /// Returns the index after which entries are pinned for other nodes.
    pub fn pinned_index(&self, cx: &Context) -> Index {
        let others = self.pins.iter().filter(|pin| pin.receiver != cx.config.node);
        others.map(|pin| pin.index).min().unwrap_or(Index::MAX)
    }

    /// Rebuilds the list of receivers from the pins. A new leader expects progress reports from
    /// every receiver that has a pin.
    pub fn begin_to_lead(&mut self, cx: &mut Context) {
        for pin in self.pins.iter().filter(|pin| pin.snapshot.is_some()) {
            let heard_at = Some(cx.now.instant);
            let receiver = Receiver { heard_at, is_pulling: true, ..Receiver::default() };
            self.receivers.insert(pin.receiver, receiver);
        }
        self.update_offers(cx);
    }

    pub fn cease_to_lead(&mut self, cx: &mut Context) {
        self.receivers.clear();
        self.update_offers(cx);
    }

    /// Updates the receivers that get no offer when raft-rs asks the log for a snapshot.
    fn update_offers(&self, cx: &mut Context) {
        let now = cx.now.instant;
        let busy = self.receivers.iter().filter(|(_, receiver)| !receiver.accepts_offers(now));
        cx.raw.mut_store().offering.busy = busy.map(|(node, _)| *node).collect();
    }

    /// Begins the receiver's lease, just before a MsgSnapshot is sent. Returns the offered
    /// snapshot, if the message may embed it.
    pub fn note_offered(
        &mut self,
        cx: &mut Context,
        to: NodeId,
        index: Index,
    ) -> Option<SnapshotId> {
        let offer = cx.raw.store().offering.offer.as_ref();
        let id = offer.filter(|offer| offer.meta.index == index).map(|offer| offer.meta.id);
        slog::info!(cx.logger, "offered a snapshot"; "receiver" => to.0, "index" => index,
            "snapshot" => id.map(|id| id.to_string()));

        let receiver = self.receivers.entry(to).or_default();
        receiver.heard_at = Some(cx.now.instant);
        // Further copies would queue behind the first, and delay the entries behind them for ever.
        let may_embed = !receiver.has_timed_out;

        // A pin that names a snapshot changes only when the receiver reports, because the receiver
        // may still pull that snapshot.
        let is_pinned = self.pins.iter().any(|pin| pin.receiver == to && pin.snapshot.is_some());
        if let (Some(id), false) = (id, is_pinned) {
            self.set_pin(cx, to, index, (id, cx.config.node));
        }
        id.filter(|_| may_embed)
    }

    /// Handles a receiver's report of progress with a snapshot that it pulls from `source`. The
    /// report renews its lease and its pin.
    pub fn note_progress(
        &mut self,
        cx: &mut Context,
        from: NodeId,
        (id, index, source): (SnapshotId, Index, NodeId),
        wants_new_offer: bool,
    ) {
        if wants_new_offer {
            slog::info!(cx.logger, "a receiver requests another snapshot"; "receiver" => from.0);
            return self.end_offer(cx, from, SnapshotStatus::Failure);
        }
        let receiver = self.receivers.entry(from).or_default();
        receiver.heard_at = Some(cx.now.instant);
        receiver.is_pulling = true;
        self.update_offers(cx);
        self.set_pin(cx, from, index, (id, source));
    }

    /// Handles a receiver's report that it has installed or refused a snapshot.
    pub fn note_end(&mut self, cx: &mut Context, from: NodeId, index: Index, is_installed: bool) {
        slog::info!(cx.logger, "a receiver reports the end of its snapshot"; "receiver" => from.0,
            "index" => index, "installed" => is_installed);
        let receiver = self.receivers.entry(from).or_default();
        receiver.has_timed_out = false;
        if is_installed {
            receiver.pause = Duration::ZERO;
            receiver.paused_until = Instant::ZERO;
        } else {
            // The cause of the failure probably persists, so the backoff grows.
            receiver.pause = (2 * receiver.pause).clamp(OFFER_PAUSE_MIN, OFFER_PAUSE_MAX);
            receiver.paused_until = cx.now.instant + receiver.pause;
        }
        // If the report is about a snapshot that raft-rs does not wait for, the receiver has
        // discarded the newer offer, and needs it again.
        let is_awaited = cx.progress(from).is_some_and(|peer| peer.pending_snapshot == index);
        let status = if is_installed && is_awaited {
            SnapshotStatus::Finish
        } else {
            SnapshotStatus::Failure
        };
        self.end_offer(cx, from, status);
    }

    /// Handles a peer's report of its log position. If the log still has the entries that the peer
    /// needs next, replication resumes although raft-rs waits for a snapshot. This happens if the
    /// peer has installed that snapshot but crashed before its report, or has installed an older
    /// snapshot.
    pub fn note_log_position(&mut self, cx: &mut Context, peer: NodeId) {
        let Some(progress) = cx.progress(peer) else { return };
        if progress.state != ProgressState::Snapshot {
            return;
        }
        if progress.committed_index >= progress.pending_snapshot {
            self.end_offer(cx, peer, SnapshotStatus::Finish);
        } else if cx.log_start() <= progress.matched {
            self.end_offer(cx, peer, SnapshotStatus::Failure);
        }
    }

    fn end_offer(&mut self, cx: &mut Context, peer: NodeId, status: SnapshotStatus) {
        if let Some(receiver) = self.receivers.get_mut(&peer) {
            receiver.heard_at = None;
            receiver.is_pulling = false;
        }
        self.update_offers(cx);
        if cx.awaits_snapshot(peer) {
            cx.raw.report_snapshot(peer.0, status);
        }
    }

    /// Ends offers whose receivers timed out, and releases pins that are not needed.
    pub fn tick(&mut self, cx: &mut Context, membership: &Membership, compaction: &Compaction) {
        let is_silent = |heard_at| heard_at + cx.config.lease <= cx.now.instant;
        let silent = self.receivers.iter().filter(|(_, peer)| peer.heard_at.is_some_and(is_silent));
        for node in silent.map(|(node, _)| *node).collect::<Vec<_>>() {
            slog::info!(cx.logger, "a receiver timed out"; "receiver" => node.0);
            self.receivers.entry(node).or_default().has_timed_out = true;
            self.end_offer(cx, node, SnapshotStatus::Failure);
        }
        self.update_offers(cx);
        self.release_pins(cx, membership, compaction);
    }

    /// Proposes to set or renew a pin.
    fn set_pin(
        &mut self,
        cx: &mut Context,
        receiver: NodeId,
        index: Index,
        snapshot: (SnapshotId, NodeId),
    ) {
        if index < cx.log_start() {
            // The pinned entries no longer exist; the pin would only prevent further compaction.
            return;
        }
        let is_same = |pin: &Pin| pin.receiver == receiver && pin.snapshot == Some(snapshot);
        let interval =
            if self.pins.iter().any(is_same) { cx.config.pin_renewal } else { PIN_CHANGE_INTERVAL };
        let command = Command::set_pin(receiver, index, Some(snapshot));
        self.propose_pin(cx, receiver, interval, command);
    }

    /// Proposes a command about a pin, unless the last such command is not applied yet or is more
    /// recent than `interval`. Returns whether the command was proposed.
    fn propose_pin(
        &mut self,
        cx: &mut Context,
        receiver: NodeId,
        interval: Duration,
        command: Command,
    ) -> bool {
        let receiver = self.receivers.entry(receiver).or_default();
        let now = cx.now.instant;
        let is_too_early = |(at, index)| at + interval > now || index > cx.applied();
        if receiver.pin_proposed.is_some_and(is_too_early) {
            return false;
        }
        let proposed = cx.propose_command(command);
        if let Err(failure) = &proposed {
            // The next report or tick proposes it again.
            slog::debug!(cx.logger, "a pin was not proposed"; "error" => %failure);
        }
        receiver.pin_proposed = proposed.ok().map(|index| (now, index));
        receiver.pin_proposed.is_some()
    }

    /// Releases pins that are no longer needed or cost too much.
    fn release_pins(&mut self, cx: &mut Context, membership: &Membership, compaction: &Compaction) {
        if !cx.has_applied_earlier_terms() {
            // Entries that are not applied here yet may have renewed the pins.
            return;
        }
        let budget = cx.config.pin_bytes_max.max(compaction.state_bytes);
        let is_over_budget = compaction.log_bytes > budget.max(cx.config.log_bytes_hard);
        // Only the oldest pin prevents compaction. The next pin is checked after the log was
        // compacted and measured again.
        let oldest = self.pins.iter().map(|pin| pin.index).min();
        let blocking = oldest.filter(|index| *index <= cx.log_start() && !compaction.is_running());
        for pin in self.pins.clone() {
            let node = pin.receiver;
            let is_pulling = self.receivers.get(&node).is_some_and(|receiver| receiver.is_pulling);
            let has_entries = cx.progress(node).is_some_and(|peer| peer.matched >= pin.index);
            let reason = if has_entries && membership.is_caught_up(cx, node) {
                "its receiver caught up"
            } else if !is_pulling && pin.renewed_at + cx.config.pin_age_max <= cx.commit_time() {
                "it was not renewed"
            } else if is_over_budget && Some(pin.index) == blocking {
                "the log it keeps is over the budget"
            } else {
                continue;
            };
            if self.propose_pin(cx, node, PIN_CHANGE_INTERVAL, Command::release_pin(node)) {
                slog::info!(cx.logger, "releasing a pin"; "receiver" => node.0, "index" => pin.index,
                    "because" => reason);
            }
        }
    }
}
