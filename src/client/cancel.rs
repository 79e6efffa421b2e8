//! Cancels merges, restores and imports, which outlast single calls.
//!
//! | the caller | learns whether it was in time |
//! |---|---|
//! | cancels the token of [`Client::cancelled_by`], and keeps waiting | from the result of the operation |
//! | sends a [`v1::CancelMergeRequest`], in any process | from the result of that call |
//! | drops the future of the operation, and a task cancels it | from the commit history |

use futures::FutureExt;
use futures::future::BoxFuture;
use ratoon_api::types::{Code, Failure, Index, Name};
use ratoon_api::v1::{self, cancel_merge_request::Which};
use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;

use super::Client;

/// Sends a cancellation in the background when it is dropped.
pub(super) struct CancelOnDrop {
    runtime: Handle,
    cancellation: Option<Box<dyn FnOnce() -> BoxFuture<'static, ()> + Send + Sync>>,
}

impl CancelOnDrop {
    /// Creates a guard that runs `cancel` when it is dropped. The result is discarded, because no
    /// caller is left to receive it.
    pub fn new<Work: Future + Send + 'static>(
        cancel: impl FnOnce() -> Work + Send + Sync + 'static,
    ) -> Self {
        let cancellation = Box::new(move || cancel().map(drop).boxed());
        CancelOnDrop { runtime: Handle::current(), cancellation: Some(cancellation) }
    }

    pub fn disarm(mut self) {
        self.cancellation = None;
    }
}

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        if let Some(cancel) = self.cancellation.take() {
            self.runtime.spawn(cancel());
        }
    }
}

impl Client {
    /// A client whose merges, restores and imports stop when the token is cancelled. Each then fails with
    /// [`Code::Cancelled`], or succeeds because it was published first.
    pub fn cancelled_by(&self, token: CancellationToken) -> Client {
        Client { cancellation: Some(token), ..self.clone() }
    }

    async fn send_cancellation(&self, namespace: &Name, which: Which) -> Result<bool, Failure> {
        let namespace = namespace.to_string();
        let request = v1::CancelMergeRequest { namespace, which: Some(which), session: None };
        Ok(self.call(request).await?.cancelled)
    }

    /// Drops `work` and returns None if the token of this client is cancelled first.
    pub(super) async fn until_cancelled<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        match &self.cancellation {
            Some(token) => token.run_until_cancelled(work).await,
            None => Some(work.await),
        }
    }

    /// Waits for the end of a merge, or cancels it.
    pub(super) async fn await_merge(
        &self,
        namespace: &Name,
        status: v1::MergeResponse,
    ) -> Result<v1::MergeResponse, Failure> {
        let began_index = status.began_index;
        let is_running = status.index == 0;
        let mut ending = Box::pin(self.poll_merge(namespace, status));
        if !is_running {
            return ending.await;
        }
        let guard = self.guard_merge(namespace.clone(), began_index);
        let ended = match self.until_cancelled(&mut ending).await {
            Some(ended) => ended,
            None => match self.send_cancellation(namespace, Which::BeganIndex(began_index)).await {
                Ok(true) => Err(cancelled()),
                // It was published, or may still be. Only the final result tells.
                Ok(false) | Err(_) => ending.await,
            },
        };
        guard.disarm();
        ended
    }

    fn guard_merge(&self, namespace: Name, began_index: Index) -> CancelOnDrop {
        let client = self.clone();
        CancelOnDrop::new(move || async move {
            client.send_cancellation(&namespace, Which::BeganIndex(began_index)).await
        })
    }
}

pub(super) fn cancelled() -> Failure {
    Failure::new(Code::Cancelled, "it was cancelled; nothing was changed").hint("begin again")
}
