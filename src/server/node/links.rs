//! Carries pages between clusters. The leader runs one task for each link that fetches (`fetch.rs`); any
//! node answers other clusters, and runs a push. `state::links` decides what is requested, sent and applied.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc};
use std::time::Duration;

use parking_lot::Mutex;
use bytes::Bytes;
use futures::FutureExt;
use prost::Message;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use super::fetch::Fetch;
use super::shared::Shared;
use super::{Handle, StateView};
use crate::objects::blocking;
use ratoon_client::{Client, PageWriter, Profile, RemoteChunks};
use ratoon_core::files::{ChunkRef, Meter, Progress, chunks_of_pages, content_bytes};
use ratoon_core::limits::{LINK_HEARTBEAT_MS, PAGE_BYTES_MAX, REQUEST_BYTES_MAX};
use ratoon_core::proto::internal::v1::{Page, PageRequest, Pages};
use ratoon_core::proto::{decode_bounded, failure_from_proto, failure_to_proto, v1};
use ratoon_core::replica::{LinkPacer, LoadMeter};
use ratoon_core::state::links;
use ratoon_core::types::{
    Code, Command, Consistency, Failure, Index, LinkAction, LinkCommand, Moment, Name, Principal,
    RegisteredClient, Request, Retry, Role, Scope,
};

pub(super) const HERE: Consistency = Consistency::Stale { min_index: 0 };
/// Interval of the check whether this node has become the leader.
pub(super) const CHECK_EVERY: Duration = Duration::from_millis(LINK_HEARTBEAT_MS / 2);
/// Time limit for short calls to a remote, and for a transfer in which no bytes cross.
const REMOTE_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval of the entries that show the progress of a link while it waits for pages or files.
const PROGRESS_EVERY: Duration = Duration::from_secs(2);
const ZSTD_LEVEL: i32 = 1;

/// What the links of a node share.
#[derive(Default)]
pub(super) struct Links {
    /// Pages that this node has proposed.
    pages: AtomicU64,
    load: Mutex<LoadMeter>,
}

pub(super) fn elapsed_ms(since: Instant) -> u64 {
    since.elapsed().as_millis() as u64
}

/// Encodes and compresses pages, with a checksum.
pub fn pack(pages: &[Page]) -> Result<Bytes, Failure> {
    let pages = Pages { pages: pages.iter().map(|page| page.encode_to_vec().into()).collect() };
    let packed = zstd::bulk::Compressor::new(ZSTD_LEVEL).and_then(|mut compressor| {
        compressor.include_checksum(true)?;
        compressor.compress(&pages.encode_to_vec())
    });
    packed.map(Bytes::from).map_err(|error| Failure::new(Code::Internal, error.to_string()))
}

/// Pages of another cluster.
pub struct Answer {
    pub(super) pages: Vec<Bytes>,
    pub(super) wire_bytes: u64,
    /// They were the newest state at most this long before they arrived.
    pub(super) transfer_ms: u64,
    arrived: Instant,
}

impl Answer {
    pub async fn unpack(packed: Bytes, transfer_ms: u64) -> Result<Answer, Failure> {
        let (arrived, wire_bytes) = (Instant::now(), packed.len() as u64);
        let bytes = blocking(move || {
            zstd::bulk::decompress(&packed, REQUEST_BYTES_MAX).map_err(|error| {
                let message = format!("the pages of the other cluster are damaged: {error}");
                Failure::new(Code::Unavailable, message).hint("send them again")
            })
        });
        let pages = decode_bounded::<Pages>("list of pages", bytes.await?.into())?.pages;
        Ok(Answer { pages, wire_bytes, transfer_ms, arrived })
    }
}

/// Runs `work`, and reports its progress at intervals and at its end. Complete pages are not reported,
/// because the entry that applies them says more.
pub async fn with_reports<T, Reporting: Future<Output = ()>>(
    meter: &Meter,
    work: impl Future<Output = T>,
    report: impl Fn(Progress) -> Reporting,
) -> T {
    let ended = CancellationToken::new();
    let reporting = async {
        let mut goes_on = true;
        while goes_on {
            goes_on = ended.run_until_cancelled(sleep(PROGRESS_EVERY)).await.is_some();
            let Some(progress @ Progress { awaited, .. }) = meter.take_progress() else { continue };
            if awaited.is_files || awaited.arrived_bytes < awaited.bytes {
                report(progress).await;
            }
        }
    };
    tokio::join!(work.inspect(|_| ended.cancel()), reporting).0
}

