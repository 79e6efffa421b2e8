//! The memory budget of one request, within the share of its client. Memory is reserved before it
//! is allocated.
//!
//! | resource | for | if there is none |
//! |---|---|---|
//! | `WorkingBytes` | methods that need more than one page, like diffs | waits, at its admission |
//! | `AnswerBytes` | the result of a read, until the client has taken it | waits, before the read |
//! | `FileBytes` | the buffers of uploads and downloads; see `content.rs` | takes smaller steps; a download waits |
//! | `RequestBytes` | the request, as it arrives and is decoded | fails with `overloaded` |
//!
//! Requests that each hold a part and wait for more could deadlock. So a request waits for
//! resources only in the order of this table, and a reservation that must grow fails instead.

use std::io;
use std::sync::Arc;

use parking_lot::Mutex;
use ratoon_model::limits::{API_READ_BYTES, API_SMALL_ANSWER_BYTES_MAX};
use ratoon_model::types::{Code, Failure};

use super::shares::{Resource, Share, Units};

pub(crate) struct Budget {
    /// The request's slot among the concurrent requests of its client.
    request: Units,
    held: Mutex<Held>,
}

struct Held {
    /// The reservation for the messages of the request.
    received: Units,
    /// The reservation for what the request needs until its response has been read.
    kept: Units,
    working: Option<Units>,
    /// The reservation for the next part of the response.
    answer: Option<Units>,
    is_answer_prepaid: bool,
}

/// Collects a response that may be far larger than what was read for it. A write fails when the
/// budget is spent.
pub(crate) struct AnswerBuffer<'a> {
    budget: &'a Budget,
    bytes: Vec<u8>,
}

impl Budget {
    pub(super) fn new(share: &Arc<Share>) -> Result<Arc<Self>, Failure> {
        let request = share.try_take(Resource::Requests, 1).ok_or_else(|| {
            Failure::new(Code::Overloaded, "too many concurrent requests at this node")
                .hint("retry in a moment, or use another node")
        })?;
        let held = Held {
            received: share.none_of(Resource::RequestBytes),
            kept: share.none_of(Resource::RequestBytes),
            working: None,
            answer: None,
            is_answer_prepaid: false,
        };
        Ok(Arc::new(Budget { request, held: Mutex::new(held) }))
    }

    /// Returns an empty reservation, which can grow.
    pub fn none_of(&self, resource: Resource) -> Units {
        self.request.share().none_of(resource)
    }

    pub async fn take(&self, resource: Resource, bytes: usize) -> Units {
        self.request.share().take(resource, bytes).await
    }

    pub fn try_take(&self, resource: Resource, bytes: usize) -> Option<Units> {
        self.request.share().try_take(resource, bytes)
    }

    /// Reserves request bytes for as long as the caller holds them.
    pub fn hold(&self, bytes: usize) -> Result<Units, Failure> {
        self.try_take(Resource::RequestBytes, bytes).ok_or_else(exhausted)
    }

    /// Like `hold`, but does not invite a retry of a request that can never fit.
    pub fn hold_for_conversion(&self, bytes: usize) -> Result<Units, Failure> {
        let own_bytes = {
            let held = self.held.lock();
            held.received.count() + held.kept.count()
        };
        if own_bytes + bytes > self.request.share().limit(Resource::RequestBytes) {
            let message = "this JSON needs more memory than the node gives to one client";
            return Err(Failure::new(Code::BatchTooLarge, message)
                .hint("use smaller requests or application/proto, or raise memory.bytes_max"));
        }
        self.hold(bytes)
    }

    /// Reserves request bytes until the client has read the response.
    pub fn keep(&self, bytes: usize) -> Result<(), Failure> {
        grow(&mut self.held.lock().kept, bytes)
    }

    /// Like `keep`, for a message, or for what is decoded from it.
    pub fn receive(&self, bytes: usize) -> Result<(), Failure> {
        grow(&mut self.held.lock().received, bytes)
    }

    /// Releases the reservation for the messages of a stream so far, once they are no longer in
    /// memory. Returns their size.
    pub fn release_request(&self) -> usize {
        let received = &mut self.held.lock().received;
        let bytes = received.count();
        received.resize(0);
        bytes
    }

    /// Waits for working memory, and reserves it. The budget owns the reservation, because a read
    /// that has started goes on when its caller disconnects.
    pub(super) async fn reserve_working(&self, bytes: usize) {
        let reserved = self.take(Resource::WorkingBytes, bytes).await;
        self.held.lock().working = Some(reserved);
    }

