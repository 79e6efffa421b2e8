//! An in-process implementation of `Remote`, the client for another cluster. Unit tests and the
//! simulation use it instead of gRPC.
//!
//! Each method wraps the function that the other cluster's API would run in a closure, and passes
//! that to a `Wire`. The wire runs it on a node of that cluster, and may lose the call or its
//! response.
//!
//! Two kinds of data are transferred: *pages*, which are batches of changed records, and *chunks*,
//! which are pieces of files.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures::FutureExt;
use futures::channel::oneshot;
use futures::future::BoxFuture;
use ratoon_files::{Chunk, ChunkRef, ChunkSink, ChunkSource, Meter, Packs, Upload, User};
use ratoon_jobs::host::{Host, PackedPages, PageStream, Priority, Remote, TransferOptions};
use ratoon_model::limits::REPLICATION_HEARTBEAT;
use ratoon_model::proto::{decode_bounded, v1};
use ratoon_model::types::{
    Code, Command, Consistency, Failure, Index, Instant, Name, RegisteredClient, ReplicationAction,
    Request, Scope,
};

use super::pages::chunks_of_pages;
use super::state::messages::PageRequest;
use super::{
    Heartbeat, note_push_progress, note_refused_start, pack, prepare_pages, push_state, read_pages,
    receive_pushed, state,
};

/// How often an idle source polls for changes until its heartbeat is due.
const POLL_INTERVAL: Duration = REPLICATION_HEARTBEAT.checked_div(4).expect("not zero");
/// How many batches of chunks an upload sends at the same time.
const CONCURRENT_UPLOADS: usize = 2;

/// Work for a node of the other cluster.
pub type Call = Box<dyn FnOnce(Arc<dyn Host>) -> BoxFuture<'static, ()> + Send>;

/// The simulated network between this cluster and another one.
#[async_trait]
pub trait Wire: Send + Sync {
    /// Runs the call on some node. If the call is dropped instead, the caller learns that the
    /// connection broke.
    fn deliver(&self, call: Call);

    /// Delivers a response. Returns false if the response was lost.
    async fn carry_back(&self) -> bool {
        true
    }
}

/// A lossless connection to one node.
impl Wire for Arc<dyn Host> {
    fn deliver(&self, call: Call) {
        self.start(Priority::Normal, call(self.clone()));
    }
}

/// A client that calls with the permissions of the other cluster's first administrator.
#[derive(Clone)]
pub struct Direct {
    wire: Arc<dyn Wire>,
    /// The calling node.
    own: Arc<dyn Host>,
    profile: v1::Remote,
}

/// Reads and stores chunks in one namespace of the other cluster.
struct DirectChunks {
    remote: Direct,
    user: User,
    meter: Meter,
}

fn administrator() -> RegisteredClient {
    RegisteredClient::first([0; 32])
}

impl Direct {
    pub fn new(own: Arc<dyn Host>, wire: Arc<dyn Wire>, profile: v1::Remote) -> Direct {
        Direct { wire, own, profile }
    }

    /// Runs `work` on a node of the other cluster. The call is sent immediately, and runs whether
    /// or not the result is awaited.
    fn call<T: Send + 'static, Work: Future<Output = Result<T, Failure>> + Send + 'static>(
        &self,
        work: impl FnOnce(Arc<dyn Host>) -> Work + Send + 'static,
    ) -> BoxFuture<'static, Result<T, Failure>> {
        let (sender, answer) = oneshot::channel();
        // Sending fails if the caller no longer waits for the result, which does no harm.
        let call = move |host| work(host).map(|result| drop(sender.send(result))).boxed();
        self.wire.deliver(Box::new(call));
        let wire = self.wire.clone();
        Box::pin(async move {
            let broken = || Failure::new(Code::Unavailable, "the connection has broken");
            let result = answer.await.map_err(|_| broken())?;
            if wire.carry_back().await { result } else { Err(broken()) }
        })
    }

    async fn execute(&self, command: Command) -> Result<(), Failure> {
        let request = Request { session: None, client: Some(administrator().principal()), command };
        self.call(async |host| host.propose(request).await.map(drop)).await
    }

    fn chunks_of(&self, namespace: &Name, meter: Meter) -> Arc<DirectChunks> {
        let user = User { namespace: namespace.clone(), client: Some(administrator().into()) };
        Arc::new(DirectChunks { remote: self.clone(), user, meter })
    }
}

struct Answer {
    packed_pages: Bytes,
    /// How long the source has waited for a change before it answered.
    waited: Duration,
}

/// Runs on the source cluster. If nothing has changed, it waits for a change until a heartbeat is
/// due.
async fn answer(host: Arc<dyn Host>, mut request: PageRequest) -> Result<Answer, Failure> {
    let began = host.instant();
    prepare_pages(&host, &administrator(), &mut request).await?;
    let mut consistency = Consistency::Stale { min_index: 0 };
    let mut waited = Duration::ZERO;
    loop {
        let pages = read_pages(&host.view(consistency).await?, &request)?;
        if waited >= REPLICATION_HEARTBEAT || !state::is_idle(&request, &pages) {
            let namespace = request.scope.parse::<Scope>()?.namespace;
            let user = User { namespace, client: Some(administrator().into()) };
            // The receiver asks for the content of these files next, so it must be allowed to read
            // it.
            Packs::new(host).share(&user, &chunks_of_pages(&pages)?).await?;
            return Ok(Answer { packed_pages: pack(&pages)?, waited });
        }
        host.sleep(POLL_INTERVAL).await;
        consistency = Consistency::Linearizable;
        waited = host.instant() - began;
    }
}

