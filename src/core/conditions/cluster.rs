//! The health rules that read the replicated state. Only a node that is up to date evaluates them.

use std::collections::BTreeMap;

use ratoon_model::kv::View;
use ratoon_model::proto::v1::{self, ReplicationState};
use ratoon_model::types::{ConditionCode as Code, Node, NodeId, ShownSize, ShownTime};

use super::{Finding, Observation, advice, node_name, seconds};
use crate::features::integrity;
use crate::features::{backups, files, mirrors, quotas, watches};
use crate::store::{StateError, read};

const LAG_MS_MAX: u64 = 60_000;
const QUOTA_PERCENT_MAX: u64 = 95;
const NAMED_COLLECTIONS_MAX: usize = 5;
/// A scrub cycle may take this long, in addition to one more interval.
const SCRUB_CYCLE_MS: u64 = 24 * 3_600_000;

pub(super) fn findings(
    view: &dyn View,
    observation: &Observation<'_>,
) -> Result<Vec<Finding>, StateError> {
    let now = observation.now;
    let mut found = packs(
        &files::storage(view)?,
        NodeId(observation.status.id),
        observation.corrupt_files.as_ref(),
    );
    found.extend(outsiders(view)?);
    if let Err(refusal) = read::cluster(view)?.1.require_no_rival() {
        found.push(Finding::new(Code::RivalTakeOver, "", refusal.message));
    }
    found.extend(scrubs(
        &integrity::scrub_status(view)?,
        read::created_unix_ms(view)?,
        observation,
    ));
    let backups = backups::list(view, now)?;
    found.extend(backups.iter().filter_map(backup));
    found.extend(backups.iter().filter_map(lost_points));
    found.extend(
        mirrors::list_replications(view, now)?.iter().filter_map(|(_, status)| replication(status)),
    );
    found.extend(mirrors::list_pushes(view, now)?.into_iter().filter_map(push));
    found.extend(watches::list_slots(view, now, |_| true)?.iter().filter_map(slot));
    for (pattern, quota) in quotas::list_quotas(view, QUOTA_PERCENT_MAX)? {
        let [used, limit] = [quota.used_bytes, quota.bytes_max].map(ShownSize);
        let message = format!("{} uses {used} of its quota of {limit}", pattern.described());
        found.push(Finding::new(Code::QuotaReached, pattern, message));
    }
    Ok(found)
}

/// Whether an earlier finding may still be true, although `findings` no longer has it.
pub(super) fn is_undecided(
    view: &dyn View,
    observation: &Observation<'_>,
    earlier: &Finding,
) -> Result<bool, StateError> {
    Ok(match earlier.code {
        // Only the leader reports it.
        Code::ScrubOverdue => {
            let created_unix_ms = read::created_unix_ms(view)?;
            overdue_scrub_ms(&integrity::scrub_status(view)?, created_unix_ms, observation)
                .is_some()
        }
        // Packs without an intact copy are not reported as missing.
        Code::PacksMissing => files::storage(view)?.lacking(NodeId(observation.status.id)) > 0,
        _ => false,
    })
}

/// Reports the nodes that have enrolled but never connected. Raft knows nothing of these nodes, so
/// no rule about voters sees them.
fn outsiders(view: &dyn View) -> Result<Vec<Finding>, StateError> {
    let members = read::conf_state(view)?;
    let outside = read::nodes(view)?.into_iter().filter(|node| !members.contains(node.id));
    let finding = |Node { id, .. }| {
        let message = format!("node {id} has enrolled, but has not reached the leader since");
        Finding::new(Code::TransferStalled, node_name(id.0), message)
            .advising(advice::NEVER_CONNECTED)
    };
    Ok(outside.map(finding).collect())
}

