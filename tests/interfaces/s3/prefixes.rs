//! Buckets with many, or with unusual, top-level prefixes. `test_large_buckets.py` has the full size.

use futures::{StreamExt, stream};
use ratoon_model::limits::{PREFIX_COLLECTIONS_MAX, REPLICATIONS_MAX};

use super::server::{S3Client, Server};

fn encoded(key: &str) -> String {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"/.-_~".contains(&byte);
    let encode = |byte| match is_plain(byte) {
        true => char::from(byte).to_string(),
        false => format!("%{byte:02X}"),
    };
    key.bytes().map(encode).collect()
}

/// Each object contains its key.
async fn put_all(s3: &S3Client, bucket: &str, keys: &[String]) {
    let put = async |key: &String| {
        s3.ok(&format!("PUT /{bucket}/{}", encoded(key)), key).await;
    };
    stream::iter(keys).for_each_concurrent(16, put).await;
}

async fn listed(s3: &S3Client, bucket: &str) -> Vec<String> {
    s3.ok(&format!("GET /{bucket}?list-type=2"), "").await.all("Key")
}

fn numbered(stem: &str, count: usize) -> Vec<String> {
    (0..count).map(|number| format!("{stem}{number}/f")).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn keys_that_look_like_syntax_are_stored_listed_read_and_deleted() {
    let (server, s3) = Server::start().await;
    server.create_collection("react").await;
    let mut keys = [
        "accepts@1.3.8/node_modules/accepts/index.js",
        "@types+node@20.1.0/f",
        "go.opencensus.io@v0.24.0/f",
        "ada@example.com/",
        "ada@example.com/f",
        "react/f",
        "react@18.2.0/f",
        "react@1/f",
        "react@99999/f",
        "react@2020-01-01T00:00:00Z/f",
        "s3.root/f",
        "s3.uploads/f",
        "ratoon-tmp-1/f",
        "eu:prod/f",
        "Ünï cödé/f",
        "a//b",
        &format!("{}/{}", "d".repeat(64), "f".repeat(959)),
    ]
    .map(str::to_owned);
    keys.sort();
    put_all(&s3, "media", &keys).await;
    // A later tag does not change what a key means.
    server.create_tag("react", "18.2.0").await;
    assert_eq!(listed(&s3, "media").await, keys);
    for key in &keys {
        let escaped = encoded(key);
        assert_eq!(s3.get(&format!("/media/{escaped}")).await, *key);
        let page = s3.ok(&format!("GET /media?list-type=2&prefix={escaped}"), "").await;
        assert_eq!(page.all("Key").first(), Some(key));
        s3.ok(&format!("DELETE /media/{escaped}"), "").await;
    }
    assert!(listed(&s3, "media").await.is_empty());
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_bucket_with_more_prefixes_than_collections_is_cloned_tagged_merged_mirrored_and_dropped()
{
    let (server, s3) = Server::start().await;
    let base = numbered("user", PREFIX_COLLECTIONS_MAX - 5);
    put_all(&s3, "media", &base).await;
    server.script(
        "ratoon remote add far profiles/profiles/test.toml; ratoon mirror create far:media mirror
         ratoon clone media/ one/; ratoon clone media/ two/",
    );
    let of_one = [numbered("one", 20), numbered("accepts@1.", 3)].concat();
    let of_two = numbered("two", 20);
    tokio::join!(put_all(&s3, "one", &of_one), put_all(&s3, "two", &of_two));
    s3.ok("PUT /one/both/1", "old").await;
    s3.ok("PUT /two/both/2", "").await;
    server.script(
        "ratoon merge one/; ratoon merge two/; ratoon tag create media/ v1
         ratoon clone media/@v1 late/; ratoon mirror verify mirror",
    );
    let mut all = [base, of_one, of_two, vec!["both/1".into(), "both/2".into()]].concat();
    all.sort();
    for bucket in ["media", "late", "mirror"] {
        assert_eq!(listed(&s3, bucket).await, all, "{bucket}");
        assert_eq!(s3.get(&format!("/{bucket}/both/1")).await, "old");
    }
    assert_eq!(server.script("ratoon scan media/s3.root | grep -c both/"), "2\n");

    s3.ok("PUT /media/both/1", "new").await;
    assert_eq!(s3.get("/media/both%40v1/1").await, "old");
    let past = s3.ok("GET /media?list-type=2&prefix=both%40v1/", "").await;
    assert_eq!(past.all("Key"), ["both@v1/1", "both@v1/2"]);
    assert_eq!(s3.code("PUT /media/both%40v1/1", "").await, "AccessDenied");
    assert_eq!(s3.code("GET /media?prefix=both%40v2/", "").await, "NoSuchVersion");
    server.script("ratoon namespace drop media --recursive");
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_bucket_with_more_collections_than_replications_is_restored_from_a_backup() {
    let (server, s3) = Server::start().await;
    let count = REPLICATIONS_MAX / 4 + 1;
    for number in 0..count {
        server.create_collection(&format!("user{number}")).await;
    }
    put_all(&s3, "media", &numbered("user", count + 5)).await;
    server.script(
        "ratoon backup key key; ratoon backup create $PWD/backups --key-file key
         ratoon restore media/ --into restored/ --from $PWD/backups --key-file key",
    );
    assert_eq!(listed(&s3, "restored").await, listed(&s3, "media").await);
    server.stop().await;
}
