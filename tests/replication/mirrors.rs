//! Copies between two real clusters, and collections as streams. `chaos/src/pair` adds faults.

use futures::TryStreamExt;
use ratoon_client::v1::{CollectionChunk, PullCollectionRequest, WritePagesRequest};
use ratoon_core::features::files::{digest_of, pieces};
use ratoon_core::features::mirrors;
use ratoon_model::types::Code;

use crate::data::merges::{FUNCTIONS, script};
use crate::security::bad_input::callers::{Api, name, refused, runtime};
use crate::support::Cluster;

/// A cluster with the collection `default/c`, and one that has it as the remote `far`.
fn far_and_near(grant: &str) -> (Cluster, Cluster) {
    let far = Cluster::of_one(&[]);
    let near = Cluster::of_one(&[]);
    script(
        &far,
        &format!("{FUNCTIONS} lines a 1 1 25000 >a; write c a; ratoon tag create default/c first"),
    );
    let profile = far.directory().join("near.toml").display().to_string();
    far.ok(&["client", "create", "near", "--grant", grant, "--output", &profile]);
    near.ok(&["remote", "add", "far", &profile]);
    (far, near)
}

fn received(cluster: &Cluster, command: &str) -> u64 {
    cluster.ok(&command.split(' ').collect::<Vec<_>>())["received"]["records"].as_u64().unwrap()
}

#[track_caller]
fn fails(cluster: &Cluster, command: &str, code: &str) {
    let outcome = cluster.run(&command.split(' ').collect::<Vec<_>>());
    assert!(outcome.code != Some(0) && outcome.stderr.contains(code), "{command}: {outcome:?}");
}

#[test]
fn fetch_and_push_send_only_changes_and_replace_nothing_without_permission() {
    let (far, near) = far_and_near("default=own");
    let fetch = "fetch far:default/c default/c";
    let push = "push default/c far:default/back";
    assert_eq!([fetch, push].map(|it| received(&near, it)), [25_000; 2]);
    far.put("default/c", "new", "1");
    assert_eq!(near.script("ratoon diff default/c far:default/c").stdout, "add\tnew\n");
    assert_eq!([fetch, push, fetch, push].map(|it| received(&near, it)), [1, 1, 0, 0]);
    assert_eq!(script(&far, "ratoon diff default/c default/back"), "");
    assert_eq!(received(&near, "clone far:default/c@first default/first"), 25_000);

    fails(&near, "push default/c far:default/c", "already_exists");
    fails(&near, "fetch far:default/back default/c", "diverged");
    fails(&near, "fetch far:default/none default/c --overwrite 1", "collection_not_found");
    assert_eq!(received(&near, &format!("{fetch} --overwrite 1")), 0);
    near.put("default/c", "own", "1");
    fails(&near, fetch, "diverged");
    near.ok(&["get", "default/c", "own"]);
}

#[test]
fn a_fetch_keeps_a_tagged_collection_that_its_source_has_dropped() {
    let (far, near) = far_and_near("default=read");
    received(&near, "fetch far:default backup");
    near.ok(&["tag", "create", "backup/c", "monday"]);
    far.ok(&["collection", "drop", "default/c"]);
    fails(&near, "fetch far:default backup", "has_dependants");
    near.ok(&["get", "backup/c@monday", "000001"]);
}

#[test]
fn a_named_watch_repeats_its_content_until_all_was_printed() {
    let runs = "run() { ratoon watch default/c --name s --content --no-follow; }
                run | head -1 | wc -l; run | wc -l; ratoon put default/c k v >/dev/null; run | wc -l";
    let counts = script(
        &Cluster::of_one(&[]),
        &format!("{FUNCTIONS} lines a 1 1 9000 >a; write c a; {runs}"),
    );
    assert_eq!(counts, "1\n9002\n1\n");
}

#[test]
fn a_named_watch_is_listed_with_its_collection_until_it_is_dropped() {
    let commands = "ratoon collection create c >/dev/null
        listed() { ratoon collection describe c | grep -c 'search of default/c' || true; }
        ratoon watch default/c --name search --no-follow; listed
        ratoon watch default/c --name search --drop; listed";
    assert_eq!(script(&Cluster::of_one(&[]), commands), "1\ndropped watch search\n0\n");
}

#[test]
fn a_switchover_gives_a_lock_no_second_holder_and_no_lower_token() {
    let (far, near) = far_and_near("default=own");
    received(&near, "mirror create far:default/c default/c");
    let runtime = runtime();
    let locking = async {
        let ttl = std::time::Duration::from_secs(600);
        far.client(1).lock(&"default/c".parse().unwrap(), "cron", ttl).await
    };
    let lock = runtime.block_on(locking).unwrap();

    near.ok(&["mirror", "promote", "default/c"]);
    let next = "ratoon lock c cron --no-wait -- printenv RATOON_FENCE";
    assert_eq!(near.script(next).code, Some(1));

    near.ok(&["lock", "break", "c"]);
    assert!(script(&near, next).trim().parse::<u64>().unwrap() > lock.fence());
}

