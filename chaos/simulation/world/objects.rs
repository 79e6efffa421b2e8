//! Fault injection for object stores: requests are lost, delayed or duplicated, and responses are wrong.

use std::ops::Range;
use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use futures::channel::oneshot;
use ratoon_api::objects::{Objects, PutMode};
use ratoon_core::replica::admit_pack;
use ratoon_model::types::{Code, Failure, NodeId};
use ratoon_testkit::memory::MemoryObjects;

use super::{Effect, Environment, NodeHost, at_once};

const LATE_MS_MAX: u64 = 15_000;

#[derive(Clone)]
pub enum Location {
    /// A write goes to each node in turn; a read goes to the first.
    Nodes(Vec<NodeId>),
    Store(String),
    /// A store that may be unmounted.
    Volume(String),
}

pub struct FaultyObjects {
    pub host: Arc<NodeHost>,
    pub location: Location,
}

/// How a store treats a request.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Conduct {
    Right,
    Wrong,
}

fn no_answer() -> Failure {
    Failure::new(Code::Unavailable, "no answer")
}

/// Draws a fault with a raised chance, for requests that are too rare for the usual chance.
fn has_frequent_fault(environment: &Environment) -> bool {
    let mut state = environment.lock();
    state.faults > 0 && state.random.chance(150)
}

fn delay(environment: &Environment) -> impl Future<Output = ()> + use<> {
    match environment.has_fault() {
        true => environment.delay(500, LATE_MS_MAX),
        false => environment.delay(1, 60),
    }
}

impl FaultyObjects {
    fn is_unmounted(&self) -> bool {
        let environment = &self.host.environment;
        matches!(self.location, Location::Volume(_))
            && environment.lock().unmounted_until_us > environment.executor.now_us()
    }

    /// Executes a request that its sender no longer awaits. On a volume, it has opened its file long ago, and
    /// so cannot reach the directory that an unmount has uncovered since.
    fn execute_late<T>(&self, was_unmounted: bool, effect: impl Fn(&MemoryObjects, Conduct) -> T) {
        let (objects, conduct) = self.open();
        if was_unmounted || !self.is_unmounted() {
            effect(&objects, conduct);
        }
    }

    /// The objects at the time when a request takes effect.
    fn open(&self) -> (Arc<MemoryObjects>, Conduct) {
        let environment = &self.host.environment;
        let store = match &self.location {
            Location::Nodes(nodes) => {
                return (environment.packs(self.host.owner.site, nodes[0]), Conduct::Right);
            }
            Location::Volume(url) if self.is_unmounted() => {
                environment.store(&format!("below {url}"))
            }
            Location::Store(url) | Location::Volume(url) => environment.store(url),
        };
        let is_wrong = environment.has_fault();
        environment.lock().figures.wrong_answers += u64::from(is_wrong);
        (store, if is_wrong { Conduct::Wrong } else { Conduct::Right })
    }

    /// Sends a request, which outlives its sender. Its response may be lost, too.
    async fn call<T: Send + 'static>(
        &self,
        effect: impl Fn(&MemoryObjects, Conduct) -> Result<T, Failure> + Send + Sync + 'static,
    ) -> Result<T, Failure> {
        if let Location::Nodes(nodes) = &self.location
            && !self.host.ask(|reply| Effect::Reach(nodes[0], reply)).await
        {
            return Err(no_answer());
        }
        let (sender, answer) = oneshot::channel();
        let target = FaultyObjects { host: self.host.clone(), location: self.location.clone() };
        let environment = &self.host.environment;
        environment.lock().requests_under_way += 1;
        environment.spawn(async move {
            let environment = &target.host.environment;
            let execute = || {
                let (objects, conduct) = target.open();
                effect(&objects, conduct)
            };
            let was_unmounted = target.is_unmounted();
            delay(environment).await;
            match environment.has_fault() {
                true => {}
                false if sender.is_canceled() => target.execute_late(was_unmounted, &effect),
                false => drop(sender.send(execute())),
            }
            if environment.has_fault() {
                let was_unmounted = target.is_unmounted();
                environment.delay(1, LATE_MS_MAX).await;
                target.execute_late(was_unmounted, &effect);
            }
            environment.lock().requests_under_way -= 1;
        });
        if environment.has_fault() {
            environment.delay(1, 200).await;
            return Err(no_answer());
        }
        answer.await.unwrap_or(Err(no_answer()))
    }

    /// Sends a request that takes effect about when its sender retries.
    fn send_late(
        &self,
        effect: impl Fn(&MemoryObjects, Conduct) -> Result<(), Failure> + Send + 'static,
    ) {
        let target = FaultyObjects { host: self.host.clone(), location: self.location.clone() };
        self.host.environment.lock().requests_under_way += 1;
        self.host.environment.spawn(async move {
            let was_unmounted = target.is_unmounted();
            target.host.environment.delay(50, 2_000).await;
            target.execute_late(was_unmounted, effect);
            target.host.environment.lock().requests_under_way -= 1;
        });
    }

    async fn put_through(
        &self,
        nodes: &[NodeId],
        name: &str,
        pieces: Vec<Bytes>,
    ) -> Result<(), Failure> {
        if has_frequent_fault(&self.host.environment) {
            self.host.environment.delay(500, LATE_MS_MAX).await;
        }
        for node in nodes {
            let location = Location::Nodes(vec![*node]);
            let next = FaultyObjects { host: self.host.clone(), location };
            if let Err(failure) = next.put(name, pieces.clone(), PutMode::Overwrite).await {
                self.host.environment.lock().figures.broken_pipelines += 1;
                return Err(failure);
            }
        }
        self.host.environment.lock().figures.pipelines += 1;
        Ok(())
    }
}

