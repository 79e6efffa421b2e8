//! Sends random commands of all kinds: clones, batches across collections, patches, expiring
//! records, tags, leases, drops and undrops.
//!
//! No command waits for the answer to another. The model checks all answers after it has applied
//! the whole log.

use std::sync::Arc;

use anyhow::Result;
use ratoon_core::codec::encode_request;
use ratoon_core::kv::View;
use ratoon_core::raft::Answer;
use ratoon_core::replica::calls;
use ratoon_core::storage::StateStorage;
use ratoon_core::types::{ClusterId, CollectionCommand, CollectionName, Command, NodeId, Request};

use super::clients::{Caller, Response, collection};
use super::{Ask, Event, World};
use crate::model::draw::Draw;
use crate::trace::{Listener, Trace};

/// Maximum number of concurrent commands, so that a hanging node does not accumulate them.
const WAITING_MAX: usize = 20;
/// A command without an answer is abandoned after this time.
const PATIENCE_US: u64 = 10_000_000;

impl World {
    /// A cluster whose random commands come from `pair`.
    pub fn paired(seed: u64, cluster: ClusterId) -> World {
        let silent = Listener::default();
        let mut world = World::new(seed, cluster, Trace::new(silent.clone()), silent.logger());
        (world.settings.load.experiments_ms, world.checks.model.is_paired) = (0, true);
        world
    }

    /// Sends a request to some node, and ignores the answer.
    pub fn propose_anywhere(&mut self, request: &Request) {
        let (node, attempt) = (self.some_node(), self.name());
        self.ask(Caller::Experimenter, attempt, node, Ask::Request(calls::proposal(request)));
    }

    /// The state of some node, if it has one.
    pub fn some_view(&mut self) -> Option<Arc<dyn View>> {
        let node = self.some_node();
        Some(self.machine(node).process.as_ref()?.live.current()?.1.view())
    }

    pub(super) fn plan_experiment(&mut self) {
        if self.settings.load.experiments_ms > 0 && !self.calm {
            let pause = self.random.interval(self.settings.load.experiments_ms * 1000);
            self.push(self.lull_us() + pause, Event::Experiment);
        }
    }

    pub(super) fn experiment(&mut self) -> Result<()> {
        self.plan_experiment();
        let now_us = self.now_us;
        self.experiments.retain(|_, (asked_us, _)| *asked_us + PATIENCE_US > now_us);
        if self.experiments.len() >= WAITING_MAX {
            return Ok(());
        }
        let mut draw = Draw { random: &mut self.random, model: self.checks.follow()? };
        let mut command = draw.command();
        while changes(&command, &collection()) {
            command = draw.command();
        }
        let client = draw.sender();
        let (node, attempt) = (self.some_node(), self.name());
        self.trace.describe(now_us, node, || format!("experiment {attempt}: {command:?}"));
        let request = Request { session: None, client, command };
        self.experiments.insert(attempt, (now_us, encode_request(&request)));
        self.ask(Caller::Experimenter, attempt, node, Ask::Request(calls::proposal(&request)));
        Ok(())
    }

    pub(super) fn experiment_answered(&mut self, attempt: u64, response: Response) {
        self.trace.describe(self.now_us, NodeId(0), || {
            format!("experiment {attempt} receives {response:?}")
        });
        let Some((_, request)) = self.experiments.remove(&attempt) else { return };
        if let Response::Answer(Ok(Answer::Applied(index, reply))) = response {
            self.figures.experiments += 1;
            self.checks.acknowledged(index, request, reply);
        }
    }
}

/// Whether a command might change the clients' collection. Cloning it changes nothing.
pub fn changes(command: &Command, name: &CollectionName) -> bool {
    match command {
        Command::Write(batch) => batch.writes.iter().any(|write| write.collection == *name),
        Command::DeleteRange(range) => range.collection == *name,
        Command::Collection(
            CollectionCommand::Configure { name: other, .. }
            | CollectionCommand::Drop { name: other, .. }
            | CollectionCommand::Truncate(other)
            | CollectionCommand::Rename { from: other, .. },
        ) => other == name,
        _ => false,
    }
}
