//! The clocks of the replicated state.
//!
//! Every entry contains the time at which it was proposed, by the *monotonic clock*, which the
//! leader continues with its own monotonic clock. The *time of day* is the wall clock. It is for
//! people, and is stepped to follow the clocks of the machines.
//!
//! A forward step has two possible reasons: all nodes were off, or a clock is wrong. The *assumed
//! clock* takes the step, and the monotonic clock does not. A record, a tag or history is deleted
//! when both clocks have reached its deadline. So if the time of day jumps a year ahead by mistake,
//! a record with an hour to live stays for that hour.
//!
//! Clients must not see the record meanwhile, because the year may really have passed. Each step
//! widens the distance between the two clocks, so the distance in a deadline is a *position* among
//! the steps, and tells how much time was skipped since. The assumed clock never goes back. Instead,
//! a correction is recorded as a *set-back*, which cancels skipped time for the deadlines before it:
//!
//! ```text
//!               put a     step +14h     put b     step -2h     put c
//!   position      0           ->         14h     set-back    14h + 1ms
//!   skipped      12h                      0                      0
//! ```
//!
//! An *unconfirmed* step is one that the status reports. At level 4, its confirmation also adds it
//! to the monotonic clock.

use std::ops::Range;
use std::time::Duration;

use ratoon_api::parse::milliseconds;

use crate::codec::rows::{Applied, ClockSteps, UnconfirmedStep};
use crate::limits::{
    CLOCK_SETTLED_MS_MIN, CLOCK_STEP_MS_MIN, CLOCK_UNCONFIRMED_MS_MAX, SET_BACKS_MAX,
};
use crate::proto::internal::v1::{SetBack, SetBacks};
use crate::types::{ClusterTime, CommitTime, Index, RunningTime, UnixTime};

impl SetBacks {
    /// Those of a clock of which nothing is known, so that none of its steps hides a record.
    pub const UNKNOWN: SetBacks =
        SetBacks { known_from_ms: i64::MAX, steps: Vec::new(), last_index: 0 };

    /// How far the time of day has stepped forward between two positions, less its corrections.
    pub fn skipped(&self, positions: Range<i64>) -> Duration {
        let known = positions.start.max(self.known_from_ms)..positions.end;
        let mut skipped_ms = u64::try_from(known.end.saturating_sub(known.start)).unwrap_or(0);
        for step in self.steps.iter().filter(|step| known.contains(&step.at_ms)) {
            skipped_ms = skipped_ms.saturating_sub(step.by_ms);
        }
        Duration::from_millis(skipped_ms)
    }

    /// The time with which clients compare a deadline: the time that was skipped since its write
    /// counts as if the cluster had run.
    pub fn time_for(&self, deadline: RunningTime, time: CommitTime) -> CommitTime {
        let skipped = self.skipped(deadline.assumed_ahead_ms..time.ahead_ms());
        CommitTime { monotonic: time.monotonic + skipped, ..time }
    }

    /// Converts the positions to those of another cluster, and forgets all but the last set-backs.
    pub fn moved(mut self, by_ms: i64) -> SetBacks {
        self.trim();
        self.known_from_ms = self.known_from_ms.saturating_add(by_ms);
        for step in &mut self.steps {
            step.at_ms = step.at_ms.saturating_add(by_ms);
        }
        self
    }

    fn trim(&mut self) {
        let excess = self.steps.len().saturating_sub(SET_BACKS_MAX);
        if let Some(newest) = self.steps.drain(..excess).next_back() {
            self.known_from_ms = newest.at_ms.saturating_add(1);
        }
    }
}

impl ClockSteps {
    /// The sum of the unconfirmed forward steps; 0 if they are too short to matter to people.
    pub fn unconfirmed(&self) -> Duration {
        match self.sum_ms() {
            0..CLOCK_STEP_MS_MIN => Duration::ZERO,
            sum_ms => Duration::from_millis(sum_ms),
        }
    }

    /// Ends the report of the oldest unconfirmed step. Returns its size.
    pub fn dismiss_oldest(&mut self) -> u64 {
        let [oldest, newest] = self.unconfirmed;
        self.unconfirmed = [newest, UnconfirmedStep::default()];
        oldest.by_ms
    }

    /// Notes that the time of day is right. Returns the sum of the unconfirmed steps.
    pub fn dismiss_all(&mut self) -> u64 {
        self.behind_ms = 0;
        self.dismiss_oldest().saturating_add(self.dismiss_oldest())
    }

    fn sum_ms(&self) -> u64 {
        self.unconfirmed.iter().fold(0, |sum, step| sum.saturating_add(step.by_ms))
    }

    /// Adds a forward step. All steps after the first share the second slot, and each restarts its
    /// one-day wait for confirmation.
    fn add(&mut self, by_ms: u64, now: ClusterTime) {
        let [oldest, newest] = &mut self.unconfirmed;
        let last = if oldest.by_ms == 0 { oldest } else { newest };
        last.by_ms = last.by_ms.saturating_add(by_ms);
        last.since = now;
    }

