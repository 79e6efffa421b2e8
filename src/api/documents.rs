//! Keys in JSON documents.

use data_encoding::HEXLOWER;
use serde_json::Value;

use crate::types::unescape;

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
