//! Carries pages between clusters. The leader runs one task for each link that fetches; any node answers
//! other clusters, and runs a push. What is requested, sent and applied is decided by `state::links`.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use bytes::Bytes;
use prost::Message;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_util::task::AbortOnDropHandle;

use super::shared::Shared;
use super::{Handle, StateView};
use crate::objects::{blocking, ended};
use ratoon_client::{Client, Profile, RemoteChunks};
use ratoon_core::files::{FILE_TYPE, Upload, User, chunks_of_pages};
use ratoon_core::limits::{LINK_HEARTBEAT_MS, PAGE_BYTES_MAX, REQUEST_BYTES_MAX};
use ratoon_core::proto::internal::v1::{Page, PageRequest, Pages};
use ratoon_core::proto::{decode_bounded, failure_from_proto, failure_to_proto, v1};
use ratoon_core::replica::{LinkPacer, LoadMeter};
use ratoon_core::state::links;
use ratoon_core::types::{
    Code, Command, Consistency, Failure, Index, LinkAction, LinkCommand, Moment, Name, Principal,
    RegisteredClient, Request, Retry, Role, Scope,
};

const HERE: Consistency = Consistency::Stale { min_index: 0 };
/// Interval of the check whether this node has become the leader.
const CHECK_EVERY: Duration = Duration::from_millis(LINK_HEARTBEAT_MS / 2);
/// Time limit for short calls to a remote.
const REMOTE_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval of the entries that show the progress of a link while it copies files.
const PROGRESS_EVERY: Duration = Duration::from_secs(2);
const ZSTD_LEVEL: i32 = 1;

/// What the links of a node share.
pub(super) struct Links {
    /// Bytes per second that this node sends to other clusters; 0: no limit.
    pub rate: AtomicU64,
    /// When the bytes sent so far are within the rate.
    free_at: tokio::sync::Mutex<Instant>,
    /// Pages that this node has proposed.
    pages: AtomicU64,
    load: Mutex<LoadMeter>,
}

impl Links {
    pub fn new(rate: u64) -> Links {
        let (rate, free_at) = (rate.into(), Instant::now().into());
        Links { rate, free_at, pages: 0.into(), load: Mutex::default() }
    }
}

pub(super) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().expect("no code panics while it holds this lock")
}

fn elapsed_ms(since: Instant) -> u64 {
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
    pages: Vec<Bytes>,
    wire_bytes: u64,
    /// They were the newest state at most this long before they arrived.
    transfer_ms: u64,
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

/// A request whose answer is received in the background.
struct Call {
    request: PageRequest,
    answer: AbortOnDropHandle<Result<Answer, Failure>>,
}

impl Call {
    fn start(client: Client, remote: String, request: PageRequest) -> Call {
        let encoded = v1::ReadPagesRequest { request: request.encode_to_vec().into() };
        let answer = tokio::spawn(async move {
            let began = Instant::now();
            let answer = client.read_pages(encoded).await.map_err(of_remote(&remote))?;
            Answer::unpack(answer.pages, elapsed_ms(began).saturating_sub(answer.waited_ms)).await
        });
        Call { request, answer: AbortOnDropHandle::new(answer) }
    }
}

/// Marks a failure as that of another cluster.
fn of_remote(name: &str) -> impl Fn(Failure) -> Failure {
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
            let spawn = |scope: &Scope| tokio::spawn(handle.clone().fetch(scope.clone()));
            tasks.entry(scope).or_insert_with_key(|scope| AbortOnDropHandle::new(spawn(scope)));
        }
    }
}

/// The client for a remote, as long as its stored profile stays the same.
#[derive(Default)]
struct Connection(Option<(v1::Remote, Client)>);

impl Connection {
    async fn client(&mut self, handle: &Handle, name: &str) -> Result<Client, Failure> {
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
        let mut load = lock(&links.load);
        load.note_load(clock.now().monotonic_ms, others);
        load.page_bytes()
    }

