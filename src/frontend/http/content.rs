//! Reads a record or a file as the body of a response, with preconditions and ranges (RFC 9110).

use std::ops::Range;
use std::sync::Arc;

use axum::body::Body;
use axum::response::Response;
use bytes::Bytes;
use futures::stream::BoxStream;
use hyper::StatusCode;
use hyper::header::{self, HeaderValue};
use ratoon_model::proto::v1;
use ratoon_model::types::{Code, Failure};
use schemars::SchemaGenerator;
use serde_json::{Value, json};

use super::call::{Call, Header, entity_tag};
use super::output::Output;
use super::problem::Problem;
use super::route::Handled;
use crate::grpc::Records;
use crate::pipeline::Budget;

pub(super) struct Content {
    version: u64,
    content_type: String,
    size: u64,
    /// The requested byte range; `None` for all bytes.
    range: Option<Range<u64>>,
    bytes: Source,
}

enum Source {
    NotModified,
    Value(Bytes),
    File(BoxStream<'static, Result<Bytes, Failure>>),
}

pub(super) async fn get(call: Call, options: v1::GetRequest, (): ()) -> Handled<Content> {
    let request = v1::GetRequest { collection: call.collection()?, key: call.key(), ..options };
    let record = call.services().get(call.caller(), request).await?.record;
    let record = record.unwrap_or_default();
    let version = record.version;
    let file = record.file();

    let has_version = |tags: &str| is_listed(tags, version);
    if call.header(Header::IfMatch)?.is_some_and(|tags| !has_version(tags)) {
        return Err(Failure::new(
            Code::ConditionFailed,
            format!("the record has version {version}"),
        )
        .into());
    }

    let (size, content_type) = match &file {
        Some(file) => (file.size, file.content_type.clone()),
        None => (record.value.len() as u64, record.content_type),
    };
    if call.header(Header::IfNoneMatch)?.is_some_and(has_version) {
        return Ok(Content {
            version,
            content_type,
            size,
            range: None,
            bytes: Source::NotModified,
        });
    }

    let is_unchanged = call.header(Header::IfRange)?.is_none_or(has_version);
    let range = match call.header(Header::Range)? {
        Some(range) if is_unchanged => parse_range(range, size)?,
        _ => None,
    };

    let wanted = range.clone().unwrap_or(0..size);
    let bytes = match file {
        Some(file) => Source::File(call.services().read_content(
            &call.caller,
            &call.name("namespace")?,
            file,
            wanted,
        )?),
        None if range.is_none() => Source::Value(record.value),
        // A slice would keep the whole value in memory.
        None => Source::Value(Bytes::copy_from_slice(
            &record.value[wanted.start as usize..wanted.end as usize],
        )),
    };
    Ok(Content { version, content_type, size, range, bytes })
}

/// Whether a list of ETags includes this version.
fn is_listed(tags: &str, version: u64) -> bool {
    let is_version =
        |tag: &str| tag.trim().trim_start_matches("W/").trim_matches('"').parse() == Ok(version);
    tags == "*" || tags.split(',').any(is_version)
}

/// Parses a `Range` header. Returns `None` if the header is to be ignored, which the RFC demands
/// for units other than bytes and permits for several ranges.
pub(super) fn parse_range(header: &str, size: u64) -> Handled<Option<Range<u64>>> {
    let parse = || {
        let (first, last) = header.strip_prefix("bytes=")?.split_once('-')?;
        if first.is_empty() {
            return Some(size.saturating_sub(last.parse().ok()?)..size);
        }
        let first: u64 = first.parse().ok()?;
        let last = if last.is_empty() { u64::MAX } else { last.parse().ok()? };
        (first <= last).then(|| first..size.min(last.saturating_add(1)))
    };
    match parse() {
        Some(range) if range.is_empty() => Err(Problem::invalid(
            format!("the range is outside of the {size} bytes"),
            "request another range",
        )
        .with_status(StatusCode::RANGE_NOT_SATISFIABLE)
        .with_header(header::CONTENT_RANGE, format!("bytes */{size}"))),
        range => Ok(range),
    }
}

impl Output for Content {
    fn describe(_: &mut SchemaGenerator) -> Value {
        let headers = json!({"ETag": {"description": "The version in quotes.", "schema": {"type": "string"}}});
        json!({
            "200": {"description": "The value, with its content type.", "headers": headers, "content": {"*/*": {}}},
            "206": {"description": "The requested range.", "headers": headers, "content": {"*/*": {}}},
            "304": {"description": "The record still has the version of `If-None-Match`.", "headers": headers},
        })
    }

    fn respond(self, budget: &Arc<Budget>) -> Handled<Response> {
        let Content { version, content_type, size, range, bytes } = self;
        let mut head = Response::builder()
            .header(header::ETAG, entity_tag(version))
            .header(header::CACHE_CONTROL, "private, no-cache");
        let body = match bytes {
            Source::NotModified => {
                return Ok(finish(head.status(StatusCode::NOT_MODIFIED), Body::empty()));
            }
            Source::Value(value) => value.into(),
            Source::File(pieces) => {
                budget.set_answer_prepaid();
                Body::from_stream(pieces)
            }
        };

        if let Some(Range { start, end }) = range {
            let part = format!("bytes {start}-{}/{size}", end - 1);
            head = head.status(StatusCode::PARTIAL_CONTENT).header(header::CONTENT_RANGE, part);
        }

        // Other protocols accept any text as a content type.
        let content_type =
            HeaderValue::try_from(content_type).ok().filter(|value| !value.is_empty());
        let head = head
            .header(
                header::CONTENT_TYPE,
                content_type.unwrap_or(HeaderValue::from_static("application/octet-stream")),
            )
            .header(header::CONTENT_LENGTH, range.map_or(size, |range| range.end - range.start))
            .header(header::ACCEPT_RANGES, "bytes")
            // A value must not run as a page of this origin.
            .header(header::CONTENT_SECURITY_POLICY, "sandbox")
            .header(header::X_CONTENT_TYPE_OPTIONS, "nosniff");
        Ok(finish(head, body))
    }
}

fn finish(head: hyper::http::response::Builder, body: Body) -> Response {
    head.body(body).expect("all headers are valid")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_range_is_cut_to_the_content_and_one_outside_of_it_is_refused() {
        let of_ten = |header| parse_range(header, 10).ok();
        for (header, range) in [
            ("bytes=0-0", 0..1),
            ("bytes=4-", 4..10),
            ("bytes=4-99", 4..10),
            ("bytes=-3", 7..10),
            ("bytes=-99", 0..10),
        ] {
            assert_eq!(of_ten(header), Some(Some(range)), "{header}");
        }
        for ignored in ["bytes=0-1,3-4", "lines=1-2", "bytes=5-4", "bytes=-"] {
            assert_eq!(of_ten(ignored), Some(None), "{ignored}");
        }
        assert_eq!((of_ten("bytes=10-"), of_ten("bytes=-0")), (None, None));
    }

    #[test]
    fn a_version_is_found_in_a_list_of_weak_and_strong_tags() {
        assert!(is_listed(r#""1", W/"41""#, 41) && is_listed("*", 41));
        assert!(!is_listed(r#""4", "411""#, 41));
    }
}
