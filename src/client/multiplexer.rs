//! Sends concurrent gets and small writes to an endpoint on one stream.
//!
//! The stream replaces only the call of an attempt: timeouts, retries and sessions are those of any
//! other request. Nothing waits for a timer. The transport takes all requests that are queued when
//! it can write, so groups grow with the load.
//!
//! A request that is alone at its endpoint is an ordinary call. The first concurrent one opens a
//! stream, which takes all requests for `STREAM_LIFE`, and closes once they are answered.
//!
//! A node does not learn that a get was cancelled, and its response may be large. To avoid
//! head-of-line blocking behind that response, later requests take a new stream, unless the old one
//! is younger than `STREAM_LIFE_MIN`.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use parking_lot::Mutex;
use prost::Message;
use ratoon_api::limits::{API_STREAMS_PER_CONNECTION_MAX, MULTIPLEXED_BYTES_MAX};
use ratoon_api::proto::failure_from_proto;
use ratoon_api::types::causes;
use ratoon_api::v1::multiplex_request::Request as Body;
use ratoon_api::v1::multiplex_response::Result as Outcome;
use ratoon_api::v1::{self, MultiplexRequest, MultiplexResponse};
use tokio::sync::{Semaphore, oneshot};
use tonic::metadata::MetadataMap;
use tonic::transport::Channel;
use tonic::{Extensions, Request, Response, Status};

use super::Client;
use super::endpoints::Choice;
use super::rpc;
use super::status::{failure_in_status, failure_to_status};

/// How long a stream takes new requests. It is short because only the headers of a new stream tell
/// the client about new nodes and due renewals. That also keeps proxies from closing idle streams.
const STREAM_LIFE: Duration = Duration::from_secs(5);
/// A cancelled get closes a stream only from this age on, which limits the rate of new streams.
const STREAM_LIFE_MIN: Duration = Duration::from_millis(100);
/// How often an old stream checks whether all its requests were cancelled.
const DRAIN_CHECK: Duration = Duration::from_secs(1);
/// Requests in flight to one endpoint. Further requests wait, as ordinary calls do.
const IN_PROGRESS_MAX: usize = API_STREAMS_PER_CONNECTION_MAX as usize;

/// A request that a stream can carry.
pub(super) trait Multiplexed: Message + Clone {
    type Answer;

    fn into_body(self) -> Body;
    fn answer_in(outcome: Outcome) -> Option<Self::Answer>;
    fn call(
        channel: Channel,
        request: Request<Self>,
    ) -> BoxFuture<'static, Result<Response<Self::Answer>, Status>>;
}

macro_rules! multiplexed {
    ($($variant:ident: $request:ident => $answer:ident;)*) => {$(
        impl Multiplexed for v1::$request {
            type Answer = v1::$answer;

            fn into_body(self) -> Body {
                Body::$variant(self)
            }

            fn answer_in(outcome: Outcome) -> Option<v1::$answer> {
                match outcome {
                    Outcome::$variant(answer) => Some(answer),
                    _ => None,
                }
            }

            fn call(
                channel: Channel,
                request: Request<Self>,
            ) -> BoxFuture<'static, Result<Response<v1::$answer>, Status>> {
                rpc::unary(channel, request)
            }
        }
    )*};
}

multiplexed! {
    Get: GetRequest => GetResponse;
    Batch: BatchRequest => BatchResponse;
}

/// The streams to one endpoint.
pub(super) struct Multiplexer {
    in_progress: Semaphore,
    newest: Mutex<Option<Arc<Stream>>>,
}

struct Stream {
    opened_at: Instant,
    state: Mutex<StreamState>,
}

#[derive(Default)]
struct StreamState {
    /// Whether the stream has stopped taking requests.
    is_closed: bool,
    /// The node has responded to the call that opens the stream.
    is_accepted: bool,
    last_id: u64,
    /// Requests that the transport has not taken yet.
    unsent: BTreeMap<u64, Body>,
    transport: Option<Waker>,
    /// Requests without a reply, sent or not.
    waiting: BTreeMap<u64, oneshot::Sender<Reply>>,
}

#[expect(clippy::large_enum_variant, reason = "nearly all replies are answers")]
enum Reply {
    /// The node's response. Only the first response of a stream carries its headers.
    Answered(MultiplexResponse, MetadataMap),
    /// The node has refused the stream, and executed none of its requests.
    Refused,
    /// The transport has failed.
    Broken(Status),
}

