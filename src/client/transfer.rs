//! The common part of uploads, downloads and replication between clusters: they transfer pieces,
//! resume after a broken connection, and fail only after the client's timeout without progress.
//!
//! A node keeps incomplete content in its own memory. So a transfer sticks to that node, its
//! *home*, and leaves it only if the node is unreachable, refuses, or makes no progress.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::stream::{self, BoxStream};
use futures::{Stream, StreamExt};
use parking_lot::{Mutex, MutexGuard};
use prost::Message;
use ratoon_api::files::Meter;
use ratoon_api::limits::PACK_OPEN_MAX;
use ratoon_api::types::{Code, Failure, Retry};
use ratoon_api::v1;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_util::sync::CancellationToken;
use tonic::{Request, Streaming};

use super::Client;
use super::call::{Kind, Times};
use super::endpoints::Choice;
use super::rpc::Method;
use super::status::failure_in_status;

/// Pause before resending. By then, the node has stored the complete chunks of a broken stream.
pub(super) const RESEND_PAUSE: Duration =
    Duration::from_millis(3 * PACK_OPEN_MAX.as_millis() as u64 / 2);
pub(super) const REOPEN_PAUSE: Duration = Duration::from_millis(200);
/// Timeout for the next message of a node that answers pings. The message may wait behind the
/// messages of other streams, or for an object store.
const SILENCE_MAX: Duration = Duration::from_secs(120);
/// A transfer leaves a node after this number of broken streams in a row that moved no byte. A sender may learn
/// only in the next attempt what has arrived.
const FRUITLESS_ATTEMPTS_MAX: u32 = 3;
/// The burst that a rate limit allows, to make up for late timers.
const BURST: Duration = Duration::from_millis(50);

/// The state of one upload, download or replication. Clones share it.
#[derive(Clone)]
pub(super) struct Transfer {
    client: Client,
    pub(super) meter: Meter,
    /// Bytes per second; 0: no limit.
    pub(super) rate: u64,
    began: Instant,
    state: Arc<Mutex<State>>,
}

struct State {
    /// Position of the endpoint that has the incomplete content.
    home: Option<usize>,
    moved_at: Option<Instant>,
    /// The time from which the rate limit allows more bytes.
    free_at: Instant,
}

