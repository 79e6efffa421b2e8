//! Scans: bounds, pages, cursors, and consistency.

use bytes::Bytes;
use ratoon_integrity::{DigestRun, content_digest};
use ratoon_model::limits::{
    SCAN_PAGE_BYTES_MAX, SCAN_PAGE_RECORDS_MAX, SCAN_PAGE_ROWS_MAX, VALUE_BYTES_MAX,
    VERSION_STEPS_MAX,
};
use ratoon_store::error::RequestError;
use ratoon_store::read;
use ratoon_testkit::*;

fn scan(replica: &Replica, options: &ScanOptions) -> Result<ScanPage, RequestError> {
    read::scan(&replica.view(), &collection("c"), options)
}

fn keys(page: &ScanPage) -> Vec<&str> {
    page.records.iter().map(|record| std::str::from_utf8(&record.key).unwrap()).collect()
}

fn with_keys(keys: &[&str]) -> Replica {
    let mut replica = Replica::with_collection();
    for key in keys {
        replica.put(key, key);
    }
    replica.write_batch();
    replica
}

#[test]
fn prefix_start_and_end_bound_a_scan() {
    let replica = with_keys(&["a", "ab", "abc", "b", "ba", "c"]);
    let cases: [(&str, &str, &str, &[&str]); 8] = [
        ("", "", "", &["a", "ab", "abc", "b", "ba", "c"]),
        ("a", "", "", &["a", "ab", "abc"]),
        ("ab", "", "", &["ab", "abc"]),
        ("", "ab", "", &["ab", "abc", "b", "ba", "c"]),
        ("", "", "b", &["a", "ab", "abc"]),
        ("", "aa", "bb", &["ab", "abc", "b", "ba"]),
        ("a", "b", "", &[]),
        ("", "c", "a", &[]),
    ];
    for (prefix, start, end, expected) in cases {
        let bytes = |text: &str| Bytes::copy_from_slice(text.as_bytes());
        let options = ScanOptions {
            prefix: bytes(prefix),
            start: bytes(start),
            end: bytes(end),
            ..ScanOptions::default()
        };
        let page = scan(&replica, &options).unwrap();
        assert_eq!(keys(&page), expected, "{prefix:?} {start:?} {end:?}");
        assert!(page.cursor.is_empty());
    }
}

#[test]
fn a_scan_ends_with_a_page_without_a_cursor() {
    let replica = with_keys(&["a", "b", "c", "d", "e"]);
    let mut options = ScanOptions { limit: 2, ..ScanOptions::default() };
    let mut seen = Vec::new();
    for expected in [&["a", "b"][..], &["c", "d"], &["e"]] {
        let page = scan(&replica, &options).unwrap();
        assert_eq!(keys(&page), expected);
        seen.push(page.cursor.is_empty());
        options.cursor = page.cursor;
    }
    assert_eq!(seen, [false, false, true]);
    options = ScanOptions { limit: 5, ..ScanOptions::default() };
    assert!(scan(&replica, &options).unwrap().cursor.is_empty(), "nothing is left after the fifth");
}

#[test]
fn later_pages_show_the_revision_of_the_first() {
    let mut replica = with_keys(&["a", "b", "c", "d"]);
    let mut options = ScanOptions { limit: 1, ..ScanOptions::default() };
    let first = scan(&replica, &options).unwrap();
    replica.write(vec![delete("b"), put("c", "changed"), put("aa", "new")]).unwrap();
    // More versions than a scan steps over one by one.
    for number in 0..VERSION_STEPS_MAX * 3 {
        replica.put("d", &format!("{number}"));
    }
    replica.write_batch();
    options.cursor = first.cursor;
    options.limit = 0;
    let rest = scan(&replica, &options).unwrap();
    assert_eq!(rest.index, first.index);
    assert_eq!(keys(&rest), ["b", "c", "d"]);
    let values: Vec<&[u8]> = rest.records.iter().map(|record| &record.value[..]).collect();
    assert_eq!(values, [b"b", b"c", b"d"]);
    let fresh = scan(&replica, &ScanOptions::default()).unwrap();
    assert_eq!(keys(&fresh), ["a", "aa", "c", "d"]);
    assert_eq!(&fresh.records[3].value[..], b"23");
}

