//! Compares the model with the state for a fixed number of commands, or as many as requested.
//!
//! Random commands run against the model, and against replicas on the in-memory fake of the storage
//! and on RocksDB (`replica`). The replicas crash, lose unflushed writes, and are replaced by
//! snapshots (`play`). Every response and every read must match the model, and replicas must be
//! equal. A failing sequence is minimized.
#![allow(clippy::unwrap_used, clippy::print_stderr)]

mod play;
mod replica;

use play::{Sequence, minimise, play};
use ratoon_simulation::model::figures::Figures;

/// Commands of a normal test run.
const COMMANDS: u64 = 20_000;
/// One of this many sequences uses RocksDB.
const ON_DISK_EVERY: u64 = 10;

/// Reads a number from the environment.
fn wanted(name: &str) -> Option<u64> {
    let text = std::env::var(name).ok()?;
    Some(text.parse().unwrap_or_else(|error| panic!("{name}={text}: {error}")))
}

/// `MODEL_COMMANDS` and `MODEL_SEED` set the number of commands and the first seed.
#[test]
#[ignore = "slow: make test-all"]
fn the_state_behaves_like_the_model() {
    let commands = wanted("MODEL_COMMANDS").unwrap_or(COMMANDS);
    let first = wanted("MODEL_SEED").unwrap_or(1);
    let mut total = Figures::default();
    let mut seed = first;
    while total.of("commands") < commands {
        let sequence = Sequence { seed, on_disk: seed.is_multiple_of(ON_DISK_EVERY) };
        match play(sequence) {
            Ok(figures) => total.take(figures),
            Err(violation) => {
                let smallest = minimise(sequence, *violation);
                for (position, step) in smallest.steps.iter().enumerate() {
                    if let Some(request) = &step.request {
                        eprintln!("{:>6} at {} ms: {request:?}", position + 2, step.time);
                    }
                }
                panic!(
                    "seed {seed}: {}\n  reproduce: MODEL_SEED={seed} MODEL_COMMANDS=1 cargo test \
                     --test model -- --include-ignored",
                    smallest.what
                );
            }
        }
        seed += 1;
    }
    eprintln!("seeds {first} to {}:\n{total}", seed - 1);
    // A run in which nothing happened would pass, but prove nothing.
    for (name, least) in [
        ("Batch done", commands / 5),
        ("CreateClone done", commands / 200),
        ("DeleteRange done", commands / 200),
        ("Restore done", commands / 1_000),
        ("clones materialized", commands / 500),
        ("reads compared", commands),
        ("pages compared", commands / 4),
        ("passes of garbage collection", commands / 100),
        ("rows collected", commands / 20),
        ("restarts", commands / 500),
        ("entries applied again", commands / 50),
        ("installs", commands / 5_000),
    ] {
        let count = total.of(name);
        assert!(count >= least, "too few events: {name} {count}, expected at least {least}");
    }
}
