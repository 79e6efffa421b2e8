//! The clock of the replicated state while a node leads: it follows the clocks of the machines, and
//! a clock that is wrong expires nothing.

use std::time::Duration;

use raft::eraftpb::MessageType;
use ratoon_api::parse::milliseconds;
use ratoon_model::limits::{CLOCK_SKEW_MS_MAX, CLOCK_STEP_MS_MIN};
use ratoon_model::storage::LogStorage as _;
use ratoon_model::types::{ClusterTime, ConfState, Role, UnixTime};

use super::{ELECTION_TICKS, START, TICK_MS, Tester, boot, message, start};
use crate::clock::TIME_STEP_MAX;
use crate::config::Boot;
use crate::io::{Input, Output};

const HOUR_MS: i64 = 3_600_000;
const YEAR_MS: i64 = 365 * 24 * HOUR_MS;

impl Tester {
    /// The only node of its cluster, after a restart with this clock.
    fn alone(unix_ms: i64) -> Tester {
        let mut node = Tester::new(1);
        node.now.unix =
            UnixTime::from_millis(node.now.unix.as_millis().saturating_add_signed(unix_ms));
        let conf_state = ConfState { voters: vec![1], ..ConfState::default() };
        let boot = boot(node.log.hard_state(), START.index);
        let boot = Boot { conf_state, time: node.clock.time, ..boot };
        node.core = start(1, boot, &node.log, node.now).unwrap();
        node.ticks(1);
        assert_eq!(node.core.status().role, Role::Leader);
        node
    }

    /// Sets the clock of the machine, and waits for a tick.
    fn set_clock(&mut self, by_ms: i64) {
        self.now.unix =
            UnixTime::from_millis(self.now.unix.as_millis().saturating_add_signed(by_ms));
        self.ticks(1);
    }

    /// Commits an entry, then asserts that the state's wall-clock time is `ahead_ms` ahead of the
    /// machine's wall clock.
    #[track_caller]
    fn assert_ahead(&mut self, ahead_ms: i64) {
        self.write(10);
        let difference =
            self.clock.time.unix.as_millis().wrapping_sub(self.now.unix.as_millis()).cast_signed();
        assert!(difference.abs_diff(ahead_ms) <= TICK_MS, "{difference} ms, not {ahead_ms}");
    }

    /// Delivers a heartbeat of node 1, which says that its own clock is `leader_ahead_ms` ahead.
    fn hear_leader(&mut self, leader_ahead_ms: i64) {
        let mut input = self.message_input(&message(MessageType::MsgHeartbeat, 1, 2, 2));
        if let Input::Message { report, .. } = &mut input {
            report.clock_ahead_ms = leader_ahead_ms;
        }
        self.input(input);
    }

    fn unconfirmed(&self) -> u64 {
        milliseconds(self.clock.clock.unconfirmed())
    }
}

fn is_near(ms: u64, expected: i64) -> bool {
    ms.cast_signed().abs_diff(expected) <= 2 * TICK_MS
}

#[test]
fn a_pause_of_a_virtual_machine() {
    // Its monotonic clock stands still.
    let mut node = Tester::alone(0);
    node.set_clock(8 * HOUR_MS);
    node.assert_ahead(0);
    assert!(is_near(node.unconfirmed(), 8 * HOUR_MS), "{:?}", node.clock);
}

#[test]
fn late_ntp() {
    let mut node = Tester::alone(-2 * HOUR_MS);
    node.assert_ahead(0);
    let began = node.clock.time.monotonic;
    node.ticks(10);
    node.set_clock(2 * HOUR_MS);
    node.assert_ahead(0);
    assert_eq!(node.unconfirmed(), 0, "the clock only returned");
    assert!(is_near(milliseconds(node.clock.time.monotonic - began), 11 * TICK_MS as i64));
}

#[test]
fn a_restart_of_a_few_minutes_needs_no_confirmation() {
    let mut node = Tester::alone(CLOCK_STEP_MS_MIN as i64 - 1_000);
    node.assert_ahead(0);
    assert_eq!(node.unconfirmed(), 0);
}

#[test]
fn a_leader_waits_for_the_right_time_after_an_outage_of_all_nodes() {
    for (off_ms, unconfirmed_ms) in [(5 * 60_000, 0), (8 * HOUR_MS, 8 * HOUR_MS)] {
        let mut leader = Tester { peers: vec![2, 3], ..Tester::new(1) };
        let before = leader.clock.time.monotonic;
        leader.now.unix += Duration::from_millis(off_ms as u64);
        let first = leader.write(10);
        leader.ticks(3 * ELECTION_TICKS);
        assert!(matches!(leader.answer(first), Some(Ok(_))));
        leader.assert_ahead(0);
        assert!(is_near(leader.unconfirmed(), unconfirmed_ms), "{:?}", leader.clock);
        let aged_ms = (off_ms - unconfirmed_ms) as u64;
        assert!(milliseconds(leader.clock.time.monotonic - before) >= aged_ms);
    }
}

#[test]
fn sleep() {
    // Both clocks of the machine advance during the sleep. The node ignores the jump of the
    // monotonic clock, and treats that of the wall clock as an unconfirmed step.
    let mut node = Tester::alone(0);
    node.now.instant += Duration::from_millis(8 * HOUR_MS as u64);
    node.set_clock(8 * HOUR_MS);
    node.assert_ahead(0);
    assert!(is_near(node.unconfirmed(), 8 * HOUR_MS), "{:?}", node.clock);
}

