//! Small requests cannot make a node hold, read or store much metadata.

use bytes::Bytes;
use prost::Message;
use ratoon_api::files::Chunk;
use ratoon_branches::merge::messages::merge::Phase;
use ratoon_branches::tables::MERGES;
use ratoon_branches::{Against, DiffOptions};
use ratoon_core::FEATURES;
use ratoon_mirrors::UploadPages;
use ratoon_mirrors::messages::Page;
use ratoon_model::limits::{
    BATCH_READ_BYTES_MAX, EPOCHS_MAX, KEY_BYTES_MAX, MESSAGE_BYTES_MAX, MIB,
    NOTES_ANSWER_BYTES_MAX, RANGE_CACHE_BYTES_MAX,
};
use ratoon_model::proto::internal::v1::{FeedCursor, ReceivePage, Upload};
use ratoon_model::proto::v1;
use ratoon_store::deleted_ranges::RangeLimits;
use ratoon_store::read::lookup::Lookup;
use ratoon_store::read::read_view::resolve;
use ratoon_store::read::{self, ScanBudget, log};
use ratoon_testkit::charges::{
    content, list_of, put_file, sweep_after, two_namespaces, upload, upload_list,
};
use ratoon_testkit::*;

const RANGE_BOUNDS_BYTES_MAX: usize = RangeLimits::UNINDEXED.bounds_bytes;
const LONG_RANGES_MAX: usize = RANGE_BOUNDS_BYTES_MAX / (2 * KEY_BYTES_MAX);
const CACHED_LAYERS_MAX: usize = RANGE_CACHE_BYTES_MAX as usize / RANGE_BOUNDS_BYTES_MAX;

fn long_key(number: usize) -> Bytes {
    let mut key = format!("{number:04}").into_bytes();
    key.resize(KEY_BYTES_MAX, b'k');
    key.into()
}

fn delete_long_range(name: &str) -> Command {
    Command::delete_range(DeleteRange {
        collection: collection(name),
        start: long_key(0),
        end: long_key(1),
    })
}

/// The collections `c0`, `c1` and so on, each with so many long range deletions. They have no
/// index, so that every reader loads them.
fn with_collections(count: usize, ranges: usize) -> Replica {
    let mut replica = if ranges > 0 { Replica::at_level(4) } else { Replica::new() };
    for name in names("c", count) {
        replica.run(create_with_history(&name, 60_000)).unwrap();
        for _ in 0..ranges {
            replica.run(delete_long_range(&name)).unwrap();
        }
    }
    replica
}

fn names(prefix: &str, count: usize) -> impl Iterator<Item = String> {
    (0..count).map(move |number| format!("{prefix}{number}"))
}

fn put_to_all(prefix: &str, count: usize) -> Vec<Write> {
    names(prefix, count)
        .map(|name| Write { collection: collection(&name), ..put("k", "v") })
        .collect()
}

fn namespace() -> Scope {
    Scope::from(&name("default"))
}

#[test]
fn the_range_deletions_of_a_layer_are_limited_in_bytes() {
    let mut replica = with_collections(1, LONG_RANGES_MAX);
    assert_refused(replica.run(delete_long_range("c0")), Code::LimitReached);
}

#[test]
#[ignore = "slow: make test-all"]
fn a_batch_reads_the_range_deletions_of_each_layer_once_and_up_to_a_limit() {
    let count = BATCH_READ_BYTES_MAX / RANGE_BOUNDS_BYTES_MAX;
    let mut replica = with_collections(count, LONG_RANGES_MAX);

    assert_refused(replica.write(put_to_all("c", count)), Code::BatchTooLarge);
    for clone in names("clone", count) {
        replica.run(clone_now("c0", &clone)).unwrap();
    }
    replica.write(put_to_all("clone", count)).unwrap();
}

#[test]
fn a_lookup_keeps_the_range_deletions_of_few_layers() {
    let count = 2 * CACHED_LAYERS_MAX;
    let replica = with_collections(count, LONG_RANGES_MAX);
    let view = replica.view();
    let mut lookup = Lookup::new(&view);
    let mut loads = |name: &str| {
        let (_, read_view) = resolve(&view, &collection(name), &Revision::Now).unwrap();
        let before = lookup.range_bytes;
        lookup.value(&read_view, b"k").unwrap();
        lookup.range_bytes > before
    };
    for name in names("c", count) {
        assert!(loads(&name));
        assert!(!loads(&name));
    }
    assert!(loads("c0"));
}