/// The messages of a call. With a bare `BoxStream`, the compiler cannot prove that the call is `Send`.
pub(super) struct Paced<Sent>(BoxStream<'static, Sent>);

/// Why a stream has ended early.
pub(super) enum Interruption {
    /// The connection has failed.
    Broken(Failure),
    /// The node has reported a failure, or has sent wrong bytes.
    Refused(Failure),
}

/// The interruptions of one part of a transfer.
pub(super) struct Retries {
    began: Instant,
    /// When the transfer stalled, and the number of attempts since.
    stalled: Option<(Instant, u32)>,
    /// When a node first refused this part. It is tracked separately, because bytes that a node
    /// takes and then refuses are no progress.
    refused_since: Option<Instant>,
}

impl Default for Retries {
    fn default() -> Retries {
        Retries { began: Instant::now(), stalled: None, refused_since: None }
    }
}

impl Transfer {
    pub(super) fn new(client: &Client, rate: u64, meter: Meter) -> Transfer {
        let began = Instant::now();
        let state = Arc::new(Mutex::new(State { home: None, moved_at: None, free_at: began }));
        Transfer { client: client.clone(), meter, rate, began, state }
    }

    pub(super) fn elapsed(&self) -> Duration {
        self.began.elapsed()
    }

    /// Counts bytes that have reached the receiver as progress.
    pub(super) fn moved(&self, bytes: u64) {
        if bytes > 0 {
            self.state().moved_at = Some(Instant::now());
            self.meter.count(bytes);
        }
    }

    /// Waits until these bytes are within the rate.
    pub(super) async fn pace(&self, bytes: usize) {
        let Some(us) = (bytes as u64 * 1_000_000).checked_div(self.rate) else { return };
        let free_at = {
            let mut state = self.state();
            state.free_at = state.free_at.max(Instant::now() - BURST) + Duration::from_micros(us);
            state.free_at
        };
        sleep_until(free_at).await;
    }

    /// A retryable call to any node.
    pub(super) async fn call<Sent: Clone + Sync, Answer: Send + 'static>(
        &self,
        message: Sent,
        method: Method<Sent, Answer>,
    ) -> Result<Answer, Failure> {
        let began = Instant::now();
        let limit = self.client.options.timeout;
        loop {
            let has_home = self.state().home.is_some();
            let times = Times::slow(limit, limit.max(SILENCE_MAX));
            // When the network recovers, the first attempt that succeeds must be at the home node.
            let times = if has_home { times.once_at_each_endpoint() } else { times };
            let send = |choice: Choice, request| method(choice.channel, request);
            let failure =
                match self.client.call_within(Kind::Read, message.clone(), times, send).await {
                    Ok(answer) => return Ok(answer),
                    Err(failure) => failure,
                };
            if !has_home || is_final(&failure) || self.stalled_since(began).elapsed() >= limit {
                return Err(failure);
            }
            self.client.report(&failure.message);
            sleep(REOPEN_PAUSE).await;
            self.go_home();
        }
    }

    /// A call that resumes content. The node that responds is the home from now on.
    pub(super) async fn call_at_home<Sent: Clone + Sync, Answer: Send + 'static>(
        &self,
        message: Sent,
        method: Method<Sent, Answer>,
    ) -> Result<Answer, Failure> {
        self.go_home();
        let answer = self.call(message, method).await?;
        self.state().home = Some(self.client.endpoints.preferred());
        Ok(answer)
    }

    /// Sends messages to the home in one call, which is not retried. `sent` is cancelled when the
    /// last one is in flight. Returns the node's receipts.
    pub(super) async fn send<Sent: Message + Clone + 'static, Receipt: 'static>(
        &self,
        messages: Vec<Sent>,
        sent: CancellationToken,
        method: Method<Paced<Sent>, Streaming<Receipt>>,
    ) -> Result<Streaming<Receipt>, Interruption> {
        let paced = |messages: Vec<Sent>| {
            let transfer = self.clone();
            let sent = sent.clone();
            let end = stream::poll_fn(move |_| {
                sent.cancel();
                Poll::Ready(None)
            });
            let pace = move |message: Sent| {
                let transfer = transfer.clone();
                async move {
                    transfer.pace(message.encoded_len()).await;
                    message
                }
            };
            Paced(stream::iter(messages).then(pace).chain(end).boxed())
        };
        let open = |choice: Choice, request: Request<Vec<Sent>>| {
            method(choice.channel, request.map(paced))
        };

        self.go_home();
        self.state().home = Some(self.client.endpoints.preferred());
        // The first piece may wait behind the pieces of the last call. That is no reason to report
        // a silent node.
        let quiet = Client { on_wait: None, ..self.client.clone() };
        let times = Times::slow(Duration::ZERO, SILENCE_MAX);
        quiet.call_within(Kind::Read, messages, times, open).await.map_err(|failure| match failure
            .code
        {
            Code::Unavailable => Interruption::Broken(failure),
            _ => Interruption::Refused(failure),
        })
    }

    /// Handles an interruption. Returns `Ok` if the transfer should retry, and otherwise the
    /// failure.
    pub(super) fn tolerate(
        &self,
        interruption: Interruption,
        retries: &mut Retries,
    ) -> Result<(), Failure> {
        let (failure, since, stays) = match interruption {
            Interruption::Broken(failure) => {
                let (since, attempts) = retries.stalled.get_or_insert((Instant::now(), 0));
                let latest = self.stalled_since(*since);
                *attempts = if latest > *since { 0 } else { *attempts + 1 };
                *since = latest;
                (failure, latest, *attempts < FRUITLESS_ATTEMPTS_MAX)
            }
            Interruption::Refused(failure) => {
                // The time for which the node has waited for its store counts, too.
                let since = match failure.code {
                    Code::StoreFailed => self.stalled_since(retries.began),
                    _ => Instant::now(),
                };
                (failure, *retries.refused_since.get_or_insert(since), false)
            }
        };

        if is_final(&failure) {
            return Err(failure);
        }

        if !stays && let Some(home) = &mut self.state().home {
            *home = (*home + 1) % self.client.endpoints.count();
        }

        if since.elapsed() < self.client.options.timeout {
            self.client.report(&failure.message);
            return Ok(());
        }
        match failure.retry {
            // Sending content is idempotent, so it may be retried whatever the outcome.
            Retry::Unknown => Err(Failure::new(Code::Unavailable, failure.message)),
            _ => Err(failure),
        }
    }

    fn stalled_since(&self, began: Instant) -> Instant {
        self.state().moved_at.map_or(began, |moved_at| moved_at.max(began))
    }

    fn go_home(&self) {
        if let Some(home) = self.state().home {
            self.client.endpoints.prefer(home);
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }
}

impl<Sent> Stream for Paced<Sent> {
    type Item = Sent;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Sent>> {
        self.0.poll_next_unpin(context)
    }
}

