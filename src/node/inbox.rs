//! The single input queue of the Raft thread, and the clock that timestamps its inputs.
//!
//! External inputs (clients, peers) wait for space, which bounds the queue. Completions of work
//! that the core requested never wait, so that threads cannot deadlock.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use parking_lot::Mutex;
use ratoon_core::replica::timing::INPUTS_PER_CYCLE_MAX;
use ratoon_model::limits::RAFT_QUEUE_MAX;
use ratoon_model::types::{Instant, Now, UnixTime};
use ratoon_raft::Input;
use rustix::time::{ClockId, clock_gettime};
use tokio::sync::{Notify, Semaphore};

/// An input of the Raft thread.
pub(super) enum Item {
    /// An input from a client or a peer. It takes space in the queue until the Raft thread has
    /// taken it.
    External(Input),
    Completion(Input),
    Stop,
}

/// Sender of the Raft thread's queue. Cheap to clone.
#[derive(Clone)]
pub(super) struct Inbox(Arc<Queue>);

/// The Raft thread's end of the queue. Dropping it closes the queue.
pub(super) struct InboxReceiver(Arc<Queue>);

struct Queue {
    items: Mutex<VecDeque<Item>>,
    space: Semaphore,
    wake_up: Notify,
}

impl Inbox {
    pub fn new() -> (Inbox, InboxReceiver) {
        let space = Semaphore::new(RAFT_QUEUE_MAX);
        let queue = Arc::new(Queue { items: Mutex::default(), space, wake_up: Notify::new() });
        (Inbox(queue.clone()), InboxReceiver(queue))
    }

    /// Queues an external input, waiting for space. Returns false if the node has stopped.
    pub async fn put(&self, input: Input) -> bool {
        let is_queued = self.enqueue(input).await;
        self.0.wake_up.notify_one();
        is_queued
    }

    /// Like `put`, but the other tasks that are ready run first, so that their inputs share one wake-up of
    /// the Raft thread. If the caller is cancelled meanwhile, its input may wait for the next tick.
    pub async fn put_with_others(&self, input: Input) -> bool {
        let is_queued = self.enqueue(input).await;
        tokio::task::yield_now().await;
        if !self.0.items.lock().is_empty() {
            self.0.wake_up.notify_one();
        }
        is_queued
    }

    /// Queues the completion of work that the core requested. Never waits.
    pub fn report(&self, input: Input) {
        self.push(Item::Completion(input));
        self.0.wake_up.notify_one();
    }

    pub fn stop(&self) {
        self.push(Item::Stop);
        self.0.wake_up.notify_one();
    }

    async fn enqueue(&self, input: Input) -> bool {
        let Ok(space) = self.0.space.acquire().await else { return false };
        space.forget();
        self.push(Item::External(input))
    }

    /// Queues an item. Returns false if the Raft thread has stopped; nothing else would use the
    /// item.
    fn push(&self, item: Item) -> bool {
        let is_open = !self.0.space.is_closed();
        if is_open {
            self.0.items.lock().push_back(item);
        }
        is_open
    }
}

impl InboxReceiver {
    /// Waits for an item. Even if there is one, the other tasks of the thread get their turn.
    pub async fn ready(&self) {
        if !self.is_empty() {
            return tokio::task::yield_now().await;
        }
        while self.is_empty() {
            self.0.wake_up.notified().await;
        }
    }

    /// Moves the oldest items to `cycle`, as many as one cycle of the core takes.
    pub fn take(&self, cycle: &mut Vec<Item>) {
        let mut items = self.0.items.lock();
        let count = items.len().min(INPUTS_PER_CYCLE_MAX);
        let freed = items.range(..count).filter(|item| matches!(item, Item::External(_))).count();
        cycle.extend(items.drain(..count));
        drop(items);
        self.0.space.add_permits(freed);
    }

    fn is_empty(&self) -> bool {
        self.0.items.lock().is_empty()
    }
}

impl Drop for InboxReceiver {
    fn drop(&mut self) {
        self.0.space.close();
    }
}

/// A clock that keeps running while the machine is suspended. `std::time::Instant` would not.
#[derive(Clone, Copy)]
pub(super) struct Clock {
    start: Instant,
}

impl Clock {
    pub fn new() -> Self {
        Clock { start: since_boot() }
    }

    pub fn now(&self) -> Now {
        Now { instant: Instant::ZERO + self.uptime(), unix: unix_time() }
    }

    pub fn uptime(&self) -> Duration {
        since_boot() - self.start
    }
}

fn since_boot() -> Instant {
    let time = clock_gettime(ClockId::Boottime);
    // The kernel never returns a negative time.
    Instant::ZERO + Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
}

/// Wall clock time of this machine.
pub(super) fn unix_time() -> UnixTime {
    UnixTime::ZERO + SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures::poll;

    use super::*;

    async fn full() -> (Inbox, InboxReceiver) {
        let (inbox, receiver) = Inbox::new();
        for _ in 0..RAFT_QUEUE_MAX {
            assert!(inbox.put(Input::Tick).await);
        }
        (inbox, receiver)
    }

    #[tokio::test]
    async fn a_full_queue_takes_completions_and_gets_back_only_the_space_of_external_inputs() {
        let (inbox, receiver) = full().await;
        inbox.report(Input::Tick);
        assert_eq!(inbox.0.space.available_permits(), 0);
        let mut taken = Vec::new();
        while !receiver.is_empty() {
            receiver.take(&mut taken);
        }
        assert_eq!(taken.len(), RAFT_QUEUE_MAX + 1);
        assert_eq!(inbox.0.space.available_permits(), RAFT_QUEUE_MAX);
    }

    #[tokio::test]
    async fn an_input_that_waits_for_space_is_refused_when_the_raft_thread_ends() {
        let (inbox, receiver) = full().await;
        let mut waiting = pin!(inbox.put(Input::Tick));
        assert!(poll!(&mut waiting).is_pending());
        drop(receiver);
        assert!(!waiting.await);
    }

    #[tokio::test]
    async fn a_shared_wake_up_comes_after_the_turn_of_the_other_tasks() {
        let (inbox, receiver) = Inbox::new();
        let mut ready = pin!(receiver.ready());
        let mut put = pin!(inbox.put_with_others(Input::Tick));
        assert!(poll!(&mut ready).is_pending() && poll!(&mut put).is_pending());
        assert!(poll!(&mut ready).is_pending());
        assert!(put.await && poll!(ready).is_ready());
    }
}
