//! Fuzzes all that reads an S3 request: the guard, the library behind it, and our parsers of keys,
//! continuation tokens, ranges, conditions and checksums.
//!
//! An input is a request line, a line for each header, and perhaps an empty line and a body. A request may be
//! refused, but it must never cause a panic or break an assertion.
#![allow(clippy::unwrap_used)]

use bytes::Bytes;
use futures::{FutureExt, StreamExt, stream};
use hyper::http::request::Parts;
use hyper::{HeaderMap, Request};
use ratoon_core::features::files::File;
use ratoon_fuzz::{Target, Verdict, bounded};
use ratoon_model::types::Name;
use s3s::dto::Range;
use s3s::service::S3ServiceBuilder;

use super::conditions::{Preconditions, select};
use super::error::Outcome;
use super::guard::{self, BodyError, Credential};
use super::keys::{Location, PastKey, Reserved, VersionId};
use super::listing::{KeyEncoding, decode_token, encode_token};
use super::multipart::parse_copy_range;
use super::{checksums, content, features, header_text, server};
use crate::testing::parse_request;

const NOW_UNIX_SECONDS: u64 = 1_000_000;
const WORDS: &[&str] = &[
    "\n",
    "/",
    "&",
    ",",
    ";",
    "-",
    "\"",
    "*",
    "%FF",
    "s3.root/",
    "s3.uploads/",
    "18446744073709551615",
    "\nx-amz-",
    "\nif-range: ",
    "&partNumber=",
    "SignedHeaders=",
    "aws-chunked",
    "@",
    "=?",
    "?=",
    "\r\n",
    "<![CDATA[",
    "&#x",
];
const EXAMPLES: [(&str, &str); 10] = [
    (
        "chunks",
        "PUT /media/c/k\n\
         authorization: AWS4-HMAC-SHA256 Credential=c/19700112/r/s3/aws4_request, \
         SignedHeaders=x-amz-date;x-amz-decoded-content-length, Signature=0\n\
         x-amz-date: 19700112T134640Z\n\
         x-amz-content-sha256: STREAMING-AWS4-HMAC-SHA256-PAYLOAD\n\
         x-amz-decoded-content-length: 3\n\n\
         3;chunk-signature=a\r\nabc\r\n0;chunk-signature=b\r\n",
    ),
    (
        "metadata",
        "PUT /media/c@-10m/k?Expires=1&AWSAccessKeyId=c&Signature=0\n\
         x-amz-meta-a: =?UTF-8?Q?a=20b?= =?UTF-8?B?YQ==?=",
    ),
    (
        "deletions",
        "POST /media?delete&Expires=1&AWSAccessKeyId=c&Signature=0\n\n\
         <Delete><Object><Key>a&amp;b</Key><VersionId>7</VersionId></Object><Quiet>true</Quiet></Delete>",
    ),
    (
        "completion",
        "POST /media/c/k?uploadId=1&Expires=1&AWSAccessKeyId=c&Signature=0\n\n\
         <CompleteMultipartUpload><Part><ETag>\"a\"</ETag><PartNumber>1</PartNumber></Part></CompleteMultipartUpload>",
    ),
    (
        "put",
        "PUT /media/c/k\n\
         authorization: AWS4-HMAC-SHA256 Credential=c/d/r/s3/aws4_request, SignedHeaders=x-amz-date, Signature=0\n\
         x-amz-date: 19700112T134640Z\n\
         x-amz-content-sha256: UNSIGNED-PAYLOAD\n\
         content-encoding: gzip, aws-chunked",
    ),
    (
        "range",
        "GET /media/c/k?X-Amz-Expires=60&X-Amz-Credential=c/d/r/s3/aws4_request&X-Amz-SignedHeaders=range&X-Amz-Signature=0\n\
         range: bytes=2-40\n\
         if-match: \"other\", \"abc\"\n\
         if-modified-since: Thu, 01 Jan 1970 00:00:09 GMT",
    ),
    ("part", "GET /media/readme?partNumber=2&versionId=17&Expires=1&AWSAccessKeyId=c&Signature=0"),
    (
        "listing",
        "GET /media/?list-type=2&prefix=a%20b/&continuation-token=Yy9r&\
         X-Amz-Algorithm=AWS4-HMAC-SHA256&X-Amz-Date=19700112T134640Z&X-Amz-Expires=60&\
         X-Amz-Credential=c/19700112/r/s3/aws4_request&X-Amz-SignedHeaders=host&X-Amz-Signature=0\n\
         host: h",
    ),
    (
        "upload",
        "POST /media/c/k?uploads&Expires=1&AWSAccessKeyId=c&Signature=0\n\
         x-amz-checksum-algorithm: CRC32\n\
         x-amz-checksum-type: FULL_OBJECT\n\
         x-amz-checksum-crc32: AAAAAA==",
    ),
    (
        "copy",
        "PUT /media/c/k?partNumber=1&Expires=1&AWSAccessKeyId=c&Signature=0\n\
         x-amz-copy-source: media/c/source\n\
         x-amz-copy-source-range: bytes=0-4\n\
         x-amz-copy-source-if-none-match: other",
    ),
];

