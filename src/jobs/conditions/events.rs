//! Recent events: a history of what has happened, for an operator who investigates later. Health
//! conditions say only what is wrong now.
//!
//! Each node derives events from its own status once per second, and keeps the last ones in a file.
//! They are not replicated, so they are also recorded without a quorum. Most events are noticed by
//! several nodes; they have the same kind and subject there, by which [`merge_events`] deduplicates
//! them.
//!
//! What a node noticed last matters most once it is dead. So every node also keeps a copy of the
//! latest events of the others.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use ratoon_api::limits::SHARED_EVENTS_MAX;
use ratoon_model::limits::{COPIED_EVENTS_MAX, EVENT_TEXT_BYTES_MAX, EVENTS_MAX};
use ratoon_model::proto::v1::{ClusterEvent, NodeStatus, Transfer};
use ratoon_model::types::{ConditionCode, NodeId, Severity, ShownDuration, UnixTime};

use super::tracker::Change;
use super::{is_current, node_name, seconds};

/// The reports of different nodes count as the same event if they lie within this time.
const SAME_EVENT_MS: u64 = 15_000;
const ELECTED: &str = "elected";
const STOPPED: &str = "stopped";

/// The events that one node has noticed, and its copies of those of other nodes.
#[derive(Default)]
pub struct Events {
    /// The recent events, oldest first.
    recent: Vec<ClusterEvent>,
    /// The latest events of other nodes, including removed ones, in order of arrival.
    copies: Vec<ClusterEvent>,
    /// The voters at the last observation; `None` if the node did not know the current voters.
    voters: Option<BTreeSet<u64>>,
    has_unsaved: bool,
    has_started: bool,
}

impl Events {
    /// Restores the events that the previous process saved, and records the start of this process.
    /// Call it once for each process.
    pub fn start(&mut self, saved: Vec<ClusterEvent>, status: &NodeStatus, now: UnixTime) {
        let (own, copies): (Vec<_>, Vec<_>) =
            saved.into_iter().partition(|event| event.node == status.id);
        let received = std::mem::replace(&mut self.copies, copies);
        self.add_copies(received);

        let (verb, severity) = match own.last() {
            None => ("started", Severity::Notice),
            Some(last) if last.kind == STOPPED => ("restarted", Severity::Notice),
            Some(_) => ("restarted after a crash or kill", Severity::Warning),
        };
        self.has_started = true;
        let noticed = std::mem::replace(&mut self.recent, own);
        let name = node_name(status.id);
        let message = format!("{name} has {verb}, with version {}", status.version);
        let at = now - Duration::from_millis(status.uptime_ms);
        let mut started = event(status, at, "started", name, message);
        started.set_severity(severity);
        self.add(started);
        noticed.into_iter().for_each(|event| self.add(event));
    }

    /// Returns the events to save at the end of a graceful shutdown. Returns `None` if the events
    /// of the previous process have not been loaded yet.
    pub fn stop(&mut self, node: NodeId, now: UnixTime) -> Option<Vec<ClusterEvent>> {
        if !self.has_started {
            return None;
        }
        let name = node_name(node.0);
        let status = NodeStatus { id: node.0, ..NodeStatus::default() };
        self.add(event(&status, now, STOPPED, name.clone(), format!("{name} has stopped")));
        self.take_unsaved()
    }

    /// Records the elections, changes of voters and transfers that a status shows. Statuses must be
    /// passed in the order in which they were taken.
    pub fn observe(&mut self, status: &NodeStatus, now: UnixTime) {
        if status.leader != 0 {
            let subject = format!("term {}", status.term);
            let message = format!("node {} is the leader in {subject}", status.leader);
            self.add_once(event(status, now, ELECTED, subject, message));
        }
        self.observe_voters(status, now);
        for transfer in &status.transfers {
            self.observe_transfer(status, transfer);
        }
    }

