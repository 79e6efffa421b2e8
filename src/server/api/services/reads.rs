//! Reads of the state, on the blocking pool, with limited concurrency.

use std::sync::Arc;

use slog::{Logger, error};

use crate::api::pool::Pool;
use crate::node::{Handle, StateView};
use ratoon_core::limits;
use ratoon_core::types::{Code, Consistency, Failure, Index, RegisteredClient};

#[derive(Clone)]
pub(super) struct Reads {
    handle: Handle,
    running: Pool,
    logger: Logger,
}

impl Reads {
    pub(super) fn new(handle: Handle, logger: Logger) -> Self {
        let running = Pool::new(limits::API_READS_RUNNING_MAX);
        Reads { handle, running, logger }
    }

    /// Runs `reading` for a client, on a view with this consistency; returns the result and the index
    /// of the view.
    ///
    /// Cancellation safe: a read that has started runs to completion.
    pub(super) async fn read<T: Send + 'static>(
        &self,
        client: Arc<RegisteredClient>,
        consistency: Consistency,
        reading: impl FnOnce(&StateView, &RegisteredClient) -> Result<T, Failure> + Send + 'static,
    ) -> Result<(T, Index), Failure> {
        // A view keeps old files of the database, so a read waits without one.
        self.handle.wait_for(consistency).await?;
        let running = self.running.share_of(&client.name).take_one().await;
        let view = self.handle.current_view(consistency)?;
        self.handle.confirm_client(&client)?;
        let logger = self.logger.clone();
        tokio::task::spawn_blocking(move || {
            // It counts until it ends, even if the caller has disconnected.
            let _running = running;
            reading(&view, &client).map(|found| (found, view.index))
        })
        .await
        .unwrap_or_else(|problem| {
            error!(logger, "a read of the state failed"; "problem" => problem.to_string());
            Err(Failure::new(Code::Internal, "the read failed; see the log of the node"))
        })
    }
}
