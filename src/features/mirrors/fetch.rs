//! The leader's job that pulls a collection or a namespace (a *scope*) from another cluster, the
//! *source*. All its progress is in one row of the replicated state, the *replication*.
//!
//! Each call of `Job::step` is one *round*:
//!
//! 1. Read the replication's row, which determines the next request.
//! 2. Get the source's answer: some *pages*, which are batches of changed records.
//! 3. Copy the content of the files that the pages refer to.
//! 4. Commit the pages, one log entry each. The next request may already be in flight.
//!
//! An `Exchange` is a request with all that has arrived for it in steps 2 and 3. It is kept when
//! the connection breaks, so that the next round resumes the transfer.
//!
//! A mirror whose answer is empty commits nothing, and *rests*: its rounds only wait for the
//! heartbeats of its remote, until one of them brings work.
//!
//! The *replication index* is the log index of the replication's last change; messages call it
//! `step`. As in a compare-and-swap, every entry of this job names the index that it expects, and
//! is refused if the replication has changed meanwhile.

use std::pin::pin;
use std::slice::from_ref;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use futures::future::{Either, select};
use futures::lock::Mutex;
use prost::Message;
use ratoon_api::backoff::Backoff;
use ratoon_api::parse::milliseconds;
use ratoon_files::{ChunkSource, LocalChunks, Meter, Progress, User};
use ratoon_jobs::host::{Host, Job, JobStep, PageStream, Priority, Remote, Task, TransferOptions};
use ratoon_model::limits::REPLICATION_HEARTBEAT;
use ratoon_model::proto::internal::v1::ReplicationProgress;
use ratoon_model::proto::v1;
use ratoon_model::types::{Code, Command, Consistency, Failure, Index, Instant, Scope};
use ratoon_store::read::contacts::Contact;

use super::connection::{Connection, as_job_failure, from_remote};
use super::heartbeat::{Outcome, Seat};
use super::pacer::{ROUND_MIN, ReplicationPacer, Setback, is_interruption};
use super::pages::Arrived;
use super::receiver::{apply_pages, record_failure, replication_request};
use super::reports::with_reports;
use super::state::messages::PageRequest;
use super::state::rest;
use super::{BACKOFF, BACKOFF_MIN, state};

/// The consistency for reading the replication's row: from the state of this node, without asking
/// other nodes.
const LOCAL_READ: Consistency = Consistency::Stale { min_index: 0 };

pub struct Fetch {
    host: Arc<dyn Host>,
    scope: Scope,
    pacer: ReplicationPacer,
    connection: Connection,
    /// Counts the bytes that have arrived.
    meter: Meter,
    /// The exchange that the next round continues, if that round has the same request and
    /// connection.
    ///
    /// | event | the exchange is |
    /// |---|---|
    /// | a round begins to receive | taken out; replaced if it does not fit |
    /// | receiving is interrupted | kept, with what has arrived |
    /// | an answer is complete | kept only if the next request is sent ahead |
    /// | any other failure, or a command changes the replication | dropped |
    kept_exchange: Option<Exchange>,
    /// None until the mirror has rested.
    rest: Option<Rest>,
}

struct Rest {
    seat: Seat,
    /// The replication index with which the mirror has last sat down, and the time of that.
    step: Index,
    since: Instant,
    /// Whether the mirror rests again without asking first, because changes are rare.
    is_resumed: bool,
}

/// A request, and the pages and chunks of files that have arrived for it so far.
struct Exchange {
    request: PageRequest,
    remote: Arc<dyn Remote>,
    pages: Arc<Mutex<Box<dyn PageStream>>>,
    chunks: Arc<dyn ChunkSource>,
    stage: Stage,
}

enum Stage {
    /// No call is running. The stream may have a part of the answer from an interrupted call.
    Unasked,
    /// The request was pipelined: sent early, while the previous answer was being applied.
    Asked(Task<Arrived>),
    /// The pages have arrived, but the content of their files has not.
    Answered(Arrived),
}

