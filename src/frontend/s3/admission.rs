//! Refuses S3 requests that are unsafe, or that ask for a feature which this endpoint would
//! silently ignore. It looks only at the method, the URL and the headers.
//!
//! "The library" is the crate `s3s`, which parses requests and verifies their signatures. `screen`
//! runs before it, and `check_signed` after it. "Version 2" and "version 4" are the two signature
//! schemes of AWS; a signature is either in the `Authorization` header or in a presigned URL.

use hyper::header::{AUTHORIZATION, CONTENT_TYPE, HeaderName, HeaderValue};
use hyper::http::request::Parts;
use hyper::{HeaderMap, Method, Uri};
use s3s::dto::{CopySource, ParseCopySourceError};

use super::error::{Outcome, refusal};
use super::header_text;

pub(super) const CONTENT_SHA256: &str = "x-amz-content-sha256";

/// How long a signed URL may be valid.
const URL_SECONDS_MAX: u64 = 7 * 24 * 3_600;
/// By how much the clock of a signer may be ahead.
const SKEW_SECONDS_MAX: u64 = 15 * 60;
/// Extensions of Ceph. The library would ignore them.
const UNSUPPORTED_PARAMETERS: [&str; 3] = ["allow-unordered", "read-stats", "usage"];
/// Prefixes of the headers for unsupported features, such as ACLs, locks and encryption.
const UNSUPPORTED_HEADERS: [&str; 14] = [
    "x-amz-acl",
    "x-amz-bucket-object-lock",
    "x-amz-copy-source-server-side",
    "x-amz-expected-bucket-owner",
    "x-amz-grant-",
    "x-amz-if-match-",
    "x-amz-object-lock",
    "x-amz-object-ownership",
    "x-amz-server-side-encryption",
    "x-amz-source-expected-bucket-owner",
    "x-amz-storage-class",
    "x-amz-tagging",
    "x-amz-website-",
    "x-amz-write-offset",
];
/// With these values, such headers ask for nothing.
const NEUTRAL_VALUES: [&str; 8] = [
    "",
    "STANDARD",
    "COPY",
    "REPLACE",
    "false",
    "private",
    "bucket-owner-full-control",
    "BucketOwnerEnforced",
];

/// The `x-amz-` parameters of a URL that belong to its signature, or ask for nothing that must be done.
const KNOWN_PARAMETERS: [&str; 11] = [
    "x-amz-algorithm",
    "x-amz-checksum-mode",
    CONTENT_SHA256,
    "x-amz-credential",
    "x-amz-date",
    "x-amz-expires",
    "x-amz-sdk-checksum-algorithm",
    "x-amz-security-token",
    "x-amz-signature",
    "x-amz-signedheaders",
    "x-amz-user-agent",
];
/// The SDKs of AWS put the checksum of an empty body into the URL for every upload.
const PLACEHOLDER_CHECKSUM: (&str, &str) = ("x-amz-checksum-crc32", "AAAAAA==");

/// The checks before the library sees a request.
pub(super) fn screen(head: &Parts, now_unix_seconds: u64) -> Outcome<()> {
    // The library would keep a whole form in memory before it checks the signature.
    if head.method == Method::POST && has_prefix(&head.headers, CONTENT_TYPE, "multipart/form-data")
    {
        return Err(refusal!(NotImplemented, "upload with a signed PUT instead of a form"));
    }
    require_unambiguous(&head.headers)?;
    require_decodable_metadata(&head.headers)?;
    require_version_4(&head.headers)?;
    require_timely_expiry(&head.uri, now_unix_seconds)?;
    require_no_header_in_query(head)?;
    match UNSUPPORTED_PARAMETERS.iter().find(|name| parameter(&head.uri, name).is_some()) {
        Some(name) => Err(refusal!(NotImplemented, "the parameter {name} is not supported")),
        None => Ok(()),
    }
}

