//! Keeps the writes of one client to one key in the order in which they were issued.
//!
//! A write joins the queue of each of its keys at its first poll, and is sent when it is at the front of all.
//! It joins them in one step, so two batches never wait for each other. Writes that commute share a *stage*:
//!
//! ```text
//! key "n":  [put]  [increment, increment, increment]  [check, check]  [delete]
//!           sent   waiting ...
//! ```
//!
//! A write leaves its queues when nothing will send it again. An attempt may still be in the network then;
//! `session.rs` fences it off.

use std::collections::{HashMap, VecDeque};
use std::hash::{BuildHasher, RandomState};
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use ratoon_api::types::{Action, Condition, Write};
use tokio_util::sync::{CancellationToken, DropGuard};

#[derive(Default)]
pub(super) struct WriteOrder {
    /// The queues, by the hash of collection and key. A collision only makes a write wait.
    queues: Mutex<HashMap<u64, Queue>>,
    hasher: RandomState,
    /// Signals the end of each *orphan*: a put that its group still sends, although its caller is gone.
    orphans: Mutex<Vec<CancellationToken>>,
}

/// A caller's place in line for sending a write.
pub(super) struct Ticket {
    places: Arc<Places>,
    /// One signal for each queue in which the write was not at the front, and for each earlier orphan.
    awaited: Vec<CancellationToken>,
}

/// Keeps a write in its queues.
pub(super) struct Places {
    order: Arc<WriteOrder>,
    /// The hash of each key, and the number of the stage in its queue.
    stages: Vec<(u64, usize)>,
    orphan: OnceLock<DropGuard>,
}

#[derive(Default)]
struct Queue {
    stages: VecDeque<Stage>,
    /// The number of the first stage.
    front: usize,
}

struct Stage {
    access: Access,
    writes: usize,
    /// Signals that the stage has reached the front of its queue; `None` if it is there already.
    start: Option<CancellationToken>,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Access {
    Exclusive,
    Increment,
    Check,
}

impl WriteOrder {
    pub(super) fn enqueue(self: &Arc<Self>, writes: &[Write]) -> Ticket {
        let hash = |write: &Write| self.hasher.hash_one((&write.collection, &write.key));
        let mut keys: Vec<_> =
            writes.iter().map(|write| (hash(write), Access::of(write))).collect();
        // A batch that has a key twice must be refused, not wait for itself.
        keys.sort_unstable();
        keys.dedup_by_key(|(key, _)| *key);

        let mut stages = Vec::with_capacity(keys.len());
        let mut awaited = Vec::new();
        let mut queues = self.queues.lock();
        for (key, access) in keys {
            let (number, stage) = queues.entry(key).or_default().join(access);
            stages.push((key, number));
            awaited.extend(stage.start.clone());
        }
        // A cancelled put must not follow the next write of its caller, whatever key that has.

        let mut orphans = self.orphans.lock();
        orphans.retain(|orphan| !orphan.is_cancelled());
        awaited.extend(orphans.iter().cloned());
        let places = Places { order: self.clone(), stages, orphan: OnceLock::new() };
        Ticket { places: Arc::new(places), awaited }
    }

    /// Waits until all current orphans have ended. A write that names no keys, such as a
    /// truncation, waits here instead of in a queue.
    pub(super) async fn orphans_ended(&self) {
        let orphans = self.orphans.lock().clone();
        for orphan in orphans {
            orphan.cancelled().await;
        }
    }
}

impl Ticket {
    pub(super) fn is_at_front(&self) -> bool {
        self.awaited.iter().all(CancellationToken::is_cancelled)
    }

    pub(super) async fn reach_front(&self) {
        for start in &self.awaited {
            start.cancelled().await;
        }
    }

    /// Shares the write's places in the queues with another task that sends the write, and may
    /// outlive its caller.
    pub(super) fn share(&self) -> Arc<Places> {
        self.places.clone()
    }

    fn is_shared(&self) -> bool {
        Arc::strong_count(&self.places) > 1
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        if !self.is_shared() {
            return;
        }
        let ended = CancellationToken::new();
        self.places.orphan.get_or_init(|| ended.clone().drop_guard());
        let mut orphans = self.places.order.orphans.lock();
        orphans.retain(|orphan| !orphan.is_cancelled());
        orphans.push(ended);
    }
}

impl Drop for Places {
    fn drop(&mut self) {
        let mut queues = self.order.queues.lock();
        for (key, number) in &self.stages {
            let queue = queues.get_mut(key).expect("a queue lasts as long as its writes");
            queue.leave(*number);
            if queue.stages.is_empty() {
                queues.remove(key);
            }
        }
    }
}

impl Queue {
    /// Returns the stage of a new write, with its number.
    fn join(&mut self, access: Access) -> (usize, &Stage) {
        match self.stages.back_mut() {
            Some(last) if last.access == access && access != Access::Exclusive => last.writes += 1,
            last => {
                let start = last.map(|_| CancellationToken::new());
                self.stages.push_back(Stage { access, writes: 1, start });
            }
        }
        let position = self.stages.len() - 1;
        (self.front + position, &self.stages[position])
    }

    fn leave(&mut self, number: usize) {
        self.stages[number - self.front].writes -= 1;
        while self.stages.front().is_some_and(|stage| stage.writes == 0) {
            self.stages.pop_front();
            self.front += 1;
        }
        let Some(first) = self.stages.front_mut() else { return };
        if let Some(start) = first.start.take() {
            start.cancel();
        }
    }
}

impl Access {
    fn of(write: &Write) -> Access {
        match (&write.action, write.condition) {
            (Action::Check, _) => Access::Check,
            (Action::Increment { .. }, Condition::Always) => Access::Increment,
            _ => Access::Exclusive,
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;
    use crate::tests::users;

    fn put(key: &'static str) -> Write {
        Write::put(&users(), key, "")
    }

    #[test]
    fn a_write_waits_for_all_earlier_ones_of_its_keys_even_if_one_between_is_cancelled() {
        let order = Arc::<WriteOrder>::default();
        let first = order.enqueue(&[put("a")]);
        let cancelled = order.enqueue(&[put("a")]);
        let last = order.enqueue(&[put("b"), put("a")]);
        assert!(order.enqueue(&[put("c"), put("c")]).is_at_front());
        drop(cancelled);
        assert!(!last.is_at_front());
        drop(first);
        assert!(last.is_at_front());
        drop(last);
        assert!(order.queues.lock().is_empty());
    }

    #[test]
    fn increments_and_guards_are_sent_together_but_never_pass_a_put() {
        for action in [Action::Increment { by: 1, expiry: Default::default() }, Action::Check] {
            let order = Arc::<WriteOrder>::default();
            let commuting = [Write::new(&users(), "a", action)];
            let tickets = [&commuting, &commuting, &[put("a")], &commuting]
                .map(|writes| order.enqueue(writes));
            assert_eq!(tickets.each_ref().map(Ticket::is_at_front), [true, true, false, false]);
        }
    }

    #[test]
    fn a_cancelled_put_holds_back_later_writes_while_its_group_sends_it() {
        let order = Arc::<WriteOrder>::default();
        let in_group = order.enqueue(&[put("a")]).share();
        assert!(!order.enqueue(&[put("b")]).is_at_front());
        let later = order.enqueue(&[put("a")]);
        assert!(!later.is_at_front() && order.orphans_ended().now_or_never().is_none());
        drop(in_group);
        assert!(later.is_at_front() && order.orphans_ended().now_or_never().is_some());
    }
}
