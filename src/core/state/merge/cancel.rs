//! Cancels a merge, a restore or a load.
//!
//! The Raft log orders a cancellation before or after the entry that publishes. So it either rolls
//! back everything or comes too late, and its reply says which.

use ratoon_model::proto::v1::cancel_merge_request::Which;
use ratoon_model::types::{Code, CollectionName, Failure, LayerId, Name, Permission, Scope};

use super::ROW_COST_BYTES;
use super::messages::Merge;
use super::messages::merge::Phase;
use crate::state::apply::Execution;
use crate::state::error::{RequestError, StateError};
use crate::state::key::Key;
use crate::state::rows;

impl Execution<'_> {
    /// Cancels a merge, a restore or a load. Returns false if none is running.
    pub fn cancel_merge(&mut self, namespace: &Name, which: &Which) -> Result<bool, RequestError> {
        let Some(mut merge) = self.find_merge(namespace, which)? else {
            return Ok(false);
        };
        if let Some(client) = &self.client
            && !merge.is_of(self.client_name())
        {
            let target: Scope = merge.status_mut().target.parse()?;
            client.require_indirect(
                &target.namespace,
                Permission::Own,
                "the target of the merge",
            )?;
        }
        let message = format!("the {} was cancelled; nothing was changed", merge.kind().name());
        let failure = Failure::new(Code::Cancelled, message);
        match merge.phase() {
            Phase::Failing | Phase::Clearing => {}
            Phase::Receiving => {
                merge.fail(&failure);
                self.stop_receiving(&merge)?;
            }
            Phase::Staging | Phase::Restarting => {
                merge.fail(&failure);
                self.transaction.put_message(&Key::Merge(merge.began_index()), &merge);
            }
        }
        self.starts_work = true;
        Ok(true)
    }

    fn find_merge(&self, namespace: &Name, which: &Which) -> Result<Option<Merge>, RequestError> {
        match which {
            Which::BeganIndex(index) => {
                let merge = rows::message::<Merge>(&self.transaction, &Key::Merge(*index))?;
                let merge = merge.filter(|merge| merge.namespace == namespace.as_str());
                Ok(merge.filter(|merge| merge.phase() != Phase::Clearing))
            }
            Which::Target(name) => {
                let target = CollectionName::parse(namespace.as_str(), name)?;
                let layer = self.collection(&target)?.layer;
                Ok(self.merge_into(layer)?)
            }
        }
    }

    fn merge_into(&self, layer: LayerId) -> Result<Option<Merge>, StateError> {
        for row in rows::merges().rows(&self.transaction) {
            let (_, row) = row?;
            self.count_metadata((ROW_COST_BYTES + row.0.len()) as u64);
            let merge: Merge = rows::decode_message(row)?;
            if merge.parts.iter().any(|part| part.target_layer == layer) {
                return Ok(Some(merge));
            }
        }
        Ok(None)
    }
}
