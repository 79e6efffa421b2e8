//! A *push* sends a collection or a namespace (a *scope*) to another cluster, the *receiver*.
//!
//! The sender makes all calls, but the receiver stores all progress, in one row of its replicated
//! state, the *replication*. Each response of the receiver contains a *request* that says what it
//! needs next. The *answer* is some *pages*, which are batches of changed records.
//!
//! Each call of `Job::step` is one *round*, and does what `Next` says:
//!
//! | `Next` | the round | after a success | after an interruption |
//! |---|---|---|---|
//! | `Start` | starts the replication at the receiver | `Poll` | `Start` |
//! | `Poll` | asks for the request | `Answer` | `Poll` |
//! | `Answer` | reads pages; sends their files, then the pages | `Answer` | `Resume` |
//! | `Resume` | sends the rest of the same answer | `Answer` | `Resume` |
//!
//! Any other failure leads back to `Poll`. The push ends when a response contains no request.
//! A mirror always has one. While nothing changes, it *rests*: it sends nothing but the heartbeats
//! of its remote.
//!
//! The *replication index* is the receiver's log index of the replication's last change; messages
//! call it `step`. The receiver accepts an answer only at the replication index of its request.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use parking_lot::Mutex;
use ratoon_api::backoff::Backoff;
use ratoon_api::parse::milliseconds;
use ratoon_files::{ChunkRef, ChunkSource, Meter, Progress, content_bytes};
use ratoon_jobs::host::{Clock, Job, JobStep, Remote, TransferOptions};
use ratoon_model::limits::REPLICATION_HEARTBEAT;
use ratoon_model::proto::{decode_bounded, failure_from_proto, failure_to_proto, v1};
use ratoon_model::types::{Code, Failure, Index, Instant, Retry, Revision, Scope};

use super::connection::as_job_failure;
use super::heartbeat::{PushRest, SMALL_PAGES_BYTES_MAX};
use super::pacer::{ROUND_MIN, ReplicationPacer, Setback, foreign, is_interruption, storable_text};
use super::pages::{chunks_of_pages, pack};
use super::reports::with_reports;
use super::state::messages::{Page, PageRequest};
use super::state::rest::may_skip;
use super::{BACKOFF, BACKOFF_MIN, state};

/// How often the source of a mirror polls for changes until its heartbeat is due.
const POLL_INTERVAL: Duration = REPLICATION_HEARTBEAT.checked_div(4).expect("not zero");
/// The pause of a mirror after a refusal. The usual backoff does not help here: it would never
/// grow, because the polls in between succeed.
const REFUSED_PAUSE: Duration = Duration::from_secs(5);
const LOST_FILE_HINT: &str = "at the source, upload the file again or run `ratoon backup repair`; to \
                              skip the lost files, run the same `ratoon mirror create` with --accept-loss";

/// What a push sends, and where to: the state of a node, or a restored backup.
#[async_trait]
pub trait PushSource: Send + Sync {
    fn clock(&self) -> &dyn Clock;
    /// The client for the receiving cluster. This is called before each round.
    async fn receiver(&mut self) -> Result<Arc<dyn Remote>, Failure>;
    /// Reads the answer to a request.
    async fn pages(&self, request: PageRequest) -> Result<Vec<Page>, Failure>;
    /// Reads the content of files.
    fn chunks(&self) -> &dyn ChunkSource;

    /// The sender's own rate limit, bytes per second; 0: none.
    fn rate(&self) -> u64 {
        0
    }

    /// Waits until these bytes are within that rate limit.
    async fn throttle(&self, _bytes: usize) {}

    /// The part that a mirror has in the heartbeats of its remote. None: this source never rests.
    fn rest(&mut self) -> Option<&mut PushRest> {
        None
    }

    /// Marks a failure as the receiver's, where a user could mistake it for the sender's.
    fn of_receiver(&self, failure: Failure) -> Failure {
        failure
    }
}

pub struct Push<S> {
    source: S,
    options: v1::StartReplicationRequest,
    /// The name that the data gets at the receiver.
    scope: Scope,
    pacer: ReplicationPacer,
    meter: Meter,
    status: Arc<Mutex<PushStatus>>,
    next: Next,
    /// When the last request arrived.
    asked_at: Instant,
    /// The name of the *slot* that makes the sender retain its changes for this receiver. It comes
    /// from the first request; later requests cannot make the sender use another slot.
    slot: Option<String>,
    /// Why this sender cannot continue from the receiver's position. It stays until the receiver
    /// starts over, because a later attempt might no longer detect the difference.
    divergence: Option<Failure>,
}

