//! Messages that many requests share: names, revisions, sessions, settings, addresses.
//!
//! A oneof with a kind that this release does not know is never treated as unset. Otherwise an old
//! node would execute the request differently from a newer node.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::{DecodeError, v1};
use crate::limits;
use crate::types::{
    Code, CollectionName, Consistency, Failure, Name, NodeId, Revision, Scope, SessionSequence,
    SettingsChange, escape, validate_key,
};

/// Keys whose conflicts one merge resolves individually.
const RESOLUTIONS_MAX: usize = 1_000;
const AUTHOR_BYTES_MAX: usize = 255;
/// Length of the name of a node, as of a host name in Linux.
const NODE_NAME_BYTES_MAX: usize = 64;

/// A failure with the code `InvalidArgument`.
pub fn invalid(message: impl Into<String>) -> Failure {
    Failure::new(Code::InvalidArgument, message)
}

pub fn collection_from(message: Option<v1::CollectionName>) -> Result<CollectionName, Failure> {
    let message = message.ok_or_else(|| {
        invalid("the request has no collection")
            .hint("set collection.namespace and collection.name")
    })?;
    CollectionName::parse(&message.namespace, &message.name)
}

impl From<&CollectionName> for v1::CollectionName {
    fn from(name: &CollectionName) -> Self {
        v1::CollectionName { namespace: name.namespace.to_string(), name: name.name.to_string() }
    }
}

/// Converts the consistency of a read. A missing message means linearizable.
pub fn consistency_from(message: Option<v1::Consistency>) -> Result<Consistency, Failure> {
    let Some(message) = message else { return Ok(Consistency::Linearizable) };
    match v1::consistency::Level::try_from(message.level) {
        Ok(v1::consistency::Level::Linearizable) => Ok(Consistency::Linearizable),
        Ok(v1::consistency::Level::Stale) => {
            Ok(Consistency::Stale { min_index: message.min_index })
        }
        Err(_) => Err(invalid(format!("consistency.level {} is unknown", message.level))
            .hint("use LEVEL_LINEARIZABLE (0) or LEVEL_STALE (1)")),
    }
}

impl From<Consistency> for v1::Consistency {
    fn from(consistency: Consistency) -> Self {
        use v1::consistency::Level;
        let (level, min_index) = match consistency {
            Consistency::Linearizable => (Level::Linearizable, 0),
            Consistency::Stale { min_index } => (Level::Stale, min_index),
        };
        v1::Consistency { level: level.into(), min_index }
    }
}

/// Converts a revision. A missing message means now.
pub fn revision_from(message: Option<v1::Revision>) -> Result<Revision, DecodeError> {
    let Some(message) = message else { return Ok(Revision::Now) };
    match message.kind.ok_or_else(|| DecodeError::unknown("a revision", "of this kind"))? {
        v1::revision::Kind::Index(0) => Err(invalid("a log index is never 0").into()),
        v1::revision::Kind::Index(index) => Ok(Revision::Index(index)),
        v1::revision::Kind::UnixMs(time) => Ok(Revision::Time(time)),
        v1::revision::Kind::AgoMs(ms) => Ok(Revision::Ago(ms)),
        v1::revision::Kind::SourceIndex(index) => Ok(Revision::SourceIndex(index)),
        v1::revision::Kind::WithinMs(ms) => Ok(Revision::Within(ms)),
        v1::revision::Kind::Tag(tag) => Ok(Revision::Tag(Name::parse("tag", &tag)?)),
    }
}

impl From<&Revision> for Option<v1::Revision> {
    fn from(revision: &Revision) -> Self {
        let kind = match revision {
            Revision::Now => return None,
            Revision::Index(index) => v1::revision::Kind::Index(*index),
            Revision::Time(time) => v1::revision::Kind::UnixMs(*time),
            Revision::Ago(ms) => v1::revision::Kind::AgoMs(*ms),
            Revision::SourceIndex(index) => v1::revision::Kind::SourceIndex(*index),
            Revision::Within(ms) => v1::revision::Kind::WithinMs(*ms),
            Revision::Tag(tag) => v1::revision::Kind::Tag(tag.to_string()),
        };
        Some(v1::Revision { kind: Some(kind) })
    }
}

/// Validates a session id and its sequence number, which both start at 1.
pub fn session_from(message: Option<SessionSequence>) -> Result<Option<SessionSequence>, Failure> {
    if message.is_some_and(|it| it.session == 0 || it.sequence == 0) {
        return Err(invalid("session and sequence are never 0")
            .hint("take the session from OpenSession and number its commands from 1"));
    }
    Ok(message)
}

/// Validates a change of settings. A missing message changes nothing.
pub fn settings_from(message: Option<SettingsChange>) -> Result<SettingsChange, Failure> {
    let change = message.unwrap_or_default();
    for (what, ms) in [("history_ms", change.history_ms), ("undo_ms", change.undo_ms)] {
        if ms.is_some_and(|ms| ms > limits::HISTORY_MS_MAX) {
            let limit = limits::HISTORY_MS_MAX;
            return Err(invalid(format!("{what} is over the limit of {limit}")));
        }
    }
    if change.value_bytes_max.is_some_and(|bytes| bytes > limits::VALUE_BYTES_MAX as u64) {
        let limit = limits::VALUE_BYTES_MAX;
        return Err(invalid(format!("value_bytes_max is over the limit of {limit}")));
    }
    let texts = [
        ("schema label", &change.schema_label, limits::SCHEMA_LABEL_BYTES_MAX),
        ("content type", &change.content_type, limits::CONTENT_TYPE_BYTES_MAX),
    ];
    for (what, text, limit) in texts {
        require_length(what, text.as_deref().unwrap_or_default(), limit)?;
    }
    Ok(change)
}

