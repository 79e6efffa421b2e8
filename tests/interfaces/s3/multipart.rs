//! Multipart uploads, from creation to completion or abort.

use ratoon_model::limits::MIB;

use super::server::{S3Client, Server};

/// Returns the URI of a new upload.
async fn create(s3: &S3Client, key: &str, header_lines: &str) -> String {
    let id = s3.ok(&format!("POST /media/{key}?uploads{header_lines}"), "").await.one("UploadId");
    format!("/media/{key}?uploadId={id}")
}

/// Returns the element that lists the part in a request for completion.
async fn put_part(s3: &S3Client, upload: &str, number: u32, content: &str) -> String {
    let response = s3.ok(&format!("PUT {upload}&partNumber={number}"), content).await;
    listed_part(number, response.header("etag").unwrap())
}

fn listed_part(number: u32, etag: &str) -> String {
    format!("<Part><PartNumber>{number}</PartNumber><ETag>{etag}</ETag></Part>")
}

fn completion(parts: &str) -> String {
    format!("<CompleteMultipartUpload>{parts}</CompleteMultipartUpload>")
}

#[tokio::test(flavor = "multi_thread")]
async fn a_completed_upload_has_the_content_and_the_checksums_of_its_parts() {
    let (server, s3) = Server::start().await;
    let checksum = "\nx-amz-checksum-algorithm: CRC32\nx-amz-checksum-type: FULL_OBJECT";
    let upload = create(&s3, "c/k", checksum).await;
    let first = put_part(&s3, &upload, 1, &"x".repeat(5 * MIB)).await;
    let last = put_part(&s3, &upload, 2, "123456789").await;
    let parts = completion(&format!("{first}{last}"));
    for (header, expected) in [
        ("x-amz-checksum-crc32: AAAAAA==", "BadDigest"),
        ("x-amz-mp-object-size: 9", "InvalidRequest"),
        ("if-match: *", "NoSuchKey"),
    ] {
        assert_eq!(s3.code(&format!("POST {upload}\n{header}"), &parts).await, expected);
    }
    assert_eq!(s3.code(&format!("POST {upload}"), &completion("")).await, "MalformedXML");
    assert_eq!(s3.ok(&format!("POST {upload}"), &parts).await.one("ChecksumCRC32"), "zNcrVw==");
    assert_eq!(server.count_pending().await, 0);

    assert_eq!(s3.ok("GET /media/c/k\nrange: bytes=-11", "").await.body, "xx123456789");
    let part = s3.ok("GET /media/c/k?partNumber=2\nx-amz-checksum-mode: ENABLED", "").await;
    assert_eq!(part.body, "123456789");
    assert_eq!(part.header("x-amz-mp-parts-count"), Some("2"));
    assert_eq!(part.header("x-amz-checksum-crc32"), Some("y/Q5Jg=="));

    let head = "GET /media/c/k?attributes\nx-amz-object-attributes: ObjectParts";
    let attributes = s3.ok(&format!("{head}\nx-amz-part-number-marker: 1"), "").await;
    assert!(attributes.one("ETag").ends_with("-2"), "without quotes");
    assert_eq!(attributes.all("Size"), ["9"]);
    assert_eq!(s3.ok(&format!("{head}\nx-amz-max-parts: 1"), "").await.one("IsTruncated"), "true");
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_completion_can_be_repeated_until_the_object_is_replaced() {
    let (server, s3) = Server::start().await;
    let upload = create(&s3, "c/k", "").await;
    let parts = completion(&put_part(&s3, &upload, 1, "first").await);
    let etag = s3.ok(&format!("POST {upload}"), &parts).await.one("ETag");
    assert_eq!(s3.code(&format!("PUT {upload}&partNumber=1"), "late").await, "NoSuchUpload");
    assert_eq!(s3.ok(&format!("POST {upload}"), &parts).await.one("ETag"), etag);
    assert_eq!(s3.get("/media/c/k").await, "first");
    s3.ok("PUT /media/c/k", "replaced").await;
    assert_eq!(s3.code(&format!("POST {upload}"), &parts).await, "NoSuchUpload");
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_part_can_be_a_span_of_another_object() {
    let (server, s3) = Server::start().await;
    s3.ok("PUT /media/c/source", "123456789").await;
    let upload = create(&s3, "c/k", "").await;
    let copy = format!("PUT {upload}&partNumber=1\nx-amz-copy-source: media/c/source");
    let beyond = format!("{copy}\nx-amz-copy-source-range: bytes=2-9");
    assert_eq!(s3.code(&beyond, "").await, "InvalidRange");
    let part = s3.ok(&format!("{copy}\nx-amz-copy-source-range: bytes=2-8"), "").await;
    s3.ok(&format!("POST {upload}"), &completion(&listed_part(1, &part.one("ETag")))).await;
    assert_eq!(s3.get("/media/c/k").await, "3456789");
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn parts_are_listed_by_number_until_their_upload_is_aborted() {
    let (server, s3) = Server::start().await;
    let upload = create(&s3, "c/k", "").await;
    for number in [10_000, 2, 10] {
        put_part(&s3, &upload, number, "x").await;
    }
    for number in [0, 10_001] {
        let head = format!("PUT {upload}&partNumber={number}");
        assert_eq!(s3.code(&head, "x").await, "InvalidArgument");
    }
    let first = s3.ok(&format!("GET {upload}&max-parts=2"), "").await;
    assert_eq!(first.all("PartNumber"), ["2", "10"]);
    assert_eq!(first.one("IsTruncated"), "true");
    let last = s3.ok(&format!("GET {upload}&part-number-marker=10"), "").await;
    assert_eq!(last.all("PartNumber"), ["10000"]);

    assert_eq!(server.count_pending().await, 4);
    s3.ok(&format!("DELETE {upload}"), "").await;
    assert_eq!(server.count_pending().await, 0);
    assert_eq!(s3.code(&format!("GET {upload}"), "").await, "NoSuchUpload");
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn uploads_are_listed_by_key_in_pages() {
    let (server, s3) = Server::start().await;
    for key in ["c/b", "c/a", "c/a", "d"] {
        create(&s3, key, "").await;
    }
    assert_eq!(s3.ok("GET /media?uploads&max-uploads=0", "").await.one("IsTruncated"), "false");
    let first = s3.ok("GET /media?uploads&max-uploads=1", "").await;
    assert_eq!(first.all("Key"), ["c/a"]);
    assert_eq!(first.one("IsTruncated"), "true");
    let id = first.one("NextUploadIdMarker");
    let after_key = "GET /media?uploads&prefix=c/&key-marker=c/a";
    let rest = s3.ok(&format!("{after_key}&upload-id-marker={id}"), "").await;
    assert_eq!(rest.all("Key"), ["c/a", "c/b"]);
    assert_eq!(s3.ok(after_key, "").await.all("Key"), ["c/b"]);
    assert!(s3.ok("GET /media?uploads&delimiter=/", "").await.all("Prefix").contains(&"c/".into()));
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn parts_count_against_a_quota_but_not_in_addition_to_their_object() {
    let (server, s3) = Server::start().await;
    server.set_quota(6 * MIB).await;
    let upload = create(&s3, "c/k", "").await;
    let content: String = (0..5 * MIB / 8).map(|number| format!("{number:08}")).collect();
    let part = put_part(&s3, &upload, 1, &content).await;
    let beyond = content.replace('0', "x");
    assert_eq!(s3.code(&format!("PUT {upload}&partNumber=2"), &beyond).await, "AccessDenied");
    s3.ok(&format!("POST {upload}"), &completion(&part)).await;
    assert_eq!(s3.code("PUT /media/c/copy", &content).await, "AccessDenied");
    s3.ok("DELETE /media/c/k", "").await;
    server.stop().await;
}
