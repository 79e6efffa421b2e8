//! One run: a phase of faults in which no invariant may be violated, then a calm phase in which the
//! cluster must recover by itself.

use std::cell::RefCell;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Once;

use anyhow::{Context, Result, anyhow, bail};
use ratoon_core::types::ClusterId;

use crate::cluster::World;
use crate::figures::Figures;
use crate::trace::{Listener, Trace};

/// Default number of events in the phase of faults.
pub const STEPS_DEFAULT: u64 = 15_000;
/// Maximum number of events in the calm phase.
const CALM_STEPS_MAX: u64 = 4_000_000;
/// Number of events in the calm phase between two checks of the whole cluster.
const CALM_STEPS_BETWEEN_CHECKS: u64 = 256;

#[derive(Clone, Default)]
pub struct Options {
    pub seed: u64,
    /// Events in the phase of faults; 0: the default.
    pub steps: u64,
    pub mode: Mode,
    /// Receives the events of the trace.
    pub listener: Listener,
}

#[derive(Debug)]
pub struct Report {
    /// Counts of events.
    pub figures: Figures,
    /// Two runs with the same events have the same hash.
    pub trace_hash: u64,
    /// The violation, if there was one.
    pub violation: Option<String>,
}

/// What is simulated.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Mode {
    #[default]
    Cluster,
    /// Two linked clusters. `steps` counts the ticks of their actors.
    Pair,
    /// Files and backups. `steps` counts seconds.
    Files,
    /// One cluster, whose stored rows are damaged.
    Rot,
}

/// Runs one seed. A panic inside the cluster is a violation like any other.
pub fn run(options: &Options) -> Report {
    match options.mode {
        Mode::Cluster | Mode::Rot => {}
        Mode::Pair => return crate::pair::run(options),
        Mode::Files => return crate::files::run(options),
    }
    let (listener, trace) = (&options.listener, Trace::new(options.listener.clone()));
    let mut world = World::new(options.seed, ClusterId([7; 16]), trace, listener.logger());
    let steps = if options.steps == 0 { STEPS_DEFAULT } else { options.steps };
    let result = catch(|| {
        if options.mode == Mode::Rot {
            world.begin_rot()?;
        }
        play(&mut world, steps)
    });
    let violation = result.err().map(|error| format!("{error:#}"));
    Report { figures: world.count(), trace_hash: world.trace.hash(), violation }
}

/// Finds the shortest phase of faults with which a seed still fails, by bisection from `steps`
/// events. Returns its number of events and the violation; None if the seed does not fail.
pub fn minimise(seed: u64, steps: u64) -> Option<(u64, String)> {
    let fails = |steps: u64| {
        let report = run(&Options { seed, steps, ..Options::default() });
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

fn play(world: &mut World, steps: u64) -> Result<()> {
    for _ in 0..steps {
        step(world)?;
    }
    world.end_faults();
    recover(world)
}

/// The calm phase.
pub fn recover(world: &mut World) -> Result<()> {
    let calm_since_us = world.now_us();
    for steps in 1.. {
        step(world)?;
        if steps % CALM_STEPS_BETWEEN_CHECKS != 0 {
            continue;
        }
        world.check_progress()?;
        let Err(missing) = world.is_recovered() else { break };
        let waited_ms = (world.now_us() - calm_since_us) / 1000;
        if waited_ms > world.recovery_ms_max() || steps > CALM_STEPS_MAX {
            bail!("not recovered {waited_ms} ms after the last fault: {missing}");
        }
    }
    world.judge()
}

pub fn step(world: &mut World) -> Result<()> {
    match world.step().and_then(|more| world.checks.take_violation().map(|()| more)) {
        Ok(true) => Ok(()),
        Ok(false) => bail!("no event is left"),
        Err(error) => Err(error),
    }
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