#[test]
fn a_scan_at_an_earlier_index_sees_that_revision() {
    let mut replica = Replica::with_collection();
    let early = replica.put("a", "1");
    replica.edit("c", "a=2 b=2");
    replica.write_batch();
    let at = |index| {
        let options = ScanOptions { revision: Revision::Index(index), ..ScanOptions::default() };
        scan(&replica, &options)
    };
    let page = at(early).unwrap();
    assert_eq!(keys(&page), ["a"]);
    assert_eq!((&page.records[0].value[..], page.index), (&b"1"[..], early));
    assert_refused(at(1), Code::CollectionNotFound);
    assert_refused(at(replica.state.applied() + 1), Code::Unavailable);
}

#[test]
fn keys_only_omits_values() {
    let replica = with_keys(&["a", "b"]);
    let options = ScanOptions { show: ScanShow::Keys, ..ScanOptions::default() };
    let page = scan(&replica, &options).unwrap();
    assert_eq!(keys(&page), ["a", "b"]);
    assert!(page.records.iter().all(|record| record.value.is_empty() && record.version > 0));
}

#[test]
fn a_page_has_a_byte_limit_and_at_least_one_record() {
    let mut replica = Replica::with_collection();
    let value = Action::put(vec![0; VALUE_BYTES_MAX], String::new());
    let large = |key| Write { action: value.clone(), ..put(key, "") };
    replica.write(vec![large("a"), put("c", "")]).unwrap();
    replica.write(vec![large("b")]).unwrap();
    replica.write_batch();
    const { assert!(VALUE_BYTES_MAX + 1 > SCAN_PAGE_BYTES_MAX, "one such record fills a page") };
    let mut options = ScanOptions::default();
    for expected in [["a"], ["b"], ["c"]] {
        let page = scan(&replica, &options).unwrap();
        assert_eq!(keys(&page), expected);
        options.cursor = page.cursor;
    }
    assert!(options.cursor.is_empty());
}

#[test]
fn the_number_of_records_in_a_page_is_limited() {
    let mut replica = Replica::with_collection();
    for start in (0..SCAN_PAGE_RECORDS_MAX + 1).step_by(5000) {
        let numbers = start..(start + 5000).min(SCAN_PAGE_RECORDS_MAX + 1);
        replica.write(numbers.map(|number| put(&format!("{number:06}"), "")).collect()).unwrap();
    }
    replica.write_batch();
    for limit in [0, u32::MAX] {
        let page = scan(&replica, &ScanOptions { limit, ..ScanOptions::default() }).unwrap();
        assert_eq!(page.records.len(), SCAN_PAGE_RECORDS_MAX);
        assert!(!page.cursor.is_empty());
    }
}

#[test]
#[ignore = "slow: make test-all"]
fn a_scan_pauses_in_a_long_range_of_deleted_records() {
    let mut replica = Replica::with_collection();
    let per_batch = 10_000;
    for batch in 0..SCAN_PAGE_ROWS_MAX / per_batch {
        let names: Vec<String> =
            (0..per_batch).map(|at| format!("{:06}", batch * per_batch + at)).collect();
        replica.write(names.iter().map(|name| put(name, "")).collect()).unwrap();
        replica.write(names.iter().map(|name| delete(name)).collect()).unwrap();
    }
    replica.put("z", "");
    replica.write_batch();
    let mut options = ScanOptions::default();
    let mut pages = 0;
    let last = loop {
        let page = scan(&replica, &options).unwrap();
        pages += 1;
        if page.cursor.is_empty() {
            break page;
        }
        assert!(page.records.is_empty(), "only the last page finds something");
        options.cursor = page.cursor;
    };
    assert_eq!(keys(&last), ["z"]);
    assert!(pages > 1, "{pages} pages");
}

