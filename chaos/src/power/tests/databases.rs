//! Tests the Raft log and the state database of a node on this file system. Data that they
//! acknowledged as durable survives kills and power losses. The power losses must destroy some
//! other data, because otherwise the test would prove nothing.

use std::path::Path;

use bytes::Bytes;
use ratoon_history::random::Random;
use ratoon_model::kv::{Batch, Family};
use ratoon_model::log::{HardState, LogEntry, LogStart, LogStore, LogWrite};
use ratoon_model::storage::{LogStorage, StateStorage};
use ratoon_model::types::Term;
use ratoon_storage::{Options, RaftLog, Shared, StateDb};
use slog::{Discard, Logger, o};

use super::{child, mount, pattern, sync};

/// Number of kills and power losses.
const LOSSES: u64 = 24;

#[test]
#[ignore = "slow: make test-all"]
fn durable_writes_of_the_databases_survive_kills_and_power_losses() {
    if let Some(directory) = child::directory() {
        return write_until_killed(&directory);
    }
    let mounted = mount();
    let mut kept = Durable::default();
    let mut blocks_lost = 0;
    let mut unsynced_survivors = 0;
    for seed in 0..LOSSES {
        let test = "power::tests::databases::\
                    durable_writes_of_the_databases_survive_kills_and_power_losses";
        let reported =
            child::kill_after(test, &mounted.mount_point, 10 + Random::new(seed).below(150));
        kept.log = kept.log.max(reported.get("log").copied().unwrap_or(0));
        kept.state = kept.state.max(reported.get("state").copied().unwrap_or(0));
        blocks_lost += mounted.power.lose_power(seed).unwrap().blocks_lost;
        let found = open_and_check(&mounted.mount_point);
        assert!(found.log >= kept.log, "seed {seed}: {found:?} after {kept:?}");
        assert!(found.state >= kept.state, "seed {seed}: {found:?} after {kept:?}");
        unsynced_survivors += found.log - kept.log;
        // Closing the database has flushed it.
        kept.state = found.state;
    }
    println!(
        "{kept:?}; {unsynced_survivors} unsynced entries survived; {blocks_lost} blocks were lost"
    );
    assert!(kept.log > 10 * LOSSES && kept.state > 0, "{kept:?}");
    assert!(blocks_lost > 0, "the power losses destroyed nothing");
}

/// The last durable indices.
#[derive(Clone, Copy, Default, Debug)]
struct Durable {
    log: u64,
    state: u64,
}

/// The test in its child process.
fn write_until_killed(directory: &Path) {
    let (log, state) = open(directory);
    // Like a node: entries that the state does not have are replayed from the log.
    for index in state_last(&state) + 1..=log.last_index() {
        write_state(&state, index);
    }
    let mut checkpoints = 0;
    for index in log.last_index() + 1.. {
        let hard_state = HardState { term: Term(1), vote: 1, commit: index - 1 };
        log.write(&[LogWrite { entries: vec![entry(index)], hard_state: Some(hard_state) }])
            .unwrap();
        println!("log {index}");
        write_state(&state, index);
        if index % 16 == 0 {
            state.flush().unwrap();
            println!("state {index}");
        }
        if index % 40 == 0 {
            checkpoints += 1;
            let name = format!("checkpoint-{}-{checkpoints}", std::process::id());
            state.checkpoint(&directory.join(name)).unwrap();
            println!("state {index}");
        }
        if index % 100 == 0 {
            log.compact_to(index - 50).unwrap();
        }
    }
}

fn options() -> Options {
    Options { memtable_bytes: 1 << 20, log_segment_bytes: 64 << 10, ..Options::small() }
}

fn open(directory: &Path) -> (RaftLog, StateDb) {
    let options = options();
    let shared = Shared::new(&options, Logger::root(Discard, o!()));
    let log_path = directory.join("raft");
    let state_path = directory.join("state");
    if !state_path.exists() || !log_path.exists() {
        let start = LogStart { index: 0, term: Term(0) };
        if state_path.exists() {
            std::fs::remove_dir_all(&state_path).unwrap();
        }
        StateDb::create(&state_path, &shared, &options).unwrap().close().unwrap();
        sync(directory);
        RaftLog::create(&log_path, &shared, &options, start, HardState::default()).unwrap();
    }
    let (log, _) = RaftLog::open(&log_path, &shared, &options).unwrap();
    (log, StateDb::open(&state_path, &shared, &options).unwrap())
}

/// Opens both databases, checks their content, and returns the last indices.
fn open_and_check(directory: &Path) -> Durable {
    let (log, state) = open(directory);
    let first = log.start().index + 1;
    let last = log.last_index();
    let entries = log.entries(first, last + 1, u64::MAX).unwrap();
    assert_eq!(entries, (first..=last).map(entry).collect::<Vec<_>>());
    let state_last = state_last(&state);
    state.close().unwrap();
    Durable { log: last, state: state_last }
}

fn write_state(state: &StateDb, index: u64) {
    let mut batch = Batch::default();
    batch.put(Family::Records, key(index), pattern(index, 3_000));
    state.write(&batch).unwrap();
}

/// The index of the last record. Checks this record and all earlier ones.
fn state_last(state: &StateDb) -> u64 {
    let view = state.view();
    let get = |index| view.get(Family::Records, &key(index)).unwrap();
    let end = (1..).find(|index| get(*index).is_none()).unwrap();
    assert!((1..end).all(|index| get(index).unwrap() == pattern(index, 3_000)));
    end - 1
}

fn entry(index: u64) -> LogEntry {
    LogEntry { index, term: Term(1), bytes: Bytes::from(pattern(index, 2_000)) }
}

fn key(index: u64) -> Vec<u8> {
    index.to_be_bytes().to_vec()
}
