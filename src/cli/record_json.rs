//! JSON format of a record: printed by `get`, `scan` and `export`, read by `import --format jsonl`.
//!
//! Supports any key and value: bytes that are not UTF-8 are in `key_hex` and `value_base64`. `key`
//! is always text that a shell can pass to another command unchanged.

use bytes::Bytes;
use data_encoding::{BASE64, HEXLOWER, HEXLOWER_PERMISSIVE};
use serde::Deserialize;
use serde_json::{Value, json};

use ratoon_api::documents::set_key;
use ratoon_api::files::File;
use ratoon_api::types::Record;

/// The fields of a record, with exactly one variant of the key and of the value. `version`, `file` and
/// `value_bytes` are ignored when reading.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Fields {
    key: Option<String>,
    key_hex: Option<String>,
    key_base64: Option<String>,
    value: Option<String>,
    value_base64: Option<String>,
    #[serde(default)]
    content_type: String,
    expires_unix_ms: Option<u64>,
    #[serde(rename = "version")]
    _version: Option<u64>,
    #[serde(rename = "value_bytes")]
    _value_bytes: Option<u64>,
    #[serde(rename = "file")]
    _file: Option<serde::de::IgnoredAny>,
}

pub fn encode(record: &Record, with_value: bool) -> Value {
    let mut document = json!({"version": record.version, "content_type": record.content_type});
    set_key(&mut document, "key", &record.key);
    if with_value {
        match std::str::from_utf8(&record.value) {
            Ok(value) => document["value"] = value.into(),
            Err(_) => document["value_base64"] = BASE64.encode(&record.value).into(),
        }
        document["value_bytes"] = record.value.len().into();
        record.file().iter().for_each(|file| document["file"] = attributes(file));
    }
    if let Some(time) = record.expires_unix_ms {
        document["expires_unix_ms"] = time.into();
    }
    document
}

fn attributes(file: &File) -> Value {
    let File { size, content_type, modified_unix_ms, metadata, .. } = file;
    json!({
        "size": size,
        "blake3": HEXLOWER.encode(&file.blake3),
        "md5": HEXLOWER.encode(&file.md5),
        "etag": file.entity_tag(),
        "content_type": content_type,
        "modified_unix_ms": modified_unix_ms,
        "metadata": metadata,
    })
}

/// Everything about a file except its content.
pub fn encode_file(record: &Record, file: &File) -> Value {
    let mut document = attributes(file);
    set_key(&mut document, "key", &record.key);
    document["version"] = record.version.into();
    record.expires_unix_ms.iter().for_each(|time| document["expires_unix_ms"] = json!(time));
    document
}

/// Parses a line to a record, with version 0. The error describes what is wrong with the line.
pub fn decode(line: &[u8]) -> Result<Record, String> {
    let fields: Fields = serde_json::from_slice(line).map_err(|error| error.to_string())?;
    let base64 = |text: String| {
        BASE64.decode(text.as_bytes()).map_err(|error| format!("bad base64: {error}"))
    };
    let key = match (fields.key, fields.key_hex, fields.key_base64) {
        (Some(text), None, None) => text.into_bytes(),
        (None, Some(text), None) => HEXLOWER_PERMISSIVE
            .decode(text.as_bytes())
            .map_err(|error| format!("bad key_hex: {error}"))?,
        (None, None, Some(text)) => base64(text)?,
        _ => return Err("needs exactly one of key, key_hex, key_base64".to_owned()),
    };
    let value = match (fields.value, fields.value_base64) {
        (Some(text), None) => text.into_bytes(),
        (None, Some(text)) => base64(text)?,
        _ => return Err("needs exactly one of value, value_base64".to_owned()),
    };
    Ok(Record {
        key: Bytes::from(key),
        value: Bytes::from(value),
        version: 0,
        content_type: fields.content_type,
        expires_unix_ms: fields.expires_unix_ms,
    })
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_line_must_have_exactly_one_key_and_one_value() {
        let error = |line: &str| decode(line.as_bytes()).unwrap_err();
        assert!(error(r#"{"value":"x"}"#).contains("exactly one of key"));
        assert!(error(r#"{"key":"a","key_hex":"61","value":"x"}"#).contains("exactly one of key"));
        assert!(error(r#"{"key":"a"}"#).contains("exactly one of value"));
        assert!(error(r#"{"key":"a","value":"x","colour":1}"#).contains("colour"));
        assert!(error(r#"{"key_base64":"*","value":"x"}"#).contains("base64"));
        assert!(error("[]").contains("invalid"));
    }

    #[test]
    fn the_field_name_shows_how_binary_data_is_encoded() {
        let key = b"\xff\x00".to_vec().into();
        let value = b"\xff\x00".to_vec().into();
        let document = encode(&Record { key, value, ..Record::default() }, true);
        assert_eq!(
            (&document["key_hex"], &document["value_base64"]),
            (&json!("ff00"), &json!("/wA="))
        );
        assert!(document.get("key").is_none() && document.get("value").is_none());
    }

    #[test]
    fn keys_that_a_shell_or_an_argument_would_change_are_hexadecimal() {
        let has_text = |key: &'static str| {
            let record = Record { key: key.into(), ..Record::default() };
            encode(&record, false).get("key").is_some()
        };
        assert!(["a b", "a\\b", "\\", "grün", "\"'$", "-"].into_iter().all(has_text));
        assert!(!["a\0b", "a\n", "\\x41", "-x", "--help"].into_iter().any(has_text));
    }

    proptest! {
        #[test]
        fn every_record_survives_conversion_to_a_line(
            key in proptest::collection::vec(any::<u8>(), 1..20),
            value in proptest::collection::vec(any::<u8>(), 0..50),
            content_type in "[a-z/]{0,10}",
            expires_unix_ms in proptest::option::of(any::<u64>()),
        ) {
            let key = key.into();
            let value = value.into();
            let record = Record { key, value, version: 0, content_type, expires_unix_ms };
            let line = encode(&record, true).to_string();
            prop_assert!(!line.contains('\n'));
            prop_assert_eq!(decode(line.as_bytes()).unwrap(), record);
        }
    }
}