/// What the sender knows about its push.
#[derive(Clone, Default)]
pub(super) struct PushStatus {
    /// Whether the receiver has just started its replication for this push.
    pub is_accepted: bool,
    /// The status of the receiver's replication when it last received something, and the time of
    /// that. A poll does not count, because it also succeeds while all pages are refused.
    pub replication: Option<v1::Replication>,
    pub contact_at: Instant,
    /// The last failure since the last delivered answer.
    pub failure: Option<Failure>,
    /// The sender's index whose content the receiver has published.
    pub delivered_index: Index,
}

enum Next {
    Start(Box<v1::StartReplicationRequest>),
    /// Ask the receiver for its request.
    Poll,
    Answer(Box<PageRequest>),
    /// Continue after an interruption.
    Resume(Outgoing),
}

/// An answer in flight to the receiver.
struct Outgoing {
    replication_index: Index,
    pages: Bytes,
    /// The sender's index at which the pages were read.
    source_index: Index,
    /// The root chunks of the files in the pages. The receiver needs their content before the
    /// pages.
    roots: Vec<ChunkRef>,
    /// Whether the files are sent and a call with the pages was made. The receiver may then have a
    /// part of the pages.
    has_begun: bool,
}

/// Runs a push as a job. A failure with `Retry::Never` aborts a one-time push. After any other
/// failure, the caller retries.
#[async_trait]
impl<S: PushSource> Job for Push<S> {
    async fn step(&mut self) -> Result<JobStep, Failure> {
        let crossed_bytes_before = self.meter.crossed_bytes();
        let failure = match self.round().await {
            Ok(step) => return Ok(step),
            Err(failure) => failure,
        };
        self.source.rest().and_then(PushRest::end);

        // Bytes that were sent before a connection broke are progress, so the backoff must not grow.
        let has_advanced = state::is_disconnection(failure.code)
            && self.meter.crossed_bytes() > crossed_bytes_before;
        match self.pacer.failed(&failure) {
            Setback::Repeat { pause } => Ok(JobStep::Worked { pause }),
            Setback::Failed(failure) => {
                self.status.lock().failure = Some(failure.clone());
                if self.options.mirror && state::needs_operator(&failure) {
                    // If the receiver cannot be told, it notices that the sender is silent.
                    let _told = self.tell_receiver(&failure).await;
                    self.source.clock().sleep(REFUSED_PAUSE).await;
                }
                if has_advanced {
                    Ok(JobStep::Worked { pause: BACKOFF_MIN })
                } else {
                    Err(as_job_failure(failure))
                }
            }
        }
    }

    fn backoff(&self) -> Backoff {
        BACKOFF
    }
}

impl<S: PushSource> Push<S> {
    /// Starts or resumes the replication at the receiver.
    pub async fn start(source: S, options: v1::StartReplicationRequest) -> Result<Self, Failure> {
        let mut push = Push::new(source, options)?;
        push.round().await?;
        Ok(push)
    }

    /// Creates a push whose first step starts the replication at the receiver.
    pub(super) fn new(source: S, options: v1::StartReplicationRequest) -> Result<Self, Failure> {
        Ok(Push {
            source,
            scope: options.scope.parse()?,
            next: Next::Start(Box::new(options.clone())),
            options,
            pacer: ReplicationPacer::default(),
            meter: Meter::default(),
            status: Arc::default(),
            asked_at: Instant::ZERO,
            slot: None,
            divergence: None,
        })
    }

    /// Makes the push begin with a poll. Use it if the receiver already has the replication.
    pub(super) fn skip_start(&mut self, last_failure: Option<Failure>) {
        self.next = Next::Poll;
        self.divergence = last_failure.filter(|failure| failure.code == Code::Diverged);
    }

    /// Pins the revision: a relative one such as "ten minutes ago" must not move while the push
    /// runs.
    pub(super) fn pin_revision(&mut self, revision: &Revision) {
        self.options.revision = revision.into();
    }

    pub(super) fn status(&self) -> Arc<Mutex<PushStatus>> {
        self.status.clone()
    }

    pub fn meter(&self) -> Meter {
        self.meter.clone()
    }

    /// Runs a push that no node supervises. It gives up after more than `failures_max` consecutive
    /// failures.
    pub async fn run_alone(mut self, failures_max: u32) -> Result<(), Failure> {
        let mut backoff = BACKOFF;
        let mut failures = 0;
        loop {
            let pause = match self.step().await {
                Ok(JobStep::Finished) => return Ok(()),
                Ok(JobStep::Worked { pause } | JobStep::Idle { pause }) => {
                    backoff.reset();
                    failures = 0;
                    pause
                }
                Err(failure) if failure.retry == Retry::Never || failures == failures_max => {
                    return Err(failure);
                }
                Err(_) => {
                    failures += 1;
                    backoff.next_pause()
                }
            };
            self.source.clock().sleep(pause).await;
        }
    }