pub fn note_from(message: Option<v1::Note>) -> Result<v1::Note, Failure> {
    let note = message.unwrap_or_default();
    let texts = [
        ("message", &note.message, limits::MESSAGE_BYTES_MAX),
        ("author", &note.author, AUTHOR_BYTES_MAX),
    ];
    for (what, text, limit) in texts {
        require_length(what, text, limit)?;
    }
    Ok(note)
}

pub fn rules_from(message: Option<v1::MergeRules>) -> Result<v1::MergeRules, Failure> {
    let rules = message.unwrap_or_default();
    if rules.resolutions.len() > RESOLUTIONS_MAX {
        return Err(invalid(format!("a merge resolves at most {} keys", RESOLUTIONS_MAX)));
    }
    let mut keys = BTreeSet::new();
    for v1::Resolution { collection, key, .. } in &rules.resolutions {
        let is_whole_collection = key.is_empty() && !collection.is_empty();
        if !is_whole_collection {
            validate_key(key)?;
        }
        if !collection.is_empty() {
            Name::parse("collection", collection)?;
        }
        if !keys.insert((collection, key)) {
            return Err(invalid(format!("the key {} is resolved twice", escape(key))));
        }
    }
    let mut sides =
        rules.resolutions.iter().map(|resolution| resolution.take).chain([rules.on_conflict]);
    if let Some(side) = sides.find(|side| v1::OnConflict::try_from(*side).is_err()) {
        return Err(invalid(format!("{side} is no side of a conflict")));
    }
    Ok(rules)
}

fn require_length(what: &str, text: &str, bytes_max: usize) -> Result<(), Failure> {
    match text.len() {
        bytes if bytes <= bytes_max => Ok(()),
        bytes => Err(invalid(format!("the {what} has {bytes} bytes, the limit is {bytes_max}"))),
    }
}

/// Converts the fields of a request that names either a collection or a namespace.
pub fn scope_from(
    collection: Option<v1::CollectionName>,
    namespace: &str,
) -> Result<Scope, Failure> {
    match (collection, namespace) {
        (collection, "") => Ok((&collection_from(collection)?).into()),
        (None, namespace) => Ok((&Name::parse("namespace", namespace)?).into()),
        (Some(_), _) => Err(invalid("the request names both a collection and a namespace")),
    }
}

/// The inverse of `scope_from`.
pub fn scope_fields(scope: &Scope) -> (Option<v1::CollectionName>, String) {
    match scope.collection() {
        Some(collection) => (Some((&collection).into()), String::new()),
        None => (None, scope.namespace.to_string()),
    }
}

pub fn cursor_from(cursor: Bytes) -> Result<Bytes, Failure> {
    if cursor.len() > limits::SCAN_BOUND_BYTES_MAX {
        let message = format!("a cursor never has {} bytes", cursor.len());
        return Err(Failure::new(Code::CursorInvalid, message)
            .hint("pass the cursor of the previous page unchanged"));
    }
    Ok(cursor)
}

/// Validates a node id. It cannot be 0, which Raft uses for 'none'.
pub fn node_id(id: u64) -> Result<NodeId, Failure> {
    match id {
        0 => Err(invalid("a node id is never 0")),
        id => Ok(NodeId(id)),
    }
}

/// Checks the name of a node, which may be empty. It has the letters of a host name, so it is safe to print.
pub fn check_node_name(name: &str) -> Result<(), String> {
    let bytes_max = NODE_NAME_BYTES_MAX;
    if name.len() > bytes_max || !name.chars().all(is_of_host_name) {
        return Err(format!("expected at most {bytes_max} letters, digits, '.', '-' or '_'"));
    }
    Ok(())
}

fn is_of_host_name(letter: char) -> bool {
    letter.is_ascii_alphanumeric() || matches!(letter, '.' | '-' | '_')
}

/// Checks that `address` is `host:port` with a host and a port other than 0. The error continues a
/// sentence that begins with the address's name.
pub fn check_address(address: &str) -> Result<(), String> {
    if address.len() > limits::ADDRESS_BYTES_MAX {
        return Err(format!(
            "has {} bytes, the limit is {}",
            address.len(),
            limits::ADDRESS_BYTES_MAX
        ));
    }
    let Some((host, port)) = address.rsplit_once(':') else {
        return Err(format!("{address:?} is not host:port"));
    };
    let bracketed = host.starts_with('[') && host.ends_with(']');
    let host_ok = if bracketed {
        host[1..host.len() - 1].parse::<std::net::Ipv6Addr>().is_ok()
    } else {
        !host.is_empty() && host.chars().all(is_of_host_name)
    };
    if !host_ok {
        return Err(format!("{address:?} has no valid host (write IPv6 addresses in brackets)"));
    }
    match port.parse::<u16>() {
        Ok(1..) if !port.starts_with('+') => Ok(()),
        _ => Err(format!("{address:?} has no valid port")),
    }
}
