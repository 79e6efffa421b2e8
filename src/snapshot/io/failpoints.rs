//! Failpoints: named points between any two steps that write to disk, at which a test can crash the
//! process or fail the step. Without the feature `failpoints`, they do nothing.

use std::io;

#[cfg(feature = "failpoints")]
type Hook = Box<dyn Fn(&'static str) -> io::Result<()> + Send + Sync>;

#[cfg(feature = "failpoints")]
static HOOK: std::sync::OnceLock<Hook> = std::sync::OnceLock::new();

/// Calls `hook` with the name of each point that the process passes, such as `staging.write.done`.
/// An error from the hook fails the step, if that step can fail. Only the first call has an effect.
#[cfg(feature = "failpoints")]
pub fn arm(hook: impl Fn(&'static str) -> io::Result<()> + Send + Sync + 'static) {
    HOOK.get_or_init(|| Box::new(hook));
}

/// The name of a point. Not even an unoptimised build contains it without the feature.
macro_rules! at {
    ($name:literal) => {{
        const NAME: &str = if cfg!(feature = "failpoints") { $name } else { "" };
        NAME
    }};
}
pub(crate) use at;

#[inline(always)]
pub(crate) fn point(name: &'static str) {
    // Nothing can fail here.
    let _ignored = fail(name);
}

#[inline(always)]
#[cfg_attr(not(feature = "failpoints"), expect(unused_variables))]
pub(crate) fn fail(name: &'static str) -> io::Result<()> {
    #[cfg(feature = "failpoints")]
    if let Some(hook) = HOOK.get() {
        return hook(name);
    }
    Ok(())
}