    /// Asks the source for pages and applies them, until the link needs none.
    async fn fetch(self, scope: Scope) {
        let (mut pacer, mut connection) = (LinkPacer::default(), Connection::default());
        let mut started = self.shared.started.subscribe();
        let mut early: Option<Call> = None;
        loop {
            let Ok((link, request)) = self.link_request(&scope, HERE).await else { return };
            let Some(mut request) = request else {
                // The connection is kept for a fetch that follows at once.
                match timeout(CHECK_EVERY, started.changed()).await {
                    Ok(_) => continue,
                    Err(_) => return,
                }
            };
            pacer.size(&mut request, link.rate);
            let (began, mut step) = (Instant::now(), request.step);
            let call = early.take().filter(|it| links::is_same_request(&it.request, &request));
            let asking = async {
                let client = connection.client(&self, &link.remote).await?;
                let start = |request| Call::start(client.clone(), link.remote.clone(), request);
                let answer = call.unwrap_or_else(|| start(request.clone())).answer;
                let answer = answer.await.map_err(ended)??;
                self.fetch_files(&client, &link, step, &answer).await?;
                let following = links::following_request(request, &answer.pages);
                Ok::<_, Failure>((answer, following.filter(|_| link.rate == 0).map(start)))
            };
            // A promotion must not wait for the heartbeat.
            let changed = async {
                while started.changed().await.is_ok()
                    && matches!(self.link_request(&scope, HERE).await, Ok((_, Some(it))) if it.step == step)
                {
                }
            };
            let answer = tokio::select! {
                answer = asking => answer,
                () = changed => continue,
            };
            let applied = async {
                let (answer @ Answer { wire_bytes, transfer_ms, .. }, following) = answer?;
                self.apply_pages(None, &scope, &mut step, answer).await?;
                early =
                    following.map(|it| Call { request: PageRequest { step, ..it.request }, ..it });
                Ok(pacer.answered(wire_bytes, transfer_ms, elapsed_ms(began), link.rate))
            };
            let pause_ms = match applied.await {
                Ok(pause_ms) => {
                    if link.state() == v1::LinkState::Disconnected {
                        slog::info!(self.shared.logger, "a link receives again"; "scope" => %scope);
                    }
                    pause_ms
                }
                Err(failure) => {
                    let (pause_ms, news) = pacer.failed(&failure, &link);
                    if let Some(failure) = news {
                        self.fail_link(&scope, step, failure).await;
                    }
                    pause_ms
                }
            };
            let _or_due = timeout(Duration::from_millis(pause_ms), started.changed()).await;
        }
    }

    /// Copies the content of the files in these pages, which this cluster needs before it applies them.
    async fn fetch_files(
        &self,
        client: &Client,
        link: &v1::Link,
        step: Index,
        answer: &Answer,
    ) -> Result<(), Failure> {
        let pages = answer
            .pages
            .iter()
            .filter(|page| memchr::memmem::find(page, FILE_TYPE.as_bytes()).is_some());
        let roots = chunks_of_pages(
            &pages.map(|it| decode_bounded("page", it.clone())).collect::<Result<Vec<_>, _>>()?,
        )?;
        if roots.is_empty() {
            return Ok(());
        }
        let (scope, source): (Scope, Scope) = (link.scope.parse()?, link.source.parse()?);
        let upload =
            self.chunks(User { namespace: scope.namespace.clone(), client: None }).upload();
        let source = RemoteChunks::new(client, &source.namespace, link.rate);
        let reader = source.clone();
        let mut copying = super::spawn(async move { upload.copy(&reader, &roots).await });
        loop {
            let ended = timeout(PROGRESS_EVERY, &mut copying).await;
            if let wire_bytes @ 1.. = source.take_moved_bytes() {
                self.execute(
                    Command::Link(scope.clone(), LinkCommand::Progress { step, wire_bytes }).into(),
                )
                .await?;
            }
            if let Ok(result) = ended {
                return result;
            }
        }
    }

    /// Records a failure in the link, unless the link has changed since this step.
    pub async fn fail_link(&self, scope: &Scope, step: Index, failure: Failure) {
        slog::warn!(self.shared.logger, "a link cannot receive"; "scope" => %scope, "error" => %failure);
        let command = Command::Link(scope.clone(), LinkCommand::Fail { step, failure });
        // If this fails, the next round reports the failure again.
        let _recorded = self.execute_here(command.into()).await;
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
        if let Ok(rate @ 1..) = u32::try_from(self.shared.links.rate.load(Ordering::Relaxed)) {
            request.total_bytes = request.total_bytes.min(rate / 4);
            request.page_bytes = request.page_bytes.min(request.total_bytes);
        }
        Ok(())
    }

