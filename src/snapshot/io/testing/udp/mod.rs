//! A UDP proxy that emulates bad links between QUIC endpoints. Links can be changed at run time.
//!
//! The proxy has one upstream socket for each client address, so that the target can distinguish the clients.
//! Each client has a [`Link`] in each direction. The proxy does not parse datagrams, because QUIC encrypts
//! them; it estimates the payload from their sizes.

mod link;

use std::cmp::Reverse;
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BinaryHeap};
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::{Duration, Instant};

use bytes::Bytes;
use tokio::net::UdpSocket;
use tokio::sync::Notify;
use tokio_util::task::AbortOnDropHandle;

pub use link::{Bottleneck, Emulator, Link, Verdict};

/// Largest number of clients. A further client replaces the one that has been silent longest.
const FLOWS_MAX: usize = 256;
/// Largest number of queued datagrams in one direction. Further ones are dropped.
const QUEUE_DATAGRAMS_MAX: usize = 16_384;
const SOCKET_BUFFER_BYTES: usize = 4 << 20;
/// Overhead of a short-header QUIC packet with one STREAM frame: flags (1), connection id (8), packet
/// number (2), frame type, stream id, offset and length (11), AEAD tag (16).
const QUIC_OVERHEAD_BYTES: u64 = 38;
const DATAGRAM_BYTES_MAX: usize = 65_535;
/// Pause after a socket error, so that a persistent error does not cause a busy loop.
const ERROR_PAUSE: Duration = Duration::from_millis(1);

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Direction {
    ToTarget,
    ToClient,
}

impl Direction {
    pub const BOTH: [Direction; 2] = [Direction::ToTarget, Direction::ToClient];
}

/// Counters of one direction since the start of the proxy.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Counters {
    /// Forwarded datagrams, including duplicates.
    pub datagrams: u64,
    pub bytes: u64,
    /// Estimate of the QUIC payload: the size of each datagram minus the overhead of a data packet
    /// (38 bytes). Packets with only acknowledgements are about that small, so they hardly count.
    /// The real overhead of a data packet is 31 to 41 bytes of 1200 to 1452, so the error is below
    /// 1%. The estimate is too high if packets are coalesced.
    pub payload_bytes: u64,
    pub dropped_by_cut: u64,
    pub dropped_by_loss: u64,
    /// Datagrams dropped because a queue was full.
    pub dropped_by_queue: u64,
    /// Datagrams for which a socket call failed.
    pub failed: u64,
}

#[derive(Clone, Debug)]
pub struct ProxyOptions {
    /// Address for clients. Port 0 selects a free one.
    pub listen: SocketAddr,
    pub target: SocketAddr,
    /// Seed of all random decisions.
    pub seed: u64,
}

/// A running proxy. Dropping it stops it.
pub struct Proxy {
    shared: Arc<Shared>,
    local: SocketAddr,
    seed: u64,
    _tasks: Vec<AbortOnDropHandle<()>>,
}

impl std::fmt::Debug for Proxy {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Proxy").field("local", &self.local).finish_non_exhaustive()
    }
}

impl Proxy {
    /// Binds the socket and starts the tasks of the proxy on the current tokio runtime.
    pub async fn start(options: ProxyOptions) -> io::Result<Proxy> {
        let listen = bind(options.listen)?;
        let local = listen.local_addr()?;
        let shared = Arc::new(Shared {
            listen,
            target: options.target,
            started: Instant::now(),
            to_target: Path::default(),
            to_client: Path::default(),
            flows: Mutex::new(BTreeMap::new()),
        });
        let spawn = |task: tokio::task::JoinHandle<()>| AbortOnDropHandle::new(task);
        let tasks = vec![
            spawn(tokio::spawn(read_clients(shared.clone()))),
            spawn(tokio::spawn(send_queued(shared.clone(), Direction::ToTarget))),
            spawn(tokio::spawn(send_queued(shared.clone(), Direction::ToClient))),
        ];
        Ok(Proxy { shared, local, seed: options.seed, _tasks: tasks })
    }

    /// The address for clients.
    pub fn local_address(&self) -> SocketAddr {
        self.local
    }

