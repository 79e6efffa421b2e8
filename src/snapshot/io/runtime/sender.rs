//! Runs the snapshot source: one task drives the state machine, one task writes each stream, and
//! the blocking pool reads parts ahead of the network.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use std::{fmt, io};

use bytes::Bytes;
use futures::FutureExt;
use parking_lot::{Mutex, MutexGuard};
use ratoon_snapshot_proto::NodeId;
use ratoon_snapshot_proto::compression::{CompressionBudget, encode_blocks};
use ratoon_snapshot_proto::limits::{QUEUE_MAX, STAGED_FILES_OPEN_MAX};
use ratoon_snapshot_proto::manifest::Manifest;
use ratoon_snapshot_proto::sender::{
    FrameSpec, Input, OpenFailure, OpenSnapshot, Output, SenderOptions,
};
use ratoon_snapshot_proto::wire::{WireError, encode_chunk_header, encode_pull_response};
use ratoon_snapshot_proto::{
    ChunkHeader, Digest, Instant, PullRequest, PullResponse, Sender, SnapshotId,
};
use tokio::select;
use tokio::sync::{mpsc, watch};
use tokio::task::{AbortHandle, JoinHandle};
use tokio::time::sleep_until;

use super::clock::Clock;
use super::{Limiter, spawn_blocking};
use crate::logging::{Logger, emit};
use crate::store::{Catalog, PartReader, StoreError, StoredManifest};
use crate::transport::framing::write_frame;
use crate::transport::{Connection, SendStream};

/// Maximum number of quarantined snapshots in the report to the node. When it is reached, a new
/// snapshot replaces another, which the node has normally handled already.
const QUARANTINED_MAX: usize = 64;
/// Read size when a whole part is verified.
const CHECK_BYTES: usize = 1 << 20;

/// A running [`Sender`]. It stops when the last clone of its handle is dropped.
#[derive(Clone, Debug)]
pub struct SenderHandle {
    quarantined: watch::Receiver<BTreeSet<SnapshotId>>,
    messages: mpsc::Sender<Message>,
    last_session: Arc<AtomicU64>,
    /// Keeps the driver running. The driver stops when all these receivers are dropped.
    _running: watch::Receiver<()>,
}

/// The requests of one connection. A newer connection of the same receiver closes it.
#[derive(Clone)]
pub struct Session {
    id: u64,
    receiver: NodeId,
    connection: Arc<dyn Connection>,
    on_data: OnData,
    messages: mpsc::Sender<Message>,
}

type OnData = Arc<dyn Fn(SnapshotId, FrameSpec) + Send + Sync>;
type FindCatalog = Box<dyn Fn(SnapshotId) -> Option<Arc<Catalog>> + Send + Sync>;

impl SenderHandle {
    /// Starts a source for the snapshots of a store.
    ///
    /// # Panics
    ///
    /// Outside of a tokio runtime.
    pub fn start(catalog: Arc<Catalog>, limiter: Limiter) -> Self {
        let logger = catalog.logger().clone();
        Self::start_for_many(move |_| Some(catalog.clone()), limiter, logger)
    }

    /// Like `start`, for several stores under the same limits. `find` returns the one that has a snapshot.
    pub fn start_for_many(
        find: impl Fn(SnapshotId) -> Option<Arc<Catalog>> + Send + Sync + 'static,
        limiter: Limiter,
        logger: Logger,
    ) -> Self {
        let options =
            SenderOptions { rate_limit: limiter.rate_limit(), ..SenderOptions::default() };
        let (handles, running) = watch::channel(());
        let (messages, message_queue) = mpsc::channel(QUEUE_MAX);
        let (report_quarantined, quarantined) = watch::channel(BTreeSet::new());
        let clock = limiter.clock();
        let budget = Mutex::new(CompressionBudget::new(clock.now().instant));
        let driver = Driver {
            sender: Sender::new(options),
            clock,
            limiter,
            compressor: Arc::new(Compressor { clock, budget }),
            parts: Arc::new(StoredParts {
                find: Box::new(find),
                readers: Mutex::default(),
                set_aside: Mutex::default(),
            }),
            snapshots: BTreeMap::new(),
            connections: BTreeMap::new(),
            writers: BTreeMap::new(),
            last_id: 0,
            messages: messages.clone(),
            quarantined: report_quarantined,
            logger,
        };
        tokio::spawn(driver.run(handles, message_queue));
        SenderHandle { quarantined, messages, last_session: Arc::default(), _running: running }
    }

