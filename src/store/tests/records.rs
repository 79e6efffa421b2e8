//! Writes and their preconditions.

use bytes::Bytes;
use ratoon_model::kv::Family;
use ratoon_model::limits::{
    BATCH_BYTES_MAX, BATCH_READ_BYTES_MAX, BATCH_WRITES_MAX, CONTENT_TYPE_BYTES_MAX, KEY_BYTES_MAX,
    VALUE_BYTES_MAX,
};
use ratoon_model::proto::v1;
use ratoon_model::types::validate_writes;
use ratoon_store::read;
use ratoon_testkit::*;

fn get(replica: &Replica, key: &str) -> Option<Record> {
    read::get(&replica.view(), &collection("c"), key.as_bytes(), &Revision::Now).unwrap()
}

fn value(replica: &Replica, key: &str) -> Option<String> {
    get(replica, key).map(|record| String::from_utf8(record.value.to_vec()).unwrap())
}

#[test]
fn a_put_is_read_back_with_its_version_and_content_type() {
    let mut replica = Replica::with_collection();
    let version = replica.put("k", "v");
    let expected = Record {
        key: Bytes::from_static(b"k"),
        value: Bytes::from_static(b"v"),
        version,
        content_type: "text/plain".into(),
        expires_unix_ms: None,
    };
    assert_eq!(get(&replica, "k"), Some(expected));
    assert_eq!(get(&replica, "j"), None);
    assert_eq!(get(&replica, "kk"), None);
}

#[test]
fn a_read_of_digests_returns_hashes_and_is_limited_by_the_bytes_that_it_reads() {
    let mut replica = Replica::with_collection();
    let large = vec![7; VALUE_BYTES_MAX];
    let keys: Vec<Bytes> = (10..30).map(|key| key.to_string().into()).collect();
    for key in &keys {
        replica.write(vec![Write::put(&collection("c"), key.clone(), large.clone())]).unwrap();
    }
    let view = replica.view();
    let read = |keys: &[Bytes]| {
        read::multi_get(&view, &collection("c"), keys, &Revision::Now, true).unwrap()
    };
    let (records, answered) = read(&keys);
    assert_eq!((records.len(), answered), (17, 17), "one more than 64 MiB");
    assert!(records.iter().all(|it| it.value == blake3::hash(&large).as_bytes()[..]));
    assert_eq!(read(&keys[answered..]).1, 3);
}

#[test]
fn only_the_deletion_of_an_existing_record_writes_a_tombstone() {
    let mut replica = Replica::with_collection();
    replica.edit("c", "k=v absent-");
    assert_eq!(replica.rows(Family::Records).len(), 1);
    assert_eq!(replica.rows(Family::Changes).len(), 1);
    replica.edit("c", "k- k-");
    assert_eq!(value(&replica, "k"), None);
    assert_eq!(replica.rows(Family::Records).len(), 2);
    assert_eq!(replica.rows(Family::Changes).len(), 2);
}

#[test]
fn the_reply_says_for_each_write_whether_the_record_existed() {
    let mut replica = Replica::with_records();
    let check = |key| write(key, Condition::Always, Action::Check);
    for (writes, expected) in [
        (vec![put("a", "2"), put("x", "2"), delete("b"), delete("y")], [true, false, true, false]),
        (vec![check("a"), check("b"), check("x"), put("y", "3")], [true, false, true, false]),
    ] {
        let reply = replica.write(writes).unwrap();
        assert_eq!(existed(&reply), expected.to_vec());
    }
    replica.assert_shows("c", "a=2 c=1 x=2 y=3");
}

