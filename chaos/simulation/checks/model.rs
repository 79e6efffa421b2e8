//! Compares the cluster with the model: the responses in a replay of the log, the responses that
//! callers received, and the final state with its history. Covers namespaces, collections, clones,
//! expiry, garbage collection and sessions.
//!
//! The model applies the committed log entry by entry. The command generator also uses the model,
//! to find existing collections and keys.

use std::collections::BTreeMap;

use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use ratoon_history::random::Random;
use ratoon_model::codec;
use ratoon_model::kv::View;
use ratoon_model::types::{Command, Committed, EncodedResponse, Failure, Index, Payload};

use super::yielding::Yielding;
use crate::cluster::{EPOCH_MS, changes, collection};
use crate::model::draw::{Draw, is_about_collection};
use crate::model::fields::{collection_in, decode_valid};
use crate::model::reads;
use crate::model::reference::{Actual, Answer, Prediction, Reference, agree};

/// Number of random reads in each check of a final state.
const READS: usize = 30;

pub struct Model {
    /// Whether only the clients' collection is modelled. That is so when file or replication
    /// workloads change collections too; they have their own checks.
    pub is_limited_to_clients: bool,
    /// `None` until the cluster is founded.
    pub yielding: Option<Yielding>,
    reference: Reference,
    /// Whether the model must ask for the feature level before the next entry.
    may_have_new_level: bool,
    /// The model's response to each entry; None: it does not model the command.
    answers: Vec<Option<Answer>>,
    /// Requests that were acknowledged to a caller, with their responses, by index.
    acknowledged: BTreeMap<Index, (Bytes, EncodedResponse)>,
}

impl Default for Model {
    fn default() -> Self {
        Model {
            is_limited_to_clients: false,
            yielding: None,
            reference: Reference::new(EPOCH_MS),
            may_have_new_level: true,
            answers: Vec::new(),
            acknowledged: BTreeMap::new(),
        }
    }
}

impl Model {
    /// Applies the entries committed since the last call.
    pub fn follow(&mut self, entries: &[Committed]) -> Result<&Reference> {
        for (position, entry) in entries.iter().enumerate().skip(self.answers.len()) {
            let answer = self
                .apply(&entries[..position], entry)
                .with_context(|| format!("entry {}", entry.index))?;
            self.answers.push(answer);
        }
        Ok(&self.reference)
    }

    fn apply(&mut self, earlier: &[Committed], entry: &Committed) -> Result<Option<Answer>> {
        ensure!(entry.index == self.reference.index() + 1, "the model lacks the previous entry");
        if std::mem::take(&mut self.may_have_new_level)
            && let Some(yielding) = &mut self.yielding
        {
            self.reference.level = yielding.level_after(earlier)?;
        }

        let (Payload::Command(bytes) | Payload::ConfChange { context: bytes, .. }) = &entry.payload
        else {
            self.reference.skip(0);
            return Ok(None);
        };
        if bytes.is_empty() {
            self.reference.skip(0);
            return Ok(None);
        }
        let (time, request) = codec::decode_entry(bytes.clone())?;
        if request.is_empty() {
            self.reference.skip(time.as_millis());
            return Ok(Some((entry.index, Ok(Prediction::Done))));
        }
        let request = match decode_valid(request) {
            Ok(request) => request,
            Err(error) => {
                self.reference.skip(time.as_millis());
                return Ok(Some((entry.index, Err(Failure::from(error).code))));
            }
        };
        self.may_have_new_level = matches!(request.command, Command::RaiseFeatureLevel(_));
        let is_of_others = |command: &Command| match command {
            Command::CreateCollection(create) => collection_in(&create.collection) != collection(),
            Command::Batch(_) => !changes(command, &collection()),
            Command::OpenSession(_) | Command::StepClock(_) => false,
            _ => request.session.is_none(),
        };
        if self.is_limited_to_clients && is_of_others(&request.command) {
            self.reference.skip(time.as_millis());
            return Ok(None);
        }

        if let Command::Expire(expire) = &request.command
            && let Some(yielding) = &mut self.yielding
            && self.reference.may_any_tag_yield()
        {
            let tags = yielding.after(earlier, expire.lacks_space)?.into_iter();
            self.reference.yielding = tags.map(|tag| (tag.collection_id.0, tag.name)).collect();
        } else {
            self.reference.yielding.clear();
        }
        let answer = self.reference.apply(time.as_millis(), &request);
        Ok(is_modelled(&request.command).then_some(answer))
    }

    /// Called when a caller received the response to a request that was executed at this index.
    pub fn acknowledged(&mut self, index: Index, request: Bytes, reply: EncodedResponse) {
        self.acknowledged.insert(index, (request, reply));
    }

    /// Checks the response to an entry in a replay of the log. `position` is the position of the
    /// entry in the log.
    pub fn check(&self, position: usize, entry: &Committed, actual: &Actual) -> Result<()> {
        if let Some((request, reply)) = self.acknowledged.get(&entry.index) {
            let Payload::Command(bytes) = &entry.payload else { bail!("a command is lost") };
            ensure!(codec::decode_entry(bytes.clone())?.1 == *request, "a command is lost");
            ensure!(actual.1.as_ref() == Ok(reply), "a caller received {reply:?}, not {actual:?}");
        }
        match &self.answers[position] {
            Some(expected) => agree(actual, expected),
            None => Ok(()),
        }
    }

    /// Checks the final state and history of a replica that has applied the whole log.
    pub fn check_state(&self, view: &dyn View) -> Result<()> {
        let last = self.reference.index();
        ensure!(
            self.acknowledged.keys().all(|index| *index <= last),
            "an acknowledged command is lost"
        );
        if self.is_limited_to_clients {
            return Ok(());
        }
        let mut figures = Default::default();
        reads::check_all(view, &self.reference, &mut figures)?;
        let mut random = Random::new(last);
        for _ in 0..READS {
            let mut draw = Draw { random: &mut random, model: &self.reference };
            reads::check_some(view, &mut draw, &mut figures)?;
        }
        Ok(())
    }
}

/// Whether the model covers a command. Nodes, join tokens and pins are not modelled.
/// `workloads::replication` is the model of merges and replication.
fn is_modelled(command: &Command) -> bool {
    is_about_collection(command)
        || matches!(
            command,
            Command::CreateNamespace(_)
                | Command::DropNamespace(_)
                | Command::CreateClone(_)
                | Command::CreateTag(_)
                | Command::DropTag(_)
                | Command::CreateClient(_)
                | Command::UpdateClient(_)
                | Command::DropClient(_)
                | Command::Purge(_)
                | Command::TrimChanges(_)
                | Command::TrimTimes(_)
                | Command::CopyBelow(_)
                | Command::EndCopy(_)
                | Command::AdvanceLayer(_)
                | Command::DeleteRange(_)
                | Command::Batch(_)
                | Command::OpenSession(_)
                | Command::StepClock(_)
                | Command::ComputeDigest(_)
        )
}
