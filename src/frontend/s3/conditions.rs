//! Evaluates the preconditions (`If-Match` and the other conditional headers) and the ranges of S3
//! requests, by RFC 9110: whether a request applies to an object, and to which of its bytes.

use std::ops::Range as Span;

use hyper::HeaderMap;
use hyper::header::{ETAG, HeaderValue};
use ratoon_core::features::files::File;
use ratoon_model::types::Condition;
use s3s::dto::{ETagCondition, Range, Timestamp, TimestampFormat};

use super::bucket::{Stored, no_such_key};
use super::error::{Outcome, Refusal, refusal};
use super::{header_text, timestamp};

/// The conditional headers of a request.
pub(super) struct Preconditions<'a> {
    if_match: Option<&'a str>,
    if_none_match: Option<&'a str>,
    if_modified_since: Option<&'a str>,
    if_unmodified_since: Option<&'a str>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Evaluation {
    Met,
    /// The client already has this version.
    NotModified,
    Failed,
}

impl<'a> Preconditions<'a> {
    /// The conditions on the object that the request names in its path.
    pub fn of_target(headers: &'a HeaderMap) -> Self {
        Self::with_prefix(headers, "")
    }

    pub fn of_copy_source(headers: &'a HeaderMap) -> Self {
        Self::with_prefix(headers, "x-amz-copy-source-")
    }

    /// Fails unless the preconditions are met. It is for requests other than reads, which also
    /// treat "not modified" as a failure.
    pub fn require(&self, file: &File) -> Outcome<()> {
        match self.evaluate(file) {
            Evaluation::Met => Ok(()),
            Evaluation::NotModified | Evaluation::Failed => Err(precondition_failed()),
        }
    }

    /// Checks the conditions against the current object. The object may change before the write is
    /// applied, so this returns a `Condition` that makes the write fail in that case. An
    /// unconditional write does not call `current`.
    pub fn for_write(
        &self,
        current: impl FnOnce() -> Outcome<Option<Stored>>,
    ) -> Outcome<Condition> {
        if self.if_match.is_none() && self.if_none_match.is_none() {
            return Ok(Condition::Always);
        }
        // It matches no object, so the write would overwrite any.
        if self.if_none_match.is_some_and(|tags| tags.trim().is_empty()) {
            return Err(refusal!(InvalidArgument, "the header If-None-Match is empty"));
        }
        match current()? {
            Some(stored) => self.require(&stored.file).map(|()| Condition::Version(stored.version)),
            None if self.if_match.is_some() => Err(no_such_key()),
            None => Ok(Condition::Absent),
        }
    }

    fn with_prefix(headers: &'a HeaderMap, prefix: &str) -> Self {
        let header = |name: &str| header_text(headers, &format!("{prefix}{name}"));
        Preconditions {
            if_match: header("if-match"),
            if_none_match: header("if-none-match"),
            if_modified_since: header("if-modified-since"),
            if_unmodified_since: header("if-unmodified-since"),
        }
    }

    fn evaluate(&self, file: &File) -> Evaluation {
        if is_version_of(file, self.if_match, self.if_unmodified_since) == Some(false) {
            Evaluation::Failed
        } else if is_version_of(file, self.if_none_match, self.if_modified_since) == Some(true) {
            Evaluation::NotModified
        } else {
            Evaluation::Met
        }
    }
}

pub(super) fn precondition_failed() -> Refusal {
    refusal!(PreconditionFailed, "a condition of the request does not hold")
}

pub(super) fn has_etag(file: &File, condition: &ETagCondition) -> bool {
    match condition {
        ETagCondition::Any => true,
        ETagCondition::ETag(wanted) => wanted.value() == file.entity_tag(),
    }
}

