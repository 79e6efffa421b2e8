//! Remotes, replication between clusters, and whole collections as streams.

use std::sync::Arc;
use std::time::Duration;

use futures::{TryStreamExt, stream};
use prost::Message;
use ratoon_core::features::files::Chunk;
use ratoon_core::features::mirrors::{
    self, SinglePush, UploadPages, drop_remote_slot, note_refused_start, replication_request,
};
use ratoon_core::features::watches;
use ratoon_core::host::Priority;
use ratoon_model::limits::{API_REQUEST_TIMEOUT, CHUNKS_PER_CALL_MAX};
use ratoon_model::proto::collection_from;
use ratoon_model::proto::internal::v1 as internal;
use ratoon_model::proto::v1::*;
use ratoon_model::types::{
    self, Code, Command, Consistency, Failure, Index, Permission, RegisteredClient, Scope,
};
use ratoon_node::Handle;

use super::pieces::too_many;
use super::{Services, pull};
use crate::grpc::{Messages, Replications};
use crate::pipeline::{Caller, spawn};

const HERE: Consistency = Consistency::Stale { min_index: 0 };
const PUSH_REPORT_EVERY: Duration = Duration::from_millis(250);

impl Services {
    async fn upload(
        &self,
        client: Caller,
        mut chunks: Messages<CollectionChunk>,
    ) -> Result<Replication, Failure> {
        let mut chunk = next_chunk(&mut chunks).await?;
        let Collection { name, settings, .. } = chunk.collection.take().unwrap_or_default();
        let name = collection_from(name)?;
        client.require(&name.namespace, Permission::Own)?;
        let mut upload =
            Upload { handle: self.handle.clone(), client, scope: (&name).into(), step: 0 };
        let scope = upload.scope.to_string();
        upload.run(internal::Upload { scope: scope.clone(), end_step: None }.into()).await?;
        let mut pages = UploadPages::new(&name, settings);
        loop {
            let is_last = chunk.last;
            let wire_bytes = chunk.encoded_len() as u64;
            upload.store(std::mem::take(&mut chunk.file_chunks)).await?;
            let page = pages.next(chunk, self.handle.current_view(HERE)?.now)?;
            let scope = scope.clone();
            let step = upload.step;
            upload
                .run(
                    internal::ReceivePage { scope, step, page, wire_bytes, ..Default::default() }
                        .into(),
                )
                .await?;
            if is_last {
                return Ok(replication_request(&self.handle.host(), &upload.scope, HERE).await?.0);
            }
            upload.client.budget.release_request();

            chunk = next_chunk(&mut chunks).await?;
        }
    }
}

async fn next_chunk(chunks: &mut Messages<CollectionChunk>) -> Result<CollectionChunk, Failure> {
    let problem = match tokio::time::timeout(API_REQUEST_TIMEOUT, chunks.try_next()).await {
        Ok(Ok(Some(chunk))) => return Ok(chunk),
        Ok(Ok(None)) => "it has no chunk with `last`".to_owned(),
        Ok(Err(failure)) => failure.message,
        Err(_) => "no chunk arrived in time".to_owned(),
    };
    Err(Failure::new(
        Code::InvalidArgument,
        format!("the stream is incomplete, so nothing was created: {problem}"),
    ))
}

/// The replication for a stream that a client pushes. It ends with the call.
struct Upload {
    handle: Handle,
    client: Caller,
    scope: Scope,
    /// The log index of the replication's last step; 0 if it has not started.
    step: Index,
}

impl Upload {
    /// Stores the content of files. If their records never arrive, the content expires like the
    /// content of any unfinished upload.
    async fn store(&self, chunks: Vec<FileChunk>) -> Result<(), Failure> {
        if chunks.is_empty() {
            return Ok(());
        }
        if chunks.len() > CHUNKS_PER_CALL_MAX {
            return Err(too_many());
        }
        // The chunks are in memory a second time, in their pack.
        let _memory = self.client.budget.hold(chunks.iter().map(|chunk| chunk.data.len()).sum())?;
        let user = self.client.user(self.scope.namespace.clone());
        let mut upload = self.handle.chunks(user).upload();
        spawn(async move {
            for FileChunk { data, is_list } in chunks {
                upload.add(Chunk::new(data, is_list)?).await?;
            }
            upload.flush().await
        })
        .await
    }

    async fn run(&mut self, command: Command) -> Result<(), Failure> {
        let client = Some(self.client.principal());
        let request = types::Request { session: None, client, command };
        self.step = self.handle.host().commit(request).await?.index;
        Ok(())
    }
}

impl Drop for Upload {
    fn drop(&mut self) {
        if self.step > 0 {
            let scope = self.scope.to_string();
            let end_step = Some(self.step);
            let command = Command::Upload(internal::Upload { scope, end_step });
            let host = self.handle.host();
            // If this fails, the next upload with this name replaces the replication.
            tokio::spawn(async move { host.propose(command).await });
        }
    }
}

#[tonic::async_trait]
impl Replications for Services {
    async fn start_replication(
        &self,
        client: Caller,
        request: StartReplicationRequest,
    ) -> Result<StartReplicationResponse, Failure> {
        let started = self.execute(&client, request.clone()).await;
        if let Err(failure) = &started {
            note_refused_start(&self.handle.host(), &request, failure).await;
        }
        started
    }