    fn instant(&self) -> Instant {
        self.source.clock().instant()
    }

    async fn round(&mut self) -> Result<JobStep, Failure> {
        let began = self.instant();
        let receiver = self.source.receiver().await?;
        let mut outgoing = match std::mem::replace(&mut self.next, Next::Poll) {
            Next::Start(options) => return self.start_replication(&*receiver, options).await,
            Next::Poll => {
                let polled = receiver.poll_push(&self.scope, None).await;
                let state = polled.map_err(|failure| self.source.of_receiver(failure))?;
                return self.handle_response(state, None, began);
            }
            Next::Answer(_) if self.source.rest().is_some_and(PushRest::is_woken) => {
                return Ok(JobStep::Worked { pause: ROUND_MIN });
            }
            Next::Answer(request) => match self.read((*request).clone()).await {
                Ok(Some(outgoing)) => outgoing,
                Ok(None) => {
                    self.next = Next::Answer(request);
                    return Ok(self.wait_for_change().await);
                }
                Err(failure) => return Err(self.drop_if_hopeless(&*receiver, failure).await),
            },
            Next::Resume(outgoing) => outgoing,
        };

        let is_small = outgoing.roots.is_empty() && outgoing.pages.len() <= SMALL_PAGES_BYTES_MAX;
        let shared = self.source.rest().and_then(PushRest::end).filter(|_| is_small);
        match self.send(&**shared.as_ref().unwrap_or(&receiver), &mut outgoing).await {
            Ok(state) => self.handle_response(state, Some(&outgoing), began),
            Err(failure) if shared.is_some() && state::is_disconnection(failure.code) => {
                // A router may have forgotten the quiet connection. That is no failure of the mirror.
                self.source.rest().into_iter().for_each(|rest| rest.reconnect());
                self.next = Next::Resume(outgoing);
                Ok(JobStep::Worked { pause: Duration::ZERO })
            }
            Err(failure) => {
                if is_interruption(&failure) {
                    self.next = Next::Resume(outgoing);
                }
                Err(failure)
            }
        }
    }

    async fn wait_for_change(&mut self) -> JobStep {
        let has_waited = match self.source.rest() {
            Some(rest) => rest.wait(POLL_INTERVAL).await,
            None => false,
        };
        JobStep::Idle { pause: if has_waited { Duration::ZERO } else { POLL_INTERVAL } }
    }

    async fn start_replication(
        &mut self,
        receiver: &dyn Remote,
        options: Box<v1::StartReplicationRequest>,
    ) -> Result<JobStep, Failure> {
        let Err(failure) = receiver.start_replication((*options).clone()).await else {
            self.status.lock().is_accepted = true;
            return Ok(JobStep::Worked { pause: Duration::ZERO });
        };
        self.next = Next::Start(options);
        Err(self.source.of_receiver(failure))
    }

    /// Takes the next request from the receiver's state. A state without a request ends the push.
    fn handle_response(
        &mut self,
        state: v1::PushState,
        sent: Option<&Outgoing>,
        began: Instant,
    ) -> Result<JobStep, Failure> {
        let replication = state.replication.unwrap_or_default();
        if !self.is_own(&replication) {
            return Err(self.replaced());
        }
        if state.request.is_empty() {
            return self.finish(replication);
        }
        let request = decode_bounded("request", state.request)?;
        if !self.is_asked(&request) {
            return Err(self.replaced());
        }
        if let Some(sent) = sent {
            if replication.source_index == sent.source_index {
                self.status.lock().delivered_index = sent.source_index;
            }
            self.note_delivery(replication);
        }
        self.next = Next::Answer(Box::new(request));
        self.asked_at = self.instant();
        let round_time = self.asked_at - began;
        let wire_bytes = sent.map_or(0, |sent| sent.pages.len() as u64);
        let pause = self.pacer.answered(wire_bytes, round_time, round_time, self.options.rate);
        Ok(JobStep::Worked { pause })
    }

    fn finish(&self, replication: v1::Replication) -> Result<JobStep, Failure> {
        match replication.failure {
            Some(failure) => {
                let failure = Failure { retry: Retry::Never, ..failure_from_proto(failure) };
                Err(self.source.of_receiver(failure))
            }
            None if replication.state() == v1::ReplicationState::Copied && !self.options.mirror => {
                self.note_delivery(replication);
                Ok(JobStep::Finished)
            }
            None => Err(self.replaced()),
        }
    }

