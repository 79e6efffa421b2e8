//! The tokio runtimes besides the API's runtime: one for each channel between nodes, and two for
//! work that blocks.

use std::sync::LazyLock;

use futures::future::BoxFuture;
use ratoon_model::types::{Code, Failure};
use ratoon_storage::objects::{AnyResult, downcast, ended};
use tokio::runtime::{Builder, Runtime};
use tokio_util::task::AbortOnDropHandle;

/// The nice value of low-priority threads. They get about a tenth of a core for which they compete.
const NICENESS: i32 = 10;

/// The runtime for `Priority::Normal`: files, replications, S3 and garbage collection.
pub(super) static NORMAL: LazyLock<Runtime> =
    LazyLock::new(|| build(Builder::new_multi_thread().thread_name("jobs")));

/// The runtime for `Priority::Low`: backups, scrubs and repairs.
pub(super) static LOW: LazyLock<Runtime> = LazyLock::new(|| {
    let lower = || {
        // On Linux, this concerns only the thread. It fails if the priority is already lower.
        let _lowered = rustix::process::setpriority_process(None, NICENESS);
    };
    let mut builder = Builder::new_multi_thread();
    build(builder.worker_threads(2).thread_name("background").on_thread_start(lower))
});

/// The runtimes of one run of a node.
pub struct ChannelRuntimes {
    /// One thread for the Raft core and the Raft endpoint.
    pub(super) raft: Runtime,
    pub(super) bulk: Runtime,
}

impl ChannelRuntimes {
    pub fn start() -> Result<ChannelRuntimes, Failure> {
        let start = |name: &str, threads| {
            let mut builder = Builder::new_multi_thread();
            builder.worker_threads(threads).thread_name(name).enable_all();
            let failed = |error| Failure::new(Code::Internal, format!("runtime {name}: {error}"));
            builder.build().map_err(failed)
        };
        let raft = start("raft", 1)?;
        match start("bulk", 2) {
            Ok(bulk) => Ok(ChannelRuntimes { raft, bulk }),
            Err(failure) => {
                // Dropping a runtime within another runtime would panic.
                raft.shutdown_background();
                Err(failure)
            }
        }
    }

    /// Cancels the tasks of a node that has stopped or failed. It does not wait for reads or writes
    /// of chunks.
    pub fn stop(self) {
        self.raft.shutdown_background();
        self.bulk.shutdown_background();
    }
}

/// Runs `start` inside `runtime`, so that the sockets and tasks that it creates belong to that
/// runtime.
pub(super) fn within<T>(runtime: &Runtime, start: impl FnOnce() -> T) -> T {
    let _inside = runtime.enter();
    start()
}

fn build(builder: &mut Builder) -> Runtime {
    builder.enable_all().build().expect("the node could start its other threads")
}

/// Starts work of a client that may block. It is cancelled if the result is dropped.
pub fn spawn<T: Send + 'static>(
    work: impl Future<Output = Result<T, Failure>> + Send + 'static,
) -> BoxFuture<'static, Result<T, Failure>> {
    let work: BoxFuture<AnyResult> = Box::pin(async { Ok(Box::new(work.await?) as _) });
    let task = AbortOnDropHandle::new(NORMAL.spawn(work));
    Box::pin(async { downcast(task.await.map_err(ended)?) })
}
