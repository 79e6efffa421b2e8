//! Generates the messages of the public API. The server and client crates generate the services.

include!("../../proto/compile.rs");

/// A message with a field of this type is a `WriteRequest`.
const SESSION_TYPE: &str = ".ratoon.v1.SessionSequence";

/// Messages that the command line prints as JSON, and fields that are printed differently.
const JSON: &[(&str, &[(&str, &str)])] = &[
    ("AccessToken", &[]),
    ("Addresses", &[]),
    ("Awaited", &[]),
    ("Backup", &[]),
    ("BackupProgress", &[("current_ms", "skip")]),
    ("CertificateFile", &[]),
    ("Client", &[("name", r#"rename = "client""#)]),
    ("ClientLoad", &[]),
    ("ClusterEvent", &[("severity", r#"serialize_with = "crate::proto::json::severity""#)]),
    (
        "Collection",
        &[("name", r#"rename = "collection""#), ("settings", "flatten"), ("inexact", "skip")],
    ),
    ("CollectionSettings", &[]),
    ("CollectionUsage", &[("used", "flatten")]),
    ("Failure", &[("retry", "skip")]),
    ("FeatureLevels", &[]),
    ("FileStorage", &[]),
    ("HealthCondition", &[("severity", r#"serialize_with = "crate::proto::json::severity""#)]),
    ("Integrity", &[]),
    ("Job", &[("state", r#"serialize_with = "crate::proto::json::job_state""#)]),
    ("Replication", &[("state", r#"serialize_with = "crate::proto::json::replication_state""#)]),
    ("LogEntry", &[("kind", r#"serialize_with = "crate::proto::json::log_kind""#)]),
    ("MirrorProgress", &[]),
    ("NamedWatch", &[("name", r#"rename = "watch""#)]),
    ("Namespace", &[("name", r#"rename = "namespace""#)]),
    ("NamespaceUsage", &[("used", "flatten")]),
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
            ("conditions", "skip"),
            ("events", "skip"),
            ("unconfirmed_addresses", "skip"),
            ("pack_bytes", "skip"),
        ],
    ),
    ("NodeUsage", &[]),
    ("Origin", &[("name", r#"rename = "collection""#)]),
    (
        "PeerChannel",
        &[
            ("kind", r#"serialize_with = "crate::proto::json::channel_kind""#),
            ("state", r#"serialize_with = "crate::proto::json::channel_state""#),
            ("cause", "skip"),
        ],
    ),
    ("Pin", &[]),
    ("Quota", &[]),
    ("Received", &[]),
    ("Repair", &[]),
    ("RequestSample", &[]),
    ("Scrub", &[]),
    ("ScrubStatus", &[]),
    ("Snapshot", &[]),
    ("Tag", &[("name", r#"rename = "tag""#)]),
    ("Token", &[("id", r#"rename = "token""#)]),
    ("Transfer", &[("eta_ms", r#"serialize_with = "crate::proto::json::unless_zero""#)]),
    ("Usage", &[]),
    ("UsedBytes", &[]),
];

#[expect(clippy::disallowed_methods, reason = "a build script writes the generated code")]
fn main() -> Result<(), Box<dyn std::error::Error>> {
    let mut config = prost_build::Config::new();
    config.bytes(["."]).btree_map(["."]).enable_type_names();
    for &(message, fields) in JSON {
        let path = format!("ratoon.v1.{message}");
        config.type_attribute(&path, "#[derive(serde::Serialize)]");
        for (field, attribute) in fields {
            config.field_attribute(format!("{path}.{field}"), format!("#[serde({attribute})]"));
        }
    }
    let descriptors = descriptors("ratoon/v1")?;
    let messages = descriptors.file.iter().flat_map(|file| &file.message_type);
    let write_requests: String = messages
        .filter(|message| message.field.iter().any(|field| field.type_name() == SESSION_TYPE))
        .map(|message| write_request(message.name()))
        .collect();
    std::fs::write(format!("{}/write_requests.rs", std::env::var("OUT_DIR")?), write_requests)?;
    config.compile_fds(descriptors)?;
    Ok(())
}

fn write_request(message: &str) -> String {
    format!(
        "impl WriteRequest for v1::{message} {{
            fn session_mut(&mut self) -> &mut Option<v1::SessionSequence> {{ &mut self.session }}
        }}\n"
    )
}