/// Whether what has crossed so far is still of use after this failure.
pub(super) fn is_interruption(failure: &Failure) -> bool {
    failure.retry != Retry::Never && failure.code != Code::ChunkMissing
}

/// Marks a failure as that of another cluster.
pub(super) fn of_remote(name: &str) -> impl Fn(Failure) -> Failure {
    move |failure| Failure { message: format!("remote {name}: {}", failure.message), ..failure }
}

/// Runs a task for each active link while this node leads.
pub(super) async fn supervise(shared: Arc<Shared>) {
    let (handle, mut started) = (Handle { shared: shared.clone() }, shared.started.subscribe());
    let mut tasks: BTreeMap<Scope, AbortOnDropHandle<()>> = BTreeMap::new();
    let mut has_led = false;
    loop {
        let is_new = timeout(CHECK_EVERY, started.changed()).await.is_ok();
        handle.page_bytes();
        let leads = shared.published.borrow().raft_status.role == Role::Leader;
        if std::mem::replace(&mut has_led, leads) == leads
            && !is_new
            && !tasks.values().any(|it| it.is_finished())
        {
            continue;
        }
        let active = match leads {
            // If the state cannot be read, the apply thread halts the node.
            true => handle
                .inspect(HERE, |it| Ok(links::active_links(&*it.view)?))
                .await
                .unwrap_or_default(),
            false => Vec::new(),
        };
        tasks.retain(|scope, task| active.contains(scope) && !task.is_finished());
        for scope in active {
            let spawn =
                |scope: &Scope| tokio::spawn(Fetch::new(handle.clone(), scope.clone()).run());
            tasks.entry(scope).or_insert_with_key(|scope| AbortOnDropHandle::new(spawn(scope)));
        }
    }
}

/// The client for a remote, as long as its stored profile stays the same.
#[derive(Default)]
pub(super) struct Connection(Option<(v1::Remote, Client)>);

impl Connection {
    /// The profile of the last client.
    pub(super) fn stored(&self) -> Option<&v1::Remote> {
        self.0.as_ref().map(|(stored, _)| stored)
    }

    pub(super) async fn client(&mut self, handle: &Handle, name: &str) -> Result<Client, Failure> {
        let name = Name::parse("remote", name)?;
        let wanted = name.clone();
        let stored =
            handle.inspect(HERE, move |it| Ok(links::remote(&*it.view, wanted.as_str())?)).await?;
        let Some((_, client)) = self.0.as_ref().filter(|(known, _)| *known == stored) else {
            let client = Client::connect(&Profile::from(&stored))?.with_timeout(REMOTE_TIMEOUT);
            return Ok(self.0.insert((stored, client)).1.clone());
        };
        let renewed = client.profile().to_remote(&name);
        if renewed.ca_pem != stored.ca_pem {
            // The remote has rotated its authority, and the next leader must trust the new one.
            let command = Command::SetRemote { name, remote: renewed.into(), replace: true };
            handle.execute_here(command.into()).await?;
        }
        Ok(client.clone())
    }
}