/// A request on a stream. If it is dropped before the transport has taken it, it is never sent.
struct Ticket {
    stream: Arc<Stream>,
    id: u64,
    is_get: bool,
    reply: oneshot::Receiver<Reply>,
}

/// A queued request, and a copy of it while the node may still refuse the stream.
type Queued<M> = (Ticket, Option<Request<M>>);

impl Client {
    /// One attempt of a request, on the stream of its endpoint or as a call.
    pub(super) async fn multiplex<M: Multiplexed>(
        &self,
        choice: Choice,
        request: Request<M>,
    ) -> Result<Response<M::Answer>, Status> {
        let Choice { channel, multiplexer, .. } = choice;
        if !self.options.multiplexes || request.get_ref().encoded_len() > MULTIPLEXED_BYTES_MAX {
            return M::call(channel, request).await;
        }

        let _permit =
            multiplexer.in_progress.acquire().await.expect("the semaphore is never closed");
        let (mut ticket, spare) = match multiplexer.enqueue(&channel, request) {
            Ok(queued) => queued,
            Err(request) => return M::call(channel, *request).await,
        };

        match ((&mut ticket.reply).await, spare) {
            (Ok(Reply::Answered(response, headers)), _) => {
                if let Some(age_ms) = response.data_age_ms {
                    self.data_age_ms.store(age_ms, Ordering::Relaxed);
                }
                let answer = match response.result {
                    Some(Outcome::Failure(failure)) => {
                        return Err(failure_to_status(&failure_from_proto(failure)));
                    }
                    outcome => outcome.and_then(M::answer_in),
                };
                let answer =
                    answer.ok_or_else(|| Status::internal("the node's answer has no result"))?;
                Ok(Response::from_parts(headers, answer, Extensions::default()))
            }
            // The call gets the refusal that concerns this request, if there is one.
            (Ok(Reply::Refused), Some(request)) => M::call(channel, request).await,
            (Ok(Reply::Broken(status)), _) => Err(status),
            (Ok(Reply::Refused), None) | (Err(_), _) => Err(unanswered("it has ended")),
        }
    }
}

/// A status without a `Failure`, so that the request counts as possibly executed.
fn unanswered(reason: &str) -> Status {
    Status::unavailable(format!("the stream has no answer to the request: {reason}"))
}

impl Default for Multiplexer {
    fn default() -> Self {
        Multiplexer { in_progress: Semaphore::new(IN_PROGRESS_MAX), newest: Mutex::new(None) }
    }
}

impl Multiplexer {
    /// Queues a request that has its permit. If no stream is open and no other request is in
    /// flight, it returns the request as `Err`, to be sent as an ordinary call.
    fn enqueue<M: Multiplexed>(
        &self,
        channel: &Channel,
        request: Request<M>,
    ) -> Result<Queued<M>, Box<Request<M>>> {
        let mut newest = self.newest.lock();
        loop {
            if let Some(stream) = &*newest {
                let mut state = stream.state.lock();
                if !state.is_closed {
                    let (message, spare) = if state.is_accepted {
                        (request.into_inner(), None)
                    } else {
                        (request.get_ref().clone(), Some(request))
                    };
                    return Ok((state.push(stream, message.into_body()), spare));
                }
            }
            if self.in_progress.available_permits() + 1 == IN_PROGRESS_MAX {
                return Err(Box::new(request));
            }
            let stream = newest.insert(Stream::new(Instant::now()));
            tokio::spawn(Running(stream.clone()).run(channel.clone()));
        }
    }
}

impl Drop for Multiplexer {
    fn drop(&mut self) {
        if let Some(stream) = self.newest.get_mut() {
            stream.state.lock().close();
        }
    }
}

impl Stream {
    fn new(opened_at: Instant) -> Arc<Stream> {
        Arc::new(Stream { opened_at, state: Mutex::default() })
    }

    /// The next request for the transport; `None` once the stream is closed and all requests are
    /// sent.
    async fn next_unsent(&self) -> Option<MultiplexRequest> {
        loop {
            if let Some((id, body)) = self.state.lock().unsent.pop_first() {
                return Some(MultiplexRequest { id, request: Some(body) });
            }
            if !poll_fn(|context| self.state.lock().poll_unsent(context)).await {
                return None;
            }
            // The runtime runs a woken task next, so the transport would send each request alone.
            tokio::task::yield_now().await;
        }
    }
}