    /// Waits until this node may send these bytes to another cluster.
    pub async fn throttle(&self, bytes: usize) {
        let Links { rate, free_at, .. } = &self.shared.links;
        let Some(ms) = (bytes as u64 * 1000).checked_div(rate.load(Ordering::Relaxed)) else {
            return;
        };
        // A caller that gives up while it waits uses nothing of the rate.
        let mut free_at = free_at.lock().await;
        sleep_until(*free_at).await;
        *free_at = Instant::now() + Duration::from_millis(ms);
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
    pacer: LinkPacer,
    link: v1::Link,
    /// None: ask the receiver for it.
    request: Option<PageRequest>,
    /// The receiver names its slot only once.
    slot: Option<String>,
    pause_ms: u64,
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
        let (pacer, link, request, slot, pause_ms) = Default::default();
        Ok(Push {
            handle,
            client,
            remote,
            options,
            connection,
            pacer,
            link,
            request,
            slot,
            pause_ms,
        })
    }

    /// Sends the next pages. Fails only if the push cannot succeed.
    pub async fn step(&mut self) -> Result<v1::Link, Failure> {
        sleep(Duration::from_millis(self.pause_ms)).await;
        self.handle.confirm_client(&self.client)?;
        let Err(failure) = self.round().await else {
            return match self.link.failure.clone() {
                Some(failure) if self.request.is_none() => Err(failure_from_proto(failure)),
                _ => Ok(self.link.clone()),
            };
        };
        let news;
        (self.pause_ms, news) = self.pacer.failed(&failure, &v1::Link::default());
        match news {
            Some(failure) if failure.retry == Retry::Never => Err(failure),
            news => {
                Ok(v1::Link { failure: news.as_ref().map(failure_to_proto), ..self.link.clone() })
            }
        }
    }

    async fn round(&mut self) -> Result<(), Failure> {
        let (began, rate) = (Instant::now(), self.options.rate);
        let receiver = self.connection.client(&self.handle, &self.remote).await?;
        let mut write =
            v1::WritePagesRequest { scope: self.options.scope.clone(), ..Default::default() };
        if let Some(request) = self.request.take() {
            write.step = request.step;
            write.pages = match self.read(&receiver, request).await {
                Err(failure)
                    if failure.retry == Retry::Never && failure.code != Code::ChunkMissing =>
                {
                    // The target must not stay read-only. The first failure is the one to report.
                    let _dropped =
                        receiver.change_link(&write.scope.parse()?, LinkAction::Drop).await;
                    return Err(failure);
                }
                pages => pages?,
            };
        }
        let wire_bytes = write.pages.len();
        self.handle.throttle(wire_bytes).await;
        let answer = receiver.write_pages(write).await.map_err(of_remote(&self.remote))?;
        self.link = answer.link.unwrap_or_default();
        let request = Some(answer.request).filter(|request| !request.is_empty());
        self.request = request.map(|request| decode_bounded("request", request)).transpose()?;
        self.pause_ms =
            self.pacer.answered(wire_bytes as u64, elapsed_ms(began), elapsed_ms(began), rate);
        Ok(())
    }

    async fn read(&mut self, receiver: &Client, request: PageRequest) -> Result<Bytes, Failure> {
        let mut request = links::restrict_to_push(request, &self.options);
        request.slot = self.slot.get_or_insert(request.slot).clone();
        self.pacer.size(&mut request, self.options.rate);
        self.handle.prepare_pages(&self.client, &mut request).await?;
        let reading = move |it: &StateView| {
            it.read_pages(&request).and_then(|it| Ok((pack(&it)?, chunks_of_pages(&it)?)))
        };
        let (pages, roots) = self.handle.inspect(HERE, reading).await?;
        let rates = [self.options.rate, self.handle.shared.links.rate.load(Ordering::Relaxed)];
        let rate = rates.into_iter().filter(|rate| *rate > 0).min().unwrap_or(0);
        let (sink, packs) = (
            RemoteChunks::new(receiver, &self.options.scope.parse::<Scope>()?.namespace, rate),
            self.handle.packs(),
        );
        if !roots.is_empty() {
            super::spawn(async move { Upload::new(Arc::new(sink), 1).copy(&*packs, &roots).await })
                .await?;
        }
        Ok(pages)
    }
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
