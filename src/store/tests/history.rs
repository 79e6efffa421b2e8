//! The history of a key: the order of the versions, how far back it goes, and its pages.

use ratoon_model::limits::SCAN_PAGE_BYTES_MAX;
use ratoon_store::read;
use ratoon_testkit::*;

fn options(key: &'static str) -> HistoryOptions {
    HistoryOptions { key: key.into(), ..HistoryOptions::default() }
}

fn page(replica: &mut Replica, name: &str, options: &HistoryOptions) -> HistoryPage {
    read::history(&replica.view(), &collection(name), options).unwrap()
}

/// The value of each version, or `-` for a deletion.
fn values(versions: &[KeyVersion]) -> Vec<String> {
    let value = |version: &KeyVersion| match &version.record {
        Some(record) => String::from_utf8_lossy(&record.value).into_owned(),
        None => "-".to_owned(),
    };
    versions.iter().map(value).collect()
}

/// All versions of a key. Checks that pages of every size return the same.
fn all(replica: &mut Replica, name: &str, key: &'static str) -> Vec<KeyVersion> {
    let whole = page(replica, name, &options(key));
    assert!(whole.cursor.is_empty());
    for limit in 1..4 {
        assert_eq!(by_pages(replica, name, key, limit), whole.versions, "by {limit}");
    }
    whole.versions
}

/// All versions of a key, from pages of at most `limit` versions.
fn by_pages(replica: &mut Replica, name: &str, key: &'static str, limit: u32) -> Vec<KeyVersion> {
    let mut options = HistoryOptions { limit, ..options(key) };
    let mut versions = Vec::new();
    loop {
        let next = page(replica, name, &options);
        assert!(next.versions.len() <= limit as usize);
        versions.extend(next.versions);
        options.cursor = next.cursor;
        if options.cursor.is_empty() {
            return versions;
        }
    }
}

#[test]
fn a_history_lists_all_versions_newest_first() {
    let mut replica = Replica::with_collection();
    let first = replica.put("k", "1");
    replica.put("other", "x");
    replica.clock_ms += 10;
    replica.run(expiring("c", "k", 1_000)).unwrap();
    let second = replica.state.applied();
    replica.clock_ms += 10;
    replica.run(delete_from("c", "k")).unwrap();
    let third = replica.state.applied();
    let versions = all(&mut replica, "c", "k");
    let indexes: Vec<u64> = versions.iter().map(|version| version.version).collect();
    assert_eq!(indexes, [third, second, first]);
    assert_eq!(values(&versions), ["-", "{\"v\":1}", "1"]);
    let times: Vec<Option<u64>> = versions.iter().map(|version| version.unix_ms).collect();
    assert_eq!(times, [Some(FOUNDED_MS + 20), Some(FOUNDED_MS + 10), Some(FOUNDED_MS)]);
    let expiry = versions[1].record.as_ref().unwrap().expires_unix_ms;
    assert_eq!(expiry, Some(FOUNDED_MS + 1_010));
    assert_eq!(versions[2].record.as_ref().unwrap().content_type, "text/plain");
    let keys_only = HistoryOptions { keys_only: true, ..options("k") };
    let bare = page(&mut replica, "c", &keys_only).versions;
    assert_eq!(values(&bare), ["-", "", ""]);
    let revision = Revision::Index(second);
    let earlier = page(&mut replica, "c", &HistoryOptions { revision, ..options("k") });
    assert_eq!(earlier.versions, versions[1..]);
    assert!(all(&mut replica, "c", "absent").is_empty());
}

#[test]
fn a_clone_inherits_the_history_of_its_source() {
    let mut replica = Replica::with_collection();
    replica.put("k", "1");
    replica.run(expiring("c", "k", 1_000)).unwrap();
    let then = replica.state.applied();
    replica.clock_ms += 100;
    replica.put("k", "unseen");
    replica.run(clone_at("c", "d", Revision::Index(then))).unwrap();
    replica.put("k", "unseen, too");
    replica.edit("d", "k=own");
    replica.run(clone_now("d", "e")).unwrap();
    replica.edit("e", "k-");
    assert_eq!(values(&all(&mut replica, "d", "k")), ["own", "{\"v\":1}", "1"]);
    let versions = all(&mut replica, "e", "k");
    assert_eq!(values(&versions), ["-", "own", "{\"v\":1}", "1"]);
    let expiry = versions[2].record.as_ref().unwrap().expires_unix_ms;
    assert_eq!(
        expiry,
        Some(FOUNDED_MS + 1_100),
        "in the clone, the record lives as long as it had left at the cloned revision"
    );
}

#[test]
fn a_history_lists_range_deletions_and_truncations_as_deletions() {
    let mut replica = Replica::with_collection();
    replica.put("k", "1");
    replica.run(delete_range("c", "a", "z")).unwrap();
    replica.run(delete_range("c", "x", "z")).unwrap();
    // A deletion that finds no record is not listed.
    replica.run(delete_range("c", "a", "z")).unwrap();
    replica.put("k", "2");
    replica.run(truncate("c")).unwrap();
    let truncated = replica.state.applied();
    replica.run(clone_now("c", "d")).unwrap();
    replica.put("k", "3");
    let versions = all(&mut replica, "c", "k");
    assert_eq!(values(&versions), ["3", "-", "2", "-", "1"]);
    assert_eq!(versions[1].version, truncated);
    replica.put("only-before", "");
    assert_eq!(values(&all(&mut replica, "c", "only-before")), [""]);
    assert!(all(&mut replica, "d", "k").is_empty(), "the clone started empty");
}

