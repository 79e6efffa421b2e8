//! The Raft channel's transport: frames and calls between this node and its peers.
//!
//! This node dials one connection to each peer. Appends have one stream, and heartbeats and votes
//! have others, so that queued entries never delay a heartbeat. Frames are best effort: a frame
//! that cannot be sent is dropped and the peer is reported unreachable, which Raft tolerates. Each
//! call uses a bidirectional stream and reports whether it may have been executed. This module does
//! not interpret payloads.

mod appends;
mod claims;

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::future::Future;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use appends::AppendSender;
use bytes::Bytes;
use claims::{Claims, ReadPosition};
use futures::FutureExt as _;
use parking_lot::{Mutex, MutexGuard, RwLock};
use ratoon_core::replica::{ChannelSample, Dialled, Dialler};
use ratoon_model::limits::{
    CALL_FRAME_BYTES_MAX, CALLS_SERVED_BYTES_MAX, PEER_CALL_BYTES_MAX, PEER_QUEUE_BYTES_MAX,
    PEER_QUEUE_FRAMES_MAX, RAFT_FRAME_BYTES_MAX,
};
use ratoon_model::types::{ChannelProblem, NodeId};
use ratoon_net::{Connection, Endpoint, FrameAssembler, NetError, RecvStream, SendStream};
use slog::{Logger, debug, info, o, warn};
use thiserror::Error;
use tokio::runtime::Handle;
use tokio::select;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, mpsc, oneshot, watch};
use tokio::time::{Instant, timeout_at};
use tokio_util::sync::{CancellationToken, DropGuard};
use tokio_util::task::TaskTracker;

/// Priority of the urgent stream over the other streams of its connection.
const URGENT_PRIORITY: i32 = 1;
/// A lost packet blocks the rest of its stream (head-of-line blocking) for more than a round trip,
/// which on a high-latency link is an election timeout. So urgent frames move to a new stream after
/// this time.
const URGENT_STREAM_AGE_MAX: Duration = Duration::from_millis(250);
/// Stream reset code of a call: not executed, the peer is overloaded.
const CALL_OVERLOADED: u32 = 1;
/// Stream reset code of a call: accepted, but abandoned without a response.
const CALL_UNANSWERED: u32 = 2;

/// Selects the stream for a frame.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Class {
    /// Heartbeats, votes, all responses, and other short messages; never queued behind entries.
    Urgent,
    /// Messages with entries, and offers of snapshots.
    Append,
}

/// Events from the peers.
#[derive(Debug)]
pub enum Inbound {
    /// A frame. Appends of one peer arrive in the order sent, with gaps where a connection failed.
    /// Urgent frames may overtake frames that wait for a retransmission.
    Frame {
        /// The sender, authenticated by its certificate.
        from: NodeId,
        /// The sender's address.
        address: SocketAddr,
        /// The payload given to `send`.
        bytes: Bytes,
    },
    /// A request that expects a response.
    Call {
        /// The caller, authenticated by its certificate.
        from: NodeId,
        /// The caller's address.
        address: SocketAddr,
        /// The payload given to `call`.
        request: Bytes,
        /// Accepts a response of up to `CALL_FRAME_BYTES_MAX`. If it is dropped, the caller learns
        /// that the outcome is unknown.
        respond: oneshot::Sender<Bytes>,
    },
    /// Frames to this peer were dropped, or its connection failed.
    Unreachable(NodeId),
    /// This peer has closed a connection because the cluster has removed this node.
    Removed { by: NodeId },
    /// This peer has refused this process, because another process at `address` runs as this node.
    Duplicate { by: NodeId, address: String },
}

/// Why a call failed.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
pub enum CallError {
    /// Retry, here or elsewhere: the peer never received the whole request.
    #[error("node {to} was not reached: {reason}")]
    NeverSent { to: NodeId, reason: String },
    /// Retry later: the overloaded peer did not execute the request.
    #[error("node {to} is overloaded")]
    Overloaded { to: NodeId },
    /// The peer may or may not have executed the request; only the caller knows whether to retry
    /// it.
    #[error("node {to} received the request and did not answer: {reason}")]
    OutcomeUnknown { to: NodeId, reason: String },
}

