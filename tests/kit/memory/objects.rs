//! An object store in memory.

use std::collections::BTreeMap;
use std::ops::Range;

use async_trait::async_trait;
use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use ratoon_api::objects::{Objects, PutMode};
use ratoon_jobs::host::epochs::EPOCHS;
use ratoon_model::types::{Code, Failure};

#[derive(Default)]
pub struct MemoryObjects {
    content: Mutex<BTreeMap<String, Bytes>>,
    /// A write fails if the objects would exceed this many bytes.
    pub capacity: Mutex<Option<usize>>,
    pub outage: Mutex<Option<Outage>>,
}

#[derive(Clone, Copy, Debug)]
pub enum Outage {
    /// Calls fail immediately.
    Down,
    /// Calls never complete.
    Hung,
    /// Only reads fail, as for objects in an archive tier.
    Unreadable,
}

impl MemoryObjects {
    /// All objects by name, to inspect or corrupt them.
    pub fn content(&self) -> MutexGuard<'_, BTreeMap<String, Bytes>> {
        self.content.lock()
    }

    /// The objects other than the markers, which come and go with the processes that use the store.
    pub fn without_markers(&self) -> BTreeMap<String, Bytes> {
        let mut objects = self.content().clone();
        objects.retain(|name, _| !name.starts_with(EPOCHS));
        objects
    }

    async fn reach(&self) -> Result<(), Failure> {
        let outage = *self.outage.lock();
        match outage {
            None | Some(Outage::Unreadable) => Ok(()),
            Some(Outage::Down) => Err(Failure::new(Code::StoreFailed, "connection refused")),
            Some(Outage::Hung) => std::future::pending().await,
        }
    }
}

#[async_trait]
impl Objects for MemoryObjects {
    async fn put(&self, name: &str, pieces: Vec<Bytes>, mode: PutMode) -> Result<(), Failure> {
        self.reach().await?;
        let mut content = self.content();
        if mode == PutMode::Create && content.contains_key(name) {
            return Err(Failure::new(Code::AlreadyExists, format!("{name} exists")));
        }
        let bytes = || content.values().chain(&pieces).map(Bytes::len).sum();
        if self.capacity.lock().is_some_and(|capacity| capacity < bytes()) {
            return Err(Failure::new(Code::StoreFailed, "no space left"));
        }
        content.insert(name.to_owned(), pieces.concat().into());
        Ok(())
    }

    async fn get(&self, name: &str, range: Option<Range<u64>>) -> Result<Option<Bytes>, Failure> {
        self.reach().await?;
        if matches!(*self.outage.lock(), Some(Outage::Unreadable)) {
            return Err(Failure::new(Code::StoreFailed, "access denied"));
        }
        let Range { start, end } = range.unwrap_or(0..u64::MAX);
        Ok(self.content().get(name).map(|object| {
            let within = |offset: u64| offset.min(object.len() as u64) as usize;
            object.slice(within(start)..within(end))
        }))
    }

    async fn list(&self, directory: &str) -> Result<Vec<String>, Failure> {
        self.reach().await?;
        let content = self.content();
        let names = content.keys().filter_map(|name| name.strip_prefix(directory));
        Ok(names.map(|name| name.trim_start_matches('/').to_owned()).collect())
    }

    async fn delete(&self, name: &str) -> Result<(), Failure> {
        self.reach().await?;
        self.content().remove(name);
        Ok(())
    }
}

/// The packs of a node that is unreachable.
pub(super) struct Unreachable(pub Failure);

#[async_trait]
impl Objects for Unreachable {
    async fn put(&self, _: &str, _: Vec<Bytes>, _: PutMode) -> Result<(), Failure> {
        Err(self.0.clone())
    }

    async fn get(&self, _: &str, _: Option<Range<u64>>) -> Result<Option<Bytes>, Failure> {
        Err(self.0.clone())
    }

    async fn list(&self, _: &str) -> Result<Vec<String>, Failure> {
        Err(self.0.clone())
    }

    async fn delete(&self, _: &str) -> Result<(), Failure> {
        Err(self.0.clone())
    }
}
