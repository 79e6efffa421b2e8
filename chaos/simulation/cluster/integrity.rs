//! Runs the tasks of `ratoon_core::integrity` in a node. What they wait for becomes events.

use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Waker};

use anyhow::Result;
use async_trait::async_trait;
use futures::FutureExt;
use futures::channel::oneshot::{self, Sender};
use futures::future::{FusedFuture, join4};
use ratoon_core::files::PackId;
use ratoon_core::integrity::{self, Host, ScrubAnswer, ScrubCall, ScrubOptions};
use ratoon_core::kv::{KvError, View};
use ratoon_core::raft::{Answer, Condition, Input, RequestId};
use ratoon_core::replica::{AddressBook, Live, calls};
use ratoon_core::storage::memory::{MemoryState, MemoryStorage};
use ratoon_core::storage::{StateStorage, Storage};
use ratoon_core::types::{Code, Command, CommitTime, Failure, Index, NodeId, Role};
use slog::Logger;

use super::calls::Origin;
use super::machine::{CallFor, MachineEvent};
use super::{Ask, World};
use crate::files::{Woken, at_once};

pub type Reply<T> = Sender<Result<T, Failure>>;

pub struct Tasks {
    pub host: Arc<NodeHost>,
    /// The requests after this one have arrived at a quarantined node.
    pub refuses_after: Option<RequestId>,
    all: Pin<Box<dyn FusedFuture<Output = ()>>>,
    woken: Arc<Woken>,
}

enum Effect {
    Sleep(u64, Sender<()>),
    Call(NodeId, ScrubCall, Reply<ScrubAnswer>),
    Propose(Command, Reply<Answer>),
    Report { condition: Condition, is_doubted: bool },
    Restart,
}

#[derive(Default)]
struct Mailbox {
    elapsed_ms: u64,
    now: CommitTime,
    leads: bool,
    effects: Vec<Effect>,
}

pub struct NodeHost {
    id: NodeId,
    options: ScrubOptions,
    logger: Logger,
    live: Arc<Live<MemoryState>>,
    storage: MemoryStorage,
    book: Arc<AddressBook>,
    remains: Option<MemoryState>,
    mailbox: Mutex<Mailbox>,
}

impl NodeHost {
    fn lock(&self) -> MutexGuard<'_, Mailbox> {
        self.mailbox.lock().expect("a panic ends the simulation")
    }

    async fn request<T>(&self, effect: impl FnOnce(Reply<T>) -> Effect) -> Result<T, Failure> {
        let (reply, result) = oneshot::channel();
        self.lock().effects.push(effect(reply));
        result.await.expect("every request is answered")
    }
}

#[async_trait]
impl Host for NodeHost {
    type State = MemoryState;

    fn id(&self) -> NodeId {
        self.id
    }

    fn options(&self) -> ScrubOptions {
        self.options
    }

    fn logger(&self) -> &Logger {
        &self.logger
    }

    fn live(&self) -> &Live<MemoryState> {
        &self.live
    }

    fn storage(&self) -> &impl Storage {
        &self.storage
    }

    fn nodes(&self) -> Vec<NodeId> {
        self.book.all().into_iter().map(|(node, _)| node).collect()
    }

    fn leads(&self) -> bool {
        self.lock().leads
    }

    fn now(&self) -> CommitTime {
        self.lock().now
    }

    fn elapsed_ms(&self) -> u64 {
        self.lock().elapsed_ms
    }

    async fn sleep(&self, ms: u64) {
        let (timer, due) = oneshot::channel();
        self.lock().effects.push(Effect::Sleep(ms, timer));
        due.map(drop).await;
    }

    async fn call(&self, node: NodeId, call: ScrubCall) -> Result<ScrubAnswer, Failure> {
        self.request(|reply| Effect::Call(node, call, reply)).await
    }

    async fn propose(&self, command: Command) -> Result<Index, Failure> {
        match self.request(|reply| Effect::Propose(command, reply)).await? {
            Answer::Applied(index, _) => Ok(index),
            other => panic!("a proposal is answered with {other:?}"),
        }
    }

    fn report(&self, condition: Condition, is_doubted: bool) {
        self.lock().effects.push(Effect::Report { condition, is_doubted });
    }

    fn refresh(&self) -> Result<(), KvError> {
        Ok(())
    }

    async fn verify_pack(&self, _: PackId) -> Result<bool, Failure> {
        unreachable!("only the simulation of files has packs")
    }

    fn remains(&self) -> Option<Arc<dyn View>> {
        self.remains.as_ref().map(MemoryState::view)
    }

