//! The documents and query parameters that several routes share. Their doc comments are part of the
//! OpenAPI document.

use bytes::Bytes;
use data_encoding::{BASE64, BASE64URL_NOPAD};
use ratoon_api::parse;
use ratoon_model::proto::v1;
use ratoon_model::types::{Code, Failure, Revision};
use ratoon_net::shortened;
use schemars::JsonSchema;
use serde::Serialize;

use super::problem::Problem;
use super::route::Handled;

/// A record has `key` or `key_base64`.
#[derive(Serialize, JsonSchema)]
pub(super) struct Key {
    /// The key, if it is UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    key: Option<String>,
    /// Otherwise the key in base64.
    #[serde(skip_serializing_if = "Option::is_none")]
    key_base64: Option<String>,
}

/// A record without its key. Unless only keys were requested, it has `value`, `value_base64` or `file_size`.
#[derive(Serialize, JsonSchema)]
pub(super) struct Stored {
    /// The log index of the write. In quotes, it is the ETag.
    version: u64,
    /// The value, if it is UTF-8. A JSON document is also a string here.
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<String>,
    /// Otherwise the value in base64.
    #[serde(skip_serializing_if = "Option::is_none")]
    value_base64: Option<String>,
    /// The record is a file of this many bytes.
    #[serde(skip_serializing_if = "Option::is_none")]
    file_size: Option<u64>,
    /// May be empty.
    content_type: String,
    /// When the record expires, in milliseconds since 1970.
    #[serde(skip_serializing_if = "Option::is_none")]
    expires_unix_ms: Option<u64>,
}

/// The response to a change.
#[derive(Serialize, JsonSchema)]
pub(super) struct Changed {
    /// Its log index.
    pub index: u64,
}

/// The bytes as text, or else in base64.
pub(super) fn text_or_base64(bytes: &[u8]) -> (Option<String>, Option<String>) {
    match std::str::from_utf8(bytes) {
        Ok(text) => (Some(text.to_owned()), None),
        Err(_) => (None, Some(BASE64.encode(bytes))),
    }
}

impl Key {
    pub fn of(key: &[u8]) -> Key {
        let (key, key_base64) = text_or_base64(key);
        Key { key, key_base64 }
    }
}

impl Stored {
    pub fn of(record: v1::Record) -> Stored {
        if let Some(file) = record.file() {
            let file_size = Some(file.size);
            return Stored {
                file_size,
                content_type: file.content_type,
                ..Stored::without_value(record)
            };
        }
        let (value, value_base64) = text_or_base64(&record.value);
        Stored { value, value_base64, ..Stored::without_value(record) }
    }

    pub fn without_value(record: v1::Record) -> Stored {
        let v1::Record { version, content_type, expires_unix_ms, .. } = record;
        Stored {
            version,
            value: None,
            value_base64: None,
            file_size: None,
            content_type,
            expires_unix_ms,
        }
    }

    pub fn converter(keys_only: bool) -> fn(v1::Record) -> Stored {
        if keys_only { Stored::without_value } else { Stored::of }
    }
}

/// Encodes a cursor as text; `None` if the cursor is empty, which means that there is no further
/// page.
pub(super) fn cursor_text(cursor: &[u8]) -> Option<String> {
    (!cursor.is_empty()).then(|| BASE64URL_NOPAD.encode(cursor))
}

pub(super) fn parse_cursor(text: &str) -> Handled<Bytes> {
    let decoded = BASE64URL_NOPAD.decode(text.as_bytes());
    Ok(decoded.map_err(|_| Failure::new(Code::CursorInvalid, "the cursor is malformed"))?.into())
}

/// Parses a revision, in the forms that the CLI accepts.
pub(super) fn parse_revision(text: &str) -> Handled<Revision> {
    let hint = "a revision is a log index, a time like 2026-01-31T12:00:00Z, -10m, or a tag";
    parse::bare_revision(text)
        .map_err(|_| Problem::invalid(format!("{:?} is not a revision", shortened(&text)), hint))
}

pub(super) fn parse_milliseconds(text: &str) -> Handled<u64> {
    let invalid =
        |problem| Problem::invalid(shortened(&problem), "write a duration like 30s or 2h");
    Ok(parse::milliseconds(parse::duration(text).map_err(invalid)?))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use prost::Message;
    use ratoon_core::features::files::{FILE_TYPE, File};
    use serde_json::{json, to_value};

    use super::*;

    #[test]
    fn no_bytes_are_lost_in_json_and_a_file_shows_only_its_size() {
        let shown = |value: Vec<u8>, content_type: &str| {
            let record = v1::Record {
                value: value.into(),
                content_type: content_type.into(),
                ..Default::default()
            };
            to_value(Stored::of(record)).unwrap()
        };
        assert_eq!(
            shown(b"1.10".into(), ""),
            json!({"version": 0, "value": "1.10", "content_type": ""})
        );
        assert_eq!(shown(vec![0xff, 0], "")["value_base64"], "/wA=");
        let file = File {
            size: 1,
            inline: "x".into(),
            content_type: "text/csv".into(),
            ..File::default()
        };
        let expected = json!({"version": 0, "file_size": 1, "content_type": "text/csv"});
        assert_eq!(shown(file.encode_to_vec(), FILE_TYPE), expected);
    }
}