/// Checks the conditions of a read, and returns the bytes that it asks for. None: the whole object.
pub(super) fn select(
    file: &File,
    headers: &HeaderMap,
    range: Option<Range>,
    part_number: Option<i32>,
) -> Outcome<Option<Span<u64>>> {
    let quoted_etag = format!("\"{}\"", file.entity_tag());
    match Preconditions::of_target(headers).evaluate(file) {
        Evaluation::Met => {}
        Evaluation::NotModified => return Err(not_modified(&quoted_etag)),
        Evaluation::Failed => return Err(precondition_failed()),
    }
    match part_number {
        // A file that was not uploaded in parts is its own only part.
        Some(1) if file.part_sizes.is_empty() => {}
        Some(number) => {
            let span = span_of_part(file, number);
            return span.map(Some).ok_or_else(|| refusal!(InvalidPart, "there is no such part"));
        }
        None => {}
    }
    let Some(range) = range else { return Ok(None) };
    // A browser that resumes a download must not get the rest of another version.
    if headers.get("if-range").is_some_and(|known| *known != quoted_etag) {
        return Ok(None);
    }
    match range.check(file.size) {
        Ok(span) if !span.is_empty() => Ok(Some(span)),
        _ => Err(refusal!(InvalidRange, "the range is outside of the object")),
    }
}

/// Whether the file is the version that the client describes by a list of ETags, or else by a date.
/// None: the client describes none. A malformed date counts as absent.
fn is_version_of(file: &File, etags: Option<&str>, date: Option<&str>) -> Option<bool> {
    if let Some(etags) = etags {
        // A malformed ETag matches no version.
        let parse = |etag: &str| ETagCondition::parse_http_header(etag.trim().as_bytes()).ok();
        return Some(etags.split(',').filter_map(parse).any(|etag| has_etag(file, &etag)));
    }
    let date = Timestamp::parse(TimestampFormat::HttpDate, date?).ok()?;
    Some(timestamp(file.modified_unix_ms) <= date)
}

/// The bytes of a part, counted from 1. The result is clamped to the file, because a client of
/// another API can store part sizes that do not add up.
fn span_of_part(file: &File, number: i32) -> Option<Span<u64>> {
    let (size, earlier) = file.part_sizes.get(..usize::try_from(number).ok()?)?.split_last()?;
    let start = earlier.iter().copied().fold(0, u64::saturating_add);
    Some(start.min(file.size)..start.saturating_add(*size).min(file.size))
}

fn not_modified(quoted_etag: &str) -> Refusal {
    let mut response = refusal!(NotModified, "Not Modified");
    // A stored ETag that is no valid header is left out.
    let etag = HeaderValue::try_from(quoted_etag).ok();
    response.0.set_headers(etag.map(|etag| (ETAG, etag)).into_iter().collect());
    response
}

#[cfg(test)]
mod tests {
    use super::Evaluation::*;
    use super::*;
    use crate::s3::testing::{code, headers};

    const BEFORE: &str = "Thu, 01 Jan 1970 00:00:09 GMT";
    const WRITTEN: &str = "Thu, 01 Jan 1970 00:00:10 GMT";

    fn file() -> File {
        File { size: 10, etag: "abc".into(), modified_unix_ms: 10_999, ..File::default() }
    }

    fn evaluated(request: &[(&str, &str)]) -> Evaluation {
        Preconditions::of_target(&headers(request)).evaluate(&file())
    }

    fn range(text: &str) -> Option<Range> {
        Some(Range::parse(text).unwrap())
    }

    #[test]
    fn a_list_of_etags_matches_if_one_of_them_does() {
        for etags in ["\"abc\"", "abc", "*", "\"other\", W/\"abc\""] {
            assert_eq!(evaluated(&[("if-match", etags)]), Met, "{etags}");
            assert_eq!(evaluated(&[("if-none-match", etags)]), NotModified, "{etags}");
        }
        for etags in ["\"other\"", "\"abc"] {
            assert_eq!(evaluated(&[("if-match", etags)]), Failed, "{etags}");
            assert_eq!(evaluated(&[("if-none-match", etags)]), Met, "{etags}");
        }
    }

