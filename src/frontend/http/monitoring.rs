//! The health of the cluster, its mirrors, and what uses its disks. The console reads these routes.

use ratoon_api::documents::{health_summary, status_document};
use ratoon_core::proto::v1;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::call::Call;
use super::input::{Json, NoQuery};
use super::json::consistency;
use super::route::Handled;
use crate::grpc::{Cluster, Collections, Replications};

#[derive(Serialize, JsonSchema)]
pub(super) struct Status {
    cluster_id: String,
    /// Null while no leader is known.
    leader: Option<u64>,
    /// `ok`, `warning` or `critical`.
    health: &'static str,
    /// The health conditions: what is wrong, the most severe first.
    conditions: Vec<Condition>,
    nodes: Vec<Node>,
}

#[derive(Serialize, JsonSchema)]
struct Condition {
    /// Stable, like `node_unreachable`.
    code: String,
    /// `notice`, `warning` or `critical`.
    severity: &'static str,
    /// What it concerns; empty: the cluster.
    subject: String,
    message: String,
    /// What to do.
    advice: String,
    /// It has been true for at least this many milliseconds.
    age_ms: u64,
}

#[derive(Serialize, JsonSchema)]
struct Node {
    id: u64,
    /// `leader`, `follower`, `candidate`, `learner`, `enrolled` or `unknown`.
    role: &'static str,
    reachable: bool,
    /// Null if the node has not responded.
    applied_index: Option<u64>,
    /// The time since the node was up to date, in milliseconds. Null if that is unknown.
    data_age_ms: Option<u64>,
}

impl From<v1::StatusResponse> for Status {
    fn from(status: v1::StatusResponse) -> Status {
        let node = |node: &v1::NodeStatus| Node {
            id: node.id,
            role: node.role().name(),
            reachable: node.reachable,
            applied_index: node.reachable.then_some(node.applied_index),
            data_age_ms: node.data_age_ms,
        };
        let condition = |found: v1::HealthCondition| {
            let severity = found.severity().name();
            let v1::HealthCondition { code, subject, message, advice, age_ms, .. } = found;
            Condition { code, severity, subject, message, advice, age_ms }
        };
        Status {
            cluster_id: status.cluster_id,
            leader: (status.leader != 0).then_some(status.leader),
            health: health_summary(&status.conditions),
            conditions: status.conditions.into_iter().map(condition).collect(),
            nodes: status.nodes.iter().map(node).collect(),
        }
    }
}

async fn cluster_status(call: &Call) -> Handled<v1::StatusResponse> {
    Ok(call.services().cluster.status(call.caller(), v1::StatusRequest::default()).await?)
}

pub(super) async fn status(call: Call, _: NoQuery, (): ()) -> Handled<Json<Status>> {
    Ok(Json(cluster_status(&call).await?.into()))
}

pub(super) async fn details(call: Call, _: NoQuery, (): ()) -> Handled<Json<Value>> {
    Ok(Json(status_document(&cluster_status(&call).await?)))
}

pub(super) async fn events(call: Call, _: NoQuery, (): ()) -> Handled<Json<Value>> {
    let request = v1::StatusRequest { local: false, events: true };
    let status = call.services().cluster.status(call.caller(), request).await?;
    Ok(Json(serde_json::json!({"events": status.events})))
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct StaleQuery {
    /// Stale read: use this node's own state, which needs no quorum but may be out of date.
    #[serde(default)]
    stale: bool,
}

pub(super) async fn mirrors(call: Call, query: StaleQuery, (): ()) -> Handled<Json<Value>> {
    let services = call.services();
    let consistency = consistency(query.stale);
    let replications = services
        .replication
        .list_replications(
            call.caller(),
            v1::ListReplicationsRequest { consistency, ..Default::default() },
        )
        .await?;
    Ok(Json(
        json!({"replications": replications.replications, "pushes": replications.pushes, "remote_mirrors": replications.remote_mirrors}),
    ))
}

pub(super) async fn usage(call: Call, query: StaleQuery, (): ()) -> Handled<Json<Value>> {
    let request =
        v1::MeasureUsageRequest { consistency: consistency(query.stale), ..Default::default() };
    Ok(Json(json!(call.services().collections.measure_usage(call.caller(), request).await?)))
}

#[cfg(test)]
mod tests {
    use ratoon_core::types::Severity;

    use super::*;

    #[test]
    fn the_status_has_the_conditions_and_the_worst_severity() {
        let condition = v1::HealthCondition {
            code: "no_leader".into(),
            severity: Severity::Critical.into(),
            ..Default::default()
        };
        let status = json!(Status::from(v1::StatusResponse {
            conditions: vec![condition],
            ..Default::default()
        }));
        assert_eq!((&status["health"], &status["leader"]), (&json!("critical"), &Value::Null));
        assert_eq!(status["conditions"][0]["code"], "no_leader");
    }
}
