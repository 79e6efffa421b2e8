//! Runs the snapshot receiver: one task drives the state machine, other tasks connect and read,
//! and others work on the disk.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use ratoon_snapshot_proto::limits::QUEUE_MAX;
use ratoon_snapshot_proto::manifest::Manifest;
use ratoon_snapshot_proto::manifest::Part;
use ratoon_snapshot_proto::receiver::{DiskResult, Event, Input, Output, ReceiverOptions};
use ratoon_snapshot_proto::{Instant, Now, PullRequest, Receiver, SnapshotSource, TransferStatus};
use tokio::select;
use tokio::sync::{mpsc, watch};
use tokio::task::AbortHandle;
use tokio::time::sleep_until;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::clock::Clock;
use super::disk::Disk;
use super::{Limiter, request, spawn_blocking};
use crate::logging::{Logger, emit};
use crate::store::{PartSource, SnapshotManager, Staging};
use crate::transport::{Connection, Connector};

type Connected = (u64, io::Result<Arc<dyn Connection>>);

/// Queued messages from the node to the driver.
const COMMANDS_MAX: usize = 1_024;
/// Queued events for the node. When the queue is full, progress events are dropped; all others
/// wait.
const EVENTS_MAX: usize = 256;
/// How often the published status is updated.
const STATUS_INTERVAL: Duration = Duration::from_millis(100);

/// The live state of the node that receives.
pub trait LocalState: Send + Sync + 'static {
    /// Names a local file that may have the content of a part, or some of it. Only what matches the
    /// checksums is used.
    fn file_for(&self, part: &Part) -> Option<PartSource>;

    /// The disk space that installing a snapshot takes besides the snapshot itself. A pull waits until
    /// there is room for both.
    fn bytes_to_install(&self, _manifest: &Manifest) -> u64 {
        0
    }
}

impl<F: Fn(&Part) -> Option<PartSource> + Send + Sync + 'static> LocalState for F {
    fn file_for(&self, part: &Part) -> Option<PartSource> {
        self(part)
    }
}

/// What a receiver works with.
pub struct ReceiverParts {
    /// Opens the connections to sources.
    pub connector: Arc<dyn Connector>,
    /// Takes the place of [`ReceiverOptions::rate_limit`].
    pub limiter: Limiter,
    /// The data goes to its staging area. What its snapshots have is not pulled again.
    pub snapshots: Arc<SnapshotManager>,
    /// What its files have is not pulled either.
    pub state: Arc<dyn LocalState>,
}

impl fmt::Debug for ReceiverParts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ReceiverParts").field("snapshots", &self.snapshots).finish_non_exhaustive()
    }
}

/// A running [`Receiver`]. It stops when the last clone of its handle is dropped.
#[derive(Clone, Debug)]
pub struct ReceiverHandle {
    commands: mpsc::Sender<Input>,
    status: watch::Receiver<Option<TransferStatus>>,
    stopping: CancellationToken,
    /// The tasks that use the disk.
    tasks: TaskTracker,
}

impl ReceiverHandle {
    /// Starts the receiver, and resumes a snapshot that is already staged. Keep reading the events.
    ///
    /// # Panics
    ///
    /// Outside of a tokio runtime, or if the number of streams is out of range.
    pub fn start(options: ReceiverOptions, parts: ReceiverParts) -> (Self, mpsc::Receiver<Event>) {
        let ReceiverParts { connector, limiter, snapshots, state } = parts;
        let staging = snapshots.staging().clone();
        let logger = snapshots.logger().clone();
        let last = staging.last_status();
        let tasks = TaskTracker::new();
        let (disk, disk_results) = Disk::start(snapshots, state, &tasks);

        let (commands, command_queue) = mpsc::channel(COMMANDS_MAX);
        let (events, event_queue) = mpsc::channel(EVENTS_MAX);
        let (data, data_queue) = mpsc::channel(QUEUE_MAX);
        let (connected, connected_queue) = mpsc::channel(QUEUE_MAX);

        let (published, status) = watch::channel(last.clone());
        let stopping = CancellationToken::new();
        let clock = limiter.clock();
        let options = ReceiverOptions { rate_limit: limiter.rate_limit(), ..options };
        let driver = Driver {
            receiver: Receiver::new(options, last, clock.now()),
            clock,
            connector,
            limiter: limiter.clone(),
            disk,
            links: BTreeMap::new(),
            requests: BTreeMap::new(),
            data,
            connected,
            events,
            unsent_events: VecDeque::new(),
            status: published,
            status_due_at: Instant::ZERO,
            is_status_old: false,
            logger,
        };

        let queues = Queues {
            commands: command_queue,
            disk_results,
            connected: connected_queue,
            data: data_queue,
            rates: limiter.changes(),
            stopping: stopping.clone(),
        };
        tasks.spawn(driver.run(staging, queues));
        tasks.close();
        (ReceiverHandle { commands, status, stopping, tasks }, event_queue)
    }

