//! Reads the feed of a scope once for all its watches with a prefix. A task runs while there are any.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use ratoon_core::features::watches;
use ratoon_core::store::read::ScanBudget;
use ratoon_model::limits::MIB;
use ratoon_model::proto::internal::v1::FeedCursor;
use ratoon_model::types::{CollectionId, Consistency, Failure, Scope};
use ratoon_node::Handle;
use tokio::sync::{Notify, Semaphore};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::HEARTBEAT;
use super::subscribers::{Delivery, SubscriberId, Subscribers};
use crate::pipeline::{Budget, Resource, blocking};

/// The limit for one round, that is, one read of the shared feed. If there are more changes, the
/// watches read them by themselves.
const ROUND_SIZE: ScanBudget = ScanBudget { rows: 20_000, bytes: 4 * MIB as u64 };
const CONCURRENT_ROUNDS_MAX: usize = 2;
/// The shortest pause after a round. The pause grows with the round's work, so that watches take a
/// bounded share of the CPU: a busy feed then sends several events in each response.
const PAUSE_MIN: Duration = Duration::from_millis(2);
const PAUSE_MAX: Duration = Duration::from_millis(400);
const PAUSE_PER_WOKEN_WATCH: Duration = Duration::from_micros(500);
const PAUSE_PER_EVENT: Duration = Duration::from_micros(50);

/// The key of a shared feed: watches with the same key can share it.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct FeedId {
    scope: Scope,
    /// Distinguishes collections that have had the same name at different times.
    collection_id: CollectionId,
    with_previous: bool,
}

#[derive(Clone)]
pub(in crate::services) struct SharedFeeds {
    handle: Handle,
    running: Arc<Mutex<BTreeMap<FeedId, Arc<Mutex<Subscribers>>>>>,
    /// Limits the concurrent rounds. A round belongs to no client, so no budget limits its memory.
    rounds: Arc<Semaphore>,
}

/// A watch's subscription to a shared feed. It ends when it is dropped.
pub(super) struct Subscription {
    subscribers: Arc<Mutex<Subscribers>>,
    id: SubscriberId,
    wake: Arc<Notify>,
}

impl SharedFeeds {
    pub fn new(handle: Handle) -> SharedFeeds {
        SharedFeeds {
            handle,
            running: Arc::default(),
            rounds: Semaphore::new(CONCURRENT_ROUNDS_MAX).into(),
        }
    }

    /// Subscribes a watch to the shared feed of its scope. The subscription gets the events after
    /// some index that this node has already applied. `cursor` must be between two commits.
    pub(super) fn subscribe(
        &self,
        scope: &Scope,
        cursor: &FeedCursor,
        budget: &Budget,
    ) -> Subscription {
        let collection_id = CollectionId(cursor.scope_id);
        let with_previous = cursor.with_previous;
        let feed = FeedId { scope: scope.clone(), collection_id, with_previous };
        let mut running = self.running.lock();
        let subscribers = running.entry(feed.clone()).or_insert_with(|| {
            let start = FeedCursor { prefix: Bytes::new(), with_content: false, ..cursor.clone() };
            let subscribers = Arc::new(Mutex::new(Subscribers::new(start)));
            tokio::spawn(self.clone().run(feed, subscribers.clone()));
            subscribers
        });
        let wake = Arc::new(Notify::new());
        // A watch may wait for `AnswerBytes` while its queue fills, so the queue must not hold
        // `AnswerBytes`.
        let memory = budget.none_of(Resource::RequestBytes);
        let id = subscribers.lock().add(cursor.prefix.clone(), memory, wake.clone());
        Subscription { subscribers: subscribers.clone(), id, wake }
    }

    async fn run(self, feed: FeedId, subscribers: Arc<Mutex<Subscribers>>) {
        loop {
            // Each watch meets the same failure when it reads by itself, and reports it to its client.
            let pause = self.round(&feed.scope, &subscribers).await.unwrap_or_else(|_| {
                subscribers.lock().end_all();
                Duration::ZERO
            });
            {
                let mut running = self.running.lock();
                if subscribers.lock().is_empty() {
                    running.remove(&feed);
                    return;
                }
            }
            sleep(pause).await;
        }
    }

    /// Waits for an entry, and publishes all changes up to the newest one. Returns the pause that is due.
    async fn round(
        &self,
        scope: &Scope,
        subscribers: &Mutex<Subscribers>,
    ) -> Result<Duration, Failure> {
        let scope = scope.clone();
        let mut cursor = subscribers.lock().position().clone();
        let next_entry = Consistency::Stale { min_index: cursor.min_index + 1 };
        let Ok(waited) = timeout(HEARTBEAT, self.handle.wait_for(next_entry)).await else {
            return Ok(Duration::ZERO);
        };
        waited?;
        let _turn = self.rounds.acquire().await;
        let state = self.handle.current_view(next_entry)?;
        let reading = blocking(move || {
            Ok((watches::watch(&*state.view, &scope, &mut cursor, false, ROUND_SIZE)?, cursor))
        });
        let (page, next) = reading.await?;
        let woken = if page.caught_up {
            subscribers.lock().publish(&page.events, next)
        } else {
            subscribers.lock().end_all()
        };
        let work =
            PAUSE_PER_WOKEN_WATCH * woken as u32 + PAUSE_PER_EVENT * page.events.len() as u32;
        Ok(PAUSE_MAX.min(PAUSE_MIN + work))
    }
}

impl Subscription {
    /// Waits for events, or for the end of the subscription, but not beyond `due`.
    pub async fn next(&self, due: Instant) -> Delivery {
        let _in_time = timeout_at(due, self.wake.notified()).await;
        self.subscribers.lock().take(self.id)
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        self.subscribers.lock().remove(self.id);
    }
}
