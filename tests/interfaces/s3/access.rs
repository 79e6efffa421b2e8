//! Signatures, grants, and buckets as a whole.

use super::server::ORIGIN;
use super::server::Server;

#[tokio::test(flavor = "multi_thread")]
async fn a_request_needs_the_signature_of_an_existing_client() {
    let (server, s3) = Server::start().await;
    s3.ok("PUT /media/c/k", "x").await;
    let anonymous = s3.send_unsigned("GET /media/c/k").await;
    assert_eq!(anonymous.code(), "AccessDenied");
    assert_eq!(anonymous.header("x-amz-request-id").unwrap(), anonymous.one("RequestId"));
    let old = s3.send_unsigned("GET /media/c/k\nauthorization: AWS admin:x").await;
    assert_eq!(old.code(), "NotImplemented");

    let mut reader = server.create_client("reader", "media=read").await;
    assert_eq!(reader.get("/media/c/k").await, "x");
    reader.secret = "guessed".to_owned();
    assert_eq!(reader.code("GET /media/c/k", "").await, "SignatureDoesNotMatch");
    server.drop_client("reader").await;
    assert_eq!(reader.code("GET /media/c/k", "").await, "SignatureDoesNotMatch");
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn credentials_have_the_grants_of_their_client() {
    let (server, s3) = Server::start().await;
    s3.ok("PUT /media/c/k", "x").await;
    s3.ok("PUT /other", "").await;
    s3.ok("PUT /other/c/secret", "x").await;

    let reader = server.create_client("reader", "media=read").await;
    assert_eq!(reader.ok("GET /", "").await.all("Name"), ["media"]);
    for head in ["PUT /media/k", "DELETE /media/c/k", "GET /other/c/secret", "GET /absent/c/k"] {
        assert_eq!(reader.code(head, "").await, "AccessDenied", "{head}");
    }

    let writer = server.create_client("writer", "media=write").await;
    for head in ["PUT /media/c/k", "PUT /media/in-the-root", "POST /media/c/k?uploads"] {
        writer.ok(head, "").await;
    }
    let steal = "PUT /media/c/k\nx-amz-copy-source: other/c/secret";
    for head in ["PUT /media/new/k", "POST /media/new/k?uploads", "DELETE /media", steal] {
        assert_eq!(writer.code(head, "").await, "AccessDenied", "{head}");
    }
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn no_interface_shows_a_guest_what_the_source_of_its_clone_has_deleted() {
    let (server, s3) = Server::start().await;
    s3.ok("PUT /media/c/k", "secret").await;
    s3.ok("DELETE /media/c/k", "").await;
    server.script("ratoon clone media/ copy/; ratoon client create native --grant copy=read");
    let index = s3.ok("GET /media?prefix=c%2Fk&versions=", "").await.one("VersionId");

    let guest = server.create_client("guest", "copy=read").await;
    for (uri, leak) in [
        (format!("/copy/c%40{index}/k"), "secret"),
        (format!("/copy/c/k?versionId={index}"), "secret"),
        (format!("/copy?prefix=c%40{index}%2F"), "/k</Key>"),
        ("/copy?prefix=c%2Fk&versions=".to_owned(), "/k</Key>"),
    ] {
        assert!(s3.get(&uri).await.contains(leak), "{uri}");
        assert!(!guest.send(&format!("GET {uri}"), "").await.body.contains(leak), "{uri}");
    }
    for command in [format!("get copy/c@{index} k"), format!("get copy/c@{index} k --length 9")] {
        assert!(server.script(&format!("ratoon {command}")).contains("secret"), "{command}");
        let printed = server.script(&format!("ratoon --profile native {command} || true"));
        assert!(printed.contains("its history begins at"), "{command}: {printed}");
    }
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_bucket_can_be_created_twice_and_deleted_only_without_objects() {
    let (server, s3) = Server::start().await;
    for head in ["PUT /media", "HEAD /media", "GET /media?location", "GET /media?versioning"] {
        s3.ok(head, "").await;
    }
    for head in ["PUT /ab", "PUT /a_b", "PUT /a-.b"] {
        assert_eq!(s3.code(head, "").await, "InvalidBucketName", "{head}");
    }
    s3.ok("PUT /media/c/k", "x").await;
    s3.ok("POST /media/c/unfinished?uploads", "").await;
    assert_eq!(s3.code("DELETE /media", "").await, "BucketNotEmpty");
    s3.ok("DELETE /media/c/k", "").await;
    s3.ok("DELETE /media", "").await;
    assert_eq!(s3.code("GET /media/c/k", "").await, "NoSuchBucket");
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn buckets_are_listed_in_pages() {
    let (server, s3) = Server::start().await;
    for head in ["PUT /media-2", "PUT /media-3", "PUT /other"] {
        s3.ok(head, "").await;
    }
    let first = s3.ok("GET /?prefix=media&max-buckets=2", "").await;
    assert_eq!(first.all("Name"), ["media", "media-2"]);
    let token = first.one("ContinuationToken");
    let last = s3.ok(&format!("GET /?prefix=media&continuation-token={token}"), "").await;
    assert_eq!(last.all("Name"), ["media-3"]);
    assert!(last.all("ContinuationToken").is_empty());
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn only_pages_of_a_listed_origin_may_upload_and_read_the_answer() {
    const ALLOWED: &str = "access-control-allow-origin";
    let (server, s3) = Server::start().await;
    for (origin, allowed) in [(ORIGIN, Some(ORIGIN)), ("https://evil.example", None)] {
        let preflight =
            format!("OPTIONS /media/c/k\norigin: {origin}\naccess-control-request-method: PUT");
        assert_eq!(s3.send_unsigned(&preflight).await.header(ALLOWED), allowed);
        let put = s3.ok(&format!("PUT /media/c/k\norigin: {origin}"), "1").await;
        assert_eq!(put.header(ALLOWED), allowed);
        let unsigned = s3.send_unsigned(&format!("GET /media/c/k\norigin: {origin}")).await;
        assert_eq!((&*unsigned.code(), unsigned.header(ALLOWED)), ("AccessDenied", allowed));
    }
    server.stop().await;
}
