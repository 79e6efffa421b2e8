//! Generates the messages of the public API. The server and client crates generate the services.

include!("../../proto/compile.rs");

/// Messages that the command line prints as JSON, and fields that are printed differently.
const JSON: [(&str, &[(&str, &str)]); 32] = [
    ("Addresses", &[]),
    ("AuditEntry", &[]),
    ("Awaited", &[]),
    ("Backup", &[]),
    ("BackupProgress", &[("current_ms", "skip")]),
    ("Client", &[("name", r#"rename = "client""#)]),
    (
        "Collection",
        &[("name", r#"rename = "collection""#), ("settings", "flatten"), ("inexact", "skip")],
    ),
    ("CollectionSettings", &[]),
    ("DroppedCollection", &[("name", r#"rename = "collection""#), ("inexact", "skip")]),
    ("Failure", &[("retry", "skip")]),
    ("FileStorage", &[]),
    ("Integrity", &[]),
    ("Job", &[("state", r#"serialize_with = "crate::proto::json::job_state""#)]),
    ("LayerSpace", &[]),
    ("Lease", &[("id", r#"rename = "lease""#)]),
    ("Link", &[("state", r#"serialize_with = "crate::proto::json::link_state""#)]),
    ("Namespace", &[("name", r#"rename = "namespace""#)]),
    ("Node", &[("role", r#"serialize_with = "crate::proto::json::role""#)]),
    (
        "NodeDigest",
        &[
            ("id", r#"rename = "node""#),
            ("digest", r#"serialize_with = "crate::proto::json::hex""#),
        ],
    ),
    (
        "NodeStatus",
        &[
            ("role", r#"serialize_with = "crate::proto::json::role""#),
            ("transfers", "skip"),
            ("pins", "skip"),
            ("pack_bytes", "skip"),
        ],
    ),
    ("Origin", &[("name", r#"rename = "collection""#)]),
    (
        "PeerChannel",
        &[
            ("kind", r#"serialize_with = "crate::proto::json::channel_kind""#),
            ("state", r#"serialize_with = "crate::proto::json::channel_state""#),
        ],
    ),
    ("Pin", &[]),
    ("Received", &[]),
    ("Repair", &[]),
    ("Scrub", &[]),
    ("ScrubStatus", &[]),
    ("Slot", &[("name", r#"rename = "slot""#)]),
    ("Snapshot", &[]),
    ("Tag", &[("name", r#"rename = "tag""#)]),
    ("Token", &[("id", r#"rename = "token""#)]),
    ("Transfer", &[("eta_ms", r#"serialize_with = "crate::proto::json::unless_zero""#)]),
];

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let mut config = prost_build::Config::new();
    config.bytes(["."]).btree_map(["."]);
    for (message, fields) in JSON {
        let path = format!("ratoon.v1.{message}");
        config.type_attribute(&path, "#[derive(serde::Serialize)]");
        for (field, attribute) in fields {
            config.field_attribute(format!("{path}.{field}"), format!("#[serde({attribute})]"));
        }
    }
    config.compile_fds(descriptors("ratoon/v1")?)?;
    Ok(())
}
