//! What a replacing load must remove, computed from the whole collection in the entry that publishes it.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Result, ensure};
use bytes::Bytes;
use ratoon_model::proto::v1;
use ratoon_model::proto::v1::replacement::RemovedMax;

pub struct Replacement {
    intent: v1::Replacement,
    named: BTreeSet<Bytes>,
}

impl Replacement {
    pub fn new(intent: v1::Replacement) -> Replacement {
        Replacement { intent, named: BTreeSet::new() }
    }

    pub fn receive(&mut self, run: &v1::LoadRequest) {
        self.named.extend(run.records.iter().map(|record| record.key.clone()));
        for list in run.keys.iter().chain(&run.kept_keys) {
            self.named.extend(list.iter().map(Bytes::copy_from_slice));
        }
    }

    /// Removes the records that no run has named. Fails if the load should have been refused.
    pub fn publish(&self, records: &mut BTreeMap<Bytes, Bytes>, reported: u64) -> Result<()> {
        let v1::Replacement { prefix, removed_max, allow_empty } = &self.intent;
        ensure!(*allow_empty || !self.named.is_empty(), "a load replaces records with nothing");
        let existing = records.keys().filter(|key| key.starts_with(prefix)).count() as u64;
        let before = records.len();
        records.retain(|key, _| !key.starts_with(prefix) || self.named.contains(key));
        let removed = (before - records.len()) as u64;
        let is_permitted = match *removed_max {
            None => true,
            Some(RemovedMax::Records(limit)) => removed <= limit,
            Some(RemovedMax::PartsPerMillion(parts)) => {
                removed * 1_000_000 <= existing * u64::from(parts)
            }
        };
        ensure!(
            is_permitted,
            "a load removes {removed} of {existing} records despite {removed_max:?}"
        );
        ensure!(reported == removed, "a load reports {reported} removals instead of {removed}");
        Ok(())
    }
}
