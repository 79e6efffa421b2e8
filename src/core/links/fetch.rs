//! The leader's job for a link that fetches: asks the source for pages, copies their files, and applies
//! them. What has crossed outlives a broken connection, but not the job.

use std::pin::pin;
use std::sync::Arc;

use async_trait::async_trait;
use futures::future::{Either, select};
use futures::lock::Mutex;
use prost::Message;

use super::connection::{Connection, of_job, of_remote};
use super::pacer::{LinkPacer, Setback, is_interruption};
use super::pages::Arrived;
use super::receiver::{apply_pages, link_request, record_failure};
use super::reports::with_reports;
use super::{BACKOFF, BACKOFF_MS_MIN};
use crate::backoff::Backoff;
use crate::files::{ChunkSource, LocalChunks, Meter, Progress, User};
use crate::host::{Host, Job, JobStep, PageStream, Priority, Remote, Task, TransferOptions};
use crate::limits::LINK_HEARTBEAT_MS;
use crate::proto::internal::v1::{LinkProgress, PageRequest};
use crate::proto::v1;
use crate::state::links;
use crate::types::{Code, Command, Consistency, Failure, Index, Scope};

const HERE: Consistency = Consistency::Stale { min_index: 0 };

pub struct Fetch {
    host: Arc<dyn Host>,
    scope: Scope,
    pacer: LinkPacer,
    connection: Connection,
    meter: Meter,
    exchange: Option<Exchange>,
}

/// A request, and what has crossed for it so far.
struct Exchange {
    request: PageRequest,
    remote: Arc<dyn Remote>,
    pages: Arc<Mutex<Box<dyn PageStream>>>,
    chunks: Arc<dyn ChunkSource>,
    stage: Stage,
}

enum Stage {
    /// No call is running. The stream may have a part of the answer.
    Unasked,
    /// The request was sent while the last answer was applied.
    Asked(Task<Arrived>),
    /// The answer waits for its files.
    Answered(Arrived),
}

#[async_trait]
impl Job for Fetch {
    async fn step(&mut self) -> Result<JobStep, Failure> {
        if !self.host.leads() {
            return Ok(JobStep::Idle { pause_ms: LINK_HEARTBEAT_MS });
        }
        let (link, mut request) = match link_request(&self.host, &self.scope, HERE).await {
            Ok((link, Some(request))) => (link, request),
            // The supervisor ends the job soon. Until then, a fetch that follows can use its connection.
            Ok((_, None)) | Err(Failure { code: Code::LinkNotFound, .. }) => {
                return Ok(JobStep::Idle { pause_ms: LINK_HEARTBEAT_MS });
            }
            Err(failure) => return Err(failure),
        };
        self.pacer.size(&mut request, link.rate);
        let (began_ms, step) = (self.host.elapsed_ms(), request.step);
        let crossed_bytes = self.meter.crossed_bytes();
        // A promotion must not wait for the heartbeat.
        let changed = link_changed(self.host.clone(), self.scope.clone(), step);
        let received = match select(pin!(self.receive(&link, request)), pin!(changed)).await {
            Either::Left((received, _)) => Some(received),
            Either::Right(_) => None,
        };
        match received {
            None => {
                self.exchange = None;
                Ok(JobStep::Worked { pause_ms: 0 })
            }
            Some(Ok(arrived)) => self.apply(&link, step, arrived, began_ms).await,
            Some(Err(failure)) => {
                self.exchange.take_if(|_| !is_interruption(&failure));
                // After a broken connection, the bytes count. After a refusal, they may be thrown away.
                let has_advanced = links::is_disconnection(failure.code)
                    && self.meter.crossed_bytes() > crossed_bytes;
                match self.fail(step, &failure).await {
                    Err(_) if has_advanced => Ok(JobStep::Worked { pause_ms: BACKOFF_MS_MIN }),
                    result => result,
                }
            }
        }
    }

    fn backoff(&self) -> Backoff {
        BACKOFF
    }
}

/// Returns when a command of a person has changed the link.
async fn link_changed(host: Arc<dyn Host>, scope: Scope, step: Index) {
    loop {
        let started = host.jobs().started.next();
        match link_request(&host, &scope, HERE).await {
            Ok((_, Some(request))) if request.step == step => started.await,
            _ => return,
        }
    }
}

impl Fetch {
    pub fn new(host: Arc<dyn Host>, scope: Scope) -> Fetch {
        Fetch {
            host,
            scope,
            pacer: LinkPacer::default(),
            connection: Connection::default(),
            meter: Meter::default(),
            exchange: None,
        }
    }

    /// Returns the answer to a request once its files are stored here, and sends the next request.
    async fn receive(&mut self, link: &v1::Link, request: PageRequest) -> Result<Arrived, Failure> {
        let remote = self.connection.remote(&self.host, &link.remote).await?;
        let mut exchange = match self.exchange.take() {
            Some(begun) if begun.is_for(&remote, &request) => begun,
            _ => Exchange::new(remote, link, request.clone(), &self.meter)?,
        };
        let arrived = match self.complete(&mut exchange, link).await {
            Ok(arrived) => arrived,
            Err(failure) => {
                self.exchange = Some(exchange);
                return Err(failure);
            }
        };
        if link.rate == 0
            && let Some(following) = links::following_request(request, &arrived.pages)
        {
            exchange.request = following;
            exchange.stage = Stage::Asked(self.ask(&exchange, link));
            self.exchange = Some(exchange);
        }
        Ok(arrived)
    }