/// The checks after the library has verified the signature.
pub(super) fn check_signed(uri: &Uri, headers: &HeaderMap) -> Outcome<()> {
    let coverage = Coverage::of(uri, headers);
    for (name, value) in headers {
        let name = name.as_str();
        // Otherwise a URL for an upload could copy any object that its signer may read.
        if name.starts_with("x-amz-") && !coverage.includes(name) {
            return Err(refusal!(AccessDenied, "the header {name} is not signed"));
        }
        require_supported(name, value)?;
    }
    Ok(())
}

/// The `x-amz-` headers that a signature covers.
enum Coverage {
    /// Version 2.
    All,
    /// Version 4 lists the names, separated by `;`.
    Listed(String),
}

impl Coverage {
    /// A signature in the URL takes precedence, as in the library.
    fn of(uri: &Uri, headers: &HeaderMap) -> Coverage {
        if parameter(uri, "X-Amz-Signature").is_some() {
            return Coverage::Listed(parameter(uri, "X-Amz-SignedHeaders").unwrap_or_default());
        }
        let Some(authorization) = header_text(headers, AUTHORIZATION.as_str()) else {
            return Coverage::All;
        };
        let (_, rest) = authorization.rsplit_once("SignedHeaders=").unwrap_or_default();
        let names = rest.split_once(',').map_or(rest, |(names, _)| names);
        Coverage::Listed(names.to_owned())
    }

    fn includes(&self, name: &str) -> bool {
        match self {
            Coverage::All => true,
            // The hash of the body has its own place in the signed text.
            Coverage::Listed(names) => {
                name == CONTENT_SHA256 || names.split(';').any(|listed| listed == name)
            }
        }
    }
}

/// The library skips values that are not UTF-8. It must verify the same values that the endpoint
/// reads.
fn require_unambiguous(headers: &HeaderMap) -> Outcome<()> {
    let is_text = |value: &HeaderValue| std::str::from_utf8(value.as_bytes()).is_ok();
    let is_repeated = |name: &str| headers.get_all(name).iter().count() > 1;
    if !headers.values().all(is_text)
        || is_repeated(AUTHORIZATION.as_str())
        || is_repeated(CONTENT_SHA256)
    {
        return Err(refusal!(InvalidRequest, "a header is repeated, or is not UTF-8"));
    }
    Ok(())
}

/// The library takes `=?=` for an encoded word of RFC 2047, whose delimiters overlap, and panics.
fn require_decodable_metadata(headers: &HeaderMap) -> Outcome<()> {
    for (name, value) in headers {
        if !name.as_str().starts_with("x-amz-meta-") {
            continue;
        }
        let value = String::from_utf8_lossy(value.as_bytes());
        let is_encoded = value.trim().starts_with("=?") && value.trim().ends_with("?=");
        if is_encoded && value.split_whitespace().any(|word| word == "=?=") {
            return Err(refusal!(InvalidArgument, "{name} is not a valid RFC 2047 encoded word"));
        }
    }
    Ok(())
}

/// The library does not check the date in a header of version 2, so an eavesdropper could repeat
/// such a request for ever.
fn require_version_4(headers: &HeaderMap) -> Outcome<()> {
    let is_version_4 = has_prefix(headers, AUTHORIZATION, "aws4-")
        && headers.contains_key("x-amz-date")
        && headers.contains_key(CONTENT_SHA256);
    if headers.contains_key(AUTHORIZATION) && !is_version_4 {
        return Err(refusal!(
            NotImplemented,
            "sign with version 4, x-amz-date and {CONTENT_SHA256}"
        ));
    }
    Ok(())
}

/// A URL of version 4 names a duration, and one of version 2 a point in time.
fn require_timely_expiry(uri: &Uri, now_unix_seconds: u64) -> Outcome<()> {
    let is_at_most = |name: &str, max: u64| {
        parameter(uri, name).is_none_or(|text| text.parse().is_ok_and(|value: u64| value <= max))
    };
    let latest = now_unix_seconds + URL_SECONDS_MAX + SKEW_SECONDS_MAX;
    if !is_at_most("X-Amz-Expires", URL_SECONDS_MAX) || !is_at_most("Expires", latest) {
        return Err(refusal!(AccessDenied, "a signed URL is valid for 0 to 7 days"));
    }
    Ok(())
}

