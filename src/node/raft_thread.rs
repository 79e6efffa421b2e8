//! The task that owns the core: takes queued inputs, advances the core once, and dispatches its
//! outputs.
//!
//! It shares the *Raft thread* with the Raft endpoint, including its handshakes and forwarded commands. So
//! a message goes from the socket to the core and back without waking another thread.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use ratoon_core::replica::Dispatcher;
use ratoon_model::storage::Generations;
use ratoon_raft::{Core, Halt, Input};
use tokio::time::{Instant, sleep_until};

use super::NodeError;
use super::dispatch::ServerRuntime;
use super::inbox::{Clock, InboxReceiver, Item};
use super::shared::Shared;
use super::storage::NodeStorage;

pub(super) struct RaftThread {
    pub core: Core,
    pub dispatcher: Dispatcher<NodeStorage>,
    pub runtime: ServerRuntime,
    pub clock: Clock,
    pub tick: Duration,
}

impl RaftThread {
    /// Runs until it is told to stop, or until the node must halt.
    pub async fn run(self, shared: Arc<Shared>, inbox: InboxReceiver) {
        let Err(halt) = self.run_cycles(inbox).await else { return };
        if halt.needs_refill() {
            restart_for_refill(&shared, halt);
        } else {
            shared.fail(halt);
        }
    }

    async fn run_cycles(mut self, inbox: InboxReceiver) -> Result<(), Halt> {
        let mut next_tick = Instant::now() + self.tick;
        let mut timer = pin!(sleep_until(next_tick));
        let mut cycle = Vec::new();
        self.dispatch_all();

        loop {
            let deadline = self.timeout().map_or(next_tick, |timeout| timeout.min(next_tick));
            if timer.deadline() != deadline {
                timer.as_mut().reset(deadline);
            }
            tokio::select! {
                biased;
                () = inbox.ready() => {}
                () = &mut timer => {}
            }

            let now = self.clock.now();
            let mut stop = false;
            inbox.take(&mut cycle);
            for item in cycle.drain(..) {
                match item {
                    Item::External(input) | Item::Completion(input) => {
                        self.core.handle(now, input)?
                    }
                    Item::Stop => stop = true,
                }
            }

            let is_tick = Instant::now() >= next_tick;
            if is_tick {
                self.core.handle(now, Input::Tick)?;
                // Skip the ticks missed while the process was suspended: replaying them in a burst
                // would start an election before a heartbeat can arrive.
                next_tick = (next_tick + self.tick).max(Instant::now());
            }

            self.core.advance(now)?;
            self.dispatch_all();
            self.runtime.publish(&self.core, is_tick || stop);
            self.runtime.deliver_outcomes();
            if stop {
                return Ok(());
            }
        }
    }

    fn timeout(&self) -> Option<Instant> {
        let left = self.core.wake_at()? - self.clock.now().instant;
        Some(Instant::now() + left)
    }

    fn dispatch_all(&mut self) {
        let now = self.clock.now();
        while let Some(output) = self.core.poll_output() {
            let Ok(()) = self.dispatcher.dispatch(now, output, &mut self.runtime);
        }
    }
}

/// Records on disk that this node has lost entries or votes, and restarts it. It then takes no part
/// in elections until the others have refilled its log.
fn restart_for_refill(shared: &Shared, halt: Halt) {
    slog::error!(
        shared.logger,
        "node {} restarts to have its Raft log refilled: {halt}",
        shared.id()
    );
    match shared.storage.data.mark_lost(&halt.to_string()) {
        Ok(()) => shared.fail(NodeError::MustRestart),
        Err(error) => {
            // The peers remember the evidence, so the next start finds the loss again.
            slog::error!(shared.logger, "the loss could not be recorded on disk"; "error" => %error);
            shared.fail(halt);
        }
    }
}
