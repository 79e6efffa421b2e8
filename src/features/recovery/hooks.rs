//! The jobs that follow a takeover.

use std::sync::Arc;

use ratoon_jobs::host::{Assignment, Host, JobKind, Priority, Runs, Service};
use ratoon_model::types::Failure;

use super::{Announcer, RivalWatch};

pub struct Hooks;

const JOBS: &[JobKind] = &[
    JobKind::new(
        "take-over",
        Priority::Normal,
        JobKind::SHORT_STEP,
        Runs::OnLeader(|host| after_takeover(host, Assignment::new("", Announcer::new))),
    ),
    JobKind::new(
        "rivals",
        Priority::Normal,
        JobKind::LONG_STEP,
        Runs::OnLeader(|host| after_takeover(host, Assignment::new("", RivalWatch))),
    ),
];

impl Service for Hooks {
    fn jobs(&self) -> &'static [JobKind] {
        JOBS
    }
}

fn after_takeover(host: &Arc<dyn Host>, job: Assignment) -> Result<Vec<Assignment>, Failure> {
    Ok(Vec::from_iter(host.register().keyring.take_over.is_some().then_some(job)))
}
