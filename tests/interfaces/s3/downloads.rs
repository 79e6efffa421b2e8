//! Reads of objects whose content is in packs.

use std::fs::File;
use std::os::unix::fs::FileExt;

use ratoon_model::limits::{KIB, MIB};

use super::server::Server;

/// Text that compression shortens too little, so a pack has it as it is.
fn random_text(bytes: usize) -> String {
    (0..bytes).map(|_| char::from(rand::random::<u8>() / 2)).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn an_object_is_read_across_plain_and_compressed_chunks() {
    let (server, s3) = Server::start().await;
    let content = [random_text(5 * MIB), "compressed".repeat(MIB / 4), random_text(MIB)].concat();
    s3.ok("PUT /media/a", &content).await;
    let span = s3.ok("GET /media/a\nrange: bytes=4000001-6000002", "").await.body;
    assert!(span == content[4_000_001..=6_000_002]);
    assert!(s3.get("/media/a").await == content);
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lost_object_is_not_copied_and_a_new_upload_repairs_it() {
    let (server, s3) = Server::start().await;
    let content = random_text(100 * KIB);
    let lose_packs = || {
        for pack in server.pack_files() {
            std::fs::remove_file(pack).unwrap();
        }
    };
    s3.ok("PUT /media/a", &content).await;
    lose_packs();
    s3.ok("PUT /media/b", &content).await;
    assert!(s3.get("/media/a").await == content);
    lose_packs();
    assert_eq!(s3.code("PUT /media/c\nx-amz-copy-source: /media/a", "").await, "InternalError");
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_wrong_byte_in_a_pack_is_not_sent() {
    let (server, s3) = Server::start().await;
    s3.ok("PUT /media/a", &random_text(100 * KIB)).await;
    s3.get("/media/a").await;
    let pack = File::options().write(true).open(&server.pack_files()[0]).unwrap();
    pack.write_all_at(&[0xff], 5_000).unwrap();
    assert_eq!(s3.code("GET /media/a", "").await, "InternalError");
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_download_ends_when_its_client_is_dropped() {
    let (server, s3) = Server::start().await;
    // More than the sockets hold.
    s3.ok("PUT /media/a", &random_text(MIB).repeat(48)).await;
    let reader = server.create_client("reader", "media=read").await;
    let download = reader.begin_get("/media/a").await.error_for_status().unwrap();
    server.drop_client("reader").await;
    assert_eq!(reader.code("GET /media/a", "").await, "SignatureDoesNotMatch");
    assert!(download.bytes().await.is_err());
    server.stop().await;
}
