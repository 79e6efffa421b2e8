//! Runs work that blocks.

use tokio::task::JoinHandle;

#[cfg(feature = "testing")]
thread_local! {
    static IS_INLINE: std::cell::Cell<bool> = const { std::cell::Cell::new(false) };
}

/// Makes [`spawn_blocking`] use ordinary tasks when it is called on this thread. With a runtime of one
/// thread and a paused clock, everything then happens in the same order in each run.
#[cfg(feature = "testing")]
pub fn run_blocking_work_inline() {
    IS_INLINE.set(true);
}

/// Like tokio's function of this name.
pub fn spawn_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> JoinHandle<T> {
    #[cfg(feature = "testing")]
    if IS_INLINE.get() {
        return tokio::spawn(async { work() });
    }
    tokio::task::spawn_blocking(work)
}