fn affected(files_by_collection: &BTreeMap<String, u64>) -> String {
    let named = files_by_collection.iter().take(NAMED_COLLECTIONS_MAX);
    let named: Vec<_> =
        named.map(|(collection, count)| format!("{count} in {collection}")).collect();
    match files_by_collection.len() {
        0 => "; no current file is affected".to_owned(),
        1..=NAMED_COLLECTIONS_MAX => format!("; affected files: {}", named.join(", ")),
        _ => format!("; affected files: {}, and more", named.join(", ")),
    }
}

fn packs(
    storage: &v1::FileStorage,
    own: NodeId,
    corrupt_files: Option<&BTreeMap<String, u64>>,
) -> Vec<Finding> {
    let mut found = Vec::new();
    if let count @ 1.. = storage.corrupt_packs {
        let files = corrupt_files.map(affected).unwrap_or_default();
        let message =
            format!("{count} packs have no intact copy, and backups may lack them{files}");
        found.push(Finding::new(Code::PacksCorrupt, "", message));
    }
    if let lacking @ 1.. = storage.lacking(own).saturating_sub(storage.corrupt_packs) {
        let message = format!("node {own} lacks {lacking} of {} packs of files", storage.packs);
        let held = storage.held_packs.get(&own.0).copied().unwrap_or(0);
        found.push(
            Finding::new(Code::PacksMissing, node_name(own.0), message).unless_changing(held),
        );
    }
    found
}

fn scrubs(
    status: &v1::ScrubStatus,
    created_unix_ms: u64,
    observation: &Observation<'_>,
) -> Vec<Finding> {
    let mut found = Vec::new();
    if !status.alarm.is_empty() {
        found.push(Finding::new(Code::ReplicasDisputed, "", status.alarm.clone()));
    }
    // Only the setting of the leader counts.
    let leads = observation.status.leader == observation.status.id;
    if leads && let Some(passed_ms) = overdue_scrub_ms(status, created_unix_ms, observation) {
        let message = format!("no full scrub has ended for {}", seconds(passed_ms));
        found.push(Finding::new(Code::ScrubOverdue, "", message));
    }
    found
}

/// The time since the last full scrub, if the next one is overdue.
fn overdue_scrub_ms(
    status: &v1::ScrubStatus,
    created_unix_ms: u64,
    observation: &Observation<'_>,
) -> Option<u64> {
    let last_unix_ms =
        status.last_cycle.as_ref().map_or(created_unix_ms, |cycle| cycle.finished_unix_ms);
    // An unconfirmed clock jump does not count as time in which a scrub could have run.
    let passed_ms = observation
        .now
        .unix_ms
        .saturating_sub(last_unix_ms)
        .saturating_sub(observation.status.clock_unconfirmed_ms);
    let every_ms = observation.scrub_every_ms;
    (every_ms > 0 && passed_ms > 2 * every_ms + SCRUB_CYCLE_MS).then_some(passed_ms)
}

fn backup(backup: &v1::Backup) -> Option<Finding> {
    let has_failed = |progress: &v1::BackupProgress| {
        progress.failure.is_some() || !progress.missing_object.is_empty()
    };
    let code = if backup.progress.as_ref().is_some_and(has_failed) {
        Code::BackupFailing
    } else {
        Code::BackupLate
    };
    let failure = backup.progress.as_ref().and_then(|progress| progress.failure.as_ref());
    let hint = failure.map_or("", |failure| &failure.hint);
    let message = || format!("backup to {}: {}", backup.url, backup.warning);
    (!backup.warning.is_empty()).then(|| Finding::new(code, &backup.url, message()).advising(hint))
}

