//! Keys that select a revision: they begin with `COLLECTION@REVISION/`.

use super::server::{S3Client, Server};

/// The tag `v1` of `main` has `a` and `t/b`. Since then, `a` was changed, `t/b` deleted, and `c` added.
async fn tagged() -> (Server, S3Client) {
    let (server, s3) = Server::start().await;
    s3.ok("PUT /media/main/a", "old").await;
    s3.ok("PUT /media/main/t/b", "gone").await;
    server.create_tag("main", "v1").await;
    s3.ok("PUT /media/main/a", "new").await;
    s3.ok("DELETE /media/main/t/b", "").await;
    s3.ok("PUT /media/main/c", "added").await;
    (server, s3)
}

#[tokio::test(flavor = "multi_thread")]
async fn reads_listings_and_the_sources_of_copies_see_a_tag() {
    let (server, s3) = tagged().await;
    assert_eq!(s3.get("/media/main%40v1/a").await, "old");
    assert_eq!(s3.code("GET /media/main%40v1/c", "").await, "NoSuchKey");
    let list = async |query: &str| s3.ok(&format!("GET /media?list-type=2{query}"), "").await;
    assert_eq!(list("&prefix=main%40v1%2F").await.all("Key"), ["main@v1/a", "main@v1/t/b"]);
    let rest = list("&prefix=main%40v1%2F&start-after=main%40v1%2Fa").await;
    assert_eq!(rest.all("Key"), ["main@v1/t/b"]);
    assert_eq!(list("").await.all("Key"), ["main/a", "main/c"]);
    s3.ok("PUT /media/main/t/b\nx-amz-copy-source: media/main%40v1/t/b", "").await;
    assert_eq!(s3.get("/media/main/t/b").await, "gone");
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_revision_that_does_not_exist_is_an_error_and_not_an_empty_directory() {
    let (server, s3) = tagged().await;
    for revision in ["main%40v2", "main%40999999", "main%401"] {
        for uri in ["/REVISION/a", "?list-type=2&prefix=REVISION%2F"] {
            let request = format!("GET /media{}", uri.replace("REVISION", revision));
            assert_eq!(s3.code(&request, "").await, "NoSuchVersion", "{request}");
        }
    }
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn no_operation_writes_to_the_past() {
    let (server, s3) = tagged().await;
    for request in [
        "PUT /media/main%40v1/a",
        "PUT /media/main%40v1/",
        "PUT /media/main%40v1/a\nx-amz-copy-source: media/main/c",
        "POST /media/main%40v1/a?uploads",
        "DELETE /media/main%40v1/a",
    ] {
        assert_eq!(s3.code(request, "").await, "AccessDenied", "{request}");
    }
    let deletion = "<Delete><Object><Key>main@v1/a</Key></Object></Delete>";
    assert_eq!(s3.ok("POST /media?delete", deletion).await.all("Code"), ["AccessDenied"]);
    assert_eq!(s3.ok("GET /media?list-type=2", "").await.all("Key"), ["main/a", "main/c"]);
    server.stop().await;
}
