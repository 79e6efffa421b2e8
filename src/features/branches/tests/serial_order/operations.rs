//! The table of large writes: the commands of each, and its effect if it ran alone.

use std::collections::BTreeSet;
use std::fmt;

use bytes::Bytes;
use ratoon_model::proto::{loaded_to, v1};
use ratoon_testkit::charges::upload;
use ratoon_testkit::*;

use super::Case;
use super::model::{FILE_SIZES, Item, KEYS, Key, Values, chunk, content, values_of};

const HISTORY_MS: u64 = 60_000;
const REMOVED_MAX: u64 = 1;
/// The keys of the operations that do not concern all.
const SOME_KEYS: &[Key] = &["b", "c", "d"];

pub const OPERATIONS: &[Operation] = &[
    MERGE,
    Operation {
        name: "merge --ours",
        commands: |_, setup| merge(setup, "default/d", OnConflict::Ours.into()),
        effect: |setup, ours| three_way(setup, ours, OnConflict::Ours),
        ..MERGE
    },
    Operation {
        name: "merge --theirs",
        commands: |_, setup| merge(setup, "default/d", OnConflict::Theirs.into()),
        effect: |setup, ours| three_way(setup, ours, OnConflict::Theirs),
        ..MERGE
    },
    Operation {
        name: "update --theirs",
        target_is_clone: true,
        commands: |_, setup| {
            merge(setup, "default/c", MergeOptions { update: true, ..OnConflict::Theirs.into() })
        },
        effect: |setup, ours| three_way(setup, ours, OnConflict::Theirs),
        ..MERGE
    },
    RESET,
    Operation { name: "reset of a clone to an inherited version", target_is_clone: true, ..RESET },
    Operation {
        name: "reset of a range",
        commands: |_, setup| reset(setup, "b", "e"),
        effect: |setup, ours| Ok(replaced(ours, SOME_KEYS, &setup.base)),
        ..RESET
    },
    LOAD,
    Operation { name: "load into a clone", target_is_clone: true, ..LOAD },
    Operation {
        name: "replacing load",
        commands: |replica, setup| replacing_load(replica, setup),
        effect: |setup, ours| {
            let removed = ours.keys().filter(|key| !setup.theirs.contains_key(*key)).count();
            if removed as u64 > REMOVED_MAX {
                return Err(Code::TooManyRemoved);
            }
            Ok(setup.theirs.clone())
        },
        exclusive_keys: KEYS,
        ..LOAD
    },
    Operation {
        name: "revert",
        commands: |replica, setup| revert(replica, setup, OnConflict::Refuse),
        ..MERGE
    },
    Operation {
        name: "revert --theirs",
        commands: |replica, setup| revert(replica, setup, OnConflict::Theirs),
        effect: |setup, ours| three_way(setup, ours, OnConflict::Theirs),
        ..MERGE
    },
];

const MERGE: Operation = Operation {
    name: "merge",
    target_is_clone: false,
    commands: |_, setup| merge(setup, "default/d", OnConflict::Refuse.into()),
    effect: |setup, ours| three_way(setup, ours, OnConflict::Refuse),
    exclusive_keys: &[],
};

const RESET: Operation = Operation {
    name: "reset",
    target_is_clone: false,
    commands: |_, setup| reset(setup, "", ""),
    effect: |setup, _| Ok(setup.base.clone()),
    exclusive_keys: &[],
};

const LOAD: Operation = Operation {
    name: "load",
    target_is_clone: false,
    commands: |replica, setup| load(replica, setup, v1::BeginLoadRequest::default(), SOME_KEYS),
    effect: |setup, ours| Ok(replaced(ours, SOME_KEYS, &setup.theirs)),
    exclusive_keys: SOME_KEYS,
};

/// A large write to the collection `c`.
#[derive(Clone, Copy)]
pub struct Operation {
    name: &'static str,
    /// Whether `c` is the clone of `d`, instead of its source.
    target_is_clone: bool,
    /// What its client sends, beginning with the next entry. It may prepare the replica first.
    pub commands: fn(&mut Replica, &Setup) -> Vec<Command>,
    /// What it makes of these values of `c`.
    pub effect: fn(&Setup, &Values) -> Result<Values, Code>,
    /// It may fail with a conflict if another client writes one of these.
    pub exclusive_keys: &'static [Key],
}

/// `c` and `d` had `base` at `base_index`. Both have changed since, and `d` now has `theirs`.
pub struct Setup {
    base: Values,
    base_index: Index,
    theirs: Values,
    /// The keys of `c` whose last write was an increment.
    pub incremented: BTreeSet<Key>,
    /// 0: as many as fit an entry.
    step_rows: u32,
}

impl fmt::Debug for Operation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name)
    }
}