    /// The link of one client in one direction.
    pub fn link(&self, client: SocketAddr, direction: Direction) -> Link {
        let links = lock(&self.shared.path(direction).links);
        links.get(&client).map(|(link, _)| link.clone()).unwrap_or_default()
    }

    /// Changes the link of one client in one direction.
    pub fn set_link(&self, client: SocketAddr, direction: Direction, link: Link) {
        match lock(&self.shared.path(direction).links).entry(client) {
            Entry::Occupied(mut known) => known.get_mut().0 = link,
            Entry::Vacant(new) => {
                let seed = self.seed ^ (u64::from(client.port()) << 16) ^ direction as u64;
                new.insert((link, Emulator::new(seed)));
            }
        }
    }

    pub fn counters(&self, direction: Direction) -> Counters {
        self.shared.path(direction).counters.read()
    }

    /// The part of [`Counters::payload_bytes`] that belongs to one client. It is only counted for the first
    /// `FLOWS_MAX` clients.
    pub fn payload_bytes_of(&self, client: SocketAddr, direction: Direction) -> u64 {
        let payload = lock(&self.shared.path(direction).counters.payload_by_client);
        payload.get(&client).copied().unwrap_or(0)
    }

    /// Current number of clients.
    pub fn flows(&self) -> usize {
        lock(&self.shared.flows).len()
    }
}

struct Shared {
    listen: UdpSocket,
    target: SocketAddr,
    started: Instant,
    to_target: Path,
    to_client: Path,
    flows: Mutex<BTreeMap<SocketAddr, Arc<Flow>>>,
}

/// State of one direction.
#[derive(Default)]
struct Path {
    /// The link of each client. Clients without an entry have a default link.
    links: Mutex<BTreeMap<SocketAddr, (Link, Emulator)>>,
    queue: Mutex<Queue>,
    /// Notified when a datagram is added to `queue`.
    added: Notify,
    counters: AtomicCounters,
}

/// Datagrams that are forwarded later, earliest first.
#[derive(Default)]
struct Queue {
    heap: BinaryHeap<Reverse<Queued>>,
    /// Number of the next datagram. It orders datagrams with equal times.
    next_number: u64,
}

/// A client and the socket that sends its datagrams to the target.
struct Flow {
    client: SocketAddr,
    upstream: Arc<UdpSocket>,
    /// Time of the last datagram of the client, ms since the start of the proxy.
    last_seen_ms: AtomicU64,
    /// Forwards the target's datagrams to the client. Aborted when the flow is dropped.
    _responses: AbortOnDropHandle<()>,
}

#[derive(Clone)]
enum Destination {
    /// The target, through the upstream socket of this client.
    Target(SocketAddr, Arc<UdpSocket>),
    Client(SocketAddr),
}

impl Destination {
    /// The client that sends or receives the datagram.
    fn client(&self) -> SocketAddr {
        match self {
            Destination::Target(client, _) | Destination::Client(client) => *client,
        }
    }
}

/// A datagram that is forwarded at `due`.
struct Queued {
    due: Duration,
    number: u64,
    destination: Destination,
    data: Bytes,
}

impl PartialEq for Queued {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for Queued {}

impl PartialOrd for Queued {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Queued {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        (self.due, self.number).cmp(&(other.due, other.number))
    }
}

impl Path {
    fn decide(&self, client: SocketAddr, now: Duration, bytes: usize) -> Verdict {
        match lock(&self.links).get_mut(&client) {
            None => Verdict::Pass { due: now, duplicate_due: None },
            Some((link, emulator)) => {
                link.count_bytes(bytes as u64);
                emulator.decide(link, now, bytes)
            }
        }
    }

    /// Whether queued datagrams of this client must be dropped.
    fn is_cut(&self, client: SocketAddr) -> bool {
        lock(&self.links).get(&client).is_some_and(|(link, _)| link.cut)
    }

    /// Queues a datagram until `due`, or drops it if the queue is full.
    fn enqueue(&self, due: Duration, destination: Destination, data: Bytes) {
        let mut queue = lock(&self.queue);
        if queue.heap.len() >= QUEUE_DATAGRAMS_MAX {
            add(&self.counters.dropped_by_queue, 1);
            return;
        }
        let number = queue.next_number;
        queue.next_number += 1;
        queue.heap.push(Reverse(Queued { due, number, destination, data }));
        drop(queue);
        self.added.notify_one();
    }

