//! Reads of the state, on the blocking pool, limited by the memory for their results.

use slog::{Logger, error};

use crate::api::middleware::Caller;
use crate::node::{Handle, StateView};
use ratoon_core::types::{Code, Consistency, Failure, Index, RegisteredClient};

#[derive(Clone)]
pub(super) struct Reads {
    handle: Handle,
    logger: Logger,
}

impl Reads {
    pub(super) fn new(handle: Handle, logger: Logger) -> Self {
        Reads { handle, logger }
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
        // A view keeps old files of the database, so a read waits without one.
        self.handle.wait_for(consistency).await?;
        client.budget.reserve_read().await;
        let view = self.handle.current_view(consistency)?;
        self.handle.confirm_client(&client)?;
        let logger = self.logger.clone();
        tokio::task::spawn_blocking(move || {
            // `client` keeps the reservation until the read ends, even if the caller has disconnected.
            reading(&view, &client).map(|found| (found, view.index))
        })
        .await
        .unwrap_or_else(|problem| {
            error!(logger, "a read of the state failed"; "problem" => problem.to_string());
            Err(Failure::new(Code::Internal, "the read failed; see the log of the node"))
        })
    }
}