#[async_trait]
impl Job for Fetch {
    async fn step(&mut self) -> Result<JobStep, Failure> {
        if !self.host.leads() {
            self.rest = None;
            return Ok(JobStep::Idle { pause: REPLICATION_HEARTBEAT });
        }

        let (replication, mut request) =
            match replication_request(&self.host, &self.scope, LOCAL_READ).await {
                Ok((replication, Some(request))) => (replication, request),
                // The replication has finished, and the supervisor stops this job soon. Until then the
                // job stays idle, so that a new fetch can reuse its connection.
                Ok((_, None)) | Err(Failure { code: Code::ReplicationNotFound, .. }) => {
                    self.rest = None;
                    return Ok(JobStep::Idle { pause: REPLICATION_HEARTBEAT });
                }
                Err(failure) => return Err(failure),
            };

        if let Some(step) = self.wait_at_rest(&replication, &request).await? {
            return Ok(step);
        }

        self.pacer.size(&mut request, replication.rate);
        let began = self.host.instant();
        let replication_index = request.step;
        let crossed_bytes_before = self.meter.crossed_bytes();

        // This is a long poll: the source may hold a request until its next heartbeat. A command
        // such as a promotion must not wait for that, so a change of the replication cancels the
        // round.
        let changed = replication_changed(self.host.clone(), self.scope.clone(), replication_index);
        let received =
            match select(pin!(self.receive(&replication, request.clone())), pin!(changed)).await {
                Either::Left((received, _)) => Some(received),
                Either::Right(_) => None,
            };

        match received {
            Some(Ok(arrived)) if self.begin_rest(&replication, &request, &arrived)? => {
                Ok(JobStep::Idle { pause: ROUND_MIN })
            }
            Some(Ok(arrived)) => self.apply(&replication, replication_index, arrived, began).await,
            Some(Err(failure)) => {
                self.handle_receive_failure(replication_index, &failure, crossed_bytes_before).await
            }
            // The replication has changed, so the answer would be refused.
            None => {
                self.kept_exchange = None;
                Ok(JobStep::Worked { pause: Duration::ZERO })
            }
        }
    }

    fn backoff(&self) -> Backoff {
        BACKOFF
    }
}

/// Returns when an operator's command has changed the replication, or its row cannot be read.
async fn replication_changed(host: Arc<dyn Host>, scope: Scope, replication_index: Index) {
    loop {
        // Every entry that gives the leader new work raises this signal.
        let next_command = host.next_work();
        match replication_request(&host, &scope, LOCAL_READ).await {
            Ok((_, Some(request))) if request.step == replication_index => next_command.await,
            _ => return,
        }
    }
}

impl Fetch {
    pub fn new(host: Arc<dyn Host>, scope: Scope) -> Fetch {
        Fetch {
            host,
            scope,
            pacer: ReplicationPacer::default(),
            connection: Connection::default(),
            meter: Meter::default(),
            kept_exchange: None,
            rest: None,
        }
    }

    /// Lets the mirror rest, if this answer says only that nothing has changed.
    fn begin_rest(
        &mut self,
        replication: &v1::Replication,
        request: &PageRequest,
        arrived: &Arrived,
    ) -> Result<bool, Failure> {
        let page = arrived.only_small_page();
        let Some(page) = page.filter(|page| rest::may_skip(request, from_ref(page))) else {
            return Ok(false);
        };
        let contact = Contact {
            heartbeat_ms: milliseconds(self.heartbeat(replication)?),
            source_index: page.index,
            source_unix_ms: page.unix_ms,
            age_ms: milliseconds(arrived.transfer_time),
            ..Contact::default()
        };
        let is_confirmed = self.confirm(request.step, contact, arrived.arrived_at)?;
        if is_confirmed {
            self.kept_exchange = None;
            self.sit_down(replication, request);
        }
        Ok(is_confirmed)
    }

    fn heartbeat(&self, replication: &v1::Replication) -> Result<Duration, Failure> {
        let remote = state::remote(&*self.host.state()?, &replication.remote)?;
        Ok(state::heartbeat_of(remote.heartbeat_ms))
    }

    fn sit_down(&mut self, replication: &v1::Replication, request: &PageRequest) {
        let kept = self.rest.take().map(|rest| rest.seat);
        let mut seat = kept
            .filter(|seat| seat.remote() == replication.remote)
            .unwrap_or_else(|| Seat::at(&self.host, &replication.remote));
        seat.sit_pulled(PageRequest { page_bytes: 0, total_bytes: 0, ..request.clone() });
        let since = self.host.instant();
        self.rest = Some(Rest { seat, step: request.step, since, is_resumed: false });
    }

    /// Notes that the source had nothing new. Returns whether the mirror still rests at this index.
    fn confirm(&self, step: Index, contact: Contact, arrived: Instant) -> Result<bool, Failure> {
        let host = &self.host;
        let contacts = host.contacts().at(arrived);
        Ok(rest::confirm(&*host.state()?, &self.scope, step, contact, host.now(), &contacts)?)
    }

