//! Admission control: the limited resources that the clients of a node share.
//!
//! One client can take at most half of each, so that it cannot starve the others.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use ratoon_model::types::Name;
use ratoon_node::MemoryPlan;
use tokio::sync::Semaphore;

#[derive(Clone, Copy)]
pub(crate) enum Resource {
    Connections,
    Requests,
    /// Requests without a budget: those that are not admitted yet, and refusals that the client has
    /// not read.
    Unadmitted,
    RequestBytes,
    /// Memory for responses. It is separate from the memory for requests, so that unread responses
    /// never block writes.
    AnswerBytes,
    FileBytes,
    WorkingBytes,
}

const RESOURCES: usize = 7;

pub(super) struct Shares {
    /// The capacity of each resource, in the order of `Resource`.
    totals: [usize; RESOURCES],
    all: Arc<[Semaphore; RESOURCES]>,
    by_client: Mutex<BTreeMap<Name, Weak<Share>>>,
}

/// What one client may still take.
pub(super) struct Share {
    totals: [usize; RESOURCES],
    all: Arc<[Semaphore; RESOURCES]>,
    own: [Semaphore; RESOURCES],
}

/// Units of a resource that were taken. Dropping them returns them.
pub(crate) struct Units {
    share: Arc<Share>,
    resource: Resource,
    count: usize,
}

impl Shares {
    pub fn new(memory: &MemoryPlan) -> Self {
        let totals = [
            memory.connections,
            memory.requests,
            2 * memory.requests,
            memory.request_bytes,
            memory.answer_bytes,
            memory.file_bytes,
            memory.working_bytes,
        ];
        Shares { totals, all: Arc::new(totals.map(Semaphore::new)), by_client: Mutex::default() }
    }

    pub fn of(&self, client: &Name) -> Arc<Share> {
        let mut shares = self.by_client.lock();
        shares.get(client).and_then(Weak::upgrade).unwrap_or_else(|| {
            shares.retain(|_, share| share.strong_count() > 0);
            let own = self.totals.map(|total| Semaphore::new(total / 2));
            let share = Arc::new(Share { totals: self.totals, all: self.all.clone(), own });
            shares.insert(client.clone(), Arc::downgrade(&share));
            share
        })
    }
}

impl Share {
    /// The most that the client can hold.
    pub fn limit(&self, resource: Resource) -> usize {
        self.totals[resource as usize] / 2
    }

    /// Returns an empty reservation, which can grow.
    pub fn none_of(self: &Arc<Self>, resource: Resource) -> Units {
        Units { share: self.clone(), resource, count: 0 }
    }

    /// Takes a slot for a connection, if one is free. Apart from that limit, all clients together
    /// get at most half of the process's file descriptors, and one client a quarter.
    pub fn take_connection(self: &Arc<Self>, descriptors: usize) -> Option<Units> {
        let position = Resource::Connections as usize;
        let of_all = self.totals[position] - self.all[position].available_permits();
        let own = self.limit(Resource::Connections) - self.own[position].available_permits();
        if of_all >= descriptors / 2 || own >= descriptors / 4 {
            return None;
        }
        self.try_take(Resource::Connections, 1)
    }

    /// Takes units without waiting; None if there are not enough.
    pub fn try_take(self: &Arc<Self>, resource: Resource, count: usize) -> Option<Units> {
        let mut units = self.none_of(resource);
        units.resize(count).then_some(units)
    }

    /// Waits for units. A client that waits for its share does not delay the others.
    pub async fn take(self: &Arc<Self>, resource: Resource, count: usize) -> Units {
        const OPEN: &str = "the semaphores are never closed";
        assert!(count <= self.limit(resource), "the share has room for the largest wait");
        let count = count as u32;
        let own = self.own[resource as usize].acquire_many(count).await.expect(OPEN);
        self.all[resource as usize].acquire_many(count).await.expect(OPEN).forget();
        own.forget();
        Units { share: self.clone(), resource, count: count as usize }
    }
}

impl Units {
    pub(super) fn share(&self) -> &Arc<Share> {
        &self.share
    }

    pub fn count(&self) -> usize {
        self.count
    }

    /// Moves all units to a new reservation.
    pub fn split_off(&mut self) -> Units {
        std::mem::replace(self, self.share.none_of(self.resource))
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
        } else if count < self.count {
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
    use ratoon_model::limits::{API_REQUESTS_MAX, GIB};

    use super::*;

    #[test]
    fn one_client_leaves_half_to_the_others() {
        let shares = Shares::new(&ratoon_node::MemoryPlan::new(GIB as u64));
        let half = API_REQUESTS_MAX / 2;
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