#[async_trait]
impl Remote for Direct {
    fn profile(&self) -> v1::Remote {
        self.profile.clone()
    }

    async fn heartbeat(
        &self,
        call: v1::HeartbeatRequest,
    ) -> Result<v1::HeartbeatResponse, Failure> {
        let heartbeat = Heartbeat::decode(&call)?;
        self.call(|host| heartbeat.answer(host, Arc::new(administrator()))).await
    }

    fn pages(&self, _: Meter) -> Box<dyn PageStream> {
        Box::new(self.clone())
    }

    fn chunks(&self, namespace: &Name, options: TransferOptions) -> Arc<dyn ChunkSource> {
        self.chunks_of(namespace, options.meter)
    }

    async fn drop_slot(&self, namespace: &Name, slot: &Name) -> Result<(), Failure> {
        let namespace = namespace.clone();
        let name = slot.clone();
        self.execute(Command::drop_slot(namespace, name)).await
    }

    async fn start_replication(&self, options: v1::StartReplicationRequest) -> Result<(), Failure> {
        let options = v1::StartReplicationRequest { session: None, ..options };
        let command = self.own.features().admit(options.clone().into(), &administrator())?.command;
        let request = Request { session: None, client: Some(administrator().principal()), command };
        let starting = self.call(move |host| async move {
            let started = host.propose(request).await;
            if let Err(failure) = &started {
                note_refused_start(&host, &options, failure).await;
            }
            started.map(drop)
        });
        starting.await
    }

    async fn drop_replication(&self, scope: &Scope) -> Result<(), Failure> {
        self.execute(Command::change_replication(scope, ReplicationAction::Drop)).await
    }

    async fn poll_push(
        &self,
        scope: &Scope,
        progress: Option<v1::PushProgress>,
    ) -> Result<v1::PushState, Failure> {
        let scope = scope.clone();
        let polling = self.call(move |host| async move {
            if let Some(progress) = progress {
                note_push_progress(&host, administrator().principal(), &scope, progress).await?;
            }
            push_state(&host, &scope, Consistency::Linearizable).await
        });
        polling.await
    }

    fn upload(&self, namespace: &Name, options: TransferOptions) -> Upload {
        let sink = self.chunks_of(namespace, options.meter.clone());
        let mut upload = Upload::new(sink, CONCURRENT_UPLOADS);
        upload.meter = options.meter;
        upload
    }

    async fn write_pages(
        &self,
        scope: &Scope,
        step: Index,
        packed: Bytes,
        _is_repeated: bool,
        _: TransferOptions,
    ) -> Result<v1::PushState, Failure> {
        let scope = scope.clone();
        let client = administrator().principal();
        let receive =
            move |host| async move { receive_pushed(&host, client, &scope, step, packed).await };
        self.call(receive).await
    }
}

#[async_trait]
impl PageStream for Direct {
    async fn read(&mut self, call: v1::ReadPagesRequest) -> Result<PackedPages, Failure> {
        let request = decode_bounded("request", call.request)?;
        let began = self.own.instant();
        let Answer { packed_pages, waited } = self.call(|host| answer(host, request)).await?;
        let age = (self.own.instant() - began).saturating_sub(waited);
        Ok(PackedPages { bytes: packed_pages, age })
    }

    fn close(&mut self) {}
}

#[async_trait]
impl ChunkSource for DirectChunks {
    async fn read(&self, wanted: &[ChunkRef]) -> Result<Vec<Chunk>, Failure> {
        let user = self.user.clone();
        let wanted = wanted.to_vec();
        let reading = |host| async move { Packs::new(host).read_for(&user, &wanted).await };
        let chunks = self.remote.call(reading).await?;
        self.meter.count(chunks.iter().map(|chunk| chunk.bytes.len() as u64).sum());
        Ok(chunks)
    }
}

#[async_trait]
impl ChunkSink for DirectChunks {
    async fn missing(&self, chunks: &[ChunkRef]) -> Result<Vec<bool>, Failure> {
        let user = self.user.clone();
        let chunks = chunks.to_vec();
        self.remote.call(|host| async move { Packs::new(host).missing(&user, &chunks).await }).await
    }

    async fn renew(&self, chunks: &[ChunkRef]) -> Result<(), Failure> {
        let user = self.user.clone();
        let chunks = chunks.to_vec();
        self.remote.call(|host| async move { Packs::new(host).renew(&user, &chunks).await }).await
    }

    fn store(&self, chunks: Vec<Chunk>) -> BoxFuture<'static, Result<(), Failure>> {
        let user = self.user.clone();
        let meter = self.meter.clone();
        self.remote.call(|host| async move {
            let bytes = chunks.iter().map(|chunk| chunk.bytes.len() as u64).sum();
            Packs::new(host).store(&user, chunks).await.inspect(|()| meter.count(bytes))
        })
    }

    fn elapsed(&self) -> Duration {
        self.remote.own.instant() - Instant::ZERO
    }
}