    /// Removes the next datagram that is due. If there is none, returns the time of the next one.
    fn pop_due(&self, now: Duration) -> Result<Queued, Option<Duration>> {
        let mut queue = lock(&self.queue);
        match queue.heap.peek() {
            Some(Reverse(queued)) if queued.due <= now => {}
            Some(Reverse(queued)) => return Err(Some(queued.due)),
            None => return Err(None),
        }
        let Reverse(queued) = queue.heap.pop().expect("just peeked under the same lock");
        Ok(queued)
    }
}

impl Shared {
    fn path(&self, direction: Direction) -> &Path {
        match direction {
            Direction::ToTarget => &self.to_target,
            Direction::ToClient => &self.to_client,
        }
    }

    fn now(&self) -> Duration {
        self.started.elapsed()
    }

    fn now_ms(&self) -> u64 {
        u64::try_from(self.now().as_millis()).unwrap_or(u64::MAX)
    }

    /// Returns the client's flow, and creates it for the first datagram.
    async fn flow(self: &Arc<Self>, client: SocketAddr) -> io::Result<Arc<Flow>> {
        if let Some(flow) = lock(&self.flows).get(&client) {
            flow.last_seen_ms.store(self.now_ms(), Ordering::Relaxed);
            return Ok(flow.clone());
        }
        let any: SocketAddr = match self.target {
            SocketAddr::V4(_) => (Ipv4Addr::UNSPECIFIED, 0).into(),
            SocketAddr::V6(_) => (Ipv6Addr::UNSPECIFIED, 0).into(),
        };
        let upstream = Arc::new(bind(any)?);
        upstream.connect(self.target).await?;
        let responses = tokio::spawn(read_target(Arc::downgrade(self), upstream.clone(), client));
        let flow = Arc::new(Flow {
            client,
            upstream,
            last_seen_ms: AtomicU64::new(self.now_ms()),
            _responses: AbortOnDropHandle::new(responses),
        });
        let mut flows = lock(&self.flows);
        if flows.len() >= FLOWS_MAX {
            let last_seen = |flow: &&Arc<Flow>| flow.last_seen_ms.load(Ordering::Relaxed);
            let oldest = flows.values().min_by_key(last_seen);
            let oldest = oldest.map(|flow| flow.client).expect("the table is full");
            flows.remove(&oldest);
        }
        flows.insert(client, flow.clone());
        Ok(flow)
    }

    /// Forwards one datagram, queues it or drops it.
    async fn pass(&self, direction: Direction, destination: Destination, data: &[u8]) {
        let path = self.path(direction);
        let now = self.now();
        match path.decide(destination.client(), now, data.len()) {
            Verdict::Cut => add(&path.counters.dropped_by_cut, 1),
            Verdict::Lost => add(&path.counters.dropped_by_loss, 1),
            Verdict::Full => add(&path.counters.dropped_by_queue, 1),
            Verdict::Pass { due, duplicate_due } => {
                if let Some(duplicate_due) = duplicate_due {
                    path.enqueue(duplicate_due, destination.clone(), Bytes::copy_from_slice(data));
                }
                if due > now {
                    path.enqueue(due, destination, Bytes::copy_from_slice(data));
                } else {
                    self.send(direction, &destination, data).await;
                }
            }
        }
    }