    /// Stops the receiver for all handles, and waits until it no longer uses the disk.
    pub async fn stop(&self) {
        self.stopping.cancel();
        self.tasks.wait().await;
    }

    /// The changes of [`status`](Self::status), at most ten per second besides the ends of pulls.
    pub fn statuses(&self) -> watch::Receiver<Option<TransferStatus>> {
        self.status.clone()
    }

    /// The current pull, or the last one; survives restarts.
    pub fn status(&self) -> Option<TransferStatus> {
        self.status.borrow().clone()
    }

    /// Passes on an offer, or says what has become of a durable snapshot. Returns false if the
    /// queue is full, or the runtime has shut down.
    #[must_use]
    pub fn send(&self, input: Input) -> bool {
        self.commands.try_send(input).is_ok()
    }

    /// Waits until the receiver has stopped.
    pub async fn stopped(&self) {
        self.commands.closed().await;
    }

    /// Like `send`, but waits for room in the queue.
    pub async fn deliver(&self, input: Input) -> bool {
        self.commands.send(input).await.is_ok()
    }
}

struct Link {
    connection: Option<Arc<dyn Connection>>,
    connecting: Option<AbortHandle>,
    /// Tasks that read from this connection.
    readers: TaskTracker,
}

struct Driver {
    receiver: Receiver,
    clock: Clock,
    connector: Arc<dyn Connector>,
    limiter: Limiter,
    disk: Disk,
    links: BTreeMap<u64, Link>,
    requests: BTreeMap<u64, AbortHandle>,
    data: mpsc::Sender<Input>,
    connected: mpsc::Sender<Connected>,
    events: mpsc::Sender<Event>,
    unsent_events: VecDeque<Event>,
    status: watch::Sender<Option<TransferStatus>>,
    status_due_at: Instant,
    /// The status may have changed since it was published.
    is_status_old: bool,
    logger: Logger,
}

struct Queues {
    commands: mpsc::Receiver<Input>,
    disk_results: mpsc::UnboundedReceiver<(u64, DiskResult)>,
    connected: mpsc::Receiver<Connected>,
    /// Data from the sources; read only when the receiver permits it.
    data: mpsc::Receiver<Input>,
    rates: watch::Receiver<u64>,
    stopping: CancellationToken,
}

impl Driver {
    async fn run(mut self, staging: Staging, mut queues: Queues) {
        let events = self.events.clone();
        // Recovery reads every byte of a durable snapshot. Offers wait until it is done.
        let staged = spawn_blocking(move || staging.found().into_iter().next()).await;
        if let Ok(Some(staged)) = staged {
            emit!(self.logger, Info, "resuming a staged snapshot",
                "snapshot" => staged.record.reference.id, "durable" => staged.durable);
            self.handle(Input::Resume(Box::new(staged)));
        }

        loop {
            let now = self.clock.now();
            let reads_at = self.receiver.reads_at(now);
            let may_read = reads_at.is_some_and(|at| at <= now.instant);
            let timers = [
                self.receiver.next_timer(now),
                if may_read { None } else { reads_at },
                self.is_status_old.then_some(self.status_due_at),
            ];
            let due_at = timers.into_iter().flatten().min();
            let wake = self.clock.deadline(due_at.unwrap_or(now.instant + Duration::from_secs(60)));

            select! {
                biased;
                () = queues.stopping.cancelled() => return self.close(),
                command = queues.commands.recv() => {
                    // The last handle was dropped: the node is shutting down.
                    let Some(input) = command else { return self.close() };
                    // Publish the effect of the command immediately.
                    self.status_due_at = Instant::ZERO;
                    self.handle(input);
                }
                Some((ticket, result)) = queues.disk_results.recv() => {
                    self.handle(Input::Disk { ticket, result });
                }
                Some((attempt, result)) = queues.connected.recv() => match result {
                    Ok(connection) => self.handle_connected(attempt, connection),
                    Err(error) => {
                        self.handle(Input::Disconnected { attempt, reason: error.to_string() });
                    }
                },
                Ok(()) = queues.rates.changed() => {
                    self.handle(Input::Limit(self.limiter.bytes_per_second()));
                }
                Ok(permit) = events.reserve(), if !self.unsent_events.is_empty() => {
                    if let Some(event) = self.unsent_events.pop_front() {
                        permit.send(event);
                    }
                }
                () = sleep_until(wake) => {
                    let now = self.clock.now();
                    self.receiver.handle_timer(now);
                    self.execute_outputs(now);
                }
                Some(input) = queues.data.recv(), if may_read => self.handle(input),
            }
        }
    }

