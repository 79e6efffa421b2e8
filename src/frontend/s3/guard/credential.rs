//! Who claims to have signed a request, and what the signature covers.
//!
//! A request has exactly one signature: of version 4 in its `Authorization` header, or of version 4 or 2 in a
//! presigned URL. See "Authenticating Requests" in the API reference of Amazon S3.

use std::collections::{BTreeMap, BTreeSet};

use hyper::header::{AUTHORIZATION, HeaderName, HeaderValue};
use hyper::http::request::Parts;
use hyper::{HeaderMap, Method};
use url::form_urlencoded;

use super::chunked::Chunking;
use crate::s3::error::{Outcome, Refusal, refusal};
use crate::s3::header_text;

pub(in crate::s3) const CONTENT_SHA256: &str = "x-amz-content-sha256";
const DECODED_LENGTH: &str = "x-amz-decoded-content-length";

/// How long a presigned URL may be valid.
const URL_SECONDS_MAX: u64 = 7 * 24 * 3_600;
/// Allowed clock skew: by how much the clock of a signer may be ahead.
const SKEW_SECONDS_MAX: u64 = 15 * 60;
/// The size limit for the URL and the headers together. Amazon S3 permits 8 KiB of headers.
const HEAD_BYTES_MAX: usize = 32 * 1024;
const PARAMETERS_MAX: usize = 128;

/// Headers that must not be repeated, because the library would then treat them as absent.
const SINGLE_HEADERS: [&str; 8] = [
    "authorization",
    "content-md5",
    "content-type",
    "host",
    "x-amz-date",
    "x-amz-trailer",
    CONTENT_SHA256,
    DECODED_LENGTH,
];