#[test]
fn a_step_of_all_clocks_while_the_nodes_run_is_not_confirmed() {
    // NTP corrects the clocks late. Records written before the correction must not age by hours.
    let mut leader = Tester::leader();
    leader.set_clock(8 * HOUR_MS);
    leader.ticks(ELECTION_TICKS);
    leader.assert_ahead(0);
    assert!(is_near(leader.unconfirmed(), 8 * HOUR_MS), "{:?}", leader.clock);
}

#[test]
fn the_clock_of_a_single_leader_is_outvoted() {
    for by_ms in [YEAR_MS, -HOUR_MS / 6] {
        let mut leader = Tester::leader();
        let before = leader.clock.time;
        leader.ahead_ms = -by_ms;
        leader.set_clock(by_ms);
        leader.ticks(3 * ELECTION_TICKS);
        leader.assert_ahead(-by_ms);
        assert_eq!(leader.clock.clock.era_began, ClusterTime::ZERO, "no step was needed");
        assert!(leader.clock.time.monotonic - before.monotonic < Duration::from_secs(10));
    }
}

#[test]
fn two_voters_that_disagree() {
    // One of three voters is down. The clock that is nearer to the running time is used.
    for ahead_ms in [YEAR_MS, -YEAR_MS] {
        let mut leader = Tester { peers: vec![2], ahead_ms, ..Tester::new(1) };
        leader.ticks(3 * ELECTION_TICKS);
        assert_eq!(leader.core.status().role, Role::Leader);
        leader.assert_ahead(0);
        // The same with the wrong clock on the leader.
        let mut leader = Tester { peers: vec![2], ..Tester::new(1) };
        leader.ticks(3 * ELECTION_TICKS);
        leader.ahead_ms = -ahead_ms;
        leader.set_clock(ahead_ms);
        leader.ticks(3 * ELECTION_TICKS);
        leader.assert_ahead(-ahead_ms);
        assert_eq!(leader.unconfirmed(), 0);
    }
}

#[test]
fn small_differences_are_followed_without_a_step() {
    let mut node = Tester::alone(0);
    for by_ms in [3_000, -2_000, CLOCK_SKEW_MS_MAX as i64, -4_000] {
        node.write(10);
        node.set_clock(by_ms);
        node.assert_ahead(0.max(-by_ms));
        assert_eq!(node.clock.clock.era_began, ClusterTime::ZERO);
        // Time stands still until the clock has caught up.
        node.ticks(50);
        node.assert_ahead(0);
    }
}

#[test]
fn an_idle_leader_commits_the_time() {
    let mut node = Tester::alone(0);
    let before = node.core.applied_index();
    node.ticks((3 * milliseconds(TIME_STEP_MAX) / TICK_MS) as usize + 10);
    assert_eq!(node.core.applied_index(), before + 3);
}

#[test]
fn a_backlog_is_no_wrong_clock_on_the_leader_and_does_not_hide_one() {
    let mut leader = Tester::leader();
    let committed = leader.core.commit_index();

    // The followers answer heartbeats, but the entry takes a minute to reach them.
    let peers = std::mem::take(&mut leader.peers);
    leader.write(10);
    for _ in 0..60_000 / TICK_MS {
        leader.ticks(1);
        for peer in [2, 3] {
            leader.deliver(message(MessageType::MsgHeartbeatResponse, peer, 1, leader.term()));
        }
    }
    assert_eq!(leader.core.commit_index(), committed);
    assert_eq!(leader.core.clock_ahead_ms(), 0);

    // Only the clock of the leader jumps.
    leader.set_clock(HOUR_MS);
    assert_eq!(leader.core.clock_ahead_ms(), HOUR_MS);
    leader.set_clock(-HOUR_MS);

    leader.peers = peers;
    leader.ticks(3 * ELECTION_TICKS);
    assert!(leader.core.applied_index() > committed);
    assert_eq!(leader.core.clock_ahead_ms(), 0, "the entry was a minute old when it was applied");
}

#[test]
fn a_leader_tells_how_wrong_its_own_clock_is() {
    let mut leader = Tester::leader();
    leader.ahead_ms = -HOUR_MS;
    leader.set_clock(HOUR_MS);

    // The messages to peers that do not respond are kept.
    leader.peers.clear();
    leader.ticks(ELECTION_TICKS / 2);
    let tells = |output: &Output| matches!(output, Output::Send { clock_ahead_ms: HOUR_MS, .. });
    assert!(leader.take(tells) > 0);
}

#[test]
fn a_follower_judges_its_clock_by_heartbeats_however_old_its_last_entry_is() {
    let mut follower = Tester::follower(2);
    follower.now.instant += Duration::from_millis(HOUR_MS as u64);
    follower.now.unix += Duration::from_millis(HOUR_MS as u64);
    follower.hear_leader(0);
    assert_eq!(follower.core.clock_ahead_ms(), 0);

    follower.ahead_ms = -HOUR_MS;
    follower.hear_leader(0);
    assert_eq!(follower.core.clock_ahead_ms(), HOUR_MS);
    follower.hear_leader(-HOUR_MS);
    assert_eq!(follower.core.clock_ahead_ms(), 0, "it is the clock of the leader that is wrong");
}
