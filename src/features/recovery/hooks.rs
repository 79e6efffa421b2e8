//! The jobs that follow a takeover, and that look for other histories of the cluster.

use std::sync::Arc;

use ratoon_jobs::conditions::HealthRules;
use ratoon_jobs::host::{Assignment, Host, JobKind, Priority, Runs, Service};
use ratoon_model::types::Failure;

use super::Announcer;
use super::store_watch::StoreWatch;

pub struct Hooks;

const JOBS: &[JobKind] = &[
    JobKind::new("take-over", Priority::Normal, JobKind::SHORT_STEP, Runs::OnLeader(announcer)),
    JobKind::new(
        "markers",
        Priority::Normal,
        JobKind::SHORT_STEP,
        Runs::OnEveryNode(|host| Box::new(StoreWatch::new(host))),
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

fn announcer(host: &Arc<dyn Host>) -> Result<Vec<Assignment>, Failure> {
    let has_taken_over = host.register().keyring.take_over.is_some();
    Ok(Vec::from_iter(has_taken_over.then(|| Assignment::new("", Announcer::new))))
}
