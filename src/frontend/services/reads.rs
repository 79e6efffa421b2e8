//! Reads of the state, limited by the memory for their results. Those that may wait for the disk run on the
//! blocking pool.

use std::time::Duration;

use futures::stream::{self, Stream, StreamExt};
use prost::Message;
use ratoon_api::backoff::Backoff;
use ratoon_model::proto::{consistency_from, v1};
use ratoon_model::types::{Code, Consistency, Failure, Index, Record, RegisteredClient};
use ratoon_node::{Handle, StateView};
use tokio::time::{Instant, sleep, timeout_at};
use tokio_util::sync::CancellationToken;

use crate::grpc::Messages;
use crate::pipeline::{Caller, blocking};

const POLL_PAUSES: Backoff = Backoff::new(Duration::from_millis(2), Duration::from_millis(100));

/// Waits for new entries until a heartbeat is due. It backs off, so that an idle watch costs little
/// while other collections are written.
pub(super) struct Poll {
    due: Instant,
    pauses: Backoff,
}

impl Poll {
    pub(super) fn new(heartbeat: Duration) -> Poll {
        Poll { due: Instant::now() + heartbeat, pauses: POLL_PAUSES }
    }

    /// Waits for an entry after `index`. False: the heartbeat is due.
    pub(super) async fn wait(&mut self, reads: &Reads, index: Index) -> bool {
        sleep(self.pauses.next_pause()).await;
        let applied = reads.handle.wait_for(Consistency::Stale { min_index: index + 1 });
        matches!(timeout_at(self.due, applied).await, Ok(Ok(()))) && Instant::now() < self.due
    }
}

#[derive(Clone)]
pub(super) struct Reads {
    handle: Handle,

    shutdown: CancellationToken,
}

impl Reads {
    pub(super) fn new(handle: Handle, shutdown: CancellationToken) -> Self {
        Reads { handle, shutdown }
    }

    /// Ends a stream with an error when the node shuts down, so that its client fails over.
    pub(super) fn until_shutdown<T: Send + 'static>(
        &self,
        stream: impl Stream<Item = Result<T, Failure>> + Send + 'static,
    ) -> Messages<T> {
        let state = (stream.boxed(), self.shutdown.clone());
        Box::pin(stream::try_unfold(state, |(mut stream, shutdown)| async move {
            let next = shutdown.run_until_cancelled(stream.next()).await.ok_or_else(shut_down)?;
            Ok(next.transpose()?.map(|item| (item, (stream, shutdown))))
        }))
    }

    /// Like `until_shutdown`, for a long poll.
    pub(super) async fn unless_shut_down<T>(
        &self,
        work: impl Future<Output = T>,
    ) -> Result<T, Failure> {
        self.shutdown.run_until_cancelled(work).await.ok_or_else(shut_down)
    }

    /// Fails where a read with this consistency would, but reads nothing.
    pub(super) async fn confirm(
        &self,
        client: &Caller,
        consistency: Consistency,
    ) -> Result<(), Failure> {
        self.handle.wait_for(consistency).await?;
        self.handle.confirm_client(client)
    }

    /// Serves a request that needs exactly one read.
    pub(super) async fn answer<M: Send + 'static, T: Send + 'static>(
        &self,
        client: Caller,
        request: M,
        consistency: Option<v1::Consistency>,
        reading: fn(M, &StateView, &RegisteredClient) -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        let consistency = consistency_from(consistency)?;
        let read =
            self.read(client, consistency, move |state, client| reading(request, state, client));
        Ok(read.await?.0)
    }

    /// Runs `reading` for a client, on a view with this consistency; returns the result and the index
    /// of the view.
    ///
    /// Cancellation safe: a read that has started runs to completion.
    pub(super) async fn read<T: Send + 'static>(
        &self,
        client: Caller,
        consistency: Consistency,
        reading: impl FnOnce(&StateView, &RegisteredClient) -> Result<T, Failure> + Send + 'static,
    ) -> Result<(T, Index), Failure> {
        self.wait_for(consistency).await?;
        self.read_blocking(client, consistency, reading).await
    }

    /// Like `read`, for the record of one key. If the record is in memory, this thread reads it,
    /// which costs less than passing the work to another thread.
    pub(super) async fn read_record(
        &self,
        client: Caller,
        consistency: Consistency,
        reading: impl Fn(&StateView) -> Result<Option<Record>, Failure> + Send + 'static,
    ) -> Result<(Option<Record>, Index), Failure> {
        self.wait_for(consistency).await?;
        // After any failure, the read on the blocking pool finds the record or the real reason.
        let cached =
            self.handle.cached_view(consistency).map(|view| self.restricted(view, &client));
        let cached = cached.and_then(|view| Ok((reading(&view)?, view.index)));
        if let Ok((record, index)) = cached
            && client.budget.try_reserve_read(record.as_ref().map_or(0, Record::encoded_len))
        {
            self.handle.confirm_client(&client)?;
            return Ok((record, index));
        }
        self.read_blocking(client, consistency, move |view, _| reading(view)).await
    }

    /// Waits until a read with this consistency is possible. It holds no view while it waits,
    /// because a view keeps old files of the database on disk.
    async fn wait_for(&self, consistency: Consistency) -> Result<(), Failure> {
        if consistency != Consistency::Linearizable {
            self.handle.admit_stale_read()?;
        }
        self.handle.wait_for(consistency).await
    }

    async fn read_blocking<T: Send + 'static>(
        &self,
        client: Caller,
        consistency: Consistency,
        reading: impl FnOnce(&StateView, &RegisteredClient) -> Result<T, Failure> + Send + 'static,
    ) -> Result<(T, Index), Failure> {
        let view = self.begin(&client, consistency).await?;
        // `client` keeps the reservation until the read ends, even if the caller has disconnected.
        blocking(move || Ok((reading(&view, &client)?, view.index))).await
    }

    async fn begin(&self, client: &Caller, consistency: Consistency) -> Result<StateView, Failure> {
        client.budget.reserve_read().await;
        let view = self.handle.current_view(consistency)?;
        self.handle.confirm_client(client)?;
        Ok(self.restricted(view, client))
    }

    fn restricted(&self, mut state: StateView, client: &Caller) -> StateView {
        state.view = client.restrict(state.view, &self.handle);
        state
    }
}

fn shut_down() -> Failure {
    Failure::new(Code::ShuttingDown, "the node is shutting down")
}