    async fn start_push(
        &self,
        client: Caller,
        mut request: StartPushRequest,
    ) -> Result<StartPushResponse, Failure> {
        request.replication.get_or_insert_default().mirror = true;
        self.execute(&client, request).await
    }

    async fn change_replication(
        &self,
        client: Caller,
        request: ChangeReplicationRequest,
    ) -> Result<ChangeReplicationResponse, Failure> {
        let scope: Scope = request.scope.parse()?;
        let dropped = match request.action() {
            ReplicationAction::Drop => {
                replication_request(&self.handle.host(), &scope, Consistency::Linearizable)
                    .await
                    .ok()
            }
            _ => None,
        };
        let response = self.execute(&client, request).await?;
        if let Some((replication, _)) = dropped {
            // The source may be gone permanently, which is why the replication is dropped.
            let _removed = drop_remote_slot(&self.handle.host(), &replication).await;
        }
        Ok(response)
    }

    async fn list_remotes(
        &self,
        client: Caller,
        request: ListRemotesRequest,
    ) -> Result<ListRemotesResponse, Failure> {
        let consistency = request.consistency;
        self.reads
            .answer(client, request, consistency, |_, state, _| {
                Ok(ListRemotesResponse {
                    remotes: mirrors::list_remotes(&*state.view)?,
                    index: state.index,
                })
            })
            .await
    }

    async fn list_replications(
        &self,
        client: Caller,
        request: ListReplicationsRequest,
    ) -> Result<ListReplicationsResponse, Failure> {
        let consistency = request.consistency;
        self.reads
            .answer(client, request, consistency, |request, state, client| {
                let replications = if request.scope.is_empty() {
                    let all = mirrors::list_replications(&*state.view, state.now, &state.contacts)?
                        .into_iter();
                    all.filter(|(scope, _)| client.may_monitor(&scope.namespace))
                        .map(|it| it.1)
                        .collect()
                } else {
                    let scope: Scope = request.scope.parse()?;
                    client.require(&scope.namespace, Permission::Read)?;
                    vec![mirrors::next_request(&*state.view, &scope, state.now, &state.contacts)?.0]
                };

                let pushes = if request.scope.is_empty() && client.require_operate().is_ok() {
                    mirrors::list_pushes(&*state.view, state.now, &state.contacts)?
                } else {
                    Vec::new()
                };

                let remote_mirrors = if request.scope.is_empty() {
                    let may_see = |namespace: &_| client.may_monitor(namespace);
                    watches::list_remote_mirrors(&*state.view, state.now, &state.contacts, may_see)?
                } else {
                    Vec::new()
                };

                Ok(ListReplicationsResponse {
                    replications,
                    pushes,
                    remote_mirrors,
                    index: state.index,
                })
            })
            .await
    }

    async fn push(
        &self,
        client: Caller,
        request: PushRequest,
    ) -> Result<Messages<Replication>, Failure> {
        let client = RegisteredClient::clone(&*client);
        let host = self.handle.host();
        let starting = SinglePush::new(host.clone(), client, request);
        let push = host.spawn(Priority::Normal, starting).await?;
        let observer = Arc::new(push.observer());
        let running = host.spawn(Priority::Normal, push.run());
        let reports = stream::try_unfold(Some(running), move |running| {
            let observer = observer.clone();
            async move {
                let Some(mut running) = running else { return Ok(None) };
                match tokio::time::timeout(PUSH_REPORT_EVERY, &mut running).await {
                    Ok(ended) => ended.map(|()| Some((observer(), None))),
                    Err(_) => Ok(Some((observer(), Some(running)))),
                }
            }
        });
        Ok(self.reads.until_shutdown(reports))
    }

    async fn pull_collection(
        &self,
        client: Caller,
        request: PullCollectionRequest,
    ) -> Result<Messages<CollectionChunk>, Failure> {
        let chunks = pull::start(&self.handle, self.reads.clone(), client, request).await?;
        Ok(self.reads.until_shutdown(chunks))
    }

    async fn push_collection(
        &self,
        client: Caller,
        request: Messages<CollectionChunk>,
    ) -> Result<Replication, Failure> {
        self.upload(client, request).await
    }

    async fn read_pages(
        &self,
        client: Caller,
        request: ReadPagesRequest,
    ) -> Result<Messages<ReadPagesResponse>, Failure> {
        self.send_pages(client, request).await
    }

    async fn poll_push(
        &self,
        client: Caller,
        request: PollPushRequest,
    ) -> Result<PushState, Failure> {
        self.note_push(client, request).await
    }

    async fn heartbeat(
        &self,
        client: Caller,
        request: HeartbeatRequest,
    ) -> Result<HeartbeatResponse, Failure> {
        let heartbeat = mirrors::Heartbeat::decode(&request)?;
        let _memory = client.budget.hold(heartbeat.bytes)?;
        client.connection.permit_silence(heartbeat.interval);

        let registered = Arc::new(RegisteredClient::clone(&client));
        let answering = spawn(heartbeat.answer(self.handle.host(), registered));
        self.reads.unless_shut_down(answering).await?
    }

    async fn write_pages(
        &self,
        client: Caller,
        request: Messages<WritePagesRequest>,
    ) -> Result<Messages<Receipt>, Failure> {
        self.receive_pages(client, request).await
    }
}
