//! Transfers over one reliable byte stream: TCP, TLS, a Unix socket, a tunnel.
//!
//! The streams of a transfer are multiplexed with [yamux](https://github.com/hashicorp/yamux).
//!
//! ```no_run
//! use ratoon_snapshot::transport::byte_stream::{self, StreamConnector};
//! use ratoon_snapshot::{Config, Transfers};
//! use tokio::net::{TcpListener, TcpStream};
//!
//! # async fn run() -> Result<(), Box<dyn std::error::Error>> {
//! // Wrap the stream in TLS here...
//! let connector = StreamConnector::new(|source| TcpStream::connect(source.address));
//! let transfers = Transfers::start(Config::new(1, "10.0.0.1:7000", "snapshots"), connector).await?;
//!
//! let listener = TcpListener::bind("10.0.0.1:7000").await?;
//! loop {
//!     let (stream, _) = listener.accept().await?;
//!     let transfers = transfers.clone();
//!     tokio::spawn(async move {
//!         // ...and here.
//!         transfers.serve(byte_stream::accept(stream)).await;
//!     });
//! }
//! # }
//! ```

use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;
use std::{fmt, io};

use async_trait::async_trait;
use bytes::Bytes;
use futures::io::{AsyncReadExt as _, AsyncWriteExt as _, ReadHalf, WriteHalf};
use ratoon_snapshot_proto::limits::{KIB, MIB};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Mutex, Notify, mpsc, oneshot, watch};
use tokio::task::JoinSet;
use tokio_util::compat::{Compat, TokioAsyncReadCompatExt};
use tokio_util::io::InspectReader;
use yamux::Mode;

use super::{Connection, Connector, RecvStream, SendStream, SnapshotSource, Stream};
use crate::Transfers;

const STREAMS_MAX: usize = 64;
/// The receive window of a connection. Each stream gets 256 KiB of it. The rest goes to the streams
/// whose path needs more.
const WINDOW_BYTES: usize = 48 * MIB;
const FRAME_BYTES: usize = 64 * KIB;
/// How long a read waits for a whole frame before it reports that bytes are arriving.
const FRAME_WAIT: Duration = Duration::from_millis(50);
/// The pause after an error of the listener, such as too many open files.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// Connects with a function that opens a byte stream.
#[derive(Clone, Copy)]
pub struct StreamConnector<F>(F);

impl<F> StreamConnector<F> {
    /// Creates a connector. `open` must return a stream whose other end is passed to [`accept`].
    pub fn new<Opening>(open: F) -> Self
    where
        F: Fn(SnapshotSource) -> Opening,
    {
        StreamConnector(open)
    }
}

impl<F> fmt::Debug for StreamConnector<F> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StreamConnector").finish_non_exhaustive()
    }
}

#[async_trait]
impl<F, Opening, S> Connector for StreamConnector<F>
where
    F: Fn(SnapshotSource) -> Opening + Send + Sync + 'static,
    Opening: Future<Output = io::Result<S>> + Send,
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    async fn connect(&self, source: &SnapshotSource) -> io::Result<Arc<dyn Connection>> {
        let stream = (self.0)(source.clone()).await?;
        Ok(Arc::new(StreamConnection::start(stream, Mode::Client)))
    }
}

/// Connects with plain TCP, which does not encrypt. See [`serve_tcp`].
pub fn tcp() -> impl Connector + fmt::Debug {
    StreamConnector::new(|source: SnapshotSource| async move {
        let stream = TcpStream::connect(source.address).await?;
        stream.set_nodelay(true)?;
        Ok(stream)
    })
}

/// Serves every receiver that connects with [`tcp`]. It never returns; dropping it closes their connections.
pub async fn serve_tcp(listener: TcpListener, transfers: Transfers) {
    let mut connections = JoinSet::new();
    loop {
        let Ok((stream, _)) = listener.accept().await else {
            tokio::time::sleep(ACCEPT_PAUSE).await;
            continue;
        };
        while connections.try_join_next().is_some() {}
        let transfers = transfers.clone();
        connections.spawn(async move {
            stream.set_nodelay(true)?;
            transfers.serve(accept(stream)).await;
            io::Result::Ok(())
        });
    }
}

/// Makes a connection for [`Transfers::serve`] of a stream that a [`StreamConnector`] has opened.
///
/// # Panics
///
/// Outside of a tokio runtime.
pub fn accept<S: AsyncRead + AsyncWrite + Unpin + Send + 'static>(
    stream: S,
) -> impl Connection + use<S> {
    StreamConnection::start(stream, Mode::Server)
}

trait ByteStream: AsyncRead + AsyncWrite + Unpin + Send {}

impl<S: AsyncRead + AsyncWrite + Unpin + Send> ByteStream for S {}

/// A connection over a byte stream. Dropping it closes the stream.
struct StreamConnection {
    openers: mpsc::Sender<oneshot::Sender<yamux::Stream>>,
    inbound: Mutex<mpsc::Receiver<yamux::Stream>>,
    /// Notified whenever bytes arrive. yamux hands out only whole frames, and on a slow link one
    /// frame can take longer than the stall timeout.
    arrivals: Arc<Notify>,
    /// Why the connection was closed.
    ended: watch::Sender<Option<String>>,
}

