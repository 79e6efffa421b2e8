//! Compares what clients did and saw with the committed log: no acknowledged write is lost, no
//! rejected write was executed, none was executed twice, and the log respects the real-time order of
//! the operations.

use std::collections::BTreeSet;

use anyhow::{Context, Result, ensure};
use ratoon_history::{Effect, History, Operation, Outcome};
use ratoon_model::types::{Action, Index, WriteBatch};

use super::replay::Replay;
use crate::responses::existed;

/// Compares every response with a replay of the log.
pub fn check(history: &History, replay: &Replay) -> Result<()> {
    let done: BTreeSet<&[u8]> =
        replay.executed.values().flat_map(|(batch, _)| values(batch)).collect();
    for operation in &history.operations {
        check_answer(operation, replay, &done)
            .with_context(|| format!("in the history: {operation:?}"))?;
    }
    check_executed_once(replay)?;
    check_order(history)
}

/// An operation must not have a lower log index than an operation that completed before it began.
fn check_order(history: &History) -> Result<()> {
    // The end time and the log index of each operation, sorted by time.
    let mut ends: Vec<(u64, Index)> = Vec::new();
    for operation in &history.operations {
        if let Some((at, Outcome::Applied(index, _) | Outcome::Read(index, _))) = &operation.ended {
            ends.push((*at, *index));
        }
    }
    ends.sort_unstable();
    let mut reached = 0;
    let mut next = 0;
    for operation in &history.operations {
        while let Some((_, index)) = ends.get(next).filter(|(at, _)| *at < operation.called_us) {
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

/// A client without a session retries a write only if it was told that the write was not executed.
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
            ensure!(
                answer.as_ref().is_ok_and(|it| existed(it) == *reply),
                "the log answers {answer:?}"
            );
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