/// The node's links to its peers. Clones share them. The links close on `shutdown`, or when the
/// last clone is dropped.
#[derive(Clone)]
pub struct Peers {
    context: Arc<Context>,
    _stop_with_last: Arc<DropGuard>,
}

/// Shared by all tasks.
struct Context {
    endpoint: Endpoint,
    logger: Logger,
    runtime: Handle,
    inbound: mpsc::Sender<Inbound>,
    peers: RwLock<BTreeMap<NodeId, Arc<Peer>>>,
    /// Peers to report as unreachable as soon as `inbound` has space.
    reports: Mutex<BTreeSet<NodeId>>,
    reports_changed: Notify,
    /// Budget in bytes for requests held in memory.
    calls_served: Arc<Semaphore>,
    append_readers: Mutex<BTreeMap<NodeId, AppendReader>>,
    claims: Claims,
    stop: CancellationToken,
    tasks: TaskTracker,
}

/// The task that reads the newest stream of appends from one peer.
#[derive(Clone, Default)]
struct AppendReader {
    replaced: CancellationToken,
    /// The unfinished last frame. The task keeps it locked while it reads, and leaves the received
    /// part here when it stops.
    unfinished: Arc<tokio::sync::Mutex<FrameAssembler>>,
}

struct Peer {
    node: NodeId,
    address: watch::Sender<String>,
    dialler: Mutex<Dialler>,
    link: watch::Sender<Link>,
    urgent: Queue,
    append: Queue,
    /// Budget in bytes for calls in progress to this peer.
    calls: Arc<Semaphore>,
    stop: CancellationToken,
}

#[derive(Clone)]
enum Link {
    Connecting,
    Up(Connection),
    /// The last attempt failed, or the connection broke. The next attempt follows after a pause.
    Down(ChannelProblem),
}

/// Frames waiting for a stream, bounded in number and bytes.
struct Queue {
    sender: mpsc::Sender<Queued>,
    budget: Arc<Semaphore>,
}

/// A frame and the permit for its bytes, which is released on drop.
struct Queued {
    frame: Bytes,
    _permit: OwnedSemaphorePermit,
}

impl Queue {
    fn new() -> (Self, mpsc::Receiver<Queued>) {
        let (sender, receiver) = mpsc::channel(PEER_QUEUE_FRAMES_MAX);
        (Queue { sender, budget: Arc::new(Semaphore::new(PEER_QUEUE_BYTES_MAX)) }, receiver)
    }

    /// Queues a frame. Returns false and drops the frame if the queue is full.
    fn push(&self, frame: Bytes) -> bool {
        let Ok(permit) = self.budget.clone().try_acquire_many_owned(permits(frame.len())) else {
            return false;
        };
        self.sender.try_send(Queued { frame, _permit: permit }).is_ok()
    }
}

/// Converts bytes to semaphore permits. All budgets are far below 4 GiB.
fn permits(bytes: usize) -> u32 {
    u32::try_from(bytes).unwrap_or(u32::MAX)
}

impl Peers {
    /// Starts to accept peers. Must be called inside a tokio runtime, which runs all tasks. The
    /// other methods may be called from any thread.
    pub fn start(
        endpoint: Endpoint,
        logger: Logger,
        inbound: mpsc::Sender<Inbound>,
        position: ReadPosition,
    ) -> Peers {
        let stop = CancellationToken::new();
        let context = Arc::new(Context {
            endpoint,
            logger,
            runtime: Handle::current(),
            inbound,
            peers: RwLock::default(),
            reports: Mutex::default(),
            reports_changed: Notify::new(),
            calls_served: Arc::new(Semaphore::new(CALLS_SERVED_BYTES_MAX)),
            append_readers: Mutex::default(),
            claims: Claims::new(position),
            stop: stop.clone(),
            tasks: TaskTracker::new(),
        });
        context.spawn(stop.clone(), accept_all(context.clone()));
        context.spawn(stop.clone(), report_all(context.clone()));
        Peers { context, _stop_with_last: Arc::new(stop.drop_guard()) }
    }