    /// Runs the round of a resting mirror. None: the mirror must ask its source by itself.
    async fn wait_at_rest(
        &mut self,
        replication: &v1::Replication,
        request: &PageRequest,
    ) -> Result<Option<JobStep>, Failure> {
        let is_resumed = self.rest.as_mut().is_some_and(|it| std::mem::take(&mut it.is_resumed));
        if is_resumed && request.may_rest {
            self.sit_down(replication, request);
        }
        let Some(rest) = self.rest.as_mut().filter(|rest| rest.seat.is_sitting()) else {
            return Ok(None);
        };
        if rest.step != request.step || !request.may_rest {
            rest.seat.stand_up();
            return Ok(None);
        }

        let changed = replication_changed(self.host.clone(), self.scope.clone(), request.step);
        select(pin!(rest.seat.answered()), pin!(changed)).await;
        let Some(outcome) = rest.seat.take_outcome() else {
            return Ok(Some(JobStep::Worked { pause: ROUND_MIN }));
        };

        match outcome {
            Outcome::Unchanged(contact, arrived) => {
                self.confirm(request.step, contact, arrived)?;
                Ok(Some(JobStep::Idle { pause: Duration::ZERO }))
            }
            Outcome::Pages(packed, arrived_at) => {
                let was_quiet = arrived_at - rest.since >= REPLICATION_HEARTBEAT;
                let Ok(arrived) = Arrived::unpack(packed, arrived_at) else { return Ok(None) };
                rest.is_resumed = was_quiet;
                self.apply(replication, request.step, arrived, arrived_at).await.map(Some)
            }
            Outcome::Woken => Ok(None),
        }
    }

    /// Returns the answer to a request once its files are stored here, and sends the next request.
    async fn receive(
        &mut self,
        replication: &v1::Replication,
        request: PageRequest,
    ) -> Result<Arrived, Failure> {
        let remote = self.connection.remote(&self.host, &replication.remote).await?;
        let mut exchange = match self.kept_exchange.take() {
            Some(kept) if kept.is_for(&remote, &request) => kept,
            _ => Exchange::new(remote, replication, request.clone(), &self.meter)?,
        };
        let arrived = match self.complete(&mut exchange, replication).await {
            Ok(arrived) => arrived,
            Err(failure) => {
                self.kept_exchange = Some(exchange);
                return Err(failure);
            }
        };
        // Without a rate limit, the next answer can be in flight while this one is applied.
        let is_unlimited = replication.rate == 0;
        if is_unlimited && let Some(following) = state::following_request(request, &arrived.pages) {
            exchange.request = following;
            exchange.stage = Stage::Asked(self.ask(&exchange, replication));
            self.kept_exchange = Some(exchange);
        }
        Ok(arrived)
    }

    /// Continues an exchange until its answer and its files are here. After a failure, `exchange.stage`
    /// says where to continue.
    async fn complete(
        &self,
        exchange: &mut Exchange,
        replication: &v1::Replication,
    ) -> Result<Arrived, Failure> {
        let replication_index = exchange.request.step;
        let report = |progress| self.report(replication_index, progress);
        let wait_for = |call| with_reports(&*self.host, &self.meter, call, report);
        let arrived = match std::mem::replace(&mut exchange.stage, Stage::Unasked) {
            Stage::Unasked => wait_for(self.ask(exchange, replication)).await?,
            Stage::Asked(call) => wait_for(call).await?,
            Stage::Answered(arrived) => arrived,
        };
        match self.copy_files(replication_index, &arrived, &*exchange.chunks).await {
            Ok(()) => Ok(arrived),
            Err(failure) => {
                exchange.stage = Stage::Answered(arrived);
                Err(failure)
            }
        }
    }

    /// Starts a task that sends the request of the exchange, and receives the answer.
    fn ask(&self, exchange: &Exchange, replication: &v1::Replication) -> Task<Arrived> {
        // During a long copy, the source can predict the next requests, and answer them in the same
        // call.
        let looks_ahead = replication.rate == 0 && state::may_answer_ahead(&exchange.request);
        let call = v1::ReadPagesRequest {
            request: exchange.request.encode_to_vec().into(),
            answers_ahead: if looks_ahead { self.pacer.answers_ahead() } else { 0 },
            begun: Vec::new(),
        };
        let host = self.host.clone();
        let stream = exchange.pages.clone();
        let remote_name = replication.remote.clone();
        self.host.spawn(Priority::Normal, async move {
            let mut stream = stream.lock().await;
            let packed = stream.read(call).await.map_err(from_remote(&remote_name))?;
            Arrived::unpack(packed, host.instant()).inspect_err(|_| stream.close())
        })
    }

    /// Copies the content of the files in an answer, which must be here before the pages are
    /// applied.
    async fn copy_files(
        &self,
        replication_index: Index,
        arrived: &Arrived,
        source: &dyn ChunkSource,
    ) -> Result<(), Failure> {
        let roots = arrived.roots()?;
        if roots.is_empty() {
            return Ok(());
        }
        let user = User { namespace: self.scope.namespace.clone(), client: None };
        let mut upload = LocalChunks::new(self.host.clone(), user).upload();
        upload.meter = self.meter.clone();
        let report = |mut progress: Progress| {
            progress.awaited.waiting_page_bytes = arrived.wire_bytes;
            self.report(replication_index, progress)
        };
        with_reports(&*self.host, &self.meter, upload.copy(source, &roots), report).await
    }