fn lost_points(backup: &v1::Backup) -> Option<Finding> {
    let progress = backup.progress.as_ref().filter(|progress| progress.lost_point_ms > 0)?;
    let message = format!(
        "backup to {}: restore points up to {} may be gone, or lack files",
        backup.url,
        ShownTime(progress.lost_point_unix_ms)
    );
    Some(Finding::new(Code::RestorePointsLost, &backup.url, message))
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
    let failure =
        replication.failure.as_ref().map_or("its source is silent", |failure| &failure.message);
    let found = |code, rest: String| {
        Finding::new(code, &replication.scope, format!("the {kind} {} {rest}", replication.scope))
    };
    let lag_ms = replication.lag_ms.unwrap_or(0);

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
            found(Code::MirrorDisconnected, rest.to_owned()).aged(lag_ms)
        }
        ReplicationState::Disconnected => {
            found(Code::MirrorDisconnected, format!("is disconnected: {failure}")).aged(lag_ms)
        }
        ReplicationState::Bootstrapping if replication.is_mirror => {
            found(Code::MirrorEmpty, "has no content of its source yet".to_owned())
        }
        ReplicationState::CatchingUp | ReplicationState::Following if lag_ms > LAG_MS_MAX => {
            found(Code::MirrorLagging, format!("is {} behind its source", seconds(lag_ms)))
                .aged(lag_ms - LAG_MS_MAX)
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

fn slot(slot: &v1::NamedWatch) -> Option<Finding> {
    let name = format!("{}/{}", slot.scope.split('/').next().unwrap_or_default(), slot.name);
    let behind = slot.mirror.and_then(|mirror| mirror_behind(slot, &name, mirror));
    let lost = || match &*slot.client {
        "" => format!("the watch {name} has lost changes of {}", slot.scope),
        client => {
            format!("the watch {name} of the client {client} has lost changes of {}", slot.scope)
        }
    };
    behind.or_else(|| slot.lost.then(|| Finding::new(Code::WatchLost, &name, lost())))
}

fn mirror_behind(slot: &v1::NamedWatch, name: &str, mirror: v1::MirrorProgress) -> Option<Finding> {
    let behind_ms = mirror.lag_ms.unwrap_or(mirror.progress_age_ms);
    let stops_writes = mirror.lag_ms.is_some()
        && (1..behind_ms.max(mirror.report_age_ms)).contains(&slot.lag_ms_max);
    if behind_ms <= LAG_MS_MAX && !stops_writes {
        return None;
    }
    let state = match mirror.lag_ms {
        Some(_) => format!("is {} behind", seconds(behind_ms.max(mirror.report_age_ms))),
        None => "has no content yet".to_owned(),
    };
    let effect = if stops_writes { ", so writes are refused" } else { "" };
    let client = &slot.client;
    let scope = &slot.scope;
    let reported = seconds(mirror.report_age_ms);
    let message = format!(
        "the mirror of {scope} at the client {client} {state}{effect}; it last reported {reported} ago, through the watch {name}"
    );
    Some(Finding::new(Code::MirrorBehind, name, message).aged(behind_ms.saturating_sub(LAG_MS_MAX)))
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

    #[test]
    fn a_mirror_is_behind_after_a_minute_or_beyond_its_maximum_lag() {
        let message = |lag_ms, age_ms, lag_ms_max| {
            let mirror =
                Some(v1::MirrorProgress { lag_ms, progress_age_ms: age_ms, report_age_ms: age_ms });
            slot(&v1::NamedWatch { mirror, lag_ms_max, ..Default::default() })
                .map_or(String::new(), |finding| finding.message)
        };
        assert_eq!(message(Some(500), 19_000, 0), "");
        assert!(
            message(Some(500), 19_000, 10_000).contains("is 19s behind, so writes are refused")
        );
        assert!(message(Some(300_000), 1_000, 0).contains("is 5m behind;"));
        assert!(message(None, 61_000, 0).contains("has no content yet"));
    }

    #[test]
    fn a_pack_that_no_node_has_is_one_problem() {
        let storage = v1::FileStorage {
            packs: 2,
            corrupt_packs: 1,
            held_packs: [(1, 1)].into(),
            ..Default::default()
        };
        let codes = |node| {
            packs(&storage, NodeId(node), None)
                .into_iter()
                .map(|finding| finding.code)
                .collect::<Vec<_>>()
        };
        assert_eq!(codes(1), [Code::PacksCorrupt]);
        assert_eq!(codes(2), [Code::PacksCorrupt, Code::PacksMissing]);
    }
}