impl StreamState {
    /// Queues a request, and wakes the transport. `self` must be the locked state of `stream`.
    fn push(&mut self, stream: &Arc<Stream>, body: Body) -> Ticket {
        let (sender, reply) = oneshot::channel();
        let is_get = matches!(body, Body::Get(_));
        self.last_id += 1;
        self.unsent.insert(self.last_id, body);
        self.waiting.insert(self.last_id, sender);
        self.wake_transport();
        Ticket { stream: stream.clone(), id: self.last_id, is_get, reply }
    }

    fn close(&mut self) {
        self.is_closed = true;
        self.wake_transport();
    }

    /// Whether no request waits for the stream, and none ever will.
    fn is_abandoned(&self) -> bool {
        self.is_closed && self.waiting.is_empty()
    }

    fn wake_transport(&mut self) {
        if let Some(transport) = self.transport.take() {
            transport.wake();
        }
    }

    /// Waits for an unsent request. Returns false if there will be none.
    fn poll_unsent(&mut self, context: &Context<'_>) -> Poll<bool> {
        if self.unsent.is_empty() && !self.is_closed {
            self.transport = Some(context.waker().clone());
            return Poll::Pending;
        }
        Poll::Ready(!self.unsent.is_empty())
    }

    /// Closes the stream, and fails all its requests.
    fn end(&mut self, reply: impl Fn() -> Reply) {
        self.unsent.clear();
        self.close();
        for sender in std::mem::take(&mut self.waiting).into_values() {
            let _given_up = sender.send(reply());
        }
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        if self.reply.is_terminated() {
            return;
        }
        let mut state = self.stream.state.lock();
        let was_sent = state.unsent.remove(&self.id).is_none();
        let is_unanswered = state.waiting.remove(&self.id).is_some();
        let may_delay_others = self.is_get && was_sent && is_unanswered;
        if may_delay_others && self.stream.opened_at.elapsed() >= STREAM_LIFE_MIN {
            state.close();
        }
    }
}

/// The task of a stream. However it ends, no request waits any longer.
struct Running(Arc<Stream>);

impl Running {
    async fn run(self, channel: Channel) {
        tokio::select! {
            () = self.exchange(channel) => {}
            () = self.retire() => {}
        }
    }

    async fn exchange(&self, channel: Channel) {
        let stream = self.0.clone();
        let state = &self.0.state;
        let requests = futures::stream::unfold(stream, |stream| async move {
            stream.next_unsent().await.map(|request| (request, stream))
        });

        let (mut headers, mut responses, _) =
            match rpc::streaming(channel, Request::new(requests)).await {
                Ok(accepted) => accepted.into_parts(),
                Err(status) if is_refusal(&status) => return state.lock().end(|| Reply::Refused),
                // Like a call that has failed in this way: it may not even have connected.
                Err(status) => return state.lock().end(|| Reply::Broken(status.clone())),
            };
        state.lock().is_accepted = true;

        loop {
            match responses.message().await {
                Ok(Some(response)) => {
                    let sender = state.lock().waiting.remove(&response.id);
                    match sender {
                        Some(sender) => {
                            let headers = std::mem::take(&mut headers);
                            let _given_up = sender.send(Reply::Answered(response, headers));
                        }
                        // Returning resets the stream, so the node stops sending responses to
                        // cancelled requests.
                        None if state.lock().is_abandoned() => return,
                        None => {}
                    }
                }
                Ok(None) => return,
                // Even if it is a refusal, it says nothing about the requests that the node has read.
                Err(status) => {
                    let reason = std::error::Error::source(&status)
                        .map_or_else(|| status.message().to_owned(), causes);
                    return state.lock().end(|| Reply::Broken(unanswered(&reason)));
                }
            }
        }
    }

    /// Closes the stream when it is old. Returns once no request waits for it, because a node that hangs
    /// would never end it.
    async fn retire(&self) {
        tokio::time::sleep(STREAM_LIFE).await;
        self.0.state.lock().close();
        loop {
            tokio::time::sleep(DRAIN_CHECK).await;
            if self.0.state.lock().is_abandoned() {
                return;
            }
        }
    }
}

/// Whether the node, or a proxy, has responded to the opening call without reading its requests.
fn is_refusal(status: &Status) -> bool {
    status.code() == tonic::Code::Unimplemented || failure_in_status(status).is_some()
}

impl Drop for Running {
    fn drop(&mut self) {
        self.0.state.lock().end(|| Reply::Broken(unanswered("the node has ended it")));
    }
}

#[cfg(test)]
mod tests;
