//! The clocks of the replicated state, in the reference model.

use ratoon_model::limits::{
    CLOCK_SETTLED_MS_MIN, CLOCK_STEP_MS_MIN, CLOCK_UNCONFIRMED_MS_MAX, SET_BACKS_MAX,
};
use ratoon_model::types::{Capability, Index};

use super::reference::Reference;

/// A time or a duration, as [monotonic clock, assumed clock]. The monotonic clock includes only
/// short restarts, and the steps that level 4 has confirmed.
pub type Running = [u64; 2];

pub fn sum(one: Running, other: Running) -> Running {
    [one[0] + other[0], one[1] + other[1]]
}

/// The commit time of an entry.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Time {
    pub running: Running,
    /// Time of day.
    pub unix_ms: u64,
}

impl Time {
    pub fn new(ms: u64) -> Time {
        Time { running: [ms; 2], unix_ms: ms }
    }

    pub fn plus(self, by: Running) -> Time {
        Time { running: sum(self.running, by), unix_ms: self.unix_ms + by[1] }
    }

    /// The time since `earlier`.
    pub fn since(self, earlier: Time) -> Running {
        let [ms, assumed_ms] = earlier.running;
        [self.running[0] - ms, self.running[1] - assumed_ms]
    }

    /// The time of day at which something expires; None: it has expired.
    pub fn end_of(self, end: Running) -> Option<u64> {
        let left = end.iter().zip(self.running).map(|(end, now)| end.saturating_sub(now)).max();
        left.filter(|left| *left > 0).map(|left| self.unix_ms + left)
    }
}

/// Earlier steps of the time of day.
#[derive(Clone, Debug, Default)]
pub struct Steps {
    /// How far the time of day was set back.
    behind: u64,
    /// Steps ahead without a confirmation, and since when; at most two.
    unconfirmed: Vec<(u64, u64)>,
    /// The position from which steps hide records: how far the assumed clock was ahead there.
    known_from: i64,
    /// The position of each correction since, and the time that it has cancelled.
    set_backs: Vec<(i64, u64)>,
}

fn position([monotonic, assumed]: Running) -> i64 {
    assumed.cast_signed() - monotonic.cast_signed()
}

impl Steps {
    /// The time that was skipped from the write of a deadline until `now`, and not cancelled.
    pub fn skipped(&self, end: Running, now: Time) -> u64 {
        self.skipped_from(position(end).max(self.known_from), now)
    }

    fn skipped_from(&self, from: i64, now: Time) -> u64 {
        let to = position(now.running);
        let later = self.set_backs.iter().filter(|(at, _)| (from..to).contains(at));
        let cancelled: u64 = later.map(|(_, by)| by).sum();
        (to - from - cancelled.cast_signed()).max(0).cast_unsigned()
    }
}

impl Reference {
    /// Applies an entry that only advances the index and the time.
    pub fn skip(&mut self, time: u64) {
        let before = self.clock();
        self.times.push(before.plus([time.saturating_sub(before.running[0]); 2]));
        let now = self.time();
        let steps = &self.steps.unconfirmed;
        let waits = [CLOCK_UNCONFIRMED_MS_MAX, CLOCK_SETTLED_MS_MIN];
        let has_waited =
            |((_, since), wait): (&(u64, u64), u64)| now.saturating_sub(*since) >= wait;
        if !steps.is_empty() && steps.iter().zip(waits).all(has_waited) {
            self.confirm_steps(1);
        }
    }

    /// Whether a forward step only hides records. At level 4, its confirmation deletes them.
    pub(super) fn only_hides(&self) -> bool {
        Capability::ExpiryByTimeOfDay.is_in(self.level)
    }

    fn set_clock(&mut self, now: Time) {
        let last = self.times.len() - 1;
        self.times[last] = now;
    }

    /// At level 4, only the unconfirmed steps hide records.
    fn forget_other_steps(&mut self) {
        if !self.only_hides() {
            let unconfirmed: u64 = self.steps.unconfirmed.iter().map(|(by, _)| by).sum();
            self.steps.known_from = position(self.clock().running) - unconfirmed.cast_signed();
        }
    }

    /// Advances the monotonic clock by `by`. This does not shorten the wait of the unconfirmed
    /// steps.
    fn take(&mut self, by: u64) {
        self.steps.unconfirmed.iter_mut().for_each(|(_, since)| *since += by);
        let mut now = self.clock();
        now.running[0] += by;
        self.set_clock(now);
    }

