//! The log, the stored objects, the clock, and a deterministic executor.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll, Wake, Waker};

use anyhow::{Context as _, Result};
use bytes::Bytes;
use futures::channel::oneshot;
use futures::future::{AbortHandle, BoxFuture, abortable};
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use ratoon_core::codec::{decode_request, encode_entry, encode_request};
use ratoon_core::files::{FileOptions, Pipeline, Place, Suspects};
use ratoon_core::kv::{Batch, View};
use ratoon_core::proto::internal::v1::LoggedEntry;
use ratoon_core::state::{State, genesis};
use ratoon_core::storage::StateStorage;
use ratoon_core::storage::memory::MemoryState;
use ratoon_core::types::{ClusterId, Command, Failure, Index, NodeId, Reply};

use crate::cluster::{self, EPOCH_MS};
use crate::figures::Figures;
use crate::random::Random;
use crate::run::Options;
use crate::trace::Trace;

/// More timers than this mean that some task never pauses.
const TIMERS_MAX: u64 = 2_000_000;

pub type Executed = Result<(Index, Reply), Failure>;
pub type Stored = BTreeMap<String, Bytes>;

#[derive(Default)]
pub struct Machine {
    pub applied: Index,
    /// Its log begins after this index.
    pub log_start: Index,
    pub leads: bool,
    pub suspects: Suspects,
    pub pipeline: Arc<Pipeline>,
    /// None while it is down.
    pub tasks: Vec<AbortHandle>,
}

pub struct World {
    pub random: Random,
    pub trace: Trace,
    pub figures: Figures,
    pub now_ms: u64,
    /// The chance of each kind of fault, permille.
    pub faults: u64,
    pub options: FileOptions,
    pub state: State,
    db: MemoryState,
    /// By index, each with the state after it.
    pub log: Vec<(LoggedEntry, Arc<dyn View>)>,
    pub machines: BTreeMap<NodeId, Machine>,
    pub places: BTreeMap<Place, Stored>,
    /// Packs of which the simulation has damaged one copy.
    pub damaged: BTreeSet<String>,
    /// The content of every file that was ever uploaded, by its digest.
    pub contents: BTreeMap<Bytes, Bytes>,
    timers: BTreeMap<(u64, u64), oneshot::Sender<()>>,
    spawned: Vec<BoxFuture<'static, Result<()>>>,
}

#[derive(Clone)]
pub struct Sim(Arc<Mutex<World>>);

#[derive(Default)]
pub struct Woken(AtomicBool);

impl Woken {
    pub fn take(&self) -> bool {
        self.0.swap(false, Ordering::Relaxed)
    }
}

impl Wake for Woken {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Runs work that waits for nothing.
pub fn at_once<T>(work: impl Future<Output = T>) -> T {
    let mut work = std::pin::pin!(work);
    std::iter::repeat_with(|| work.as_mut().now_or_never())
        .flatten()
        .next()
        .expect("the iterator is endless")
}

impl World {
    /// Commits and applies an entry.
    pub fn append(&mut self, request: Bytes, is_conf_change: bool) -> Result<Executed> {
        let (index, mut batch) = (self.state.applied() + 1, Batch::default());
        let entry = LoggedEntry {
            index,
            term: 1,
            data: encode_entry(self.now_ms, &request),
            is_conf_change,
        };
        let committed = entry.clone().committed(&self.state);
        let reply = self.state.apply(&self.db.latest(), &mut batch, &committed)?.reply;
        self.db.write(&batch)?;
        self.log.push((entry, self.db.view()));
        let at_us = (self.now_ms - EPOCH_MS) * 1000;
        self.trace.note(
            at_us,
            NodeId(0),
            "entry",
            [index, request.len() as u64, reply.is_ok().into()],
        );
        self.trace.describe(at_us, NodeId(0), || {
            format!(
                "{reply:?} for {:.600}",
                format!("{:?}", decode_request(request).map(|it| it.command))
            )
        });
        Ok(reply.map(|reply| (index, reply)))
    }