impl Handle {
    pub async fn inspect<T: Send + 'static>(
        &self,
        consistency: Consistency,
        reading: impl FnOnce(&StateView) -> Result<T, Failure> + Send + 'static,
    ) -> Result<T, Failure> {
        let state = self.view(consistency).await?;
        blocking(move || reading(&state)).await
    }

    /// The state of a link, and its next request.
    pub async fn link_request(
        &self,
        scope: &Scope,
        consistency: Consistency,
    ) -> Result<(v1::Link, Option<PageRequest>), Failure> {
        let scope = scope.clone();
        let reading = move |it: &StateView| Ok(links::next_request(&*it.view, &scope, it.now)?);
        let (link, request) = self.inspect(consistency, reading).await?;
        let page_bytes = self.page_bytes() as u32;
        Ok((link, request.map(|request| PageRequest { page_bytes, ..request })))
    }

    pub(super) fn page_bytes(&self) -> usize {
        let Shared { links, published, pending, clock, .. } = &*self.shared;
        // The requests of this node include its reads; the index includes the writes of all nodes.
        let all = published.borrow().applied_index + pending.count();
        let others = all.saturating_sub(2 * links.pages.load(Ordering::Relaxed));
        let mut load = links.load.lock();
        load.note_load(clock.now().monotonic_ms, others);
        load.page_bytes()
    }

    /// Records a failure in the link, unless the link has changed since this step. Returns the new step.
    pub async fn fail_link(&self, scope: &Scope, step: Index, failure: Failure) -> Option<Index> {
        slog::warn!(self.shared.logger, "a link cannot receive"; "scope" => %scope, "error" => %failure);
        let command = Command::Link(scope.clone(), LinkCommand::Fail { step, failure });
        // If this fails, the next round reports the failure again.
        self.execute_here(command.into()).await.ok().map(|(step, _)| step)
    }

    /// Applies pages one after the other. Each moves `step`.
    pub async fn apply_pages(
        &self,
        client: Option<Principal>,
        scope: &Scope,
        step: &mut Index,
        answer: Answer,
    ) -> Result<(), Failure> {
        let Answer { pages, mut wire_bytes, transfer_ms, arrived } = answer;
        let mut pause = Duration::ZERO;
        for page in pages {
            if self.page_bytes() < PAGE_BYTES_MAX && !pause.is_zero() {
                // Half of the time belongs to the clients of this cluster.
                sleep(pause).await;
            }
            let (age_ms, wire_bytes) =
                (transfer_ms + elapsed_ms(arrived), std::mem::take(&mut wire_bytes));
            let command = Command::Link(
                scope.clone(),
                LinkCommand::Receive { step: *step, page, age_ms, wire_bytes },
            );
            self.shared.links.pages.fetch_add(1, Ordering::Relaxed);
            let began = Instant::now();
            (*step, _) = self
                .execute_here(Request { session: None, client: client.clone(), command })
                .await?;
            pause = began.elapsed();
        }
        Ok(())
    }

    /// Sets the slot and the fence that a request of another cluster needs, and limits its size.
    pub async fn prepare_pages(
        &self,
        client: &RegisteredClient,
        request: &mut PageRequest,
    ) -> Result<(), Failure> {
        let asked = request.clone();
        let reading =
            move |it: &StateView| Ok(links::prepare(&*it.view, &asked, it.now.monotonic_ms)?);
        for (command, is_needed) in self.inspect(Consistency::Linearizable, reading).await? {
            match client.permit(&command) {
                Err(_) if !is_needed => continue,
                permitted => permitted?,
            }
            let request = Request { session: None, client: Some(client.principal()), command };
            match self.execute_here(request).await {
                Err(failure) if is_needed => return Err(failure),
                // Without its slot, a receiver that falls behind the history compares everything.
                Ok(_) | Err(_) => {}
            }
        }
        if let Ok(rate @ 1..) = u32::try_from(self.shared.bulk.bytes_per_second()) {
            request.total_bytes = request.total_bytes.min(rate / 4);
            request.page_bytes = request.page_bytes.min(request.total_bytes);
        }
        Ok(())
    }

    /// Waits until this node may send these bytes to another cluster. They count towards the same limit as
    /// the bulk data for other nodes. A caller that gives up while it waits uses nothing of the rate.
    pub async fn throttle(&self, bytes: usize) {
        self.shared.bulk.admit_message(bytes).await;
    }

    /// Removes the slot of a dropped link at its source. If that fails, the slot stops keeping changes
    /// after 30 days.
    pub async fn drop_remote_slot(&self, link: &v1::Link) -> Result<Index, Failure> {
        let (source, slot): (Scope, _) = (link.source.parse()?, Name::parse("slot", &link.slot)?);
        let client = Connection::default().client(self, &link.remote).await?;
        client.with_outage_timeout(Duration::ZERO).drop_slot(&source.namespace, &slot).await
    }
}

/// A push in progress. The receiver has all its state, and says what it needs.
pub struct Push {
    handle: Handle,
    client: RegisteredClient,
    remote: String,
    options: v1::StartLinkRequest,
    connection: Connection,
    /// On the other connection, a report would wait behind the bytes that it is about.
    report_connection: Connection,
    pacer: LinkPacer,
    link: v1::Link,
    /// The receiver's link for the client, also during a step.
    shown: watch::Sender<v1::Link>,
    meter: Meter,
    next: PushStep,
    /// The receiver names its slot only once.
    slot: Option<String>,
    pause_ms: u64,
}

