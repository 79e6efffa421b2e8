//! The health model. Rules turn the status and the state of a node into *findings*. A finding that
//! persists becomes a *health condition*, which the status, its check, the metrics, the server log
//! and the console show.
//!
//! | to | see |
//! |---|---|
//! | add a kind of condition | `ConditionCode`, and a rule in `node.rs`, `cluster.rs`, or the `conditions.rs` of a feature |
//! | say when a rule cannot see its problem | `is_undecided` in the same file |
//! | give advice that depends on the cause | `advice.rs` |
//! | know when a finding becomes a condition, and when that clears | `tracker.rs` |
//! | know what a client sees of several nodes | `merge.rs` |
//! | know which past events are recorded | `events.rs` |

mod advice;
mod cluster;
mod events;
mod merge;
mod node;
mod tracker;

use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use ratoon_api::parse::milliseconds;
use ratoon_model::kv::View;
use ratoon_model::proto::v1::{self, HealthCondition};
use ratoon_model::types::{CommitTime, ConditionCode, Instant, Now, Severity, ShownDuration};
use ratoon_store::read::contacts::Contacts;
use slog::Logger;

use self::tracker::{Change, Tracker};
use crate::host::Notes;
use crate::host::markers::MarkerNotes;

pub use cluster::HealthRules;
pub use events::{Events, merge_events};
pub use merge::of_cluster;

/// A node whose data is older than this reports that fact, and does not evaluate the cluster's
/// health from its stale state.
const DATA_AGE_MAX: Duration = Duration::from_secs(10);

/// A problem that a health rule sees right now. It becomes a health condition if it persists.
#[derive(Clone, PartialEq, Debug)]
pub struct Finding {
    pub code: ConditionCode,
    subject: String,
    pub message: String,
    advice: String,
    /// For how long the finding is already known to have been true.
    age: Duration,
    /// A counter of progress. While it changes, the finding is not a problem: its grace period
    /// restarts.
    progress: u64,
}

impl Finding {
    pub fn new(code: ConditionCode, subject: impl ToString, message: String) -> Finding {
        let advice = code.advice().to_owned();
        Finding {
            code,
            subject: subject.to_string(),
            message,
            advice,
            age: Duration::ZERO,
            progress: 0,
        }
    }

    /// Replaces the advice of the code, unless `advice` is empty.
    pub fn advising(self, advice: &str) -> Finding {
        if advice.is_empty() { self } else { Finding { advice: advice.to_owned(), ..self } }
    }

    pub fn aged(self, age: Duration) -> Finding {
        Finding { age, ..self }
    }

    pub fn unless_changing(self, progress: u64) -> Finding {
        Finding { progress, ..self }
    }

    fn condition(&self, age: Duration) -> HealthCondition {
        HealthCondition {
            code: self.code.as_str().to_owned(),
            severity: self.code.severity().into(),
            subject: self.subject.clone(),
            message: self.message.clone(),
            advice: self.advice.clone(),
            age_ms: milliseconds(age),
        }
    }
}

/// The input of the health rules.
pub struct Observation<'a> {
    pub status: &'a v1::NodeStatus,
    /// The node's state; `None` if the node has no state that it may use.
    pub state: Option<&'a dyn View>,
    pub notes: &'a Notes,
    pub markers: &'a MarkerNotes,
    pub contacts: &'a Contacts,
    pub local_time: Now,
    pub now: CommitTime,
    /// See `ScrubOptions::every`.
    pub scrub_every: Duration,
    /// See `JobOptions::condition_delay_max`.
    pub delay_max: Duration,
}

/// The health conditions that one node reports, and its recent events.
#[derive(Default)]
pub struct Conditions {
    trackers: Mutex<Trackers>,
    events: Mutex<Events>,
}

#[derive(Default)]
struct Trackers {
    of_node: Tracker,
    /// The conditions that follow from the replicated state.
    of_cluster: Tracker,
}

impl Conditions {
    /// Evaluates all rules, logs the conditions that were raised or cleared, and returns the list.
    pub fn update(
        &self,
        observation: &Observation<'_>,
        rules: &[&dyn HealthRules],
        logger: &Logger,
    ) -> Vec<HealthCondition> {
        let now = observation.local_time.instant;
        let Observation { status, delay_max, .. } = *observation;
        let mut of_node = node::findings(status, observation.local_time);
        of_node.extend(rules.iter().flat_map(|rules| rules.findings_of_node(observation)));

        let state = if is_current(status) { observation.state } else { None };
        // A row that cannot be read is corruption, which the status reports.
        let of_cluster =
            state.and_then(|view| Some((view, cluster::findings(view, observation, rules).ok()?)));

        let mut trackers = self.trackers.lock();
        let mut changes = trackers
            .of_node
            .update(now, delay_max, of_node, |earlier| node::is_undecided(status, earlier));
        changes.extend(match of_cluster {
            Some((view, found)) => trackers.of_cluster.update(now, delay_max, found, |earlier| {
                rules.iter().any(|it| it.is_undecided(view, observation, earlier).unwrap_or(true))
            }),
            None => trackers.of_cluster.update(now, delay_max, Vec::new(), |_| true),
        });

        for change in &changes {
            log(logger, change);
            self.events().note_change(status, observation.local_time.unix, change);
        }
        drop(trackers);
        self.list(now)
    }

    pub fn events(&self) -> MutexGuard<'_, Events> {
        self.events.lock()
    }

    /// Returns the health conditions as of the last update.
    pub fn list(&self, now: Instant) -> Vec<HealthCondition> {
        let trackers = self.trackers.lock();
        trackers.of_node.conditions(now).chain(trackers.of_cluster.conditions(now)).collect()
    }
}

fn log(logger: &Logger, change: &Change) {
    let (Change::Began(condition) | Change::Ended(condition)) = change;
    let logger = logger.new(
        slog::o!("subject" => condition.subject.clone(), "condition" => condition.code.clone()),
    );
    let HealthCondition { message, advice, age_ms, .. } = condition;
    match (change, condition.severity()) {
        (Change::Ended(_), _) => {
            slog::info!(logger, "a condition has ended"; "after" => %seconds(Duration::from_millis(*age_ms)))
        }
        (Change::Began(_), Severity::Notice) => {
            slog::info!(logger, "{message}"; "advice" => advice)
        }
        (Change::Began(_), severity) => {
            slog::warn!(logger, "{message}"; "advice" => advice, "severity" => severity.name())
        }
    }
}

/// Whether the node has a state, and was up to date recently.
fn is_current(status: &v1::NodeStatus) -> bool {
    status.data_age_ms.is_some_and(|age_ms| age_ms <= milliseconds(DATA_AGE_MAX))
}

/// Rounds a duration down to whole seconds, for display.
pub fn seconds(duration: Duration) -> ShownDuration {
    ShownDuration(Duration::from_secs(duration.as_secs()))
}

/// The subject of all conditions about one node, whichever node reports them.
pub fn node_name(id: u64) -> String {
    format!("node {id}")
}