    /// Records which voters were added or removed. A node that is catching up records nothing,
    /// because it would report old changes as new.
    fn observe_voters(&mut self, status: &NodeStatus, now: UnixTime) {
        let earlier = self.voters.take();
        if !is_current(status) {
            return;
        }
        let voters: BTreeSet<u64> = status.voters.iter().copied().collect();
        for node in earlier.iter().flat_map(|earlier| earlier.symmetric_difference(&voters)) {
            let name = node_name(*node);
            let (kind, message) = if voters.contains(node) {
                ("voter_added", format!("{name} has joined the voters"))
            } else {
                ("voter_removed", format!("{name} has left the voters"))
            };
            self.add(event(status, now, kind, name, message));
        }
        self.voters = Some(voters);
    }

    fn observe_transfer(&mut self, status: &NodeStatus, transfer: &Transfer) {
        let name = node_name(transfer.receiver);
        // The snapshot may change during a transfer, but its beginning stays.
        let subject = format!("{name} since {}", transfer.started_unix_ms);
        let message = format!("{name} pulls a snapshot");
        self.add_once(event(
            status,
            UnixTime::from_millis(transfer.started_unix_ms),
            "transfer_began",
            subject.clone(),
            message,
        ));
        if transfer.finished_unix_ms == 0 {
            return;
        }
        let took = ShownDuration(Duration::from_millis(
            transfer.finished_unix_ms.saturating_sub(transfer.started_unix_ms),
        ));
        let (result, severity) = match transfer.failure.as_str() {
            "" => (transfer.state.to_lowercase(), Severity::Notice),
            failure => (format!("failed, {failure}"), Severity::Warning),
        };
        let message = format!("the transfer to {name} has ended after {took}: {result}");
        let mut ended = event(
            status,
            UnixTime::from_millis(transfer.finished_unix_ms),
            "transfer_ended",
            subject,
            message,
        );
        ended.set_severity(severity);
        self.add_once(ended);
    }

    pub(super) fn note_change(&mut self, status: &NodeStatus, now: UnixTime, change: &Change) {
        let (Change::Began(condition) | Change::Ended(condition)) = change;
        // After a crash, a node begins with an older state, and replays its log. That state is no outage.
        if condition.code == ConditionCode::DataOld.as_str() && condition.age_ms > status.uptime_ms
        {
            return;
        }
        let subject = format!("{} {}", condition.code, condition.subject).trim_end().to_owned();
        self.add(match change {
            Change::Began(_) => ClusterEvent {
                severity: condition.severity,
                ..event(status, now, "condition_began", subject, condition.message.clone())
            },
            Change::Ended(_) => {
                let message = format!(
                    "ended after {}: {subject}",
                    seconds(Duration::from_millis(condition.age_ms))
                );
                event(status, now, "condition_ended", subject, message)
            }
        });
    }

    /// Adds an event unless it is known already. Use it for events that every status reports again.
    fn add_once(&mut self, event: ClusterEvent) {
        let is_known = self
            .recent
            .iter()
            .any(|known| known.kind == event.kind && known.subject == event.subject);
        let is_forgotten =
            self.recent.len() == EVENTS_MAX && event.unix_ms <= self.recent[0].unix_ms;
        if !is_known && !is_forgotten {
            self.add(event);
        }
    }

    /// Adds an event, and evicts the oldest if there are too many. Eviction is in order of arrival,
    /// so a wrong clock cannot keep an event forever.
    fn add(&mut self, event: ClusterEvent) {
        self.recent.push(event);
        self.recent.drain(..self.recent.len().saturating_sub(EVENTS_MAX));
        self.has_unsaved = true;
    }

    /// The events of which the other nodes keep a copy.
    pub fn latest(&self) -> Vec<ClusterEvent> {
        self.recent[self.recent.len().saturating_sub(SHARED_EVENTS_MAX)..].to_vec()
    }

    /// Replaces the copy of the `latest` events of another node.
    pub fn keep_copy(&mut self, node: NodeId, latest: Vec<ClusterEvent>) {
        self.copies.retain(|event| event.node != node.0);
        // A node speaks only for itself.
        let own = latest.into_iter().filter(|event| event.node == node.0);
        self.add_copies(own.map(bounded).collect());
    }

    fn add_copies(&mut self, events: Vec<ClusterEvent>) {
        self.copies.extend(events);
        self.copies.drain(..self.copies.len().saturating_sub(COPIED_EVENTS_MAX));
        self.has_unsaved = true;
    }

    /// The copies, and then the events of this node.
    pub fn list(&self) -> Vec<ClusterEvent> {
        [&self.copies[..], &self.recent].concat()
    }

