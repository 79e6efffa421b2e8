//! Decides whether a node is ready for linearizable requests, how old its data may be, and how long
//! it goes on serving after it has announced its stop.

use std::collections::VecDeque;
use std::time::Duration;

use ratoon_model::types::{Instant, Now, Role, UnixTime};
use ratoon_raft::{Condition, RaftStatus};

/// A node that was not up to date for this long is not ready. The time is longer than a usual
/// election.
const AGE_MAX: Duration = Duration::from_secs(10);

/// The time in which a load balancer with usual settings notices that a node is not ready. HAProxy
/// needs three failed checks, two seconds apart.
const LOAD_BALANCER_NOTICES: Duration = Duration::from_secs(7);
/// The number of probes that show a load balancer. A script that waits for a start makes only one.
const PROBES_KEPT: usize = 4;

/// When the last probes have found the node ready, by the monotonic clock.
#[derive(Default)]
pub struct Probes(VecDeque<Instant>);

impl Probes {
    pub fn note_ready(&mut self, now: Now) {
        self.0.truncate(PROBES_KEPT - 1);
        self.0.push_front(now.instant);
    }

    /// How long a stopping node serves while it fails its probes. It need not wait unless probes
    /// arrive regularly.
    pub fn notice_period(&self, now: Now) -> Duration {
        if self.0.len() < PROBES_KEPT {
            return Duration::ZERO;
        }
        // The span has several intervals, so a single late probe does not end the series.
        let span = self.0[0] - self.0[PROBES_KEPT - 1];
        let is_next_expected = now.instant <= self.0[0] + span.max(Duration::from_secs(1));
        if is_next_expected { LOAD_BALANCER_NOTICES } else { Duration::ZERO }
    }
}

/// What the readiness of a node depends on.
#[derive(Clone, PartialEq, Debug)]
pub struct Readiness {
    pub raft_status: RaftStatus,
    /// See `Core::caught_up_at`.
    pub caught_up_at: Option<Instant>,
    pub has_state: bool,
    pub is_pulling: bool,
    pub has_lost_log: bool,
    pub condition: Condition,
}

impl Readiness {
    /// Whether the node has just started, and therefore refuses even stale reads: a crash may have
    /// undone what it has served before, and its chain is not compared yet.
    ///
    /// After `wait` without a leader, the node serves stale reads again, because old data is
    /// better than none. A `wait` of 0 disables this wait. Regardless of `wait`, a node that
    /// has lost its log waits until it has caught up, because its data can be of any age.
    pub fn is_starting(&self, uptime: Duration, wait: Duration) -> bool {
        let waits = !wait.is_zero() && (uptime < wait || self.raft_status.leader.is_some());
        self.caught_up_at.is_none() && (waits || self.has_lost_log)
    }

    /// Why the node is not ready; None when it is.
    pub fn problem(&self, now: Now) -> Option<String> {
        let age = self.caught_up_at.map(|at| now.instant - at);
        let problem = if self.condition >= Condition::Quarantined {
            "quarantined, because its state is corrupt"
        } else if self.has_lost_log {
            "waiting for a leader to refill its Raft log"
        } else if !self.has_state {
            "waiting for the first snapshot"
        } else if self.raft_status.leader.is_none() {
            let age = age.map(|age| format!("; its data is {} s old", age.as_secs()));
            return Some(format!("no leader is known{}", age.unwrap_or_default()));
        } else if self.raft_status.role == Role::Enrolled {
            "not a member yet"
        } else if self.is_pulling {
            "pulling a snapshot, because the node is too far behind the log"
        } else if let Some(age) = age {
            return (age > AGE_MAX).then(|| format!("its data is {} s old", age.as_secs()));
        } else {
            "catching up with the cluster"
        };
        Some(problem.to_owned())
    }
}

/// Time since the state of a node contained everything that was committed.
///
/// A restarted node that has not caught up yet only knows the commit time of the last entry in its
/// state, `last_commit_at`.
pub fn data_age(caught_up_at: Option<Instant>, last_commit_at: UnixTime, now: Now) -> Duration {
    match caught_up_at {
        Some(caught_up_at) => now.instant - caught_up_at,
        None => now.unix - last_commit_at,
    }
}

#[cfg(test)]
mod tests {
    use ratoon_model::types::{ConfState, NodeId, Term};

    use super::*;

    #[test]
    fn a_stopping_node_waits_only_for_a_load_balancer_that_probes_it() {
        let period = |probes_ms: &[u64], stop| {
            let at = |monotonic_ms| Now {
                instant: Instant::from_millis(monotonic_ms),
                unix: UnixTime::ZERO,
            };
            let mut probes = Probes::default();
            probes_ms.iter().for_each(|ms| probes.note_ready(at(*ms)));
            probes.notice_period(at(stop))
        };
        assert_eq!(period(&[0, 2_000, 4_000, 6_000, 8_000], 9_900), LOAD_BALANCER_NOTICES);
        assert_eq!(period(&[0, 2_000, 4_000, 6_000, 8_000], 20_000), Duration::ZERO);
        assert_eq!(period(&[500], 501), Duration::ZERO);
    }

    #[test]
    fn a_node_is_ready_while_it_is_up_to_date_with_a_leader() {
        let raft_status = RaftStatus {
            role: Role::Learner,
            term: Term(2),
            leader: Some(NodeId(1)),
            conf_state: ConfState::default(),
            elections: 1,
        };
        let ready = Readiness {
            raft_status,
            caught_up_at: Some(Instant::from_millis(5_000)),
            has_state: true,
            is_pulling: false,
            has_lost_log: false,
            condition: Condition::Intact,
        };
        let at = |monotonic_ms| Now {
            instant: Instant::from_millis(monotonic_ms),
            unix: UnixTime::ZERO,
        };
        assert_eq!(ready.problem(at(15_000)), None);
        assert_eq!(ready.problem(at(70_000)).unwrap_or_default(), "its data is 65 s old");
        let restarted = Readiness { caught_up_at: None, ..ready.clone() };
        assert!(restarted.problem(at(5_000)).is_some());
        let raft_status = RaftStatus { leader: None, ..ready.raft_status.clone() };
        let alone = Readiness { raft_status: raft_status.clone(), ..restarted.clone() };
        assert!(
            restarted.is_starting(Duration::from_secs(9), Duration::from_secs(5))
                && alone.is_starting(Duration::from_secs(4), Duration::from_secs(5))
        );
        assert!(
            !alone.is_starting(Duration::from_secs(9), Duration::from_secs(5))
                && !ready.is_starting(Duration::ZERO, Duration::from_secs(5))
        );
        let cut_off = Readiness { raft_status, ..ready };
        let problem = cut_off.problem(at(70_000)).unwrap_or_default();
        assert_eq!(problem, "no leader is known; its data is 65 s old");
    }

    #[test]
    fn a_restarted_node_that_is_cut_off_reports_the_age_of_its_last_entry() {
        let now =
            Now { instant: Instant::from_millis(3_000), unix: UnixTime::from_millis(900_000) };
        assert_eq!(data_age(None, UnixTime::from_millis(300_000), now), Duration::from_mins(10));
        assert_eq!(
            data_age(Some(Instant::from_millis(1_000)), UnixTime::from_millis(300_000), now),
            Duration::from_secs(2)
        );
    }
}