    /// Commits how much has arrived, for the status of the replication.
    async fn report(&self, replication_index: Index, Progress { awaited, new_bytes }: Progress) {
        let progress = ReplicationProgress {
            scope: self.scope.to_string(),
            step: replication_index,
            awaited: Some(awaited),
            new_bytes,
        };
        // A failure can be ignored: if the replication has changed or this node is no longer the
        // leader, the round ends.
        let _shown = self.host.commit(Command::ReplicationProgress(progress)).await;
    }

    /// Commits the pages of an answer, and lets the pacer choose the pause before the next round.
    async fn apply(
        &mut self,
        replication: &v1::Replication,
        mut replication_index: Index,
        arrived: Arrived,
        began: Instant,
    ) -> Result<JobStep, Failure> {
        let wire_bytes = arrived.wire_bytes;
        // An answer that was sent ahead has waited in buffers, so its transfer time says nothing
        // about the connection.
        let arrived_at = self.host.instant();
        let transfer_time = arrived.transfer_time.min(arrived_at - began);
        if let Err(failure) =
            apply_pages(&self.host, None, &self.scope, &mut replication_index, arrived).await
        {
            self.kept_exchange = None;
            return self.fail(replication_index, &failure).await;
        }
        self.note_own_entry(replication_index);
        let round_time = self.host.instant() - began;
        let slowest = transfer_time.max(self.host.instant() - arrived_at);
        let pause = self.pacer.answered(wire_bytes, slowest, round_time, replication.rate);
        Ok(JobStep::Worked { pause })
    }

    async fn handle_receive_failure(
        &mut self,
        replication_index: Index,
        failure: &Failure,
        crossed_bytes_before: u64,
    ) -> Result<JobStep, Failure> {
        if !is_interruption(failure) {
            self.kept_exchange = None;
        }
        // Bytes that arrived before a connection broke are progress, so the backoff must not grow.
        // After a refusal, arrived bytes do not count as progress, because they may be thrown away.
        let has_advanced = state::is_disconnection(failure.code)
            && self.meter.crossed_bytes() > crossed_bytes_before;
        match self.fail(replication_index, failure).await {
            Err(_) if has_advanced => Ok(JobStep::Worked { pause: BACKOFF_MIN }),
            result => result,
        }
    }

    /// Ends a failed round. If the pacer wants to retry the request, the round counts as a success.
    /// Otherwise the failure is returned, and recorded in the replication's row for operators to
    /// see.
    async fn fail(
        &mut self,
        replication_index: Index,
        failure: &Failure,
    ) -> Result<JobStep, Failure> {
        let failure = match self.pacer.failed(failure) {
            Setback::Repeat { pause } => return Ok(JobStep::Worked { pause }),
            Setback::Failed(failure) => failure,
        };
        // Progress during this round may have cleared the failure that the replication had before
        // it.
        let (replication, _) =
            replication_request(&self.host, &self.scope, LOCAL_READ).await.unwrap_or_default();
        let is_recorded =
            replication.failure.is_some_and(|known| known.code == failure.code.as_str());
        if !is_recorded
            && let Some(new_index) =
                record_failure(&self.host, &self.scope, replication_index, failure.clone()).await
        {
            self.note_own_entry(new_index);
        }
        Err(as_job_failure(failure))
    }

    /// Updates the replication index in the kept exchange. Call it when an entry of this job has
    /// moved that index. Otherwise the exchange would no longer match the next request, and would
    /// be discarded.
    fn note_own_entry(&mut self, replication_index: Index) {
        if let Some(exchange) = &mut self.kept_exchange {
            exchange.request.step = replication_index;
        }
    }
}

impl Exchange {
    fn new(
        remote: Arc<dyn Remote>,
        replication: &v1::Replication,
        request: PageRequest,
        meter: &Meter,
    ) -> Result<Exchange, Failure> {
        let source: Scope = replication.source.parse()?;
        let options = TransferOptions { rate: replication.rate, meter: meter.clone() };
        Ok(Exchange {
            request,
            pages: Arc::new(Mutex::new(remote.pages(meter.clone()))),
            chunks: remote.chunks(&source.namespace, options),
            remote,
            stage: Stage::Unasked,
        })
    }

    fn is_for(&self, remote: &Arc<dyn Remote>, request: &PageRequest) -> bool {
        Arc::ptr_eq(&self.remote, remote) && state::is_same_request(&self.request, request)
    }
}