enum PushStep {
    /// Ask the receiver for its request.
    Poll,
    Answer(Box<PageRequest>),
    /// Continue after an interruption.
    Resume(Outgoing),
}

/// An answer on its way to the receiver.
struct Outgoing {
    step: Index,
    pages: Bytes,
    /// The files, which cross first.
    roots: Vec<ChunkRef>,
    /// Whether the files have crossed, so that the receiver may have a part of the pages.
    has_begun: bool,
}

impl Push {
    /// Starts or resumes the link at the receiver.
    pub async fn start(
        handle: Handle,
        client: RegisteredClient,
        request: v1::PushRequest,
    ) -> Result<Push, Failure> {
        let mut options =
            v1::StartLinkRequest { remote: String::new(), ..request.link.unwrap_or_default() };
        Command::try_from(options.clone())?;
        // A source that does not exist must not make the target read-only.
        let (scope, moment) = (options.source.clone(), options.moment.clone());
        let probe = PageRequest { scope, moment, ..PageRequest::default() };
        let probed =
            handle.inspect(Consistency::Linearizable, move |it| it.read_pages(&probe)).await?;
        let (remote, mut connection) = (request.remote, Connection::default());
        let receiver = connection.client(&handle, &remote).await?;
        receiver.start_link(options.clone()).await.map_err(of_remote(&remote))?;
        options.moment = options.moment.and((&Moment::Index(probed[0].index)).into());
        Ok(Push {
            handle,
            client,
            remote,
            options,
            connection,
            report_connection: Connection::default(),
            pacer: LinkPacer::default(),
            link: v1::Link::default(),
            shown: watch::Sender::default(),
            meter: Meter::default(),
            next: PushStep::Poll,
            slot: None,
            pause_ms: 0,
        })
    }

    pub fn watch(&self) -> watch::Receiver<v1::Link> {
        self.shown.subscribe()
    }

    /// Sends the next pages. Fails only if the push cannot succeed.
    pub async fn step(&mut self) -> Result<v1::Link, Failure> {
        sleep(Duration::from_millis(self.pause_ms)).await;
        self.handle.confirm_client(&self.client)?;
        let crossed_bytes = self.meter.crossed_bytes();
        let link = match self.round().await {
            Ok(()) => match (self.link.failure.clone(), &self.next) {
                (Some(failure), PushStep::Poll) => return Err(failure_from_proto(failure)),
                _ => self.link.clone(),
            },
            Err(failure) => {
                if self.meter.crossed_bytes() > crossed_bytes {
                    self.pacer.advanced_until(&failure);
                }
                let news;
                (self.pause_ms, news) = self.pacer.failed(&failure, &v1::Link::default());
                if let Some(failure) = news.as_ref().filter(|news| news.retry == Retry::Never) {
                    return Err(failure.clone());
                }
                let failure = news.as_ref().map(failure_to_proto);
                v1::Link { failure, ..self.shown.borrow().clone() }
            }
        };
        self.shown.send_replace(link.clone());
        Ok(link)
    }

    async fn round(&mut self) -> Result<(), Failure> {
        let (began, scope) = (Instant::now(), self.options.scope.parse()?);
        let receiver = self.connection.client(&self.handle, &self.remote).await?;
        let reports = self.report_connection.client(&self.handle, &self.remote).await?;
        let mut outgoing = match std::mem::replace(&mut self.next, PushStep::Poll) {
            PushStep::Poll => {
                let state =
                    receiver.poll_push(&scope, None).await.map_err(of_remote(&self.remote))?;
                return self.accept(state, 0, began);
            }
            PushStep::Answer(request) => match self.read(*request).await {
                Ok(outgoing) => outgoing,
                Err(failure) => return Err(drop_if_hopeless(&receiver, &scope, failure).await),
            },
            PushStep::Resume(outgoing) => outgoing,
        };
        match self.send(&receiver, &reports, &scope, &mut outgoing).await {
            Ok(state) => self.accept(state, outgoing.pages.len() as u64, began),
            Err(failure) => {
                if is_interruption(&failure) {
                    self.next = PushStep::Resume(outgoing);
                }
                Err(failure)
            }
        }
    }