    /// Sets the address of `node`, `host:port`. A link to its previous address is replaced.
    pub fn set_address(&self, node: NodeId, address: &str) {
        let context = &self.context;
        let mut peers = context.peers.write();
        if let Some(peer) = peers.get(&node) {
            peer.address.send_if_modified(|known| {
                let moved = known != address;
                if moved {
                    *known = address.to_owned();
                    peer.dialler.lock().forget_heard();
                }
                moved
            });
            return;
        }

        let (urgent, urgent_frames) = Queue::new();
        let (append, append_frames) = Queue::new();
        let peer = Arc::new(Peer {
            node,
            address: watch::Sender::new(address.to_owned()),
            dialler: Mutex::default(),
            link: watch::Sender::new(Link::Connecting),
            urgent,
            append,
            calls: Arc::new(Semaphore::new(PEER_CALL_BYTES_MAX)),
            stop: context.stop.child_token(),
        });

        let frames = Frames {
            urgent: urgent_frames,
            append: append_frames,
            sender: AppendSender::default(),
        };
        context.spawn(peer.stop.clone(), keep_link(context.clone(), peer.clone(), frames));
        peers.insert(node, peer);
    }

    /// Records that a message from `node` came from this address. See `Dialler::handle_heard`.
    pub fn learn_address(&self, node: NodeId, address: SocketAddr) {
        let Some(peer) = self.context.peer(node) else {
            return self.set_address(node, &address.to_string());
        };
        if matches!(*peer.link.borrow(), Link::Up(_)) {
            return;
        }
        let known = peer.address.borrow().clone();
        peer.dialler.lock().handle_heard(&known, address.to_string());
    }

    /// Closes the link to a node that is not in the state, and stops dialling it.
    pub fn forget(&self, node: NodeId) {
        self.context.append_readers().remove(&node);
        let mut peers = self.context.peers.write();
        if let Some(peer) = peers.remove(&node) {
            peer.stop.cancel();
            // Wake callers that wait for the link; otherwise they would wait until they time out.
            peer.link.send_replace(Link::Down(ChannelProblem::new("it was removed")));
        }
    }

    /// Sends a frame, or drops it and reports the peer unreachable. Never blocks.
    pub fn send(&self, to: NodeId, class: Class, frame: Bytes) {
        assert!(frame.len() <= RAFT_FRAME_BYTES_MAX, "the raft core bounds its messages");
        let Some(peer) = self.context.peer(to) else {
            return self.context.report(to);
        };
        // A peer whose link is down was already reported.
        if matches!(*peer.link.borrow(), Link::Down(_)) {
            return;
        }
        let queue = match class {
            Class::Urgent => &peer.urgent,
            Class::Append => &peer.append,
        };
        if !queue.push(frame) {
            self.context.report(to);
        }
    }

    /// Sends a request and waits for its response for at most `limit` in total. Waits for a link
    /// that is connecting; fails immediately if the link is down. Cancellation safe: an abandoned
    /// call may still be executed.
    pub async fn call(
        &self,
        to: NodeId,
        request: Bytes,
        limit: Duration,
    ) -> Result<Bytes, CallError> {
        let never = |reason: String| CallError::NeverSent { to, reason };
        if request.len() > CALL_FRAME_BYTES_MAX {
            return Err(never(format!("a request of {} bytes is too large", request.len())));
        }
        let peer = self.context.peer(to).ok_or_else(|| never("it has no address".to_owned()))?;
        let permits = permits(request.len());
        let ready = async {
            let connection = peer.connection().await?;
            let permit = peer.calls.clone().acquire_many_owned(permits).await;
            Ok((connection, permit.expect("the semaphore is never closed")))
        };
        let deadline = Instant::now() + limit;
        let ready = timeout_at(deadline, ready).await;
        let (connection, _permit) = ready.map_err(|_| peer.not_reached(&late(limit)))??;
        self.call_on(&connection, request, deadline.saturating_duration_since(Instant::now())).await
    }