    /// Creates the session of a connection. Call it once for each accepted connection. It has no
    /// effect before the first request.
    pub fn session(&self, receiver: NodeId, connection: Arc<dyn Connection>) -> Session {
        let id = self.last_session.fetch_add(1, Ordering::Relaxed);
        Session {
            id,
            receiver,
            connection,
            on_data: Arc::new(|_, _| {}),
            messages: self.messages.clone(),
        }
    }

    /// Corrupt snapshots, which must no longer be offered.
    pub fn quarantined(&self) -> watch::Receiver<BTreeSet<SnapshotId>> {
        self.quarantined.clone()
    }
}

impl Session {
    /// Calls `on_data` whenever a frame of a snapshot is read for this receiver. It must not block.
    pub fn on_data(
        self,
        on_data: impl Fn(SnapshotId, FrameSpec) + Send + Sync + 'static,
    ) -> Session {
        Session { on_data: Arc::new(on_data), ..self }
    }

    /// Serves a request on its stream in the background, and returns before that is done. `request`
    /// is the first frame of the stream, after
    /// [`decode_pull_request`](ratoon_snapshot_proto::wire::decode_pull_request).
    ///
    /// Cancellation safe: the stream is then reset, and the receiver retries.
    pub async fn serve(
        &self,
        stream: Box<dyn SendStream>,
        request: Result<PullRequest, WireError>,
    ) {
        let message = Message::Request { session: self.clone(), stream, request };
        // This fails only if the driver has stopped, because the node is shutting down.
        let _ = self.messages.send(message).await;
    }
}

impl fmt::Debug for Session {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Session").field("receiver", &self.receiver).finish_non_exhaustive()
    }
}

/// Messages from connection and stream tasks to the driver.
enum Message {
    Request {
        session: Session,
        stream: Box<dyn SendStream>,
        request: Result<PullRequest, WireError>,
    },
    Input(Input),
}

/// Commands to a stream's writer, in order.
enum Command {
    Respond(PullResponse),
    Manifest(Bytes),
    /// A frame whose read has already started.
    Frame(JoinHandle<Frame>),
    Finish,
}

/// A chunk to send.
type Frame = Result<(ChunkHeader, Bytes), FrameError>;

enum FrameError {
    Corrupt(String),
    Unreadable(String),
    /// The failure says nothing about the snapshot.
    Transient,
}

impl From<StoreError> for FrameError {
    fn from(error: StoreError) -> Self {
        if error.is_transient() {
            FrameError::Transient
        } else {
            FrameError::Unreadable(error.to_string())
        }
    }
}

/// The task that writes a stream.
struct Writer {
    commands: mpsc::UnboundedSender<Command>,
    /// Bytes of the current frame that may be sent.
    pieces: mpsc::UnboundedSender<u64>,
    on_data: OnData,
    task: AbortHandle,
}

struct Driver {
    sender: Sender,
    clock: Clock,
    limiter: Limiter,
    parts: Arc<StoredParts>,
    compressor: Arc<Compressor>,
    snapshots: BTreeMap<SnapshotId, Arc<OpenSnapshot>>,
    /// The connections that have requested a snapshot. The state machine knows no others.
    connections: BTreeMap<u64, Arc<dyn Connection>>,
    writers: BTreeMap<u64, Writer>,
    last_id: u64,
    messages: mpsc::Sender<Message>,
    quarantined: watch::Sender<BTreeSet<SnapshotId>>,
    logger: Logger,
}

impl Driver {
    async fn run(mut self, handles: watch::Sender<()>, mut messages: mpsc::Receiver<Message>) {
        let mut rates = self.limiter.changes();
        loop {
            let now = self.clock.now().instant;
            let due_at = self.sender.next_timer(now).unwrap_or(Instant::MAX);
            let due_at = due_at.min(now + Duration::from_secs(60));
            select! {
                biased;
                () = handles.closed() => return self.handle(Input::Shutdown),
                Ok(()) = rates.changed() => self.handle(Input::Limit(self.limiter.bytes_per_second())),
                Some(message) = messages.recv() => match message {
                    Message::Request { session, stream, request } => {
                        self.handle_request(session, stream, request);
                    }
                    Message::Input(input) => self.handle(input),
                },
                () = sleep_until(self.clock.deadline(due_at)) => {
                    self.sender.handle_timer(self.clock.now().instant);
                    self.execute_outputs();
                }
            }
        }
    }

    fn handle(&mut self, input: Input) {
        match &input {
            Input::Opened { snapshot, result: Ok(open) } => {
                self.snapshots.insert(*snapshot, Arc::clone(open));
            }
            Input::Closed { connection } => {
                self.connections.remove(connection);
            }
            Input::StreamClosed { stream } => {
                self.writers.remove(stream);
            }
            Input::FrameFailed { reason, .. } => {
                emit!(self.logger, Warn, "a chunk of a stored snapshot cannot be sent",
                    "reason" => reason);
            }
            _ => {}
        }
        self.sender.handle(self.clock.now().instant, input);
        self.execute_outputs();
    }

    fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    fn handle_connected(&mut self, id: u64, receiver: NodeId, connection: Arc<dyn Connection>) {
        self.connections.insert(id, connection.clone());
        let messages = self.messages.clone();
        tokio::spawn(async move {
            connection.closed().await;
            // This fails only if the driver has stopped, because the node is shutting down.
            let _ = messages.send(Message::Input(Input::Closed { connection: id })).await;
        });
        self.handle(Input::Connected { connection: id, receiver });
    }

    fn handle_request(
        &mut self,
        Session { id, receiver, connection, on_data, .. }: Session,
        send: Box<dyn SendStream>,
        request: Result<PullRequest, WireError>,
    ) {
        // A late request must not bring back a connection that a newer connection has replaced.
        if connection.closed().now_or_never().is_some() {
            return;
        }
        if !self.connections.contains_key(&id) {
            self.handle_connected(id, receiver, connection);
        }
        self.readmit_replaced();
        let request = request.map_err(|error| error.to_string());
        if let Err(problem) = &request {
            emit!(self.logger, Warn, "refused a malformed request", "receiver" => receiver,
                "error" => problem);
        }
        let stream = self.next_id();
        // The sender bounds both queues: a few responses, the frames read ahead, one piece.
        let (commands, queue) = mpsc::unbounded_channel();
        let (pieces, piece_queue) = mpsc::unbounded_channel();
        let messages = self.messages.clone();
        let limiter = self.limiter.clone();
        let writer = StreamWriter { send, stream, pieces: piece_queue, limiter, messages };
        let task = tokio::spawn(writer.run(queue)).abort_handle();
        self.writers.insert(stream, Writer { commands, pieces, on_data, task });
        self.handle(Input::Request { connection: id, stream, request });
    }

    fn execute_outputs(&mut self) {
        while let Some(output) = self.sender.poll_output() {
            match output {
                Output::Open { snapshot } => self.open(snapshot),
                Output::Release { snapshot } => {
                    self.snapshots.remove(&snapshot);
                    self.parts.release(snapshot);
                }
                Output::Respond { stream, response } => {
                    self.write(stream, Command::Respond(response));
                }
                Output::SendManifest { stream, snapshot } => {
                    if let Some(open) = self.snapshots.get(&snapshot) {
                        self.write(stream, Command::Manifest(open.encoded.clone()));
                    }
                }
                Output::ReadFrame { stream, snapshot, frame } => {
                    self.read_frame(stream, snapshot, frame)
                }
                Output::SendPiece { stream, bytes } => {
                    if let Some(writer) = self.writers.get(&stream) {
                        // A writer that has exited has already sent `StreamClosed`.
                        let _ = writer.pieces.send(bytes);
                    }
                }
                Output::Finish { stream } => self.write(stream, Command::Finish),
                Output::Reset { stream } => {
                    // The writer may be blocked by its receiver. Dropping the stream resets it.
                    if let Some(writer) = self.writers.remove(&stream) {
                        writer.task.abort();
                    }
                }
                Output::CheckPart { snapshot, part } => self.check_part(snapshot, part),
                Output::Close { connection } => {
                    if let Some(connection) = self.connections.remove(&connection) {
                        connection.close("closed by the source");
                    }
                }
                Output::Quarantined { snapshot, reason } => self.quarantine(snapshot, reason),
            }
        }
    }

    fn read_frame(&self, stream: u64, snapshot: SnapshotId, frame: FrameSpec) {
        let Some(open) = self.snapshots.get(&snapshot).cloned() else { return };
        let Some(writer) = self.writers.get(&stream) else { return };
        (writer.on_data)(snapshot, frame);

        let parts = Arc::clone(&self.parts);
        let compressor = Arc::clone(&self.compressor);
        let read = move || {
            let (header, content) = parts.read(snapshot, &open.manifest, frame)?;
            if let Some(blocks) = compressor.compress(&content) {
                return Ok((ChunkHeader { is_compressed: true, ..header }, blocks));
            }
            Ok((header, content))
        };
        self.write(stream, Command::Frame(spawn_blocking(read)));
    }

    fn write(&self, stream: u64, command: Command) {
        if let Some(writer) = self.writers.get(&stream) {
            // A writer that has exited has already sent `StreamClosed`.
            let _ = writer.commands.send(command);
        }
    }

