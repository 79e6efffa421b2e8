//! The events of a run: when faults begin and end, and other human-readable notes. All times count
//! from the start of the run; the history of the clients uses the same clock.

use std::fmt;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use serde::{Deserialize, Serialize};

use super::kind::{Kind, MustHit, Quorum};
use ratoon_harness::NetTotals;

/// Called with each line of progress.
pub type OnProgress = Box<dyn Fn(&str) + Send + Sync>;

#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Event {
    /// Since the start of the run.
    pub at_seconds: f64,
    pub text: String,
}

#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Fault {
    /// The name of its [`Kind`]. Latencies are grouped by it.
    pub kind: String,
    /// The affected nodes or links, and the size of the fault.
    pub detail: String,
    pub began_us: u64,
    /// When it was repaired; None: not yet.
    pub ended_us: Option<u64>,
    /// When the cluster had recovered from the fault; None: it did not recover, or the scenario did
    /// not wait for the recovery.
    pub recovered_us: Option<u64>,
    #[serde(default)]
    pub quorum: Quorum,
    #[serde(default)]
    pub must_hit: MustHit,
    /// Datagrams that the proxies dropped on purpose while the fault was active.
    #[serde(default)]
    pub dropped_datagrams: u64,
    /// Processes killed or paused while the fault was active.
    #[serde(default)]
    pub stopped: u64,
}

/// Effects of all faults so far. The difference between two of them is the effect of one fault.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct FaultTotals {
    pub net: NetTotals,
    /// Processes killed or paused.
    pub stopped: u64,
}

impl fmt::Display for Event {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:6.1} s  {}", self.at_seconds, self.text)
    }
}

/// The fault's position in the timeline, and its start time, which distinguishes it from ids issued
/// after `Timeline::clear`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct FaultId(usize, u64);

pub struct Timeline {
    began: Instant,
    events: Mutex<Vec<Event>>,
    faults: Mutex<Vec<Fault>>,
    /// The totals when each of `faults` began.
    before: Mutex<Vec<FaultTotals>>,
    on_progress: OnProgress,
}

impl Timeline {
    /// Creates the timeline of a run that starts now. Each event is also passed to `on_progress`.
    pub fn new(on_progress: OnProgress) -> Self {
        Timeline {
            began: Instant::now(),
            events: Mutex::default(),
            faults: Mutex::default(),
            before: Mutex::default(),
            on_progress,
        }
    }

    /// Returns the microseconds since the start of the run.
    pub fn now_us(&self) -> u64 {
        u64::try_from(self.began.elapsed().as_micros()).unwrap_or(u64::MAX)
    }

    pub fn note(&self, text: impl Into<String>) {
        let event = Event { at_seconds: seconds(self.now_us()), text: text.into() };
        (self.on_progress)(&event.to_string());
        lock(&self.events).push(event);
    }

    /// Records that a fault begins now; `before` has the totals before it.
    pub fn begin(&self, kind: Kind, detail: impl Into<String>, before: FaultTotals) -> FaultId {
        let detail = detail.into();
        self.note(format!("{} begins: {detail}", kind.name.to_uppercase()));
        let mut faults = lock(&self.faults);
        lock(&self.before).push(before);
        let began_us = self.now_us();
        faults.push(Fault {
            kind: kind.name.to_owned(),
            detail,
            began_us,
            ended_us: None,
            recovered_us: None,
            quorum: kind.quorum,
            must_hit: kind.must_hit,
            dropped_datagrams: 0,
            stopped: 0,
        });
        FaultId(faults.len() - 1, began_us)
    }

    /// Records that a fault is repaired now; `totals` includes its effects.
    pub fn end(&self, id: FaultId, totals: FaultTotals) {
        let kind = {
            let fault = &mut lock(&self.faults)[id.0];
            close(fault, self.now_us(), lock(&self.before)[id.0], totals);
            fault.kind.clone()
        };
        self.note(format!("{kind} ends"));
    }

    /// Records that the cluster has recovered from a fault.
    pub fn recovered(&self, id: FaultId) {
        let now = self.now_us();
        let (kind, took_us) = {
            let fault = &mut lock(&self.faults)[id.0];
            fault.recovered_us = Some(now);
            (fault.kind.clone(), now.saturating_sub(fault.ended_us.unwrap_or(now)))
        };
        self.note(format!("recovered from {kind} in {:.1} s", seconds(took_us)));
    }

    /// Records that another fault joins the active faults, so that together they may leave no
    /// quorum.
    pub fn doubt_quorum(&self) {
        for fault in lock(&self.faults).iter_mut().filter(|fault| fault.ended_us.is_none()) {
            fault.quorum = Quorum::Unknown;
        }
    }

    /// Forgets all faults and events. Their ids become invalid.
    pub fn clear(&self) {
        lock(&self.faults).clear();
        lock(&self.before).clear();
        lock(&self.events).clear();
    }

    /// Ends all faults that are not repaired yet.
    pub fn end_all(&self, totals: FaultTotals) {
        let now = self.now_us();
        for (fault, before) in lock(&self.faults).iter_mut().zip(lock(&self.before).iter()) {
            if fault.ended_us.is_none() {
                close(fault, now, *before, totals);
            }
        }
    }

    pub fn faults(&self) -> Vec<Fault> {
        lock(&self.faults).clone()
    }

    pub fn events(&self) -> Vec<Event> {
        lock(&self.events).clone()
    }
}

fn close(fault: &mut Fault, now_us: u64, before: FaultTotals, totals: FaultTotals) {
    fault.ended_us = Some(now_us);
    fault.dropped_datagrams =
        totals.net.dropped_datagrams.saturating_sub(before.net.dropped_datagrams);
    fault.stopped = totals.stopped.saturating_sub(before.stopped);
}

pub fn seconds(us: u64) -> f64 {
    us as f64 / 1e6
}

/// Locks a mutex, and ignores poisoning: every change under a lock is a single statement, so a
/// panic cannot leave it incomplete.
pub fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::kind;

    #[test]
    fn a_fault_has_a_begin_an_end_and_a_recovery_in_this_order() {
        let timeline = Timeline::new(Box::new(|_| {}));
        let at = |dropped_datagrams, stopped| FaultTotals {
            net: NetTotals { dropped_datagrams, ..NetTotals::default() },
            stopped,
        };
        let first = timeline.begin(kind::CUT, "4", at(10, 1));
        let second = timeline.begin(kind::KILL_ONE, "2", at(10, 1));
        timeline.end(first, at(17, 1));
        timeline.recovered(first);
        timeline.end_all(at(30, 2));
        let faults = timeline.faults();
        let cut = &faults[first.0];
        assert!(cut.began_us <= cut.ended_us.unwrap() && cut.ended_us <= cut.recovered_us);
        assert_eq!((cut.dropped_datagrams, cut.stopped), (7, 0));
        let kill = &faults[second.0];
        assert!(kill.ended_us.is_some() && kill.recovered_us.is_none());
        assert_eq!((kill.dropped_datagrams, kill.stopped), (20, 1));
        assert!(timeline.events().len() >= 4);
    }
}
