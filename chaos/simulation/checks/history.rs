//! Compares what clients did and saw with the committed log: no acknowledged write is lost, no
//! rejected write was executed, none was executed twice, and the log respects the real-time order of
//! the operations.

use std::collections::BTreeSet;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use ratoon_core::types::{Action, Index, Reply, WriteBatch};

use super::replay::Replay;

pub type OperationId = usize;

/// The intended effect of an operation.
#[derive(Clone, Debug)]
pub enum Effect {
    Get(Vec<u8>),
    Write(WriteBatch),
}

/// The outcome of an operation for its client.
#[derive(Clone, PartialEq, Debug)]
pub enum Outcome {
    /// Executed at this index, with this answer.
    Applied(Index, Reply),
    /// Executed, but a condition was not met.
    ConditionFailed,
    /// Read at an applied index: version and value.
    Read(Index, Option<(Index, Bytes)>),
    /// A write that was certainly not executed, or a read without a result.
    NotDone,
    /// Unknown; it may still be executed.
    Unknown,
    /// An answer that does not fit the request.
    Broken(String),
}

#[derive(Clone, Debug)]
pub struct Operation {
    pub effect: Effect,
    /// Time of the call.
    pub called_us: u64,
    /// Time of the answer, and the outcome; None: there was no answer.
    pub ended: Option<(u64, Outcome)>,
}

/// All operations of a run, in the order of their calls.
#[derive(Default)]
pub struct History {
    pub operations: Vec<Operation>,
}

impl History {
    /// A client starts an operation.
    pub fn begin(&mut self, called_us: u64, effect: Effect) -> OperationId {
        self.operations.push(Operation { effect, called_us, ended: None });
        self.operations.len() - 1
    }

    /// A client receives an answer.
    pub fn end(&mut self, id: OperationId, at_us: u64, outcome: Outcome) {
        self.operations[id].ended = Some((at_us, outcome));
    }

    pub fn effect(&self, id: OperationId) -> &Effect {
        &self.operations[id].effect
    }

    /// Compares every answer with a replay of the log.
    pub fn check_against(&self, replay: &Replay) -> Result<()> {
        let done: BTreeSet<&[u8]> =
            replay.executed.values().flat_map(|(batch, _)| values(batch)).collect();
        for operation in &self.operations {
            check_answer(operation, replay, &done)
                .with_context(|| format!("in the history: {operation:?}"))?;
        }
        check_executed_once(replay)?;
        self.check_order()
    }

    /// An operation must not have a lower log index than an operation that ended before it began.
    fn check_order(&self) -> Result<()> {
        // The end time and the log index of each operation, sorted by time.
        let mut ends: Vec<(u64, Index)> = Vec::new();
        for operation in &self.operations {
            if let Some((at, Outcome::Applied(index, _) | Outcome::Read(index, _))) =
                &operation.ended
            {
                ends.push((*at, *index));
            }
        }
        ends.sort_unstable();
        let mut reached = 0;
        let mut next = 0;
        for operation in &self.operations {
            while let Some((_, index)) = ends.get(next).filter(|(at, _)| *at < operation.called_us)
            {
                reached = reached.max(*index);
                next += 1;
            }
            let fits = match &operation.ended {
                Some((_, Outcome::Applied(index, _))) => *index > reached,
                Some((_, Outcome::Read(index, _))) => *index >= reached,
                _ => true,
            };
            ensure!(fits, "index {reached} was reached before this operation began: {operation:?}");
        }
        Ok(())
    }
}

/// A client without a session sends a write again only if it was told that the write was not executed.
fn check_executed_once(replay: &Replay) -> Result<()> {
    let mut written = BTreeSet::new();
    for (index, (batch, _)) in replay.executed.iter().filter(|(_, (_, reply))| reply.is_ok()) {
        let is_new = values(batch).all(|value| written.insert(value));
        ensure!(is_new, "in the history: entry {index} executes a write again: {batch:?}");
    }
    Ok(())
}

fn check_answer(operation: &Operation, replay: &Replay, done: &BTreeSet<&[u8]>) -> Result<()> {
    match (&operation.effect, &operation.ended) {
        (Effect::Write(batch), Some((_, Outcome::Applied(index, reply)))) => {
            let (executed, answer) =
                replay.executed.get(index).context("an acknowledged write is lost")?;
            ensure!(executed == batch, "another write is at its index: {executed:?}");
            ensure!(answer.as_ref() == Ok(reply), "the log answers {answer:?}");
        }
        (Effect::Write(batch), Some((_, Outcome::NotDone))) => {
            let was_done = values(batch).any(|value| done.contains(value));
            ensure!(!was_done, "it was executed, although the cluster reported that it was not");
        }
        (Effect::Get(key), Some((_, Outcome::Read(index, seen)))) => {
            let expected = replay.value_at(key, *index);
            ensure!(expected == *seen, "the log has {expected:?} at index {index}");
        }
        _ => {}
    }
    Ok(())
}

/// Values that identify a batch: each is written only once in a run.
fn values(batch: &WriteBatch) -> impl Iterator<Item = &[u8]> {
    batch.writes.iter().filter_map(|write| match &write.action {
        Action::Put { value, .. } => Some(&value[..]),
        _ => None,
    })
}