    #[test]
    fn dates_are_compared_in_whole_seconds_and_ignored_if_malformed() {
        let dates = [BEFORE, WRITTEN, "yesterday"];
        let with = |name| dates.map(|date| evaluated(&[(name, date)]));
        assert_eq!(with("if-modified-since"), [Met, NotModified, Met]);
        assert_eq!(with("if-unmodified-since"), [Failed, Met, Met]);
    }

    #[test]
    fn an_etag_overrides_a_date_and_a_failure_overrides_not_modified() {
        assert_eq!(evaluated(&[("if-match", "abc"), ("if-unmodified-since", BEFORE)]), Met);
        assert_eq!(evaluated(&[("if-none-match", "x"), ("if-modified-since", WRITTEN)]), Met);
        assert_eq!(evaluated(&[("if-match", "x"), ("if-none-match", "abc")]), Failed);
    }

    #[test]
    fn a_conditional_write_applies_only_to_the_version_that_was_checked() {
        let condition = |name: &str, value: &str, exists: bool| {
            let current = exists.then(|| Stored {
                file: file(),
                version: 7,
                record_bytes: 0,
                is_plain: false,
            });
            Preconditions::of_target(&headers(&[(name, value)])).for_write(|| Ok(current))
        };
        assert_eq!(condition("if-match", "abc", true).unwrap(), Condition::Version(7));
        assert_eq!(condition("if-none-match", "*", false).unwrap(), Condition::Absent);
        assert_eq!(condition("content-type", "text/plain", true).unwrap(), Condition::Always);
        assert_eq!(code(condition("if-match", "x", true)), "PreconditionFailed");
        assert_eq!(code(condition("if-none-match", "*", true)), "PreconditionFailed");
        assert_eq!(code(condition("if-match", "*", false)), "NoSuchKey");
        assert_eq!(code(condition("if-match", "", true)), "PreconditionFailed");
        assert_eq!(code(condition("if-none-match", "", true)), "InvalidArgument");
    }

    #[test]
    fn a_range_is_cut_to_the_object_but_must_contain_a_byte() {
        let selected = |file: &File, text| select(file, &HeaderMap::new(), range(text), None);
        for (text, span) in [("bytes=2-4", 2..5), ("bytes=8-99", 8..10), ("bytes=-3", 7..10)] {
            assert_eq!(selected(&file(), text).unwrap(), Some(span));
        }
        assert_eq!(code(selected(&file(), "bytes=10-")), "InvalidRange");
        assert_eq!(code(selected(&File::default(), "bytes=-5")), "InvalidRange");
    }

    #[test]
    fn a_resumed_download_of_another_version_gets_the_whole_object() {
        let resumed = |etag| {
            select(&file(), &headers(&[("if-range", etag)]), range("bytes=4-"), None).unwrap()
        };
        assert_eq!(resumed("\"abc\""), Some(4..10));
        assert_eq!(resumed("\"old\""), None);
    }

    #[test]
    fn a_part_number_selects_the_bytes_of_that_part_and_none_beyond_the_object() {
        let part = |sizes: &[u64], number| {
            let file = File { part_sizes: sizes.to_vec(), ..file() };
            select(&file, &HeaderMap::new(), None, Some(number))
        };
        assert_eq!(part(&[6, 4], 1).unwrap(), Some(0..6));
        assert_eq!(part(&[6, 4], 2).unwrap(), Some(6..10));
        assert_eq!(part(&[u64::MAX, 4], 2).unwrap(), Some(10..10));
        assert_eq!(part(&[], 1).unwrap(), None);
        assert_eq!(code(part(&[], 2)), "InvalidPart");
        assert_eq!([-1, 0, 3].map(|number| code(part(&[6, 4], number))), ["InvalidPart"; 3]);
    }
}