    /// Runs a function on the blocking pool and handles its result.
    fn run_blocking(&self, run: impl FnOnce(&StoredParts) -> Input + Send + 'static) {
        let parts = Arc::clone(&self.parts);
        let messages = self.messages.clone();
        tokio::spawn(async move {
            // These fail only if the node is shutting down.
            let input = spawn_blocking(move || run(&parts)).await.ok()?;
            messages.send(Message::Input(input)).await.ok()
        });
    }

    fn open(&self, snapshot: SnapshotId) {
        self.run_blocking(move |parts| {
            let result =
                match parts.catalog(snapshot).and_then(|catalog| catalog.manifest(snapshot)) {
                    Ok(StoredManifest { manifest, encoded, .. }) => {
                        Ok(Arc::new(OpenSnapshot { manifest: Manifest::clone(&manifest), encoded }))
                    }
                    Err(StoreError::Unknown(_)) => Err(OpenFailure::Unknown),
                    Err(error @ StoreError::Corrupt { .. }) => {
                        Err(OpenFailure::Corrupt(error.to_string()))
                    }
                    Err(error) => Err(OpenFailure::Unreadable(error.to_string())),
                };
            Input::Opened { snapshot, result }
        });
    }

    fn check_part(&self, snapshot: SnapshotId, part: u32) {
        let Some(open) = self.snapshots.get(&snapshot).cloned() else { return };
        self.run_blocking(move |parts| {
            let result = parts.check(snapshot, &open.manifest, part);
            Input::PartChecked { snapshot, part, result }
        });
    }

    fn quarantine(&self, snapshot: SnapshotId, reason: String) {
        emit!(self.logger, Warn, "a stored snapshot is corrupt and no longer served",
            "snapshot" => snapshot, "reason" => reason);
        self.quarantined.send_modify(|quarantined| insert_bounded(quarantined, snapshot));
        let parts = Arc::clone(&self.parts);
        let logger = self.logger.clone();
        spawn_blocking(move || {
            if let Err(error) =
                parts.catalog(snapshot).and_then(|catalog| catalog.set_aside(snapshot, &reason))
            {
                emit!(logger, Info, "the corrupt snapshot could not be quarantined on disk",
                    "error" => error);
            }
            if !parts.is_stored(snapshot) {
                insert_bounded(&mut parts.set_aside.lock(), snapshot);
            }
        });
    }

    fn readmit_replaced(&mut self) {
        let is_stored = |id: &SnapshotId| self.parts.is_stored(*id);
        let replaced: Vec<_> = self.parts.set_aside.lock().extract_if(.., is_stored).collect();
        for snapshot in replaced {
            self.parts.release(snapshot);
            self.quarantined.send_modify(|quarantined| quarantined.retain(|id| *id != snapshot));
            self.handle(Input::Replaced { snapshot });
        }
    }
}

fn insert_bounded(snapshots: &mut BTreeSet<SnapshotId>, id: SnapshotId) {
    if snapshots.len() >= QUARANTINED_MAX {
        snapshots.pop_first();
    }
    snapshots.insert(id);
}

struct StreamWriter {
    send: Box<dyn SendStream>,
    stream: u64,
    pieces: mpsc::UnboundedReceiver<u64>,
    /// The rate limit for manifests. The state machine paces the chunks.
    limiter: Limiter,
    messages: mpsc::Sender<Message>,
}

impl StreamWriter {
    async fn run(mut self, mut queue: mpsc::UnboundedReceiver<Command>) {
        while let Some(command) = queue.recv().await {
            if self.execute(command).await.is_err() {
                break;
            }
        }
        // This fails only if the driver has stopped, because the node is shutting down.
        let _ = self.report(Input::StreamClosed { stream: self.stream }).await;
    }

    /// Executes a command on the stream. Returns an error when the stream has ended.
    async fn execute(&mut self, command: Command) -> io::Result<()> {
        match command {
            Command::Respond(response) => {
                write_frame(&mut *self.send, &encode_pull_response(&response)).await
            }
            Command::Manifest(mut bytes) => {
                while !bytes.is_empty() {
                    let piece = bytes.split_to(bytes.len().min(self.limiter.piece_bytes()));
                    self.limiter.admit(piece.len()).await;
                    self.send.write(piece).await?;
                }
                Ok(())
            }
            Command::Frame(reading) => self.write_frame(reading).await,
            Command::Finish => {
                self.send.finish().await?;
                Err(ended())
            }
        }
    }