#[test]
fn malformed_and_foreign_cursors_are_invalid() {
    let mut replica = with_keys(&["a", "b", "c"]);
    replica.run(Command::create_collection(collection("d"))).unwrap();
    let other = Write { collection: collection("d"), ..put("x", "") };
    replica.write(vec![other.clone(), Write { key: "y".into(), ..other }]).unwrap();
    replica.write_batch();
    let one = ScanOptions { limit: 1, ..ScanOptions::default() };
    let good = scan(&replica, &one).unwrap().cursor;
    let foreign = read::scan(&replica.view(), &collection("d"), &one).unwrap().cursor;
    let with_cursor = |cursor: Bytes| ScanOptions { cursor, ..ScanOptions::default() };
    assert_refused(scan(&replica, &with_cursor(foreign)), Code::CursorInvalid);
    for cut in 1..good.len() {
        assert_refused(scan(&replica, &with_cursor(good.slice(..cut))), Code::CursorInvalid);
    }
    let mut versioned = good.to_vec();
    versioned[0] = 2;
    assert_refused(scan(&replica, &with_cursor(versioned.into())), Code::CursorInvalid);
    // Index 1 is before the collection's creation; the highest index is not applied yet.
    for (index, code) in
        [(0_u64, Code::CursorInvalid), (1, Code::CollectionNotFound), (u64::MAX, Code::Unavailable)]
    {
        let mut moved = good.to_vec();
        moved[9..17].copy_from_slice(&index.to_be_bytes());
        assert_refused(scan(&replica, &with_cursor(moved.into())), code);
    }
    let outside = ScanOptions { start: Bytes::from_static(b"c"), ..with_cursor(good.clone()) };
    assert_refused(scan(&replica, &outside), Code::CursorInvalid);
    let outside = ScanOptions { end: Bytes::from_static(b"b"), ..with_cursor(good.clone()) };
    assert_refused(scan(&replica, &outside), Code::CursorInvalid);
    // The cursor belongs to the dropped collection.
    replica.run(Command::drop_collection(collection("c"))).unwrap();
    replica.run(Command::create_collection(collection("c"))).unwrap();
    replica.write_batch();
    assert_refused(scan(&replica, &with_cursor(good)), Code::CursorInvalid);
}

/// A clone `d` of `c`. Between the two records written to `d`, the source has many records that `d`
/// does not see, because they are newer than the clone.
fn clone_before_a_range(records: usize) -> Replica {
    let mut replica = Replica::with_collection();
    replica.put("z", "inherited");
    replica.run(clone_now("c", "d")).unwrap();
    for key in ["a", "zz"] {
        replica.write(vec![Write { collection: collection("d"), ..put(key, "own") }]).unwrap();
    }
    for first in (0..records).step_by(10_000) {
        let keys = first..records.min(first + 10_000);
        replica.write(keys.map(|at| put(&format!("m{at:06}"), "")).collect()).unwrap();
    }
    replica.write_batch();
    replica
}

#[test]
#[ignore = "slow: make test-all"]
fn a_scan_gets_past_a_long_range_in_a_lower_layer() {
    let replica = clone_before_a_range(SCAN_PAGE_ROWS_MAX * 2);
    for reverse in [false, true] {
        let mut options = ScanOptions { reverse, ..ScanOptions::default() };
        let mut seen = Vec::new();
        for page in 1.. {
            assert!(page < 10, "the scan does not end");
            let page = read::scan(&replica.view(), &collection("d"), &options).unwrap();
            seen.extend(page.records.into_iter().map(|record| record.key));
            options.cursor = page.cursor;
            if options.cursor.is_empty() {
                break;
            }
        }
        let expected = ["a", "z", "zz"];
        assert_eq!(seen.len(), expected.len());
        assert!(expected.iter().all(|key| seen.contains(&Bytes::from_static(key.as_bytes()))));
    }
}

#[test]
fn a_digest_of_a_clone_completes_with_tiny_steps() {
    let replica = clone_before_a_range(20);
    let whole = content_digest(&replica.view()).unwrap();
    let mut run = DigestRun::new(&replica.view()).unwrap();
    for step in 0.. {
        assert!(step < 1_000, "the digest does not end");
        if let Some(digest) = run.step(&replica.view(), 1).unwrap() {
            assert_eq!(digest, whole);
            break;
        }
    }
}