    /// Like `call`, on a connection that `find` returned.
    pub async fn call_on(
        &self,
        connection: &Connection,
        request: Bytes,
        limit: Duration,
    ) -> Result<Bytes, CallError> {
        let to = connection.peer();
        let deadline = Instant::now() + limit;
        let never = |reason: String| CallError::NeverSent { to, reason };
        let unknown = |reason: String| CallError::OutcomeUnknown { to, reason };
        let sent = timeout_at(deadline, send_request(connection, request)).await;
        let mut answer = sent.map_err(|_| never(late(limit)))??;
        let read = timeout_at(deadline, answer.read_frame(CALL_FRAME_BYTES_MAX)).await;
        match read.map_err(|_| unknown(late(limit)))? {
            Ok(Some(answer)) => Ok(answer),
            Ok(None) => Err(unknown("it ended the call".to_owned())),
            Err(NetError::StreamReset(CALL_OVERLOADED)) => Err(CallError::Overloaded { to }),
            Err(error) => Err(unknown(error.to_string())),
        }
    }

    /// Connects to whatever nodes respond at `address`, `host:port`.
    pub async fn find(&self, address: &str) -> Result<Vec<Connection>, NetError> {
        self.context.endpoint.find(address).await
    }

    pub fn endpoint(&self) -> &Endpoint {
        &self.context.endpoint
    }

    /// See `NodeStatus::refused_copies`.
    pub fn refused_copies(&self) -> impl Iterator<Item = (u64, String)> {
        self.context.claims.refused_copies()
    }

    pub fn is_connected(&self, node: NodeId) -> bool {
        let peer = self.context.peer(node);
        peer.is_some_and(|peer| matches!(*peer.link.borrow(), Link::Up(_)))
    }

    /// The state of the channel to a node at its Raft address.
    pub fn sample(&self, node: NodeId, address: String) -> ChannelSample {
        let dialled = match self.context.peer(node).map(|peer| peer.link.borrow().clone()) {
            Some(Link::Up(_)) => Dialled::Up,
            Some(Link::Down(problem)) => Dialled::Down(Some(problem)),
            Some(Link::Connecting) | None => Dialled::Down(None),
        };
        ChannelSample { address, dialled, connections: self.context.endpoint.sample(node) }
    }

    /// Stops all tasks and closes the endpoint. Queued frames are dropped.
    pub async fn shutdown(&self) {
        self.context.stop.cancel();
        self.context.tasks.close();
        self.context.tasks.wait().await;
        self.context.endpoint.close().await;
    }
}

impl Peer {
    fn not_reached(&self, reason: &str) -> CallError {
        let reason = format!("UDP {}: {reason}", *self.address.borrow());
        CallError::NeverSent { to: self.node, reason }
    }

    /// Returns the connection, after waiting for an attempt in progress.
    async fn connection(&self) -> Result<Connection, CallError> {
        let mut link = self.link.subscribe();
        let link_state = link
            .wait_for(|link| !matches!(link, Link::Connecting))
            .await
            .map_err(|_| self.not_reached("it was removed"))?;
        match &*link_state {
            Link::Up(connection) => Ok(connection.clone()),
            Link::Down(problem) => Err(self.not_reached(&problem.text)),
            Link::Connecting => unreachable!("just waited for another state"),
        }
    }
}

fn late(limit: Duration) -> String {
    format!("no answer within {} ms", limit.as_millis())
}

/// Sends the whole request; returns the stream for the response. If the future is dropped early,
/// the stream is reset and the peer never receives the whole request.
async fn send_request(connection: &Connection, request: Bytes) -> Result<RecvStream, CallError> {
    let to = connection.peer();
    let never = |error: NetError| CallError::NeverSent { to, reason: error.to_string() };
    let (mut stream, answer) = connection.open_bi().await.map_err(never)?;
    match stream.write_frame_bytes(request).await {
        Ok(()) => {}
        // The peer has read the length and has no space for the request.
        Err(NetError::StreamStopped(_)) => return Err(CallError::Overloaded { to }),
        Err(error) => return Err(never(error)),
    }
    // This fails only if the peer stopped the stream. The response stream reports the reason.
    let _ = stream.finish();
    Ok(answer)
}