/// An S3 implementation without operations. That is enough for fuzzing, because the library parses
/// a request completely before it finds that the operation is missing.
struct NoOperations;

impl s3s::S3 for NoOperations {}

#[tokio::test]
async fn requests() {
    let examples = EXAMPLES.map(|(name, request)| (name, request.as_bytes().to_vec()));
    let target = Target { words: WORDS, ..Target::new("s3-request", examples.into()) };
    target.run(|input| match parse_request(input) {
        Some((head, body)) => Verdict::of(&bounded(input, || check_request(head, body))),
        None => Verdict::Refused,
    });
}

/// Runs the same steps as the server, but continues after a wrong signature.
fn check_request(mut head: Parts, body: &[u8]) -> Outcome<()> {
    let library = || S3ServiceBuilder::new(NoOperations);
    let pieces = || stream::iter([Ok(Bytes::copy_from_slice(body))]).boxed();
    let credential = Credential::parse(&mut head, NOW_UNIX_SECONDS)?;

    let request = Request::from_parts(head.clone(), pieces());
    let length = Some(body.len() as u64);
    let errors = BodyError::default();
    // `verify` waits only to delay a refusal, so one poll is enough.
    let verified =
        guard::verify(library(), &credential, "secret".to_owned(), request, length, &errors)
            .now_or_never();
    assert!(!matches!(verified, Some(Ok(_))), "accepted without the secret");
    guard::check_chunks(&credential, pieces()).count().now_or_never();

    guard::prepare(&credential, &mut head)?;
    features::require_supported(&head)?;
    let request = Request::from_parts(head.clone(), Bytes::copy_from_slice(body).into());
    server::call(&library().build(), request).now_or_never().unwrap();
    check_head(&head)
}

fn check_head(head: &Parts) -> Outcome<()> {
    let path = head.uri.path();
    check_key(path.strip_prefix("/media/").unwrap_or(path));
    let query = head.uri.query().unwrap_or_default();
    let mut part_number = None;
    for (name, value) in url::form_urlencoded::parse(query.as_bytes()) {
        match &*name {
            "partNumber" => part_number = value.parse().ok(),
            "continuation-token" => assert_eq!(encode_token(&decode_token(&value)?), value),
            "versionId" => {
                assert!(VersionId::parse(Some(&*value)).is_none_or(|id| id.to_string() == value));
            }
            _ => check_key(&value),
        }
    }
    check_headers(&head.headers, part_number)
}

/// Checks that the record of an object and its entry in a listing both lead back to its key.
fn check_key(key: &str) {
    let bucket = Name::parse("bucket", "media").unwrap();
    let _past = PastKey::parse(&bucket, key);
    let location = Location::in_own_collection(&bucket, key)
        .unwrap_or_else(|| Location::in_root(&bucket, key));
    let record_key = std::str::from_utf8(&location.key).unwrap();
    match Reserved::of(&location.collection) {
        None => assert_eq!(format!("{}/{record_key}", location.collection.name), key),
        Some(Reserved::Root) => assert_eq!(record_key, key),
        Some(Reserved::Uploads) => panic!("the key names the record of an upload"),
    }
    let listed = format!("key={}", KeyEncoding::Url.encode(key));
    assert_eq!(url::form_urlencoded::parse(listed.as_bytes()).next().unwrap().1, key);
}

fn check_headers(headers: &HeaderMap, part_number: Option<i32>) -> Outcome<()> {
    let mut file = File {
        size: 10,
        part_sizes: vec![6, 4],
        etag: "abc".into(),
        modified_unix_ms: 10_000,
        ..content::attributes(headers, None)?
    };
    if let Some(blank) = checksums::of_upload(headers)? {
        let empty = checksums::Hasher::new(checksums::Algorithm::of(&blank).unwrap()).finish();
        let part = File { checksum: Some(empty), ..File::default() };
        file.checksum = Some(checksums::combine(blank, &[part]).unwrap());
    }
    checksums::verify(&file, headers)?;
    Preconditions::of_copy_source(headers).require(&file)?;
    if let Some(text) = header_text(headers, "x-amz-copy-source-range") {
        assert!(!parse_copy_range(text)?.is_empty());
    }
    let range = header_text(headers, "range").and_then(|text| Range::parse(text).ok());
    if let Some(span) = select(&file, headers, range, part_number)? {
        assert!(span.start < span.end && span.end <= file.size, "{span:?}");
    }
    Ok(())
}