impl StreamConnection {
    fn start(stream: impl ByteStream + 'static, mode: Mode) -> StreamConnection {
        let arrivals = Arc::new(Notify::new());
        let readers = arrivals.clone();
        let stream: Box<dyn ByteStream> =
            Box::new(InspectReader::new(stream, move |_| readers.notify_waiters()));

        let mut config = yamux::Config::default();
        config
            .set_max_num_streams(STREAMS_MAX)
            .set_max_connection_receive_window(Some(WINDOW_BYTES))
            .set_split_send_size(FRAME_BYTES);
        let (openers, waiting) = mpsc::channel(STREAMS_MAX);
        let (accepted, inbound) = mpsc::channel(STREAMS_MAX);
        let ended = watch::Sender::new(None);
        let connection = yamux::Connection::new(stream.compat(), config, mode);
        let driver = Driver { connection, waiting, opener: None, accepted };
        tokio::spawn(driver.run(ended.clone()));
        StreamConnection { openers, inbound: Mutex::new(inbound), arrivals, ended }
    }

    fn split(&self, stream: yamux::Stream, mode: Mode) -> Stream {
        let (reader, writer) = stream.split();
        let arrivals = self.arrivals.clone();
        (Box::new(Writer { writer, mode }), Box::new(Reader { reader, arrivals }))
    }
}

#[async_trait]
impl Connection for StreamConnection {
    async fn open(&self) -> io::Result<Stream> {
        let (opener, opened) = oneshot::channel();
        self.openers.send(opener).await.map_err(|_| io::ErrorKind::NotConnected)?;
        Ok(self.split(opened.await.map_err(|_| io::ErrorKind::NotConnected)?, Mode::Client))
    }

    async fn accept(&self) -> io::Result<Stream> {
        let stream = self.inbound.lock().await.recv().await;
        Ok(self.split(stream.ok_or(io::ErrorKind::NotConnected)?, Mode::Server))
    }

    fn close(&self, reason: &str) {
        end(&self.ended, reason);
    }

    async fn closed(&self) -> String {
        let mut ended = self.ended.subscribe();
        let reason = ended.wait_for(Option::is_some).await.map(|reason| reason.clone());
        reason.ok().flatten().unwrap_or_default()
    }
}

impl Drop for StreamConnection {
    fn drop(&mut self) {
        self.close("it was dropped");
    }
}

/// Marks the connection as closed. Only the first reason is kept.
fn end(ended: &watch::Sender<Option<String>>, reason: &str) {
    ended.send_modify(|known| {
        known.get_or_insert_with(|| reason.to_owned());
    });
}

/// Polls the connection, because yamux moves data only while it is polled.
struct Driver {
    connection: yamux::Connection<Compat<Box<dyn ByteStream>>>,
    waiting: mpsc::Receiver<oneshot::Sender<yamux::Stream>>,
    opener: Option<oneshot::Sender<yamux::Stream>>,
    accepted: mpsc::Sender<yamux::Stream>,
}

impl Driver {
    async fn run(mut self, ended: watch::Sender<Option<String>>) {
        let mut closed = ended.subscribe();
        let error = tokio::select! {
            biased;
            _ = closed.wait_for(Option::is_some) => return,
            error = poll_fn(|context| self.poll(context)) => error,
        };
        end(&ended, &error.to_string());
    }

    /// Moves data, and hands out new streams. A stream that nobody takes is dropped, which resets
    /// it.
    fn poll(&mut self, context: &mut Context<'_>) -> Poll<yamux::ConnectionError> {
        loop {
            if self.opener.is_none()
                && let Poll::Ready(opener) = self.waiting.poll_recv(context)
            {
                self.opener = opener;
            }
            if let Some(opener) = self.opener.take() {
                match self.connection.poll_new_outbound(context) {
                    Poll::Ready(Ok(stream)) => {
                        drop(opener.send(stream));
                        continue;
                    }
                    Poll::Ready(Err(error)) => return Poll::Ready(error),
                    Poll::Pending => self.opener = Some(opener),
                }
            }
            match std::task::ready!(self.connection.poll_next_inbound(context)) {
                Some(Ok(stream)) => drop(self.accepted.try_send(stream)),
                Some(Err(error)) => return Poll::Ready(error),
                None => return Poll::Ready(yamux::ConnectionError::Closed),
            }
        }
    }
}

struct Writer {
    writer: WriteHalf<yamux::Stream>,
    mode: Mode,
}

#[async_trait]
impl SendStream for Writer {
    async fn write(&mut self, bytes: Bytes) -> io::Result<()> {
        self.writer.write_all(&bytes).await
    }

    async fn finish(&mut self) -> io::Result<()> {
        match self.mode {
            Mode::Server => self.writer.close().await,
            // yamux does not reset a half-closed stream that is dropped. The source would then not
            // notice an abandoned request.
            Mode::Client => self.writer.flush().await,
        }
    }
}

struct Reader {
    reader: ReadHalf<yamux::Stream>,
    arrivals: Arc<Notify>,
}

#[async_trait]
impl RecvStream for Reader {
    async fn read(&mut self, bytes_max: usize) -> io::Result<Option<Bytes>> {
        let mut buffer = vec![0; bytes_max.min(FRAME_BYTES)];
        let arriving = async {
            tokio::time::sleep(FRAME_WAIT).await;
            self.arrivals.notified().await;
        };
        let length = tokio::select! {
            biased;
            length = self.reader.read(&mut buffer) => length?,
            () = arriving => return Ok(Some(Bytes::new())),
        };

        buffer.truncate(length);
        Ok((length > 0).then(|| buffer.into()))
    }
}