impl Context {
    fn peer(&self, node: NodeId) -> Option<Arc<Peer>> {
        let peers = self.peers.read();
        peers.get(&node).cloned()
    }

    fn append_readers(&self) -> MutexGuard<'_, BTreeMap<NodeId, AppendReader>> {
        self.append_readers.lock()
    }

    /// Stops the reader of the previous connection, which may not have noticed yet that its
    /// connection has closed.
    fn replace_append_reader(&self, peer: NodeId) -> AppendReader {
        let mut readers = self.append_readers();
        let reader = readers.entry(peer).or_default();
        std::mem::take(&mut reader.replaced).cancel();
        reader.clone()
    }

    /// Runs a task until it completes or `stop` is cancelled. All tasks here may be dropped at any
    /// await: they own only streams, which are reset on drop.
    fn spawn(&self, stop: CancellationToken, task: impl Future<Output = ()> + Send + 'static) {
        let bounded = async move {
            select! {
                () = stop.cancelled() => {}
                () = task => {}
            }
        };
        // Individual tasks are not joined; `shutdown` waits for all of them.
        drop(self.tasks.spawn_on(bounded, &self.runtime));
    }

    /// Reports to the node if a connection was closed because the cluster has removed the node.
    async fn note_end(&self, peer: NodeId, error: NetError) -> NetError {
        if matches!(error, NetError::Removed(_)) {
            // This fails only if the node is stopping.
            let _ = self.inbound.send(Inbound::Removed { by: peer }).await;
        }
        error
    }

    /// Records that frames to `node` were lost. Never blocks.
    fn report(&self, node: NodeId) {
        self.reports.lock().insert(node);
        self.reports_changed.notify_one();
    }
}

/// Forwards unreachable reports as fast as the node accepts them, merging reports of the same peer.
async fn report_all(context: Arc<Context>) {
    loop {
        context.reports_changed.notified().await;
        loop {
            let next = {
                let mut reports = context.reports.lock();
                reports.pop_first()
            };
            let Some(node) = next else { break };
            if context.inbound.send(Inbound::Unreachable(node)).await.is_err() {
                return;
            }
        }
    }
}

/// The consumer side of a peer's queues.
struct Frames {
    urgent: mpsc::Receiver<Queued>,
    append: mpsc::Receiver<Queued>,
    sender: AppendSender,
}

impl Frames {
    /// Drops all queued frames: after a pause they are outdated, and Raft sends new ones.
    fn clear(&mut self) {
        while self.urgent.try_recv().is_ok() {}
        while self.append.try_recv().is_ok() {}
    }
}

/// Dials one peer repeatedly and sends its queued frames until the peer is removed.
async fn keep_link(context: Arc<Context>, peer: Arc<Peer>, mut frames: Frames) {
    let logger = context.logger.new(o!("peer" => peer.node.0));
    let mut address = peer.address.subscribe();
    let mut last_reason = String::new();
    loop {
        peer.link.send_replace(Link::Connecting);
        let begun = Instant::now();
        let known = address.borrow_and_update().clone();
        let dialled = peer.dialler.lock().next_address(&known);
        let problem = select! {
            error = link_once(&context, &peer, &dialled, &mut frames, &logger) => error.into(),
            _ = address.changed() => ChannelProblem::new("it moved to another address"),
        };
        if problem.text != last_reason {
            // Log an unreachable peer once, not every second.
            warn!(logger, "peer unreachable"; "address" => format!("UDP {dialled}"), "reason" => &problem.text);
            last_reason.clone_from(&problem.text);
        }
        peer.link.send_replace(Link::Down(problem));
        frames.clear();
        context.report(peer.node);
        let lasted = begun.elapsed();
        let pause = peer.dialler.lock().pause(lasted, |most| rand::random_range(0..=most));
        tokio::time::sleep(pause).await;
    }
}