#[test]
fn a_forgotten_flag_does_not_end_the_limit_of_the_lag() {
    let (_far, near) = far_and_near("default=own");
    received(&near, "mirror create far:default copy --max-lag 1m");
    fails(&near, "mirror create far:default copy", "usage");
    received(&near, "mirror create far:default copy --max-lag 0s");
    received(&near, "mirror create far:default copy");
}

#[test]
fn a_mirror_has_only_the_permissions_of_its_remote_and_survives_a_rotation() {
    let (far, mut near) = far_and_near("default=read");
    fails(&near, "mirror create far:other other", "permission_denied");
    fails(&near, "mirror create far:default copy --max-lag 5s", "permission_denied");
    received(&near, "mirror create far:default copy");
    fails(&near, "collection create copy/own", "read_only");
    fails(&near, "mirror promote copy", "permission_denied");
    far.ok(&["cluster", "ca", "rotate"]);
    near.kill(1);
    near.start(1);
    let version = far.ok(&["put", "default/c", "new", "1"])["version"].clone();
    near.ok(&["get", &format!("copy/c@source={version}"), "new"]);
    far.ok(&["client", "set", "near", "--disabled", "true"]);
    near.wait_for("a degraded mirror", |near| {
        (near.ok(&["mirror", "list"])["replications"][0]["state"] == "REPLICATION_STATE_DEGRADED")
            .then_some(())
    });
    fails(&near, "mirror drop copy", "needs_force");
}

#[test]
fn the_mirror_of_a_restored_cluster_follows_only_after_its_remote_is_resumed() {
    let (far, mut near) = far_and_near("default=read");
    received(&near, "mirror create far:default copy");
    script(&near, "ratoon backup key key; ratoon backup create $PWD/store --key-file key");
    near.kill(1);
    std::fs::remove_dir_all(&near.node(1).data).unwrap();
    far.put("default/c", "new", "1");
    let init = format!("init --from $PWD/store --key-file key {}", near.node(1).flags().join(" "));
    let printed = script(&near, &format!("rm -r $RATOON_CONFIG_DIR; ratoon {init}"));
    assert!(printed.contains("ratoon remote resume"), "{printed}");
    near.start(1);
    let is_suspended =
        |near: &Cluster| near.ok(&["remote", "list"])["remotes"][0]["is_suspended"] == true;
    assert!(is_suspended(&near));
    near.wait_for("the mirror to say why it does not follow", |near| {
        near.script("ratoon mirror list; ratoon status --jobs")
            .stdout
            .contains("is suspended")
            .then_some(())
    });
    near.ok(&["get", "copy/c", "000001"]);
    fails(&near, "get copy/c new", "record_not_found");

    fails(&near, "remote resume other", "remote_not_found");
    near.ok(&["remote", "resume", "far"]);
    assert!(!is_suspended(&near));
    near.wait_for("the mirror to follow", |near| near.try_ok(&["get", "copy/c", "new"]));
}

#[test]
fn a_pushed_stream_creates_its_collection_only_if_it_is_complete() {
    let cluster = Cluster::of_one(&[]);
    script(&cluster, &format!("{FUNCTIONS} lines a 1 1 25000 >a; write c a"));
    runtime().block_on(async {
        let replications = Api::new(&cluster, 1).replications();
        let pull = async |cursor| -> Vec<CollectionChunk> {
            let request = PullCollectionRequest {
                collection: name("default", "c"),
                cursor,
                ..Default::default()
            };
            replications
                .clone()
                .pull_collection(request)
                .await
                .unwrap()
                .into_inner()
                .try_collect()
                .await
                .unwrap()
        };
        let push = async |chunks: &[CollectionChunk]| {
            replications.clone().push_collection(futures::stream::iter(chunks.to_vec())).await
        };
        let mut chunks = pull(Default::default()).await;
        assert_eq!(pull(chunks[1].cursor.clone()).await[1..], chunks[2..]);
        refused("an existing name", Code::AlreadyExists, push(&chunks[..1]).await);
        chunks[0].collection.as_mut().unwrap().name = name("default", "copy");
        refused("a part", Code::InvalidArgument, push(&chunks[..3]).await);
        fails(&cluster, "scan default/copy", "collection_not_found");
        assert_eq!(push(&chunks).await.unwrap().into_inner().received.unwrap().records, 25_000);
        let mut pages = mirrors::pack(&[Default::default()]).unwrap().to_vec();
        *pages.last_mut().unwrap() ^= 1;
        let piece = pieces(digest_of(&pages), pages.into(), 0).next();
        let corrupt = WritePagesRequest { scope: "default/c".into(), step: 1, piece };
        let receipts =
            replications.clone().write_pages(futures::stream::iter([corrupt])).await.unwrap();
        let receipts = receipts.into_inner().try_collect::<Vec<_>>().await;
        refused("a wrong checksum", Code::Unavailable, receipts.map(tonic::Response::new));
    });
    assert_eq!(script(&cluster, "ratoon diff default/c default/copy"), "");
}
