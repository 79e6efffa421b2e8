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
mod links;
pub(super) mod multiplexer;
mod pages;
mod pieces;
mod reads;
mod records;
mod snapshots;
mod watch;

use std::sync::Arc;

use ratoon_client::status::failure_to_status;
use ratoon_core::limits::{ENROLLMENT_MESSAGE_BYTES_MAX, GRPC_MESSAGE_BYTES_MAX};
use ratoon_core::proto::{WriteRequest, session_from};
use ratoon_core::state::admit;
use ratoon_core::types::{self, Code, Command, Failure, Index, Reply};
use slog::Logger;
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;
use tonic::{Request, Response, Status};

use self::changes::ChangesService;
use self::clients::ClientsService;
use self::cluster::ClusterService;
use self::collections::CollectionsService;
use self::enrollment::EnrollmentService;
use self::files::FilesService;
use self::links::LinksService;
use self::multiplexer::MultiplexerService;
use self::pieces::NodePartials;
use self::reads::Reads;
use self::records::RecordsService;
use self::snapshots::SnapshotsService;
use self::watch::SharedFeeds;
use super::middleware::Caller;
use crate::grpc::backups_server::BackupsServer;
use crate::grpc::changes_server::ChangesServer;
use crate::grpc::clients_server::ClientsServer;
use crate::grpc::cluster_server::ClusterServer;
use crate::grpc::collections_server::CollectionsServer;
use crate::grpc::enrollment_server::EnrollmentServer;
use crate::grpc::files_server::FilesServer;
use crate::grpc::links_server::LinksServer;
use crate::grpc::multiplexer_server::MultiplexerServer;
use crate::grpc::records_server::RecordsServer;
use crate::grpc::snapshots_server::SnapshotsServer;
use ratoon_node::Handle;

/// The services that the HTTP API also calls.
pub(super) struct Services {
    pub changes: Arc<ChangesService>,
    pub cluster: Arc<ClusterService>,
    pub collections: Arc<CollectionsService>,
    pub files: FilesService,
    pub links: Arc<LinksService>,
    pub records: Arc<RecordsService>,
}

/// All public services of a node.
pub(super) fn routes(
    handle: &Handle,
    logger: &Logger,
    shutdown: CancellationToken,
) -> (Routes, Services) {
    let partials = NodePartials::new();
    tokio::spawn(partials.clone().expire_until(shutdown.clone()));
    let reads = Reads::new(handle.clone(), logger.clone(), shutdown.clone());
    let feeds = SharedFeeds::new(handle.clone());
    let changes = ChangesService { handle: handle.clone(), reads: reads.clone(), feeds };
    let files =
        FilesService { handle: handle.clone(), reads: reads.clone(), partials: partials.clone() };
    let links = LinksService { handle: handle.clone(), reads: reads.clone(), partials };
    let collections = CollectionsService { handle: handle.clone(), reads: reads.clone() };
    let clients = ClientsService { handle: handle.clone(), reads: reads.clone() };
    let cluster = ClusterService { handle: handle.clone(), reads: reads.clone() };
    let records = RecordsService { handle: handle.clone(), reads };
    let snapshots = SnapshotsService { handle: handle.clone() };
    let enrollment = EnrollmentService { handle: handle.clone() };
    macro_rules! sized {
        ($server:expr) => {
            $server
                .max_decoding_message_size(GRPC_MESSAGE_BYTES_MAX)
                .max_encoding_message_size(GRPC_MESSAGE_BYTES_MAX)
        };
    }
    let services = Services {
        changes: Arc::new(changes),
        cluster: Arc::new(cluster),
        collections: Arc::new(collections),
        files: files.clone(),
        links: Arc::new(links),
        records: Arc::new(records),
    };
    let multiplexer = MultiplexerService { records: services.records.clone(), shutdown };
    let routes = Routes::new(sized!(CollectionsServer::from_arc(services.collections.clone())))
        .add_service(sized!(RecordsServer::from_arc(services.records.clone())))
        .add_service(sized!(MultiplexerServer::new(multiplexer)))
        .add_service(sized!(ChangesServer::from_arc(services.changes.clone())))
        .add_service(sized!(LinksServer::from_arc(services.links.clone())))
        .add_service(FilesServer::new(files.clone()))
        .add_service(BackupsServer::new(files))
        .add_service(sized!(ClientsServer::new(clients)))
        .add_service(sized!(ClusterServer::from_arc(services.cluster.clone())))
        .add_service(sized!(SnapshotsServer::new(snapshots)))
        .add_service(
            // Open to anonymous clients: limited to the size that a valid request can have.
            EnrollmentServer::new(enrollment)
                .max_decoding_message_size(ENROLLMENT_MESSAGE_BYTES_MAX)
                .max_encoding_message_size(GRPC_MESSAGE_BYTES_MAX),
        );
    (routes, services)
}

/// The client that sent a request, as the middleware has found it.
fn client_of<T>(request: &Request<T>) -> Result<Caller, Status> {
    let client = request.extensions().get::<Caller>().cloned();
    client
        .ok_or_else(|| refuse(Failure::new(Code::Internal, "the sender of the request is unknown")))
}

/// Executes the command of a request. `respond` creates the response, as in [`propose`].
async fn execute<Message, Answer>(
    handle: &Handle,
    request: Request<Message>,
    respond: impl FnOnce(Index, Reply) -> Result<Answer, Reply>,
) -> Result<Response<Answer>, Status>
where
    Message: WriteRequest + Into<Command>,
{
    let client = client_of(&request)?;
    let mut request = request.into_inner();
    let session = session_from(request.session_mut().take()).map_err(refuse)?;
    let command = admit(request.into(), &client).map_err(refuse)?;
    let client = Some(client.principal());
    propose(handle, types::Request { session, client, command }, respond).await
}

/// Generates service methods whose response is only the log index of the command, in the form that
/// `async_trait` requires.
macro_rules! commands {
    ($($method:ident: $request:ident => $response:ident;)*) => {$(
        fn $method<'a, 'async_trait>(
            &'a self,
            request: Request<$request>,
        ) -> futures::future::BoxFuture<'async_trait, Result<Response<$response>, Status>>
        where
            'a: 'async_trait,
            Self: 'async_trait,
        {
            Box::pin(execute(&self.handle, request, |index, _| Ok($response { index })))
        }
    )*};
}
use commands;

/// Executes a command. `respond` creates the response from the log index and the reply of the
/// state. It returns the reply if it does not fit the command, which is a defect.
async fn propose<Answer>(
    handle: &Handle,
    request: types::Request,
    respond: impl FnOnce(Index, Reply) -> Result<Answer, Reply>,
) -> Result<Response<Answer>, Status> {
    let (index, reply) = handle.execute(request).await.map_err(refuse)?;
    respond(index, reply).map(Response::new).map_err(|reply| {
        refuse(Failure::new(Code::Internal, format!("the command was answered with {reply:?}")))
    })
}

fn refuse(failure: impl Into<Failure>) -> Status {
    failure_to_status(&failure.into())
}