#[test]
fn range_deletions_end_the_pages_of_watches_and_diffs_and_the_steps_of_merges() {
    let count = 3 * CACHED_LAYERS_MAX;
    let mut replica = with_collections(count, LONG_RANGES_MAX);
    let mut cursor =
        ratoon_watches::start_watch(&replica.view(), &namespace(), &Revision::Now, false).unwrap();
    replica.write(put_to_all("c", count)).unwrap();
    let size = ScanBudget::of_step(0);
    for _ in 0..3 {
        let page =
            ratoon_watches::watch(&replica.view(), &namespace(), &mut cursor, true, size).unwrap();
        assert_eq!(page.events.len(), CACHED_LAYERS_MAX);
    }

    replica.run(Command::clone_namespace(name("default"), name("lab"), Revision::Now)).unwrap();
    let options = DiffOptions {
        bounds: KeyBounds::default(),
        against: Against::Other(namespace(), Revision::Now),
        to: (Scope::from(&name("lab")), Revision::Now),
        cursor: Bytes::new(),
        keys_only: false,
    };
    assert!(!ratoon_branches::diff(&replica.view(), &options).unwrap().cursor.is_empty());

    let merge = v1::MergeRequest { clone: "lab".into(), ..Default::default() };
    replica.begin_merge(merge);
}

#[test]
#[ignore = "slow: make test-all"]
fn a_merge_restarts_if_its_last_entry_would_read_too_many_range_deletions() {
    let count = BATCH_READ_BYTES_MAX / RANGE_BOUNDS_BYTES_MAX;
    let mut replica = with_collections(1, LONG_RANGES_MAX);
    for clone in names("d", count) {
        replica.run(clone_now("c0", &clone)).unwrap();
    }
    replica.run(Command::clone_namespace(name("default"), name("lab"), Revision::Now)).unwrap();
    replica.write(put_to_all("lab/d", count)).unwrap();
    let began_index =
        replica.begin_merge(v1::MergeRequest { clone: "lab".into(), ..Default::default() });
    for name in names("d", count) {
        replica.edit(&name, "k=1");
        replica.edit(&name, "k-");
    }
    let mut phases = Vec::new();
    while let Some(merge) = MERGES.get(&replica.view(), &began_index).unwrap() {
        phases.push(merge.phase());
        replica.advance_merge(began_index, 1);
    }
    phases.dedup();
    assert_eq!(phases, [Phase::Staging, Phase::Restarting, Phase::Staging]);
    replica.assert_shows("d0", "k=v");
}

fn long_tag(tag: &str, index: Index) -> v1::CreateTagRequest {
    v1::CreateTagRequest {
        namespace: "default".into(),
        tag: tag.into(),
        revision: Some(v1::Revision { kind: Some(v1::revision::Kind::Index(index)) }),
        note: Some(v1::Note { message: "m".repeat(MESSAGE_BYTES_MAX), ..Default::default() }),
        ..Default::default()
    }
}

#[test]
fn too_many_tags_of_one_index_end_a_page_of_the_log_and_fail_the_next() {
    let mut replica = with_collections(1, 0);
    let crowded = replica.state.applied();
    for tag in names("t", NOTES_ANSWER_BYTES_MAX / MESSAGE_BYTES_MAX) {
        replica.run(long_tag(&tag, crowded)).unwrap();
    }
    let later = replica.state.applied();
    replica.run(long_tag("later", later)).unwrap();
    let page = log::log(&replica.view(), &namespace(), Index::MAX).unwrap();
    assert_eq!((page.entries.len(), page.next), (1, later));
    assert_refused(log::log(&replica.view(), &namespace(), later), Code::LimitReached);
    assert_refused(read::list_tags(&replica.view(), namespace()), Code::LimitReached);
}

#[test]
#[ignore = "slow: make test-all"]
fn the_tag_of_a_namespace_is_metered() {
    let mut replica = with_collections(100, 0);
    let client = replica.create_client("app", &["default=own"]);
    let tag = long_tag("t", replica.state.applied());
    assert!(FEATURES.stores_data(&tag.clone().into()));
    let refusal = (0..400).find_map(|_| replica.run_as(&client, tag.clone()).err());
    assert_eq!(refusal.map(|failure| failure.code), Some(Code::Overloaded));
}

