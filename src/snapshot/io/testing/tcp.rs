//! Local ports that forward TCP connections with a delay and a rate limit, count their bytes, and can be stalled
//! or cut.

use std::io::{self, Result};
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};

/// A rate-limited connection may burst to make up for timers that are this late.
const BURST: Duration = Duration::from_millis(10);

/// The receiver of the last bytes of a connection has this time to read them, before a reset can discard them.
const LINGER: Duration = Duration::from_millis(100);

/// A running proxy. Dropping it closes its ports.
#[derive(Debug)]
pub struct TcpProxy {
    /// `host:port` for each target.
    pub endpoints: Vec<String>,
    shared: Arc<Shared>,
    _accepting: JoinSet<()>,
}

#[derive(Debug)]
struct Shared {
    delay: Duration,
    bytes: AtomicU64,
    /// The part of `bytes` that clients have sent.
    client_bytes: AtomicU64,
    /// What clients send beyond this value of `client_bytes` waits.
    client_bytes_permitted: watch::Sender<u64>,
    rate: AtomicU64,
    is_cut: watch::Sender<bool>,
    connection_bytes_max: AtomicU64,
    exhausted: AtomicU64,
}

#[derive(Clone, Copy)]
enum Side {
    Client,
    Server,
}

/// The bytes of one read.
struct Piece {
    bytes: Vec<u8>,
    due: Instant,
    /// `client_bytes` after this piece; 0 for a piece from a server.
    position: u64,
}

impl TcpProxy {
    /// Opens one local port for each `host:port`. Fails if there is none.
    pub async fn open(targets: &[String], round_trip: Duration) -> Result<TcpProxy> {
        let shared = Arc::new(Shared {
            delay: round_trip / 2,
            bytes: 0.into(),
            client_bytes: 0.into(),
            client_bytes_permitted: watch::Sender::new(u64::MAX),
            rate: 0.into(),
            is_cut: watch::Sender::new(false),
            connection_bytes_max: u64::MAX.into(),
            exhausted: 0.into(),
        });
        let mut endpoints = Vec::new();
        let mut accepting = JoinSet::new();
        for target in targets {
            let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
            endpoints.push(listener.local_addr()?.to_string());
            let target = target.clone();
            let shared = shared.clone();
            accepting.spawn(async move {
                while let Ok((client, _)) = listener.accept().await {
                    // A client whose target is unreachable loses its connection.
                    tokio::spawn(shared.clone().serve(client, target.clone()));
                }
            });
        }
        Ok(TcpProxy { endpoints, shared, _accepting: accepting })
    }

    /// Bytes that have entered the proxy, in both directions.
    pub fn bytes(&self) -> u64 {
        self.shared.bytes.load(Ordering::Relaxed)
    }

    /// Bytes that clients have sent to the proxy, on all connections.
    pub fn client_bytes(&self) -> u64 {
        self.shared.client_bytes.load(Ordering::Relaxed)
    }

    /// Stalls the connections: what clients send beyond this value of [`client_bytes`](Self::client_bytes)
    /// waits in memory, and is delivered in order when a later call permits it. `u64::MAX` ends the stall.
    pub fn deliver_up_to(&self, client_bytes: u64) {
        self.shared.client_bytes_permitted.send_replace(client_bytes);
    }

    /// Limits the bytes per second for each direction of each connection; 0 means no limit.
    pub fn limit(&self, rate: u64) {
        self.shared.rate.store(rate, Ordering::Relaxed);
    }

    /// Breaks each new connection once it has carried `bytes` bytes in one direction.
    pub fn cut_each_after(&self, bytes: u64) {
        self.shared.connection_bytes_max.store(bytes, Ordering::Relaxed);
    }

    /// How many connections `cut_each_after` has broken.
    pub fn cuts(&self) -> u64 {
        self.shared.exhausted.load(Ordering::Relaxed)
    }

    /// Cuts or restores the link. While it is cut, the proxy closes all connections.
    pub fn cut(&self, is_cut: bool) {
        self.shared.is_cut.send_replace(is_cut);
    }
}

impl Shared {
    async fn serve(self: Arc<Self>, client: TcpStream, target: String) -> Result<()> {
        let server = TcpStream::connect(target).await?;
        client.set_nodelay(true).and(server.set_nodelay(true))?;
        let (from_client, to_client) = client.into_split();
        let (from_server, to_server) = server.into_split();
        let both = async {
            tokio::try_join!(
                self.forward(Side::Client, from_client, to_server),
                self.forward(Side::Server, from_server, to_client)
            )
        };
        let mut is_cut = self.is_cut.subscribe();
        tokio::select! {
            _ = is_cut.wait_for(|is_cut| *is_cut) => {}
            _ = both => {}
        }
        Ok(())
    }

    fn receive(&self, origin: Side, bytes: &[u8]) -> Piece {
        let length = bytes.len() as u64;
        self.bytes.fetch_add(length, Ordering::Relaxed);
        let position = match origin {
            Side::Client => self.client_bytes.fetch_add(length, Ordering::Relaxed) + length,
            Side::Server => 0,
        };
        Piece { bytes: bytes.to_vec(), due: Instant::now() + self.delay, position }
    }

    /// Forwards one direction until a side closes the connection. Fails once the connection has
    /// carried the bytes of `cut_each_after`.
    async fn forward(
        &self,
        origin: Side,
        from: OwnedReadHalf,
        mut to: OwnedWriteHalf,
    ) -> Result<()> {
        let mut from = from.take(self.connection_bytes_max.load(Ordering::Relaxed));
        let (sender, mut receiver) = mpsc::unbounded_channel();

        let reading = async move {
            let mut buffer = vec![0; 1 << 16];
            let mut free_at = Instant::now();
            loop {
                // A slow link delivers small pieces steadily, and not a large one now and then.
                let rate = self.rate.load(Ordering::Relaxed);
                let room = if rate == 0 {
                    buffer.len()
                } else {
                    buffer.len().min(rate.div_ceil(8) as usize)
                };
                let Ok(length @ 1..) = from.read(&mut buffer[..room]).await else { break };
                if sender.send(self.receive(origin, &buffer[..length])).is_err() {
                    break;
                }
                if let Some(us) = (length as u64 * 1_000_000).checked_div(rate) {
                    free_at = free_at.max(Instant::now() - BURST) + Duration::from_micros(us);
                    sleep_until(free_at).await;
                }
            }
            from
        };

        let writing = async move {
            let mut permitted = self.client_bytes_permitted.subscribe();
            while let Some(piece) = receiver.recv().await {
                if piece.due > Instant::now() {
                    sleep_until(piece.due).await;
                }
                permitted
                    .wait_for(|end| piece.position <= *end)
                    .await
                    .expect("self has the sender");
                if to.write_all(&piece.bytes).await.is_err() {
                    break;
                }
            }
            to
        };

        let (from, _to) = tokio::join!(reading, writing);
        if from.limit() == 0 {
            self.exhausted.fetch_add(1, Ordering::Relaxed);
            sleep(LINGER).await;
            return Err(io::ErrorKind::ConnectionReset.into());
        }
        Ok(())
    }
}
