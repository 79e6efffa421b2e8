//! Remotes, links, and whole collections as streams.

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::{self, BoxStream};
use prost::Message;
use ratoon_core::host::Priority;
use ratoon_core::limits::API_REQUEST_MS_MAX;
use ratoon_core::links::{Push, drop_remote_slot, link_request};
use ratoon_core::proto::internal::v1 as internal;
use ratoon_core::proto::v1::*;
use ratoon_core::proto::{collection_from, consistency_from, cursor_from, moment_from};
use ratoon_core::state::{links, read};
use ratoon_core::types::{
    self, Code, Command, Consistency, Failure, Index, RegisteredClient, Right, ScanOptions, Scope,
};
use tonic::{Request, Response, Status, Streaming};

use super::pieces::NodePartials;
use super::reads::Reads;
use super::{client_of, commands, execute, refuse};
use crate::grpc::links_server::Links;
use crate::middleware::Caller;
use ratoon_node::{Handle, StateView};

const HERE: Consistency = Consistency::Stale { min_index: 0 };
const PUSH_REPORT_EVERY: Duration = Duration::from_millis(250);

#[derive(Clone)]
pub(crate) struct LinksService {
    pub(super) handle: Handle,
    pub(super) reads: Reads,
    pub(super) partials: NodePartials,
}

impl LinksService {
    async fn upload(
        &self,
        client: Caller,
        mut chunks: Streaming<CollectionChunk>,
    ) -> Result<Link, Failure> {
        let mut chunk = next_chunk(&mut chunks).await?;
        let Collection { name, settings, .. } = chunk.collection.take().unwrap_or_default();
        let name = collection_from(name)?;
        client.require(&name.namespace, Right::Own)?;
        let mut upload =
            Upload { handle: self.handle.clone(), client, scope: (&name).into(), step: 0 };
        let scope = upload.scope.to_string();
        upload.run(internal::Upload { scope: scope.clone(), end_step: None }.into()).await?;
        let mut pages = links::UploadPages::new(&name, settings);
        loop {
            let is_last = chunk.last;
            let wire_bytes = chunk.encoded_len() as u64;
            let page = pages.next(chunk, self.handle.current_view(HERE)?.now)?;
            let scope = scope.clone();
            let step = upload.step;
            upload
                .run(internal::ReceivePage { scope, step, page, age_ms: 0, wire_bytes }.into())
                .await?;
            if is_last {
                return Ok(link_request(&self.handle.host(), &upload.scope, HERE).await?.0);
            }
            upload.client.budget.release_request();
            upload.client.budget.reserve_window()?;
            chunk = next_chunk(&mut chunks).await?;
        }
    }
}

async fn next_chunk(chunks: &mut Streaming<CollectionChunk>) -> Result<CollectionChunk, Failure> {
    let problem =
        match tokio::time::timeout(Duration::from_millis(API_REQUEST_MS_MAX), chunks.message())
            .await
        {
            Ok(Ok(Some(chunk))) => return Ok(chunk),
            Ok(Ok(None)) => "it has no chunk with `last`".to_owned(),
            Ok(Err(status)) => status.message().to_owned(),
            Err(_) => "no chunk arrived in time".to_owned(),
        };
    Err(Failure::new(
        Code::InvalidArgument,
        format!("the stream is incomplete, so nothing was created: {problem}"),
    ))
}

/// The link of a stream that a client pushes. It ends with the call.
struct Upload {
    handle: Handle,
    client: Caller,
    scope: Scope,
    /// 0: it has not started.
    step: Index,
}

impl Upload {
    async fn run(&mut self, command: Command) -> Result<(), Failure> {
        let client = Some(self.client.principal());
        (self.step, _) =
            self.handle.execute_here(types::Request { session: None, client, command }).await?;
        Ok(())
    }
}

impl Drop for Upload {
    fn drop(&mut self) {
        if self.step > 0 {
            let scope = self.scope.to_string();
            let end_step = Some(self.step);
            let command = Command::Upload(internal::Upload { scope, end_step });
            let handle = self.handle.clone();
            // If this fails, the next upload with this name replaces the link.
            tokio::spawn(async move { handle.execute(command.into()).await });
        }
    }
}

#[tonic::async_trait]
impl Links for LinksService {
    type PushStream = BoxStream<'static, Result<Link, Status>>;
    type PullCollectionStream = BoxStream<'static, Result<CollectionChunk, Status>>;
    type ReadPagesStream = BoxStream<'static, Result<ReadPagesResponse, Status>>;
    type WritePagesStream = BoxStream<'static, Result<Receipt, Status>>;

    commands! {
        set_remote: SetRemoteRequest => SetRemoteResponse;
        start_link: StartLinkRequest => StartLinkResponse;
    }

    async fn change_link(
        &self,
        request: Request<ChangeLinkRequest>,
    ) -> Result<Response<ChangeLinkResponse>, Status> {
        let scope: Scope = request.get_ref().scope.parse().map_err(refuse)?;
        let dropped = match request.get_ref().action() {
            LinkAction::Drop => {
                link_request(&self.handle.host(), &scope, Consistency::Linearizable).await.ok()
            }
            _ => None,
        };
        let response =
            execute(&self.handle, request, |index, _| Ok(ChangeLinkResponse { index })).await?;
        if let Some((link, _)) = dropped {
            // The source may be gone for good, which is why the link is dropped.
            let _removed = drop_remote_slot(&self.handle.host(), &link).await;
        }
        Ok(response)
    }

