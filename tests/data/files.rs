//! Files on real nodes. The simulation and the failpoints add faults.

use std::time::Duration;

use bytes::Bytes;
use futures::stream;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use ratoon_client::{Client, Code, Failure, Profile, Write};
use ratoon_harness::TcpProxy;
use ratoon_harness::files::{directory_bytes, files_ending, flip_bit};
use ratoon_model::limits::{FILE_CHUNK_BYTES_MAX, MIB};

use crate::data::merges::script;
use crate::security::bad_input::callers::runtime;
use crate::support::Cluster;

/// `random FILE SIZE` writes a local file. `same COLLECTION KEY FILE` compares. `fails CODE ...` expects an error.
const FUNCTIONS: &str = r#"
set -o pipefail
random() { head -c "$2" /dev/urandom >"$1"; }
same() { ratoon get "$1" "$2" "${@:4}" | cmp - "$3"; }
fails() { if ratoon --json "${@:2}" >error 2>&1 || ! grep -q "\"$1\"" error; then cat error; exit 1; fi; }
"#;

pub fn run(cluster: &Cluster, text: &str) -> String {
    script(cluster, &format!("{FUNCTIONS}{text}"))
}

/// Stores the new local file `big` under that key in `default/c`, which has no history.
pub const PUT_BIG: &str = "random big 20M; ratoon collection create default/c --history 0s; ratoon put default/c big --file big";

pub fn pack_mib(cluster: &Cluster, node: usize) -> u64 {
    directory_bytes(&cluster.node(node).data.join("packs")) / MIB as u64
}

