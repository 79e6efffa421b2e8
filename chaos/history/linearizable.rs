//! Per-key linearizability checker. Using only what clients observed, it searches for an order of
//! all operations that is consistent with the times of calls and responses and explains every
//! response.
//!
//! The search follows the history and keeps the set of all possible states. An operation takes
//! effect between its call and its response. An operation without a response may take effect at any
//! time after its call, or never. The check does not use the Raft log. It relies only on the fact
//! that a version identifies a value.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Result, ensure};
use ratoon_model::types::{Action, Condition, Write};

use crate::{Effect, History, Operation, Outcome};

/// A history with more possible states than this is undecided.
const POSSIBILITIES_MAX: usize = 20_000;

/// The number of a value; 0: the key has no value.
type Value = u64;

/// The effect of one operation on one key.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Step {
    /// Read this value.
    Read(Value),
    /// Stored the value `after` (0: deleted the key). `existed`: the key had a value before, if the
    /// response says.
    Wrote { after: Value, expects: Expects, existed: Option<bool> },
    /// Had no effect, because its precondition was not met.
    Refused { expects: Expects },
    /// May have stored a value.
    Perhaps { after: Value, expects: Expects },
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Expects {
    Anything,
    Exactly(Value),
}

impl Expects {
    fn holds(self, value: Value) -> bool {
        self == Expects::Anything || self == Expects::Exactly(value)
    }
}

impl Step {
    /// The value after this step takes effect on `value`; None: the step is impossible.
    fn take(self, value: Value) -> Option<Value> {
        match self {
            Step::Read(seen) => (seen == value).then_some(value),
            Step::Wrote { after, expects, existed } => {
                let fits_answer = existed.is_none_or(|existed| existed == (value != 0));
                (expects.holds(value) && fits_answer).then_some(after)
            }
            Step::Refused { expects } => (!expects.holds(value)).then_some(value),
            Step::Perhaps { after, expects } => {
                (expects.holds(value) && after != value).then_some(after)
            }
        }
    }
}

/// A possible state: the value, and the open operations that have taken effect.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct Possibility {
    value: Value,
    /// Operations that will get a response.
    known: OperationSet,
    /// Operations without a response.
    unknown: OperationSet,
}

/// Indexes of operations in the history. The vector is sorted, because these small sets are often
/// compared and copied.
#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct OperationSet(Vec<u32>);

impl OperationSet {
    fn contains(&self, position: usize) -> bool {
        self.0.binary_search(&(position as u32)).is_ok()
    }

    fn insert(&mut self, position: usize) {
        if let Err(at) = self.0.binary_search(&(position as u32)) {
            self.0.insert(at, position as u32);
        }
    }

    fn remove(&mut self, position: usize) {
        self.0.retain(|known| *known != position as u32);
    }

    fn is_subset(&self, other: &OperationSet) -> bool {
        self.0.iter().all(|position| other.0.binary_search(position).is_ok())
    }
}

/// Checks every key. Returns the number of undecided histories.
pub fn check(history: &History) -> Result<u64> {
    let numbers = Numbers::of(history);
    let mut undecided = 0;
    // The call of each step, its response if there was one, and its effect.
    type Steps = Vec<(u64, Option<u64>, Step)>;
    let mut keys: BTreeMap<Vec<u8>, Steps> = BTreeMap::new();
    for operation in &history.operations {
        for (key, step) in numbers.steps(operation) {
            let ended = match step {
                Step::Perhaps { .. } => None,
                _ => operation.ended.as_ref().map(|(at, _)| *at),
            };
            keys.entry(key).or_default().push((operation.called_us, ended, step));
        }
    }
    for (key, steps) in keys {
        match explain(&steps) {
            Some(true) => {}
            Some(false) => {
                let key = String::from_utf8_lossy(&key).into_owned();
                ensure!(false, "the history of {key} is not linearizable: {steps:?}");
            }
            None => undecided += 1,
        }
    }
    Ok(undecided)
}

/// Whether some order explains all steps; None: too many possibilities.
fn explain(steps: &[(u64, Option<u64>, Step)]) -> Option<bool> {
    let mut moments: Vec<(u64, bool, usize)> = Vec::new();
    for (at, (called, ended, _)) in steps.iter().enumerate() {
        moments.push((*called, false, at));
        moments.extend(ended.map(|ended| (ended, true, at)));
    }
    // At equal times, calls come before responses. This permits more orders, never fewer.
    moments.sort_unstable();
    let start =
        Possibility { value: 0, known: OperationSet::default(), unknown: OperationSet::default() };
    let mut possible = BTreeSet::from([start]);
    let mut open: BTreeSet<usize> = BTreeSet::new();
    for (_, is_end, at) in moments {
        if !is_end {
            open.insert(at);
            continue;
        }
        possible = after_answer(steps, &open, possible, at)?;
        open.remove(&at);
        if possible.is_empty() {
            return Some(false);
        }
    }
    Some(true)
}

