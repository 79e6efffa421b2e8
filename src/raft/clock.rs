//! The cluster's clock: the commit time of new entries, and steps (jumps) of the wall-clock time.
//!
//! A leader stamps entries with the monotonic clock of the state, which it continues with its own
//! monotonic clock. The wall-clock time of the state thus keeps running, whatever happens to the
//! clocks of the machines. The leader compares it with those clocks: it follows a small difference,
//! and commits a step for a larger difference.
//!
//! Whether the clock of a machine is wrong is judged by the clocks of the voters, never by an entry:
//! an entry can be of any age when it is applied. The leader hears all those clocks, and its
//! heartbeats, which overtake appends, pass the result on.

use std::time::Duration;

use ratoon_model::limits::{CLOCK_SKEW_MS_MAX, CLOCK_STEP_MS_MIN};
use ratoon_model::types::{ClusterTime, Command, CommitTime, Index, Now, UnixTime};

use super::PeerReport;
use super::context::Leadership;
use super::core::Core;

/// A leader commits an entry with the time at least this often, so that the uptime is known after a
/// restart.
pub const TIME_STEP_MAX: Duration = Duration::from_millis(CLOCK_STEP_MS_MIN / 2);

pub(super) struct StateClock {
    /// Commit time of the newest applied entry.
    applied: CommitTime,
    /// The highest time of an entry, proposed or applied, by the monotonic clock of the state.
    newest: ClusterTime,
    /// The monotonic clock of the state minus the monotonic clock of this machine.
    offset_ms: i64,
    /// The last entry of the log when this node started.
    started_after: Index,
    /// How far the wall-clock time has jumped forward without a confirmation, as of the newest
    /// applied entry; `None` before the first entry.
    unconfirmed: Option<Duration>,
    /// See `Core::clock_ahead_ms`.
    machine_ahead_ms: i64,
    /// See `Core::agreed_time`.
    agreed: Option<Now>,
}

impl StateClock {
    pub fn new(applied: CommitTime, now: Now, started_after: Index) -> StateClock {
        let mut clock = StateClock {
            applied,
            newest: applied.monotonic,
            offset_ms: 0,
            started_after,
            unconfirmed: None,
            machine_ahead_ms: 0,
            agreed: None,
        };
        clock.set(now, applied.monotonic);
        clock
    }

    fn set(&mut self, now: Now, time: ClusterTime) {
        self.offset_ms = time.as_millis().wrapping_sub(now.instant.as_millis()).cast_signed();
    }

    fn running_time(&self, now: Now) -> ClusterTime {
        ClusterTime::from_millis(now.instant.as_millis().wrapping_add_signed(self.offset_ms))
    }

    /// The time of an entry proposed now.
    pub fn cluster_time(&self, now: Now) -> ClusterTime {
        let cluster_time = self.running_time(now);
        // A running leader proposes entries more often than this, so a larger gap means that the
        // machine was suspended. The wall-clock time then catches up with a step, as after a
        // restart.
        if cluster_time < self.newest + Duration::from_millis(CLOCK_STEP_MS_MIN) {
            cluster_time.max(self.newest)
        } else {
            self.newest
        }
    }

    /// The wall-clock time of an entry proposed now.
    fn unix_time(&self, now: Now) -> UnixTime {
        self.applied.after(self.cluster_time(now) - self.applied.monotonic).unix
    }

    /// Returns the timestamp for a new entry.
    pub fn stamp(&mut self, now: Now) -> ClusterTime {
        let cluster_time = self.cluster_time(now);
        if cluster_time < self.running_time(now) {
            self.set(now, cluster_time);
        }
        self.newest = cluster_time;
        cluster_time
    }

    /// Updates the clock after entries were applied. A leader's clock is already ahead of these
    /// entries, unless a step was confirmed. Returns whether the wall-clock time has jumped forward
    /// without a confirmation since the last call.
    pub fn note_applied(
        &mut self,
        now: Now,
        (time, unconfirmed): (CommitTime, Duration),
        leads: bool,
    ) -> bool {
        let before = self.unconfirmed.replace(unconfirmed);
        self.applied = time;
        if !leads || time.monotonic > self.cluster_time(now) {
            self.newest = time.monotonic;
            self.set(now, time.monotonic);
        }
        before.is_some_and(|before| before < unconfirmed)
    }

