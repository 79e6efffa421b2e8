//! A plausible request for any method, built from the schema. The tests that walk over all methods
//! use it, so a new method needs no entry in any list, unless it requires a field of a new kind.

use prost::Message;
use prost_reflect::{DynamicMessage, FieldDescriptor, Kind, MessageDescriptor, Value};

use crate::rpc::Rpc;

/// The collection that an example names, in its namespace.
pub const COLLECTION: &str = "records";
/// A node that does not exist.
const NO_NODE: u64 = 99;

/// Like [`example`], as its type.
pub fn request<R: Rpc>(namespace: &str) -> R {
    let encoded = example(&R::METHOD.descriptor().input(), namespace).encode_to_vec();
    R::decode(&encoded[..]).expect("it was just encoded")
}

/// A message that names only this namespace and its [`COLLECTION`], and that is valid enough to
/// reach the check of permissions. Optional fields are left out.
pub fn example(descriptor: &MessageDescriptor, namespace: &str) -> DynamicMessage {
    let mut message = DynamicMessage::new(descriptor.clone());
    for field in descriptor.fields() {
        let Some(value) = value_of(&field, namespace) else { continue };
        message.set_field(&field, if field.is_list() { Value::List(vec![value]) } else { value });
    }
    message
}

/// Chooses by the name of the field, because the API has one name for each thing.
fn value_of(field: &FieldDescriptor, namespace: &str) -> Option<Value> {
    let text = |text: &str| Some(Value::String(text.to_owned()));
    let scope = format!("{namespace}/{COLLECTION}");
    let owner = field.parent_message();
    let has = |name| owner.get_field_by_name(name).is_some();

    match (owner.name(), field.name(), field.kind()) {
        ("CollectionName", "name", _) => text(COLLECTION),
        ("CreateNamespaceRequest" | "DropNamespaceRequest", "name", _) => text(namespace),
        ("CreateCloneRequest", "source" | "target", _) | ("DiffRequest", "from", _) => text(&scope),
        ("StartReplicationRequest", "source", _) => text(&scope),
        ("MergeRequest" | "CancelMergeRequest", "target", _) => None,
        ("DeleteRangeRequest", "all", _) => Some(Value::Bool(true)),
        ("CancelMergeRequest", "began_index", _) => Some(Value::U64(1)),
        // It would replace the certificate authority of the test.
        ("RotateAuthorityRequest", "grace_ms", _) => Some(Value::U64(u64::MAX)),
        // An encoded `PageRequest`, whose first field is the scope.
        ("ReadPagesRequest", "request", _) => Some(Value::Bytes(scope.encode_to_vec().into())),

        (_, "namespace", _) if has("collection") => None,
        (_, "namespace", _) => text(namespace),
        (_, "scope" | "clone" | "to", Kind::String) => text(&scope),
        (_, "name" | "tag" | "client", Kind::String) => text("none"),
        (_, "id", Kind::String) => text(&"01".repeat(8)),
        (_, name, Kind::String) if name.ends_with("name") || name.ends_with("tag") => text("other"),
        (_, "id" | "to" | "receiver", Kind::Uint64) => Some(Value::U64(NO_NODE)),
        (_, "ttl_ms" | "idle_ms", Kind::Uint64) => Some(Value::U64(1_000)),
        (_, "key" | "keys", Kind::Bytes) => Some(Value::Bytes("k".into())),
        (_, "patch", Kind::Bytes) => Some(Value::Bytes("{}".into())),
        (_, name, Kind::Message(nested)) => {
            let is_needed = nested.name() == "CollectionName"
                || matches!(name, "collection" | "record" | "writes" | "put");
            is_needed.then(|| Value::Message(example(&nested, namespace)))
        }
        _ => None,
    }
}