#[test]
fn one_false_condition_refuses_the_whole_batch() {
    let mut replica = Replica::with_collection();
    let version = replica.put("k", "1");
    let other = |name| Write { collection: collection(name), ..put("k", "2") };
    for (write, code) in [
        (write("k", Condition::Absent, Action::Check), Code::ConditionFailed),
        (write("k", Condition::Version(version + 1), Action::Delete), Code::ConditionFailed),
        (write("free", Condition::Version(version), put_action("2")), Code::ConditionFailed),
        (other("d"), Code::CollectionNotFound),
    ] {
        assert_refused(replica.write(vec![put("other", "2"), write]), code);
    }
    replica.assert_shows("c", "k=1");
    replica.run(Command::create_collection(collection("d"))).unwrap();
    let free = write("free", Condition::Absent, put_action("2"));
    let deletion = write("k", Condition::Version(version), Action::Delete);
    replica.write(vec![deletion, free, other("d")]).unwrap();
    replica.assert_shows("c", "free=2");
    replica.assert_shows("d", "k=2");
    // A deleted record is absent, and has no version.
    let stale = write("k", Condition::Version(version), put_action("3"));
    assert_refused(replica.write(vec![stale]), Code::ConditionFailed);
    replica.write(vec![write("k", Condition::Absent, put_action("3"))]).unwrap();
}

#[test]
fn binary_keys_are_distinct_and_sorted_by_their_bytes() {
    // A lossy conversion to UTF-8 would turn several of these keys into the same key.
    let mut replica = Replica::with_collection();
    let keys: [&[u8]; 9] =
        [b"\0", b"a", b"a\0", b"a\0\xff", b"a\x01", b"\xef\xbf\xbd", b"\xfe", b"\xff", b"\xff\xff"];
    for key in keys.into_iter().rev() {
        let reply = replica.write(vec![Write { key: Bytes::from_static(key), ..put("", "1") }]);
        assert_eq!(existed(&reply.unwrap()), [false], "{key:?}");
    }
    replica.run(clone_now("c", "d")).unwrap();
    replica.run(write_to("d", Write { key: Bytes::from_static(b"\xff"), ..put("", "2") })).unwrap();
    let scan = |prefix| {
        let options = ScanOptions { prefix: Bytes::from_static(prefix), ..ScanOptions::default() };
        let page = read::scan(&replica.view(), &collection("d"), &options).unwrap();
        page.records.into_iter().map(|it| (it.key, it.value)).collect::<Vec<_>>()
    };
    let found: Vec<_> = scan(b"").into_iter().map(|(key, _)| key).collect();
    assert_eq!(found, keys);
    let expected = [(&b"\xff"[..], "2"), (b"\xff\xff", "1")];
    assert_eq!(scan(b"\xff"), expected.map(|(key, value)| (Bytes::from(key), Bytes::from(value))));
}

#[test]
fn writes_are_accepted_up_to_each_limit() {
    let mut replica = Replica::with_collection();
    let key = |bytes: usize| Write { key: vec![b'k'; bytes].into(), ..put("", "") };
    let value =
        |bytes: usize| Write { action: Action::put(vec![0; bytes], String::new()), ..put("k", "") };
    let content_type = |bytes: usize| Write {
        action: Action::put(Bytes::new(), "t".repeat(bytes)),
        ..put("k", "")
    };
    assert_refused(replica.write(vec![key(0)]), Code::KeyEmpty);
    assert_refused(replica.write(vec![key(KEY_BYTES_MAX + 1)]), Code::KeyTooLarge);
    replica.write(vec![key(KEY_BYTES_MAX)]).unwrap();
    assert_refused(replica.write(vec![value(VALUE_BYTES_MAX + 1)]), Code::ValueTooLarge);
    replica.write(vec![value(VALUE_BYTES_MAX)]).unwrap();
    assert_refused(
        replica.write(vec![content_type(CONTENT_TYPE_BYTES_MAX + 1)]),
        Code::InvalidArgument,
    );
    replica.write(vec![content_type(CONTENT_TYPE_BYTES_MAX)]).unwrap();
    let many = |count: usize| (0..count).map(|at| put(&format!("{at}"), "")).collect();
    assert_refused(replica.write(many(BATCH_WRITES_MAX + 1)), Code::BatchTooLarge);
    replica.write(many(BATCH_WRITES_MAX)).unwrap();
    replica.write(vec![]).unwrap();
}

#[test]
fn the_size_of_a_batch_includes_keys_values_content_types_and_names() {
    let mut replica = Replica::with_collection();
    let overhead = "default".len() + "c".len() + "a".len();
    let filled = |key: &str, bytes: usize| Write {
        action: Action::put(vec![0; bytes], String::new()),
        ..put(key, "")
    };
    let half = VALUE_BYTES_MAX;
    let rest = BATCH_BYTES_MAX - VALUE_BYTES_MAX - 2 * overhead;
    replica.write(vec![filled("a", half), filled("b", rest)]).unwrap();
    let over = vec![filled("a", half), filled("b", rest + 1)];
    assert_refused(replica.write(over), Code::BatchTooLarge);
}

