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
//! That is not access control: every owner of the namespace may overwrite the mirror. A client with only
//! `write` may feed a mirror that an owner has created for it, and can change nothing else about it.

use bytes::Bytes;
use ratoon_model::kv::View;
use ratoon_model::proto::v1::StartReplicationRequest;
use ratoon_model::types::{Capability, Code, Failure, Name, Permission, Scope, SettingsChange};
use ratoon_store::collections::configure_collection;
use ratoon_store::error::{RequestError, StateError};
use ratoon_store::tables::CLUSTER;
use ratoon_store::transaction::Transaction;

use super::messages::{Page, Replication};
use super::{collections_of, find_replication, refused};

/// The history of a mirror that a writer feeds. What the writer deletes or overwrites stays
/// readable for this long.
pub(super) const FED_HISTORY_MS: u64 = 30 * 24 * 3600 * 1000;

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

/// Whether the command comes from a client that does not own this namespace.
pub(super) fn is_beyond_grant(tx: &Transaction<'_>, namespace: &Name) -> bool {
    tx.client.as_ref().is_some_and(|sender| sender.require(namespace, Permission::Own).is_err())
}

/// Gives the collections that exist already that history, when an owner hands them to a feeder.
pub(super) fn extend_histories(
    tx: &mut Transaction<'_>,
    scope: &Scope,
) -> Result<(), RequestError> {
    if !tx.state.has(Capability::FedMirrorsKeepHistory) {
        return Ok(());
    }
    let change = SettingsChange { history_ms: Some(FED_HISTORY_MS), ..Default::default() };
    for (name, entry) in collections_of(tx, scope)? {
        if tx.layer(entry.layer)?.settings.history_ms < FED_HISTORY_MS {
            configure_collection(tx, &name, &change)?;
        }
    }
    Ok(())
}

impl Replication {
    /// The client that feeds this mirror; empty unless it is pushed.
    pub(super) fn pushed_by(&self) -> &str {
        let options = self.options.as_ref().filter(|_| self.is_pushed_mirror());
        options.map_or("", |options| &options.pushed_by)
    }

    /// Fails unless the command comes from an owner, or from the client that feeds this mirror.
    pub(super) fn require_feeder(
        &self,
        tx: &Transaction<'_>,
        scope: &Scope,
    ) -> Result<(), Failure> {
        let client = tx.client_name();
        if !is_beyond_grant(tx, &scope.namespace) || self.pushed_by() == client {
            return Ok(());
        }
        let message = format!("{scope} is not a mirror that the client {client} may feed");
        let hint = format!(
            "an owner of {} creates it with `ratoon mirror create SOURCE {scope} --pushed-by {client}`",
            scope.namespace
        );
        Err(Failure::new(Code::PermissionDenied, message).hint(hint))
    }

    /// Completes the options of a start, or refuses them if its client may only feed the mirror.
    pub(super) fn admit_start(
        &self,
        tx: &Transaction<'_>,
        scope: &Scope,
        mut options: StartReplicationRequest,
    ) -> Result<StartReplicationRequest, Failure> {
        if !options.mirror || !options.remote.is_empty() {
            return Ok(options);
        }
        self.require_feeder(tx, scope)?;
        if is_beyond_grant(tx, &scope.namespace) {
            return self.admit_feeder(scope, options);
        }

        if options.pushed_by.is_empty() {
            options.pushed_by = tx.client_name().to_owned();
        } else if options.overwrite == 0 {
            // Only the source knows its writers, so an owner here leaves them as they are.
            options.writers = self.writers();
        }
        Ok(options)
    }

    /// A feeder says which cluster it is, and at what rate it sends. All else is the owner's choice.
    fn admit_feeder(
        &self,
        scope: &Scope,
        asked: StartReplicationRequest,
    ) -> Result<StartReplicationRequest, Failure> {
        let created = self.options.clone().unwrap_or_default();
        let kind =
            |it: &StartReplicationRequest| (it.source.clone(), it.keep_deleted, it.without_files);
        let problem = if kind(&asked) != kind(&created) {
            format!("its owner has created {scope} for another source, or with other flags")
        } else if asked.overwrite > 0 && !self.lineage.is_empty() {
            format!("only an owner may overwrite {scope}")
        } else {
            let StartReplicationRequest { writers, rate, .. } = asked;
            return Ok(StartReplicationRequest { writers, rate, overwrite: 0, ..created });
        };
        let hint = format!(
            "its owner can run `ratoon mirror create --pushed-by {}` again",
            created.pushed_by
        );
        Err(Failure::new(Code::PermissionDenied, problem).hint(hint))
    }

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
