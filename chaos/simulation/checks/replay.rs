//! Replays the committed log on an empty state, to compute the correct responses of the replicas.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use ratoon_core::FEATURES;
use ratoon_core::features::integrity::{ContentDigest, content_digest};
use ratoon_core::store::{Genesis, State, genesis};
use ratoon_model::codec;
use ratoon_model::kv::Batch;
use ratoon_model::storage::StateStorage;
use ratoon_model::storage::memory::MemoryState;
use ratoon_model::types::{
    Action, Command, Committed, EncodedResponse, Failure, Index, Payload, Request, SessionSequence,
    WriteBatch,
};

use super::DIGEST_EVERY;
use super::digests::Digests;
use super::model::Model;
use crate::cluster;

/// The correct results of a committed log.
#[derive(Default)]
pub struct Replay {
    /// Executed batches with their responses, by index.
    pub executed: BTreeMap<Index, (WriteBatch, Result<EncodedResponse, Failure>)>,
    /// The versions of each key, oldest first: index and value; None: deleted.
    pub versions: BTreeMap<Vec<u8>, Vec<(Index, Option<Bytes>)>>,
    /// Content of the state at the requested indexes.
    pub contents: BTreeMap<Index, ContentDigest>,
}

impl Replay {
    /// Applies all entries, and compares the digests with the digests that replicas computed.
    pub fn run(
        founded: &Genesis,
        entries: &[Committed],
        digests: &Digests,
        indexes: &BTreeSet<Index>,
        model: &Model,
    ) -> Result<Self> {
        let db = MemoryState::new();
        db.write(&genesis(founded))?;
        let mut state = State::load(&*db.view(), FEATURES)?;
        let mut replay = Replay::default();
        let mut done_in_sessions = BTreeSet::new();
        if indexes.contains(&state.applied()) {
            replay.contents.insert(state.applied(), content_digest(&*db.view())?);
        }
        for (position, entry) in entries.iter().enumerate() {
            let mut batch = Batch::default();
            let outcome = state
                .apply(&db.latest(), &mut batch, entry)
                .with_context(|| format!("replaying entry {}", entry.index))?;
            db.write(&batch)?;
            let actual = (outcome.index, outcome.reply.clone().map_err(|failure| failure.code));
            model.check(position, entry, &actual).with_context(|| {
                format!("replaying entry {}, with the outcome {:?}", entry.index, outcome.reply)
            })?;
            if let Some((sequence, writes)) = writes_of(entry)
                && outcome.index == entry.index
            {
                let sequence = sequence.map(|it| (it.session, it.sequence));
                ensure!(
                    outcome.reply.is_err() || sequence.is_none_or(|it| done_in_sessions.insert(it)),
                    "entry {} repeats a sequence number that was already executed: {sequence:?}",
                    entry.index
                );
                replay.record(entry.index, writes, outcome.reply);
            }
            let is_due = entry.index.is_multiple_of(DIGEST_EVERY);
            let known = if is_due { digests.at(entry.index) } else { None };
            let is_wanted = indexes.contains(&entry.index);
            if known.is_none() && !is_wanted {
                continue;
            }
            let content = content_digest(&*db.view())?;
            if let Some((digest, node)) = known {
                ensure!(
                    content == *digest,
                    "node {node} held {digest:?}, but a replay of the log holds {content:?}"
                );
            }
            if is_wanted {
                replay.contents.insert(entry.index, content);
            }
        }
        model.check_state(&*db.view()).context("after all entries")?;
        Ok(replay)
    }

    /// The value that a key had at an index, with the index of its write.
    pub fn value_at(&self, key: &[u8], index: Index) -> Option<(Index, Bytes)> {
        let versions = self.versions.get(key)?;
        let (version, value) = versions.iter().rev().find(|(version, _)| *version <= index)?;
        value.clone().map(|value| (*version, value))
    }

    fn record(&mut self, index: Index, batch: WriteBatch, reply: Result<EncodedResponse, Failure>) {
        if reply.is_ok() {
            for write in &batch.writes {
                let value = match &write.action {
                    Action::Put { value, .. } => Some(value.clone()),
                    Action::Delete => None,
                    Action::Check => continue,
                    Action::Patch { .. } | Action::Increment { .. } => {
                        unreachable!("clients of this collection send only whole values")
                    }
                };
                self.versions.entry(write.key.to_vec()).or_default().push((index, value));
            }
        }
        self.executed.insert(index, (batch, reply));
    }
}

fn writes_of(entry: &Committed) -> Option<(Option<SessionSequence>, WriteBatch)> {
    let Payload::Command(bytes) = &entry.payload else { return None };
    let (_, request) = codec::decode_entry(bytes.clone()).ok()?;
    let Request { session, command, client: _ } = codec::decode_request(request).ok()?;
    match command {
        command if !cluster::changes(&command, &cluster::collection()) => None,
        Command::Batch(batch) => Some((session, batch.try_into().ok()?)),
        _ => None,
    }
}