    fn accept(
        &mut self,
        state: v1::PushState,
        wire_bytes: u64,
        began: Instant,
    ) -> Result<(), Failure> {
        self.link = state.link.unwrap_or_default();
        if !state.request.is_empty() {
            self.next = PushStep::Answer(Box::new(decode_bounded("request", state.request)?));
        }
        let round_ms = elapsed_ms(began);
        self.pause_ms = self.pacer.answered(wire_bytes, round_ms, round_ms, self.options.rate);
        Ok(())
    }

    async fn read(&mut self, request: PageRequest) -> Result<Outgoing, Failure> {
        let mut request = links::restrict_to_push(request, &self.options);
        request.slot = self.slot.get_or_insert(request.slot).clone();
        self.pacer.size(&mut request, self.options.rate);
        self.handle.prepare_pages(&self.client, &mut request).await?;
        let reading = move |state: &StateView| {
            let pages = state.read_pages(&request)?;
            let (roots, pages) = (chunks_of_pages(&pages)?, pack(&pages)?);
            Ok(Outgoing { step: request.step, pages, roots, has_begun: false })
        };
        self.handle.inspect(HERE, reading).await
    }

    async fn send(
        &self,
        receiver: &Client,
        reports: &Client,
        scope: &Scope,
        outgoing: &mut Outgoing,
    ) -> Result<v1::PushState, Failure> {
        let step = outgoing.step;
        let report = |Progress { awaited, new_bytes }| async move {
            let progress = v1::PushProgress { step, awaited: Some(awaited), new_bytes };
            // The transfer meets the same failure.
            if let Ok(state) = reports.poll_push(scope, Some(progress)).await {
                self.shown.send_replace(state.link.unwrap_or_default());
            }
        };
        let rates = [self.options.rate, self.handle.shared.bulk.bytes_per_second()];
        let rate = rates.into_iter().filter(|rate| *rate > 0).min().unwrap_or(0);
        if !outgoing.has_begun && !outgoing.roots.is_empty() {
            let sink = RemoteChunks::new(receiver, &scope.namespace, rate, self.meter.clone());
            let (packs, roots) = (self.handle.packs(), outgoing.roots.clone());
            let copying = super::spawn(async move { sink.upload().copy(&*packs, &roots).await });
            if let Err(failure) = with_reports(&self.meter, copying, report).await {
                return Err(drop_if_hopeless(receiver, scope, failure).await);
            }
        }
        let is_repeated = std::mem::replace(&mut outgoing.has_begun, true);
        if !is_repeated {
            self.handle.throttle(outgoing.pages.len()).await;
        }
        let writer = PageWriter::new(receiver, scope, rate, self.meter.clone());
        let writing = writer.write(step, outgoing.pages.clone(), is_repeated);
        let file_bytes = content_bytes(&outgoing.roots);
        let report_pages = |mut progress: Progress| {
            progress.awaited.waiting_file_bytes = file_bytes;
            report(progress)
        };
        with_reports(&self.meter, writing, report_pages).await.map_err(of_remote(&self.remote))
    }
}

/// The target of a push that cannot succeed must not stay read-only.
async fn drop_if_hopeless(receiver: &Client, scope: &Scope, failure: Failure) -> Failure {
    if failure.retry == Retry::Never && failure.code != Code::ChunkMissing {
        // The first failure is the one to report.
        let _dropped = receiver.change_link(scope, LinkAction::Drop).await;
    }
    failure
}

impl StateView {
    /// Answers a request of another cluster. The view must be newer than the request.
    pub fn read_pages(&self, request: &PageRequest) -> Result<Vec<Page>, Failure> {
        let mut request = request.clone();
        if request.moment.is_some() {
            let moment = ratoon_core::proto::moment_from(request.moment)?;
            request.moment = (&self.resolve(moment)).into();
        }
        let pages = links::read_pages(&*self.view, &request, self.now.monotonic_ms);
        pages.map_err(|error| match Failure::from(error) {
            failure if failure.code == Code::Unavailable => {
                let message =
                    format!("the source has not reached the requested index: {}", failure.message);
                Failure::new(Code::Diverged, message)
                    .hint("if it was restored from an old disk, the target has newer data")
            }
            failure => failure,
        })
    }
}
