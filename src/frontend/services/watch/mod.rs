//! One watch: a cursor in the change feed, and the state machine that produces its next response.
//!
//! A watch reads its next response only when the client has read the last one (backpressure), so a
//! slow client needs no queue. But a watch with a prefix would read all changes to find the few
//! that match. So while it is up to date, it takes its changes from a feed that it shares with the
//! other prefix watches of its scope (a collection or a namespace). Otherwise it reads by itself.

mod shared;
mod subscribers;

use std::time::Duration;

use bytes::Bytes;
use prost::Message;
use ratoon_core::features::watches;
use ratoon_core::store::read::ScanBudget;
use ratoon_model::limits::{KEY_BYTES_MAX, KIB, REPLICATION_HEARTBEAT};
use ratoon_model::proto::internal::v1::FeedCursor;
use ratoon_model::proto::v1::{WatchRequest, WatchResponse};
use ratoon_model::proto::{consistency_from, revision_from};
use ratoon_model::types::{Code, Consistency, Failure, Permission, RegisteredClient, Scope};
use tokio::time::Instant;

pub(super) use self::shared::SharedFeeds;
use self::shared::Subscription;
use self::subscribers::Delivery;
use super::reads::{Poll, Reads};
use crate::pipeline::Caller;
use ratoon_node::StateView;

/// The size limit for one response of a watch.
const PAGE_SIZE: ScanBudget = ScanBudget { rows: 2_000, bytes: 512 * KIB as u64 };
const HEARTBEAT: Duration = REPLICATION_HEARTBEAT.saturating_mul(2);

pub(super) struct Watcher {
    reads: Reads,
    feeds: SharedFeeds,
    client: Caller,
    consistency: Consistency,
    scope: Scope,
    is_latest: bool,
    cursor: FeedCursor,
    progress: Progress,
}

enum Progress {
    /// No page has been read yet.
    Opening,
    /// The next page is read immediately.
    Behind,
    /// The next page is read after a new entry.
    CaughtUp,
    /// The shared feed collects later changes. The watch must still read the changes up to the
    /// feed's position by itself.
    Joining(Subscription),
    Subscribed(Subscription),
}

