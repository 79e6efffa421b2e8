//! Change feeds, slots, diffs and merges.

use bytes::Bytes;
use futures::StreamExt;
use futures::stream::{self, BoxStream};
use ratoon_core::proto::internal::v1 as internal;
use ratoon_core::proto::v1::*;
use ratoon_core::proto::{
    bounds_from, collection_from, cursor_from, failure_to_proto, invalid, moment_from,
};
use ratoon_core::state::read::{self, DiffOptions};
use ratoon_core::state::{admit, draft_name, rehearse};
use ratoon_core::types::{self, Command, Failure, Index, Reply, Right, Scope};
use tonic::{Request, Response, Status};

use super::collections::may_read;
use super::reads::Reads;
use super::watch::{SharedFeeds, Watcher};
use super::{client_of, commands, execute, propose, refuse};
use crate::api::grpc::changes_server::Changes;
use crate::api::middleware::Caller;
use crate::node::Handle;

pub(in crate::api) struct ChangesService {
    pub(super) handle: Handle,
    pub(super) reads: Reads,
    pub(super) feeds: SharedFeeds,
}

type Responses = BoxStream<'static, Result<WatchResponse, Status>>;

impl ChangesService {
    /// Returns the cursor before the first response, and all responses.
    pub async fn open_watch(
        &self,
        client: Caller,
        request: WatchRequest,
    ) -> Result<(Bytes, Responses), Failure> {
        let mut watcher =
            Watcher::start(self.reads.clone(), self.feeds.clone(), client, request).await?;
        let start = watcher.cursor();
        // A client tries another node if the first response fails.
        let first = watcher.next().await?;
        let rest = stream::try_unfold(watcher, async |mut watcher| {
            Ok(Some((watcher.next().await.map_err(refuse)?, watcher)))
        });
        Ok((start, self.reads.until_shutdown(stream::iter([Ok(first)]).chain(rest))))
    }
}

fn merged(began_index: Index, reply: Reply) -> Result<MergeResponse, Reply> {
    match reply {
        Reply::Started => Ok(MergeResponse { began_index, ..MergeResponse::default() }),
        Reply::Collections { count: changed, index } => {
            Ok(MergeResponse { began_index, index, changed, failure: None })
        }
        other => Err(other),
    }
}

#[tonic::async_trait]
impl Changes for ChangesService {
    type WatchStream = Responses;

    commands! {
        drop_slot: DropSlotRequest => DropSlotResponse;
        log_import: LogImportRequest => LogImportResponse;
    }

    async fn watch(
        &self,
        request: Request<WatchRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let (client, request) = (client_of(&request)?, request.into_inner());
        Ok(Response::new(self.open_watch(client, request).await.map_err(refuse)?.1))
    }

    async fn set_slot(
        &self,
        request: Request<SetSlotRequest>,
    ) -> Result<Response<SetSlotResponse>, Status> {
        let client = client_of(&request)?;
        let slot = internal::SetSlot { slot: Some(request.into_inner()), ..Default::default() };
        let command = admit(Command::SetSlot(slot), &client).map_err(refuse)?;
        let request = types::Request { session: None, client: Some(client.principal()), command };
        propose(&self.handle, request, |index, reply| match reply {
            Reply::Collections { index: slot_index, .. } => {
                Ok(SetSlotResponse { slot_index, index })
            }
            other => Err(other),
        })
        .await
    }

    async fn list_slots(
        &self,
        request: Request<ListSlotsRequest>,
    ) -> Result<Response<ListSlotsResponse>, Status> {
        let consistency = request.get_ref().consistency;
        self.reads
            .answer(request, consistency, |_, state, client| {
                let slots = read::list_slots(&*state.view, state.now, |namespace| {
                    client.may_monitor(namespace)
                })?;
                Ok(ListSlotsResponse { slots, index: state.index })
            })
            .await
    }

    async fn diff(&self, request: Request<DiffRequest>) -> Result<Response<DiffResponse>, Status> {
        let consistency = request.get_ref().consistency;
        self.reads
            .answer(request, consistency, |request, state, client| {
                let (to, is_merge) = (collection_from(request.to)?, request.from.is_none());
                client.require(&to.namespace, Right::Read)?;
                let from = match is_merge {
                    true => read::merge_target(&*state.view, &to)?,
                    false => collection_from(request.from)?,
                };
                client.require(&from.namespace, Right::Read)?;
                let options = DiffOptions {
                    from: (from, state.resolve(moment_from(request.from_moment)?)),
                    to: (to, state.resolve(moment_from(request.to_moment)?)),
                    is_merge,
                    bounds: bounds_from(request.start, request.end)?,
                    cursor: cursor_from(request.cursor)?,
                    keys_only: request.keys_only,
                };
                Ok(read::diff(&*state.view, &options)?)
            })
            .await
    }

    async fn log(&self, request: Request<LogRequest>) -> Result<Response<LogResponse>, Status> {
        let consistency = request.get_ref().consistency;
        self.reads
            .answer(request, consistency, |request, state, client| {
                let scope: Scope = request.scope.parse()?;
                client.require(&scope.namespace, Right::Read)?;
                let before = if request.before == 0 { Index::MAX } else { request.before };
                let mut page = read::log(&*state.view, &scope, before)?;
                for entry in &mut page.entries {
                    entry.from.take_if(|from| !may_read(client, &from.namespace));
                }
                Ok(LogResponse { index: state.index, ..page })
            })
            .await
    }

    async fn create_draft(
        &self,
        request: Request<CreateDraftRequest>,
    ) -> Result<Response<CreateDraftResponse>, Status> {
        let client = client_of(&request)?;
        let source = collection_from(request.get_ref().collection.clone()).map_err(refuse)?;
        execute(&self.handle, request, |index, reply| match reply {
            Reply::CollectionCreated { collection_id, .. } => {
                let draft = draft_name(&source, client.name.as_str(), collection_id);
                Ok(CreateDraftResponse { draft: Some((&draft).into()), index })
            }
            other => Err(other),
        })
        .await
    }

    async fn merge(
        &self,
        request: Request<MergeRequest>,
    ) -> Result<Response<MergeResponse>, Status> {
        execute(&self.handle, request, merged).await
    }

    async fn reset(
        &self,
        request: Request<ResetRequest>,
    ) -> Result<Response<MergeResponse>, Status> {
        execute(&self.handle, request, merged).await
    }

    async fn reset_range(
        &self,
        request: Request<ResetRangeRequest>,
    ) -> Result<Response<MergeResponse>, Status> {
        execute(&self.handle, request, merged).await
    }

    async fn rehearse(
        &self,
        request: Request<RehearseRequest>,
    ) -> Result<Response<RehearseResponse>, Status> {
        self.reads
            .answer(request, None, |request, state, client| {
                let command =
                    request.command.ok_or_else(|| invalid("the request has no command"))?;
                let refusal = rehearse(&*state.view, state.now, client, command)?;
                let refusal = refusal.as_ref().map(failure_to_proto);
                Ok(RehearseResponse { refusal, index: state.index })
            })
            .await
    }

    async fn describe_merge(
        &self,
        request: Request<DescribeMergeRequest>,
    ) -> Result<Response<MergeResponse>, Status> {
        let consistency = request.get_ref().consistency;
        self.reads
            .answer(request, consistency, |request, state, client| {
                let name = collection_from(request.collection)?;
                client.require(&name.namespace, Right::Read)?;
                Ok(read::describe_merge(&*state.view, &name)?)
            })
            .await
    }
}