/// The parameters of a URL that belong to its signature, or ask for nothing. In lower case.
const SIGNATURE_PARAMETERS: [&str; 14] = [
    "awsaccesskeyid",
    "expires",
    "signature",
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

/// The checksum of an empty body, which the SDKs of AWS put into the presigned URL of every upload.
const PLACEHOLDER_CHECKSUM: (&str, &str) = ("x-amz-checksum-crc32", "AAAAAA==");

pub(in crate::s3) struct Credential {
    pub access_key: String,
    /// The framing of the body; `None` if the body is not in the encoding `aws-chunked`.
    pub(super) chunking: Option<Chunking>,
    /// The parameters of the URL, without the signature's parameters.
    parameters: Parameters,
}

type Parameters = BTreeMap<String, String>;

impl Credential {
    /// Parses the credential of a request. Refuses a request that can be read in more than one way,
    /// or whose signature would not cover all that it asks for.
    pub fn parse(head: &mut Parts, now_unix_seconds: u64) -> Outcome<Credential> {
        require_unambiguous(head)?;
        let mut parameters = parameters(head)?;
        let parameter = |name: &str| parameters.get(name).map(String::as_str);

        let authorization = header_text(&head.headers, AUTHORIZATION.as_str());
        let is_version_2 = parameter("Signature").is_some();
        let access_key = match (authorization, parameter("X-Amz-Signature"), is_version_2) {
            (None, None, false) => return Err(not_signed()),
            (Some(authorization), None, false) => of_header(authorization, &head.headers)?,
            (None, Some(_), false) => {
                require_timely(parameter("X-Amz-Expires"), URL_SECONDS_MAX)?;
                require_plain_date(parameter("X-Amz-Date").unwrap_or_default())?;
                require_coverage(
                    parameter("X-Amz-SignedHeaders").unwrap_or_default(),
                    &head.headers,
                )?;
                access_key_in(parameter("X-Amz-Credential").unwrap_or_default())?
            }
            (None, None, true) => {
                require_no_listing(head)?;
                require_timely(
                    parameter("Expires"),
                    now_unix_seconds + URL_SECONDS_MAX + SKEW_SECONDS_MAX,
                )?;
                parameter("AWSAccessKeyId").ok_or_else(malformed)?
            }
            _ => return Err(refusal!(InvalidArgument, "the request has several signatures")),
        };
        let access_key = access_key.to_owned();

        parameters.retain(|name, value| {
            let name = name.to_ascii_lowercase();
            !SIGNATURE_PARAMETERS.contains(&&*name) && (&*name, &**value) != PLACEHOLDER_CHECKSUM
        });
        let credential = Credential { access_key, chunking: chunking(&head.headers)?, parameters };
        // Version 4 signs all parameters. Version 2 signs these only as headers.
        if is_version_2 {
            credential.add_headers_of_url(&mut head.headers)?;
        }
        Ok(credential)
    }

    /// Makes a verified request look like an unsigned request: removes the signature, and moves
    /// headers from the URL into the head.
    pub(super) fn remove_from(&self, head: &mut Parts) -> Outcome<()> {
        head.headers.remove(AUTHORIZATION);
        self.add_headers_of_url(&mut head.headers)?;
        if head.uri.query().is_some() {
            let query = form_urlencoded::Serializer::new(String::new())
                .extend_pairs(&self.parameters)
                .finish();
            let target = format!("{}?{query}", head.uri.path());
            head.uri = target.parse().map_err(|_| refusal!(InvalidURI, "the URL is too long"))?;
        }
        Ok(())
    }

    fn add_headers_of_url(&self, headers: &mut HeaderMap) -> Outcome<()> {
        for (name, value) in &self.parameters {
            if !name.to_ascii_lowercase().starts_with("x-amz-") {
                continue;
            }
            let (Ok(name), Ok(value)) = (HeaderName::try_from(name), HeaderValue::try_from(value))
            else {
                return Err(refusal!(
                    InvalidArgument,
                    "an x-amz- parameter is not valid as a header"
                ));
            };
            if *headers.entry(&name).or_insert(value.clone()) != value {
                return Err(refusal!(InvalidArgument, "{name} has two values"));
            }
        }
        Ok(())
    }
}

/// Refuses a listing that is signed with version 2. That version does not sign the prefix, so the
/// URL for one directory could list all directories.
fn require_no_listing(head: &Parts) -> Outcome<()> {
    let names_object = head.uri.path().trim_matches('/').contains('/');
    if head.method == hyper::Method::GET && !names_object {
        return Err(refusal!(AccessDenied, "the URL of a listing needs a signature of version 4"));
    }
    Ok(())
}

fn require_unambiguous(head: &Parts) -> Outcome<()> {
    let headers = &head.headers;
    let header_bytes: usize =
        headers.iter().map(|(name, value)| name.as_str().len() + value.len()).sum();
    let target_bytes = head.uri.path_and_query().map_or(0, |target| target.as_str().len());
    if header_bytes + target_bytes > HEAD_BYTES_MAX {
        return Err(refusal!(RequestHeaderSectionTooLarge, "the limit is {HEAD_BYTES_MAX} bytes"));
    }
    let is_text = |value: &HeaderValue| std::str::from_utf8(value.as_bytes()).is_ok();
    let is_repeated = |name: &str| headers.get_all(name).iter().count() > 1;
    if !headers.values().all(is_text) || SINGLE_HEADERS.into_iter().any(is_repeated) {
        return Err(refusal!(InvalidRequest, "a header is repeated, or is not UTF-8"));
    }
    let content_type = header_text(headers, "content-type").unwrap_or_default();
    if head.method == Method::POST
        && content_type.to_ascii_lowercase().starts_with("multipart/form-data")
    {
        return Err(refusal!(NotImplemented, "upload with a signed PUT instead of a form"));
    }
    Ok(())
}

fn parameters(head: &Parts) -> Outcome<Parameters> {
    let mut parameters = Parameters::new();
    for (name, value) in form_urlencoded::parse(head.uri.query().unwrap_or_default().as_bytes()) {
        let earlier = parameters.insert(name.into_owned(), value.into_owned());
        if earlier.is_some() || parameters.len() > PARAMETERS_MAX {
            return Err(refusal!(InvalidRequest, "a parameter is repeated, or there are too many"));
        }
    }
    Ok(parameters)
}

/// The access key in `AWS4-HMAC-SHA256 Credential=..., SignedHeaders=..., Signature=...`.
fn of_header<'a>(authorization: &'a str, headers: &HeaderMap) -> Outcome<&'a str> {
    let is_complete = headers.contains_key("x-amz-date") && headers.contains_key(CONTENT_SHA256);
    let fields = match authorization.strip_prefix("AWS4-HMAC-SHA256 ") {
        Some(fields) if is_complete => fields,
        _ => {
            return Err(refusal!(
                NotImplemented,
                "sign with version 4, x-amz-date and {CONTENT_SHA256}"
            ));
        }
    };
    require_plain_date(header_text(headers, "x-amz-date").unwrap_or_default())?;
    let mut fields = fields.split(',').map(str::trim_ascii_start);
    let mut field =
        |name| fields.next().and_then(|field| field.strip_prefix(name)).ok_or_else(malformed);
    let access_key = access_key_in(field("Credential=")?)?;
    require_coverage(field("SignedHeaders=")?, headers)?;
    field("Signature=")?;
    match fields.next() {
        None => Ok(access_key),
        Some(_) => Err(malformed()),
    }
}

