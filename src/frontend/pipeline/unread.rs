//! The bytes of an HTTP/2 request that have arrived, but that its service has not read yet.
//!
//! The window of a stream limits their number, but not their memory: inside `h2`, a frame of a few bytes keeps
//! the whole buffer into which it was read, and counts against nobody. So a `Collector` copies each frame as soon
//! as it arrives, whatever the request waits for. The window opens again only when the `Reader` takes the copy.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use h2::{FlowControl, RecvStream};
use parking_lot::Mutex;
use ratoon_model::limits::KIB;
use ratoon_model::types::Failure;

use super::body::incomplete;
use super::{Exchange, Units};

/// The size of a buffer for copied frames. Smaller frames share one allocation.
const PIECE_BYTES: usize = 4 * KIB;

/// Copies the frames of a body out of `h2`. If it is dropped before the end of the body, the reader
/// fails.
pub(super) struct Collector {
    frames: RecvStream,
    exchange: Arc<Exchange>,
    queue: Arc<Mutex<Queue>>,
}

pub(super) struct Reader {
    queue: Arc<Mutex<Queue>>,
}

struct Queue {
    window: FlowControl,
    /// Set once nobody will read the rest of the body.
    is_discarding: bool,
    pieces: VecDeque<Vec<u8>>,
    bytes: usize,
    /// The reservation for the unread bytes; see `Exchange::reserve_unread`.
    reserved: Option<Units>,
    /// How the body has ended; `None` while more may arrive.
    end: Option<Result<(), Failure>>,
    reader: Option<Waker>,
}

pub(super) fn queue(mut frames: RecvStream, exchange: Arc<Exchange>) -> (Collector, Reader) {
    let queue = Arc::new(Mutex::new(Queue {
        window: frames.flow_control().clone(),
        is_discarding: false,
        pieces: VecDeque::new(),
        bytes: 0,
        reserved: None,
        end: None,
        reader: None,
    }));
    let reader = Reader { queue: queue.clone() };
    (Collector { frames, exchange, queue }, reader)
}

impl Collector {
    /// Collects frames until the peer has ended the body, or reset the stream.
    pub async fn run(&mut self) {
        let end = self.collect().await;
        self.queue.lock().finish(end);
        // After a failure, frames must not pile up in `h2` either.
        while let Some(Ok(frame)) = self.frames.data().await {
            self.queue.lock().open_window(frame.len());
        }
        let _ignored = self.frames.trailers().await;
    }

    async fn collect(&mut self) -> Result<(), Failure> {
        while let Some(frame) = self.frames.data().await {
            let frame = frame.map_err(|_| incomplete(&self.exchange))?;
            self.queue.lock().push(&frame, &self.exchange)?;
        }
        // Trailers mean nothing here.
        self.frames.trailers().await.map(drop).map_err(|_| incomplete(&self.exchange))
    }
}

impl Drop for Collector {
    fn drop(&mut self) {
        let mut queue = self.queue.lock();
        if queue.end.is_none() {
            queue.finish(Err(incomplete(&self.exchange)));
        }
    }
}

impl Reader {
    /// Returns the next piece; `None` when the body is complete. Cancellation safe.
    pub async fn next(&mut self) -> Result<Option<Bytes>, Failure> {
        poll_fn(|context| self.queue.lock().poll_pop(context)).await
    }
}

impl Drop for Reader {
    fn drop(&mut self) {
        self.queue.lock().discard();
    }
}

impl Queue {
    fn push(&mut self, frame: &[u8], exchange: &Exchange) -> Result<(), Failure> {
        if self.is_discarding {
            self.open_window(frame.len());
            return Ok(());
        }
        self.bytes += frame.len();
        self.reserved = None;
        self.reserved = exchange.reserve_unread(self.bytes)?;
        match self.pieces.back_mut() {
            Some(last) if last.len() + frame.len() <= PIECE_BYTES => {
                last.reserve_exact(frame.len());
                last.extend_from_slice(frame);
            }
            _ => self.pieces.push_back(frame.to_vec()),
        }
        self.wake_reader();
        Ok(())
    }

    fn finish(&mut self, end: Result<(), Failure>) {
        if end.is_err() {
            self.discard();
        }
        self.end = Some(end);
        self.wake_reader();
    }

    /// Drops the unread bytes and reopens the window, because the other streams need the window of
    /// the connection.
    fn discard(&mut self) {
        self.is_discarding = true;
        self.pieces.clear();
        self.reserved = None;
        self.open_window(self.bytes);
        self.bytes = 0;
    }

    fn open_window(&mut self, bytes: usize) {
        if bytes > 0 {
            // A stream that has ended needs no window.
            let _ended = self.window.release_capacity(bytes);
        }
    }

    fn wake_reader(&mut self) {
        if let Some(reader) = self.reader.take() {
            reader.wake();
        }
    }

    fn poll_pop(&mut self, context: &Context<'_>) -> Poll<Result<Option<Bytes>, Failure>> {
        if let Some(piece) = self.pieces.pop_front() {
            self.bytes -= piece.len();
            self.open_window(piece.len());
            if let Some(reserved) = &mut self.reserved {
                reserved.resize(self.bytes);
            }
            return Poll::Ready(Ok(Some(piece.into())));
        }
        match self.end.clone() {
            Some(end) => Poll::Ready(end.map(|()| None)),
            None => {
                self.reader = Some(context.waker().clone());
                Poll::Pending
            }
        }
    }
}
