//! Collections through the API of real nodes: settings, clones, reads of earlier revisions, tags,
//! history and disk space.
//!
//! Tests with three nodes write through a follower, which forwards to the leader, and read from the
//! leader.

use std::future::Future;
use std::time::Duration;

use bytes::Bytes;
use futures::TryStreamExt;
use ratoon_client::{Client, v1};
use ratoon_model::types::{
    Action, CloneCollection, Code, CollectionName, Condition, CreateTag, DeleteRange, Dependants,
    Expiry, HistoryOptions, Name, Record, Revision, ScanOptions, ScanShow, SettingsChange, Write,
    WriteBatch,
};

use crate::support::Cluster;

fn name(text: &str) -> CollectionName {
    let (namespace, name) = text.split_once('/').expect("it is a full name");
    CollectionName::parse(namespace, name).expect("the test's own names are valid")
}

fn tag(text: &str) -> Name {
    Name::parse("tag", text).expect("the test's own names are valid")
}

fn clone_of(source: &str, revision: Revision, target: &str) -> CloneCollection {
    let source = name(source);
    let target = name(target);
    CloneCollection { source, revision, target, settings: SettingsChange::default() }
}

/// Reads all records of a collection as `key=value`, in key order.
async fn records(client: &Client, collection: &str, revision: Revision) -> String {
    let options = ScanOptions { revision, ..ScanOptions::default() };
    let found = client.scan(&name(collection), options).try_collect::<Vec<_>>().await;
    let text = |bytes: &Bytes| String::from_utf8_lossy(bytes).into_owned();
    let line = |record: &Record| format!("{}={}", text(&record.key), text(&record.value));
    found.expect("it is read").iter().map(line).collect::<Vec<_>>().join(" ")
}

/// Runs `test` with a client of a follower and a client of the leader.
fn with_clients<Test: Future<Output = ()>>(
    cluster: &mut Cluster,
    test: impl FnOnce(Client, Client) -> Test,
) {
    let leader = cluster.leader();
    let runtime = tokio::runtime::Runtime::new().expect("a runtime starts");
    runtime.block_on(async {
        test(cluster.client(leader % 3 + 1), cluster.client(leader)).await;
    });
}

