//! Writes of records and files, batches, scans and the history of a key.

use std::sync::Arc;

use axum::response::Response;
use bytes::Bytes;
use data_encoding::BASE64;
use hyper::header::ETAG;
use ratoon_core::features::files::{FILE_TYPE, File};
use ratoon_model::proto::v1::write::Action;
use ratoon_model::proto::v1::{self, condition};
use ratoon_model::types::CollectionName;
use schemars::{JsonSchema, SchemaGenerator};
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::Value;

use super::call::{Call, entity_tag};
use super::input::{Json, RawValue, Upload};
use super::json::{Key, Stored, cursor_text, parse_milliseconds};
use super::output::Output;
use super::problem::Problem;
use super::route::Handled;
use crate::grpc::Records;
use crate::pipeline::{Budget, spawn};

/// The result of a write. The header `ETag` has the version, too.
#[derive(Serialize, JsonSchema)]
pub(super) struct Written {
    /// The log index of the write, which is the new version of the record.
    version: u64,
    /// Whether the key existed before. Absent for a file.
    #[serde(skip_serializing_if = "Option::is_none")]
    existed: Option<bool>,
    /// The sum, after an increment.
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<i64>,
}

impl Output for Written {
    fn describe(generator: &mut SchemaGenerator) -> Value {
        Json::<Written>::describe(generator)
    }

    fn respond(self, budget: &Arc<Budget>) -> Handled<Response> {
        let tag = entity_tag(self.version).parse().expect("digits are a valid header");
        let mut response = Json(self).respond(budget)?;
        response.headers_mut().insert(ETAG, tag);
        Ok(response)
    }
}

pub(super) async fn put(
    call: Call,
    options: v1::PutRequest,
    RawValue(value): RawValue,
) -> Handled<Written> {
    let content_type = call.content_type()?;
    write(&call, Action::Put(v1::PutAction { value, content_type, expiry: options.expiry })).await
}

pub(super) async fn patch(
    call: Call,
    _: v1::PatchRequest,
    RawValue(patch): RawValue,
) -> Handled<Written> {
    // A JSON Patch (RFC 6902) is an array, which as a merge patch would replace the whole value.
    if call.content_type()?.starts_with("application/json-patch") {
        return Err(Problem::invalid(
            "JSON Patch is not supported",
            "send a JSON merge patch (RFC 7396)",
        ));
    }
    write(&call, Action::Patch(v1::PatchAction { patch })).await
}

pub(super) async fn increment(
    call: Call,
    mut increment: v1::IncrementAction,
    (): (),
) -> Handled<Written> {
    if call.query("by").is_none() {
        increment.by = 1;
    }
    write(&call, Action::Increment(increment)).await
}

pub(super) async fn delete(call: Call, _: v1::DeleteRequest, (): ()) -> Handled<Written> {
    write(&call, Action::Delete(v1::DeleteAction {})).await
}

async fn write(call: &Call, action: Action) -> Handled<Written> {
    let collection = call.collection()?;
    let key = call.key();
    let condition = call.condition()?;
    let batch =
        execute(call, vec![v1::Write { collection, key, condition, action: Some(action) }]).await?;
    Ok(Written {
        version: batch.version,
        existed: batch.existed.first().copied(),
        value: batch.sums.first().copied(),
    })
}

async fn execute(call: &Call, writes: Vec<v1::Write>) -> Handled<v1::BatchResponse> {
    let request = v1::BatchRequest { writes, session: None };
    Ok(call.services().batch(call.caller(), request).await?)
}

pub(super) async fn put_file(
    call: Call,
    options: v1::PutFileRequest,
    Upload(body): Upload,
) -> Handled<Written> {
    let put = v1::PutRequest {
        collection: call.collection()?,
        key: call.key(),
        condition: call.condition()?,
        expiry: options.expiry,
        ..v1::PutRequest::default()
    };
    let attributes =
        File { content_type: call.content_type()?, metadata: options.metadata, ..File::default() };
    let storing = async move {
        call.services().store_file(&call.caller, put, attributes, body.into_pieces()).await
    };
    Ok(Written { version: spawn(storing).await?.version, existed: None, value: None })
}

/// Writes that are executed atomically. Each key may appear once.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct Batch {
    /// At most 10,000.
    #[serde(deserialize_with = "super::input::bounded_list")]
    #[schemars(with = "Vec<BatchWrite>", length(min = 1))]
    writes: Vec<BatchWrite>,
}

#[derive(Deserialize, JsonSchema, Clone, Copy, PartialEq)]
#[serde(rename_all = "lowercase")]
enum Operation {
    Put,
    /// A JSON merge patch (RFC 7396).
    Patch,
    Increment,
    Delete,
    /// Writes nothing; only checks the precondition, which it must have.
    Check,
}

