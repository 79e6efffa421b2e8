//! The reference replica, which has no faults. It applies the committed log and remembers the state
//! after every entry.

use std::fmt;
use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use ratoon_core::FEATURES;
use ratoon_core::features::mirrors::messages::Page;
use ratoon_core::store::State;
use ratoon_model::codec::decode_entry;
use ratoon_model::kv::{Batch, View};
use ratoon_model::proto::internal::v1::ReceivePage;
use ratoon_model::storage::StateStorage;
use ratoon_model::storage::memory::{MemoryCheckpoint, MemoryState};
use ratoon_model::types::{Command, EncodedResponse, Failure, Index, Payload};

use super::Cluster;
use crate::model::fields::decode_valid;

/// A committed entry with its result.
pub struct Entry {
    pub index: Index,
    pub command: Option<Command>,
    pub reply: Result<EncodedResponse, Failure>,
    /// The state after the entry.
    pub state: MemoryCheckpoint,
}

impl fmt::Display for Entry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let index = self.index;
        let reply = self.reply.as_ref().map_err(|failure| failure.code);
        match &self.command {
            Some(Command::ReceivePage(ReceivePage { page, .. })) => {
                let page = <Page as prost::Message>::decode(&page[..]);
                write!(f, "{index}: {reply:?} for {page:?}")
            }
            command => write!(f, "{index}: {reply:?} for {:.600}", format!("{command:?}")),
        }
    }
}

pub struct Reference {
    state: State,
    db: MemoryState,
    /// The entries, from the first index of the cluster on.
    entries: Vec<Arc<Entry>>,
}

impl Reference {
    pub fn index(&self) -> Index {
        self.state.applied()
    }

    pub fn state(&self) -> &State {
        &self.state
    }

    pub fn newest(&self) -> Arc<dyn View> {
        self.db.view()
    }

    /// Returns the first index of the cluster: 1, unless it has taken over from another cluster.
    pub fn first_index(&self) -> Index {
        self.entries[0].index
    }

    pub fn first(&self) -> Arc<dyn View> {
        self.entries[0].state.view()
    }

    pub fn entry(&self, index: Index) -> Option<Arc<Entry>> {
        self.entries.get(index.checked_sub(self.first_index())? as usize).cloned()
    }

    pub fn check_restart(&self) -> Result<()> {
        ensure!(
            State::load(&self.db.latest(), FEATURES)? == self.state,
            "a restart would load another state"
        );
        Ok(())
    }
}

impl Cluster {
    /// Starts the reference replica. Call it before the first step.
    pub fn begin_reference(&mut self) -> Result<()> {
        let founder = self.machines.values().next().context("no node")?;
        let first = founder.disk.state().context("no state")?.checkpoint()?;
        let state = State::load(&*first.view(), FEATURES)?;
        let db = MemoryState::from_checkpoint(&first);
        let entry = Entry {
            index: state.applied(),
            command: None,
            reply: Ok(EncodedResponse::default()),
            state: first,
        };
        self.reference = Some(Reference { state, db, entries: vec![Arc::new(entry)] });
        Ok(())
    }

    /// Returns the reference replica, as of the last call of `follow_log`.
    pub fn reference(&self) -> &Reference {
        self.reference.as_ref().expect("the world begins it for every workload that needs it")
    }

    /// Applies the entries that were committed since the last call.
    pub fn follow_log(&mut self) -> Result<()> {
        self.checks.follow_accounting()?;
        let Some(Reference { state, db, entries }) = &mut self.reference else { return Ok(()) };
        while let Some(committed) = self.checks.entry(state.applied() + 1) {
            let mut batch = Batch::default();
            let reply = state.apply(&db.latest(), &mut batch, committed)?.reply;
            db.write(&batch)?;
            let command = match &committed.payload {
                Payload::Command(entry) => {
                    let request = decode_valid(decode_entry(entry.clone())?.1);
                    request.ok().map(|request| request.command)
                }
                Payload::Empty | Payload::ConfChange { .. } => None,
            };
            let entry = Entry { index: committed.index, command, reply, state: db.checkpoint()? };
            entries.push(Arc::new(entry));
        }
        Ok(())
    }

    /// The state of the snapshot that has these parts.
    pub fn snapshot_with(&self, parts: &[bytes::Bytes]) -> Option<MemoryState> {
        let stored = self.contents.values().find(|stored| stored.parts == parts)?;
        Some(MemoryState::from_checkpoint(&stored.checkpoint))
    }
}
