//! Reserves the names that a replication controls, and moves its row with its collection.

use std::any::Any;
use std::sync::Arc;

use ratoon_jobs::conditions::HealthRules;
use ratoon_jobs::host::{Assignment, Host, JobKind, Priority, Runs, Service};
use ratoon_model::kv::View;
use ratoon_model::proto::v1;
use ratoon_model::types::{Failure, Index, Scope};
use ratoon_store::table::AnyTable;
use ratoon_store::transaction::Transaction;
use ratoon_store::transaction::hooks::{Event, Feature, Holds, Proposal};
use ratoon_store::{RequestError, StateError};

use super::heartbeat::{Lines, Spread};
use super::state::{archive, quota, reservations};
use super::{Fetch, PushTarget, PushedMirror};
use crate::tables::REMOTES;

pub struct Hooks;

impl Feature for Hooks {
    fn tables(&self) -> &'static [&'static dyn AnyTable] {
        super::tables::ALL
    }

    fn check(&self, tx: &Transaction<'_>, proposal: Proposal<'_>) -> Result<(), RequestError> {
        match proposal {
            Proposal::TakeName(name) => reservations::require_unreserved(tx, name),
            Proposal::GiveUpName(name, id) => archive::require_no_archive(tx, name, id),
            Proposal::CloseNamespace(name) => reservations::require_no_reservation(tx, name),
            _ => Ok(()),
        }
    }

    fn react(&self, tx: &mut Transaction<'_>, event: Event<'_>) -> Result<(), StateError> {
        match event {
            Event::CollectionMoved { from, to } => reservations::move_replication(tx, from, to),
            Event::NamespaceDropped(name, _) => reservations::unlink_namespace(tx, name),
            Event::CollectionRemoved(id) => quota::unregister_incoming(tx, id),
            Event::EpochBegun(epoch) if epoch.is_new_cluster => suspend_remotes(tx),
            _ => Ok(()),
        }
    }

    fn hold(&self, view: &dyn View, holds: &mut Holds) -> Result<(), StateError> {
        archive::hold_sources(view, holds)
    }
}

/// The cluster that was restored may still run, so the new one calls none of its remotes.
fn suspend_remotes(tx: &mut Transaction<'_>) -> Result<(), StateError> {
    for (name, remote) in REMOTES.scan().all(tx)? {
        REMOTES.put(tx, &name, &v1::Remote { is_suspended: true, ..remote });
    }
    Ok(())
}

const JOBS: &[JobKind] = &[
    JobKind::new("replication", Priority::Normal, JobKind::HUGE_STEP, Runs::OnLeader(fetches))
        .following_entries(),
    JobKind::new(
        "replication",
        Priority::Normal,
        JobKind::HUGE_STEP,
        Runs::OnLeader(pushed_mirrors),
    ),
    PUSH,
    JobKind::new(
        "contacts",
        Priority::Normal,
        JobKind::SHORT_STEP,
        Runs::OnEveryNode(|host| Box::new(Spread::new(host))),
    ),
];

impl Service for Hooks {
    fn jobs(&self) -> &'static [JobKind] {
        JOBS
    }

    fn new_notes(&self) -> Option<Box<dyn Any + Send + Sync>> {
        Some(Box::new(Lines::default()))
    }

    fn health_rules(&self) -> Option<&'static dyn HealthRules> {
        Some(&super::conditions::Rules)
    }
}

pub const PUSH: JobKind =
    JobKind::new("push", Priority::Normal, JobKind::HUGE_STEP, Runs::OnRequest);

fn fetches(host: &Arc<dyn Host>) -> Result<Vec<Assignment>, Failure> {
    let assign = |scope: Scope| Assignment::new(scope.clone(), |host| Fetch::new(host, scope));
    Ok(super::active_replications(&*host.state()?)?.into_iter().map(assign).collect())
}

fn pushed_mirrors(host: &Arc<dyn Host>) -> Result<Vec<Assignment>, Failure> {
    let assign = |(target, started_index): (PushTarget, Index)| Assignment {
        started_index,
        ..Assignment::new(target.clone(), move |host| {
            PushedMirror::new(host, target, started_index)
        })
    };
    Ok(super::pushed_mirrors(&*host.state()?)?.into_iter().map(assign).collect())
}
