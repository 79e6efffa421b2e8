//! Writes, reads, copies and deletions of single objects.

use super::server::{Server, sha256};

/// The ETag of the content `123456789`.
const ETAG: &str = "\"25f9e794323b453885f5181f1b624d0b\"";

#[tokio::test(flavor = "multi_thread")]
async fn get_and_head_return_the_attributes_of_the_upload() {
    let (server, s3) = Server::start().await;
    let attributes = [
        ("content-type", "text/plain"),
        ("cache-control", "no-store"),
        ("content-disposition", "inline"),
        ("content-encoding", "identity"),
        ("content-language", "en"),
        ("expires", "Thu, 01 Jan 2026 00:00:00 GMT"),
        ("x-amz-meta-owner", "ada"),
        ("x-amz-checksum-crc32", "y/Q5Jg=="),
    ];
    let lines = attributes.map(|(name, value)| format!("\n{name}: {value}")).concat();
    let put = s3.ok(&format!("PUT /media/c/k{lines}"), "123456789").await;
    assert_eq!(put.header("etag"), Some(ETAG));
    for method in ["GET", "HEAD"] {
        let read = s3.ok(&format!("{method} /media/c/k\nx-amz-checksum-mode: ENABLED"), "").await;
        assert_eq!(read.header("etag"), Some(ETAG));
        assert_eq!(read.header("content-length"), Some("9"));
        for (name, value) in attributes {
            assert_eq!(read.header(name), Some(value), "{method} {name}");
        }
    }
    s3.ok("GET /media/c/k?tagging", "").await;
    for uri in ["/media/c/absent", "/media/absent/k", "/media/c/absent?tagging"] {
        assert_eq!(s3.code(&format!("GET {uri}"), "").await, "NoSuchKey", "{uri}");
    }
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_read_returns_only_what_the_client_lacks() {
    let (server, s3) = Server::start().await;
    s3.ok("PUT /media/c/k\nx-amz-checksum-crc32: y/Q5Jg==", "123456789").await;
    let span = s3.ok("GET /media/c/k\nrange: bytes=2-4\nx-amz-checksum-mode: ENABLED", "").await;
    assert_eq!(span.body, "345");
    assert_eq!(span.header("content-range"), Some("bytes 2-4/9"));
    assert_eq!(span.header("x-amz-checksum-crc32"), None, "it is not that of these bytes");
    let cached = s3.send(&format!("GET /media/c/k\nif-none-match: {ETAG}"), "").await;
    assert_eq!(cached.code(), "304");
    assert_eq!(cached.header("etag"), Some(ETAG));
    assert_eq!(s3.code("GET /media/c/k\nif-match: other", "").await, "PreconditionFailed");
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_refused_write_changes_nothing() {
    let (server, s3) = Server::start().await;
    s3.ok("PUT /media/c/k\nif-none-match: *", "123456789").await;
    for (header, expected) in [
        ("if-none-match: *", "PreconditionFailed"),
        ("if-match: other", "PreconditionFailed"),
        ("content-md5: JfnnlDI7RTiF9RgfG2JNCw==", "BadDigest"),
        ("content-md5: AAAA", "InvalidDigest"),
        ("x-amz-checksum-crc32: y/Q5Jg==", "BadDigest"),
        ("x-amz-trailer: x-amz-checksum-crc32", "IncompleteBody"),
        ("x-amz-server-side-encryption: AES256", "NotImplemented"),
    ] {
        let refused = s3.send(&format!("PUT /media/c/k\n{header}"), "new").await;
        assert_eq!(refused.code(), expected, "{header}");
        assert_eq!(refused.header("connection"), Some("close"), "the body may be unread");
        assert_eq!(s3.get("/media/c/k").await, "123456789");
    }
    s3.ok("PUT /media/c/k\ncontent-md5: JfnnlDI7RTiF9RgfG2JNCw==", "123456789").await;
    s3.ok(&format!("PUT /media/c/k\nif-match: {ETAG}"), "new").await;
    assert_eq!(s3.get("/media/c/k").await, "new");
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_upload_needs_no_length_but_must_have_the_signed_content() {
    let (server, s3) = Server::start().await;
    assert_eq!(s3.send_without_length("PUT /media/c/k", "unsigned").await.code(), "OK");
    let hash = sha256("signed");
    let head = format!("PUT /media/c/k\nx-amz-content-sha256: {hash}");
    assert_eq!(s3.send_without_length(&head, "signed").await.code(), "OK");
    assert_eq!(s3.send_without_length(&head, "forged").await.code(), "BadDigest");
    assert_eq!(s3.get("/media/c/k").await, "signed");
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_keeps_the_attributes_of_its_source_unless_it_replaces_them() {
    let (server, s3) = Server::start().await;
    let content = "too large to be inline ".repeat(10_000);
    s3.ok("PUT /media/c/k\nx-amz-meta-owner: ada", &content).await;
    let source = "x-amz-copy-source: media/c/k";
    s3.ok(&format!("PUT /media/d/k\n{source}\nx-amz-meta-owner: ignored"), "").await;
    let copy = s3.ok("GET /media/d/k", "").await;
    assert!(copy.body == content);
    assert_eq!(copy.header("x-amz-meta-owner"), Some("ada"));

    let onto_itself = format!("PUT /media/c/k\n{source}\nx-amz-meta-owner: bob");
    assert_eq!(s3.code(&onto_itself, "").await, "InvalidRequest");
    s3.ok(&format!("{onto_itself}\nx-amz-metadata-directive: REPLACE"), "").await;
    assert_eq!(s3.ok("HEAD /media/c/k", "").await.header("x-amz-meta-owner"), Some("bob"));

    let conditional = format!("PUT /media/e/k\n{source}\nx-amz-copy-source-if-match: other");
    assert_eq!(s3.code(&conditional, "").await, "PreconditionFailed");
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_reset_object_is_newer_than_the_one_that_it_replaces() {
    let (server, s3) = Server::start().await;
    s3.ok("PUT /media/c/k", "10").await;
    server.create_tag("c", "good").await;
    let first_listing = s3.get("/media").await;
    s3.ok("PUT /media/c/k", "99").await;
    let cached = s3.ok("GET /media/c/k", "").await;
    let date = cached.header("last-modified").unwrap();
    // A date has whole seconds.
    tokio::time::sleep(std::time::Duration::from_millis(1_100)).await;
    server.restore_tag("c", "good").await;
    let revalidated = s3.ok(&format!("GET /media/c/k\nif-modified-since: {date}"), "").await;
    assert_eq!(revalidated.body, "10");
    assert_ne!(s3.get("/media").await, first_listing);
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_plain_record_is_an_object() {
    let (server, s3) = Server::start().await;
    s3.ok("PUT /media/c/creates-the-collection", "").await;
    server.put_record("c", b"plain", "123456789").await;
    let read = s3.ok("GET /media/c/plain", "").await;
    assert_eq!(read.header("etag"), Some(ETAG));
    assert_ne!(read.header("last-modified").unwrap(), "Thu, 01 Jan 1970 00:00:00 GMT");
    // A file cannot have so much content inline, so the copy must cut it into chunks.
    let content = "x".repeat(100_000);
    server.put_record("c", b"large", &content).await;
    s3.ok("PUT /media/c/copy\nx-amz-copy-source: media/c/large", "").await;
    assert!(s3.get("/media/c/copy").await == content);
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deletion_of_many_objects_reports_those_that_remain() {
    let (server, s3) = Server::start().await;
    for key in ["c/a", "c/b", "c/c", "d"] {
        s3.ok(&format!("PUT /media/{key}"), "123456789").await;
    }
    let request = "<Delete>\
        <Object><Key>c/a</Key></Object>\
        <Object><Key>c/a</Key></Object>\
        <Object><Key>c/absent</Key></Object>\
        <Object><Key>c/b</Key><ETag>\"other\"</ETag></Object>\
        <Object><Key>c/c</Key><VersionId>7</VersionId></Object>\
        <Object><Key>d</Key><VersionId>null</VersionId></Object>\
        </Delete>";
    let report = s3.ok("POST /media?delete", request).await;
    assert_eq!(report.all("Deleted").len(), 4);
    assert_eq!(report.all("Code"), ["PreconditionFailed", "NotImplemented"]);
    assert_eq!(s3.ok("GET /media", "").await.all("Key"), ["c/b", "c/c"]);
    s3.ok(&format!("DELETE /media/c/b\nif-match: {ETAG}"), "").await;
    assert_eq!(s3.code("GET /media/c/b", "").await, "NoSuchKey");
    server.stop().await;
}