    async fn write_frame(&mut self, reading: JoinHandle<Frame>) -> io::Result<()> {
        let stream = self.stream;
        let failed = |is_corrupt, reason| Input::FrameFailed { stream, is_corrupt, reason };
        let (header, mut bytes) = match reading.await {
            Ok(Ok(frame)) => frame,
            Ok(Err(FrameError::Corrupt(reason))) => return self.report(failed(true, reason)).await,
            Ok(Err(FrameError::Unreadable(reason))) => {
                return self.report(failed(false, reason)).await;
            }
            // The stream is reset, and the receiver retries.
            Ok(Err(FrameError::Transient)) => return Err(ended()),
            Err(error) => {
                return self.report(failed(false, format!("the read task failed: {error}"))).await;
            }
        };
        let mut header = Some(encode_chunk_header(&header));
        while !bytes.is_empty() {
            self.report(Input::PieceReady { stream, bytes: bytes.len() as u64 }).await?;
            let allowed = self.pieces.recv().await.ok_or_else(ended)?;
            if let Some(header) = header.take() {
                self.send.write(Bytes::copy_from_slice(&header)).await?;
            }
            let piece = bytes.split_to(bytes.len().min(allowed as usize));
            self.send.write(piece).await?;
        }
        self.report(Input::FrameSent { stream }).await
    }

    async fn report(&mut self, input: Input) -> io::Result<()> {
        self.messages.send(Message::Input(input)).await.map_err(|_| ended())
    }
}

fn ended() -> io::Error {
    io::ErrorKind::BrokenPipe.into()
}

struct Compressor {
    clock: Clock,
    budget: Mutex<CompressionBudget>,
}

impl Compressor {
    /// Compresses a frame; `None` if compression does not pay, or the CPU budget is spent. Blocks.
    fn compress(&self, content: &[u8]) -> Option<Bytes> {
        if !self.budget.lock().has_time(self.clock.now().instant) {
            return None;
        }
        let began = std::time::Instant::now();
        let blocks = encode_blocks(content);
        self.budget.lock().spend(began.elapsed().as_micros() as u64);
        blocks
    }
}

/// The store and its open parts.
struct StoredParts {
    find: FindCatalog,
    readers: Mutex<BTreeMap<(SnapshotId, u32), Arc<dyn PartReader>>>,
    /// Quarantined snapshots that have left the store. If one is there again, it is a new copy.
    set_aside: Mutex<BTreeSet<SnapshotId>>,
}

impl StoredParts {
    fn catalog(&self, snapshot: SnapshotId) -> Result<Arc<Catalog>, StoreError> {
        (self.find)(snapshot).ok_or(StoreError::Unknown(snapshot))
    }

    fn is_stored(&self, snapshot: SnapshotId) -> bool {
        self.catalog(snapshot).is_ok_and(|catalog| catalog.metadata(snapshot).is_some())
    }

    fn read(&self, snapshot: SnapshotId, manifest: &Manifest, frame: FrameSpec) -> Frame {
        let content = self
            .reader(snapshot, frame.range.part)?
            .read_at(frame.range.offset, frame.range.bytes as usize)
            .map_err(|cause| StoreError::io("reading a chunk", cause))?;
        frame.frame(manifest, content).map_err(FrameError::Corrupt)
    }

    /// Reads a whole part through a separate file handle.
    fn check(&self, snapshot: SnapshotId, manifest: &Manifest, part: u32) -> Result<bool, String> {
        let reader = self.catalog(snapshot).and_then(|catalog| catalog.open_part(snapshot, part));
        let reader = reader.map_err(|error| error.to_string())?;
        let known = &manifest.parts[part as usize];
        let mut hasher = blake3::Hasher::new();
        for offset in (0..known.bytes).step_by(CHECK_BYTES) {
            let length = (known.bytes - offset).min(CHECK_BYTES as u64) as usize;
            hasher.update(&reader.read_at(offset, length).map_err(|error| error.to_string())?);
        }
        Ok(Digest(*hasher.finalize().as_bytes()) == known.digest)
    }

    fn reader(&self, snapshot: SnapshotId, part: u32) -> Result<Arc<dyn PartReader>, StoreError> {
        let key = (snapshot, part);
        if let Some(reader) = self.lock().get(&key) {
            return Ok(Arc::clone(reader));
        }
        let reader = self.catalog(snapshot)?.open_part(snapshot, part)?;
        let mut readers = self.lock();
        if readers.len() >= STAGED_FILES_OPEN_MAX {
            readers.pop_first();
        }
        readers.insert(key, Arc::clone(&reader));
        Ok(reader)
    }

    fn release(&self, snapshot: SnapshotId) {
        self.lock().retain(|(id, _), _| *id != snapshot);
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<(SnapshotId, u32), Arc<dyn PartReader>>> {
        self.readers.lock()
    }
}