    /// The worst that a salvaged state can be: it is readable, and lacks every row.
    fn salvage(&self) -> Option<Arc<dyn View>> {
        self.elapsed_ms().is_multiple_of(2).then(|| MemoryState::new().view())
    }

    fn begin_rebuild(&self) -> Result<MemoryState, Failure> {
        Ok(MemoryState::new())
    }

    fn finish_rebuild(&self, state: MemoryState, index: Index) -> Result<(), Failure> {
        Ok(self.storage.directory().finish_rebuild(&state, index).map_err(KvError::from)?)
    }

    fn restart(&self) {
        self.lock().effects.push(Effect::Restart);
    }
}

impl World {
    pub(super) fn start_integrity(&mut self, id: NodeId) {
        let Some(options) = self.rot.as_ref().map(|rot| rot.options) else { return };
        let (logger, machine) = (self.logger.new(slog::o!("node" => id.0)), self.machine_mut(id));
        let (storage, remains, process) =
            (machine.disk.data.clone(), machine.disk.state(), machine.alive());
        let (live, book, mailbox) = (process.live.clone(), process.book.clone(), Mutex::default());
        let host =
            Arc::new(NodeHost { id, options, logger, live, storage, book, remains, mailbox });
        let (own, woken) = (host.clone(), Arc::new(Woken::default()));
        let all = async move {
            use integrity::{check_own, monitor, repair, scrub};
            join4(monitor(&*own), scrub(&*own), check_own(&*own), repair(&*own)).await;
        };
        Waker::from(woken.clone()).wake();
        process.integrity =
            Some(Tasks { host, refuses_after: None, all: Box::pin(all.fuse()), woken });
    }

    pub(super) fn answer_scrub(
        &mut self,
        node: NodeId,
        call: ScrubCall,
    ) -> Result<ScrubAnswer, Failure> {
        let tasks = self.machine(node).process.as_ref().and_then(|it| it.integrity.as_ref());
        let tasks = tasks.ok_or_else(|| Failure::new(Code::Unavailable, "it is down"))?;
        at_once(integrity::answer(&*tasks.host, call))
    }

    /// Polls the tasks that the last event has woken.
    pub(super) fn run_integrity(&mut self) -> Result<()> {
        let mut effects = Vec::new();
        for (node, machine) in &mut self.machines {
            let (now, runs) =
                (machine.now(self.now_us), machine.paused_until(self.now_us).is_none());
            let Some(process) = machine.process.as_mut().filter(|_| runs) else { continue };
            let Some(tasks) = process.integrity.as_mut().filter(|it| it.woken.take()) else {
                continue;
            };
            *tasks.host.lock() = Mailbox {
                elapsed_ms: now.monotonic_ms,
                now: process.commit_clock.now(now),
                leads: process.core.status().role == Role::Leader,
                effects: Vec::new(),
            };
            let _endless =
                tasks.all.poll_unpin(&mut Context::from_waker(&tasks.woken.clone().into()));
            effects.extend(tasks.host.lock().effects.drain(..).map(|effect| (*node, effect)));
        }
        effects.into_iter().try_for_each(|(node, effect)| self.take_effect(node, effect))
    }

    fn take_effect(&mut self, node: NodeId, effect: Effect) -> Result<()> {
        if self.machine(node).process.is_none() || self.halts_by_disk(node)? {
            return Ok(());
        }
        let process = self.machine_mut(node).alive();
        match effect {
            Effect::Sleep(ms, timer) => {
                self.push_machine(node, 1 + ms * 1000, MachineEvent::Timer(timer))
            }
            Effect::Call(to, call, reply) => {
                self.call(node, to, calls::encode_scrub(call), CallFor::Scrub(reply))
            }
            Effect::Propose(command, reply) => {
                let request = calls::proposal(&command.into());
                let request_id =
                    process.add_request(Origin::Scrub(reply), Ask::Request(request.clone()));
                self.report(node, Input::Client { request_id, request, forwarded: false });
            }
            Effect::Report { condition, is_doubted } => {
                let last = (condition >= Condition::Quarantined).then_some(process.next_request_id);
                if let Some(tasks) = &mut process.integrity {
                    tasks.refuses_after = last.map(|last| tasks.refuses_after.unwrap_or(last));
                }
                self.trace.note(self.now_us, node, "condition", [condition as u64]);
                self.figures.freezes += u64::from(condition == Condition::Frozen);
                self.report(node, Input::Health { condition, is_doubted });
            }
            Effect::Restart => {
                self.crash(node)?;
                self.boot_after(node, 1_000);
            }
        }
        Ok(())
    }
}
