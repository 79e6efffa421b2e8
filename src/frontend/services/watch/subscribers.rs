//! Distributes the events of one feed to the watches whose prefixes they match. Nothing here waits.
//!
//! A subscription is only a fast path. In any case that is not simple, it ends at a position up to
//! which its watch has all events, and the watch continues from there with its own reads.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use prost::Message;
use ratoon_model::limits::KIB;
use ratoon_model::proto::internal::v1::FeedCursor;
use ratoon_model::proto::v1::Event;
use ratoon_model::proto::v1::event::Kind;
use tokio::sync::Notify;

use crate::pipeline::Units;

/// The memory limit for the events that wait for one watch.
const QUEUE_BYTES_MAX: usize = 64 * KIB;
/// The memory of an event in addition to its encoding: its allocations, and its place in a list
/// that may be half empty.
const EVENT_OVERHEAD_BYTES: usize = 3 * size_of::<Event>();

pub(super) type SubscriberId = u64;

pub(super) struct Subscribers {
    /// All events before this cursor were distributed.
    position: FeedCursor,
    queues: BTreeMap<SubscriberId, Queue>,
    /// The subscribers that still get events.
    by_prefix: BTreeMap<Bytes, BTreeSet<SubscriberId>>,
    next_id: SubscriberId,
}

struct Queue {
    prefix: Bytes,
    events: Vec<Event>,
    /// The reservation for `events`, in the share of the client.
    memory: Units,
    /// Where the subscription has ended.
    end: Option<FeedCursor>,
    wake: Arc<Notify>,
}

/// The events of one subscriber since its last delivery, up to a position.
pub(super) struct Delivery {
    events: Vec<Event>,
    _memory: Units,
    position: FeedCursor,
    pub has_ended: bool,
}

impl Delivery {
    /// Moves the cursor of a watch to the end of this delivery, and returns the events that it passes. The
    /// cursor must be between two commits. It may be ahead, because the watch has also read by itself.
    pub fn advance(&mut self, cursor: &mut FeedCursor) -> Vec<Event> {
        if self.position.index < cursor.index {
            return Vec::new();
        }
        self.events.retain(|event| event.index >= cursor.index);
        let FeedCursor { prefix, with_content, .. } = std::mem::take(cursor);
        *cursor = FeedCursor { prefix, with_content, ..self.position.clone() };
        // The events have the cursors of the shared feed, which has no prefix.
        for event in &mut self.events {
            let shared =
                FeedCursor::decode(event.cursor.clone()).expect("this node has encoded it");
            let own = FeedCursor { prefix: cursor.prefix.clone(), with_content, ..shared };
            event.cursor = own.encode_to_vec().into();
        }
        if let Some(last) = self.events.last_mut() {
            last.cursor = cursor.encode_to_vec().into();
        }
        std::mem::take(&mut self.events)
    }
}

impl Queue {
    /// Queues events. Returns false, and adds none of them, if there is no room for all.
    fn push(&mut self, events: &[&Event]) -> bool {
        let added: usize =
            events.iter().map(|event| event.encoded_len() + EVENT_OVERHEAD_BYTES).sum();
        let bytes = self.memory.count() + added;
        if bytes > QUEUE_BYTES_MAX {
            return false;
        }
        if !self.memory.resize(bytes) {
            return false;
        }
        self.events.extend(events.iter().copied().cloned());
        self.wake.notify_one();
        true
    }
}

impl Subscribers {
    pub fn new(position: FeedCursor) -> Subscribers {
        Subscribers { position, queues: BTreeMap::new(), by_prefix: BTreeMap::new(), next_id: 0 }
    }

    pub fn position(&self) -> &FeedCursor {
        &self.position
    }

    /// Whether no subscriber gets further events.
    pub fn is_empty(&self) -> bool {
        self.by_prefix.is_empty()
    }

    /// Adds a subscriber. `wake` is notified when there is a delivery. `memory` is empty, and grows
    /// with the queue.
    pub fn add(&mut self, prefix: Bytes, memory: Units, wake: Arc<Notify>) -> SubscriberId {
        self.next_id += 1;
        self.by_prefix.entry(prefix.clone()).or_default().insert(self.next_id);
        let queue = Queue { prefix, events: Vec::new(), memory, end: None, wake };
        self.queues.insert(self.next_id, queue);
        self.next_id
    }

    pub fn remove(&mut self, id: SubscriberId) {
        self.end(id);
        self.queues.remove(&id);
    }

    pub fn take(&mut self, id: SubscriberId) -> Delivery {
        let queue = self.queues.get_mut(&id).expect("a subscriber stays until it is removed");
        Delivery {
            events: std::mem::take(&mut queue.events),
            _memory: queue.memory.split_off(),
            has_ended: queue.end.is_some(),
            position: queue.end.clone().unwrap_or_else(|| self.position.clone()),
        }
    }

    /// Distributes the events from the position up to `next`, which is between two commits. Returns the
    /// number of subscribers that it wakes.
    pub fn publish(&mut self, events: &[Event], next: FeedCursor) -> usize {
        // The other events concern every prefix, and may be followed by content.
        if events
            .iter()
            .any(|event| !matches!(event.kind(), Kind::Put | Kind::Delete | Kind::Expire))
        {
            return self.end_all();
        }
        let matched = self.match_prefixes(events);
        let woken = matched.len();
        for (id, events) in matched {
            let queue = self.queues.get_mut(&id).expect("every prefix has its queues");
            if !queue.push(&events) {
                self.end(id);
            }
        }
        self.position = next;
        woken
    }

    /// Ends all subscriptions at the current position. Returns their number.
    pub fn end_all(&mut self) -> usize {
        let ids: Vec<SubscriberId> = self.by_prefix.values().flatten().copied().collect();
        ids.iter().for_each(|id| self.end(*id));
        ids.len()
    }