#[async_trait]
impl Objects for FaultyObjects {
    async fn put(&self, name: &str, pieces: Vec<Bytes>, mode: PutMode) -> Result<(), Failure> {
        if let Location::Nodes(nodes) = &self.location
            && nodes.len() > 1
        {
            return self.put_through(nodes, name, pieces).await;
        }
        if let Location::Nodes(nodes) = &self.location {
            let environment = &self.host.environment;
            let spare_bytes = environment.spare_disk_bytes(self.host.owner.site, nodes[0]);
            if let Err(failure) = admit_pack(nodes[0], spare_bytes, &pieces) {
                environment.lock().figures.packs_refused += 1;
                delay(environment).await;
                return Err(failure);
            }
        }
        let name = name.to_owned();
        let put = move |objects: &MemoryObjects, conduct| match (mode, conduct) {
            (PutMode::Create, Conduct::Wrong) => {
                Err(Failure::new(Code::AlreadyExists, "409 or 412"))
            }
            _ => at_once(objects.put(&name, pieces.clone(), mode)),
        };
        if mode == PutMode::Create && has_frequent_fault(&self.host.environment) {
            self.send_late(put);
            return Err(no_answer());
        }
        self.call(put).await
    }

    async fn get(&self, name: &str, range: Option<Range<u64>>) -> Result<Option<Bytes>, Failure> {
        let name = name.to_owned();
        let getting = self.call(move |objects, conduct| {
            let Some(bytes) = at_once(objects.get(&name, range.clone()))? else { return Ok(None) };
            Ok(match (conduct, bytes.len() % 3) {
                (Conduct::Right, _) => Some(bytes),
                (Conduct::Wrong, 0) => None,
                (Conduct::Wrong, 1) => Some(bytes.slice(1..)),
                (Conduct::Wrong, _) => Some([&[!bytes[0]], &bytes[1..]].concat().into()),
            })
        });
        getting.await
    }

    async fn absent(&self, names: Vec<String>) -> Result<Vec<usize>, Failure> {
        let checking = self.call(move |objects, conduct| match conduct {
            Conduct::Right => at_once(objects.absent(names.clone())),
            Conduct::Wrong => Ok((names.len() / 2..names.len()).collect()),
        });
        checking.await
    }

    async fn list(&self, directory: &str) -> Result<Vec<String>, Failure> {
        let directory = directory.to_owned();
        let listing = self.call(move |objects, conduct| {
            let mut names = at_once(objects.list(&directory))?;
            if conduct == Conduct::Wrong {
                names.truncate(names.len() / 2);
            }
            Ok(names)
        });
        listing.await
    }

    async fn delete(&self, name: &str) -> Result<(), Failure> {
        let name = name.to_owned();
        let deleting = self.call(move |objects, conduct| match conduct {
            Conduct::Right => at_once(objects.delete(&name)),
            Conduct::Wrong => Ok(()),
        });
        deleting.await
    }
}