    async fn send(&self, direction: Direction, destination: &Destination, data: &[u8]) {
        let counters = &self.path(direction).counters;
        let sent = match destination {
            Destination::Target(_, upstream) => upstream.send(data).await,
            Destination::Client(client) => self.listen.send_to(data, client).await,
        };
        match sent {
            Ok(_) => counters.count(destination.client(), data.len() as u64),
            // The receiving process is not running. To the sender, this is a lost datagram.
            Err(_) => add(&counters.failed, 1),
        }
    }
}

/// Binds a socket with large buffers, so that the operating system drops no datagrams of a burst.
fn bind(address: SocketAddr) -> io::Result<UdpSocket> {
    let socket = std::net::UdpSocket::bind(address)?;
    let options = socket2::SockRef::from(&socket);
    // The operating system reduces both to its own limits.
    options.set_recv_buffer_size(SOCKET_BUFFER_BYTES)?;
    options.set_send_buffer_size(SOCKET_BUFFER_BYTES)?;
    socket.set_nonblocking(true)?;
    UdpSocket::from_std(socket)
}

/// Forwards the datagrams of all clients.
async fn read_clients(shared: Arc<Shared>) {
    let mut buffer = vec![0; DATAGRAM_BYTES_MAX];
    loop {
        let received = shared.listen.recv_from(&mut buffer).await;
        let flow = match received {
            Ok((_, client)) => shared.flow(client).await,
            Err(ref error) => Err(io::Error::from(error.kind())),
        };
        match (received, flow) {
            (Ok((length, _)), Ok(flow)) => {
                let destination = Destination::Target(flow.client, flow.upstream.clone());
                shared.pass(Direction::ToTarget, destination, &buffer[..length]).await;
            }
            _ => {
                add(&shared.to_target.counters.failed, 1);
                tokio::time::sleep(ERROR_PAUSE).await;
            }
        }
    }
}

/// Forwards datagrams from the target to one client until the proxy is dropped. The reference is weak because
/// the proxy owns this task through its flows.
async fn read_target(proxy: Weak<Shared>, upstream: Arc<UdpSocket>, client: SocketAddr) {
    let mut buffer = vec![0; DATAGRAM_BYTES_MAX];
    loop {
        match upstream.recv(&mut buffer).await {
            Ok(length) => {
                let Some(shared) = proxy.upgrade() else { return };
                let destination = Destination::Client(client);
                shared.pass(Direction::ToClient, destination, &buffer[..length]).await;
            }
            // Connection refused: the target is not running. It may restart on the same port.
            Err(_) => tokio::time::sleep(ERROR_PAUSE).await,
        }
    }
}

/// Forwards queued datagrams when they are due.
async fn send_queued(shared: Arc<Shared>, direction: Direction) {
    let path = shared.path(direction);
    loop {
        match path.pop_due(shared.now()) {
            Ok(queued) if path.is_cut(queued.destination.client()) => {
                add(&path.counters.dropped_by_cut, 1);
            }
            Ok(queued) => shared.send(direction, &queued.destination, &queued.data).await,
            Err(Some(due)) => {
                let wait = due.saturating_sub(shared.now());
                tokio::select! {
                    () = tokio::time::sleep(wait) => {}
                    // The new datagram may be due earlier.
                    () = path.added.notified() => {}
                }
            }
            Err(None) => path.added.notified().await,
        }
    }
}

/// [`Counters`] that several tasks update.
#[derive(Default)]
struct AtomicCounters {
    datagrams: AtomicU64,
    bytes: AtomicU64,
    payload_bytes: AtomicU64,
    payload_by_client: Mutex<BTreeMap<SocketAddr, u64>>,
    dropped_by_cut: AtomicU64,
    dropped_by_loss: AtomicU64,
    dropped_by_queue: AtomicU64,
    failed: AtomicU64,
}

impl AtomicCounters {
    fn count(&self, client: SocketAddr, bytes: u64) {
        let payload_bytes = bytes.saturating_sub(QUIC_OVERHEAD_BYTES);
        add(&self.datagrams, 1);
        add(&self.bytes, bytes);
        add(&self.payload_bytes, payload_bytes);
        let mut payload = lock(&self.payload_by_client);
        let is_full = payload.len() >= FLOWS_MAX;
        match payload.entry(client) {
            Entry::Occupied(mut counted) => *counted.get_mut() += payload_bytes,
            Entry::Vacant(new) if !is_full => {
                new.insert(payload_bytes);
            }
            Entry::Vacant(_) => {}
        }
    }

    fn read(&self) -> Counters {
        let get = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        Counters {
            datagrams: get(&self.datagrams),
            bytes: get(&self.bytes),
            payload_bytes: get(&self.payload_bytes),
            dropped_by_cut: get(&self.dropped_by_cut),
            dropped_by_loss: get(&self.dropped_by_loss),
            dropped_by_queue: get(&self.dropped_by_queue),
            failed: get(&self.failed),
        }
    }
}

fn add(counter: &AtomicU64, amount: u64) {
    counter.fetch_add(amount, Ordering::Relaxed);
}

/// Locks a mutex and ignores poisoning: the guarded values are consistent after every statement, so
/// a panic in one task does not affect the others.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests;
