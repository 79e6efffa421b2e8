//! One run: a fault phase in which no invariant may be violated; a liveness phase in which a quorum
//! must make progress while the other faults stay; and a calm phase in which the whole cluster must
//! recover by itself.

use std::cell::RefCell;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Once;

use anyhow::{Context, Result, anyhow, bail};

use crate::figures::Figures;
use crate::trace::Listener;
use crate::workloads::{Features, TakeOver, Workloads};
use crate::world::World;
use ratoon_history::random::Random;

/// Default number of events in the fault phase.
pub const STEPS_DEFAULT: u64 = 15_000;
/// Maximum number of events in the calm phase.
const CALM_STEPS_MAX: u64 = 4_000_000;
/// Number of events in the calm phase between two checks of the whole cluster.
const CALM_STEPS_BETWEEN_CHECKS: u64 = 256;

#[derive(Clone, Default)]
pub struct Options {
    pub seed: u64,
    /// Events in the fault phase, which `Features::length` multiplies; 0: the default.
    pub steps: u64,
    /// The workloads; `None` lets the seed choose them.
    pub features: Option<Features>,
    /// Receives the events of the trace.
    pub listener: Listener,
}

#[derive(Debug)]
pub struct Report {
    pub features: Features,
    /// Counts of events.
    pub figures: Figures,
    /// The hash of the trace. Two runs with the same events have the same hash.
    pub trace_hash: u64,
    /// The violation, if there was one.
    pub violation: Option<String>,
}

/// Runs one seed. A panic inside a cluster is a violation like any other.
pub fn run(options: &Options) -> Report {
    let mut random = Random::new(options.seed);
    // The features are drawn even if they are given, so that naming the drawn features reproduces
    // the run.
    let drawn = Features::draw(&mut random);
    let features = options.features.unwrap_or(drawn);
    let mut world = World::new(features.settings(&mut random), random, &options.listener);
    let steps = if options.steps == 0 { STEPS_DEFAULT } else { options.steps };
    let result = catch(|| play(&mut world, features, steps * features.length()));
    let violation = result.err().map(|error| format!("{error:#}"));
    let figures = world.figures();
    let trace_hash = world.trace_hash();
    Report { features, figures, trace_hash, violation }
}

/// Finds the shortest fault phase with which a seed still fails, by bisection from `steps` events.
/// Returns its number of events and the violation; None if the seed does not fail.
pub fn minimise(seed: u64, steps: u64, features: Option<Features>) -> Option<(u64, String)> {
    let fails = |steps: u64| {
        let report = run(&Options { seed, steps, features, ..Options::default() });
        // The run may have failed earlier, before it executed all `steps` events.
        report.violation.map(|violation| (steps.min(report.figures.steps), violation))
    };
    let mut least = fails(if steps == 0 { STEPS_DEFAULT } else { steps })?;
    let mut low = 1;
    while low < least.0 {
        let middle = low.midpoint(least.0);
        match fails(middle) {
            Some(smaller) => least = smaller,
            None => low = middle + 1,
        }
    }
    Some(least)
}

fn play(world: &mut World, features: Features, steps: u64) -> Result<()> {
    let mut workloads = Workloads::begin(world, features)?;
    if features.take_over {
        return TakeOver::play(world, workloads, steps);
    }
    while world.steps() < steps {
        workloads.step(world)?;
    }
    // A quorum of corrupt nodes promises nothing, and cannot send the snapshot that the phase provokes.
    if !features.corruption {
        check_liveness(world, &mut workloads, steps)?;
    }
    world.end_faults();
    workloads.finish(world)?;
    (0..world.clusters.len()).try_for_each(|site| recover(world, &mut workloads, site))
}

/// Runs the liveness phase. In most runs, it begins soon after a voter has begun a pull, because the
/// quorum then depends on a transfer.
fn check_liveness(world: &mut World, workloads: &mut Workloads, steps: u64) -> Result<()> {
    if world.random.chance(700) {
        world.clusters[0].provoke_pull()?;
        let earlier = world.clusters[0].pulling_voters();
        while world.steps() < steps + steps / 2
            && world.clusters[0].pulling_voters().is_subset(&earlier)
        {
            workloads.step(world)?;
            world.clusters[0].continue_provocation();
        }
        for _ in 0..world.random.magnitude(1, 300) {
            workloads.step(world)?;
        }
    }

    world.begin_liveness()?;
    for site in 0..world.clusters.len() {
        while world.clusters[site].check_liveness()? {
            while !workloads.step_and_check(world)? {}
        }
    }
    Ok(())
}

/// Waits until a cluster has recovered by itself, and judges its whole run.
fn recover(world: &mut World, workloads: &mut Workloads, site: usize) -> Result<()> {
    let calm_since_us = world.now_us();
    for steps in 1.. {
        workloads.step_and_check(world)?;
        if steps % CALM_STEPS_BETWEEN_CHECKS != 0 {
            continue;
        }
        let waited_ms = (world.now_us() - calm_since_us) / 1000;
        let cluster = &mut world.clusters[site];
        cluster.check_progress()?;
        let Err(missing) = cluster.is_recovered() else { break };
        if waited_ms > cluster.recovery_ms_max() || steps > CALM_STEPS_MAX {
            bail!("not recovered {waited_ms} ms after the last fault: {missing}");
        }
    }
    world.clusters[site].judge()
}

thread_local! {
    /// The last panic message of this thread; None while `catch` is not running.
    static CAUGHT: RefCell<Option<String>> = const { RefCell::new(None) };
}

/// Turns a panic into an error with its location. Safe to use on several threads.
pub fn catch(play: impl FnOnce() -> Result<()>) -> Result<()> {
    static HOOK: Once = Once::new();
    HOOK.call_once(|| {
        let before = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |info| {
            let is_caught = CAUGHT.with_borrow_mut(|caught| match caught {
                Some(message) => {
                    // The backtrace is empty unless RUST_BACKTRACE is set.
                    *message = format!("{info}\n{}", std::backtrace::Backtrace::capture());
                    true
                }
                None => false,
            });
            if !is_caught {
                before(info);
            }
        }));
    });
    CAUGHT.set(Some(String::new()));
    let result = catch_unwind(AssertUnwindSafe(play));
    let message = CAUGHT.take().unwrap_or_default();
    match result {
        Ok(result) => result,
        Err(_) => Err(anyhow!(message)).context("panicked"),
    }
}
