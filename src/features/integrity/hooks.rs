//! Records which nodes may get a state that no scrub has compared yet.

use ratoon_jobs::conditions::HealthRules;
use ratoon_jobs::host::{Assignment, JobKind, Priority, Runs, Service};
use ratoon_model::kv::View;
use ratoon_store::StateError;
use ratoon_store::table::AnyTable;
use ratoon_store::transaction::Transaction;
use ratoon_store::transaction::hooks::{Event, Feature};

use super::state::note_uncompared;
use super::{ChainVote, HealthReport, OwnFiles, Repair, Scrubber, SelfCheck};

pub struct Hooks;

impl Feature for Hooks {
    fn tables(&self) -> &'static [&'static dyn AnyTable] {
        super::tables::ALL
    }

    fn react(&self, tx: &mut Transaction<'_>, event: Event<'_>) -> Result<(), StateError> {
        match event {
            Event::LearnerAdded(node) | Event::SnapshotPinned(node) => note_uncompared(tx, node),
            _ => Ok(()),
        }
    }

    fn doubt(&self, view: &dyn View) -> Result<Option<String>, StateError> {
        Ok(Some(super::scrub_status(view)?.alarm).filter(|alarm| !alarm.is_empty()))
    }
}

const JOBS: &[JobKind] = &[
    JobKind::new(
        "health",
        Priority::Urgent,
        JobKind::SHORT_STEP,
        Runs::OnEveryNode(|host| Box::new(HealthReport::new(host))),
    ),
    JobKind::new(
        "chain",
        Priority::Urgent,
        JobKind::SHORT_STEP,
        Runs::OnEveryNode(|host| Box::new(ChainVote::new(host))),
    ),
    JobKind::new(
        "self-check",
        Priority::Low,
        JobKind::HUGE_STEP,
        Runs::OnEveryNode(|host| Box::new(SelfCheck::new(host))),
    ),
    JobKind::new(
        "own-files",
        Priority::Normal,
        JobKind::SHORT_STEP,
        Runs::OnEveryNode(|host| Box::new(OwnFiles(host))),
    ),
    JobKind::new(
        "repair",
        Priority::Low,
        JobKind::HUGE_STEP,
        Runs::OnEveryNode(|host| Box::new(Repair::new(host))),
    ),
    JobKind::new(
        "scrub",
        Priority::Low,
        JobKind::LONG_STEP,
        Runs::OnLeader(|_| Ok(vec![Assignment::new("", Scrubber::new)])),
    ),
];

impl Service for Hooks {
    fn jobs(&self) -> &'static [JobKind] {
        JOBS
    }

    fn health_rules(&self) -> Option<&'static dyn HealthRules> {
        Some(&super::conditions::Rules)
    }
}
