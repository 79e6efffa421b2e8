//! Tells the model which temporary tags yield to writers. That depends on the bytes that old versions
//! take, which only the real state machine knows.

use anyhow::Result;
use ratoon_core::FEATURES;
use ratoon_core::store::State;
use ratoon_core::store::history::temporary_tags::{TemporaryTag, yielding_tags};
use ratoon_model::kv::Batch;
use ratoon_model::storage::StateStorage;
use ratoon_model::storage::memory::MemoryState;
use ratoon_model::types::{Committed, FeatureLevel};

/// A replica that applies the log only when it is asked.
pub struct Yielding {
    state: State,
    db: MemoryState,
    followed: usize,
}

impl Yielding {
    pub fn begin(first: &MemoryState) -> Result<Yielding> {
        let db = MemoryState::from_checkpoint(&first.checkpoint()?);
        Ok(Yielding { state: State::load(&db.latest(), FEATURES)?, db, followed: 0 })
    }

    /// The tags that yield to an `Expire` which follows `entries`, the whole log so far.
    pub fn after(&mut self, entries: &[Committed], lacks_space: bool) -> Result<Vec<TemporaryTag>> {
        self.follow(entries)?;
        Ok(yielding_tags(&self.db.latest(), FEATURES, lacks_space)?)
    }

    /// The feature level after `entries`, the whole log so far. The model knows no nodes, and so
    /// cannot tell whether an upgrade succeeds.
    pub fn level_after(&mut self, entries: &[Committed]) -> Result<FeatureLevel> {
        self.follow(entries)?;
        Ok(self.state.feature_level())
    }

    fn follow(&mut self, entries: &[Committed]) -> Result<()> {
        for entry in &entries[self.followed..] {
            let mut batch = Batch::default();
            self.state.apply(&self.db.latest(), &mut batch, entry)?;
            self.db.write(&batch)?;
        }
        self.followed = entries.len();
        Ok(())
    }
}