    fn end(&mut self, id: SubscriberId) {
        let Some(queue) = self.queues.get_mut(&id) else { return };
        queue.end.get_or_insert_with(|| self.position.clone());
        queue.wake.notify_one();
        if let Some(ids) = self.by_prefix.get_mut(&queue.prefix) {
            ids.remove(&id);
            if ids.is_empty() {
                self.by_prefix.remove(&queue.prefix);
            }
        }
    }

    /// Groups the events by the subscribers whose prefixes they match. Each key is looked up once
    /// for each distinct prefix length.
    fn match_prefixes<'a>(&self, events: &'a [Event]) -> BTreeMap<SubscriberId, Vec<&'a Event>> {
        let mut matched: BTreeMap<_, Vec<_>> = BTreeMap::new();
        if events.is_empty() {
            return matched;
        }
        let lengths: BTreeSet<usize> = self.by_prefix.keys().map(Bytes::len).collect();
        for event in events {
            let key = event.record.as_ref().map_or(&[][..], |record| &record.key);
            let prefixes = lengths.iter().map_while(|length| key.get(..*length));
            for id in prefixes.filter_map(|prefix| self.by_prefix.get(prefix)).flatten() {
                matched.entry(*id).or_default().push(event);
            }
        }
        matched
    }
}

#[cfg(test)]
mod tests {
    use ratoon_model::proto::v1::Record;

    use super::*;
    use crate::pipeline::{Budget, Resource};

    fn subscribe(subscribers: &mut Subscribers, prefix: &'static str) -> SubscriberId {
        subscribers.add(
            prefix.into(),
            Budget::for_tests().none_of(Resource::RequestBytes),
            Arc::default(),
        )
    }

    /// The cursor before the commit at `index`.
    fn before(index: u64) -> FeedCursor {
        FeedCursor { index, ..FeedCursor::default() }
    }

    fn put(index: u64, key: &'static str, value_bytes: usize) -> Event {
        let record =
            Record { key: key.into(), value: vec![0; value_bytes].into(), ..Record::default() };
        Event { kind: Kind::Put.into(), index, record: Some(record), ..Event::default() }
    }

    /// The indexes that a watch at `from` gets, where it is then, and whether its subscription has ended.
    fn taken(subscribers: &mut Subscribers, id: SubscriberId, from: u64) -> (Vec<u64>, u64, bool) {
        let mut delivery = subscribers.take(id);
        let mut cursor = before(from);
        let has_ended = delivery.has_ended;
        let indexes = delivery.advance(&mut cursor).iter().map(|event| event.index).collect();
        (indexes, cursor.index, has_ended)
    }

    #[test]
    fn an_event_wakes_only_its_prefixes_but_moves_every_cursor() {
        let mut subscribers = Subscribers::new(before(1));
        let [short, long, other] =
            ["a", "ab", "b"].map(|prefix| subscribe(&mut subscribers, prefix));
        assert_eq!(subscribers.publish(&[put(1, "a", 0), put(2, "abc", 0)], before(3)), 2);
        assert_eq!(taken(&mut subscribers, short, 1), (vec![1, 2], 3, false));
        assert_eq!(taken(&mut subscribers, long, 1), (vec![2], 3, false));
        assert_eq!(taken(&mut subscribers, other, 1), (vec![], 3, false));
    }

    #[test]
    fn a_watch_that_has_read_ahead_gets_no_event_twice_and_never_moves_back() {
        let mut subscribers = Subscribers::new(before(1));
        let id = subscribe(&mut subscribers, "a");
        subscribers.publish(&[put(1, "a", 0)], before(2));
        assert_eq!(taken(&mut subscribers, id, 3), (vec![], 3, false));
        subscribers.publish(&[put(2, "a", 0), put(3, "a", 0)], before(4));
        assert_eq!(taken(&mut subscribers, id, 3), (vec![3], 4, false));
    }

    #[test]
    fn a_full_queue_ends_its_subscription_before_the_first_event_that_it_lacks() {
        let mut subscribers = Subscribers::new(before(1));
        let [slow, other] = ["a", "b"].map(|prefix| subscribe(&mut subscribers, prefix));
        for index in 1..4 {
            subscribers.publish(&[put(index, "a", QUEUE_BYTES_MAX / 2)], before(index + 1));
        }
        assert_eq!(taken(&mut subscribers, slow, 1), (vec![1], 2, true));
        assert_eq!(taken(&mut subscribers, other, 1), (vec![], 4, false));
    }

    #[test]
    fn a_queue_counts_against_its_client_and_ends_if_that_has_no_memory() {
        let budget = Budget::for_tests();
        let mut subscribers = Subscribers::new(before(1));
        let id =
            subscribers.add("a".into(), budget.none_of(Resource::RequestBytes), Arc::default());
        subscribers.publish(&[put(1, "a", KIB)], before(2));
        while budget.keep(KIB).is_ok() {}
        subscribers.publish(&[put(2, "a", KIB)], before(3));
        assert_eq!(taken(&mut subscribers, id, 1), (vec![1], 2, true));
        assert!(budget.keep(KIB).is_ok(), "the delivery has returned its memory");
    }

    #[test]
    fn an_event_of_a_collection_ends_all_subscriptions_before_its_page() {
        let mut subscribers = Subscribers::new(before(1));
        let id = subscribe(&mut subscribers, "a");
        let truncate = Event { kind: Kind::Truncate.into(), index: 2, ..Event::default() };
        subscribers.publish(&[put(1, "a", 0), truncate], before(3));
        assert_eq!(taken(&mut subscribers, id, 1), (vec![], 1, true));
        assert!(subscribers.is_empty());
    }
}
