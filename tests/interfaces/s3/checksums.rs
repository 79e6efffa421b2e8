//! Wherever a request has a checksum, it is verified or refused.

use super::server::{S3Client, Server};

const CONTENT: &str = "123456789";
/// The checksums of `CONTENT`.
const KNOWN: [(&str, &str); 5] = [
    ("crc32", "y/Q5Jg=="),
    ("crc32c", "4waSgw=="),
    ("crc64nvme", "rosUhgp5mIg="),
    ("sha1", "98O8HYCOBHMq32eZZczDTKeuNEE="),
    ("sha256", "FeKw08M4keuw8e9gnsQZQgwg4yDOlMZfvIwzEkSOsiU="),
];
const UNKNOWN: [&str; 6] = ["sha512", "md5", "xxhash64", "xxhash3", "xxhash128", "future"];

/// Returns the URI of a new upload.
async fn create_upload(s3: &S3Client, header_lines: &str) -> String {
    let id = s3.ok(&format!("POST /media/c/parts?uploads{header_lines}"), "").await.one("UploadId");
    format!("/media/c/parts?uploadId={id}")
}

/// Sends `content` with the line `trailer` after it, and announces the trailer of `announced`.
async fn with_trailer(
    s3: &S3Client,
    head: &str,
    announced: &str,
    trailer: &str,
    content: &str,
) -> String {
    let size = content.len();
    let head = format!(
        "{head}\nx-amz-content-sha256: STREAMING-UNSIGNED-PAYLOAD-TRAILER\n\
         content-encoding: aws-chunked\nx-amz-decoded-content-length: {size}\n\
         x-amz-trailer: x-amz-checksum-{announced}"
    );
    s3.code(&head, &format!("{size:x}\r\n{content}\r\n0\r\n{trailer}\r\n\r\n")).await
}

async fn stored(s3: &S3Client, key: &str, name: &str) -> Option<String> {
    let response = s3.ok(&format!("HEAD /media/{key}\nx-amz-checksum-mode: ENABLED"), "").await;
    response.header(&format!("x-amz-checksum-{name}")).map(str::to_owned)
}