    /// Whether a replication of the receiver is of the kind that this push has started.
    fn is_own(&self, replication: &v1::Replication) -> bool {
        replication.remote.is_empty()
            && replication.source == self.options.source
            && replication.is_mirror == self.options.mirror
            && replication.keep_deleted == self.options.keep_deleted
            && replication.without_files == self.options.without_files
    }

    /// Whether a request is for this cluster. Only the requests of a mirror name their sender.
    fn is_asked(&self, request: &PageRequest) -> bool {
        self.options.writers.last().is_none_or(|own| *own == request.sender)
    }

    fn replaced(&self) -> Failure {
        let message =
            format!("{} was promoted, or another replication has replaced the push", self.scope);
        let hint = "`ratoon mirror list` in that cluster shows its state";
        self.source.of_receiver(Failure::new(Code::ReplicationRefused, message).hint(hint))
    }

    fn note_contact(&self, replication: v1::Replication) {
        let mut status = self.status.lock();
        status.replication = Some(storable_replication(replication));
        status.contact_at = self.instant();
        // Arriving bytes prove that the connection works, but not that the receiver has stopped
        // refusing.
        status.failure = status.failure.take().filter(state::needs_operator);
    }

    fn note_delivery(&self, replication: v1::Replication) {
        self.note_contact(replication);
        self.status.lock().failure = None;
    }

    /// Lets the receiver's replication show why the sender is stuck.
    async fn tell_receiver(&mut self, failure: &Failure) -> Result<(), Failure> {
        if matches!(self.next, Next::Start(_)) {
            return Ok(());
        }
        let receiver = self.source.receiver().await?;
        let state = receiver.poll_push(&self.scope, None).await?;
        let replication = state.replication.unwrap_or_default();

        // `Diverged` would stop the mirror for every sender, and this one may be a copy.
        let mut failure = failure.clone();
        if failure.code == Code::Diverged {
            failure.code = Code::ReplicationRefused;
        }
        let is_known =
            replication.failure.as_ref().is_some_and(|known| known.code == failure.code.as_str());
        let request = decode_bounded("request", state.request)?;
        let has_stopped = replication.state() == v1::ReplicationState::Diverged;
        if is_known || has_stopped || !self.is_own(&replication) || !self.is_asked(&request) {
            return Ok(());
        }
        let failure = Some(failure_to_proto(&failure));
        let progress = v1::PushProgress { step: state.step, failure, ..Default::default() };
        receiver.poll_push(&self.scope, Some(progress)).await.map(drop)
    }

    async fn pages(&mut self, request: &PageRequest) -> Result<Vec<Page>, Failure> {
        if request.cursor.is_none() {
            self.divergence = None;
        }
        if let Some(failure) = &self.divergence {
            return Err(failure.clone());
        }
        let pages = self.source.pages(request.clone()).await;
        self.divergence = pages.as_ref().err().filter(|it| it.code == Code::Diverged).cloned();
        pages
    }

    /// Reads the answer to a request, limited to what the receiver may ask for. None: a mirror has
    /// everything, and no heartbeat is due.
    async fn read(&mut self, request: PageRequest) -> Result<Option<Outgoing>, Failure> {
        let mut request = state::restrict_to_push(request, &self.options);
        request.slot = self.slot.get_or_insert(request.slot).clone();
        self.pacer.size(&mut request, self.options.rate);
        let checked_at = self.instant();
        let waited = checked_at - self.asked_at;
        let mut pages = self.pages(&request).await?;
        if waited < REPLICATION_HEARTBEAT && state::is_idle(&request, &pages) {
            return Ok(None);
        }

        // Only a delivery shows the receiver's status, and ends a failure.
        let may_rest = may_skip(&request, &pages) && self.status.lock().is_following();
        let asked_at = self.asked_at;
        if may_rest
            && let Some(rest) = self.source.rest()
            && rest.keep(&request, &pages[0], asked_at, checked_at)
        {
            return Ok(None);
        }

        if self.options.mirror {
            for page in &mut pages {
                page.read_ms = request.asked_ms.saturating_add(milliseconds(waited));
            }
        }
        Ok(Some(Outgoing {
            replication_index: request.step,
            pages: pack(&pages)?,
            source_index: pages.last().map_or(0, |page| page.index),
            roots: chunks_of_pages(&pages)?,
            has_begun: false,
        }))
    }

