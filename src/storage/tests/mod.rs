//! Tests that run the same steps on RocksDB and on its in-memory fakes, and tests of disk faults.

#![allow(clippy::unwrap_used)]

mod fuzz;
mod garbage;
mod install;
mod log;
mod reads;
mod segments;
mod state;
mod values;

use std::fs;
use std::path::Path;

use ratoon_model::log::{HardState, LogEntry, LogWrite};
use ratoon_model::types::Term;
use rocksdb::DB;
use slog::{Discard, Logger, o};

use super::{Options, Shared};

pub fn options() -> Options {
    Options::small()
}

pub fn shared() -> Shared {
    Shared::new(&options(), Logger::root(Discard, o!()))
}

/// Copies the files of an open database to `to`, in the state in which SIGKILL would leave them.
pub fn kill(database: &DB, from: &Path, to: &Path) {
    // No background job may create or delete a file during the copy.
    database.cancel_all_background_work(true);
    copy_directory(from, to);
}

pub fn copy_directory(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        if entry.file_type().unwrap().is_dir() {
            copy_directory(&entry.path(), &to.join(entry.file_name()));
        } else {
            fs::copy(entry.path(), to.join(entry.file_name())).unwrap();
        }
    }
}

/// Entries `from ..= to` of one term, each `bytes` long.
pub fn entries(from: u64, to: u64, term: u64, bytes: usize) -> LogWrite {
    let entries = (from..=to)
        .map(|index| LogEntry {
            index,
            term: Term(term),
            bytes: filler(index ^ term, bytes).into(),
        })
        .collect();
    LogWrite { entries, hard_state: None }
}

/// Pseudorandom bytes without repetition, so that no other data resembles them.
pub fn filler(seed: u64, bytes: usize) -> Vec<u8> {
    let mut word = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1;
    (0..bytes)
        .map(|_| {
            word ^= word << 13;
            word ^= word >> 7;
            word ^= word << 17;
            (word >> 32) as u8
        })
        .collect()
}

pub fn hard_state(term: u64, vote: u64, commit: u64) -> HardState {
    HardState { term: Term(term), vote, commit }
}
