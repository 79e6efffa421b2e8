//! Limits the connections or handshakes of peers that are not authenticated.
//!
//! A new connection is never refused, because the first clients could then exclude all others. It evicts the
//! oldest connection of the source that has the most. Sources that are known to host a node or client
//! have their own slots, so that no number of other addresses can evict them.

use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::limiter::host_of;

/// Source addresses of nodes or clients that a listener remembers.
const KNOWN_SOURCES_MAX: usize = 4096;

/// A fixed number of slots, one for each unauthenticated connection. Clones share the slots.
#[derive(Clone)]
pub struct Slots {
    table: Arc<Mutex<Table>>,
    slots_max: usize,
    lifetime: Duration,
}

/// The place of one connection. It is released on drop.
pub struct Slot {
    slots: Slots,
    is_known: bool,
    source: IpAddr,
    number: u64,
    evicted: oneshot::Receiver<()>,
    due: Instant,
}

#[derive(Default)]
struct Table {
    /// Orders slots and known sources by age.
    next: u64,
    known: BTreeMap<IpAddr, u64>,
    /// The slots of unknown sources, and the slots of known sources.
    groups: [Group; 2],
}

#[derive(Default)]
struct Group {
    count: usize,
    /// The slots of each source, oldest first and never empty. Dropping a sender evicts its slot.
    by_source: BTreeMap<IpAddr, VecDeque<(u64, oneshot::Sender<()>)>>,
}

impl Slots {
    /// Creates `slots_max` slots for known sources, and as many for unknown sources.
    pub fn new(slots_max: usize, lifetime: Duration) -> Self {
        Slots { table: Arc::default(), slots_max, lifetime }
    }

    pub fn take(&self, address: IpAddr) -> Slot {
        self.take_within(address, self.slots_max)
    }

    /// Like `take`, but with a lower limit, for when there are resources for only `slots_max`
    /// slots.
    pub fn take_within(&self, address: IpAddr, slots_max: usize) -> Slot {
        let source = host_of(address);
        let mut table = self.lock();
        let number = table.next_number();
        let is_known = table.known.contains_key(&source);
        let group = &mut table.groups[usize::from(is_known)];
        if group.count >= self.slots_max.min(slots_max) {
            let sources = group.by_source.iter();
            let largest =
                sources.map(|(source, all)| (all.len(), Reverse(all[0].0), *source)).max();
            if let Some((_, Reverse(oldest), source)) = largest {
                group.remove(source, oldest);
            }
        }
        let (sender, evicted) = oneshot::channel();
        group.by_source.entry(source).or_default().push_back((number, sender));
        group.count += 1;
        Slot {
            slots: self.clone(),
            is_known,
            source,
            number,
            evicted,
            due: Instant::now() + self.lifetime,
        }
    }

    /// Notes that a node or client has this address.
    pub fn add_known(&self, address: IpAddr) {
        let mut table = self.lock();
        let number = table.next_number();
        table.known.insert(host_of(address), number);
        if table.known.len() > KNOWN_SOURCES_MAX {
            let oldest = table.known.values().copied().min();
            table.known.retain(|_, number| Some(*number) != oldest);
        }
    }

    pub fn is_known(&self, address: IpAddr) -> bool {
        self.lock().known.contains_key(&host_of(address))
    }

    /// Number of slots in use.
    pub fn count(&self) -> usize {
        self.lock().groups.iter().map(|group| group.count).sum()
    }

    fn lock(&self) -> MutexGuard<'_, Table> {
        self.table.lock()
    }
}

impl Slot {
    /// Runs `work` in this slot. None: it was evicted, or it timed out.
    pub async fn run<T>(mut self, work: impl Future<Output = T>) -> Option<T> {
        self.guard(work).await
    }

    /// Like `run`, but keeps the slot for more work. After None, it must not be used again.
    pub async fn guard<T>(&mut self, work: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            biased;
            _ = &mut self.evicted => None,
            () = tokio::time::sleep_until(self.due) => None,
            done = work => Some(done),
        }
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        self.slots.lock().groups[usize::from(self.is_known)].remove(self.source, self.number);
    }
}

impl Table {
    fn next_number(&mut self) -> u64 {
        self.next += 1;
        self.next
    }
}

impl Group {
    fn remove(&mut self, source: IpAddr, number: u64) {
        let Some(slots) = self.by_source.get_mut(&source) else { return };
        if let Ok(position) = slots.binary_search_by_key(&number, |slot| slot.0) {
            slots.remove(position);
            self.count -= 1;
        }
        if slots.is_empty() {
            self.by_source.remove(&source);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn kept(slots: impl IntoIterator<Item = Slot>) -> Vec<bool> {
        let runs = slots.into_iter().map(async |slot| slot.run(async {}).await.is_some());
        futures::future::join_all(runs).await
    }

    #[tokio::test]
    async fn a_newcomer_evicts_the_oldest_of_the_largest_source() {
        let slots = Slots::new(3, Duration::from_secs(60));
        let taken = [1, 2, 2, 3].map(|host| slots.take([10, 0, 0, host].into()));
        assert_eq!(kept(taken).await, [true, false, true, true]);
        assert_eq!(slots.count(), 0);
    }

    #[tokio::test]
    async fn unknown_sources_never_evict_a_known_one() {
        let slots = Slots::new(2, Duration::from_secs(60));
        slots.add_known([10, 0, 0, 1].into());
        let taken = [1, 1, 2, 3, 4].map(|host| slots.take([10, 0, 0, host].into()));
        assert_eq!(kept(taken).await, [true, true, false, true, true]);
    }

    #[tokio::test]
    async fn a_slot_expires() {
        let slot = Slots::new(1, Duration::from_millis(10)).take([10, 0, 0, 1].into());
        assert_eq!(slot.run(std::future::pending::<()>()).await, None);
    }
}
