//! The health conditions of mirrors and copies.

use std::time::Duration;

use ratoon_jobs::conditions::{Finding, HealthRules, Observation, seconds};
use ratoon_model::kv::View;
use ratoon_model::proto::v1::{self, ReplicationState};
use ratoon_model::types::ConditionCode as Code;
use ratoon_store::StateError;
use ratoon_store::read::expected_absence_ms;
use ratoon_watches::MIRROR_LAG_MAX;

use super::state::{list_pushes, list_replications};

pub struct Rules;

impl HealthRules for Rules {
    fn findings(
        &self,
        view: &dyn View,
        observation: &Observation<'_>,
    ) -> Result<Vec<Finding>, StateError> {
        let received = list_replications(view, observation.now, observation.contacts)?;
        let pushed = list_pushes(view, observation.now, observation.contacts)?;

        let mut findings = Vec::new();
        for (_, status) in &received {
            let is_away = status.state() == ReplicationState::Disconnected;
            if !is_away || status.silence_ms >= expected_absence_ms(view, &status.pushed_by)? {
                findings.extend(replication(status));
            }
        }
        findings.extend(pushed.into_iter().filter_map(push));
        Ok(findings)
    }
}

/// The sender of a push evaluates the receiver's replication by the same rules as the receiver.
fn push(mut push: v1::Replication) -> Option<Finding> {
    push.scope = format!("{}:{}", push.remote, push.scope);
    let silence = if push.is_mirror { "nothing reaches it" } else { "its push has stopped" };
    push.failure
        .get_or_insert_with(|| v1::Failure { message: silence.to_owned(), ..Default::default() });
    replication(&push)
}

fn replication(replication: &v1::Replication) -> Option<Finding> {
    let kind = if replication.is_mirror { "mirror" } else { "copy into" };
    let failure = match (&replication.failure, replication.pushed_by.as_str()) {
        (Some(failure), _) => failure.message.clone(),
        (None, "") => "its source is silent".to_owned(),
        (None, client) => format!("the client {client} is silent"),
    };
    let found = |code, rest: String| {
        Finding::new(code, &replication.scope, format!("the {kind} {} {rest}", replication.scope))
    };
    let lag = Duration::from_millis(replication.lag_ms.unwrap_or(0));

    Some(match replication.state() {
        ReplicationState::Diverged => {
            found(Code::MirrorDiverged, format!("has diverged: {failure}"))
        }
        ReplicationState::Failed => found(Code::CopyFailed, format!("has failed: {failure}")),
        ReplicationState::Degraded => found(Code::MirrorFailing, format!("is degraded: {failure}")),
        ReplicationState::Disconnected if replication.is_mirror && replication.lag_ms.is_none() => {
            found(
                Code::MirrorEmpty,
                format!("has no content of its source yet, and is disconnected: {failure}"),
            )
        }
        // A push or a restore has no remote: its sender drives it, and this cluster cannot resume it.
        ReplicationState::Disconnected
            if replication.remote.is_empty() && !replication.is_mirror =>
        {
            let rest = "is disconnected: its push or restore has stopped, and it refuses writes";
            found(Code::MirrorDisconnected, rest.to_owned()).aged(lag)
        }
        ReplicationState::Disconnected => {
            found(Code::MirrorDisconnected, format!("is disconnected: {failure}")).aged(lag)
        }
        ReplicationState::Bootstrapping if replication.is_mirror => {
            found(Code::MirrorEmpty, "has no content of its source yet".to_owned())
        }
        ReplicationState::CatchingUp | ReplicationState::Following if lag > MIRROR_LAG_MAX => {
            found(Code::MirrorLagging, format!("is {} behind its source", seconds(lag)))
                .aged(lag - MIRROR_LAG_MAX)
        }
        ReplicationState::Paused if replication.lag_ms.is_none() => {
            found(Code::MirrorEmpty, "is paused, and has no content of its source yet".to_owned())
        }
        ReplicationState::Paused if lag > MIRROR_LAG_MAX => {
            found(Code::MirrorLagging, format!("is paused, and {} behind its source", seconds(lag)))
                .aged(lag - MIRROR_LAG_MAX)
        }
        ReplicationState::Promoted if replication.fencing => {
            let message = format!(
                "{} was promoted, but {}:{} may still accept writes",
                replication.scope, replication.remote, replication.source
            );
            Finding::new(Code::SourceUnfenced, &replication.scope, message)
        }
        ReplicationState::Fenced => Finding::new(
            Code::SourceFenced,
            &replication.scope,
            format!("{} is fenced, and refuses writes", replication.scope),
        ),
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_broken_mirror_looks_healthy_and_a_running_fetch_is_no_problem() {
        let code = |state: ReplicationState, is_mirror, lag_ms| {
            replication(&v1::Replication {
                state: state.into(),
                is_mirror,
                lag_ms,
                ..Default::default()
            })
            .map(|finding| finding.code)
        };
        assert_eq!(code(ReplicationState::Following, true, Some(900)), None);
        assert_eq!(code(ReplicationState::Bootstrapping, false, None), None);
        assert_eq!(code(ReplicationState::Bootstrapping, true, None), Some(Code::MirrorEmpty));
        assert_eq!(code(ReplicationState::Disconnected, true, None), Some(Code::MirrorEmpty));
        assert_eq!(
            code(ReplicationState::Disconnected, true, Some(0)),
            Some(Code::MirrorDisconnected)
        );
        assert_eq!(code(ReplicationState::Degraded, true, Some(0)), Some(Code::MirrorFailing));
        assert_eq!(code(ReplicationState::Diverged, true, Some(0)), Some(Code::MirrorDiverged));
        assert_eq!(
            code(ReplicationState::CatchingUp, true, Some(61_000)),
            Some(Code::MirrorLagging)
        );
    }
}
