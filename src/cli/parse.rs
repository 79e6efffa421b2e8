//! Parsers of arguments: keys, sizes, durations, endpoints, cursors. Errors describe the expected
//! syntax.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;

use bytes::Bytes;
use data_encoding::HEXLOWER_PERMISSIVE;

use super::failure::CliError;
use ratoon_api::limits::{BULK_RATE_MIN, KEY_BYTES_MAX, SCAN_BOUND_BYTES_MAX};
pub use ratoon_api::parse::{byte_count, duration, duration_or_none, milliseconds, removed_max};
use ratoon_api::proto::check_address;
use ratoon_api::types::{Code, Name, NodeId, unescape};

/// A profile name, which is also a file name.
pub fn profile_name(text: &str) -> Result<String, String> {
    match Name::parse("profile", text) {
        Ok(name) => Ok(name.as_str().to_owned()),
        Err(failure) => Err(failure.message),
    }
}

/// The name of a profile, or the absolute path of its file.
pub fn profile(text: &str) -> Result<String, String> {
    if text.starts_with('/') { Ok(text.to_owned()) } else { profile_name(text) }
}

/// Rejects a cluster prefix (`NAME:`) in an argument that is a name, and not an address.
pub fn refuse_cluster(text: &str) -> Result<(), String> {
    if text.contains(':') {
        return Err("a name has no colon; --profile selects another cluster".to_owned());
    }
    Ok(())
}

pub fn namespace(text: &str) -> Result<Name, String> {
    refuse_cluster(text)?;
    Name::parse("namespace", text).map_err(|failure| failure.message)
}

/// Parses the URL of an object store. An absolute path stands for a directory.
pub fn store_url(text: &str) -> Result<String, String> {
    let url = format!(
        "{}{}",
        if text.starts_with('/') { "file://" } else { "" },
        text.trim_end_matches('/')
    );
    ratoon_api::types::validate_store_url(&url).map(|()| url).map_err(|failure| failure.hint)
}

/// The name of a watch or a remote.
pub fn name(text: &str) -> Result<Name, String> {
    Name::parse("the", text).map_err(|failure| failure.message)
}

pub fn node_id(text: &str) -> Result<NodeId, String> {
    match text.parse() {
        Ok(0) | Err(_) => {
            Err("a node id is a positive number; `ratoon node list` shows all ids".into())
        }
        Ok(id) => Ok(NodeId(id)),
    }
}

pub fn client(text: &str) -> Result<Name, String> {
    Name::parse("client", text).map_err(|failure| failure.message)
}

/// An endpoint, `host:port`.
pub fn endpoint(text: &str) -> Result<String, String> {
    check_address(text).map_err(|problem| format!("{problem}; write host:port"))?;
    Ok(text.to_owned())
}

/// A key as the commands print it, where `\xNN` is a byte; or hexadecimal digits with `--key-hex`.
pub fn key(text: &OsStr, hex: bool) -> Result<Bytes, CliError> {
    let bytes = key_bound(text, hex)?;
    if bytes.is_empty() {
        return Err(CliError::usage("the key is empty", "keys have 1 to 4096 bytes"));
    }
    if bytes.len() > KEY_BYTES_MAX {
        return Err(key_too_large(&bytes));
    }
    Ok(bytes)
}

/// The prefix of the keys in a directory: like a key, and it ends with a slash.
pub fn directory(text: &OsStr, hex: bool) -> Result<Bytes, CliError> {
    let key = key(text, hex)?;
    Ok(if key.ends_with(b"/") { key } else { [&key, &b"/"[..]].concat().into() })
}

/// A prefix or bound of keys: like a key, but may be empty.
pub fn key_bound(text: &OsStr, hex: bool) -> Result<Bytes, CliError> {
    let bytes = if hex {
        decode_hex(text.as_bytes(), "the key")?
    } else {
        unescape(text.as_bytes()).into()
    };
    if bytes.len() > SCAN_BOUND_BYTES_MAX {
        return Err(key_too_large(&bytes));
    }
    Ok(bytes)
}

/// The error for a key that is too large, with the same codes as if the cluster had refused it.
fn key_too_large(key: &[u8]) -> CliError {
    let message = format!("the key has {} bytes", key.len());
    let hint = format!("keys have at most {KEY_BYTES_MAX} bytes");
    CliError::refused(Code::KeyTooLarge.as_str(), message, hint)
}

