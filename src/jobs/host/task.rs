//! Tasks: work that runs concurrently with its caller.

use std::pin::Pin;
use std::task::{Context, Poll};

use futures::FutureExt;
use futures::channel::oneshot;
use futures::future::{AbortHandle, abortable};
use ratoon_model::types::{Code, Failure};

use super::Host;

/// How work competes for the CPU.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Priority {
    /// The work never waits behind other work, so it must not block for long.
    Urgent,
    /// Clients may be waiting for the work. It may hash, compress, and read the disk.
    Normal,
    /// The work yields to all other work.
    Low,
}

/// The result of work that a host runs. The work is cancelled when this is dropped.
#[must_use]
pub struct Task<T> {
    result: oneshot::Receiver<Result<T, Failure>>,
    work: AbortHandle,
}

impl dyn Host {
    pub fn spawn<T: Send + 'static>(
        &self,
        priority: Priority,
        work: impl Future<Output = Result<T, Failure>> + Send + 'static,
    ) -> Task<T> {
        let (sender, result) = oneshot::channel();
        // If the task is dropped while the work completes, its result is not wanted.
        let (running, work) = abortable(work.map(|result| drop(sender.send(result))));
        self.start(priority, running.map(drop).boxed());
        Task { result, work }
    }
}

impl<T> Future for Task<T> {
    type Output = Result<T, Failure>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let stopped = |_| Err(Failure::new(Code::ShuttingDown, "the node is shutting down"));
        self.result.poll_unpin(context).map(|result| result.unwrap_or_else(stopped))
    }
}

impl<T> Drop for Task<T> {
    fn drop(&mut self) {
        self.work.abort();
    }
}
