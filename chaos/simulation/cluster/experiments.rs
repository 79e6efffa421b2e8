//! Sends random commands of all kinds: clones, batches across collections, patches, expiring
//! records, tags, drops and restores.
//!
//! No command waits for the response to another. The model checks all responses after it has
//! applied the whole log.

use anyhow::Result;
use ratoon_core::FEATURES;
use ratoon_core::replica::calls;
use ratoon_model::codec::encode_request;
use ratoon_model::proto::v1;
use ratoon_model::types::{CollectionName, Command, NodeId, Request};
use ratoon_raft::Answer;

use super::clients::{Caller, Response, collection};
use super::{Ask, Cluster, Event};
use crate::model::draw::Draw;

/// Maximum number of concurrent commands, so that a hanging node does not accumulate them.
const WAITING_MAX: usize = 20;
/// A command without a response is abandoned after this time.
const PATIENCE_US: u64 = 10_000_000;

impl Cluster {
    /// Sends a command to some node, and ignores the response.
    pub fn propose(&mut self, command: impl Into<Command>) {
        let node = self.some_node();
        let attempt = self.name();
        let proposal = calls::proposal(FEATURES, &command.into().into());
        self.ask(Caller::Experimenter, attempt, node, Ask::Request(proposal));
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
        let node = self.some_node();
        let attempt = self.name();
        self.trace.describe(now_us, node, || format!("experiment {attempt}: {command:?}"));
        let request = Request { session: None, client, command };
        self.experiments.insert(attempt, (now_us, encode_request(&request)));
        self.ask(
            Caller::Experimenter,
            attempt,
            node,
            Ask::Request(calls::proposal(FEATURES, &request)),
        );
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
    let is_named = |field: &Option<v1::CollectionName>| *field == Some(name.into());
    match command {
        Command::Batch(batch) => batch.writes.iter().any(|write| is_named(&write.collection)),
        Command::DeleteRange(range) => is_named(&range.collection),
        Command::ConfigureCollection(configure) => is_named(&configure.collection),
        Command::DropCollection(drop) => is_named(&drop.collection),
        Command::RenameCollection(rename) => is_named(&rename.from),
        _ => false,
    }
}