/// A cursor printed by `scan`.
pub fn cursor(text: &str) -> Result<Bytes, CliError> {
    let bytes = decode_hex(text.as_bytes(), "the cursor")?;
    if bytes.is_empty() || bytes.len() > SCAN_BOUND_BYTES_MAX {
        return Err(CliError::usage(
            "this is not a cursor of `ratoon scan`",
            "copy it from the last scan, or scan without --cursor",
        ));
    }
    Ok(bytes)
}

fn decode_hex(text: &[u8], what: &str) -> Result<Bytes, CliError> {
    HEXLOWER_PERMISSIVE.decode(text).map(Bytes::from).map_err(|error| {
        CliError::usage(
            format!("{what} is not hexadecimal: {error}"),
            "write two digits 0-9 a-f for each byte, without 0x or spaces",
        )
    })
}

/// A rate in bytes per second; `none` and `0` mean no limit.
pub fn byte_rate(text: &str) -> Result<u64, String> {
    match text {
        "none" => Ok(0),
        _ => match byte_count(text)? {
            rate @ 1..BULK_RATE_MIN => {
                Err(format!("{rate} bytes per second is too low; the minimum is {BULK_RATE_MIN}"))
            }
            rate => Ok(rate),
        },
    }
}

/// Parses the TTL of a clone to milliseconds. `never` is 0, as in the API.
pub fn clone_ttl_ms(text: &str) -> Result<u64, String> {
    if text == "never" { Ok(0) } else { duration(text).map(milliseconds) }
}

/// The first key after all keys with `prefix`; empty if there is none.
pub fn prefix_end(prefix: &[u8]) -> Bytes {
    ratoon_api::types::KeyBounds::of_prefix(prefix.to_vec()).end
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use proptest::prelude::*;
    use ratoon_client::import::RemovedMax;

    use super::*;

    #[test]
    fn endpoints_need_a_host_and_a_port() {
        for text in ["127.0.0.1:7402", "node-1.example:1", "[::1]:7402"] {
            assert_eq!(endpoint(text).unwrap(), text);
        }
        for text in [
            "",
            "host",
            "host:",
            ":7402",
            "host:0",
            "host:70000",
            "::1:7402",
            "https://h:1",
            "h:+1",
        ] {
            assert!(endpoint(text).is_err(), "{text:?} was accepted");
        }
    }

    #[test]
    fn sizes_can_have_binary_and_decimal_units() {
        assert_eq!(byte_count("20MiB").unwrap(), 20 << 20);
        assert_eq!(byte_count("20 MB/s").unwrap(), 20_000_000);
        assert_eq!(byte_count("7").unwrap(), 7);
        assert_eq!(byte_rate("none").unwrap(), 0);
        assert_eq!(byte_rate("0").unwrap(), 0);
        assert!(byte_rate("10KiB").is_err());
        for text in [
            "",
            "MiB",
            "1.5MiB",
            "-1",
            "5 parsecs",
            "99999999999999999999",
            "18446744073709551615GiB",
        ] {
            assert!(byte_count(text).is_err(), "{text:?} was accepted");
        }
    }

    #[test]
    fn keys_are_raw_bytes_or_hex_digits() {
        assert_eq!(key(OsStr::from_bytes(b"a\xff"), false).unwrap(), &b"a\xff"[..]);
        assert_eq!(key(OsStr::new("00fF"), true).unwrap(), &b"\x00\xff"[..]);
        assert!(key(OsStr::new("0"), true).is_err());
        assert!(key(OsStr::new(""), false).is_err());
        assert!(key(OsStr::new(&"k".repeat(4097)), false).is_err());
        assert!(key_bound(OsStr::new(""), false).unwrap().is_empty());
    }

    #[test]
    fn a_share_is_a_number_or_a_percentage() {
        assert_eq!(removed_max("7"), Ok(RemovedMax::Records(7)));
        assert_eq!(removed_max("2.5%"), Ok(RemovedMax::PartsPerMillion(25_000)));
        for text in ["", "%", "-1", "101%", "NaN%", "5 records"] {
            assert!(removed_max(text).is_err(), "{text}");
        }
    }

    #[test]
    fn the_end_of_a_prefix_is_the_first_key_after_it() {
        assert_eq!(prefix_end(b"ab"), &b"ac"[..]);
        assert_eq!(prefix_end(b"a\xff\xff"), &b"b"[..]);
        assert!(prefix_end(b"\xff").is_empty() && prefix_end(b"").is_empty());
    }

    proptest! {
        #[test]
        fn any_key_survives_its_hex_form(bytes in proptest::collection::vec(any::<u8>(), 1..64)) {
            let text = data_encoding::HEXLOWER.encode(&bytes);
            prop_assert_eq!(key(OsStr::new(&text), true).unwrap(), bytes);
        }
    }
}
