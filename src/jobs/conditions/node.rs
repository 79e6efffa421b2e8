//! The health rules that read the status of one node. They also work on a node without a state, or
//! with a corrupt one.

use std::time::Duration;

use ratoon_model::limits::SLOW_SYNC;
use ratoon_model::proto::v1::peer_channel::{Kind, State};
use ratoon_model::proto::v1::{self, Addresses, NodeRole, NodeStatus, PeerChannel};
use ratoon_model::types::{ConditionCode as Code, Now, ShownSize, ShownTime, UnixTime};

use super::{DATA_AGE_MAX, Finding, advice, is_current, node_name, seconds};

const DAY_MS: u64 = 24 * 3_600_000;
const LOSS_MAX: f64 = 0.03;
const CLOCK_DIFFERENCE_MS_MAX: u64 = 10_000;
/// The largest unconfirmed step of the clock that does not count as a jump. A site may be powered
/// off for this long without a warning.
const CLOCK_STEP_MS_MAX: u64 = 7 * DAY_MS;
const CERTIFICATE_NOTICE_MS: u64 = 14 * DAY_MS;
const REFILL_NOTICE_MS: u64 = 3_600_000;
const SLOW_COMMIT_MS: u64 = 250;
/// The jobs whose failures other rules already report. They are skipped here, because one cause
/// must not raise two alerts.
const JOBS_WITH_CONDITIONS: [&str; 4] = ["replication", "push", "backup", "repair"];

pub(super) fn findings(status: &NodeStatus, now: Now) -> Vec<Finding> {
    let mut node = Node { status, name: node_name(status.id), found: Vec::new() };
    node.voters();
    node.addresses();
    node.channels();
    node.disk_and_memory();
    node.requests();
    node.catching_up();
    node.clock();
    node.certificates(now.unix);
    node.integrity();
    node.lost_writes();
    node.upgrade();
    node.jobs();
    node.found
}

pub(super) fn no_leader(status: &NodeStatus) -> Finding {
    let name = node_name(status.id);
    Finding::new(Code::NoLeader, &name, format!("{name} knows no leader"))
        .advising(advice::no_leader(status))
}

/// The finding that the node with this status cannot reach `peer`. `evidence` ends its message.
pub(super) fn unreachable(status: &NodeStatus, peer: u64, evidence: &str) -> Finding {
    let name = node_name(peer);
    Finding::new(Code::NodeUnreachable, &name, format!("{name} is unreachable{evidence}"))
        .advising(advice::unreachable(status, peer))
}

/// Whether an earlier finding may still be true, although `findings` no longer has it.
pub(super) fn is_undecided(status: &NodeStatus, earlier: &Finding) -> bool {
    let leads = status.role() == NodeRole::Leader;
    let has_leader = status.leader != 0;
    let has_state = status.data_age_ms.is_some();
    let mut down = status.channels.iter().filter(|channel| channel.state() != State::Up);
    let is_subject = |channel: &PeerChannel| link_name(status.id, channel.peer) == earlier.subject;

    match earlier.code {
        // Only a leader hears from all members. Other nodes see their return in the channels.
        Code::NodeUnreachable => down.any(|channel| {
            channel.kind() == Kind::Raft && node_name(channel.peer) == earlier.subject
        }),
        Code::QuorumAtRisk => {
            !leads && (!has_leader || is_at_risk(connected_voters(status), status.voters.len()))
        }
        Code::ChannelBlocked => down.any(is_subject),
        Code::ChannelLossy => {
            down.any(|channel| channel.kind() == Kind::Raft && is_subject(channel))
        }

        // Only a leader reports these two.
        Code::CommitsStalled => status.commit_index == earlier.progress,
        Code::CommitsSlow => match status.commit_ms {
            Some(commit_ms) => commit_ms >= SLOW_COMMIT_MS,
            None => !has_leader || status.commit_index < status.last_index,
        },

        Code::ClockWrong => !has_leader || !is_current(status),
        // Without a leader, no snapshot is offered, and the jobs of the leader do not run.
        Code::TransferStalled | Code::JobFailing => !has_leader,
        Code::DataOld | Code::ClockUnconfirmed | Code::ClockJumped | Code::UpgradeUnfinalized => {
            !has_state
        }
        _ => false,
    }
}

