//! A *push* sends a collection or a namespace (a *scope*) to another cluster, the *receiver*.
//!
//! The sender makes all calls, but the receiver has all progress, in a replicated row called its
//! *link*. Each response of the receiver contains a *request* that says what it needs next. The
//! *answer* is some *pages*, which are batches of changed records.
//!
//! Each call of `Job::step` is one *round*, and does what `Next` says:
//!
//! | `Next` | the round | after a success | after an interruption |
//! |---|---|---|---|
//! | `Poll` | asks for the request | `Answer` | `Poll` |
//! | `Answer` | reads pages; sends their files, then the pages | `Answer` | `Resume` |
//! | `Resume` | sends the rest of the same answer | `Answer` | `Resume` |
//!
//! Any other failure leads back to `Poll`. The push ends when a response contains no request.
//!
//! The *link index* is the receiver's log index of the link's last change; messages call it `step`.
//! The receiver accepts an answer only at the link index of its request.

use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use parking_lot::Mutex;

use super::connection::{Connection, as_job_failure, from_remote};
use super::pacer::{LinkPacer, Setback, is_interruption};
use super::pages::pack;
use super::reports::with_reports;
use super::source::{prepare_pages, read_pages};
use super::{BACKOFF, BACKOFF_MS_MIN};
use crate::backoff::Backoff;
use crate::files::{ChunkRef, ChunkSource, Meter, Packs, Progress, chunks_of_pages, content_bytes};
use crate::host::{Clock, Host, Job, JobId, JobStep, Remote, Supervised, TransferOptions};
use crate::proto::internal::v1::{Page, PageRequest};
use crate::proto::{decode_bounded, failure_from_proto, failure_to_proto, v1};
use crate::state::{Plan, links, read};
use crate::types::{
    Code, Command, Consistency, Failure, Index, Moment, RegisteredClient, Retry, Scope,
};

/// What a push sends, and where to: the state of a node, or a restored backup.
#[async_trait]
pub trait PushSource: Send + Sync {
    fn clock(&self) -> &dyn Clock;
    /// Called before each round.
    /// The client for the receiving cluster. It is asked for before each round.
    async fn receiver(&mut self) -> Result<Arc<dyn Remote>, Failure>;
    /// Reads the answer to a request.
    async fn pages(&self, request: PageRequest) -> Result<Vec<Page>, Failure>;
    /// Reads the content of files.
    fn chunks(&self) -> &dyn ChunkSource;

    /// The sender's own limit, bytes per second; 0: none.
    fn rate(&self) -> u64 {
        0
    }

    /// Waits until these bytes are within that limit.
    async fn throttle(&self, _bytes: usize) {}

    /// Marks a failure as that of the receiver, where a user could mistake it for the sender's.
    fn of_receiver(&self, failure: Failure) -> Failure {
        failure
    }
}

pub struct Push<S> {
    source: S,
    options: v1::StartLinkRequest,
    /// The name that the data gets at the receiver.
    scope: Scope,
    pacer: LinkPacer,
    meter: Meter,
    /// The receiver's link as it was last seen, for display. It includes the last failure of a
    /// round.
    shown: Arc<Mutex<v1::Link>>,
    next: Next,
    /// A *slot* makes the sender keep its changes for one receiver. This is the name in the first
    /// request; later requests cannot make the sender use another one.
    slot: Option<String>,
}

enum Next {
    /// Ask the receiver for its request.
    Poll,
    Answer(Box<PageRequest>),
    /// Continue after an interruption.
    Resume(Outgoing),
}

/// An answer on its way to the receiver.
struct Outgoing {
    link_index: Index,
    pages: Bytes,
    /// The top chunks of the files in the pages. The receiver needs their content before the pages.
    roots: Vec<ChunkRef>,
    /// Whether the files are sent and a call with the pages was made. The receiver may then have a
    /// part of the pages.
    has_begun: bool,
}

/// The result of a successful round.
struct Response {
    state: v1::PushState,
    /// The size of the pages that the round has sent.
    wire_bytes: u64,
}