    pub(super) fn release_working(&self) {
        self.held.lock().working = None;
    }

    /// Waits until there is memory for the result of a read.
    pub async fn reserve_read(&self) {
        self.release_read();
        let reserved = self.take(Resource::AnswerBytes, API_READ_BYTES).await;
        self.held.lock().answer = Some(reserved);
    }

    /// Like `reserve_read`, for a result of this size that was already read. False: there is no memory now.
    pub fn try_reserve_read(&self, bytes: usize) -> bool {
        if bytes <= API_SMALL_ANSWER_BYTES_MAX {
            return true;
        }
        let answer = &mut self.held.lock().answer;
        *answer = self.try_take(Resource::AnswerBytes, API_READ_BYTES);
        answer.is_some()
    }

    /// Releases the reservation of a read whose result is not part of the response.
    pub fn release_read(&self) {
        self.held.lock().answer = None;
    }

    /// Reduces the reservation of a read to `bytes`, the size of its response.
    pub fn shrink_read(&self, bytes: usize) {
        if let Some(units) = &mut self.held.lock().answer {
            units.resize(bytes.min(units.count()));
        }
    }

    /// Takes over the reservation of a read, at the size of its result. Returns `None` if the
    /// result is too small to count.
    pub fn keep_read(&self, bytes: usize) -> Result<Option<Units>, Failure> {
        if bytes <= API_SMALL_ANSWER_BYTES_MAX {
            self.release_read();
            return Ok(None);
        }
        self.cover_answer(bytes)?;
        self.shrink_read(bytes);
        Ok(self.held.lock().answer.take())
    }

    /// Makes the reservation for the response at least this large, without waiting.
    pub fn cover_answer(&self, bytes: usize) -> Result<(), Failure> {
        if bytes <= API_SMALL_ANSWER_BYTES_MAX {
            return Ok(());
        }
        if bytes > self.request.share().limit(Resource::AnswerBytes) {
            let message = "the answer needs more memory than this node gives to one client";
            return Err(Failure::new(Code::ValueTooLarge, message)
                .hint("ask for keys only, use gRPC, or raise memory.bytes_max"));
        }
        let answer = &mut self.held.lock().answer;
        let units = answer.get_or_insert_with(|| self.none_of(Resource::AnswerBytes));
        if !units.resize(bytes.max(units.count())) {
            // Waiting reads get all free `AnswerBytes`, but this request's work is already done, so
            // use `RequestBytes`.
            *units = self.hold(bytes)?;
        }
        Ok(())
    }

    /// Declares that each part of the response owns a reservation, as those of `content::download`
    /// do.
    pub fn set_answer_prepaid(&self) {
        self.held.lock().is_answer_prepaid = true;
    }

    /// Returns the reservation for a part of the response, until the client has read it.
    pub(super) fn send(&self, bytes: usize) -> Result<Option<Units>, Failure> {
        if self.held.lock().is_answer_prepaid {
            return Ok(None);
        }
        self.keep_read(bytes)
    }

    pub fn answer_buffer(&self) -> AnswerBuffer<'_> {
        AnswerBuffer { budget: self, bytes: Vec::new() }
    }
}

impl AnswerBuffer<'_> {
    pub fn finish(self) -> Vec<u8> {
        self.bytes
    }
}

impl io::Write for AnswerBuffer<'_> {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        const STEP_BYTES_MIN: usize = 512;
        let needed = self.bytes.len() + data.len();
        if needed > self.bytes.capacity() {
            let capacity = needed + STEP_BYTES_MIN.max(self.bytes.len() / 4);
            self.budget.cover_answer(capacity).map_err(io::Error::other)?;
            self.bytes.reserve_exact(capacity - self.bytes.len());
        }
        self.bytes.write(data)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn grow(units: &mut Units, bytes: usize) -> Result<(), Failure> {
    if !units.resize(units.count().saturating_add(bytes)) {
        return Err(exhausted());
    }
    Ok(())
}

pub(crate) fn exhausted() -> Failure {
    Failure::new(Code::Overloaded, "the memory budget for requests and responses is exhausted")
        .hint("retry in a moment, with fewer or smaller concurrent requests")
}

#[cfg(test)]
impl Budget {
    /// The budget of the only request on a node with 512 MiB.
    pub fn for_tests() -> Arc<Budget> {
        let shares = super::Shares::new(&ratoon_node::MemoryPlan::new(512 << 20));
        let client = ratoon_model::types::Name::parse("client", "test").expect("it is a name");
        Budget::new(&shares.of(&client)).expect("there is no other request")
    }
}