    /// Returns all events for saving, or `None` if there is no new event since the last call.
    pub fn take_unsaved(&mut self) -> Option<Vec<ClusterEvent>> {
        std::mem::take(&mut self.has_unsaved).then(|| self.list())
    }
}

fn event(
    status: &NodeStatus,
    at: UnixTime,
    kind: &str,
    subject: String,
    message: String,
) -> ClusterEvent {
    bounded(ClusterEvent {
        unix_ms: at.as_millis(),
        node: status.id,
        kind: kind.to_owned(),
        subject,
        message,
        severity: Severity::Notice.into(),
    })
}

fn bounded(mut event: ClusterEvent) -> ClusterEvent {
    for text in [&mut event.kind, &mut event.subject, &mut event.message] {
        *text = text[..text.floor_char_boundary(EVENT_TEXT_BYTES_MAX)].to_owned();
    }
    event
}

/// Merges the events of several nodes, oldest first. An event that several nodes have noticed
/// appears once.
pub fn merge_events(mut events: Vec<ClusterEvent>) -> Vec<ClusterEvent> {
    // Most events arrive from their own node, and as copies.
    let mut seen = BTreeSet::new();
    events.retain(|event| {
        seen.insert((event.node, event.unix_ms, event.kind.clone(), event.subject.clone()))
    });
    events.sort_by_key(|event| event.unix_ms);

    // By kind and subject: when the last such event was first noticed, and who has noticed it.
    let mut shown: BTreeMap<(String, String), (u64, BTreeSet<u64>)> = BTreeMap::new();
    events.retain(|event| {
        let key = (event.kind.clone(), event.subject.clone());
        if let Some((first_ms, witnesses)) = shown.get_mut(&key) {
            let is_same =
                event.unix_ms - *first_ms <= SAME_EVENT_MS && !witnesses.contains(&event.node);
            // A term has one leader, however late a node hears of it.
            if is_same || event.kind == ELECTED {
                witnesses.insert(event.node);
                return false;
            }
        }
        shown.insert(key, (event.unix_ms, BTreeSet::from([event.node])));
        true
    });
    events
}

#[cfg(test)]
mod tests {
    use super::*;

    fn status(id: u64, term: u64, voters: &[u64]) -> NodeStatus {
        let voters = voters.to_vec();
        NodeStatus { id, term, leader: 1, voters, data_age_ms: Some(0), ..NodeStatus::default() }
    }

    fn subjects(events: &[ClusterEvent]) -> Vec<String> {
        events.iter().map(|event| format!("{} {}", event.kind, event.subject)).collect()
    }

    #[test]
    fn what_has_not_changed_is_no_event_even_after_a_restart() {
        let transfer = Transfer {
            receiver: 2,
            started_unix_ms: 3,
            finished_unix_ms: 5,
            ..Transfer::default()
        };
        let status = NodeStatus { transfers: vec![transfer], ..status(2, 3, &[1, 2]) };
        let mut saved = Vec::new();
        for now_ms in [10, 20] {
            let mut events = Events::default();
            events.start(saved, &status, UnixTime::from_millis(now_ms));
            events.observe(&status, UnixTime::from_millis(now_ms));
            saved = events.take_unsaved().unwrap_or_default();
            events.observe(&status, UnixTime::from_millis(now_ms + 1));
            assert_eq!(events.take_unsaved(), None);
        }
        let expected = [
            "started node 2",
            "elected term 3",
            "transfer_began node 2 since 3",
            "transfer_ended node 2 since 3",
            "started node 2",
        ];
        assert_eq!(subjects(&saved), expected);
    }

    #[test]
    fn a_start_tells_a_crash_from_an_orderly_stop() {
        let status = status(2, 1, &[]);
        let start = |saved| {
            let mut events = Events::default();
            events.start(saved, &status, UnixTime::from_millis(1));
            let is_after_crash = events.recent.iter().any(|event| event.message.contains("crash"));
            (events, is_after_crash)
        };
        let (mut first, is_after_crash) = start(Vec::new());
        assert!(!is_after_crash && start(first.list()).1);
        assert!(!start(first.stop(NodeId(2), UnixTime::from_millis(2)).unwrap_or_default()).1);
        assert_eq!(Events::default().stop(NodeId(2), UnixTime::from_millis(2)), None);
    }