fn push(
    replica: &mut Replica,
    scope: &str,
    edit: fn(&mut Page),
) -> Result<EncodedResponse, Failure> {
    replica.run(Upload { scope: scope.into(), end_step: None })?;
    let record = v1::Record { key: "k".into(), ..Default::default() };
    let chunk = v1::CollectionChunk { records: vec![record], ..Default::default() };
    let page = UploadPages::new(&collection(scope), None).next(chunk, replica.state.time())?;
    let mut page = Page::decode(page).unwrap();
    edit(&mut page);
    let page = page.encode_to_vec().into();
    let step = replica.state.applied();
    replica.run(ReceivePage { scope: scope.into(), step, page, ..Default::default() })
}

#[test]
fn the_cursor_of_a_page_has_no_prefix() {
    let edit = |page: &mut Page| {
        page.cursor = Some(FeedCursor { prefix: "p".into(), ..FeedCursor::default() });
    };
    let mut replica = Replica::new();

    assert_refused(push(&mut replica, "default/new", edit), Code::InvalidArgument);
}

#[test]
fn the_replication_of_a_push_is_charged_as_metadata() {
    let edit = |page: &mut Page| {
        page.lineage[0].cluster = vec![1; size_of::<ClusterId>()].into();
        page.lineage = vec![page.lineage[0].clone(); EPOCHS_MAX];
    };
    let mut replica = two_namespaces("lab", MIB as u64);
    push(&mut replica, "lab/old", edit).unwrap();
    let refusal = names("lab/p", 80).find_map(|scope| push(&mut replica, &scope, edit).err());
    assert_eq!(refusal.unwrap().code, Code::QuotaExceeded);
    replica
        .run(Command::change_replication(&"lab/old".parse().unwrap(), ReplicationAction::Drop))
        .unwrap();
    push(&mut replica, "lab/new", edit).unwrap();
}

#[test]
fn deleted_content_beyond_the_allowance_stops_uploads_until_it_is_swept() {
    for is_listed in [false, true] {
        let mut replica = two_namespaces("lab", MIB as u64);
        for byte in 0..2 {
            let mut root = Chunk::new(vec![byte; 600_000].into(), false).unwrap();
            upload(&mut replica, "lab", &root).unwrap();
            if is_listed {
                root = upload_list(&mut replica, "lab", list_of(&root)).unwrap();
            }
            put_file(&mut replica, "lab/c", &root).unwrap();
            replica.edit("lab/c", "f-");
            replica.run_steps_after(60_000);
        }
        assert_refused(upload(&mut replica, "lab", &content(1)), Code::QuotaExceeded);
        if is_listed {
            // This deletes the lists, and begins the grace period of their children.
            sweep_after(&mut replica, 0);
        }
        // A new quota counts the same.
        replica.run(Command::set_quota("lab", 0)).unwrap();
        replica.run(Command::set_quota("lab", MIB as u64)).unwrap();
        assert_refused(upload_list(&mut replica, "lab", list_of(&content(0))), Code::QuotaExceeded);
        sweep_after(&mut replica, 0);
        upload(&mut replica, "lab", &content(1)).unwrap();
    }
}

#[test]
fn merges_with_long_rules_are_few_and_take_large_steps() {
    let mut replica = with_collections(2, 0);
    let [first, second] = ["c0", "c1"].map(|source| {
        let clone = format!("default/{source}-clone");
        replica.run(clone_now(source, &clone)).unwrap();
        replica.edit(&clone, "a=1 b=1 c=1 d=1");
        let resolution = |number| v1::Resolution { key: long_key(number), ..Default::default() };
        let rules = v1::MergeRules {
            resolutions: (0..300).map(resolution).collect(),
            ..Default::default()
        };
        v1::MergeRequest { clone, rules: Some(rules), step_rows: 1, ..Default::default() }
    });

    let began_index = replica.begin_merge(first);
    assert_refused(replica.run(second.clone()), Code::LimitReached);
    let other = replica.create_client("other", &["default=own"]);
    replica.fork().run_as(&other, second.clone()).unwrap();
    replica.advance_merge(began_index, 1);
    replica.begin_merge(second);
}

#[test]
fn a_drop_materializes_no_clone_of_another_owner() {
    let mut replica = two_namespaces("lab", MIB as u64);
    replica.run(clone_now("c", "lab/d")).unwrap();
    let stranger = replica.create_client("stranger", &["default=own", "lab=write"]);
    let owner = replica.create_client("owner", &["default=own", "lab=own"]);
    let drop = || drop_with("c", Dependants::Materialize);

    assert_refused(replica.run_as(&stranger, drop()), Code::PermissionDenied);
    replica.run_as(&owner, drop()).unwrap();
}