fn access_key_in(scope: &str) -> Outcome<&str> {
    match scope.splitn(5, '/').collect::<Vec<_>>()[..] {
        [access_key, date, _region, "s3", "aws4_request"] => {
            require_plain_date(date)?;
            Ok(access_key)
        }
        _ => Err(malformed()),
    }
}

/// Refuses a date with punctuation, on which the library could panic: it subtracts `'0'` from each
/// byte before it checks for a digit.
fn require_plain_date(date: &str) -> Outcome<()> {
    if date.bytes().all(|byte| byte.is_ascii_alphanumeric()) {
        Ok(())
    } else {
        Err(refusal!(InvalidRequest, "the date of a signature must be like 20260131T120000Z"))
    }
}

/// Checks that the signature covers the request. Each of the signed `names` must be a header of the
/// request, and each `x-amz-` header must be signed. Otherwise a signature for an upload could copy
/// any object that its signer may read.
fn require_coverage(names: &str, headers: &HeaderMap) -> Outcome<()> {
    let mut unsigned: BTreeSet<&str> = headers.keys().map(HeaderName::as_str).collect();
    for name in names.split(';') {
        if !unsigned.remove(name) {
            return Err(refusal!(
                SignatureDoesNotMatch,
                "a signed header is missing, or is listed twice"
            ));
        }
    }
    // The hash of the body has its own place in the signed text.
    unsigned.remove(CONTENT_SHA256);
    match unsigned.iter().find(|name| name.starts_with("x-amz-")) {
        Some(name) => Err(refusal!(AccessDenied, "the header {name} is not signed")),
        None => Ok(()),
    }
}

/// Fails unless the expiry of a presigned URL is at most `max`. A URL of version 4 names a
/// duration, and a URL of version 2 a point in time.
fn require_timely(expires: Option<&str>, max: u64) -> Outcome<()> {
    match expires.map(str::parse::<u64>) {
        Some(Ok(value)) if value <= max => Ok(()),
        _ => Err(refusal!(AccessDenied, "a presigned URL is valid for 0 to 7 days")),
    }
}

fn chunking(headers: &HeaderMap) -> Outcome<Option<Chunking>> {
    let hash = header_text(headers, CONTENT_SHA256).unwrap_or_default();
    let Some(kind) = hash.strip_prefix("STREAMING-") else { return Ok(None) };
    if !headers.contains_key(AUTHORIZATION) {
        return Err(refusal!(NotImplemented, "a presigned URL takes no aws-chunked body"));
    }
    match header_text(headers, DECODED_LENGTH).map(str::parse) {
        Some(Ok(content_bytes)) => {
            Ok(Some(Chunking { content_bytes, is_signed: !kind.starts_with("UNSIGNED") }))
        }
        _ => Err(refusal!(MissingContentLength, "{DECODED_LENGTH} is missing or malformed")),
    }
}

pub(super) fn not_signed() -> Refusal {
    refusal!(AccessDenied, "the request is not signed")
}

fn malformed() -> Refusal {
    refusal!(AuthorizationHeaderMalformed, "the credential is malformed")
}
