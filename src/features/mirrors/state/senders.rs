//! Binds a pushed mirror to one *sender*, so that another cluster cannot disturb it by mistake.
//!
//! A start names the *writers*: the clusters that have accepted writes for the data, in order. The
//! last one is the sender. A promotion appends a writer, and a takeover keeps the id of its
//! cluster.
//!
//! - Without `--overwrite`, a start must continue the writers that the replication knows.
//! - Each request names the sender, and no other cluster answers it or reports a failure. What a former
//!   sender still has in flight is for an earlier step, and is refused.
//!
//! This is not access control: every owner of the namespace may overwrite the mirror.

use bytes::Bytes;
use ratoon_model::kv::View;
use ratoon_model::proto::v1::StartReplicationRequest;
use ratoon_model::types::Scope;
use ratoon_store::error::{RequestError, StateError};
use ratoon_store::tables::CLUSTER;

use super::messages::{Page, Replication};
use super::{find_replication, refused};

/// The writers of a scope of this cluster. The scope need not exist, because a sender must be able
/// to report that.
pub fn writers_of(view: &dyn View, source: &Scope) -> Result<Vec<Bytes>, StateError> {
    match find_replication(view, source)? {
        Some(replication)
            if replication.phase().is_promoted() || replication.phase().is_fenced() =>
        {
            Ok(replication.writers())
        }
        _ => Ok(vec![CLUSTER.read(view)?.id.to_vec().into()]),
    }
}

impl Replication {
    /// The id of the cluster that pushes to this mirror; None unless the replication was started as
    /// a pushed mirror.
    pub(super) fn sender(&self) -> Option<&Bytes> {
        self.options.as_ref()?.writers.last()
    }

    /// Whether these options start a pushed mirror of different data from what the replication has
    /// or expects.
    pub(super) fn is_foreign_start(&self, options: &StartReplicationRequest) -> bool {
        options.mirror && options.remote.is_empty() && !options.writers.starts_with(&self.writers())
    }

    /// Fails if a page comes from another cluster than the mirror's sender. A page names its
    /// cluster whenever that cluster is not in the replication's epoch.
    pub(super) fn require_sender(&self, scope: &Scope, page: &Page) -> Result<(), RequestError> {
        match self.sender().zip(page.lineage.last()) {
            Some((sender, epoch)) if *sender != epoch.cluster => {
                Err(refused(format!("another cluster pushes to {scope}"), "choose another name"))
            }
            _ => Ok(()),
        }
    }

    fn writers(&self) -> Vec<Bytes> {
        match &self.options {
            Some(options) if self.lineage.is_empty() => options.writers.clone(),
            _ => self.lineage.iter().map(|epoch| epoch.cluster.clone()).collect(),
        }
    }
}