/// A failure with `Retry::Never` ends the push. After any other, the caller tries again.
#[async_trait]
impl<S: PushSource> Job for Push<S> {
    async fn step(&mut self) -> Result<JobStep, Failure> {
        let began_ms = self.elapsed_ms();
        let crossed_bytes_before = self.meter.crossed_bytes();
        let failure = match self.round().await {
            Ok(response) => return self.handle_response(response, began_ms),
            Err(failure) => failure,
        };
        // Bytes that were sent before a connection broke are progress, so the backoff must not grow.
        let has_advanced = links::is_disconnection(failure.code)
            && self.meter.crossed_bytes() > crossed_bytes_before;
        match self.pacer.failed(&failure) {
            Setback::Repeat { pause_ms } => Ok(JobStep::Worked { pause_ms }),
            Setback::Failed(failure) => {
                self.shown.lock().failure = Some(failure_to_proto(&failure));
                if has_advanced {
                    Ok(JobStep::Worked { pause_ms: BACKOFF_MS_MIN })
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
    /// Starts or resumes the link at the receiver.
    pub async fn start(mut source: S, options: v1::StartLinkRequest) -> Result<Self, Failure> {
        let scope = options.scope.parse()?;
        let started = source.receiver().await?.start_link(options.clone()).await;
        started.map_err(|failure| source.of_receiver(failure))?;
        Ok(Push {
            source,
            options,
            scope,
            pacer: LinkPacer::default(),
            meter: Meter::default(),
            shown: Arc::default(),
            next: Next::Poll,
            slot: None,
        })
    }

    /// Returns a function that shows the receiver's link, and can be called while a step runs.
    pub fn observer(&self) -> impl Fn() -> v1::Link + Send + Sync + use<S> {
        let shown = self.shown.clone();
        move || shown.lock().clone()
    }

    pub fn meter(&self) -> Meter {
        self.meter.clone()
    }

    /// Runs a push that no node supervises. It gives up after more than `failures_max` failures in a row.
    pub async fn run_alone(mut self, failures_max: u32) -> Result<(), Failure> {
        let mut backoff = BACKOFF;
        let mut failures = 0;
        loop {
            let pause_ms = match self.step().await {
                Ok(JobStep::Finished) => return Ok(()),
                Ok(JobStep::Worked { pause_ms } | JobStep::Idle { pause_ms }) => {
                    backoff.reset();
                    failures = 0;
                    pause_ms
                }
                Err(failure) if failure.retry == Retry::Never || failures == failures_max => {
                    return Err(failure);
                }
                Err(_) => {
                    failures += 1;
                    backoff.next_ms()
                }
            };
            self.source.clock().sleep(pause_ms).await;
        }
    }

    fn elapsed_ms(&self) -> u64 {
        self.source.clock().elapsed_ms()
    }

    async fn round(&mut self) -> Result<Response, Failure> {
        let receiver = self.source.receiver().await?;
        let mut outgoing = match std::mem::replace(&mut self.next, Next::Poll) {
            Next::Poll => {
                let polled = receiver.poll_push(&self.scope, None).await;
                let state = polled.map_err(|failure| self.source.of_receiver(failure))?;
                return Ok(Response { state, wire_bytes: 0 });
            }
            Next::Answer(request) => match self.read(*request).await {
                Ok(outgoing) => outgoing,
                Err(failure) => return Err(self.drop_if_hopeless(&*receiver, failure).await),
            },
            Next::Resume(outgoing) => outgoing,
        };
        match self.send(&*receiver, &mut outgoing).await {
            Ok(state) => Ok(Response { state, wire_bytes: outgoing.pages.len() as u64 }),
            Err(failure) => {
                if is_interruption(&failure) {
                    self.next = Next::Resume(outgoing);
                }
                Err(failure)
            }
        }
    }

    /// Takes the next request from the receiver's state. A state without a request ends the push.
    fn handle_response(&mut self, response: Response, began_ms: u64) -> Result<JobStep, Failure> {
        let Response { state, wire_bytes } = response;
        let link = state.link.unwrap_or_default();
        *self.shown.lock() = link.clone();
        if state.request.is_empty() {
            return match link.failure {
                Some(failure) => {
                    Err(Failure { retry: Retry::Never, ..failure_from_proto(failure) })
                }
                None if link.state() == v1::LinkState::Copied => Ok(JobStep::Finished),
                None => Err(Failure::new(Code::LinkRefused, "another link has replaced the push")),
            };
        }
        self.next = Next::Answer(Box::new(decode_bounded("request", state.request)?));
        let round_ms = self.elapsed_ms() - began_ms;
        let pause_ms = self.pacer.answered(wire_bytes, round_ms, round_ms, self.options.rate);
        Ok(JobStep::Worked { pause_ms })
    }

    /// Reads the answer to a request, as far as the receiver may ask for it.
    async fn read(&mut self, request: PageRequest) -> Result<Outgoing, Failure> {
        let mut request = links::restrict_to_push(request, &self.options);
        request.slot = self.slot.get_or_insert(request.slot).clone();
        self.pacer.size(&mut request, self.options.rate);
        let link_index = request.step;
        let pages = self.source.pages(request).await?;
        let roots = chunks_of_pages(&pages)?;
        Ok(Outgoing { link_index, pages: pack(&pages)?, roots, has_begun: false })
    }

    /// The lower of the link's limit and the sender's, in bytes per second. 0 means no limit.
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
        let link_index = outgoing.link_index;
        let options = TransferOptions { rate: self.rate(), meter: self.meter.clone() };
        if !outgoing.has_begun && !outgoing.roots.is_empty() {
            let upload = receiver.upload(&self.scope.namespace, options.clone());
            let copying = upload.copy(self.source.chunks(), &outgoing.roots);
            let report = |progress| self.report(receiver, link_index, progress);
            if let Err(failure) = with_reports(clock, &self.meter, copying, report).await {
                return Err(self.drop_if_hopeless(receiver, failure).await);
            }
        }
        let is_repeated = std::mem::replace(&mut outgoing.has_begun, true);
        if !is_repeated {
            self.source.throttle(outgoing.pages.len()).await;
        }
        let pages = outgoing.pages.clone();
        let writing = receiver.write_pages(&self.scope, link_index, pages, is_repeated, options);
        let file_bytes = content_bytes(&outgoing.roots);
        let report = |mut progress: Progress| {
            progress.awaited.waiting_file_bytes = file_bytes;
            self.report(receiver, link_index, progress)
        };
        let written = with_reports(clock, &self.meter, writing, report).await;
        written.map_err(|failure| self.source.of_receiver(failure))
    }

    /// Tells the receiver how much has been sent, for the status of its link.
    async fn report(&self, receiver: &dyn Remote, link_index: Index, progress: Progress) {
        let Progress { awaited, new_bytes } = progress;
        let progress = v1::PushProgress { step: link_index, awaited: Some(awaited), new_bytes };
        // A failure can be ignored, because the transfer itself meets it, too.
        if let Ok(state) = receiver.poll_push(&self.scope, Some(progress)).await {
            *self.shown.lock() = state.link.unwrap_or_default();
        }
    }

    /// Drops the receiver's link after a final failure, because the link keeps its scope read-only.
    /// Returns the same failure.
    async fn drop_if_hopeless(&self, receiver: &dyn Remote, failure: Failure) -> Failure {
        // A missing chunk means that a file was replaced meanwhile. The next round sends the new
        // one.
        if failure.retry == Retry::Never && failure.code != Code::ChunkMissing {
            // The first failure is the one to report.
            let _dropped = receiver.drop_link(&self.scope).await;
        }
        failure
    }
}

/// The state of a node, which an administrator pushes to a remote.
pub struct NodeSource {
    packs: Packs,
    client: RegisteredClient,
    /// Distinguishes the source from later ones with its name.
    scope_id: u64,
    remote: String,
    connection: Connection,
}

impl Push<NodeSource> {
    /// Starts a push from this node, after checking that its options are valid and its source
    /// exists.
    pub async fn start_on(
        host: Arc<dyn Host>,
        client: RegisteredClient,
        request: v1::PushRequest,
    ) -> Result<Self, Failure> {
        let options =
            v1::StartLinkRequest { remote: String::new(), ..request.link.unwrap_or_default() };
        // The plan is made only to validate the options.
        Plan::of(Command::StartLink(options.clone()))?;
        // Read the source once first: one that does not exist must not make the target read-only.
        let probe = PageRequest {
            scope: options.source.clone(),
            moment: options.moment.clone(),
            ..PageRequest::default()
        };
        let state = host.view(Consistency::Linearizable).await?;
        let index = read_pages(&state, &probe)?[0].index;
        let scope_id = read::scope_id(&*state.view, &options.source.parse()?)?;
        drop(state);
        let source = NodeSource {
            packs: Packs::new(host),
            client,
            scope_id,
            remote: request.remote,
            connection: Connection::default(),
        };
        let mut push = Push::start(source, options).await?;
        // A moment such as "ten minutes ago" must not move while the push runs.
        if push.options.moment.is_some() {
            push.options.moment = (&Moment::Index(index)).into();
        }
        Ok(push)
    }

    /// Runs the push as a job of its node, until it is complete or cannot succeed.
    pub async fn run(self) -> Result<(), Failure> {
        let id = JobId::Push { target: format!("{}:{}", self.source.remote, self.scope) };
        let mut job = Supervised::new(self.source.packs.host.clone(), id, self);
        loop {
            match job.step().await {
                Ok(JobStep::Finished) => return Ok(()),
                Err(failure) if failure.retry == Retry::Never => return Err(failure),
                Ok(_) | Err(_) => {}
            }
        }
    }
}

#[async_trait]
impl PushSource for NodeSource {
    fn clock(&self) -> &dyn Clock {
        &*self.packs.host
    }

    async fn receiver(&mut self) -> Result<Arc<dyn Remote>, Failure> {
        // A client that has lost a permission must ask again.
        let confirmed =
            self.packs.host.live().register().confirm(&self.client, self.packs.host.now());
        confirmed.map_err(|failure| Failure { retry: Retry::Never, ..failure })?;
        self.connection.remote(&self.packs.host, &self.remote).await
    }

    async fn pages(&self, mut request: PageRequest) -> Result<Vec<Page>, Failure> {
        let host = &self.packs.host;
        prepare_pages(host, &self.client, &mut request).await?;
        let state = host.view(Consistency::Stale { min_index: 0 }).await?;
        // The receiver can prolong a push until other data has the name of its source.
        let scope_id = read::scope_id(&*state.view, &request.scope.parse()?)?;
        if scope_id != self.scope_id {
            let message = format!("{} was replaced during the push", request.scope);
            return Err(Failure::new(Code::Diverged, message).hint("push it again"));
        }
        read_pages(&state, &request)
    }

    fn chunks(&self) -> &dyn ChunkSource {
        &self.packs
    }

    fn rate(&self) -> u64 {
        self.packs.host.bulk_rate()
    }

    async fn throttle(&self, bytes: usize) {
        self.packs.host.throttle(bytes).await;
    }

    fn of_receiver(&self, failure: Failure) -> Failure {
        from_remote(&self.remote)(failure)
    }
}