    /// The lower of the replication's rate limit and the sender's, in bytes per second. 0 means no
    /// limit.
    fn rate(&self) -> u64 {
        let limits = [self.options.rate, self.source.rate()];
        limits.into_iter().filter(|rate| *rate > 0).min().unwrap_or(0)
    }

    /// Sends the content of an answer's files, and then its pages. Reports progress during both.
    async fn send(
        &self,
        receiver: &dyn Remote,
        outgoing: &mut Outgoing,
    ) -> Result<v1::PushState, Failure> {
        let clock = self.source.clock();
        let replication_index = outgoing.replication_index;
        let options = TransferOptions { rate: self.rate(), meter: self.meter.clone() };

        if !outgoing.has_begun && !outgoing.roots.is_empty() {
            let upload = receiver.upload(&self.scope.namespace, options.clone());
            let copying = upload.copy(self.source.chunks(), &outgoing.roots);
            let report = |progress| self.report(receiver, replication_index, progress);
            if let Err(failure) = with_reports(clock, &self.meter, copying, report).await {
                let failure = match failure.code {
                    Code::Corrupt if self.options.keep_deleted => failure.hint(LOST_FILE_HINT),
                    Code::ChunkMissing | Code::Corrupt | Code::StoreFailed => failure,
                    _ => self.source.of_receiver(failure),
                };
                return Err(self.drop_if_hopeless(receiver, failure).await);
            }
        }

        let is_repeated = std::mem::replace(&mut outgoing.has_begun, true);
        if !is_repeated {
            self.source.throttle(outgoing.pages.len()).await;
        }

        let pages = outgoing.pages.clone();
        let writing =
            receiver.write_pages(&self.scope, replication_index, pages, is_repeated, options);
        let file_bytes = content_bytes(&outgoing.roots);
        let report = |mut progress: Progress| {
            progress.awaited.waiting_file_bytes = file_bytes;
            self.report(receiver, replication_index, progress)
        };
        let written = with_reports(clock, &self.meter, writing, report).await;
        written.map_err(|failure| self.source.of_receiver(failure))
    }

    /// Tells the receiver how much has been sent, for the status of its replication.
    async fn report(&self, receiver: &dyn Remote, replication_index: Index, progress: Progress) {
        let Progress { awaited, new_bytes } = progress;
        let progress = v1::PushProgress {
            step: replication_index,
            awaited: Some(awaited),
            new_bytes,
            failure: None,
        };
        // A failure can be ignored, because the transfer itself runs into the same failure.
        if let Ok(state) = receiver.poll_push(&self.scope, Some(progress)).await {
            self.note_contact(state.replication.unwrap_or_default());
        }
    }

    /// Drops the receiver's replication after a permanent failure, because the replication keeps
    /// its scope read-only. No failure is permanent for a mirror. Returns the same failure.
    async fn drop_if_hopeless(&self, receiver: &dyn Remote, failure: Failure) -> Failure {
        // A missing chunk means that a file was replaced meanwhile. The next round sends the new
        // one.
        if failure.retry == Retry::Never
            && failure.code != Code::ChunkMissing
            && !self.options.mirror
        {
            // Ignore a failure of the drop: the original failure is the one to report.
            let _dropped = receiver.drop_replication(&self.scope).await;
        }
        failure
    }
}

impl PushStatus {
    pub fn shown(&self) -> v1::Replication {
        let replication = self.replication.clone().unwrap_or_default();
        v1::Replication { failure: self.failure.as_ref().map(failure_to_proto), ..replication }
    }

    fn is_following(&self) -> bool {
        let state = self.replication.as_ref().map(v1::Replication::state);
        state == Some(v1::ReplicationState::Following) && self.failure.is_none()
    }

    /// Whether the two statuses differ only in their progress.
    pub fn has_state_of(&self, other: &PushStatus) -> bool {
        let summary = |status: &PushStatus| {
            let state = status.replication.as_ref().map(v1::Replication::state);
            let code = status.failure.as_ref().map(|failure| failure.code);
            (status.is_accepted, state, code)
        };
        summary(self) == summary(other)
    }
}

/// Bounds the strings in the receiver's status, because that status goes into the sender's Raft
/// log.
fn storable_replication(mut replication: v1::Replication) -> v1::Replication {
    for text in [
        &mut replication.scope,
        &mut replication.remote,
        &mut replication.source,
        &mut replication.lost,
        &mut replication.watch,
        &mut replication.pushed_by,
    ] {
        *text = storable_text(text);
    }
    replication.failure = replication.failure.map(|failure| {
        failure_to_proto(&foreign("its mirror reports", &failure_from_proto(failure)))
    });
    replication
}