impl Watcher {
    pub async fn start(
        reads: Reads,
        feeds: SharedFeeds,
        client: Caller,
        request: WatchRequest,
    ) -> Result<Watcher, Failure> {
        let scope: Scope = request.scope.parse()?;
        client.require(&scope.namespace, Permission::Read)?;
        validate(&request)?;
        let consistency = consistency_from(request.consistency)?;
        let is_latest = request.latest;
        let watched = scope.clone();
        let starting = move |state: &StateView, _: &RegisteredClient| {
            let cursor = first_cursor(state, &watched, &request)?;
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
        let (cursor, _) = reads.read(client.clone(), consistency, starting).await?;
        let progress = Progress::Opening;
        Ok(Watcher { reads, feeds, client, consistency, scope, is_latest, cursor, progress })
    }

    /// The next events, or a heartbeat.
    pub async fn next(&mut self) -> Result<WatchResponse, Failure> {
        let heartbeat_due = Instant::now() + HEARTBEAT;
        let mut poll = Poll::new(HEARTBEAT);
        loop {
            let (is_due, must_answer) = match &self.progress {
                Progress::Opening | Progress::Behind => (false, true),
                Progress::Joining(_) => (false, false),
                Progress::CaughtUp => {
                    let is_due = !poll.wait(&self.reads, self.cursor.min_index).await;
                    (is_due, is_due)
                }
                Progress::Subscribed(subscription) => {
                    let delivery = subscription.next(heartbeat_due).await;
                    match self.accept(delivery, heartbeat_due).await? {
                        Some(response) => return Ok(response),
                        None => continue,
                    }
                }
            };
            let response = self.read_page(is_due).await?;
            if must_answer || !response.events.is_empty() {
                return Ok(response);
            }
            self.client.budget.release_read();
        }
    }

    /// Returns the consistency for the next read. A heartbeat says that the watch is up to date, so
    /// a partitioned node must not send one. Events need no such proof.
    fn consistency_of(&self, is_heartbeat: bool) -> Consistency {
        if is_heartbeat {
            self.consistency
        } else {
            Consistency::Stale { min_index: self.cursor.min_index }
        }
    }

    async fn read_page(&mut self, is_heartbeat: bool) -> Result<WatchResponse, Failure> {
        let scope = self.scope.clone();
        let mut cursor = self.cursor.clone();
        let is_latest = self.is_latest;
        let watch = match self.progress {
            Progress::Opening => watches::open_watch,
            _ => watches::watch,
        };
        let reading = move |state: &StateView, _: &RegisteredClient| {
            Ok((watch(&*state.view, &scope, &mut cursor, is_latest, PAGE_SIZE)?, cursor))
        };
        let consistency = self.consistency_of(is_heartbeat);
        let ((response, cursor), _) =
            self.reads.read(self.client.clone(), consistency, reading).await?;
        self.cursor = cursor;
        let may_share = !self.is_latest && !self.cursor.prefix.is_empty();
        self.progress = match std::mem::replace(&mut self.progress, Progress::Behind) {
            _ if !response.caught_up => Progress::Behind,
            Progress::Joining(subscription) => Progress::Subscribed(subscription),
            _ if may_share => Progress::Joining(self.feeds.subscribe(
                &self.scope,
                &self.cursor,
                &self.client.budget,
            )),
            _ => Progress::CaughtUp,
        };
        Ok(response)
    }

    /// Moves the cursor over a delivery of the shared feed. None: there is nothing to send yet.
    async fn accept(
        &mut self,
        mut delivery: Delivery,
        heartbeat_due: Instant,
    ) -> Result<Option<WatchResponse>, Failure> {
        let has_ended = delivery.has_ended;
        let events = delivery.advance(&mut self.cursor);
        if has_ended {
            self.progress = Progress::Behind;
        }
        if events.is_empty() && (has_ended || Instant::now() < heartbeat_due) {
            return Ok(None);
        }
        self.reads.confirm(&self.client, self.consistency_of(events.is_empty())).await?;
        let cursor = self.cursor.encode_to_vec().into();
        Ok(Some(WatchResponse {
            events,
            cursor,
            index: self.cursor.index - 1,
            caught_up: !has_ended,
            start_cursor: Bytes::new(),
        }))
    }
}

fn validate(request: &WatchRequest) -> Result<(), Failure> {
    if request.prefix.len() > KEY_BYTES_MAX {
        let message = format!("the prefix is longer than a key, which has {KEY_BYTES_MAX} bytes");
        return Err(Failure::new(Code::KeyTooLarge, message));
    }
    if request.latest && request.with_previous {
        let message = "a watch of the latest values skips versions, so it has no previous values";
        return Err(Failure::new(Code::InvalidArgument, message).hint("choose one of the two"));
    }
    Ok(())
}

fn first_cursor(
    state: &StateView,
    scope: &Scope,
    request: &WatchRequest,
) -> Result<FeedCursor, Failure> {
    // Slices are copied, so that the watch does not keep the whole request in memory.
    let prefix = request.prefix.to_vec().into();
    let with_previous = request.with_previous;
    if request.cursor.is_empty() {
        let from = state.resolve(revision_from(request.from.clone())?);
        let is_initial = request.with_content && !request.has_content;
        let cursor = watches::start_watch(&*state.view, scope, &from, is_initial)?;
        return Ok(FeedCursor {
            with_content: request.with_content,
            prefix,
            with_previous,
            ..cursor
        });
    }
    let invalid = |problem: &str| {
        Failure::new(Code::CursorInvalid, format!("the cursor {problem}"))
            .hint("repeat the request that has returned the cursor, or begin without one")
    };
    let cursor = FeedCursor::decode(&request.cursor[..]).map_err(|_| invalid("is malformed"))?;
    if cursor.prefix != prefix {
        return Err(invalid("belongs to another prefix"));
    }
    Ok(FeedCursor { with_previous, ..cursor })
}
