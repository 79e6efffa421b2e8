//! Change feeds, slots, diffs and merges.

use std::time::Duration;

use futures::StreamExt;
use futures::stream::{self, BoxStream};
use ratoon_core::limits::{KIB, LINK_HEARTBEAT_MS};
use ratoon_core::proto::internal::v1::{self as internal, FeedCursor};
use ratoon_core::proto::v1::*;
use ratoon_core::proto::{collection_from, consistency_from, cursor_from, moment_from};
use ratoon_core::state::admit;
use ratoon_core::state::read::{self, DiffOptions, ScanBudget};
use ratoon_core::types::{
    self, Code, Command, Consistency, Failure, Index, RegisteredClient, Reply, Right, Scope,
};
use tonic::{Request, Response, Status};

use super::reads::{Poll, Reads};
use super::{client_of, commands, execute, propose, refuse};
use crate::api::grpc::changes_server::Changes;
use crate::api::middleware::Caller;
use crate::node::{Handle, StateView};

/// One response of a watch.
const WATCH_SIZE: ScanBudget = ScanBudget { rows: 2_000, bytes: 512 * KIB as u64 };
const HEARTBEAT: Duration = Duration::from_millis(2 * LINK_HEARTBEAT_MS);

pub(super) struct ChangesService {
    pub(super) handle: Handle,
    pub(super) reads: Reads,
}

/// A watch reads its next response only when the client has taken the last one, so a slow client needs
/// no queue.
struct Watcher {
    reads: Reads,
    client: Caller,
    consistency: Consistency,
    scope: Scope,
    is_latest: bool,
    cursor: FeedCursor,
    is_caught_up: bool,
}

impl Watcher {
    async fn next(&mut self) -> Result<WatchResponse, Failure> {
        let mut poll = Poll::new(HEARTBEAT);
        loop {
            let min_index = self.cursor.min_index;
            let is_due = self.is_caught_up && !poll.wait(&self.reads, min_index).await;
            // A node that is cut off must not send heartbeats.
            let consistency =
                if is_due { self.consistency } else { Consistency::Stale { min_index } };
            let (scope, mut cursor, is_latest) =
                (self.scope.clone(), self.cursor.clone(), self.is_latest);
            let reading = move |state: &StateView, _: &RegisteredClient| {
                Ok((read::watch(&*state.view, &scope, &mut cursor, is_latest, WATCH_SIZE)?, cursor))
            };
            let ((response, cursor), _) =
                self.reads.read(self.client.clone(), consistency, reading).await?;
            self.cursor = cursor;
            let was_caught_up = std::mem::replace(&mut self.is_caught_up, response.caught_up);
            if is_due || !was_caught_up || !response.events.is_empty() {
                return Ok(response);
            }
            self.client.budget.release_read();
        }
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
    type WatchStream = BoxStream<'static, Result<WatchResponse, Status>>;

    commands! {
        drop_slot: DropSlotRequest => DropSlotResponse;
    }

    async fn watch(
        &self,
        request: Request<WatchRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let (client, request) = (client_of(&request)?, request.into_inner());
        let scope: Scope = request.scope.parse().map_err(refuse)?;
        client.require(&scope.namespace, Right::Read).map_err(refuse)?;
        let (consistency, watched) =
            (consistency_from(request.consistency).map_err(refuse)?, scope.clone());
        let starting = move |state: &StateView, _: &RegisteredClient| {
            let cursor = match request.cursor.is_empty() {
                true => {
                    let from = state.resolve(moment_from(request.from)?);
                    let is_initial = request.with_content && !request.has_content;
                    let cursor = read::start_watch(&*state.view, &watched, &from, is_initial)?;
                    FeedCursor { with_content: request.with_content, ..cursor }
                }
                // From a slice, so that the watch does not keep the whole request in memory.
                false => prost::Message::decode(&request.cursor[..])
                    .map_err(|_| Failure::new(Code::CursorInvalid, "the cursor is malformed"))?,
            };
            if consistency == Consistency::Linearizable && cursor.min_index > state.index {
                let message = format!(
                    "the watch begins at index {}, but the log ends at {}",
                    cursor.min_index, state.index
                );
                return Err(Failure::new(Code::CursorInvalid, message)
                    .hint("that position is from another cluster"));
            }
            Ok(cursor)
        };
        let (cursor, _) =
            self.reads.read(client.clone(), consistency, starting).await.map_err(refuse)?;
        let (reads, is_latest) = (self.reads.clone(), request.latest);
        let mut watcher =
            Watcher { reads, client, consistency, scope, is_latest, cursor, is_caught_up: false };
        // A client tries another node if the first response fails.
        let first = watcher.next().await.map_err(refuse)?;
        let rest = stream::try_unfold(watcher, async |mut watcher| {
            Ok(Some((watcher.next().await.map_err(refuse)?, watcher)))
        });
        Ok(Response::new(self.reads.until_shutdown(stream::iter([Ok(first)]).chain(rest))))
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
                let slots =
                    read::list_slots(&*state.view, |namespace| client.has(namespace, Right::Read))?;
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
                    cursor: cursor_from(request.cursor)?,
                    keys_only: request.keys_only,
                };
                Ok(read::diff(&*state.view, &options)?)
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
