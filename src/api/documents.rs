//! Parts of the JSON documents that both `ratoon --json` and the HTTP API return.

use data_encoding::HEXLOWER;
use serde_json::{Value, json};

use crate::types::{Severity, unescape};
use crate::v1::{self, HealthCondition};

/// The whole status as one document.
pub fn status_document(status: &v1::StatusResponse) -> Value {
    json!({
        "cluster_id": status.cluster_id,
        "leader": status.leader,
        "health": health_summary(&status.conditions),
        "conditions": status.conditions,
        "nodes": status.nodes,
        "transfers": transfers_of(status),
        "pins": pins_of(status),
        "files": status.files,
        "scrub": status.scrub,
        "backups": status.backups,
    })
}

/// `ok`, `warning` or `critical`. Notices do not count.
pub fn health_summary(conditions: &[HealthCondition]) -> &'static str {
    match conditions.iter().map(HealthCondition::severity).max() {
        None | Some(Severity::Notice) => "ok",
        Some(worst) => worst.name(),
    }
}

/// The transfers of all nodes, sorted by receiver. Only the receiver reports a transfer.
pub fn transfers_of(status: &v1::StatusResponse) -> Vec<&v1::Transfer> {
    let mut transfers: Vec<&v1::Transfer> =
        status.nodes.iter().flat_map(|node| &node.transfers).collect();
    transfers.sort_by_key(|transfer| (transfer.receiver, transfer.started_unix_ms));
    transfers
}

pub fn pins_of(status: &v1::StatusResponse) -> &[v1::Pin] {
    newest(status).map_or(&[], |node| &node.pins)
}

/// The node with the highest applied index. It has the most recent view of replicated data, such as
/// the pins and the clock.
fn newest(status: &v1::StatusResponse) -> Option<&v1::NodeStatus> {
    status.nodes.iter().max_by_key(|node| node.applied_index)
}

/// Sets `field`, or `field_hex` if the key is not plain text.
pub fn set_key(document: &mut Value, field: &str, key: &[u8]) {
    match std::str::from_utf8(key) {
        Ok(key) if is_typeable(key) => document[field] = key.into(),
        _ => document[format!("{field}_hex")] = HEXLOWER.encode(key).into(),
    }
}

/// Whether the text, as an argument, names the same key. A shell drops NUL and trailing newlines, and
/// a `-` begins an option.
fn is_typeable(key: &str) -> bool {
    let is_option = key.len() > 1 && key.starts_with('-');
    !is_option && !key.contains(char::is_control) && unescape(key.as_bytes()) == key.as_bytes()
}