/// S3 also takes `x-amz-` headers from the query, but the library does not.
fn require_no_header_in_query(head: &Parts) -> Outcome<()> {
    let query = head.uri.query().unwrap_or_default();
    for (name, value) in url::form_urlencoded::parse(query.as_bytes()) {
        let name = &*name.to_ascii_lowercase();
        let value = &*value;
        let is_ignored = name.starts_with("x-amz-")
            && !KNOWN_PARAMETERS.contains(&name)
            && (name, value) != PLACEHOLDER_CHECKSUM
            && header_text(&head.headers, name) != Some(value);
        if is_ignored && !(is_unsupported(name) && NEUTRAL_VALUES.contains(&value)) {
            return Err(match is_unsupported(name) {
                true => refusal!(NotImplemented, "the parameter {name} is not supported"),
                false => refusal!(NotImplemented, "send {name} as a signed header"),
            });
        }
    }
    Ok(())
}

fn is_unsupported(header: &str) -> bool {
    UNSUPPORTED_HEADERS.iter().any(|prefix| header.starts_with(prefix))
}

fn require_supported(name: &str, value: &HeaderValue) -> Outcome<()> {
    // The library refuses such a source too, but does not say why.
    if name == "x-amz-copy-source"
        && let Ok(Err(ParseCopySourceError::InvalidBucketName)) =
            value.to_str().map(CopySource::parse)
    {
        return Err(refusal!(
            InvalidBucketName,
            "copies need a namespace whose name has 3 to 63 lower-case letters, digits and hyphens"
        ));
    }
    if is_unsupported(name) && !NEUTRAL_VALUES.iter().any(|neutral| value == neutral) {
        return Err(refusal!(NotImplemented, "the header {name} is not supported"));
    }
    Ok(())
}

/// `prefix` is in lower case, and the value may be in any.
fn has_prefix(headers: &HeaderMap, name: HeaderName, prefix: &str) -> bool {
    let value = headers.get(name).map(|value| value.as_bytes().to_ascii_lowercase());
    value.is_some_and(|value| value.starts_with(prefix.as_bytes()))
}

