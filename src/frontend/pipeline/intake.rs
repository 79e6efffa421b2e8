//! Limits how far `h2` reads ahead of the tasks that take its frames.
//!
//! `h2` decodes until its socket has no more bytes, and only then returns one request. One byte can expand to a
//! whole header, so a fast peer could fill the memory before any limit of ours applies. Here the socket seems
//! empty after each *portion*, until all requests in it are accepted and the other tasks have had their turn.

use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, ready};

use ratoon_model::limits::KIB;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::heads::Scanner;
use super::listener::Socket;

/// The size of a portion. The last read of a portion may exceed it.
pub(super) const PORTION_BYTES: usize = 32 * KIB;

/// Counts the bytes of the current portion. Only the task that reads the socket may use it.
#[derive(Clone, Default)]
pub(super) struct Intake(Arc<AtomicUsize>);

pub(super) struct PortionedSocket {
    socket: Box<dyn Socket>,
    intake: Intake,
    scanner: Scanner,
}

impl Intake {
    pub fn limit(&self, socket: Box<dyn Socket>, scanner: Scanner) -> PortionedSocket {
        PortionedSocket { socket, intake: self.clone(), scanner }
    }

    /// Resolves once the current portion has been read. Poll it after every attempt to read: it
    /// registers no waker, and neither does a socket whose portion has been read.
    pub async fn portion_read(&self) {
        poll_fn(|_| if self.is_portion_read() { Poll::Ready(()) } else { Poll::Pending }).await;
    }

    pub async fn allow_next_portion(&self) {
        tokio::task::yield_now().await;
        self.0.store(0, Ordering::Relaxed);
    }

    fn is_portion_read(&self) -> bool {
        self.0.load(Ordering::Relaxed) >= PORTION_BYTES
    }
}

impl AsyncRead for PortionedSocket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.intake.is_portion_read() {
            return Poll::Pending;
        }
        let before = buffer.filled().len();
        ready!(Pin::new(&mut self.socket).poll_read(context, buffer))?;
        let read = &buffer.filled()[before..];
        self.intake.0.fetch_add(read.len(), Ordering::Relaxed);
        self.scanner.handle_bytes(read);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for PortionedSocket {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.socket).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.socket).poll_write_vectored(context, parts)
    }

    fn is_write_vectored(&self) -> bool {
        self.socket.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_shutdown(context)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use futures::FutureExt;
    use tokio::io::AsyncReadExt;

    use super::*;

    #[tokio::test]
    async fn a_peer_that_never_pauses_is_read_one_portion_at_a_time() {
        let intake = Intake::default();
        let endless = tokio::io::join(tokio::io::repeat(0), tokio::io::sink());
        let mut socket = intake.limit(Box::new(endless), Scanner::new(Default::default()));
        let mut portion = vec![0; PORTION_BYTES];
        for _ in 0..3 {
            assert!(intake.portion_read().now_or_never().is_none());
            socket.read_exact(&mut portion).await.unwrap();
            assert!(socket.read_u8().now_or_never().is_none());
            intake.portion_read().await;
            intake.allow_next_portion().await;
        }
    }
}