    /// Continues an exchange at its stage.
    async fn complete(&self, exchange: &mut Exchange, link: &v1::Link) -> Result<Arrived, Failure> {
        let step = exchange.request.step;
        let report = |progress| self.report(step, progress);
        let wait_for = |call| with_reports(&*self.host, &self.meter, call, report);
        let arrived = match std::mem::replace(&mut exchange.stage, Stage::Unasked) {
            Stage::Unasked => wait_for(self.ask(exchange, link)).await?,
            Stage::Asked(call) => wait_for(call).await?,
            Stage::Answered(arrived) => arrived,
        };
        match self.copy_files(step, &arrived, &*exchange.chunks).await {
            Ok(()) => Ok(arrived),
            Err(failure) => {
                exchange.stage = Stage::Answered(arrived);
                Err(failure)
            }
        }
    }

    /// Receives the answer in the background.
    fn ask(&self, exchange: &Exchange, link: &v1::Link) -> Task<Arrived> {
        let looks_ahead = link.rate == 0 && links::may_answer_ahead(&exchange.request);
        let call = v1::ReadPagesRequest {
            request: exchange.request.encode_to_vec().into(),
            answers_ahead: if looks_ahead { self.pacer.answers_ahead() } else { 0 },
            begun: Vec::new(),
        };
        let (host, stream, name) = (self.host.clone(), exchange.pages.clone(), link.remote.clone());
        self.host.spawn(Priority::Normal, async move {
            let mut stream = stream.lock().await;
            let packed = stream.read(call).await.map_err(of_remote(&name))?;
            Arrived::unpack(packed, host.elapsed_ms()).inspect_err(|_| stream.close())
        })
    }

    /// This cluster needs the content of the files in an answer before it applies the pages.
    async fn copy_files(
        &self,
        step: Index,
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
            self.report(step, progress)
        };
        with_reports(&*self.host, &self.meter, upload.copy(source, &roots), report).await
    }

    async fn report(&self, step: Index, Progress { awaited, new_bytes }: Progress) {
        let progress =
            LinkProgress { scope: self.scope.to_string(), step, awaited: Some(awaited), new_bytes };
        // If the link has changed, or this node no longer leads, the round ends anyway.
        let _shown = self.host.commit(Command::LinkProgress(progress)).await;
    }

    async fn apply(
        &mut self,
        link: &v1::Link,
        mut step: Index,
        arrived: Arrived,
        began_ms: u64,
    ) -> Result<JobStep, Failure> {
        let wire_bytes = arrived.wire_bytes;
        // An answer that was sent ahead has waited in buffers, which says nothing about the connection.
        let transfer_ms = arrived.transfer_ms.min(self.host.elapsed_ms() - began_ms);
        if let Err(failure) = apply_pages(&self.host, None, &self.scope, &mut step, arrived).await {
            self.exchange = None;
            return self.fail(step, &failure).await;
        }
        self.note_own_step(step);
        let round_ms = self.host.elapsed_ms() - began_ms;
        let pause_ms = self.pacer.answered(wire_bytes, transfer_ms, round_ms, link.rate);
        Ok(JobStep::Worked { pause_ms })
    }

    /// Records a failure in the link if it is news.
    async fn fail(&mut self, step: Index, failure: &Failure) -> Result<JobStep, Failure> {
        let failure = match self.pacer.failed(failure) {
            Setback::Repeat { pause_ms } => return Ok(JobStep::Worked { pause_ms }),
            Setback::Failed(failure) => failure,
        };
        // Progress during this round may have cleared the failure that the link had before it.
        let (link, _) = link_request(&self.host, &self.scope, HERE).await.unwrap_or_default();
        let is_news = link.failure.is_none_or(|known| known.code != failure.code.as_str());
        if is_news
            && let Some(step) = record_failure(&self.host, &self.scope, step, failure.clone()).await
        {
            self.note_own_step(step);
        }
        Err(of_job(failure))
    }

    /// The exchange stays valid after an entry of this job. Any other change of the link ends it.
    fn note_own_step(&mut self, step: Index) {
        if let Some(exchange) = &mut self.exchange {
            exchange.request.step = step;
        }
    }
}

impl Exchange {
    fn new(
        remote: Arc<dyn Remote>,
        link: &v1::Link,
        request: PageRequest,
        meter: &Meter,
    ) -> Result<Exchange, Failure> {
        let source: Scope = link.source.parse()?;
        let options = TransferOptions { rate: link.rate, meter: meter.clone() };
        Ok(Exchange {
            request,
            pages: Arc::new(Mutex::new(remote.pages(meter.clone()))),
            chunks: remote.chunks(&source.namespace, options),
            remote,
            stage: Stage::Unasked,
        })
    }

    fn is_for(&self, remote: &Arc<dyn Remote>, request: &PageRequest) -> bool {
        Arc::ptr_eq(&self.remote, remote) && links::is_same_request(&self.request, request)
    }
}
