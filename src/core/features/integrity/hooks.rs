//! Records which nodes may get a state that no scrub has compared yet.

use super::state::note_uncompared;
use crate::store::StateError;
use crate::store::hooks::{Event, Feature};
use crate::store::transaction::Transaction;

pub struct Hooks;

impl Feature for Hooks {
    fn react(&self, tx: &mut Transaction<'_>, event: Event<'_>) -> Result<(), StateError> {
        match event {
            Event::LearnerAdded(node) | Event::SnapshotPinned(node) => note_uncompared(tx, node),
            _ => Ok(()),
        }
    }
}