#[test]
fn a_history_ends_with_the_version_at_the_gc_horizon() {
    let mut replica = Replica::with_collection();
    replica.put("k", "gone");
    replica.clock_ms += 10;
    replica.put("k", "at-horizon");
    replica.put("quiet", "1");
    replica.clock_ms += 3_600_000;
    replica.put("k", "later");
    let layer = replica.layer_of("c");
    replica.collect(layer);
    replica.run(clone_now("c", "d")).unwrap();
    for name in ["c", "d"] {
        assert_eq!(values(&all(&mut replica, name, "k")), ["later", "at-horizon"]);
        assert_eq!(values(&all(&mut replica, name, "quiet")), ["1"]);
    }
    // Versions before the horizon are hidden, whether or not garbage collection has deleted them.
    replica.run(set_history("c", 0)).unwrap();
    replica.collect(layer);
    assert_eq!(values(&all(&mut replica, "c", "k")), ["later"]);
    assert_eq!(values(&all(&mut replica, "d", "k")), ["later"]);
}

#[test]
fn later_pages_of_a_history_ignore_later_writes() {
    let mut replica = Replica::with_collection();
    for value in ["1", "2", "3"] {
        replica.put("k", value);
    }
    let mut options = HistoryOptions { limit: 2, ..options("k") };
    let first = page(&mut replica, "c", &options);
    assert_eq!(values(&first.versions), ["3", "2"]);
    options.cursor = first.cursor;
    replica.put("k", "4");
    let second = page(&mut replica, "c", &options);
    assert_eq!(values(&second.versions), ["1"]);
    assert!(second.cursor.is_empty());
    replica.run(clone_now("c", "d")).unwrap();
    let refused = read::history(&replica.view(), &collection("d"), &options);
    assert_refused(refused, Code::CursorInvalid);
    options.cursor = options.cursor.slice(1..);
    let refused = read::history(&replica.view(), &collection("c"), &options);
    assert_refused(refused, Code::CursorInvalid);
}

#[test]
fn versions_that_each_fill_a_page_are_all_returned() {
    let mut replica = Replica::with_collection();
    let sizes: Vec<usize> = (0..4).map(|more| SCAN_PAGE_BYTES_MAX + 4 - more).collect();
    for size in &sizes {
        replica.put("k", &"v".repeat(*size));
    }
    let versions = by_pages(&mut replica, "c", "k", 100);
    let found = versions.iter().rev().map(|it| it.record.as_ref().unwrap().value.len());
    assert_eq!(found.collect::<Vec<_>>(), sizes);
}

/// Reads the newest version of `k`. Returns the options for all others.
fn after_first_version(replica: &mut Replica, name: &str) -> HistoryOptions {
    let first = page(replica, name, &HistoryOptions { limit: 1, ..options("k") });
    HistoryOptions { cursor: first.cursor, ..options("k") }
}

#[test]
fn a_history_fails_where_versions_were_collected_since_its_first_page() {
    let mut replica = Replica::with_collection();
    replica.edit("c", "k=1 k=2");
    replica.clock_ms += 3_600_000;
    replica.edit("c", "k=3 k=4");
    let mut options = after_first_version(&mut replica, "c");
    assert_eq!(replica.collect(replica.layer_of("c")), 1);
    let second = page(&mut replica, "c", &options);
    assert_eq!(values(&second.versions), ["3", "2"]);
    options.cursor = second.cursor;
    let refused = read::history(&replica.view(), &collection("c"), &options);
    assert_refused(refused, Code::BelowGcHorizon);
}

#[test]
fn the_history_of_a_clone_does_not_skip_collected_versions_to_those_of_its_source() {
    let mut replica = Replica::with_collection();
    replica.put("k", "1");
    replica.run(clone_with("c", "d", Revision::Now, history(0))).unwrap();
    replica.edit("d", "k=2 k=3");
    let options = after_first_version(&mut replica, "d");
    assert_eq!(replica.collect(replica.layer_of("d")), 1);
    let refused = read::history(&replica.view(), &collection("d"), &options);
    assert_refused(refused, Code::BelowGcHorizon);
}

#[test]
fn a_history_continues_if_only_other_keys_were_collected() {
    let mut replica = Replica::with_collection();
    replica.edit("c", "other=1 other=2 k=1");
    replica.clock_ms += 3_600_000;
    replica.edit("c", "k=2 k=3");
    let options = after_first_version(&mut replica, "c");
    assert_eq!(replica.collect(replica.layer_of("c")), 1);
    let second = page(&mut replica, "c", &options);
    assert_eq!(values(&second.versions), ["2", "1"]);
    assert!(second.cursor.is_empty());
}
