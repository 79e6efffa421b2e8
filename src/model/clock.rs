//! The clocks of the replicated state.
//!
//! Every entry contains the time at which it was proposed, by the *monotonic clock*, which the
//! leader continues with its own monotonic clock. The *time of day* is the wall clock. It is for
//! people, and is stepped to follow the clocks of the machines.
//!
//! A forward step has two possible reasons: all nodes were off, or a clock is wrong. The *assumed
//! clock* takes the step immediately. The monotonic clock takes it when it is confirmed: by an
//! operator, or after a day in which the clock was not set back. A record, a tag or
//! history expires when both clocks have reached its deadline. So an unconfirmed step expires
//! nothing that is older than the step, and its confirmation expires nothing that is newer. For
//! example, if the time of day jumps a year ahead by mistake, a record with an hour to live does
//! not expire at the jump, because the monotonic clock has not moved.

use std::time::Duration;

use crate::codec::rows::{Applied, ClockSteps, UnconfirmedStep};
use crate::limits::{CLOCK_SETTLED_MS_MIN, CLOCK_STEP_MS_MIN, CLOCK_UNCONFIRMED_MS_MAX};

use crate::types::{ClusterTime, CommitTime, UnixTime};

impl ClockSteps {
    /// The sum of the unconfirmed forward steps; 0 if they are too short to matter to people.
    pub fn unconfirmed(&self) -> Duration {
        match self.sum_ms() {
            0..CLOCK_STEP_MS_MIN => Duration::ZERO,
            sum_ms => Duration::from_millis(sum_ms),
        }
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
        let [oldest, newest] = self.clock.unconfirmed;
        let has_waited = |step: UnconfirmedStep, ms: u64| {
            self.time.monotonic - step.since >= Duration::from_millis(ms)
        };
        // While both clocks have a wrong step ahead of them, none protects what lies in between.
        if oldest.by_ms > 0
            && has_waited(oldest, CLOCK_UNCONFIRMED_MS_MAX)
            && (newest.by_ms == 0 || has_waited(newest, CLOCK_SETTLED_MS_MIN))
        {
            self.confirm_oldest();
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
    fn confirm_oldest(&mut self) -> u64 {
        let [oldest, newest] = self.clock.unconfirmed;
        self.clock.unconfirmed = [newest, UnconfirmedStep::default()];
        self.take(oldest.by_ms);
        oldest.by_ms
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
