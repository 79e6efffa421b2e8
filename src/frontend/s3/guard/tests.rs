#![allow(clippy::unwrap_used)]

use futures::stream;

use super::chunked::{Chunking, check};
use super::*;
use crate::s3::features::{UNSUPPORTED_HEADERS, require_supported};
use crate::s3::testing::code;
use crate::testing::parse_head;

const NOW: u64 = 1_000_000;
const SIGNED: &str = "PUT /media/a\nhost: h\nx-amz-date: 1\nx-amz-content-sha256: 2\n\
    authorization: AWS4-HMAC-SHA256 Credential=c/d/r/s3/aws4_request, SignedHeaders=host;x-amz-date, Signature=3";
const URL_4: &str = "PUT /media/a?X-Amz-Signature=3&X-Amz-Expires=1&X-Amz-Credential=c/d/r/s3/aws4_request&X-Amz-SignedHeaders=host";
const URL_2: &str = "PUT /media/a?Signature=3&AWSAccessKeyId=c&Expires=1";

/// The request as the library reads it, if its signature is right.
fn prepared(head: impl AsRef<[u8]>) -> Outcome<Parts> {
    let mut head = parse_head(head.as_ref()).unwrap();
    prepare(&Credential::parse(&mut head, NOW)?, &mut head)?;
    require_supported(&head)?;
    Ok(head)
}

fn checked(head: impl AsRef<[u8]>) -> String {
    code(prepared(head))
}

#[test]
fn a_form_is_refused_but_an_object_may_have_its_content_type() {
    let form = "content-type: Multipart/Form-Data; boundary=x";
    assert_eq!(checked(format!("POST /media\n{form}")), "NotImplemented");
    assert_eq!(checked(format!("{SIGNED}\n{form}")), "OK");
}

#[test]
fn a_header_that_the_library_could_read_differently_is_refused() {
    assert_eq!(checked(b"GET /\nx-amz-meta-a: \xff"), "InvalidRequest");
    assert_eq!(checked(format!("{URL_2}\nx-amz-meta-a: é")), "OK");
    for name in ["authorization", CONTENT_SHA256, "content-type: a\ncontent-type"] {
        assert_eq!(checked(format!("{SIGNED}\n{name}: again")), "InvalidRequest");
    }
    assert_eq!(checked(format!("{URL_2}&versions&versions")), "InvalidRequest");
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
        assert_eq!(checked(format!("{URL_2}\nx-amz-meta-a: {value}")), expected, "{value}");
    }
    assert_eq!(checked(format!("{URL_4}&x-amz-meta-a==?=\nhost: h")), "InvalidArgument");
}

#[test]
fn a_signature_in_a_header_must_be_of_version_4_with_a_date_and_a_hash() {
    assert_eq!(checked(SIGNED), "OK");
    for (part, other) in [("AWS4-", "AWS "), ("x-amz-date:", "date:"), ("-sha256:", ":")] {
        assert_eq!(checked(SIGNED.replace(part, other)), "NotImplemented", "{part}");
    }
}

#[test]
fn a_date_with_punctuation_is_refused() {
    for head in [
        SIGNED.replace("date: 1", "date: 19700112T13$640Z"),
        SIGNED.replace("/d/", "/1970-112/"),
        format!("{URL_4}&X-Amz-Date=19700112T13-640Z\nhost: h"),
    ] {
        assert_eq!(checked(&head), "InvalidRequest", "{head}");
    }
}

#[test]
fn only_version_4_can_sign_a_listing() {
    for path in ["/", "/media", "/media/", "/media%2F"] {
        let listing =
            |url: &str| checked(url.replace("PUT /media/a", &format!("GET {path}")) + "\nhost: h");
        assert_eq!([URL_2, URL_4].map(listing), ["AccessDenied", "OK"], "{path}");
    }
    assert_eq!(checked(URL_2.replace("PUT", "GET")), "OK");
}

#[test]
fn a_signed_url_is_valid_for_at_most_seven_days() {
    for (url, max) in [(URL_4, 604_800), (URL_2, NOW as i64 + 604_800 + 900)] {
        let expiring =
            |time| checked(url.replace("Expires=1", &format!("Expires={time}")) + "\nhost: h");
        assert_eq!([max, max + 1, -1].map(expiring), ["OK", "AccessDenied", "AccessDenied"]);
    }
}

#[test]
fn a_parameter_that_would_be_ignored_is_refused() {
    assert_eq!(checked(format!("{URL_2}&allow-unordered=true")), "NotImplemented");
    assert_eq!(checked(format!("{URL_2}&prefix=usage")), "OK");
}

