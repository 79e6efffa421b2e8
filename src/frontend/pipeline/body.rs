//! The bodies of requests and responses.
//!
//! The memory reservation belongs to the bytes, not to the body: the HTTP library drops a body as
//! soon as the client accepts one byte, and queues the rest.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Instant;

use bytes::Bytes;
use futures::stream::{self, BoxStream};
use futures::task::AtomicWaker;
use http_body_util::BodyExt;
use hyper::body::{Body, Frame, Incoming, SizeHint};
use ratoon_client::status::failure_to_status;
use ratoon_model::limits::API_SMALL_ANSWER_BYTES_MAX;
use ratoon_model::types::{Code, Failure};
use ratoon_node::meters::Protocol;

use super::{Exchange, Units, unread};
use crate::grpc::framing::trailers;

/// The memory overhead of a piece of a body, which may carry as little as one byte.
const PIECE_OVERHEAD_BYTES: usize = 256;

/// Returns the same bytes, which now keep `owned` alive until their last slice is dropped.
pub(crate) fn holding(data: Bytes, owned: impl Send + 'static) -> Bytes {
    struct Holding<T> {
        data: Bytes,
        _owned: T,
    }

    impl<T> AsRef<[u8]> for Holding<T> {
        fn as_ref(&self) -> &[u8] {
            &self.data
        }
    }

    Bytes::from_owner(Holding { data, _owned: owned })
}

pub(crate) struct RequestBody {
    pub(super) source: Source,
    pub(super) length: Option<u64>,
    pub(super) exchange: Arc<Exchange>,
}

pub(super) enum Source {
    Http1(Incoming),
    Http2(unread::Reader),
}

impl RequestBody {
    /// The announced number of bytes.
    pub fn length(&self) -> Option<u64> {
        self.length
    }

    /// Returns the body as a stream of pieces. Each piece counts against the client until it is
    /// dropped. A caller that keeps a copy must call `Budget::receive`.
    ///
    /// Fails if the body ends early, so that no part of it is ever mistaken for the whole.
    pub fn into_pieces(self) -> BoxStream<'static, Result<Bytes, Failure>> {
        Box::pin(stream::try_unfold(self, |mut body| async move {
            Ok(body.next_piece().await?.map(|piece| (piece, body)))
        }))
    }

    async fn next_piece(&mut self) -> Result<Option<Bytes>, Failure> {
        let idle_timeout = self.exchange.connection.pipeline.idle_timeout;
        let arrived = match self.exchange.connection.protocol {
            // gRPC needs no timeout here: its streams may be idle, and its connections have pings.
            Protocol::Grpc => self.receive().await,
            _ => tokio::time::timeout(idle_timeout, self.receive()).await.map_err(|_| {
                Failure::new(Code::Unavailable, "the body of the request does not arrive")
            })?,
        };
        let Some(data) = arrived? else { return Ok(None) };
        let Some(budget) = self.exchange.budget() else { return Ok(Some(data)) };
        let reserved = budget.hold(data.len() + PIECE_OVERHEAD_BYTES)?;
        Ok(Some(holding(data, reserved)))
    }

    /// Receives the next piece. Returns a copy, because a slice of one byte would keep the whole
    /// buffer of the HTTP library in memory.
    async fn receive(&mut self) -> Result<Option<Bytes>, Failure> {
        match &mut self.source {
            Source::Http2(reader) => reader.next().await,
            Source::Http1(incoming) => match incoming.frame().await {
                // Trailers mean nothing here.
                Some(Ok(frame)) => {
                    Ok(Some(Bytes::copy_from_slice(&frame.into_data().unwrap_or_default())))
                }
                Some(Err(_)) => Err(incomplete(&self.exchange)),
                None => Ok(None),
            },
        }
    }
}

pub(super) fn incomplete(exchange: &Exchange) -> Failure {
    let code = match exchange.connection.protocol {
        // gRPC messages have length prefixes, so only a broken stream gets here.
        Protocol::Grpc => Code::Unavailable,
        Protocol::Http | Protocol::S3 => Code::InvalidArgument,
    };
    Failure::new(code, "the body of the request is incomplete").hint("send it again")
}

/// The body of a response. If it fails midway, gRPC sends the failure as the status. The other
/// protocols abort the response, which every client notices.
pub(super) struct ResponseBody {
    pub body: axum::body::Body,
    pub exchange: Arc<Exchange>,
}

impl Body for ResponseBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        ready!(self.exchange.small_parts.poll_room(context));
        let polled = ready!(Pin::new(&mut self.body).poll_frame(context));
        Poll::Ready(polled.map(|frame| self.count(frame?)))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

impl ResponseBody {
    fn count(&self, frame: Frame<Bytes>) -> Result<Frame<Bytes>, axum::Error> {
        let Some(data) = frame.data_ref() else { return Ok(frame) };
        match Unsent::new(&self.exchange, data.len()) {
            Ok(unsent) => Ok(frame.map_data(|data| holding(data, unsent))),
            Err(failure) if self.exchange.connection.protocol == Protocol::Grpc => {
                Ok(Frame::trailers(trailers(&failure_to_status(&failure))))
            }
            Err(failure) => Err(axum::Error::new(failure)),
        }
    }
}

/// The unsent parts of a response that are too small for a reservation. The HTTP library would
/// queue thousands of them for each stream of a client that does not read. So the response pauses
/// once their total size is no longer small.
#[derive(Default)]
pub(super) struct SmallParts {
    bytes: AtomicUsize,
    body: AtomicWaker,
}

impl SmallParts {
    fn poll_room(&self, context: &Context<'_>) -> Poll<()> {
        self.body.register(context.waker());
        if self.bytes.load(Ordering::Acquire) > API_SMALL_ANSWER_BYTES_MAX {
            Poll::Pending
        } else {
            Poll::Ready(())
        }
    }

    fn add(&self, part_bytes: usize) {
        self.bytes.fetch_add(Self::cost(part_bytes), Ordering::AcqRel);
    }

    fn remove(&self, part_bytes: usize) {
        let before = self.bytes.fetch_sub(Self::cost(part_bytes), Ordering::AcqRel);
        if before > API_SMALL_ANSWER_BYTES_MAX {
            self.body.wake();
        }
    }

    fn cost(part_bytes: usize) -> usize {
        if part_bytes > API_SMALL_ANSWER_BYTES_MAX { 0 } else { part_bytes + PIECE_OVERHEAD_BYTES }
    }
}

/// A part of a response that the client has not read yet.
struct Unsent {
    exchange: Arc<Exchange>,
    bytes: usize,
    _reserved: Option<Units>,
}

impl Unsent {
    fn new(exchange: &Arc<Exchange>, bytes: usize) -> Result<Unsent, Failure> {
        let reserved = match exchange.budget() {
            Some(budget) => budget.send(bytes)?,
            None => None,
        };
        let unsent = Unsent { exchange: exchange.clone(), bytes, _reserved: reserved };
        exchange.connection.deadlines.add(unsent.request_id(), bytes, Instant::now());
        exchange.small_parts.add(bytes);
        Ok(unsent)
    }

    /// Returns an id for the request. It is unique for as long as the request has unsent bytes,
    /// because those bytes keep the request in memory.
    fn request_id(&self) -> usize {
        Arc::as_ptr(&self.exchange).addr()
    }
}

impl Drop for Unsent {
    fn drop(&mut self) {
        self.exchange.small_parts.remove(self.bytes);
        self.exchange.connection.deadlines.note_taken(
            self.request_id(),
            self.bytes,
            Instant::now(),
        );
    }
}
