//! A TCP connection with timeouts for an idle peer, and for one that does not read.

use std::future::Future;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::{Instant, Sleep};

/// The minimum number of bytes that the peer must read in each period, while there are bytes to
/// send.
const TAKEN_MIN: usize = 64 * 1024;

/// A period in which a peer is expected to be silent, because it waits for a long poll.
#[derive(Clone, Default)]
pub struct Quiet(Arc<Mutex<Option<Instant>>>);

impl Quiet {
    /// Makes the period last for this time from now.
    pub fn set(&self, duration: Duration) {
        *self.0.lock() = Some(Instant::now() + duration);
    }

    /// The end of the period, unless it has passed.
    pub fn end(&self) -> Option<Instant> {
        self.0.lock().filter(|end| *end > Instant::now())
    }
}

/// A stream with timeouts. Reads fail with `TimedOut` after a period in which the peer has neither
/// sent bytes nor read any that waited for it. Writes fail with it if the peer reads too few.
pub struct IdleStream {
    stream: TcpStream,
    idle: Duration,
    quiet: Quiet,
    silence: Pin<Box<Sleep>>,
    /// Set while the peer delays a write, with the bytes that it has read since.
    stall: Option<(Pin<Box<Sleep>>, usize)>,
}

impl IdleStream {
    pub fn new(stream: TcpStream, idle: Duration) -> Self {
        let silence = Box::pin(tokio::time::sleep(idle));
        IdleStream { stream, idle, quiet: Quiet::default(), silence, stall: None }
    }

    /// Lets the peer be silent for longer, while `quiet` says so.
    pub fn with_quiet(self, quiet: Quiet) -> Self {
        IdleStream { quiet, ..self }
    }

    /// Watches the progress of a write.
    fn note_write(
        &mut self,
        context: &mut Context<'_>,
        written: Poll<io::Result<usize>>,
    ) -> Poll<io::Result<usize>> {
        match (&written, &mut self.stall) {
            (Poll::Ready(Ok(bytes)), Some((_, taken))) => {
                self.silence.as_mut().reset(Instant::now() + self.idle);
                *taken += bytes;
                if *taken >= TAKEN_MIN {
                    self.stall = None;
                }
            }
            (Poll::Ready(_), _) => {}
            (Poll::Pending, stall) => {
                let new = || (Box::pin(tokio::time::sleep(self.idle)), 0);
                let (stalled, _) = stall.get_or_insert_with(new);
                if stalled.as_mut().poll(context).is_ready() {
                    return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
                }
            }
        }
        written
    }
}

impl AsyncRead for IdleStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if let Poll::Ready(read) = Pin::new(&mut self.stream).poll_read(context, buffer) {
            let until = Instant::now() + self.idle;
            self.silence.as_mut().reset(until);
            return Poll::Ready(read);
        }
        loop {
            ready!(self.silence.as_mut().poll(context));
            match self.quiet.end() {
                Some(end) => self.silence.as_mut().reset(end),
                None => return Poll::Ready(Err(io::ErrorKind::TimedOut.into())),
            }
        }
    }
}

impl AsyncWrite for IdleStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write(context, bytes);
        self.note_write(context, written)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write_vectored(context, slices);
        self.note_write(context, written)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn a_silent_client_is_disconnected_and_an_active_one_is_not() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut caller = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let (stream, _) = listener.accept().await.unwrap();
        let mut served = IdleStream::new(stream, Duration::from_millis(300));
        for _ in 0..4 {
            tokio::time::sleep(Duration::from_millis(100)).await;
            caller.write_all(b"x").await.unwrap();
            assert_eq!(served.read_u8().await.unwrap(), b'x');
        }
        let silent = tokio::time::timeout(Duration::from_secs(10), served.read_u8()).await;
        assert_eq!(silent.unwrap().unwrap_err().kind(), io::ErrorKind::TimedOut);
    }

    #[tokio::test]
    async fn a_peer_that_takes_waiting_bytes_is_not_silent() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut caller = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let mut served =
            IdleStream::new(listener.accept().await.unwrap().0, Duration::from_secs(3600));
        let first = Instant::now();
        served.silence.as_mut().reset(first);
        let sent = vec![0; 64 << 20];
        let mut taken = vec![0; 64 << 20];
        tokio::try_join!(served.write_all(&sent), caller.read_exact(&mut taken)).unwrap();
        assert!(served.silence.deadline() >= first + served.idle);
    }

    #[tokio::test]
    async fn a_peer_that_takes_nothing_is_disconnected() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let _caller = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let (stream, _) = listener.accept().await.unwrap();
        let mut served = IdleStream::new(stream, Duration::from_millis(300));
        // The buffers of the system take some of it.
        let written = served.write_all(&vec![0; 64 << 20]).await;
        assert_eq!(written.unwrap_err().kind(), io::ErrorKind::TimedOut);
    }
}
