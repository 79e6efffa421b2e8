//! The limited resources that the clients of a node share.
//!
//! One client can take at most half of each, so that it cannot exclude the others.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use tokio::sync::Semaphore;

use ratoon_core::limits;
use ratoon_core::types::Name;
use ratoon_node::MemoryPlan;

#[derive(Clone, Copy)]
pub(super) enum Resource {
    Connections,
    Requests,
    RequestBytes,
    /// Separate from requests, so that unread answers never stop writes.
    AnswerBytes,
}

pub(super) struct Shares {
    /// In the order of `Resource`.
    totals: [usize; 4],
    all: Arc<[Semaphore; 4]>,
    by_client: Mutex<BTreeMap<Name, Weak<Share>>>,
}

/// What one client may still take.
pub(super) struct Share {
    all: Arc<[Semaphore; 4]>,
    own: [Semaphore; 4],
}

/// Units of a resource that were taken. Dropping them returns them.
pub(super) struct Units {
    share: Arc<Share>,
    resource: Resource,
    count: usize,
}

impl Shares {
    pub fn new(memory: &MemoryPlan) -> Self {
        let totals = [
            limits::API_CONNECTIONS_MAX,
            limits::API_REQUESTS_MAX,
            memory.request_bytes,
            memory.answer_bytes,
        ];
        Shares { totals, all: Arc::new(totals.map(Semaphore::new)), by_client: Mutex::default() }
    }

    pub fn of(&self, client: &Name) -> Arc<Share> {
        let mut shares = self.by_client.lock();
        shares.get(client).and_then(Weak::upgrade).unwrap_or_else(|| {
            shares.retain(|_, share| share.strong_count() > 0);
            let own = self.totals.map(|total| Semaphore::new(total / 2));
            let share = Arc::new(Share { all: self.all.clone(), own });
            shares.insert(client.clone(), Arc::downgrade(&share));
            share
        })
    }
}

impl Share {
    /// Takes units without waiting; None if there are not enough.
    pub fn try_take(self: &Arc<Self>, resource: Resource, count: usize) -> Option<Units> {
        let mut units = Units { share: self.clone(), resource, count: 0 };
        units.resize(count).then_some(units)
    }

    /// Waits for units. A client that waits for its share does not delay the others.
    pub async fn take(self: &Arc<Self>, resource: Resource, count: u32) -> Units {
        const OPEN: &str = "the semaphores are never closed";
        let own = self.own[resource as usize].acquire_many(count).await.expect(OPEN);
        self.all[resource as usize].acquire_many(count).await.expect(OPEN).forget();
        own.forget();
        Units { share: self.clone(), resource, count: count as usize }
    }
}

impl Units {
    pub fn share(&self) -> &Arc<Share> {
        &self.share
    }

    pub fn count(&self) -> usize {
        self.count
    }

    /// Takes or returns units without waiting. False: there are not enough.
    pub fn resize(&mut self, count: usize) -> bool {
        let position = self.resource as usize;
        let own = &self.share.own[position];
        let all = &self.share.all[position];
        if count > self.count {
            let Ok(more) = u32::try_from(count - self.count) else { return false };
            let Ok(own) = own.try_acquire_many(more) else { return false };
            let Ok(all) = all.try_acquire_many(more) else { return false };
            own.forget();
            all.forget();
        } else {
            all.add_permits(self.count - count);
            own.add_permits(self.count - count);
        }
        self.count = count;
        true
    }
}

impl Drop for Units {
    fn drop(&mut self) {
        self.resize(0);
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn one_client_leaves_half_to_the_others() {
        let shares = Shares::new(&ratoon_node::MemoryPlan::new(ratoon_core::limits::GIB as u64));
        let half = limits::API_REQUESTS_MAX / 2;
        let take = |client: &str, count| {
            shares.of(&Name::parse("client", client).unwrap()).try_take(Resource::Requests, count)
        };
        let mut greedy = take("greedy", half).unwrap();
        assert!(take("greedy", 1).is_none() && !greedy.resize(half + 1));
        let other = take("other", half).unwrap();
        assert!(take("third", 1).is_none(), "all are taken");
        assert!(greedy.resize(half - 1) && take("third", 1).is_some());
        drop((greedy, other));
        assert!(take("third", half).is_some());
        assert_eq!(shares.by_client.lock().len(), 1, "idle clients are forgotten");
    }
}
