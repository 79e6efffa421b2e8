//! Progress bars on stderr, if it is a terminal.

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle, WeakProgressBar};
use parking_lot::Mutex;

use super::output::Output;

/// The newest bar, which must not be mixed with other output.
static NEWEST: Mutex<Option<WeakProgressBar>> = Mutex::new(None);

/// Prints to the terminal while no bar is shown.
pub fn suspended(print: impl FnOnce()) {
    let bar = NEWEST.lock().clone();
    match bar.and_then(|bar| bar.upgrade()) {
        Some(bar) => bar.suspend(print),
        None => print(),
    }
}

/// A progress bar that disappears at the end.
#[derive(Debug)]
pub struct Progress(ProgressBar);

impl Progress {
    pub fn bytes(output: Output, what: &'static str, total_bytes: u64) -> Self {
        let bar = ProgressBar::with_draw_target(Some(total_bytes), target(output));
        let template =
            "{msg}  {wide_bar} {bytes} of {total_bytes}  {binary_bytes_per_sec}  ETA {eta}";
        Self::styled(bar, what, template)
    }

    /// A spinner, for work of unknown size.
    pub fn unbounded(output: Output, what: &'static str) -> Self {
        let bar = ProgressBar::with_draw_target(None, target(output));
        Self::styled(bar, what, "{msg}  {spinner} {bytes}  {binary_bytes_per_sec}")
    }

    fn styled(bar: ProgressBar, what: &'static str, template: &str) -> Self {
        let style = ProgressStyle::with_template(template).expect("the templates are constants");
        bar.set_style(style);
        bar.set_message(what);
        *NEWEST.lock() = Some(bar.downgrade());
        Progress(bar)
    }

    pub fn position(&self) -> u64 {
        self.0.position()
    }

    pub fn add(&self, bytes: u64) {
        self.set(self.0.position().saturating_add(bytes));
    }

    /// Sets the bytes done. Raises the total if necessary: files and collections may grow after
    /// they were measured.
    pub fn set(&self, bytes: u64) {
        if self.0.length().is_some_and(|total_bytes| total_bytes < bytes) {
            self.0.set_length(bytes);
        }
        self.0.set_position(bytes);
    }

    /// Sets the total, for work that grows while it runs.
    pub fn set_total(&self, total_bytes: u64) {
        self.0.set_length(total_bytes);
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        self.0.finish_and_clear();
    }
}

fn target(output: Output) -> ProgressDrawTarget {
    if output.is_watched() { ProgressDrawTarget::stderr() } else { ProgressDrawTarget::hidden() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_never_exceeds_its_total() {
        let progress = Progress::bytes(Output::new(true), "comparing", 10);
        let shown = || (progress.0.position(), progress.0.length());

        progress.add(4);
        assert_eq!(shown(), (4, Some(10)));
        progress.add(8);
        assert_eq!(shown(), (12, Some(12)));
    }
}