#[tokio::test(flavor = "multi_thread")]
async fn objects_and_parts_are_verified_or_refused_in_headers_and_trailers() {
    let (_server, s3) = Server::start().await;
    let upload = create_upload(&s3, "\nx-amz-checksum-algorithm: SHA1").await;
    for put in ["PUT /media/c/k".to_owned(), format!("PUT {upload}&partNumber=1")] {
        for (name, value) in KNOWN {
            let line = format!("x-amz-checksum-{name}:{value}");
            for (content, code) in [(CONTENT, "OK"), ("123456780", "BadDigest")] {
                assert_eq!(s3.code(&format!("{put}\n{line}"), content).await, code, "{put} {name}");
                assert_eq!(
                    with_trailer(&s3, &put, name, &line, content).await,
                    code,
                    "{put} {name}"
                );
            }
        }
        for name in UNKNOWN {
            let line = format!("x-amz-checksum-{name}:AAAAAA==");
            let unannounced = format!("x-amz-checksum-crc32:y/Q5Jg==\r\n{line}");
            let codes = [
                s3.code(&format!("{put}\n{line}"), CONTENT).await,
                s3.code(&format!("{put}\nx-amz-sdk-checksum-algorithm: {name}"), CONTENT).await,
                with_trailer(&s3, &put, name, &line, CONTENT).await,
                with_trailer(&s3, &put, "crc32", &unannounced, CONTENT).await,
            ];
            assert_eq!(codes, ["NotImplemented"; 4], "{put} {name}");
        }
        for lines in ["y/Q5Jg==-7", "é", "y/Q5Jg==\nx-amz-checksum-sha1: AAAAAA=="] {
            let head = format!("{put}\nx-amz-checksum-crc32: {lines}");
            assert_ne!(s3.code(&head, CONTENT).await, "OK", "{head}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_and_a_small_document_have_the_checksum_that_was_asked_for() {
    let (_server, s3) = Server::start().await;
    s3.ok("PUT /media/c/k\nx-amz-checksum-crc32: y/Q5Jg==\nx-amz-meta-a: b", CONTENT).await;
    let copy = "PUT /media/c/copy\nx-amz-copy-source: media/c/k";
    for (name, value) in KNOWN {
        let copied = s3.ok(&format!("{copy}\nx-amz-checksum-algorithm: {name}"), "").await;
        assert_eq!(copied.one(&format!("Checksum{}", name.to_uppercase())), value);
        assert_eq!(stored(&s3, "c/copy", name).await.as_deref(), Some(value));
        assert_eq!(s3.ok("GET /media/c/copy", "").await.header("x-amz-meta-a"), Some("b"));
        assert_eq!(
            s3.code(&format!("{copy}\nx-amz-checksum-{name}: AAAAAA=="), "").await,
            "BadDigest"
        );

        let put =
            s3.ok(&format!("PUT /media/c/json\nx-amz-sdk-checksum-algorithm: {name}"), "{}").await;
        let computed = put.header(&format!("x-amz-checksum-{name}")).unwrap();
        assert_eq!(stored(&s3, "c/json", name).await.as_deref(), Some(computed));
    }
    for name in UNKNOWN {
        let head = format!("{copy}\nx-amz-checksum-algorithm: {name}");
        assert_eq!(s3.code(&head, "").await, "NotImplemented");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_completion_verifies_the_checksums_that_it_lists_also_of_copied_parts() {
    let (_server, s3) = Server::start().await;
    s3.ok("PUT /media/c/k", CONTENT).await;
    let upload = create_upload(&s3, "\nx-amz-checksum-algorithm: CRC32").await;
    let part = s3.ok(&format!("PUT {upload}&partNumber=1\nx-amz-copy-source: media/c/k"), "").await;
    assert_eq!(part.one("ChecksumCRC32"), "y/Q5Jg==");

    let etag = part.one("ETag");
    for (name, value, header_lines, code) in [
        ("CRC32", "AAAAAA==", "", "InvalidPart"),
        ("SHA1", "y/Q5Jg==", "", "InvalidPart"),
        ("SHA512", "y/Q5Jg==", "", "MalformedXML"),
        ("CRC32", "y/Q5Jg==", "\ncontent-md5: AAAAAAAAAAAAAAAAAAAAAA==", "BadDigest"),
        ("CRC32", "y/Q5Jg==", "\nx-amz-checksum-sha512: AAAAAA==", "NotImplemented"),
        ("CRC32", "y/Q5Jg==", "", "OK"),
        // A repetition.
        ("CRC32", "y/Q5Jg==", "\nx-amz-checksum-crc32: AAAAAA==", "BadDigest"),
    ] {
        let list = format!(
            "<CompleteMultipartUpload><Part><PartNumber>1</PartNumber><ETag>{etag}</ETag>\
             <Checksum{name}>{value}</Checksum{name}></Part></CompleteMultipartUpload>"
        );
        assert_eq!(s3.code(&format!("POST {upload}{header_lines}"), &list).await, code, "{name}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_list_of_deletions_with_a_wrong_checksum_deletes_nothing() {
    let (_server, s3) = Server::start().await;
    s3.ok("PUT /media/c/k", CONTENT).await;
    let list = "<Delete><Object><Key>c/k</Key></Object></Delete>";
    for line in ["x-amz-checksum-crc32: AAAAAA==", "content-md5: AAAAAAAAAAAAAAAAAAAAAA=="] {
        assert_eq!(s3.code(&format!("POST /media?delete\n{line}"), list).await, "BadDigest");
    }
    assert_eq!(s3.get("/media/c/k").await, CONTENT);

    s3.ok(
        "POST /media?delete\nx-amz-checksum-crc32: dQuKBA==\ncontent-md5: P6redMK2D2vcV7fFsosxAg==",
        list,
    )
    .await;
    assert_eq!(s3.code("GET /media/c/k", "").await, "NoSuchKey");
}