/// Whether the loss of one more voter would be quorum loss. Fewer than three voters are a problem
/// of their own.
fn is_at_risk(reachable: usize, voters: usize) -> bool {
    voters >= 3 && reachable <= voters / 2 + 1
}

/// The number of voters to which a node has a Raft connection, including itself.
pub(super) fn connected_voters(status: &NodeStatus) -> usize {
    let is_connected = |voter: &&u64| {
        **voter == status.id
            || raft_channel(status, **voter).is_some_and(|channel| channel.state() == State::Up)
    };
    status.voters.iter().filter(is_connected).count()
}

pub(super) fn raft_channel(status: &NodeStatus, peer: u64) -> Option<&PeerChannel> {
    status.channels.iter().find(|channel| channel.peer == peer && channel.kind() == Kind::Raft)
}

/// The subject of the conditions about the channels from one node to another.
fn link_name(from: u64, to: u64) -> String {
    format!("node {from} to node {to}")
}

struct Node<'a> {
    status: &'a NodeStatus,
    name: String,
    found: Vec<Finding>,
}

impl Node<'_> {
    /// A finding about this node. Its message is the node's name, followed by `rest`.
    fn own(&self, code: Code, rest: String) -> Finding {
        Finding::new(code, &self.name, format!("{} {rest}", self.name))
    }

    fn add(&mut self, code: Code, rest: String) {
        self.found.push(self.own(code, rest));
    }

    fn voters(&mut self) {
        let NodeStatus { voters, silent_members, leader, .. } = self.status;
        if *leader == 0 {
            self.found.push(no_leader(self.status));
        }
        for silent in silent_members {
            self.found.push(unreachable(
                self.status,
                *silent,
                ": the leader does not hear from it",
            ));
        }
        let all = voters.len();
        let heard = voters.iter().filter(|voter| !silent_members.contains(voter)).count();
        if let count @ (1 | 2) = all {
            let voters = if count == 1 { "one voter" } else { "two voters" };
            let message =
                format!("the cluster has only {voters}, and would not survive the loss of one");
            self.found.push(Finding::new(Code::TooFewVoters, "", message));
        } else if is_at_risk(heard, all) {
            let consequence = if 2 * heard > all {
                "one more loss stops the cluster"
            } else {
                "that is no quorum"
            };
            let message = format!("only {heard} of {all} voters are reachable: {consequence}");
            self.found.push(Finding::new(Code::QuorumAtRisk, "", message));
        }
    }

    fn addresses(&mut self) {
        let Some(Addresses { raft, bulk, .. }) = &self.status.unconfirmed_addresses else { return };
        let subject = format!("{} at its new address", self.name);
        let message = format!("no node has reached {subject}, UDP {raft} and {bulk}");
        let finding = Finding::new(Code::NodeUnreachable, subject, message);
        self.found.push(finding.advising(advice::UNCONFIRMED_ADDRESS));
    }

    fn upgrade(&mut self) {
        let level = self.status.feature_level;
        let supported = self.status.supported_levels.unwrap_or_default().highest;
        if (1..supported).contains(&level) {
            let message = format!(
                "an upgrade is not finalized: the cluster has feature level {level}, and a node \
                 supports level {supported}"
            );
            self.found.push(Finding::new(Code::UpgradeUnfinalized, "", message));
        }
    }

    fn channels(&mut self) {
        for channel in &self.status.channels {
            let name = &self.name;
            let peer = channel.peer;
            let subject = || link_name(self.status.id, peer);
            self.found.push(match (channel.state(), channel.kind()) {
                (State::Blocked, _) => Finding::new(
                    Code::ChannelBlocked,
                    subject(),
                    format!("on {name}, {}", channel.failure_text()),
                )
                .advising(advice::channel(channel).unwrap_or_default()),
                (State::Unreachable, Kind::Raft) => unreachable(
                    self.status,
                    peer,
                    &format!(": on {name}, {}", channel.failure_text()),
                ),
                // A transfer causes packet loss on the bulk channel when it probes for more
                // bandwidth.
                (State::Up, Kind::Raft) if channel.loss >= LOSS_MAX => {
                    let message = format!(
                        "{name} loses {:.0} % of its packets to node {peer}",
                        100.0 * channel.loss
                    );
                    Finding::new(Code::ChannelLossy, subject(), message)
                }
                _ => continue,
            });
        }
    }

    fn disk_and_memory(&mut self) {
        let status = self.status;
        let spare = status.spare_disk_bytes;
        let data = status.state_bytes + status.log_bytes + status.pack_bytes;
        let reserve = status.free_bytes.saturating_sub(spare);
        if spare == 0 {
            let refused = if status.voters.contains(&status.id) {
                "; the cluster accepts only deletions"
            } else {
                ""
            };
            self.add(
                Code::DiskFull,
                format!(
                    "has a full disk, only its reserve is left, {}{refused}",
                    ShownSize(status.free_bytes)
                ),
            );
        } else if spare < (data / 5).max(4 * reserve) {
            self.add(
                Code::DiskFilling,
                format!(
                    "has space for only {} more; it stores {}",
                    ShownSize(spare),
                    ShownSize(data)
                ),
            );
        }

        if let Some(sync_ms) = status.sync_ms
            && Duration::from_millis(sync_ms) >= SLOW_SYNC
        {
            self.add(
                Code::DiskSlow,
                format!("has a slow disk: a write to its log takes {sync_ms} ms"),
            );
        }

        if (1..status.resident_bytes).contains(&status.memory_bytes_max) {
            let [used, limit] = [status.resident_bytes, status.memory_bytes_max].map(ShownSize);
            self.add(Code::MemoryHigh, format!("uses {used} of memory; its setting is {limit}"));
        }
    }

    fn requests(&mut self) {
        let status = self.status;
        if let count @ 1.. = status.request_panics {
            self.add(Code::RequestPanicked, format!("has had a panic in {count} of its requests"));
        }

        let leads = status.role() == NodeRole::Leader;
        if leads && status.commit_index < status.last_index {
            let stalled = self.own(
                Code::CommitsStalled,
                format!("leads, but commits nothing after index {}", status.commit_index),
            );
            self.found.push(stalled.unless_changing(status.commit_index));
        }
        if leads && let Some(commit_ms @ SLOW_COMMIT_MS..) = status.commit_ms {
            self.add(
                Code::CommitsSlow,
                format!("leads, and waits {commit_ms} ms until a quorum has an entry"),
            );
        }

        for v1::ClientLoad { client, overloaded, .. } in
            status.clients.iter().filter(|load| load.overloaded > 0)
        {
            let message = format!(
                "the client {client} sends more than {} accepts: {overloaded} recent requests were refused",
                self.name
            );
            self.found.push(Finding::new(
                Code::ClientOverloading,
                format!("client {client}"),
                message,
            ));
        }
    }

    fn catching_up(&mut self) {
        let status = self.status;
        let age = status.data_age_ms.map(Duration::from_millis);
        if let Some(age) = age.filter(|age| *age > DATA_AGE_MAX) {
            let old = self.own(
                Code::DataOld,
                format!("has old data: it was last up to date {} ago", seconds(age)),
            );
            self.found.push(old.aged(age).advising(advice::data_old(status)));
        }

        // A corrupt node gets its state from a repair.
        let is_corrupt =
            status.integrity.as_ref().is_some_and(|found| !found.corruption.is_empty());
        let mut running = status.transfers.iter().filter(|transfer| transfer.finished_unix_ms == 0);
        // An attempt that fails before its first byte must not clear the alert.
        match running.find(|transfer| transfer.done_bytes > 0 || !transfer.stall_reason.is_empty())
        {
            Some(transfer) if transfer.stall_reason.is_empty() => {}
            Some(transfer) => {
                let stalled = self.own(
                    Code::TransferStalled,
                    format!("receives nothing of its snapshot: {}", transfer.stall_reason),
                );
                self.found.push(stalled.unless_changing(transfer.done_bytes));
            }
            None if status.data_age_ms.is_none() && status.leader != 0 && !is_corrupt => {
                self.add(
                    Code::TransferStalled,
                    "has no state, and waits for a snapshot".to_owned(),
                );
            }
            None => {}
        }
    }

    fn clock(&mut self) {
        let NodeStatus { clock_ahead_ms, clock_unconfirmed_ms, .. } = *self.status;
        if clock_ahead_ms.unsigned_abs() > CLOCK_DIFFERENCE_MS_MAX {
            let side = if clock_ahead_ms > 0 { "ahead of" } else { "behind" };
            self.add(
                Code::ClockWrong,
                format!(
                    "has a wrong clock: it is {} {side} that of the cluster",
                    seconds(Duration::from_millis(clock_ahead_ms.unsigned_abs()))
                ),
            );
        }
        if clock_unconfirmed_ms > 0 {
            let code = if clock_unconfirmed_ms > CLOCK_STEP_MS_MAX {
                Code::ClockJumped
            } else {
                Code::ClockUnconfirmed
            };
            let step = seconds(Duration::from_millis(clock_unconfirmed_ms / 60_000 * 60_000));
            let message = format!(
                "the clock is {step} ahead of the time that the cluster has run; records expire by it, but nothing is deleted"
            );
            self.found.push(Finding::new(code, "", message));
        }
    }

    fn certificates(&mut self, now: UnixTime) {
        for v1::CertificateFile { path, issued_unix_ms, expires_unix_ms } in
            &self.status.certificates
        {
            let notice_ms =
                CERTIFICATE_NOTICE_MS.min(expires_unix_ms.saturating_sub(*issued_unix_ms) / 5);
            let (code, verb) = match expires_unix_ms.checked_sub(now.as_millis()) {
                None => (Code::CertificateExpired, "has expired"),
                Some(left_ms) if left_ms < notice_ms => (Code::CertificateExpiring, "expires"),
                Some(_) => continue,
            };
            let message = format!(
                "the certificate {path} of {} {verb} at {}",
                self.name,
                ShownTime(*expires_unix_ms)
            );
            self.found.push(Finding::new(code, format!("{}: {path}", self.name), message));
        }
    }

    /// The rules about copies of a data directory, and about writes that a disk has lost.
    fn lost_writes(&mut self) {
        let status = self.status;
        if !status.refill_reason.is_empty() && status.uptime_ms < REFILL_NOTICE_MS {
            let rest = format!("has had its Raft log refilled: {}", status.refill_reason);
            self.add(Code::LogRefilled, rest);
        }

        // With other voters and a leader, the node is about to catch up.
        let is_alone = status.voters.len() <= 1;
        if status.has_torn_tail && (is_alone || status.leader == 0) {
            let rest = "has dropped an unreadable write from the end of its Raft log, which it may have acknowledged";
            let advice = if is_alone { "" } else { advice::TORN_TAIL };
            self.found.push(self.own(Code::LogTailDropped, rest.to_owned()).advising(advice));
        }

        for (node, address) in &status.refused_copies {
            let name = node_name(*node);
            let message =
                format!("a copy of the disk of {name} was started beside it, at UDP {address}");
            self.found.push(Finding::new(Code::NodeCopied, name, message));
        }
    }

    fn integrity(&mut self) {
        let Some(found) = &self.status.integrity else { return };
        if !found.alarm.is_empty() {
            self.add(
                Code::ReplicasDisputed,
                format!("disagrees with other nodes: {}", found.alarm),
            );
        }

        if !found.log_corruption.is_empty() {
            self.add(Code::LogCorrupt, format!("has a corrupt Raft log: {}", found.log_corruption));
        }

        let state =
            if found.quarantined { "quarantined" } else { "corrupt, and serves what it can read" };
        match (&*found.corruption, &*found.repair_failure, found.suspect_packs) {
            ("", _, 0) => {}
            ("", _, packs) => self.add(
                Code::StateCorrupt,
                format!("has yet to replace corrupt packs of files: {packs}"),
            ),
            (corruption, "", _) => self.add(
                Code::StateCorrupt,
                format!(
                    "is {state}: {corruption}; its repair has rebuilt {}",
                    ShownSize(found.rebuilt_bytes)
                ),
            ),
            (corruption, failure, _) => self.add(
                Code::RepairFailing,
                format!("is {state}: {corruption}; it cannot be repaired yet: {failure}"),
            ),
        }
    }

    fn jobs(&mut self) {
        for job in &self.status.jobs {
            let has_own_condition = JOBS_WITH_CONDITIONS.contains(&&*job.name);
            let (problem, age_ms) = if job.overdue_step_ms > 0 {
                (
                    format!(
                        "has not finished its step after {}",
                        seconds(Duration::from_millis(job.overdue_step_ms))
                    ),
                    job.overdue_step_ms,
                )
            } else if job.state() == v1::job::State::Failing && !has_own_condition {
                let failure = job.failure.as_ref().map_or("", |failure| &failure.message);
                (
                    format!(
                        "has been failing for {}: {failure}",
                        seconds(Duration::from_millis(job.state_ms))
                    ),
                    job.state_ms,
                )
            } else {
                continue;
            };
            let subject = format!("{}: the job {} {}", self.name, job.name, job.subject);
            let subject = subject.trim_end();
            let message = format!("{subject} {problem}");
            self.found.push(
                Finding::new(Code::JobFailing, subject, message)
                    .aged(Duration::from_millis(age_ms)),
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use ratoon_model::types::Instant;

    use super::*;

    const GIB: u64 = 1 << 30;
    const NOW: Now = Now { instant: Instant::ZERO, unix: UnixTime::from_millis(100 * DAY_MS) };

    /// The healthy leader of three nodes, after a change.
    fn leader(change: impl FnOnce(&mut NodeStatus)) -> NodeStatus {
        let channel = |(peer, kind): (u64, Kind)| PeerChannel {
            peer,
            kind: kind.into(),
            state: State::Up.into(),
            ..Default::default()
        };
        let channels = [(2, Kind::Raft), (2, Kind::Bulk), (3, Kind::Raft), (3, Kind::Bulk)];
        let mut status = NodeStatus {
            id: 1,
            leader: 1,
            role: NodeRole::Leader.into(),
            voters: vec![1, 2, 3],
            channels: channels.map(channel).into(),
            data_age_ms: Some(0),
            spare_disk_bytes: 9 * GIB,
            free_bytes: 10 * GIB,
            ..Default::default()
        };
        change(&mut status);
        status
    }

    fn codes(change: impl FnOnce(&mut NodeStatus)) -> Vec<Code> {
        findings(&leader(change), NOW).into_iter().map(|finding| finding.code).collect()
    }

    fn set_channels(status: &mut NodeStatus, peer: u64, state: State) {
        for channel in status.channels.iter_mut().filter(|channel| channel.peer == peer) {
            channel.set_state(state);
        }
    }

    /// `leader` is 0 if none is known.
    fn follow(status: &mut NodeStatus, leader: u64) {
        status.leader = leader;
        status.set_role(NodeRole::Follower);
        status.silent_members.clear();
    }

    /// The codes that end if `change` follows `fault`.
    fn ended(fault: fn(&mut NodeStatus), change: impl FnOnce(&mut NodeStatus)) -> Vec<Code> {
        let mut status = leader(fault);
        let earlier = findings(&status, NOW);
        assert!(!earlier.is_empty());
        change(&mut status);
        let later = findings(&status, NOW);
        let has_ended = |earlier: &Finding| {
            !later.iter().any(|found| found.code == earlier.code) && !is_undecided(&status, earlier)
        };
        earlier.into_iter().filter(has_ended).map(|finding| finding.code).collect()
    }

    #[test]
    fn a_dead_voter_is_a_risk_until_it_returns_or_is_removed_whoever_leads() {
        let dead = |status: &mut NodeStatus| {
            status.silent_members = vec![3];
            set_channels(status, 3, State::Connecting);
        };
        assert_eq!(ended(dead, |status| follow(status, 2)), []);
        assert_eq!(ended(dead, |status| follow(status, 0)), []);

        let returned = ended(dead, |status| {
            follow(status, 2);
            set_channels(status, 3, State::Up);
        });
        let removed = ended(dead, |status| {
            follow(status, 2);
            status.voters.pop();
            status.channels.retain(|channel| channel.peer != 3);
        });
        assert_eq!(returned, [Code::NodeUnreachable, Code::QuorumAtRisk]);
        assert_eq!(removed, returned);
    }

    #[test]
    fn commits_are_stalled_until_one_succeeds_even_if_the_leader_steps_down() {
        let stalled = |status: &mut NodeStatus| status.last_index = 1;
        assert_eq!(ended(stalled, |status| follow(status, 0)), []);
        let committed = ended(stalled, |status| {
            follow(status, 2);
            status.commit_index = 1;
        });
        assert_eq!(committed, [Code::CommitsStalled]);
    }

    #[test]
    fn a_channel_does_not_recover_because_its_node_dies() {
        let faulty = |status: &mut NodeStatus| {
            status.channels[0].loss = 0.5;
            status.channels[1].set_state(State::Blocked);
        };
        assert_eq!(ended(faulty, |status| set_channels(status, 2, State::Unreachable)), []);
        assert_eq!(
            ended(faulty, |status| set_channels(status, 2, State::Up)),
            [Code::ChannelBlocked]
        );
    }

    #[test]
    fn a_clock_is_not_right_because_no_other_one_is_heard() {
        let wrong = |status: &mut NodeStatus| status.clock_ahead_ms = 60_000;
        let cut_off = ended(wrong, |status| {
            follow(status, 0);
            status.clock_ahead_ms = 0;
        });
        assert_eq!(cut_off, []);
        assert_eq!(ended(wrong, |status| status.clock_ahead_ms = 0), [Code::ClockWrong]);
    }

    #[test]
    fn the_quorum_is_at_risk_when_no_further_voter_may_be_lost() {
        assert_eq!(codes(|_| {}), []);
        let without = |voters: u64, silent: &[u64]| {
            codes(|status| {
                status.voters = (1..=voters).collect();
                status.silent_members = silent.to_vec();
            })
        };
        assert_eq!(without(3, &[3]), [Code::NodeUnreachable, Code::QuorumAtRisk]);
        assert_eq!(without(5, &[3]), [Code::NodeUnreachable]);
        assert_eq!(without(3, &[4]), [Code::NodeUnreachable], "a learner");
        assert_eq!(without(2, &[]), [Code::TooFewVoters]);
    }

    #[test]
    fn a_disk_is_filling_by_its_reserve_or_by_its_data() {
        assert_eq!(codes(|status| status.spare_disk_bytes = 7 * GIB), [Code::DiskFilling]);
        assert_eq!(codes(|status| status.pack_bytes = 50 * GIB), [Code::DiskFilling]);
        assert_eq!(codes(|status| status.spare_disk_bytes = 0), [Code::DiskFull]);
    }

    #[test]
    fn a_site_that_was_off_for_a_night_gets_no_warning_about_its_clock() {
        let night_ms = DAY_MS / 2;
        assert_eq!(
            codes(|status| status.clock_unconfirmed_ms = night_ms),
            [Code::ClockUnconfirmed]
        );
        assert_eq!(codes(|status| status.clock_unconfirmed_ms = 40 * DAY_MS), [Code::ClockJumped]);
    }

    #[test]
    fn a_short_lived_certificate_is_not_always_expiring() {
        let valid = |from_day: u64, to_day: u64| {
            let certificate = v1::CertificateFile {
                path: "c".into(),
                issued_unix_ms: from_day * DAY_MS,
                expires_unix_ms: to_day * DAY_MS,
            };
            codes(|status| status.certificates.push(certificate))
        };
        assert_eq!(valid(97, 103), []);
        assert_eq!(valid(20, 110), [Code::CertificateExpiring]);
        assert_eq!(valid(20, 99), [Code::CertificateExpired]);
    }
}
