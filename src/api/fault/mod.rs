//! Failpoints: named points between any two steps that write to disk, at which a process can be
//! made to crash, wait or fail.
//!
//! Code passes a point with `point` or, where a step can fail with an error, with `fail`. Without
//! the feature `faults` both do nothing and no names are compiled in. With it they call the hook
//! that `ratoon-faulty` installs.

#[cfg(any(test, feature = "faults"))]
mod plan;
mod points;
#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests;

use std::io;
#[cfg(feature = "faults")]
use std::sync::OnceLock;

#[cfg(any(test, feature = "faults"))]
pub use self::plan::{Action, Plan};
pub use self::points::Point;

/// Decides what happens at a point. An error has an effect only where the point can fail.
#[cfg(feature = "faults")]
type Hook = Box<dyn Fn(Point) -> io::Result<()> + Send + Sync>;

#[cfg(feature = "faults")]
static HOOK: OnceLock<Hook> = OnceLock::new();

/// Installs the hook at the start of the process. Only the first call has an effect.
#[cfg(feature = "faults")]
pub fn arm(hook: impl Fn(Point) -> io::Result<()> + Send + Sync + 'static) {
    HOOK.get_or_init(|| Box::new(hook));
}

/// Passes a point at which nothing can fail.
#[inline(always)]
pub fn point(point: Point) {
    // `Plan::parse` refuses plans that would fail here.
    let _cannot_fail = fail(point);
}

/// Passes a point at which a step can fail: the caller handles the error like one of the step
/// itself.
#[inline(always)]
pub fn fail(point: Point) -> io::Result<()> {
    #[cfg(feature = "faults")]
    if let Some(hook) = HOOK.get() {
        return hook(point);
    }
    #[cfg(not(feature = "faults"))]
    // Without the feature, a point does nothing.
    let _nothing = point;
    Ok(())
}