/// One write. A put or a patch has one of `json`, `value` and `value_base64`.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct BatchWrite {
    op: Operation,
    /// `NAMESPACE/NAME`.
    collection: String,
    /// Either this or `key_base64`.
    key: Option<String>,
    key_base64: Option<String>,
    /// The value is this JSON document.
    #[serde(default, deserialize_with = "present")]
    #[schemars(with = "Option<Value>")]
    json: Option<Box<serde_json::value::RawValue>>,
    /// The value is this text.
    value: Option<String>,
    value_base64: Option<String>,
    /// For a put.
    content_type: Option<String>,
    /// For a put, or an increment that creates the record: it expires after this time, like `30s`.
    ttl: Option<String>,
    /// Instead of `ttl`: it expires at this time, ms since 1970.
    expires_unix_ms: Option<u64>,
    /// For an increment; by default 1.
    #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    #[schemars(with = "i64")]
    by: Option<i64>,
    /// The record must have this version.
    #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    #[schemars(with = "u64")]
    if_version: Option<u64>,
    /// True: the record must exist. False: it must not.
    #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    #[schemars(with = "bool")]
    if_exists: Option<bool>,
}

#[derive(Serialize, JsonSchema)]
pub(super) struct BatchResult {
    /// The log index of the batch, which is the version of all records that it has written.
    version: u64,
    /// For each write: whether its key existed before.
    existed: Vec<bool>,
    /// For each increment: the new value.
    sums: Vec<i64>,
}

/// Deserializes a field without taking `null` for its absence, as serde would. So `null` is a JSON
/// document, and an error where an unset variable would turn off a precondition.
fn present<'de, D: Deserializer<'de>, T: Deserialize<'de>>(
    deserializer: D,
) -> Result<Option<T>, D::Error> {
    T::deserialize(deserializer).map(Some)
}

/// Returns the bytes of a key or value, from whichever of its alternative fields is present.
fn one_of(
    what: &str,
    texts: [Option<String>; 2],
    base64: Option<String>,
) -> Result<Option<Bytes>, String> {
    let decode = |text: String| {
        BASE64.decode(text.as_bytes()).map_err(|_| format!("{what}_base64 is not base64"))
    };
    let mut forms =
        texts.into_iter().flatten().map(String::into_bytes).chain(base64.map(decode).transpose()?);
    match (forms.next(), forms.next()) {
        (bytes, None) => Ok(bytes.map(Bytes::from)),
        _ => Err(format!("it has its {what} twice")),
    }
}

impl Batch {
    pub fn into_writes(self) -> Handled<Vec<v1::Write>> {
        self.writes
            .into_iter()
            .enumerate()
            .map(|(position, write)| write.into_write(position))
            .collect()
    }
}

impl BatchWrite {
    fn into_write(self, position: usize) -> Handled<v1::Write> {
        let invalid = |problem: &str| {
            Problem::invalid(
                format!("write {position}: {problem}"),
                "/openapi.json describes a write",
            )
        };
        let collection: CollectionName = self.collection.parse()?;
        let key = one_of("key", [self.key, None], self.key_base64)
            .map_err(|problem| invalid(&problem))?;
        let json_type = self.json.as_ref().map(|_| "application/json".to_owned());
        let json = self.json.map(|json| json.get().to_owned());
        let value = one_of("value", [self.value, json], self.value_base64)
            .map_err(|problem| invalid(&problem))?;

        let expiry = match (self.ttl, self.expires_unix_ms) {
            (None, None) => None,
            (Some(ttl), None) => Some(v1::expiry::Kind::AfterMs(parse_milliseconds(&ttl)?)),
            (None, Some(unix_ms)) => Some(v1::expiry::Kind::AtUnixMs(unix_ms)),
            (Some(_), Some(_)) => return Err(invalid("it has two expiries")),
        };
        let expiry = expiry.map(|kind| v1::Expiry { kind: Some(kind) });

        let has_put_fields = self.content_type.is_some() || expiry.is_some();
        let action = match (self.op, value, self.by) {
            (Operation::Put, Some(value), None)
                if self.content_type.as_deref() != Some(FILE_TYPE) =>
            {
                let content_type = self.content_type.or(json_type).unwrap_or_default();
                Action::Put(v1::PutAction { value, content_type, expiry })
            }
            (Operation::Patch, Some(patch), None) if !has_put_fields => {
                Action::Patch(v1::PatchAction { patch })
            }
            (Operation::Increment, None, by) if self.content_type.is_none() => {
                Action::Increment(v1::IncrementAction { by: by.unwrap_or(1), expiry })
            }
            (Operation::Delete, None, None) if !has_put_fields => {
                Action::Delete(v1::DeleteAction {})
            }
            (Operation::Check, None, None) if !has_put_fields => Action::Check(v1::CheckAction {}),
            _ => {
                return Err(invalid(
                    "it lacks its value, or has a field that its op does not take",
                ));
            }
        };
        let kind = match (self.if_version, self.if_exists) {
            // JavaScript omits a field whose value is undefined.
            (None, None) if self.op == Operation::Check => {
                return Err(invalid("a check needs if_version or if_exists"));
            }
            (None, None) => None,
            (Some(version), None) => Some(condition::Kind::Version(version)),
            (None, Some(true)) => Some(condition::Kind::Present(true)),
            (None, Some(false)) => Some(condition::Kind::Absent(true)),
            (Some(_), Some(_)) => return Err(invalid("it has two conditions")),
        };
        Ok(v1::Write {
            collection: Some((&collection).into()),
            key: key.ok_or_else(|| invalid("it has no key"))?,
            condition: kind.map(|kind| v1::Condition { kind: Some(kind) }),
            action: Some(action),
        })
    }
}