impl Setup {
    pub(super) fn create(
        replica: &mut Replica,
        operation: &Operation,
        case: &Case,
        step_rows: u32,
    ) -> Setup {
        for size in FILE_SIZES {
            upload(replica, "default", &chunk(size)).unwrap();
        }
        let [source, clone] = if operation.target_is_clone { ["d", "c"] } else { ["c", "d"] };
        replica.run(create_with_history(source, HISTORY_MS)).unwrap();
        let base_index = fill(replica, source, &case.base);
        replica.run(clone_now(source, clone)).unwrap();
        if case.ours != case.base {
            fill(replica, "c", &case.ours);
        }
        fill(replica, "d", &case.theirs);
        Setup {
            base: case.base.clone(),
            base_index,
            theirs: case.theirs.clone(),
            incremented: BTreeSet::new(),
            step_rows,
        }
    }
}

fn action(values: &Values, key: Key) -> Action {
    values.get(key).copied().map_or(Action::Delete, Item::put)
}

/// Gives a collection exactly these values, and returns their version.
fn fill(replica: &mut Replica, name: &str, values: &Values) -> Index {
    let writes = KEYS.iter().map(|key| Write {
        collection: collection(name),
        ..write(key, Condition::Always, action(values, key))
    });
    replica.write(writes.collect()).unwrap();
    replica.state.applied()
}

fn merge(setup: &Setup, clone: &str, options: MergeOptions) -> Vec<Command> {
    vec![Command::merge_with(&clone.parse().unwrap(), &options, setup.step_rows)]
}

fn reset(setup: &Setup, start: Key, end: Key) -> Vec<Command> {
    let request = v1::RestoreRequest {
        scope: "default/c".into(),
        revision: (&Revision::Index(setup.base_index)).into(),
        start: start.into(),
        end: end.into(),
        step_rows: setup.step_rows,
        ..Default::default()
    };
    vec![request.into()]
}

/// Reverts a reset from `theirs` to `base`, so it has the sides of a merge.
fn revert(replica: &mut Replica, setup: &Setup, on_conflict: OnConflict) -> Vec<Command> {
    let ours = values_of(&content(replica, "c", Revision::Now));
    fill(replica, "c", &setup.theirs);
    replica.run(Command::restore(&collection("c"), Revision::Index(setup.base_index), 0)).unwrap();
    let request = v1::RevertRequest {
        scope: "default/c".into(),
        index: replica.state.applied(),
        rules: Some(MergeOptions::from(on_conflict).rules),
        step_rows: setup.step_rows,
        ..Default::default()
    };
    fill(replica, "c", &ours);
    vec![request.into()]
}

fn replacing_load(replica: &Replica, setup: &Setup) -> Vec<Command> {
    let removed_max = Some(v1::replacement::RemovedMax::Records(REMOVED_MAX));
    let replace = Some(v1::Replacement { removed_max, ..Default::default() });
    let keys: Vec<Key> = setup.theirs.keys().copied().collect();
    load(replica, setup, v1::BeginLoadRequest { replace, ..Default::default() }, &keys)
}

/// Loads what `theirs` has for these keys.
fn load(
    replica: &Replica,
    setup: &Setup,
    options: v1::BeginLoadRequest,
    keys: &[Key],
) -> Vec<Command> {
    let began_index = replica.state.applied() + 1;
    let begin = v1::BeginLoadRequest {
        collection: Some((&collection("c")).into()),
        step_rows: setup.step_rows,
        idle_ms: HISTORY_MS,
        ..options
    };
    let mut commands = vec![begin.into()];
    let run_length = if setup.step_rows == 0 { KEYS.len() } else { setup.step_rows as usize };
    for run in keys.chunks(run_length) {
        let writes = run.iter().map(|key| (Bytes::from(*key), action(&setup.theirs, key)));
        let run = loaded_to(writes.collect()).unwrap();
        commands.push(v1::LoadRequest { namespace: "default".into(), began_index, ..run }.into());
    }
    let end = v1::EndLoadRequest {
        namespace: "default".into(),
        began_index,
        records: keys.len() as u64,
        ..Default::default()
    };
    commands.push(end.into());
    commands
}

fn three_way(
    Setup { base, theirs, incremented, .. }: &Setup,
    ours: &Values,
    on_conflict: OnConflict,
) -> Result<Values, Code> {
    let mut taken = Vec::new();
    for key in KEYS.iter().filter(|key| theirs.get(*key) != base.get(*key)) {
        let is_same_change = ours.get(key) == theirs.get(key) && !incremented.contains(key);
        let is_conflict = ours.get(key) != base.get(key) && !is_same_change;
        match on_conflict {
            OnConflict::Refuse if is_conflict => return Err(Code::MergeConflict),
            OnConflict::Ours if is_conflict => {}
            _ => taken.push(*key),
        }
    }
    Ok(replaced(ours, &taken, theirs))
}

/// `ours`, but these keys are as in `other`.
fn replaced(ours: &Values, keys: &[Key], other: &Values) -> Values {
    let kept = ours.iter().filter(|(key, _)| !keys.contains(key));
    let taken = other.iter().filter(|(key, _)| keys.contains(key));
    kept.chain(taken).map(|(key, item)| (*key, *item)).collect()
}
