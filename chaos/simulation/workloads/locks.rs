//! Holders compete for one lock, while their commands are delayed and lost. A model predicts every response.

use std::time::Duration;

use anyhow::{Result, ensure};
use ratoon_core::store::read::{self, describe};
use ratoon_model::proto::v1;
use ratoon_model::types::{Code, CollectionName, Command, Index, LockName, LockTtl, RunningTime};

use super::{Stage, Workload};
use crate::cluster::Entry;
use crate::world::{Site, World};

const TTL_MS: u64 = 1_000;
/// How long a holder keeps the lock: the TTL, the holder's grace period, and the margin for clock
/// skew.
const RESERVED_MS: u64 = TTL_MS + 5_000 + 5_000;

#[derive(Default)]
pub struct Locks {
    /// The fencing tokens of all holders so far.
    fences: Vec<Index>,
    /// When the last holder loses the lock. None: it has released the lock.
    end: Option<RunningTime>,
}

fn lock() -> LockName {
    let collection = CollectionName::parse("locked", "c").expect("the constants are names");
    LockName { collection, key: "cron".into() }
}

impl Workload for Locks {
    fn check_entry(&mut self, world: &mut World, _: Site, entry: &Entry) -> Result<()> {
        let Some(command) = &entry.command else { return Ok(()) };
        let required_holder = match command {
            Command::AcquireLock(request) => (request.fence != 0).then_some(request.fence),
            Command::ReleaseLock(release) => Some(release.fence),
            Command::Batch(batch) => match self.guard_in(batch) {
                None => return Ok(()),
                fence => fence,
            },
            _ => return Ok(()),
        };
        let now = read::time(&*entry.state.view())?;
        let holder = match self.end {
            Some(end) if !end.has_passed(now) => self.fences.last().copied(),
            _ => None,
        };
        let refusal = entry.reply.as_ref().err().map(|failure| failure.code);
        let expected = (holder != required_holder).then_some(Code::ConditionFailed);
        ensure!(refusal == expected, "the holder of the lock is {holder:?}, but {entry}");
        match (command, &entry.reply) {
            (Command::AcquireLock(_), Ok(response)) => {
                let fence = &response.decode::<v1::AcquireLockResponse>()?.fence;
                if required_holder.is_none() {
                    ensure!(self.fences.last() < Some(fence), "a fence has gone back: {entry}");
                    world.environment.lock().figures.locks += 1;
                    self.fences.push(*fence);
                }
                self.end = Some(now.deadline(Duration::from_millis(RESERVED_MS)));
            }
            (Command::ReleaseLock(_), Ok(_)) => self.end = None,
            _ => {}
        }
        Ok(())
    }

    fn act(&mut self, world: &mut World) -> Result<()> {
        let view = world.clusters[0].reference().newest();
        if !world.random.chance(100) {
            return Ok(());
        }
        let lock = lock();
        let age = world.random.below(2) as usize;
        let command = if read::require_namespace(&*view, &lock.collection.namespace).is_err() {
            Command::create_namespace(lock.collection.namespace)
        } else if describe::describe(&*view, &lock.collection).is_err() {
            Command::create_collection(lock.collection)
        } else {
            match (world.random.below(6), self.fences.iter().nth_back(age)) {
                (0, Some(fence)) => lock.renew_request(*fence).into(),
                (1, Some(fence)) => lock.release_request(*fence).into(),
                (2, Some(fence)) => Command::write([lock.guard(*fence)].into()),
                _ => lock.acquire_request(LockTtl::new(Duration::from_millis(TTL_MS))?).into(),
            }
        };
        world.clusters[0].propose(command);
        Ok(())
    }

    fn finish(&mut self, _: &mut World, _: Stage) -> Result<Option<String>> {
        Ok(None)
    }
}

impl Locks {
    /// The fencing token of a batch that is guarded by the lock.
    fn guard_in(&self, batch: &v1::BatchRequest) -> Option<Index> {
        let lock = lock();
        let write = batch.writes.first().filter(|write| write.key == lock.key)?;
        self.fences.iter().copied().find(|fence| *write == v1::Write::from(&lock.guard(*fence)))
    }
}