#[test]
fn what_is_refused_in_a_header_is_refused_in_the_query() {
    for name in UNSUPPORTED_HEADERS {
        assert_eq!(checked(format!("{URL_2}\n{name}: x")), "NotImplemented");
        let upper = name.to_ascii_uppercase();
        assert_eq!(checked(format!("{URL_4}&{upper}=x\nhost: h")), "NotImplemented", "{name}");
        assert_eq!(checked(format!("{URL_4}&{name}=\nhost: h")), "OK", "{name}");
    }
}

#[test]
fn a_header_in_the_query_counts_as_a_header() {
    let head =
        prepared(format!("{URL_4}&x-amz-meta-by=ada&x-amz-checksum-crc32=AAAAAA%3D%3D\nhost: h"))
            .unwrap();
    assert_eq!(head.headers["x-amz-meta-by"], "ada");
    assert!(!head.headers.contains_key("x-amz-checksum-crc32"));
    assert_eq!(
        checked(format!("{URL_2}&x-amz-meta-by=ada\nx-amz-meta-by: eve")),
        "InvalidArgument"
    );
}

#[test]
fn a_signature_of_version_2_is_verified_with_the_headers_in_its_query() {
    let mut head = parse_head(format!("{URL_2}&X-Amz-Copy-Source=a/b").as_bytes()).unwrap();
    Credential::parse(&mut head, NOW).unwrap();
    assert_eq!(head.headers["x-amz-copy-source"], "a/b");
}

#[test]
fn a_signature_must_cover_every_amz_header() {
    let copy = "x-amz-copy-source: media/secret";
    assert_eq!(checked(format!("{SIGNED}\nrange: bytes=1-")), "OK");
    assert_eq!(checked(format!("{SIGNED}\n{copy}")), "AccessDenied");
    assert_eq!(checked(format!("{URL_4}\nhost: h\n{copy}")), "AccessDenied");
    assert_eq!(checked(format!("{URL_4}%3Bx-amz-copy-source\nhost: h\n{copy}")), "OK");
    let forged = "authorization: AWS4- SignedHeaders=x-amz-copy-source";
    assert_eq!(checked(format!("{URL_4}\nhost: h\n{copy}\n{forged}")), "InvalidArgument");
}

#[test]
fn each_signed_name_is_a_header_of_the_request_and_is_listed_once() {
    for names in [
        "SignedHeaders=x-amz-copy-source",
        "X-Amz-Copy-Source",
        "x-amz-copy-source;host",
        "x-amz-copy-source;",
    ] {
        let head = SIGNED.replace("SignedHeaders=", &format!("SignedHeaders={names};"));
        assert_eq!(
            checked(head + "\nx-amz-copy-source: media/secret"),
            "SignatureDoesNotMatch",
            "{names}"
        );
    }
    assert_eq!(checked(format!("{SIGNED}, SignedHeaders=a")), "AuthorizationHeaderMalformed");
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
        assert_eq!(checked(format!("{URL_2}\n{header}")), expected);
    }
}

async fn passed(body: &str, piece_bytes: usize, chunking: Chunking) -> Outcome<String> {
    let pieces = body.as_bytes().chunks(piece_bytes).map(|piece| Ok(Bytes::copy_from_slice(piece)));
    let pieces: Vec<Bytes> =
        check(stream::iter(Vec::from_iter(pieces)).boxed(), chunking).try_collect().await?;
    Ok(String::from_utf8(pieces.concat()).unwrap())
}

#[tokio::test]
async fn signed_chunks_pass_unchanged_but_only_if_all_arrive() {
    let body = "3;chunk-signature=a\r\nabc\r\n1;chunk-signature=b\r\nd\r\n0;chunk-signature=c\r\n";
    let signed = |content_bytes| Chunking { content_bytes, is_signed: true };
    for cut in 1..body.len() {
        assert_eq!(passed(body, cut, signed(4)).await.unwrap(), body);
        assert_eq!(code(passed(&body[..cut], 7, signed(4)).await), "IncompleteBody");
    }
    for announced in [3, 5] {
        assert_eq!(code(passed(body, 7, signed(announced)).await), "IncompleteBody");
    }
    assert_eq!(
        code(passed("1000001;chunk-signature=a\r\n", 7, signed(1 << 30)).await),
        "EntityTooLarge"
    );
}

#[tokio::test]
async fn an_unsigned_chunk_is_passed_on_as_it_arrives() {
    let split = passed(
        "5\r\nabcde\r\n0\r\nsum:1\r\n\r\n",
        5,
        Chunking { content_bytes: 5, is_signed: false },
    );
    assert_eq!(split.await.unwrap(), "2\r\nab\r\n3\r\ncde\r\n0\r\nsum:1\r\n\r\n");
}
