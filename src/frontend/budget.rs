//! Counts a request and its answer against the share of its client, while they are in memory.
//!
//! A request reserves bytes as its body arrives. It fails if there are none, because requests that each
//! hold a part and wait for more could deadlock. A read waits for the bytes of the largest answer before
//! it runs, and returns the rest once its answer is encoded.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use bytes::Bytes;
use hyper::body::{Body, Frame, Incoming};
use parking_lot::{Mutex, MutexGuard};

use super::grpc::framing::trailers;
use super::listener::{ConnectionInfo, STREAM_WINDOW_BYTES};
use super::shares::{Resource, Share, Units};
use ratoon_client::status::failure_to_status;
use ratoon_core::limits;
use ratoon_core::types::{Code, Failure};

/// What one request holds.
pub(super) struct Budget {
    connection: Arc<ConnectionInfo>,
    request: Units,
    request_bytes: Mutex<Option<Units>>,
    answer_bytes: Mutex<Option<Units>>,
}

/// The requests of a connection whose answers wait for the client.
#[derive(Default)]
pub(super) struct Deadlines(Mutex<BTreeMap<usize, Waiting>>);

struct Waiting {
    bytes: usize,
    /// When the client last took a part of this answer.
    since: Instant,
}

/// The body of a request or an answer. Anonymous clients have no budget: their connections are limited.
pub(super) struct Metered<B> {
    pub body: B,
    pub budget: Option<Arc<Budget>>,
}

/// The bytes of an answer own its reservation. The body must not: the HTTP library drops it as soon
/// as the client accepts one byte, and queues the rest.
struct Unsent {
    data: Bytes,
    budget: Arc<Budget>,
    _reserved: Option<Units>,
}

type Polled = Poll<Option<Result<Frame<Bytes>, Failure>>>;

impl Budget {
    pub fn new(share: &Arc<Share>, connection: Arc<ConnectionInfo>) -> Result<Arc<Self>, Failure> {
        let request = share.try_take(Resource::Requests, 1).ok_or_else(|| {
            Failure::new(Code::Overloaded, "too many concurrent requests at this node")
                .hint("retry in a moment, or use another node")
        })?;
        Ok(Arc::new(Budget {
            connection,
            request,
            request_bytes: Default::default(),
            answer_bytes: Default::default(),
        }))
    }

    pub fn connection(&self) -> &Arc<ConnectionInfo> {
        &self.connection
    }

    /// Waits until there is memory for the result of a read.
    pub async fn reserve_read(&self) {
        self.release_read();
        let reserved = self.take_answer_bytes().await;
        *lock(&self.answer_bytes) = Some(reserved);
    }

    /// Like `reserve_read`, for a result of this size that was already read. False: there is no memory now.
    pub fn try_reserve_read(&self, bytes: usize) -> bool {
        if bytes <= limits::API_SMALL_ANSWER_BYTES_MAX {
            return true;
        }
        let mut reserved = lock(&self.answer_bytes);
        *reserved = self.request.share().try_take(Resource::AnswerBytes, limits::API_READ_BYTES);
        reserved.is_some()
    }

    /// The same memory, for as long as the caller holds it.
    pub async fn take_answer_bytes(&self) -> Units {
        self.request.share().take(Resource::AnswerBytes, limits::API_READ_BYTES as u32).await
    }

    /// Takes over the reservation of a read whose result of this size is sent in pieces.
    pub fn keep_read(&self, bytes: usize) -> Result<Units, Failure> {
        let read = lock(&self.answer_bytes).take();
        let kept = read.and_then(|mut units| units.resize(bytes).then_some(units));
        kept.map_or_else(|| self.hold(bytes), Ok)
    }

    /// Reduces the reservation of a read to `bytes`, the size of its answer.
    pub fn shrink_read(&self, bytes: usize) {
        if let Some(units) = &mut *lock(&self.answer_bytes) {
            units.resize(bytes.min(units.count()));
        }
    }

    /// For a read whose result is not part of the answer.
    pub fn release_read(&self) {
        lock(&self.answer_bytes).take();
    }

    pub fn release_request(&self) {
        lock(&self.request_bytes).take();
    }

    /// Reserves the bytes that a client can send on a stream before the service reads them.
    pub fn reserve_window(&self) -> Result<(), Failure> {
        self.receive(STREAM_WINDOW_BYTES as usize)
            .ok_or_else(|| Failure::new(Code::Overloaded, "the client has too many open streams"))
    }

    /// Reserves memory that a service needs while it serves a stream.
    pub fn hold(&self, bytes: usize) -> Result<Units, Failure> {
        let held = self.request.share().try_take(Resource::RequestBytes, bytes);
        held.ok_or_else(|| Failure::new(Code::Overloaded, "the client has too many open streams"))
    }