    pub fn view(&self) -> Arc<dyn View> {
        self.db.view()
    }

    pub fn machine(&mut self, node: NodeId) -> &mut Machine {
        self.machines.entry(node).or_default()
    }

    pub fn stored(&mut self, place: &Place) -> &mut Stored {
        self.places.entry(place.clone()).or_default()
    }
}

impl Sim {
    pub fn new(options: &Options) -> Sim {
        let (mut random, db) = (Random::new(options.seed), MemoryState::new());
        db.write(&genesis(&cluster::genesis(ClusterId([7; 16])))).expect("memory does not fail");
        let (figures, machines, places, damaged, contents, timers, spawned) = Default::default();
        Sim(Arc::new(Mutex::new(World {
            trace: Trace::new(options.listener.clone()),
            now_ms: EPOCH_MS,
            faults: *random.pick(&[0, 3, 10, 30]),
            options: FileOptions {
                upload_ms: *random.pick(&[1_000, 20_000]),
                grace_ms: *random.pick(&[100, 2_000, 15_000]),
            },
            state: State::load(&db.latest()).expect("a new state is valid"),
            log: vec![(LoggedEntry::default(), db.view()); 2],
            random,
            db,
            figures,
            machines,
            places,
            damaged,
            contents,
            timers,
            spawned,
        })))
    }

    pub fn lock(&self) -> MutexGuard<'_, World> {
        self.0.clear_poison();
        self.0.try_lock().expect("one thread runs all tasks, and none locks twice")
    }

    pub fn view(&self) -> Arc<dyn View> {
        self.lock().view()
    }

    pub fn random(&self) -> Random {
        self.lock().random.fork()
    }

    pub fn has_fault(&self) -> bool {
        let World { random, faults, .. } = &mut *self.lock();
        random.chance(*faults)
    }

    /// Commits a command at once.
    pub fn execute(&self, command: impl Into<Command>) -> Result<Executed> {
        let command = command.into();
        let is_conf_change = matches!(
            command,
            Command::AddLearner(_) | Command::PromoteNode(_) | Command::RemoveNode(_)
        );
        self.lock().append(encode_request(&command.into()), is_conf_change)
    }

    pub fn sleep(&self, ms: u64) -> impl Future<Output = ()> + use<> {
        let ((timer, due), mut world) = (oneshot::channel(), self.lock());
        world.figures.steps += 1;
        let key = (world.now_ms + ms, world.figures.steps);
        world.timers.insert(key, timer);
        due.map(drop)
    }

    /// As if all machines were suspended.
    pub fn skip(&self, ms: u64) {
        self.lock().now_ms += ms;
    }

    /// An error of the task is a violation. It ends when its owner crashes.
    pub fn spawn(
        &self,
        owner: Option<NodeId>,
        task: impl Future<Output = Result<()>> + Send + 'static,
    ) {
        let ((task, handle), mut world) = (abortable(task), self.lock());
        world.spawned.push(task.map(|ended| ended.unwrap_or(Ok(()))).boxed());
        if let Some(node) = owner {
            world.machine(node).tasks.push(handle);
        }
    }

    pub fn run(&self, main: impl Future<Output = Result<()>>) -> Result<()> {
        let (mut main, mut tasks, woken) =
            (std::pin::pin!(main), FuturesUnordered::new(), Arc::new(Woken::default()));
        let waker = Waker::from(woken.clone());
        loop {
            let ended = main.as_mut().poll(&mut Context::from_waker(&waker));
            tasks.extend(std::mem::take(&mut self.lock().spawned));
            if let Poll::Ready(result) = ended {
                return result;
            }
            while let Poll::Ready(Some(result)) =
                tasks.poll_next_unpin(&mut Context::from_waker(&waker))
            {
                result?;
            }
            let mut world = self.lock();
            if !woken.take() && world.spawned.is_empty() {
                let next = world.timers.pop_first().filter(|((_, number), _)| *number < TIMERS_MAX);
                world.now_ms = world.now_ms.max(next.context("the run is stuck")?.0.0);
            }
        }
    }
}