/// Dials the peer once; on success, serves the connection until it breaks.
async fn link_once(
    context: &Context,
    peer: &Peer,
    address: &str,
    frames: &mut Frames,
    logger: &Logger,
) -> NetError {
    let connection = match context.endpoint.connect(peer.node, address).await {
        Ok(connection) => connection,
        Err(error) => return context.note_end(peer.node, error).await,
    };
    info!(logger, "connected"; "address" => address);
    peer.link.send_replace(Link::Up(connection.clone()));
    peer.dialler.lock().forget_heard();
    let error = select! {
        error = send_all(&connection, frames) => error,
        Err(error) = claims::answer_all(context, &connection) => error,
    };
    context.note_end(peer.node, connection.close_reason().unwrap_or(error)).await
}

/// Sends frames over a connection until it breaks; returns the reason.
async fn send_all(connection: &Connection, frames: &mut Frames) -> NetError {
    select! {
        Err(error) = send_urgent(connection, &mut frames.urgent) => error,
        Err(error) = send_appends(connection, &mut frames.sender, &mut frames.append) => error,
        error = connection.closed() => error,
    }
}

async fn open_urgent(connection: &Connection) -> Result<SendStream, NetError> {
    let stream = connection.open_uni().await?;
    stream.set_priority(URGENT_PRIORITY)?;
    Ok(stream)
}

async fn send_urgent(
    connection: &Connection,
    frames: &mut mpsc::Receiver<Queued>,
) -> Result<Infallible, NetError> {
    let mut stream = open_urgent(connection).await?;
    let mut opened = Instant::now();
    while let Some(queued) = frames.recv().await {
        // While the peer permits no more streams, the old stream is better than waiting.
        if opened.elapsed() >= URGENT_STREAM_AGE_MAX
            && let Some(next) = open_urgent(connection).now_or_never()
        {
            std::mem::replace(&mut stream, next?).finish()?;
            opened = Instant::now();
        }
        stream.write_frame_bytes(queued.frame).await?;
    }
    Err(NetError::Closed)
}

async fn send_appends(
    connection: &Connection,
    sender: &mut AppendSender,
    frames: &mut mpsc::Receiver<Queued>,
) -> Result<Infallible, NetError> {
    let mut stream = sender.open(connection).await?;
    while let Some(queued) = frames.recv().await {
        sender.write(&mut stream, queued.frame).await?;
    }
    Err(NetError::Closed)
}

/// Serves every peer that dials this node.
async fn accept_all(context: Arc<Context>) {
    while let Some(connection) = context.endpoint.accept().await {
        debug!(context.logger, "accepted"; "peer" => connection.peer().0);
        context.spawn(context.stop.clone(), serve(context.clone(), connection));
    }
}

/// Starts a task for each stream of an accepted connection, until the connection closes. The
/// transport limits the streams per peer.
async fn serve(context: Arc<Context>, connection: Connection) {
    let mut registration = context.claims.register(&connection);
    if !registration.admit(&context.logger).await {
        return;
    }
    let error = loop {
        select! {
            stream = connection.accept_uni() => match stream {
                Ok(mut stream) => {
                    let shared = context.clone();
                    let connection = connection.clone();
                    let reading = async move { receive_frames(&shared, &connection, &mut stream).await };
                    context.spawn(context.stop.clone(), reading);
                }
                Err(error) => break error,
            },
            stream = connection.accept_bi() => match stream {
                Ok((answer, request)) => {
                    let serving = serve_stream(context.clone(), connection.clone(), request, answer);
                    context.spawn(context.stop.clone(), serving);
                }
                Err(error) => break error,
            },
        }
    };
    let error = context.note_end(connection.peer(), error).await;
    debug!(context.logger, "connection ended";
        "peer" => connection.peer().0, "reason" => %error);
}