    fn confirm_steps(&mut self, count: usize) -> u64 {
        let confirmed: Vec<_> = self.steps.unconfirmed.drain(..count).collect();
        if !self.only_hides() {
            confirmed.iter().for_each(|(by, _)| self.take(*by));
        }
        confirmed.iter().map(|(by, _)| by).sum()
    }

    /// Moves the time of day by `by_ms`. If `by_ms` is 0 and `is_confirmed` is set, confirms all
    /// earlier steps instead, and returns their sum.
    pub(super) fn step_clock(&mut self, by_ms: i64, is_confirmed: bool) -> u64 {
        let is_confirmed = is_confirmed || self.next_id == 1;
        if by_ms == 0 {
            if is_confirmed {
                self.steps.behind = 0;
                return self.confirm_steps(self.steps.unconfirmed.len());
            }
            return 0;
        }
        let mut now = self.clock();
        now.running = sum(now.running, [1; 2]);
        now.unix_ms = now.unix_ms.saturating_add_signed(by_ms);
        let size = by_ms.unsigned_abs();
        if by_ms < 0 {
            self.set_clock(now);
            let behind = self.steps.behind;
            self.go_back(size);
            if self.only_hides() {
                self.steps.behind = behind + size - self.cancel_skipped(size);
            }
            self.forget_other_steps();
            return 0;
        }
        let passed = size.saturating_sub(self.steps.behind);
        self.steps.behind -= size - passed;
        now.running[1] += passed;
        self.set_clock(now);
        if is_confirmed {
            self.take(passed);
        } else if passed > 0 {
            let steps = &mut self.steps.unconfirmed;
            let joined = if steps.len() == 2 { steps.pop().map_or(0, |(by, _)| by) } else { 0 };
            steps.push((joined + passed, now.running[0]));
        }
        0
    }

    /// Records a correction, unless the step is too large for one. Returns the cancelled time.
    fn cancel_skipped(&mut self, size: u64) -> u64 {
        let mut now = self.clock();
        let steps = &mut self.steps;
        let skipped = steps.skipped_from(steps.known_from, now);
        if skipped == 0 || size > skipped + CLOCK_STEP_MS_MIN {
            return 0;
        }
        steps.set_backs.push((position(now.running), size.min(skipped) + 1));
        if steps.set_backs.len() > SET_BACKS_MAX {
            steps.known_from = steps.set_backs.remove(0).0 + 1;
        }
        now.running[1] += 1;
        self.set_clock(now);
        size.min(skipped)
    }

    fn go_back(&mut self, size: u64) {
        let Steps { behind, unconfirmed, .. } = &mut self.steps;
        let ahead: u64 = unconfirmed.iter().map(|(by, _)| by).sum();
        if size > ahead + CLOCK_STEP_MS_MIN {
            *behind += size;
            return;
        }
        *behind += size.saturating_sub(ahead);
        if size >= CLOCK_STEP_MS_MIN {
            return unconfirmed.clear();
        }
        let mut left = size;
        for (by, _) in unconfirmed.iter_mut().rev() {
            let taken = left.min(*by);
            *by -= taken;
            left -= taken;
        }
        unconfirmed.retain(|(by, _)| *by > 0);
    }

    pub fn clock(&self) -> Time {
        self.times[self.times.len() - 1]
    }

    /// The running time, with confirmed steps.
    pub fn time(&self) -> u64 {
        self.clock().running[0]
    }

    /// The commit time of an index.
    pub fn clock_of(&self, index: Index) -> Time {
        self.times[index as usize]
    }

    /// The running time of an index, with confirmed steps.
    pub fn time_of(&self, index: Index) -> u64 {
        self.clock_of(index).running[0]
    }

    /// The last index up to `last` whose commit time is at most `by` on both clocks, if still known.
    pub fn last_commit(&self, by: Running, last: Index) -> Option<Index> {
        let is_over = |time: &Time| time.running[0] <= by[0] && time.running[1] <= by[1];
        let count = self.times[..=last as usize].partition_point(is_over);
        let index = count.checked_sub(1)? as Index;
        (self.time_of(index) >= self.times_from).then_some(index)
    }
}