    /// Compares this machine's clock with the time in a heartbeat of the leader.
    pub fn note_heartbeat(&mut self, now: Now, report: &PeerReport) {
        let ahead_of_leader_ms = ahead_ms(now.unix, report.sent_at);
        self.note_comparison(now, ahead_of_leader_ms.saturating_add(report.clock_ahead_ms));
    }

    fn note_comparison(&mut self, now: Now, machine_ahead_ms: i64) {
        self.machine_ahead_ms = machine_ahead_ms;
        let unix = now.unix.as_millis().saturating_sub_signed(machine_ahead_ms);
        self.agreed = Some(Now { unix: UnixTime::from_millis(unix), ..now });
    }
}

impl Core {
    /// How far this machine's clock is ahead of the clocks of most voters; negative: behind. It is
    /// 0 while no leader is reachable.
    pub fn clock_ahead_ms(&self) -> i64 {
        if self.membership.is_led() { self.cx.clock.machine_ahead_ms } else { 0 }
    }

    /// The time of day of most voters, and the instant at which this node last learned it.
    pub fn agreed_time(&self) -> Option<Now> {
        self.cx.clock.agreed
    }

    /// Compares this machine's clock with those of the voters, while this node leads.
    pub(super) fn compare_clocks(&mut self) {
        let cx = &mut self.cx;
        if cx.leads()
            && let Some(agreed) = self.membership.time_of_day(cx, cx.clock.unix_time(cx.now))
        {
            cx.clock.note_comparison(cx.now, ahead_ms(cx.now.unix, agreed));
        }
    }

    /// Keeps the wall-clock time of the state correct while this node leads.
    pub(super) fn keep_time(&mut self) {
        // The first heartbeats and reads of a term must not rely on this machine's clock.
        if self.cx.leadership.as_ref().is_some_and(|term| !term.has_time) {
            self.compare_clocks();
        }

        let cx = &mut self.cx;
        // Wait until `clock_set_at` is applied: before that, an earlier step may not be applied
        // here yet.
        let is_settled = |term: &&Leadership| cx.applied() >= term.clock_set_at;
        let Some(term) = cx.leadership.as_ref().filter(is_settled) else { return };

        // All nodes were down, and the log contains nothing since.
        let has_time = term.has_time;
        let were_all_off = !has_time && term.first_index == cx.clock.started_after + 1;
        let entry_time = cx.clock.cluster_time(cx.now);
        let shown = cx.clock.unix_time(cx.now);
        let unix_time = self.membership.time_of_day(cx, shown).unwrap_or(shown);
        let by_ms = ahead_ms(unix_time, shown);

        let proposed = if by_ms.unsigned_abs() > CLOCK_SKEW_MS_MAX {
            // A short step after a restart of all nodes needs no confirmation.
            let is_confirmed = were_all_off && by_ms < CLOCK_STEP_MS_MIN.cast_signed();
            let proposed = cx.propose_command(Command::step_clock(by_ms, is_confirmed));
            if proposed.is_ok() {
                slog::info!(cx.logger, "the clock of the cluster is set"; "by_ms" => by_ms);
            }
            Some(proposed)
        } else {
            cx.clock.set(
                cx.now,
                ClusterTime::from_millis(entry_time.as_millis().saturating_add_signed(by_ms)),
            );
            // The last entry of the predecessor may have taken long to commit, and watches use
            // the time of the newest entry.
            let is_due = !has_time || entry_time >= cx.clock.newest + TIME_STEP_MAX;
            if is_due { Some(cx.propose(&[])) } else { None }
        };

        let Some(term) = &mut cx.leadership else { return };
        match proposed {
            None => term.has_time = true,
            Some(Ok(index)) => {
                term.has_time = true;
                term.clock_set_at = index;
            }
            // The next tick retries.
            Some(Err(failure)) => {
                slog::debug!(cx.logger, "the time was not proposed"; "error" => %failure);
            }
        }
    }
}

/// How far `time` is ahead of `other`; negative: behind.
fn ahead_ms(time: UnixTime, other: UnixTime) -> i64 {
    time.as_millis().wrapping_sub(other.as_millis()).cast_signed()
}