#[test]
fn clones_and_tags_can_be_read_and_all_replicas_stay_equal() {
    let mut cluster = Cluster::of_three(&[]);
    with_clients(&mut cluster, |follower, leader| async move {
        let lab = Name::parse("namespace", "lab").expect("it is a name");
        follower.create_namespace(&lab).await.expect("it is created");
        let settings =
            SettingsChange { schema_label: Some("users/1".into()), ..SettingsChange::default() };
        let request = v1::CreateCollectionRequest {
            collection: Some((&name("lab/c")).into()),
            settings: Some(settings.clone()),
            session: None,
        };
        let created = follower.call(request).await;
        let created_index = created.expect("it is created").collection.unwrap().created_index;
        for key in ["a", "b"] {
            follower.put(&name("lab/c"), key, "1").await.expect("it is written");
        }
        let create =
            CreateTag { collection: name("lab/c"), tag: tag("t"), revision: Revision::Now };
        let tagged = follower.create_tag(&create).await.expect("it is created");
        follower.put(&name("lab/c"), "a", "2").await.expect("it is written");

        // Reads of earlier revisions return the records of that time.
        assert_eq!(records(&leader, "lab/c", Revision::Now).await, "a=2 b=1");
        for revision in [Revision::Tag(tag("t")), Revision::Index(tagged.index)] {
            assert_eq!(records(&leader, "lab/c", revision).await, "a=1 b=1");
        }
        let keys = ["b", "none", "a"].map(Bytes::from);
        let revision = Revision::Tag(tag("t"));
        let found = leader.multi_get(&name("lab/c"), keys, &revision).try_collect::<Vec<_>>().await;
        let found = found.expect("it is read");
        assert_eq!(found.iter().map(|it| &it.key[..]).collect::<Vec<_>>(), [b"b", b"a"]);

        // Writes to a clone do not change its source.
        let clone = clone_of("lab/c", Revision::Tag(tag("t")), "lab/d");
        follower.clone_collection(&clone).await.expect("it is cloned");
        follower.put(&name("lab/d"), "b", r#"{"v":1}"#).await.expect("it is written");
        follower.patch(&name("lab/d"), "b", r#"{"w":2}"#).await.expect("it is patched");
        assert_eq!(records(&leader, "lab/d", Revision::Now).await, r#"a=1 b={"v":1,"w":2}"#);
        assert_eq!(records(&leader, "lab/c", Revision::Now).await, "a=2 b=1");
        let clone = leader.describe_collection(&name("lab/d")).await;
        let clone = clone.expect("it exists");
        let collection = clone.collection.expect("it is described");
        assert_eq!(collection.depth, 1);
        let settings = collection.settings.expect("it has settings");
        assert_eq!(settings.schema_label.as_deref(), Some("users/1"));
        let origin = collection.origin.expect("it is a clone");
        assert_eq!((origin.index, origin.unix_ms), (tagged.index, tagged.unix_ms));
        assert_eq!(clone.lineage, [origin]);
        let source = leader.describe_collection(&name("lab/c")).await;
        let source = source.expect("it exists");
        assert_eq!((source.tags, source.clones.len()), (1, 1));
        let horizon = source.collection.expect("it is described").gc_horizon_index;
        assert_eq!(horizon, created_index);

        // The history of a key continues in the layer of the source.
        let options = HistoryOptions { key: "b".into(), ..HistoryOptions::default() };
        let versions = leader.history(&name("lab/d"), options).try_collect::<Vec<_>>().await;
        let versions = versions.expect("it is read");
        assert_eq!(versions.len(), 3);
        assert!(versions[2].unix_ms.is_some() && versions[2].record.is_some());

        // A clone of a namespace at an earlier index.
        let request = v1::CreateCloneRequest {
            source: lab.to_string(),
            target: "copy".into(),
            revision: (&Revision::Index(tagged.index)).into(),
            ..Default::default()
        };
        let cloned = follower.call(request).await.expect("it is cloned");
        assert_eq!((cloned.collections, cloned.source_index), (1, tagged.index));
        assert_eq!(records(&leader, "copy/c", Revision::Now).await, "a=1 b=1");
    });
    cluster.wait_until_equal();
}

#[test]
fn a_collection_can_be_renamed_truncated_dropped_and_restored() {
    let mut cluster = Cluster::of_three(&[]);
    with_clients(&mut cluster, |follower, leader| async move {
        let c = name("default/c");
        follower.create_collection(&c).await.expect("it is created");
        let expiry = Expiry::AfterMs(3_600_000);
        let action = Action::Put { value: "1".into(), content_type: String::new(), expiry };
        let condition = Condition::Always;
        let write = Write { collection: c.clone(), key: "a".into(), condition, action };
        follower.write(WriteBatch { writes: vec![write] }).await.expect("it is written");
        for key in ["b", "c", "d"] {
            follower.put(&c, key, "1").await.expect("it is written");
        }
        let start = "b".into();
        let end = "d".into();
        let range = DeleteRange { collection: c.clone(), start, end };
        let before = leader.describe_collection(&c).await.expect("it exists").index;
        let nothing = DeleteRange { start: "x".into(), end: "y".into(), ..range.clone() };
        // The leader also proposes entries by itself, so one deletion would prove nothing.
        const REPEATS: u64 = 30;
        for _ in 0..REPEATS {
            follower.delete_range(&nothing).await.expect("there is nothing to delete");
        }
        let after = leader.describe_collection(&c).await.expect("it exists").index;
        assert!(after - before < REPEATS, "an empty range is not stored");
        follower.delete_range(&range).await.expect("it is deleted");
        assert_eq!(records(&leader, "default/c", Revision::Now).await, "a=1 d=1");
        let count = ScanOptions { show: ScanShow::Count, ..ScanOptions::default() };
        let page = leader.scan_pages(&c, count).next(u64::MAX).await.expect("it is read");
        assert_eq!(page.expect("there is a page").count, 2);

        let settings = SettingsChange { history_ms: Some(60_000), ..SettingsChange::default() };
        follower.configure_collection(&c, &settings).await.expect("it is configured");
        let new = name("default/new");
        let request = v1::RenameCollectionRequest {
            from: Some((&c).into()),
            to: Some((&new).into()),
            session: None,
        };
        follower.call(request).await.expect("it is renamed");
        let described = leader.describe_collection(&new).await.expect("it exists");
        let described = described.collection.expect("it is described");
        assert_eq!(described.settings.expect("it has settings").history_ms, Some(60_000));
        assert_eq!((described.records, described.inexact), (2, false), "a range was deleted");
        let quick = leader.describe_without_recount(&new).await.expect("it exists");
        assert!(quick.collection.expect("it is described").inexact);
        follower.delete_all(&new).await.expect("it is truncated");
        assert_eq!(records(&leader, "default/new", Revision::Now).await, "");

        follower.put(&new, "k", "1").await.expect("it is written");
        follower.drop_collection(&new).await.expect("it is dropped");
        let log = leader.log(Some(&(&new).into()), 0).await.expect("it has a log");
        assert!(log.entries[0].dropped);
        follower.restore(&new, Revision::Now).await.expect("it is restored");
        assert_eq!(records(&leader, "default/new", Revision::Now).await, "k=1");
    });
    cluster.wait_until_equal();
}

#[test]
fn tags_can_be_created_renewed_listed_and_dropped() {
    let mut cluster = Cluster::of_three(&[]);
    with_clients(&mut cluster, |follower, leader| async move {
        let c = name("default/c");
        follower.create_collection(&c).await.expect("it is created");
        follower.put(&c, "a", "1").await.expect("it is written");
        let report = tag("tmp-report");
        let keep = async |revision: Revision, seconds: u64| {
            let request = v1::CreateTagRequest {
                collection: Some((&c).into()),
                tag: report.to_string(),
                revision: (&revision).into(),
                ttl_ms: seconds * 1_000,
                ..Default::default()
            };
            follower.call(request).await.map(|response| response.tag.unwrap())
        };
        let created = keep(Revision::Now, 60).await.expect("it is created");
        follower.put(&c, "a", "2").await.expect("it is written");
        assert_eq!(records(&leader, "default/c", Revision::Index(created.index)).await, "a=1");

        keep(Revision::Tag(report.clone()), 600).await.expect("it is renewed");
        let listed = leader.list_tags(&c).await.expect("they are listed");
        assert!(listed[0].expires_unix_ms >= Some(created.unix_ms + 600_000));
        follower.drop_tag(&c, &report).await.expect("it is dropped");
        let refused = keep(Revision::Tag(report.clone()), 60).await.expect_err("it was dropped");
        assert_eq!(refused.code, Code::TagNotFound);

        let create = CreateTag { collection: c.clone(), tag: tag("t"), revision: Revision::Now };
        follower.create_tag(&create).await.expect("it is created");
        assert_eq!(leader.list_tags(&c).await.expect("they are listed")[0].name, "t");
        follower.drop_tag(&c, &tag("t")).await.expect("it is dropped");
        assert!(leader.list_tags(&c).await.expect("they are listed").is_empty());
    });
    cluster.wait_until_equal();
}

#[test]
fn a_scan_keeps_its_revision_while_the_records_are_overwritten_and_collected() {
    let cluster = Cluster::of_one(&[]);
    cluster.ok(&["collection", "create", "default/c", "--history", "0s"]);
    let runtime = tokio::runtime::Runtime::new().expect("a runtime starts");
    runtime.block_on(async {
        let client = cluster.client(1);
        let c = name("default/c");
        let write_all = async |byte: u8| {
            for key in 10..18 {
                let value = vec![byte; 1 << 20];
                client.put(&c, key.to_string(), value).await.expect("it is written");
            }
        };
        write_all(1).await;
        let keys: Vec<Bytes> = (10..18).map(|key| key.to_string().into()).collect();
        let mut got = std::pin::pin!(client.multi_get(&c, keys, &Revision::Now));
        let first = got.try_next().await.expect("it is read").expect("it exists");
        let mut pages = client.scan_pages(&c, ScanOptions::default());
        let page = pages.next(u64::MAX).await.expect("it is read").expect("there is a page");
        let index = page.index;
        let mut records = page.records;
        assert!(records.len() < 8, "the scan has several pages");
        assert_eq!(client.list_tags(&c).await.expect("they are listed").len(), 2);

        let described = async || {
            let described = client.describe_collection(&c).await.expect("it exists");
            described.collection.expect("it is described").gc_horizon_index
        };
        let end = std::time::Instant::now() + Duration::from_secs(60);
        while described().await <= index + 1 {
            assert!(std::time::Instant::now() < end, "nothing was collected");
            write_all(2).await;
        }
        let refused = client.get_at(&c, "10", &Revision::Index(index + 1)).await;
        assert_eq!(refused.expect_err("it was collected").code, Code::BelowGcHorizon);

        while let Some(page) = pages.next(u64::MAX).await.expect("its revision was kept") {
            records.extend(page.records);
        }
        let mut rest: Vec<Record> = got.try_collect().await.expect("its revision was kept");
        rest.push(first);
        for records in [records, rest] {
            assert_eq!(records.len(), 8);
            assert!(records.iter().all(|record| record.value.iter().all(|byte| *byte == 1)));
        }
        assert!(client.list_tags(&c).await.expect("they are listed").is_empty());
    });
}

#[test]
fn refused_requests_about_clones_have_a_hint_and_change_nothing() {
    let mut cluster = Cluster::of_three(&[]);
    with_clients(&mut cluster, |follower, leader| async move {
        let c = name("default/c");
        follower.create_collection(&c).await.expect("it is created");
        follower.put(&c, "a", "1").await.expect("it is written");
        let clone = clone_of("default/c", Revision::Now, "default/d0");
        follower.clone_collection(&clone).await.expect("it is cloned");

        let refused = follower.drop_collection(&c).await.expect_err("it has a clone");
        assert_eq!(refused.code, Code::HasDependants);
        assert!(refused.message.contains("default/d0") && !refused.hint.is_empty(), "{refused}");

        // Each clone with writes of its own adds a layer, up to the limit.
        let mut depth = 0;
        let refused = loop {
            let last = format!("default/d{depth}");
            follower.put(&name(&last), "a", last.clone()).await.expect("it is written");
            depth += 1;
            let clone = clone_of(&last, Revision::Now, &format!("default/d{depth}"));
            match follower.clone_collection(&clone).await {
                Ok(_) => assert!(depth < 20, "no limit was reached"),
                Err(failure) => break failure,
            }
        };
        assert_eq!(refused.code, Code::DepthExceeded);
        assert!(refused.message.contains("limit") && !refused.hint.is_empty(), "{refused}");

        let early = clone_of("default/c", Revision::Time(1), "default/early");
        let refused = follower.clone_collection(&early).await.expect_err("it is too early");
        assert_eq!(refused.code, Code::BelowGcHorizon);
        assert!(refused.message.contains("reaches back to"), "{refused}");
        let unknown = clone_of("default/c", Revision::Tag(tag("none")), "default/early");
        let refused = follower.clone_collection(&unknown).await.expect_err("there is no such tag");
        assert_eq!(refused.code, Code::TagNotFound);
        let nothing = SettingsChange::default();
        let refused = follower.configure_collection(&c, &nothing).await.expect_err("no change");
        assert_eq!(refused.code, Code::InvalidArgument);

        let listed = leader.list_collections(None).await.expect("they are listed");
        assert_eq!(listed.len(), depth + 1, "a refused request created a collection");
        let request = v1::DropCollectionRequest {
            collection: Some((&c).into()),
            dependants: Dependants::Cascade.into(),
            ..Default::default()
        };
        assert_eq!(follower.call(request).await.map(|it| it.dropped), Ok(depth as u64 + 1));
    });
    cluster.wait_until_equal();
}

#[test]
fn an_idle_cluster_can_read_a_recent_revision() {
    let cluster = Cluster::of_one(&[]);
    cluster.ok(&["collection", "create", "default/c"]);
    cluster.put("default/c", "a", "1");
    std::thread::sleep(Duration::from_secs(2));
    for address in ["default/c@-1s", "default/c@-1ms"] {
        assert_eq!(cluster.ok(&["get", address, "a"])["value"], "1");
        assert_eq!(cluster.ok(&["scan", address, "--count"])["records"], 1);
    }
    let future = cluster.run(&["get", "default/c@2999-01-01T00:00:00Z", "a"]);
    assert_eq!(future.code, Some(2), "{future:?}");
}

#[test]
fn an_import_of_a_backup_skips_expiring_records_and_restores_changed_ones() {
    let cluster = Cluster::of_one(&[]);
    cluster.ok(&["collection", "create", "default/c", "--content-type", "text/plain"]);
    cluster.put("default/c", "kept", "1");
    // An import skips records that expire within 10 seconds.
    cluster.ok(&["put", "default/c", "short", "2", "--ttl", "9s"]);
    let backup = cluster.directory().join("backup.jsonl");
    let backup = backup.to_str().expect("the test's own paths are UTF-8");
    cluster.ok(&["export", "default/c", backup, "--format", "jsonl"]);
    let import = ["import", backup, "default/c", "--format", "jsonl"];
    let counts = |imported: &serde_json::Value| {
        ["written_records", "unchanged_records", "skipped_expired_records"]
            .map(|name| imported[name].as_u64().expect("a count"))
    };
    assert_eq!(counts(&cluster.ok(&import)), [0, 1, 1]);
    // The same value, but with an expiry.
    cluster.ok(&["put", "default/c", "kept", "1", "--ttl", "1h"]);
    assert_eq!(counts(&cluster.ok(&import)), [1, 0, 1]);
    assert!(cluster.ok(&["get", "default/c", "kept"])["expires_unix_ms"].is_null());

    let outcome = cluster.script("RATOON_JSON=1 ratoon scan default/c --keys-only");
    assert!(outcome.stdout.starts_with('{'), "{outcome:?}");
}
