//! HTTP requests as text, for tests and fuzz targets.

use hyper::Request;
use hyper::header::{HeaderName, HeaderValue};
use hyper::http::request::Parts;

/// Parses a line `METHOD URI`, and a line `name: value` for each header.
pub(crate) fn parse_head(text: &[u8]) -> Option<Parts> {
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

/// Like `parse_head`. An empty line and a body may follow.
pub(crate) fn parse_request(text: &[u8]) -> Option<(Parts, &[u8])> {
    match text.windows(2).position(|pair| pair == b"\n\n") {
        Some(end) => Some((parse_head(&text[..end])?, &text[end + 2..])),
        None => Some((parse_head(text)?, &[])),
    }
}