    #[test]
    fn only_a_node_that_is_up_to_date_reports_changes_of_the_voters() {
        let mut events = Events::default();
        events.observe(
            &NodeStatus { data_age_ms: Some(60_000), ..status(2, 1, &[1]) },
            UnixTime::from_millis(1),
        );
        events.observe(&status(2, 1, &[1, 2]), UnixTime::from_millis(2));
        events.observe(&status(2, 1, &[1, 3]), UnixTime::from_millis(3));
        let expected = ["elected term 1", "voter_removed node 2", "voter_added node 3"];
        assert_eq!(subjects(&events.list()), expected);
    }

    #[test]
    fn the_number_and_the_size_of_events_are_bounded() {
        let mut events = Events::default();
        for term in 1..=2 * EVENTS_MAX as u64 {
            events.observe(&status(1, term, &[1]), UnixTime::from_millis(term));
        }
        assert_eq!((events.list().len(), events.list()[0].unix_ms), (EVENTS_MAX, 101));
        let long = event(&status(1, 1, &[]), UnixTime::ZERO, "", "é".repeat(999), "é".repeat(999));
        assert!(long.subject.len().max(long.message.len()) <= EVENT_TEXT_BYTES_MAX);
    }

    #[test]
    fn an_event_of_several_nodes_appears_once_and_a_repeated_one_again() {
        let at =
            |node, at, kind| event(&status(node, 1, &[]), at, kind, "x".to_owned(), String::new());
        let merged = merge_events(vec![
            at(2, UnixTime::from_millis(1_500), "condition_began"),
            at(1, UnixTime::from_millis(1_000), "condition_began"),
            at(1, UnixTime::from_millis(5_000), "condition_began"),
            at(3, UnixTime::from_millis(60_000), "condition_began"),
            at(1, UnixTime::from_millis(2_000), ELECTED),
            at(4, UnixTime::from_millis(90_000), ELECTED),
        ]);
        let times: Vec<u64> = merged.iter().map(|event| event.unix_ms).collect();
        assert_eq!(times, [1_000, 2_000, 5_000, 60_000]);
    }

    #[test]
    fn the_events_of_a_node_survive_it_and_a_restart_of_the_survivor_and_appear_once() {
        let mut dead = Events::default();
        dead.start(Vec::new(), &status(3, 1, &[]), UnixTime::from_millis(1));
        let mut survivor = Events::default();
        survivor.keep_copy(NodeId(3), dead.latest());
        survivor.start(Vec::new(), &status(1, 1, &[]), UnixTime::from_millis(2));
        survivor.keep_copy(NodeId(3), dead.latest());
        let expected = ["started node 3", "started node 1"];
        assert_eq!(subjects(&survivor.list()), expected);
        assert_eq!(subjects(&merge_events([survivor.list(), dead.list()].concat())), expected);

        let mut restarted = Events::default();
        restarted.start(survivor.list(), &status(1, 1, &[]), UnixTime::from_millis(3));
        assert_eq!(subjects(&restarted.list())[0], "started node 3");
        assert_eq!(
            subjects(&restarted.latest()),
            ["started node 1"; 2],
            "copies are not passed on"
        );
        assert_eq!(restarted.latest()[1].severity(), Severity::Warning, "it has crashed");
    }

    #[test]
    fn copies_are_bounded_and_a_busy_node_does_not_evict_those_of_a_dead_one() {
        let latest = |node| {
            let event =
                event(&status(node, 1, &[]), UnixTime::ZERO, ELECTED, String::new(), String::new());
            vec![event; SHARED_EVENTS_MAX]
        };
        let mut events = Events::default();
        events.keep_copy(NodeId(2), latest(2));
        for _ in 0..100 {
            events.keep_copy(NodeId(3), latest(3));
        }
        events.keep_copy(NodeId(4), latest(2));
        assert_eq!(events.list(), [latest(2), latest(3)].concat());

        for node in 4..100 {
            events.keep_copy(NodeId(node), latest(node));
        }
        assert_eq!(events.list().len(), COPIED_EVENTS_MAX);
    }
}
