//! What is known about the request that the running task serves. Outside of a request, notes do nothing.

use std::borrow::Cow;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use ratoon_model::types::{Code, Name};

tokio::task_local! {
    pub(super) static CURRENT: Arc<Mutex<Trace>>;
}

/// What a request waits for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Stage {
    /// Waiting for the Raft thread, and for the log write that precedes its own.
    Queue,
    /// Waiting for the fsync of this node's Raft log.
    Sync,
    /// Waiting for a quorum, after the fsync.
    Replication,
    Apply,
    /// Waiting for the leader, to which the request was forwarded.
    Forward,
    /// A linearizable read is waiting for the leader's confirmation, and for this node to apply the
    /// entries up to there.
    ReadIndex,
}

impl Stage {
    pub const ALL: [Stage; 6] = [
        Stage::Queue,
        Stage::Sync,
        Stage::Replication,
        Stage::Apply,
        Stage::Forward,
        Stage::ReadIndex,
    ];

    pub fn name(self) -> &'static str {
        match self {
            Stage::Queue => "queue",
            Stage::Sync => "sync",
            Stage::Replication => "replication",
            Stage::Apply => "apply",
            Stage::Forward => "forward",
            Stage::ReadIndex => "read_index",
        }
    }
}

/// Whether the duration of a request says something about the node.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Pace {
    Prompt,
    /// The duration depends on the request's size, on its client, or on nodes that may be down.
    #[default]
    Open,
}

#[derive(Default)]
pub(super) struct Trace {
    /// The method; `None` if the request has named no existing method.
    pub method: Option<Cow<'static, str>>,
    pub pace: Pace,
    pub client: Option<Name>,
    pub failure: Option<Code>,
    /// The time spent in each stage, in the order of `Stage::ALL`.
    pub waited: [Duration; Stage::ALL.len()],
    /// The number of its commands and reads that wait for the Raft core, and when the last one was answered.
    pub raft_waits: usize,
    pub raft_answered_at: Option<Instant>,
}

fn note(change: impl FnOnce(&mut Trace)) {
    let _outside_of_a_request = CURRENT.try_with(|trace| change(&mut trace.lock()));
}

/// Records the request's method. The name becomes a metric label, so a client must not be able to
/// invent it.
pub fn note_method(name: impl Into<Cow<'static, str>>, pace: Pace) {
    note(|trace| {
        trace.method = Some(name.into());
        trace.pace = pace;
    });
}

/// Records the request's client. Call it only for an authenticated client.
pub fn note_client(name: &Name) {
    note(|trace| trace.client = Some(name.clone()));
}

/// Records the request's failure. `None` clears it, if the request has succeeded after all.
pub fn note_failure(code: Option<Code>) {
    note(|trace| trace.failure = code);
}

/// The failure that was last noted.
pub fn failure() -> Option<Code> {
    CURRENT.try_with(|trace| trace.lock().failure).ok().flatten()
}

/// Marks the time in which the request waits for the Raft core, until it is dropped.
pub(crate) struct WaitingForRaft(());

pub(crate) fn note_waiting_for_raft() -> WaitingForRaft {
    note(|trace| trace.raft_waits += 1);
    WaitingForRaft(())
}

impl Drop for WaitingForRaft {
    fn drop(&mut self) {
        note(|trace| {
            trace.raft_waits = trace.raft_waits.saturating_sub(1);
            trace.raft_answered_at = Some(Instant::now());
        });
    }
}

/// The last time at which the request was waiting for the Raft core; now, if it still is.
pub fn last_wait_for_raft() -> Option<Instant> {
    let last = |trace: &Arc<Mutex<Trace>>| {
        let trace = trace.lock();
        if trace.raft_waits > 0 { Some(Instant::now()) } else { trace.raft_answered_at }
    };
    CURRENT.try_with(last).ok().flatten()
}

pub(super) fn note_waits(waits: &[(Stage, Duration)]) {
    note(|trace| waits.iter().for_each(|(stage, waited)| trace.waited[*stage as usize] += *waited));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waits_add_up_within_a_request_and_vanish_outside() {
        let wait = || note_waits(&[(Stage::Apply, Duration::from_millis(2))]);
        let trace = Arc::<Mutex<Trace>>::default();
        wait();
        CURRENT.sync_scope(trace.clone(), || [wait(), wait()]);
        let waits =
            Stage::ALL.into_iter().zip(trace.lock().waited).filter(|(_, waited)| !waited.is_zero());
        assert_eq!(waits.collect::<Vec<_>>(), [(Stage::Apply, Duration::from_millis(4))]);
    }
}