#[test]
fn a_failure_names_the_position_of_the_write() {
    let failure = |writes| validate_writes(&WriteBatch { writes }).unwrap_err();
    let duplicate = failure(vec![put("a", ""), put("b", ""), put("a", "")]);
    assert_eq!(duplicate.code, Code::DuplicateKey);
    assert!(duplicate.message.starts_with("write 2:"), "{duplicate}");
    let empty = failure(vec![put("a", ""), put("", "")]);
    assert_eq!((empty.code, empty.message.as_str()), (Code::KeyEmpty, "write 1: the key is empty"));
    assert_eq!(
        failure(vec![put("", "")]).message,
        "the key is empty",
        "a single write needs no position"
    );
}

#[test]
fn get_refuses_invalid_keys() {
    let replica = Replica::with_collection();
    let read = |key: &[u8]| read::get(&replica.view(), &collection("c"), key, &Revision::Now);
    assert_refused(read(b""), Code::KeyEmpty);
    assert_refused(read(&[b'k'; KEY_BYTES_MAX + 1]), Code::KeyTooLarge);
    assert_eq!(read(&[b'k'; KEY_BYTES_MAX]).unwrap(), None);
}

#[test]
fn a_batch_reads_a_bounded_number_of_old_bytes() {
    let mut replica = Replica::with_collection();
    let value = "x".repeat(VALUE_BYTES_MAX);
    let keys: Vec<String> =
        (0..=BATCH_READ_BYTES_MAX / VALUE_BYTES_MAX).map(|it| it.to_string()).collect();
    for key in &keys {
        replica.put(key, &value);
    }
    let check = |keys: &[String]| {
        keys.iter().map(|key| write(key, Condition::Always, Action::Check)).collect::<Vec<_>>()
    };
    replica.write(check(&keys[1..])).unwrap();
    assert_refused(replica.write(check(&keys)), Code::BatchTooLarge);
    assert_refused(
        replica.write(keys.iter().map(|key| delete(key)).collect()),
        Code::BatchTooLarge,
    );
}

#[test]
fn increments_return_their_sums_and_keep_the_expiry() {
    let mut replica = Replica::with_collection();
    let increment = |key, by| Write::increment(&collection("c"), key, by);
    let five = Write::put(&collection("c"), "a", "5").expires(Expiry::AfterMs(1_000));
    replica.write(vec![five]).unwrap();
    let reply = replica.write(vec![increment("a", -7), put("b", "x"), increment("c", 1)]);
    let batch: v1::BatchResponse = decoded(reply);
    assert_eq!((batch.existed, batch.sums), (vec![true, false, false], vec![-2, 1]));
    assert_refused(replica.write(vec![increment("c", 1), increment("b", 1)]), Code::NotInteger);
    replica.assert_shows("c", "a=-2 b=x c=1");
    replica.clock_ms += 1_000;
    let reply = replica.write(vec![increment("a", 1)]);
    let batch: v1::BatchResponse = decoded(reply);
    assert_eq!((batch.existed, batch.sums), (vec![false], vec![1]), "it has expired");
}

#[test]
fn the_ttl_of_an_increment_applies_whenever_it_creates_the_record() {
    let mut replica = Replica::with_collection();
    let hit = Write::increment(&collection("c"), "user", 1).expires(Expiry::AfterMs(1_000));
    for expected in ["user=1", "user=2", "user=1", "user=2", "user=1"] {
        replica.write(vec![hit.clone()]).unwrap();
        replica.assert_shows("c", expected);
        replica.clock_ms += 600;
    }
}

#[test]
fn the_condition_present_accepts_every_version() {
    let mut replica = Replica::with_records();
    replica.write(vec![write("a", Condition::Present, put_action("2"))]).unwrap();
    let absent = write("z", Condition::Present, put_action("2"));
    assert_refused(replica.write(vec![absent]), Code::ConditionFailed);
}