    /// Handles a backward step of the time of day: either the unconfirmed steps were wrong, or the
    /// clock is wrong now.
    fn take_back(&mut self, by_ms: u64) {
        if by_ms > self.sum_ms().saturating_add(CLOCK_STEP_MS_MIN) {
            // Too large to be a correction of these steps; more likely a hardware clock without a
            // battery.
            self.behind_ms = self.behind_ms.saturating_add(by_ms);
            return;
        }
        self.behind_ms = self.behind_ms.saturating_add(by_ms.saturating_sub(self.sum_ms()));
        if by_ms >= CLOCK_STEP_MS_MIN {
            // The assumed clock stays ahead, so it would not protect what was written after the
            // older steps. So the older steps are discarded, and never confirmed: something may
            // expire late, but nothing expires early.
            self.unconfirmed = Default::default();
            return;
        }
        let [oldest, newest] = &mut self.unconfirmed;
        oldest.by_ms = oldest.by_ms.saturating_sub(by_ms.saturating_sub(newest.by_ms));
        newest.by_ms = newest.by_ms.saturating_sub(by_ms);
    }
}

impl Applied {
    /// Advances the clocks to the monotonic time at which an entry was proposed. Time never
    /// decreases, even if a leader's clock is slow.
    pub fn pass_time(&mut self, proposed_at: ClusterTime) {
        self.time = self.time.after(proposed_at - self.time.monotonic);
    }

    /// Whether the oldest unconfirmed step has waited long enough to confirm itself.
    pub fn is_confirmation_due(&self) -> bool {
        let [oldest, newest] = self.clock.unconfirmed;
        let has_waited = |step: UnconfirmedStep, ms: u64| {
            self.time.monotonic - step.since >= Duration::from_millis(ms)
        };
        // While both clocks have a wrong step ahead of them, none protects what lies in between.
        oldest.by_ms > 0
            && has_waited(oldest, CLOCK_UNCONFIRMED_MS_MAX)
            && (newest.by_ms == 0 || has_waited(newest, CLOCK_SETTLED_MS_MIN))
    }

    /// The set-backs of a cluster that has not recorded any. Only its unconfirmed steps are known
    /// to have had no correction.
    pub fn unrecorded_set_backs(&self) -> SetBacks {
        let known_from_ms = self.time.ahead_ms().saturating_sub_unsigned(self.clock.sum_ms());
        SetBacks { known_from_ms, ..SetBacks::UNKNOWN }
    }

    /// Steps the time of day back in the entry `index`, and records how much skipped time that
    /// cancels.
    pub fn set_back(&mut self, by_ms: i64, set_backs: &mut SetBacks, index: Index) {
        let at_ms = self.time.ahead_ms();
        let skipped_ms = milliseconds(set_backs.skipped(i64::MIN..at_ms));
        let size_ms = by_ms.unsigned_abs();
        // A larger step is no correction; more likely a hardware clock without a battery.
        let is_correction = size_ms <= skipped_ms.saturating_add(CLOCK_STEP_MS_MIN);
        let cancelled_ms = if is_correction { size_ms.min(skipped_ms) } else { 0 };

        let behind_ms = self.clock.behind_ms.saturating_add(size_ms - cancelled_ms);
        self.step(by_ms, false);
        self.clock.behind_ms = behind_ms;

        if cancelled_ms > 0 {
            // Later deadlines need a later position. This millisecond is cancelled, too.
            self.time.assumed += Duration::from_millis(1);
            set_backs.steps.push(SetBack { at_ms, by_ms: cancelled_ms + 1 });
            set_backs.last_index = index;
            set_backs.trim();
        }
    }

    /// Steps the time of day. `is_confirmed` means that a forward step is time that has really
    /// passed. With a step of 0, it confirms all earlier steps, and returns their sum.
    pub fn step(&mut self, by_ms: i64, is_confirmed: bool) -> u64 {
        if by_ms == 0 {
            if !is_confirmed {
                return 0;
            }
            self.clock.behind_ms = 0;
            return self.confirm_oldest().saturating_add(self.confirm_oldest());
        }
        // Begins a new millisecond, because all entries of one millisecond share a row.
        let unix = UnixTime::from_millis(self.time.unix.as_millis().saturating_add_signed(by_ms));
        self.time = CommitTime { unix, ..self.time.after(Duration::from_millis(1)) };
        self.clock.era_began = self.time.monotonic;
        let size_ms = by_ms.unsigned_abs();
        if by_ms < 0 {
            self.clock.take_back(size_ms);
            return 0;
        }
        let returned_ms = size_ms.min(self.clock.behind_ms);
        self.clock.behind_ms -= returned_ms;
        let passed_ms = size_ms - returned_ms;
        self.time.assumed += Duration::from_millis(passed_ms);
        if is_confirmed {
            self.take(passed_ms);
        } else if passed_ms > 0 {
            self.clock.add(passed_ms, self.time.monotonic);
        }
        0
    }

    /// Advances the monotonic clock by the oldest unconfirmed step. Returns the size of the step.
    pub fn confirm_oldest(&mut self) -> u64 {
        let by_ms = self.clock.dismiss_oldest();
        self.take(by_ms);
        by_ms
    }

    /// Steps the monotonic clock. The step does not count toward the time that the unconfirmed
    /// steps have waited.
    fn take(&mut self, by_ms: u64) {
        if by_ms == 0 {
            return;
        }
        self.time.monotonic += Duration::from_millis(by_ms);
        self.clock.era_began = self.time.monotonic;
        for step in self.clock.unconfirmed.iter_mut().filter(|step| step.by_ms > 0) {
            step.since += Duration::from_millis(by_ms);
        }
    }
}