/// Converts the offsets that a node reports for some content into the progress of a transfer.
pub(super) struct Remainder<'a> {
    transfer: &'a Transfer,
    /// The bytes that the node still lacks; `None` until it has reported an offset.
    bytes: Option<u64>,
}

impl Remainder<'_> {
    pub(super) fn of(transfer: &Transfer) -> Remainder<'_> {
        Remainder { transfer, bytes: None }
    }

    pub(super) fn set(&mut self, bytes: u64) {
        let before = self.bytes.replace(bytes).unwrap_or(bytes);
        self.transfer.moved(before.saturating_sub(bytes));
    }

    /// Reads the receipts of a call that sends the whole remainder. Returns the last one.
    pub(super) async fn follow(
        &mut self,
        mut receipts: Streaming<v1::Receipt>,
    ) -> Result<v1::Receipt, Interruption> {
        let sent_bytes = self.bytes.unwrap_or(0);
        loop {
            let receipt = next(&mut receipts).await?;
            self.set(sent_bytes.saturating_sub(receipt.received_bytes));
            if receipt.is_stored {
                finish(receipts).await;
                return Ok(receipt);
            }
        }
    }
}

/// The next message of a stream that must have one.
pub(super) async fn next<T>(stream: &mut Streaming<T>) -> Result<T, Interruption> {
    let broken = |problem: &str| {
        let message = format!("a transfer was interrupted: {problem}");
        Interruption::Broken(Failure::new(Code::Unavailable, message))
    };
    match timeout(SILENCE_MAX, stream.message()).await {
        Ok(Ok(Some(message))) => Ok(message),
        Ok(Ok(None)) => Err(broken("the stream has ended early")),
        Ok(Err(status)) => Err(failure_in_status(&status)
            .map_or_else(|| broken(status.message()), Interruption::Refused)),
        Err(_) => Err(broken("the node is silent")),
    }
}

/// Reads the end of a stream, because dropping it before would reset it.
pub(super) async fn finish<T>(mut stream: Streaming<T>) {
    let _end = timeout(REOPEN_PAUSE, stream.message()).await;
}

fn is_final(failure: &Failure) -> bool {
    failure.retry == Retry::Never || failure.code == Code::DiskFull
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::Profile;

    /// A transfer at the first of two nodes.
    fn transfer(limit: Duration) -> Transfer {
        let authority = rcgen::generate_simple_self_signed(["ratoon".to_owned()]).unwrap();
        let profile = Profile {
            endpoints: vec!["a:1".to_owned(), "b:1".to_owned()],
            server_name: "ratoon".to_owned(),
            ca_pem: authority.cert.pem(),
            ..Profile::default()
        };
        let client = Client::connect(&profile).unwrap().with_timeout(limit);
        let transfer = Transfer::new(&client, 0, Meter::default());
        transfer.state().home = Some(0);
        transfer
    }

    fn unavailable() -> Failure {
        Failure::new(Code::Unavailable, "")
    }

    #[tokio::test]
    async fn the_time_limit_counts_from_the_last_byte_unless_the_node_refuses() {
        let limit = Duration::from_secs(20);
        let transfer = transfer(limit);
        let long_ago = Instant::now() - limit;
        let tolerates = |interruption| {
            let mut old = Retries {
                began: long_ago,
                stalled: Some((long_ago, 0)),
                refused_since: Some(long_ago),
            };
            transfer.tolerate(interruption, &mut old).is_ok()
        };
        assert!(!tolerates(Interruption::Broken(unavailable())));
        transfer.moved(1);
        assert!(tolerates(Interruption::Broken(unavailable())));
        assert!(!tolerates(Interruption::Refused(unavailable())));
    }

    #[tokio::test]
    async fn the_wait_for_a_hung_store_counts_for_the_time_limit() {
        let limit = Duration::from_secs(20);
        let tolerates = |began| {
            let refusal = Interruption::Refused(Failure::new(Code::StoreFailed, ""));
            transfer(limit).tolerate(refusal, &mut Retries { began, ..Retries::default() }).is_ok()
        };
        assert!(tolerates(Instant::now()));
        assert!(!tolerates(Instant::now() - limit));
    }

    #[tokio::test]
    async fn a_transfer_leaves_its_node_only_if_nothing_moves() {
        let transfer = transfer(Duration::MAX);
        let mut retries = Retries::default();
        let mut home_after_cut = |moved_bytes| {
            transfer.moved(moved_bytes);
            transfer.tolerate(Interruption::Broken(unavailable()), &mut retries).unwrap();
            transfer.state().home.unwrap()
        };
        assert_eq!([1, 1, 0, 1, 0, 0, 0].map(&mut home_after_cut), [0, 0, 0, 0, 0, 0, 1]);
    }
}