    async fn list_remotes(
        &self,
        request: Request<ListRemotesRequest>,
    ) -> Result<Response<ListRemotesResponse>, Status> {
        let consistency = request.get_ref().consistency;
        self.reads
            .answer(request, consistency, |_, state, _| {
                Ok(ListRemotesResponse {
                    remotes: links::list_remotes(&*state.view)?,
                    index: state.index,
                })
            })
            .await
    }

    async fn list_links(
        &self,
        request: Request<ListLinksRequest>,
    ) -> Result<Response<ListLinksResponse>, Status> {
        let consistency = request.get_ref().consistency;
        self.reads
            .answer(request, consistency, |request, state, client| {
                let links = if request.scope.is_empty() {
                    let all = links::list_links(&*state.view, state.now)?.into_iter();
                    all.filter(|(scope, _)| client.may_monitor(&scope.namespace))
                        .map(|it| it.1)
                        .collect()
                } else {
                    let scope: Scope = request.scope.parse()?;
                    client.require(&scope.namespace, Right::Read)?;
                    vec![links::next_request(&*state.view, &scope, state.now)?.0]
                };
                Ok(ListLinksResponse { links, index: state.index })
            })
            .await
    }

    async fn push(
        &self,
        request: Request<PushRequest>,
    ) -> Result<Response<Self::PushStream>, Status> {
        let client = RegisteredClient::clone(&*client_of(&request)?);
        let host = self.handle.host();
        let starting = Push::start_on(host.clone(), client, request.into_inner());
        let push = host.spawn(Priority::Normal, starting).await.map_err(refuse)?;
        let observer = Arc::new(push.observer());
        let running = host.spawn(Priority::Normal, push.run());
        let reports = stream::try_unfold(Some(running), move |running| {
            let observer = observer.clone();
            async move {
                let Some(mut running) = running else { return Ok(None) };
                match tokio::time::timeout(PUSH_REPORT_EVERY, &mut running).await {
                    Ok(ended) => ended.map(|()| Some((observer(), None))).map_err(refuse),
                    Err(_) => Ok(Some((observer(), Some(running)))),
                }
            }
        });
        Ok(Response::new(self.reads.until_shutdown(reports)))
    }

    async fn pull_collection(
        &self,
        request: Request<PullCollectionRequest>,
    ) -> Result<Response<Self::PullCollectionStream>, Status> {
        let client = client_of(&request)?;
        let request = request.into_inner();
        let name = collection_from(request.collection).map_err(refuse)?;
        client.require(&name.namespace, Right::Read).map_err(refuse)?;
        let consistency = consistency_from(request.consistency).map_err(refuse)?;
        let first_name = name.clone();
        let starting = move |state: &StateView, _: &RegisteredClient| {
            let moment = state.resolve(moment_from(request.moment)?);
            let cursor = cursor_from(request.cursor)?;
            let options = ScanOptions { moment, cursor: cursor.clone(), ..ScanOptions::default() };
            let first = chunk(read::scan(&*state.view, &first_name, &options)?);
            let collection =
                Some(Collection { origin: None, ..read::describe(&*state.view, &first_name)? });
            Ok([
                CollectionChunk { collection, cursor, index: first.index, ..Default::default() },
                first,
            ])
        };
        let (first, _) =
            self.reads.read(client.clone(), consistency, starting).await.map_err(refuse)?;
        let reads = self.reads.clone();
        let rest = stream::try_unfold(first[1].cursor.clone(), move |cursor| {
            let reads = reads.clone();
            let client = client.clone();
            let name = name.clone();
            async move {
                if cursor.is_empty() {
                    return Ok(None);
                }
                let reading = move |state: &StateView, _: &RegisteredClient| {
                    Ok(read::scan(
                        &*state.view,
                        &name,
                        &ScanOptions { cursor, ..ScanOptions::default() },
                    )?)
                };
                let (page, _) = reads.read(client, HERE, reading).await.map_err(refuse)?;
                let cursor = page.cursor.clone();
                Ok(Some((chunk(page), cursor)))
            }
        });
        Ok(Response::new(self.reads.until_shutdown(stream::iter(first.map(Ok)).chain(rest))))
    }

    async fn push_collection(
        &self,
        request: Request<Streaming<CollectionChunk>>,
    ) -> Result<Response<Link>, Status> {
        self.upload(client_of(&request)?, request.into_inner())
            .await
            .map(Response::new)
            .map_err(refuse)
    }

    async fn read_pages(
        &self,
        request: Request<ReadPagesRequest>,
    ) -> Result<Response<Self::ReadPagesStream>, Status> {
        let pieces = self.send_pages(client_of(&request)?, request.into_inner()).await;
        pieces.map(Response::new).map_err(refuse)
    }

    async fn poll_push(
        &self,
        request: Request<PollPushRequest>,
    ) -> Result<Response<PushState>, Status> {
        let state = self.note_push(client_of(&request)?, request.into_inner()).await;
        state.map(Response::new).map_err(refuse)
    }

    async fn write_pages(
        &self,
        request: Request<Streaming<WritePagesRequest>>,
    ) -> Result<Response<Self::WritePagesStream>, Status> {
        let receipts = self.receive_pages(client_of(&request)?, request.into_inner()).await;
        receipts.map(Response::new).map_err(refuse)
    }
}

fn chunk(ScanResponse { records, cursor, index, .. }: ScanResponse) -> CollectionChunk {
    CollectionChunk { collection: None, records, last: cursor.is_empty(), cursor, index }
}