#[test]
fn files_keep_their_bytes_through_clones_merges_ranges_and_exports() {
    let cluster = Cluster::of_one(&[]);
    run(&cluster, "mkdir -p tree/d; for size in 0 1 65536 65537 1M 4194305 20M; do random tree/d/$size $size; done
         ratoon import tree default/c --create; ratoon tag create default/c first; cp -r tree first
         ratoon clone default/c default/d; echo more >>tree/d/20M; rm tree/d/1M
         ratoon import tree default/d --replace --max-removed 1");
    assert_eq!(
        run(&cluster, "ratoon diff default/d 2>/dev/null | cut -f 2 || true"),
        "d/1M\nd/20M\n"
    );
    run(&cluster, "ratoon merge default/d; ratoon export default/c new; diff -r tree new
         ratoon export default/c@first old; diff -r first old
         dd if=tree/d/20M of=part bs=1000003 skip=7 count=3; same default/c d/20M part --offset 7000021 --length 3000009
         ratoon move default/c d/20M default/d moved; same default/d moved tree/d/20M
         fails record_not_found get default/c d/20M
         fails digest_mismatch put default/c d/1 --file part --digest sha256:$(sha256sum <tree/d/1 | cut -c -64)
         fails condition_failed put default/c d/1 --file part --if-absent; same default/c d/1 tree/d/1
         fails invalid_argument put default/c forged text --content-type application/vnd.ratoon.file");
    assert!(pack_mib(&cluster, 1) <= 28);
    let shown = run(&cluster, "ratoon diff default/c@first default/c --values || true");
    assert!(shown.contains("delete\td/1M\t(file of 1.00 MiB with the ETag "), "{shown}");
    run(&cluster, "fails not_json patch default/d moved {}; grep -q 'is a file' error");
}

#[test]
fn put_get_scan_and_delete_take_any_size_and_whole_trees() {
    let cluster = Cluster::of_one(&[]);
    run(
        &cluster,
        "mkdir -p tree/d; echo {} >tree/small; random tree/d/large 5M; ratoon collection create c
         ratoon put c t --file tree; ratoon get c t -r --output back; diff -r tree back
         ratoon put c t2 - <tree/d/large; same c t2 tree/d/large
         ratoon put c value --file tree/small; ratoon patch c value {}
         fails usage put c u --file tree --ttl 1h; fails usage get c t t2 --output two",
    );

    let level = |prefix| format!("ratoon scan c --prefix '{prefix}' --directories --keys-only");
    assert_eq!(run(&cluster, &level("")), "t/\nt2\nvalue\n");
    assert_eq!(run(&cluster, &level("t/")), "t/d/\nt/small\n");

    run(&cluster, "fails record_not_found delete c t; grep -q -e --recursive error");
    run(&cluster, "ratoon delete c t -r");
    assert_eq!(run(&cluster, "ratoon scan c --keys-only"), "t2\nvalue\n");
}

#[test]
fn a_moved_file_keeps_its_expiry_and_a_copy_has_none() {
    let cluster = Cluster::of_one(&[]);
    let expiry = |key: &str| {
        let record = run(&cluster, &format!("ratoon --json get default/c {key}"));
        serde_json::from_str::<serde_json::Value>(&record).unwrap()["expires_unix_ms"].as_u64()
    };
    run(
        &cluster,
        "ratoon collection create default/c; random f 1M; ratoon put default/c old --file f --ttl 1d",
    );
    let original = expiry("old");
    assert!(original.is_some());
    run(
        &cluster,
        "ratoon move default/c old default/c moved; ratoon copy default/c moved default/c copy",
    );
    assert_eq!((expiry("moved"), expiry("copy")), (original, None));
}

#[test]
fn a_node_fetches_missed_packs_repairs_corrupt_ones_and_deletes_unreferenced_ones() {
    let mut cluster = Cluster::of_three(&["files.grace_ms=500"]);
    cluster.kill(3);
    run(&cluster, PUT_BIG);
    cluster.start(3);
    cluster.wait_for("the packs", |it| {
        let storage = it.ok(&["cluster", "storage"]);
        (storage["held_packs"]["3"] == storage["packs"]).then_some(())
    });
    let packs = files_ending(&cluster.node(3).data.join("packs"), "");
    let contents = || packs.iter().map(|path| std::fs::read(path).ok()).collect::<Vec<_>>();
    let intact = contents();
    flip_bit(&packs[0], 50_000).unwrap();
    std::fs::remove_file(&packs[1]).unwrap();
    let api = cluster.node(3).addresses.api;
    run(&cluster, &format!("same default/c big big --stale --endpoint {api}"));
    cluster.wait_for("the repair", |_| (contents() == intact).then_some(()));

    run(&cluster, "head -c 3M big >small; ratoon put default/c big --file small");
    cluster
        .wait_for("the deletion", |it| (1..=3).all(|node| pack_mib(it, node) == 3).then_some(()));
    run(&cluster, "same default/c big small");
}

#[test]
fn a_new_node_has_all_packs_before_it_votes() {
    let mut cluster = Cluster::of_one(&[]);
    run(&cluster, &format!("{PUT_BIG}; ratoon cluster transfer limit 4MiB"));
    cluster.join(&[]);
    cluster
        .wait_for("a voter", |it| (it.status_of(2)["role"] == "NODE_ROLE_FOLLOWER").then_some(()));
    assert_eq!(pack_mib(&cluster, 2), 20);
}

#[test]
fn a_namespace_keeps_its_packs_in_an_object_store_and_the_cache_is_bounded() {
    let mut cluster = Cluster::of_one(&["files.grace_ms=500", "files.cache_bytes=5000000"]);
    run(
        &cluster,
        &format!(
            "ratoon namespace set default --file-store $PWD/store; {PUT_BIG}; same default/c big big"
        ),
    );
    assert_eq!(pack_mib(&cluster, 1), 0);
    assert!((1..=5_000_000).contains(&directory_bytes(&cluster.node(1).data.join("cache"))));
    run(&cluster, "ratoon delete default/c big");
    cluster.wait_for("the deletion", |it| {
        run(it, "find store -type f -not -path '*/epochs/*' || true").is_empty().then_some(())
    });
}

#[test]
fn fetches_pushes_and_mirrors_copy_the_content_of_files() {
    let far = Cluster::of_one(&[]);
    let mut near = Cluster::of_one(&["files.grace_ms=500"]);
    run(
        &far,
        &format!("{PUT_BIG}; ratoon client create near --grant default=own --output near.toml"),
    );
    let there = far.directory().display();
    run(
        &near,
        &format!(
            "ratoon remote add far {there}/near.toml; ratoon mirror create far:default mirror
         same mirror/c big {there}/big; ratoon fetch far:default/c default/c; random {there}/own 5M
         ratoon put default/c own --file {there}/own; ratoon push default/c far:default/back"
        ),
    );
    run(&far, "same default/back own own; random big 6M");
    let version = far.ok(&["put", "default/c", "big", "--file", "big"])["version"].clone();
    run(&near, &format!("same mirror/c@source={version} big {there}/big"));
    assert_eq!(pack_mib(&far, 1), 31);
    // Content that another namespace has is written like new content, and deleted after the grace period.
    near.wait_for("one copy of each chunk", |near| (pack_mib(near, 1) == 31).then_some(()));
}

#[test]
fn knowing_the_digests_of_a_file_gives_no_access_to_it() {
    let cluster = Cluster::of_one(&[]);
    run(&cluster, &format!("{PUT_BIG}; ratoon namespace create b; ratoon collection create b/c
         ratoon client create b --grant b=own --output b.toml; cp b.toml $RATOON_CONFIG_DIR/profiles/"));
    runtime().block_on(async {
        let profile = std::fs::read_to_string(cluster.directory().join("b.toml")).unwrap();
        let thief = Client::connect(&toml::from_str(&profile).unwrap()).unwrap();
        let own = "b/c".parse().unwrap();
        let record =
            cluster.client(1).get(&"default/c".parse().unwrap(), "big").await.unwrap().unwrap();
        let forged = thief.write([Write::new(&own, "big", record.file().unwrap().put())]).await;
        assert_eq!(forged.unwrap_err().code, Code::ChunkMissing);
        thief.put(&own, "big", "").await.unwrap();
        let read = thief.read_file(&own, &record, &Default::default()).unwrap().next().await;
        assert_eq!(read.unwrap_err().code, Code::ChunkMissing);
    });
    run(&cluster, "ratoon clone default/c b/shared; same b/shared big big --profile b");
}

/// Cuts the connection once during `work`. Returns the bytes that have passed the proxy.
async fn with_cut(proxy: &TcpProxy, work: impl Future<Output = ()>) -> usize {
    let before = proxy.bytes();
    let was_cut = std::cell::Cell::new(false);
    let work = async {
        work.await;
        assert!(was_cut.get(), "the work has ended before the cut");
    };
    tokio::join!(work, async {
        while proxy.bytes() < before + 12 * MIB as u64 {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        proxy.cut(true);
        was_cut.set(true);
        // Long enough for a busy node to store what it has received.
        tokio::time::sleep(Duration::from_secs(3)).await;
        proxy.cut(false);
    });
    (proxy.bytes() - before) as usize
}

#[test]
fn a_cut_or_an_inserted_byte_repeats_only_a_few_chunks() {
    let cluster = Cluster::of_one(&[]);
    cluster.ok(&["collection", "create", "default/c"]);
    let name = "default/c".parse().unwrap();
    let mut content = vec![0; 30 * MIB];
    StdRng::seed_from_u64(1).fill(&mut content[..]);
    runtime().block_on(async {
        let profile = cluster.launcher.profile().unwrap();
        let proxy = TcpProxy::open(&profile.endpoints, Duration::ZERO).await.unwrap();
        proxy.limit(8 * MIB as u64);
        let client =
            Client::connect(&Profile { endpoints: proxy.endpoints.clone(), ..profile }).unwrap();
        let client = client.pinned(&proxy.endpoints[0]).unwrap();
        let put = async |content: &[u8]| {
            let content = stream::iter([Ok::<_, Failure>(Bytes::copy_from_slice(content))]);
            client.put_file(&name, "k", content).await.unwrap();
        };
        let up = with_cut(&proxy, put(&content)).await - content.len();
        let before = proxy.bytes();
        content.insert(15 * MIB, 0);
        put(&content).await;
        let inserted = (proxy.bytes() - before) as usize;
        let get = async {
            let mut download = client.get_file(&name, "k").await.unwrap().unwrap();
            let mut read = Vec::new();
            while let Some(data) = download.next().await.unwrap() {
                read.extend(data);
            }
            assert!(read == content);
        };
        let down = with_cut(&proxy, get).await - content.len();
        println!("repeated bytes: upload {up}, download {down}, insertion {inserted}");
        // The streams of an upload take turns, so a cut breaks few of them.
        assert!(up <= 3 * FILE_CHUNK_BYTES_MAX && down.max(inserted) <= FILE_CHUNK_BYTES_MAX);
    });
}

#[test]
fn a_paused_upload_keeps_the_chunks_that_it_shares_with_a_deleted_file() {
    let cluster = Cluster::of_one(&["files.grace_ms=9000"]);
    run(
        &cluster,
        "random big 20M; ratoon collection create default/c --history 0s
         head -c 2M big | ratoon put default/c old --file -
         { cat big; ratoon delete default/c old >&2; sleep 15; } | ratoon put default/c new --file -
         same default/c new big",
    );
}
