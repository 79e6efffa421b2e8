//! `Transfers` and the Raft adapters in a seeded simulation.
//!
//! A cluster runs on one thread with a paused clock, real files and a simulated network. The
//! [`scenario`] injects the faults and checks the bounds, and the [`model`] checks every state.
//! Only the code that an application would write around its Raft library differs by adapter.
//!
//! `SEED` is the first seed, and `SEEDS` is how many to run.

#![allow(clippy::unwrap_used, clippy::print_stdout)]

mod model;
mod network;
mod node;
mod openraft;
mod raft_rs;
mod scenario;
mod world;

use std::cell::Cell;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::{Arc, Once};
use std::{env, panic};

use ratoon_snapshot_io::runtime::run_blocking_work_inline;

use crate::node::Adapter;
use crate::world::{Event, World};

const SEEDS_DEFAULT: u64 = 30;

/// A run of this many seeds without the event has tested too little.
const EXPECTED_EVENTS: [(u64, &str); 9] = [
    (SEEDS_DEFAULT, "installed a snapshot"),
    (SEEDS_DEFAULT, "installed a delta"),
    (SEEDS_DEFAULT, "crashed during a pull"),
    (SEEDS_DEFAULT, "lost the connection of a pull"),
    (SEEDS_DEFAULT, "was elected during a pull"),
    (SEEDS_DEFAULT, "had a file corrupted"),
    (SEEDS_DEFAULT, "failed to save"),
    (SEEDS_DEFAULT, "failed to prepare"),
    // Most states arrive in one piece, so an interrupted pull has nothing to keep.
    (500, "resumed a pull"),
];

#[test]
fn raft_rs() {
    run_seeds::<raft_rs::RaftRs>();
}

#[test]
fn openraft_0_9() {
    run_seeds::<openraft::v0_9::Openraft>();
}

#[test]
fn openraft_0_10() {
    run_seeds::<openraft::v0_10::Openraft>();
}

#[test]
fn a_follower_whose_log_overtakes_an_offer_catches_up() {
    run::<openraft::v0_10::Openraft>(914);
}

/// Exact replay is not guaranteed: tokio wakes the receivers of a `watch` channel, and polls the
/// branches of a `select!` in openraft 0.9, in an order for which it takes no seed.
#[test]
fn seeds_replay() {
    for seed in seeds(1) {
        assert_replays::<raft_rs::RaftRs>(seed);
        assert_replays::<openraft::v0_9::Openraft>(seed);
        assert_replays::<openraft::v0_10::Openraft>(seed);
    }
}

fn assert_replays<A: Adapter>(seed: u64) {
    assert_eq!(run::<A>(seed), run::<A>(seed), "seed {seed} of {} does not replay", A::NAME);
}

fn run_seeds<A: Adapter>() {
    let seeds = seeds(SEEDS_DEFAULT);
    let mut counts = BTreeMap::<String, u64>::new();
    for event in seeds.clone().flat_map(run::<A>) {
        *counts.entry(event.what).or_default() += 1;
    }

    println!("{}: the seeds {seeds:?} have passed: {counts:#?}", A::NAME);
    for (seeds_min, expected) in EXPECTED_EVENTS {
        if seeds.end - seeds.start >= seeds_min {
            assert!(counts.contains_key(expected), "no node has {expected}");
        }
    }
}

fn seeds(count_default: u64) -> Range<u64> {
    let number = |name| env::var(name).ok().map(|value| value.parse().unwrap());
    let first = number("SEED").unwrap_or(0);
    first..first + number("SEEDS").unwrap_or(count_default)
}

/// Runs one seed, and returns what has happened.
fn run<A: Adapter>(seed: u64) -> Vec<Event> {
    let root = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).unwrap();
    let mut builder = tokio::runtime::Builder::new_current_thread();
    let runtime = builder.enable_time().start_paused(true).build().unwrap();
    run_blocking_work_inline();

    let panics_before = panics();
    let world = runtime.block_on(async {
        let world = Arc::new(World::<A>::new(seed, root.path()));
        let _ended = tokio::spawn(scenario::run(world.clone())).await;
        world
    });
    let events = world.finish();

    if panics() > panics_before {
        println!("{:?}", world.settings);
        events.iter().for_each(|event| println!("{event}"));
        let test = A::NAME;
        panic!(
            "seed {seed} has failed. To replay it, run the test {test} with SEED={seed} SEEDS=1"
        );
    }
    events
}

/// Counts the panics on this thread. tokio catches those of tasks, so they would go unnoticed.
fn panics() -> u64 {
    static HOOK: Once = Once::new();
    thread_local!(static PANICS: Cell<u64> = const { Cell::new(0) });

    HOOK.call_once(|| {
        let print = panic::take_hook();
        panic::set_hook(Box::new(move |panic| {
            PANICS.set(PANICS.get() + 1);
            print(panic);
        }));
    });
    PANICS.get()
}