    fn receive(&self, bytes: usize) -> Option<()> {
        match &mut *lock(&self.request_bytes) {
            Some(units) => units.resize(units.count() + bytes).then_some(())?,
            none => *none = Some(self.request.share().try_take(Resource::RequestBytes, bytes)?),
        }
        Some(())
    }

    /// Counts a part of the answer until the client has taken it. None: there is no memory for it.
    pub fn send(self: &Arc<Self>, data: Bytes) -> Option<Bytes> {
        let read = lock(&self.answer_bytes).take();
        let reserved = match read {
            _ if data.len() <= limits::API_SMALL_ANSWER_BYTES_MAX => None,
            Some(mut units) => Some(units.resize(data.len()).then_some(units)?),
            // Waiting reads get all free answer bytes, but the work of this request is already done.
            None => Some(
                [Resource::AnswerBytes, Resource::RequestBytes]
                    .into_iter()
                    .find_map(|resource| self.request.share().try_take(resource, data.len()))?,
            ),
        };
        self.connection.deadlines.add(self.id(), data.len(), Instant::now());
        Some(Bytes::from_owner(Unsent { data, budget: self.clone(), _reserved: reserved }))
    }

    /// Unique for as long as the request has unsent bytes, because those keep it in memory.
    fn id(&self) -> usize {
        std::ptr::from_ref(self).addr()
    }
}

impl Deadlines {
    pub fn is_one_missed(&self, now: Instant) -> bool {
        lock(&self.0).values().any(|waiting| {
            let transfer_ms = waiting.bytes as u64 / limits::API_ANSWER_BYTES_PER_MS_MIN;
            waiting.since + Duration::from_millis(limits::API_ANSWER_MS_MAX + transfer_ms) <= now
        })
    }

    fn add(&self, request: usize, bytes: usize, now: Instant) {
        lock(&self.0).entry(request).or_insert(Waiting { bytes: 0, since: now }).bytes += bytes;
    }

    fn note_taken(&self, request: usize, bytes: usize, now: Instant) {
        let mut requests = lock(&self.0);
        if let Some(waiting) = requests.remove(&request).filter(|waiting| waiting.bytes > bytes) {
            requests.insert(request, Waiting { bytes: waiting.bytes - bytes, since: now });
        }
    }
}

impl AsRef<[u8]> for Unsent {
    fn as_ref(&self) -> &[u8] {
        &self.data
    }
}

impl Drop for Unsent {
    fn drop(&mut self) {
        let Unsent { data, budget, .. } = self;
        budget.connection.deadlines.note_taken(budget.id(), data.len(), Instant::now());
    }
}

impl Body for Metered<Incoming> {
    type Data = Bytes;
    type Error = Failure;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Polled {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(context));
        Poll::Ready(frame.map(|frame| {
            let frame = frame.map_err(interrupted)?;
            if let (Some(budget), Some(data)) = (&self.budget, frame.data_ref()) {
                budget.receive(data.len()).ok_or_else(exhausted)?;
            }
            Ok(frame)
        }))
    }
}

impl Body for Metered<axum::body::Body> {
    type Data = Bytes;
    type Error = Failure;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Polled {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(context));
        Poll::Ready(frame.map(|frame| {
            let mut frame = frame.map_err(interrupted)?;
            if let (Some(budget), Some(data)) = (&self.budget, frame.data_mut()) {
                let Some(counted) = budget.send(std::mem::take(data)) else {
                    return Ok(Frame::trailers(trailers(&failure_to_status(&exhausted()))));
                };
                *data = counted;
            }
            Ok(frame)
        }))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }
}

pub(super) fn exhausted() -> Failure {
    let message = "the memory budget for requests and responses is exhausted";
    let hint = "retry in a moment, with fewer or smaller concurrent requests";
    Failure::new(Code::Overloaded, message).hint(hint)
}

fn interrupted(error: impl std::fmt::Display) -> Failure {
    Failure::new(Code::Unavailable, format!("the stream was interrupted: {error}"))
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_time_for_an_answer_counts_from_the_last_part_of_it_that_was_taken() {
        let deadlines = Deadlines::default();
        let began = Instant::now();
        let after = |limits: u32| began + Duration::from_millis(limits::API_ANSWER_MS_MAX) * limits;
        deadlines.add(1, 3, began);
        deadlines.note_taken(1, 1, after(5));
        assert!(!deadlines.is_one_missed(after(5)));
        deadlines.add(2, 1, after(6));
        deadlines.note_taken(2, 1, after(6));
        assert!(deadlines.is_one_missed(after(6)), "another answer is no excuse");
        deadlines.note_taken(1, 2, after(6));
        assert!(!deadlines.is_one_missed(after(99)));
    }
}