pub(super) async fn batch(
    call: Call,
    _: v1::BatchRequest,
    Json(batch): Json<Batch>,
) -> Handled<Json<BatchResult>> {
    let v1::BatchResponse { version, existed, sums } = execute(&call, batch.into_writes()?).await?;
    Ok(Json(BatchResult { version, existed, sums }))
}

#[derive(Serialize, JsonSchema)]
struct Record {
    #[serde(flatten)]
    key: Key,
    #[serde(flatten)]
    stored: Stored,
}

#[derive(Serialize, JsonSchema)]
pub(super) struct RecordPage {
    records: Vec<Record>,
    /// For the next page; null at the end. Even a page without records may have one.
    cursor: Option<String>,
    /// The log index at which all pages are read. A watch `from` it misses no change.
    index: u64,
    /// With `count_only`: the number of records in this page.
    #[serde(skip_serializing_if = "Option::is_none")]
    count: Option<u64>,
}

pub(super) async fn scan(
    call: Call,
    options: v1::ScanRequest,
    (): (),
) -> Handled<Json<RecordPage>> {
    let stored = Stored::converter(options.keys_only);
    let is_count = options.count_only;
    let request = v1::ScanRequest { collection: call.collection()?, ..options };
    let page = call.services().scan(call.caller(), request).await?;

    let records = page
        .records
        .into_iter()
        .map(|record| Record { key: Key::of(&record.key), stored: stored(record) });
    Ok(Json(RecordPage {
        records: records.collect(),
        cursor: cursor_text(&page.cursor),
        index: page.index,
        count: is_count.then_some(page.count),
    }))
}

#[derive(Serialize, JsonSchema)]
struct Version {
    /// The log index of the write or deletion.
    version: u64,
    /// Its time in milliseconds since 1970; null if that is no longer known.
    unix_ms: Option<u64>,
    /// Null for a deletion.
    record: Option<Stored>,
}

#[derive(Serialize, JsonSchema)]
pub(super) struct VersionPage {
    /// The newest first.
    versions: Vec<Version>,
    /// For the next page; null at the end.
    cursor: Option<String>,
}

pub(super) async fn log(
    call: Call,
    options: v1::HistoryRequest,
    (): (),
) -> Handled<Json<VersionPage>> {
    let stored = Stored::converter(options.keys_only);
    let request = v1::HistoryRequest { collection: call.collection()?, key: call.key(), ..options };
    let page = call.services().history(call.caller(), request).await?;
    let convert = |v1::Version { version, unix_ms, record }| Version {
        version,
        unix_ms,
        record: record.map(stored),
    };
    Ok(Json(VersionPage {
        versions: page.versions.into_iter().map(convert).collect(),
        cursor: cursor_text(&page.cursor),
    }))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn action(fields: &str) -> Option<Action> {
        let write: BatchWrite =
            serde_json::from_str(&format!(r#"{{"collection":"c","key":"k",{fields}}}"#)).ok()?;
        write.into_write(0).ok()?.action
    }

    #[test]
    fn a_json_value_keeps_its_bytes() {
        let Some(Action::Put(put)) =
            action(r#""op":"put","json":{"b":19.90,"a":12345678901234567890123}"#)
        else {
            panic!("it is a valid put");
        };
        assert_eq!(put.value, r#"{"b":19.90,"a":12345678901234567890123}"#);
        assert_eq!(put.content_type, "application/json");
        assert!(
            matches!(action(r#""op":"put","json":null"#), Some(Action::Put(put)) if put.value == "null")
        );
    }

    #[test]
    fn a_field_that_would_be_ignored_is_refused() {
        for fields in [
            r#""op":"put""#,
            r#""op":"put","value":"1","json":1"#,
            r#""op":"put","value":"1","by":1"#,
            r#""op":"patch","json":{},"ttl":"1s""#,
            r#""op":"delete","value":"1""#,
            r#""op":"delete","if_absent":true"#,
            r#""op":"check","if_version":1,"if_exists":true"#,
            r#""op":"check","if_exists":true,"key_base64":"aw==""#,
            r#""op":"check""#,
            r#""op":"delete","if_version":null"#,
            r#""op":"delete","if_exists":null"#,
            r#""op":"increment","by":null"#,
        ] {
            assert_eq!(action(fields), None, "{fields}");
        }
    }
}
