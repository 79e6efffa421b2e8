//! A deterministic executor: one virtual clock, and the tasks that wait for it.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};

use futures::FutureExt;
use futures::channel::oneshot;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use ratoon_jobs::host::Remote;

use super::MemoryObjects;

/// Polls tasks in the order in which they were woken. `Owner` says whose work a task is.
pub struct Executor<Owner> {
    state: Mutex<State<Owner>>,
    woken: Arc<Mutex<VecDeque<u64>>>,
}

struct State<Owner> {
    now_us: u64,
    /// The last number given to a task or a timer.
    last_number: u64,
    /// The tasks by their numbers. A task is taken out of this map while it is polled.
    tasks: BTreeMap<u64, (Owner, BoxFuture<'static, ()>, Waker)>,
    /// The pending timers. A timer completes when its sender is dropped.
    timers: BTreeMap<(u64, u64), oneshot::Sender<()>>,
}

struct TaskWaker(u64, Arc<Mutex<VecDeque<u64>>>);

impl Wake for TaskWaker {
    fn wake(self: Arc<Self>) {
        self.1.lock().push_back(self.0);
    }
}

impl<Owner> Default for Executor<Owner> {
    fn default() -> Self {
        let state =
            State { now_us: 0, last_number: 0, tasks: BTreeMap::new(), timers: BTreeMap::new() };
        Executor { state: Mutex::new(state), woken: Arc::default() }
    }
}

impl<Owner: Clone> Executor<Owner> {
    pub fn now_us(&self) -> u64 {
        self.state.lock().now_us
    }

    pub fn spawn(&self, owner: Owner, work: BoxFuture<'static, ()>) {
        let mut state = self.state.lock();
        state.last_number += 1;
        let number = state.last_number;
        let waker = Waker::from(Arc::new(TaskWaker(number, self.woken.clone())));
        waker.wake_by_ref();
        state.tasks.insert(number, (owner, work, waker));
    }

    pub fn sleep(&self, us: u64) -> impl Future<Output = ()> + Send + Unpin + use<Owner> {
        let (timer, due) = oneshot::channel();
        let mut state = self.state.lock();
        state.last_number += 1;
        let key = (state.now_us.saturating_add(us), state.last_number);
        state.timers.insert(key, timer);
        due.map(drop)
    }

    /// When the next timer is due for which a task still waits.
    pub fn next_timer_us(&self) -> Option<u64> {
        let timers = &mut self.state.lock().timers;
        while timers.first_key_value()?.1.is_canceled() {
            timers.pop_first();
        }
        timers.first_key_value().map(|((due_us, _), _)| *due_us)
    }

    /// Sets the clock, and completes the timers that are due.
    pub fn advance_to(&self, now_us: u64) {
        let mut state = self.state.lock();
        state.now_us = now_us;
        while let Some(timer) = state.timers.first_entry().filter(|timer| timer.key().0 <= now_us) {
            timer.remove();
        }
    }

    /// The next task that was woken, with its owner. Pass it to `poll` or to `postpone`.
    pub fn next_woken(&self) -> Option<(u64, Owner)> {
        loop {
            let number = self.woken.lock().pop_front()?;
            if let Some((owner, ..)) = self.state.lock().tasks.get(&number) {
                return Some((number, owner.clone()));
            }
        }
    }

    pub fn poll(&self, number: u64) {
        let task = self.state.lock().tasks.remove(&number);
        let Some((owner, mut work, waker)) = task else { return };
        if work.poll_unpin(&mut Context::from_waker(&waker)).is_pending() {
            self.state.lock().tasks.insert(number, (owner, work, waker));
        }
    }

    /// Returns work that wakes the task again after a time.
    pub fn postpone(&self, number: u64, us: u64) -> BoxFuture<'static, ()>
    where
        Owner: 'static,
    {
        let woken = self.woken.clone();
        self.sleep(us).map(move |()| woken.lock().push_back(number)).boxed()
    }

    /// Drops the tasks of some owners.
    pub fn cancel(&self, is_cancelled: impl Fn(&Owner) -> bool) {
        let mut state = self.state.lock();
        let cancelled: Vec<_> =
            state.tasks.extract_if(.., |_, (owner, ..)| is_cancelled(owner)).collect();
        // A task may use the executor while it is dropped.
        drop(state);
        drop(cancelled);
    }
}

/// What memory hosts share: the clock, the object stores, and the remotes that they can reach.
#[derive(Default)]
pub struct Machine(pub(super) Arc<Parts>);

#[derive(Default)]
pub(super) struct Parts {
    pub executor: Executor<()>,
    pub stores: Mutex<BTreeMap<String, Arc<MemoryObjects>>>,
    /// The remotes, by name.
    pub remotes: Mutex<BTreeMap<String, Arc<dyn Remote>>>,
    /// The remotes that any host has tried to reach.
    pub dialled: Mutex<Vec<String>>,
}

impl Machine {
    /// Runs all tasks until `work` has completed. Panics if it waits for something that never
    /// happens.
    pub fn run<T>(&self, work: impl Future<Output = T>) -> T {
        let executor = &self.0.executor;
        let mut work = std::pin::pin!(work);
        let woken = Arc::new(Mutex::new(VecDeque::new()));
        let waker = Waker::from(Arc::new(TaskWaker(0, woken.clone())));
        loop {
            if let Poll::Ready(result) = work.poll_unpin(&mut Context::from_waker(&waker)) {
                return result;
            }
            while woken.lock().pop_front().is_none() {
                match executor.next_woken() {
                    Some((task, ())) => executor.poll(task),
                    None => {
                        executor.advance_to(executor.next_timer_us().expect("the work is stuck"))
                    }
                }
            }
        }
    }

    /// Runs all tasks for this time.
    pub fn pass(&self, ms: u64) {
        self.run(self.0.executor.sleep(ms * 1_000));
    }

    /// Lets this time pass without running a task, as if the machine were suspended.
    pub fn suspend(&self, ms: u64) {
        self.0.executor.advance_to(self.0.executor.now_us() + ms * 1_000);
    }

    pub fn store(&self, url: &str) -> Arc<MemoryObjects> {
        self.0.store(url)
    }

    /// Shares a store with another machine.
    pub fn add_store(&self, url: &str, store: Arc<MemoryObjects>) {
        self.0.stores.lock().insert(url.to_owned(), store);
    }

    /// The URLs of all stores that a host has opened.
    pub fn opened_stores(&self) -> Vec<String> {
        self.0.stores.lock().keys().cloned().collect()
    }

    pub fn add_remote(&self, name: &str, remote: Arc<dyn Remote>) {
        self.0.remotes.lock().insert(name.to_owned(), remote);
    }

    /// The names of all remotes that a host has tried to reach.
    pub fn dialled(&self) -> Vec<String> {
        self.0.dialled.lock().clone()
    }
}

impl Parts {
    pub fn store(&self, url: &str) -> Arc<MemoryObjects> {
        self.stores.lock().entry(url.to_owned()).or_default().clone()
    }
}

/// Breaks reference cycles: tasks and remotes refer to their hosts, and the hosts refer to the
/// machine.
impl Drop for Machine {
    fn drop(&mut self) {
        self.0.executor.cancel(|()| true);
        self.0.remotes.lock().clear();
    }
}
