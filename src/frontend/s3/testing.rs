//! Helpers for the tests of the rules in this module. `tests/s3` sends signed requests to a node.
#![allow(clippy::unwrap_used)]

use hyper::header::{HeaderName, HeaderValue};
use hyper::http::request::Parts;
use hyper::{HeaderMap, Request};

use super::error::Outcome;

/// The S3 error code, or `OK`.
pub(super) fn code<T>(outcome: Outcome<T>) -> String {
    outcome.map_or_else(|refusal| refusal.0.code().as_str().to_owned(), |_| "OK".to_owned())
}

pub(super) fn headers(pairs: &[(&str, &str)]) -> HeaderMap {
    pairs.iter().map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap())).collect()
}

/// Parses a line `METHOD URI`, and a line `name: value` for each header.
pub(super) fn parse_head(text: &[u8]) -> Option<Parts> {
    let mut lines = text.split(|byte| *byte == b'\n');
    let (method, uri) = std::str::from_utf8(lines.next()?).ok()?.split_once(' ')?;
    let (mut head, ()) = Request::builder().method(method).uri(uri).body(()).ok()?.into_parts();
    for line in lines {
        let colon = line.iter().position(|byte| *byte == b':')?;
        let name = HeaderName::from_bytes(&line[..colon]).ok()?;
        let value = HeaderValue::from_bytes(line[colon + 1..].trim_ascii()).ok()?;
        head.headers.try_append(name, value).ok()?;
    }
    Some(head)
}
