//! The services of the API, one per file. A method validates its request, calls the node's
//! `Handle`, and converts the result.

mod changes;
mod clients;
mod cluster;
mod collections;
mod enrollment;
mod files;
#[cfg(test)]
mod fuzz;
mod multiplexer;
mod pages;
mod pieces;
mod pull;
mod reads;
mod records;
mod replication;
mod snapshots;
mod watch;

use std::sync::Arc;

use futures::future::BoxFuture;
use ratoon_core::proto::v1::SessionSequence;
use ratoon_core::proto::{WriteRequest, session_from};
use ratoon_core::state::admit;
use ratoon_core::types::{self, Code, Command, Failure, Index, Reply};

use tokio_util::sync::CancellationToken;

use self::changes::ChangesService;
use self::clients::ClientsService;
use self::cluster::ClusterService;
use self::collections::CollectionsService;
use self::enrollment::EnrollmentService;
use self::files::FilesService;
use self::multiplexer::MultiplexerService;
use self::pieces::NodePartials;
use self::reads::Reads;
use self::records::RecordsService;
use self::replication::ReplicationService;
use self::snapshots::SnapshotsService;
use self::watch::SharedFeeds;
use crate::grpc::{self, Service};
use crate::pipeline::Caller;
use ratoon_node::{Handle, MemoryPlan};

/// The services that the HTTP API also calls.
pub(super) struct Services {
    pub changes: Arc<ChangesService>,
    pub clients: Arc<ClientsService>,
    pub cluster: Arc<ClusterService>,
    pub collections: Arc<CollectionsService>,
    pub files: FilesService,
    pub replication: Arc<ReplicationService>,
    pub records: Arc<RecordsService>,
}

/// All public services of a node.
pub(super) fn all(
    handle: &Handle,
    memory: &MemoryPlan,

    shutdown: CancellationToken,
) -> (Vec<Box<dyn Service>>, Services) {
    let partials = NodePartials::new(memory.partial_bytes);
    tokio::spawn(partials.clone().expire_until(shutdown.clone()));
    let reads = Reads::new(handle.clone(), shutdown.clone());
    let feeds = SharedFeeds::new(handle.clone());
    let changes = ChangesService { handle: handle.clone(), reads: reads.clone(), feeds };
    let files =
        FilesService { handle: handle.clone(), reads: reads.clone(), partials: partials.clone() };
    let replication = ReplicationService { handle: handle.clone(), reads: reads.clone(), partials };
    let collections = CollectionsService { handle: handle.clone(), reads: reads.clone() };
    let clients = ClientsService { handle: handle.clone(), reads: reads.clone() };
    let cluster = ClusterService { handle: handle.clone() };
    let records = RecordsService { handle: handle.clone(), reads };
    let snapshots = SnapshotsService { handle: handle.clone() };
    let enrollment = EnrollmentService { handle: handle.clone() };
    let services = Services {
        changes: Arc::new(changes),
        clients: Arc::new(clients),
        cluster: Arc::new(cluster),
        collections: Arc::new(collections),
        files: files.clone(),
        replication: Arc::new(replication),
        records: Arc::new(records),
    };
    let multiplexer = MultiplexerService::new(services.records.clone(), handle.clone(), shutdown);
    let files = Arc::new(files);
    let routes: Vec<Box<dyn Service>> = vec![
        Box::new(grpc::BackupsServer(files.clone())),
        Box::new(grpc::ChangesServer(services.changes.clone())),
        Box::new(grpc::ClientsServer(services.clients.clone())),
        Box::new(grpc::ClusterServer(services.cluster.clone())),
        Box::new(grpc::CollectionsServer(services.collections.clone())),
        Box::new(grpc::EnrollmentServer(Arc::new(enrollment))),
        Box::new(grpc::FilesServer(files)),
        Box::new(grpc::ReplicationsServer(services.replication.clone())),
        Box::new(grpc::MultiplexerServer(Arc::new(multiplexer))),
        Box::new(grpc::RecordsServer(services.records.clone())),
        Box::new(grpc::SnapshotsServer(Arc::new(snapshots))),
    ];
    (routes, services)
}

/// Executes the command of a request, in its session. Returns its log index and the reply of the state.
fn execute<'a>(
    handle: &'a Handle,
    client: &'a Caller,
    mut request: impl WriteRequest + Into<Command>,
) -> BoxFuture<'a, Result<(Index, Reply), Failure>> {
    let session = request.session_mut().take();
    Box::pin(execute_command(handle, client, session, request.into()))
}

async fn execute_command(
    handle: &Handle,
    client: &Caller,
    session: Option<SessionSequence>,
    command: Command,
) -> Result<(Index, Reply), Failure> {
    let session = session_from(session)?;
    let command = admit(command, client)?;
    handle.execute(types::Request { session, client: Some(client.principal()), command }).await
}

/// Generates service methods whose response is only the log index of the command, in the form that
/// `async_trait` requires.
macro_rules! commands {
    ($($method:ident: $request:ident => $response:ident;)*) => {$(
        fn $method<'a, 'async_trait>(
            &'a self,
            client: Caller,
            request: $request,
        ) -> futures::future::BoxFuture<'async_trait, Result<$response, Failure>>
        where
            'a: 'async_trait,
            Self: 'async_trait,
        {
            Box::pin(async move {
                let (index, _) = execute(&self.handle, &client, request).await?;
                Ok($response { index })
            })
        }
    )*};
}
use commands;

/// A reply that does not fit its command, which is a defect.
fn unexpected(reply: &Reply) -> Failure {
    Failure::new(Code::Internal, format!("the command was answered with {reply:?}"))
}