/// Returns all states that are possible at the response to operation `at`, which has taken effect
/// by then.
fn after_answer(
    steps: &[(u64, Option<u64>, Step)],
    open: &BTreeSet<usize>,
    possible: BTreeSet<Possibility>,
    at: usize,
) -> Option<BTreeSet<Possibility>> {
    let mut visited = possible.clone();
    let mut pending: Vec<Possibility> = possible.into_iter().collect();
    let mut found = BTreeSet::new();
    while let Some(now) = pending.pop() {
        if now.known.contains(at) {
            let mut now = now;
            now.known.remove(at);
            found.insert(now);
            continue;
        }
        for &next in open {
            if now.known.contains(next) || now.unknown.contains(next) {
                continue;
            }
            let Some(value) = steps[next].2.take(now.value) else { continue };
            let mut then = now.clone();
            then.value = value;
            match steps[next].1 {
                Some(_) => then.known.insert(next),
                None => then.unknown.insert(next),
            };
            if visited.insert(then.clone()) {
                pending.push(then);
            }
        }
        if visited.len() > POSSIBILITIES_MAX {
            return None;
        }
    }
    Some(without_dominated(found))
}

/// Removes redundant states. A state is redundant if another state has the same value, the same
/// `known` operations, and a subset of its `unknown` operations.
fn without_dominated(found: BTreeSet<Possibility>) -> BTreeSet<Possibility> {
    let mut kept: BTreeMap<(Value, OperationSet), Vec<OperationSet>> = BTreeMap::new();
    let mut sorted: Vec<Possibility> = found.into_iter().collect();
    sorted.sort_by_key(|possibility| possibility.unknown.0.len());
    for Possibility { value, known, unknown } in sorted {
        let list = kept.entry((value, known)).or_default();
        if !list.iter().any(|smaller| smaller.is_subset(&unknown)) {
            list.push(unknown);
        }
    }
    let unfold = |((value, known), list): ((Value, OperationSet), Vec<OperationSet>)| {
        list.into_iter().map(move |unknown| Possibility { value, known: known.clone(), unknown })
    };
    kept.into_iter().flat_map(unfold).collect()
}

/// Maps each written value to its number, and each version that a client learned to the number of
/// its value.
struct Numbers {
    values: BTreeMap<Vec<u8>, Value>,
    versions: BTreeMap<(Vec<u8>, u64), Value>,
}

impl Numbers {
    fn of(history: &History) -> Self {
        let mut numbers = Numbers { values: BTreeMap::new(), versions: BTreeMap::new() };
        for operation in &history.operations {
            let Effect::Write(batch) = &operation.effect else { continue };
            for write in &batch.writes {
                let Action::Put { value, .. } = &write.action else { continue };
                let number = numbers.values.len() as u64 + 1;
                let number = *numbers.values.entry(value.to_vec()).or_insert(number);
                if let Some((_, Outcome::Applied(index, _))) = &operation.ended {
                    numbers.versions.insert((write.key.to_vec(), *index), number);
                }
            }
        }
        for operation in &history.operations {
            if let (Effect::Get(key), Some((_, Outcome::Read(_, Some((version, value)))))) =
                (&operation.effect, &operation.ended)
            {
                let number = numbers.number(value);
                numbers.versions.insert((key.clone(), *version), number);
            }
        }
        numbers
    }

    /// Returns the number of a value. A value that no client wrote gets a number that no step
    /// produces.
    fn number(&self, value: &[u8]) -> Value {
        self.values.get(value).copied().unwrap_or(u64::MAX)
    }

    /// The effect of an operation on each of its keys.
    fn steps(&self, operation: &Operation) -> Vec<(Vec<u8>, Step)> {
        let outcome = operation.ended.as_ref().map(|(_, outcome)| outcome);
        match (&operation.effect, outcome) {
            (Effect::Get(key), Some(Outcome::Read(_, seen))) => {
                let seen = seen.as_ref().map_or(0, |(_, value)| self.number(value));
                vec![(key.clone(), Step::Read(seen))]
            }
            (Effect::Get(_), _) | (_, Some(Outcome::NotDone)) => Vec::new(),
            // The response does not say which key's precondition was not met.
            (Effect::Write(batch), Some(Outcome::ConditionFailed)) if batch.writes.len() > 1 => {
                Vec::new()
            }
            (Effect::Write(batch), _) => {
                let write = |(position, write): (usize, &Write)| {
                    let after = match &write.action {
                        Action::Put { value, .. } => self.number(value),
                        _ => 0,
                    };
                    let expects = self.expects(&write.key, write.condition);
                    let step = match outcome {
                        Some(Outcome::Applied(_, existed)) => {
                            Step::Wrote { after, expects, existed: existed.get(position).copied() }
                        }
                        Some(Outcome::ConditionFailed) => Step::Refused { expects },
                        _ => Step::Perhaps { after, expects },
                    };
                    (write.key.to_vec(), step)
                };
                batch.writes.iter().enumerate().map(write).collect()
            }
        }
    }

    fn expects(&self, key: &[u8], condition: Condition) -> Expects {
        match condition {
            Condition::Always => Expects::Anything,
            Condition::Absent => Expects::Exactly(0),
            Condition::Present => unreachable!("the checked clients do not send it"),
            Condition::Version(version) => {
                let known = self.versions.get(&(key.to_vec(), version));
                Expects::Exactly(known.copied().unwrap_or(u64::MAX))
            }
        }
    }
}