fn parameter(uri: &Uri, wanted: &str) -> Option<String> {
    let mut query = url::form_urlencoded::parse(uri.query()?.as_bytes());
    query.find(|(name, _)| name == wanted).map(|(_, value)| value.into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::s3::testing::{code, parse_head};

    const NOW: u64 = 1_000_000;
    const SIGNED: &str = "PUT /media/a\nx-amz-date: 1\nx-amz-content-sha256: 2\n\
        authorization: AWS4-HMAC-SHA256 Credential=c, SignedHeaders=host;x-amz-date, Signature=3";

    fn screened(head: impl AsRef<[u8]>) -> String {
        code(screen(&parse_head(head.as_ref()).unwrap(), NOW))
    }

    fn checked(head: &str) -> String {
        let head = parse_head(head.as_bytes()).unwrap();
        code(check_signed(&head.uri, &head.headers))
    }

    #[test]
    fn a_form_is_refused_but_an_object_may_have_its_content_type() {
        let form = "content-type: Multipart/Form-Data; boundary=x";
        assert_eq!(screened(format!("POST /media\n{form}")), "NotImplemented");
        assert_eq!(screened(format!("PUT /media/a\n{form}")), "OK");
    }

    #[test]
    fn a_header_that_the_library_could_read_differently_is_refused() {
        assert_eq!(screened(b"GET /\nx-amz-meta-a: \xff"), "InvalidRequest");
        assert_eq!(screened("GET /\nx-amz-meta-a: é"), "OK");
        for name in ["authorization", CONTENT_SHA256] {
            assert_eq!(screened(format!("{SIGNED}\n{name}: again")), "InvalidRequest");
        }
    }

    #[test]
    fn metadata_that_the_library_cannot_decode_is_refused() {
        for (value, expected) in [
            ("=?=", "InvalidArgument"),
            ("\u{2003}=?=", "InvalidArgument"),
            ("=?UTF-8?Q?a?= =?=", "InvalidArgument"),
            ("=?UTF-8?B?YQ==?=", "OK"),
            ("a =?= b", "OK"),
        ] {
            assert_eq!(
                screened(format!("PUT /media/a\nx-amz-meta-a: {value}")),
                expected,
                "{value}"
            );
        }
    }

    #[test]
    fn a_signature_in_a_header_must_be_of_version_4_with_a_date_and_a_hash() {
        assert_eq!(screened(SIGNED), "OK");
        for (part, other) in [("AWS4-", "AWS "), ("x-amz-date:", "date:"), ("-sha256:", ":")] {
            assert_eq!(screened(SIGNED.replace(part, other)), "NotImplemented", "{part}");
        }
    }

    #[test]
    fn a_signed_url_is_valid_for_at_most_seven_days() {
        for (name, max) in [("X-Amz-Expires", 604_800), ("Expires", NOW + 604_800 + 900)] {
            assert_eq!(screened(format!("GET /?{name}={max}")), "OK");
            assert_eq!(screened(format!("GET /?{name}={}", max + 1)), "AccessDenied");
            assert_eq!(screened(format!("GET /?{name}=-1")), "AccessDenied");
        }
    }

    #[test]
    fn a_parameter_that_would_be_ignored_is_refused() {
        assert_eq!(screened("GET /media?allow-unordered=true"), "NotImplemented");
        assert_eq!(screened("GET /media?prefix=usage"), "OK");
    }

    #[test]
    fn what_is_refused_in_a_header_is_refused_in_the_query() {
        for name in UNSUPPORTED_HEADERS {
            assert_eq!(checked(&format!("PUT /media/a?Signature=3\n{name}: x")), "NotImplemented");
            let upper = name.to_ascii_uppercase();
            assert_eq!(screened(format!("PUT /media/a?{upper}=x")), "NotImplemented", "{name}");
            assert_eq!(screened(format!("PUT /media/a?{name}=")), "OK", "{name}");
        }
    }

    #[test]
    fn a_supported_header_in_the_query_is_refused_unless_it_is_also_sent_as_a_header() {
        assert_eq!(screened("PUT /media/a?x-amz-meta-by=ada"), "NotImplemented");
        assert_eq!(screened("PUT /media/a?x-amz-meta-by=ada\nx-amz-meta-by: ada"), "OK");
        assert_eq!(screened("PUT /media/a?x-amz-checksum-crc32=y%2FQ5Jg%3D%3D"), "NotImplemented");
        assert_eq!(screened("PUT /media/a?x-amz-checksum-crc32=AAAAAA%3D%3D&x-id=PutObject"), "OK");
    }

    #[test]
    fn a_signature_must_cover_every_amz_header() {
        let copy = "x-amz-copy-source: media/secret";
        let url = "PUT /media/a?X-Amz-Signature=3&X-Amz-SignedHeaders=host";
        assert_eq!(checked(&format!("{SIGNED}\nrange: bytes=1-")), "OK");
        assert_eq!(checked(&format!("{SIGNED}\n{copy}")), "AccessDenied");
        assert_eq!(checked(&format!("{url}\n{copy}")), "AccessDenied");
        assert_eq!(checked(&format!("{url}%3Bx-amz-copy-source-range\n{copy}")), "AccessDenied");
        assert_eq!(checked(&format!("{url}%3Bx-amz-copy-source\n{copy}")), "OK");
        let forged = "authorization: AWS4- SignedHeaders=x-amz-copy-source";
        assert_eq!(checked(&format!("{url}\n{copy}\n{forged}")), "AccessDenied");
    }

    #[test]
    fn a_header_for_a_missing_feature_is_refused_unless_it_asks_for_nothing() {
        for (header, expected) in [
            ("x-amz-acl: public-read", "NotImplemented"),
            ("x-amz-acl: private", "OK"),
            ("x-amz-server-side-encryption-customer-key: k", "NotImplemented"),
            ("x-amz-tagging-directive: COPY", "OK"),
            ("x-amz-copy-source: my_space/a", "InvalidBucketName"),
        ] {
            assert_eq!(checked(&format!("PUT /media/a?Signature=3\n{header}")), expected);
        }
    }
}