/// Reads the first frame of a bidirectional stream, which is a call or opens the stream of appends.
async fn serve_stream(
    context: Arc<Context>,
    connection: Connection,
    mut stream: RecvStream,
    mut answer: SendStream,
) {
    let from = connection.peer();
    let address = connection.remote_address();
    let bytes = match stream.next_frame_bytes(CALL_FRAME_BYTES_MAX).await {
        Ok(Some(bytes)) => bytes,
        // The request is incomplete or too large. The caller knows that it was not executed.
        Ok(None) => return answer.reset(CALL_OVERLOADED),
        Err(error) => {
            if matches!(error, NetError::FrameTooLarge { .. }) {
                warn!(context.logger, "refused a call"; "peer" => from.0, "reason" => %error);
            }
            return answer.reset(CALL_OVERLOADED);
        }
    };
    // Held until the response is sent, to bound the memory of all calls.
    let Ok(_permit) = context.calls_served.clone().try_acquire_many_owned(permits(bytes)) else {
        return answer.reset(CALL_OVERLOADED);
    };
    match stream.read_frame(CALL_FRAME_BYTES_MAX).await {
        Ok(Some(first)) if first == appends::OPENING => {
            receive_appends(&context, &connection, stream, answer).await;
        }
        Ok(Some(request)) => answer_call(&context, (from, address), request, answer).await,
        Ok(None) | Err(_) => answer.reset(CALL_OVERLOADED),
    }
}

async fn receive_appends(
    context: &Context,
    connection: &Connection,
    mut stream: RecvStream,
    answer: SendStream,
) {
    let reader = context.replace_append_reader(connection.peer());
    let mut unfinished = reader.unfinished.lock().await;
    let opening = appends::accept(&mut stream, answer, &mut unfinished);
    // If this fails, the connection has broken. `serve` or the peer logs that.
    if let Some(Ok(())) = reader.replaced.run_until_cancelled(opening).await {
        reader.replaced.run_until_cancelled(receive_frames(context, connection, &mut stream)).await;
        *unfinished = stream.replace_unfinished_frame(FrameAssembler::default());
    }
}

/// Forwards frames to the node. If the node is slow, reading pauses, and flow control applies
/// backpressure to the sender.
async fn receive_frames(context: &Context, connection: &Connection, stream: &mut RecvStream) {
    let from = connection.peer();
    let address = connection.remote_address();
    loop {
        match stream.read_frame(RAFT_FRAME_BYTES_MAX).await {
            Ok(Some(bytes)) => {
                if context.inbound.send(Inbound::Frame { from, address, bytes }).await.is_err() {
                    return;
                }
            }
            Ok(None) => return,
            Err(error @ NetError::FrameTooLarge { .. }) => {
                warn!(context.logger, "closing a connection"; "peer" => from.0, "reason" => %error);
                return connection.close(&error.to_string());
            }
            // The connection broke or the peer reset the stream; `serve` or the peer logs that.
            Err(_) => return,
        }
    }
}

/// Passes a request to its handler, and sends back the response.
async fn answer_call(
    context: &Context,
    (from, address): (NodeId, SocketAddr),
    request: Bytes,
    mut answer: SendStream,
) {
    let (respond, response) = oneshot::channel();
    let call = Inbound::Call { from, address, request, respond };
    if context.inbound.try_send(call).is_err() {
        return answer.reset(CALL_OVERLOADED);
    }
    let response = select! {
        response = response => response,
        // The caller has disconnected. Dropping `response` lets the handler stop, too.
        () = answer.stopped() => return,
    };
    match response {
        Ok(response) if response.len() <= CALL_FRAME_BYTES_MAX => {
            // If this fails, the caller has disconnected and needs no response.
            if answer.write_frame_bytes(response).await.is_ok() {
                let _ = answer.finish();
            }
        }
        Ok(response) => {
            warn!(context.logger, "an answer is too large"; "bytes" => response.len());
            answer.reset(CALL_UNANSWERED);
        }
        Err(_) => answer.reset(CALL_UNANSWERED),
    }
}

#[cfg(test)]
mod tests;