    fn handle(&mut self, input: Input) {
        if let Input::RequestEnded { request, failure } = &input {
            self.requests.remove(request);
            if let Some(failure) = failure {
                emit!(self.logger, Debug, "a pull request failed", "reason" => failure);
            }
        }
        if let Input::Disconnected { attempt, .. } = &input {
            self.links.remove(attempt);
        }
        let now = self.clock.now();
        self.receiver.handle(now, input);
        self.execute_outputs(now);
    }

    fn execute_outputs(&mut self, now: Now) {
        let mut has_events = false;
        while let Some(output) = self.receiver.poll_output() {
            match output {
                Output::Connect { attempt, source } => self.connect(attempt, source),
                Output::Disconnect { attempt } => self.disconnect(attempt),
                Output::Request { attempt, request, body } => {
                    self.request(attempt, request, body);
                }
                Output::Abandon { request } => {
                    if let Some(task) = self.requests.remove(&request) {
                        task.abort();
                    }
                }
                Output::Disk { ticket, operation } => self.disk.execute(ticket, operation),
                Output::RetryDisk { ticket } => self.disk.decide(ticket, true),
                Output::DropDisk { ticket } => self.disk.decide(ticket, false),
                Output::Event(event) => {
                    has_events = true;
                    self.report(event);
                }
            }
        }

        // Publish at most once per interval, unless there are events. A change in between is
        // published when the interval ends, even if no other change follows.
        self.is_status_old = !has_events && self.status_due_at > now.instant;
        if !self.is_status_old {
            self.status_due_at = now.instant + STATUS_INTERVAL;
            let status = self.receiver.status(now);
            if *self.status.borrow() != status {
                self.status.send_replace(status);
            }
        }
    }

    fn connect(&mut self, attempt: u64, source: SnapshotSource) {
        let connector = self.connector.clone();
        let connected = self.connected.clone();
        let task = tokio::spawn(async move {
            let result = connector.connect(&source).await;
            // This fails only if the driver has stopped, because the node is shutting down.
            let _ = connected.send((attempt, result)).await;
        });
        let connecting = Some(task.abort_handle());
        let link = Link { connection: None, connecting, readers: TaskTracker::new() };
        self.links.insert(attempt, link);
    }

    fn handle_connected(&mut self, attempt: u64, connection: Arc<dyn Connection>) {
        let Some(link) = self.links.get_mut(&attempt) else { return };
        link.connection = Some(connection.clone());
        link.connecting = None;
        let readers = link.readers.clone();
        let data = self.data.clone();
        tokio::spawn(async move {
            let reason = connection.closed().await;
            // Deliver the data that was read before reporting the end.
            readers.close();
            readers.wait().await;
            // This fails only if the driver has stopped, because the node is shutting down.
            let _ = data.send(Input::Disconnected { attempt, reason }).await;
        });
        self.handle(Input::Connected { attempt });
    }

    /// Closes a connection, which ends the session at the source.
    fn disconnect(&mut self, attempt: u64) {
        let Some(link) = self.links.remove(&attempt) else { return };
        if let Some(connection) = link.connection {
            connection.close("the receiver no longer needs it");
        }
        if let Some(task) = link.connecting {
            task.abort();
        }
    }

    fn request(&mut self, attempt: u64, request: u64, body: PullRequest) {
        let Some(link) = self.links.get(&attempt) else { return };
        let Some(connection) = link.connection.clone() else { return };
        let task = request::run(connection, request, body, self.limiter.clone(), self.data.clone());
        self.requests.insert(request, link.readers.spawn(task).abort_handle());
    }

    fn report(&mut self, event: Event) {
        match &event {
            Event::Progress(_) if self.unsent_events.len() >= EVENTS_MAX => return,
            Event::Progress(_) => {}
            Event::Durable { id, .. } => {
                emit!(self.logger, Info, "a pulled snapshot is durable", "snapshot" => id);
            }
            Event::Failed { id, reason, .. } => {
                emit!(self.logger, Error, "a pull failed", "snapshot" => id, "reason" => reason);
            }
            Event::WantsNewOffer(status) => {
                emit!(self.logger, Warn, "a pull needs another offer",
                    "snapshot" => status.snapshot, "reason" => status.stall_reason);
            }
        }
        self.unsent_events.push_back(event);
    }

    fn close(&mut self) {
        self.requests.values().for_each(AbortHandle::abort);
        let attempts: Vec<u64> = self.links.keys().copied().collect();
        attempts.into_iter().for_each(|attempt| self.disconnect(attempt));
    }
}
