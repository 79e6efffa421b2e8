//! The threads of backups, scrubs and repairs.

use std::sync::LazyLock;

use tokio::runtime::Runtime;
use tokio_util::task::AbortOnDropHandle;

/// They get about a tenth of a processor for which they compete.
const NICENESS: i32 = 10;

static RUNTIME: LazyLock<Runtime> = LazyLock::new(|| {
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    builder.worker_threads(2).thread_name("background").enable_all().on_thread_start(|| {
        // On Linux, this concerns only the thread. It fails if the priority is already lower.
        let _lowered = rustix::process::setpriority_process(None, NICENESS);
    });
    builder.build().expect("the node could start its other threads")
});

pub(super) fn spawn<T: Send + 'static>(
    work: impl Future<Output = T> + Send + 'static,
) -> AbortOnDropHandle<T> {
    AbortOnDropHandle::new(RUNTIME.spawn(work))
}
