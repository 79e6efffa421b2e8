//! Cancels a merge, a restore or a load.
//!
//! The Raft log orders a cancellation before or after the entry that publishes. So it either rolls
//! back everything or comes too late, and its reply says which.

use prost::Message;
use ratoon_model::proto::v1::cancel_merge_request::Which;
use ratoon_model::types::{Code, CollectionName, Failure, LayerId, Name, Permission, Scope};
use ratoon_store::error::{RequestError, StateError};
use ratoon_store::transaction::Transaction;

use super::ROW_COST_BYTES;
use super::load::stop_receiving;
use super::messages::Merge;
use super::messages::merge::Phase;
use crate::tables::MERGES;

/// Cancels a merge, a restore or a load. Returns false if none is running.
pub fn cancel_merge(
    tx: &mut Transaction<'_>,
    namespace: &Name,
    which: &Which,
) -> Result<bool, RequestError> {
    let Some(mut merge) = find_merge(tx, namespace, which)? else {
        return Ok(false);
    };
    if let Some(client) = &tx.client
        && !merge.is_of(tx.client_name())
    {
        let target: Scope = merge.status_mut().target.parse()?;
        client.require_indirect(&target.namespace, Permission::Own, "the target of the merge")?;
    }
    let message = format!("the {} was cancelled; nothing was changed", merge.kind().name());
    let failure = Failure::new(Code::Cancelled, message);
    match merge.phase() {
        Phase::Failing | Phase::Clearing => {}
        Phase::Receiving => {
            merge.fail(&failure);
            stop_receiving(tx, &merge)?;
        }
        Phase::Staging | Phase::Restarting => {
            merge.fail(&failure);
            MERGES.put(tx, &merge.began_index(), &merge);
        }
    }
    tx.starts_work = true;
    Ok(true)
}

fn find_merge(
    tx: &Transaction<'_>,
    namespace: &Name,
    which: &Which,
) -> Result<Option<Merge>, RequestError> {
    match which {
        Which::BeganIndex(index) => {
            let merge = MERGES.get(tx, index)?;
            let merge = merge.filter(|merge| merge.namespace == namespace.as_str());
            Ok(merge.filter(|merge| merge.phase() != Phase::Clearing))
        }
        Which::Target(name) => {
            let target = CollectionName::parse(namespace.as_str(), name)?;
            let layer = tx.collection(&target)?.layer;
            Ok(merge_into(tx, layer)?)
        }
    }
}

fn merge_into(tx: &Transaction<'_>, layer: LayerId) -> Result<Option<Merge>, StateError> {
    for row in MERGES.scan().rows(tx) {
        let (_, row) = row?;
        tx.count_metadata((ROW_COST_BYTES + row.encoded_len()) as u64);
        let merge: Merge = row;
        if merge.parts.iter().any(|part| part.target_layer() == layer) {
            return Ok(Some(merge));
        }
    }
    Ok(None)
}
