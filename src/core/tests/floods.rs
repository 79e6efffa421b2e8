//! A client that repeats a cheap command cannot store much more than its quota.

use ratoon_api::files::Chunk;
use ratoon_model::kv::Family;
use ratoon_model::limits::{CONTENT_TYPE_BYTES_MAX, KEY_BYTES_MAX, MESSAGE_BYTES_MAX, MIB};
use ratoon_model::proto::v1;
use ratoon_store::{Planner, catalog};
use ratoon_testkit::charges::upload;
use ratoon_testkit::charges::used;
use ratoon_testkit::*;

const QUOTA_BYTES: usize = 20_000;
const ROUNDS_MAX: usize = 5_000;

/// Takes a text that differs in each round.
type Flood = fn(&mut Replica, &str) -> Result<EncodedResponse, Failure>;

const OF_DATA: [(&str, Flood); 3] = [
    ("empty values", |replica, round| replica.run(put_to("c", round, ""))),
    ("content types", put_long_type),
    ("tiny chunks", |replica, round| {
        upload(replica, "default", &Chunk::new(round.to_owned().into(), false)?)
    }),
];

const OF_METADATA: [(&str, Flood); 5] = [
    ("range deletions", |replica, round| {
        // The deletions of one layer have a lower limit.
        if round.ends_with('9') {
            replica.run(truncate("c"))?;
        }
        let end = long_key(round).into();
        replica.run(v1::DeleteRangeRequest { collection: c(), end, ..Default::default() })
    }),
    ("tags", |replica, round| {
        let tag = format!("t{round}");
        replica.run(v1::CreateTagRequest {
            collection: c(),
            tag,
            note: note(),
            ..Default::default()
        })
    }),
    ("entries of the log", |replica, round| {
        replica.import("k", round, note().unwrap()).map(|_| EncodedResponse::default())
    }),
    ("truncations", |replica, _| replica.run(truncate("c"))),
    ("collections", create_in_many_namespaces),
];

/// One namespace reaches its limit of collections before its allowance, so several share a quota.
fn create_in_many_namespaces(
    replica: &mut Replica,
    round: &str,
) -> Result<EncodedResponse, Failure> {
    const PER_NAMESPACE: usize = 100;
    let round: usize = round.parse().unwrap();
    let namespace = match round / PER_NAMESPACE {
        0 => "default".to_owned(),
        later => format!("default{later}"),
    };
    if round > 0 && round.is_multiple_of(PER_NAMESPACE) {
        replica.run(Command::set_quota("default*", QUOTA_BYTES as u64))?;
        replica.run(Command::create_namespace(name(&namespace)))?;
    }
    replica.run(create_with_history(&format!("{namespace}/c{round}"), 0))
}

fn c() -> Option<v1::CollectionName> {
    Some((&collection("c")).into())
}

fn note() -> Option<v1::Note> {
    Some(v1::Note { message: "m".repeat(MESSAGE_BYTES_MAX), ..Default::default() })
}

fn long_key(round: &str) -> String {
    format!("{round:KEY_BYTES_MAX$}")
}

fn limited() -> Replica {
    let mut replica = Replica::with_history(0);
    replica.run(Command::set_quota("default", QUOTA_BYTES as u64)).unwrap();
    replica
}

/// Repeats a command until the quota refuses it.
fn flooded(what: &str, flood: Flood) -> Replica {
    let mut replica = limited();
    let refusal = (0..ROUNDS_MAX).find_map(|round| flood(&mut replica, &round.to_string()).err());
    assert_eq!(refusal.map(|failure| failure.code), Some(Code::QuotaExceeded), "{what}");
    replica
}

fn bytes_of(replica: &Replica, families: &[Family]) -> usize {
    let rows = families.iter().flat_map(|family| replica.rows(*family));
    rows.map(|(key, value)| key.len() + value.len()).sum()
}

fn metadata_bytes(replica: &Replica, namespace: &str) -> u64 {
    ratoon_quotas::quota_of(&replica.view(), &name(namespace)).unwrap().unwrap().metadata_bytes
}

#[test]
fn small_rows_take_at_most_twice_the_quota() {
    for (what, flood) in OF_DATA {
        let bytes = bytes_of(&flooded(what, flood), &Family::ALL);
        assert!(bytes <= 2 * QUOTA_BYTES, "{what}: {bytes}");
    }
}

#[test]
#[ignore = "slow: make test-all"]
fn metadata_stops_at_its_allowance_but_blocks_neither_puts_nor_drops() {
    for (what, flood) in OF_METADATA {
        let mut replica = flooded(what, flood);
        let bytes = bytes_of(&replica, &Family::ALL);
        assert!(bytes <= 2 * MIB, "{what}: {bytes}");
        replica.run(put_to("c", "k", "v")).expect(what);
        replica.run(drop_with("c", Dependants::Refuse)).expect(what);
    }
}

#[test]
fn metadata_moves_with_its_collection_and_is_refunded() {
    let mut replica = limited();
    replica.run(Command::create_namespace(name("lab"))).unwrap();
    replica.run(Command::set_quota("lab", 1_000)).unwrap();
    for (what, flood) in OF_METADATA {
        flood(&mut replica, "0").expect(what);
    }
    replica.run(rename("c", "lab/c")).unwrap();
    assert!(metadata_bytes(&replica, "lab") > 3 * MESSAGE_BYTES_MAX as u64);
    for namespace in ["default", "lab"] {
        replica.run(Command::purge_namespace(name(namespace))).unwrap();
        replica.run_steps_after(60_000);
        assert_eq!(metadata_bytes(&replica, namespace), 0);
    }
}

#[test]
fn a_slot_keeps_changes_only_up_to_the_allowance() {
    let mut replica = limited();
    let slot = SetSlot::new((&collection("c")).into(), name("slot"), replica.state.applied());
    replica.run(Command::set_slot(slot)).unwrap();
    let key = long_key("k");
    let mut most_bytes = 0;
    for _ in 0..MIB / KEY_BYTES_MAX {
        replica.put(&key, "");
        replica.run(delete_from("c", &key)).unwrap();
        replica.run_steps_after(60_000);
        most_bytes = most_bytes.max(bytes_of(&replica, &[Family::Changes]));
    }
    assert!(most_bytes.abs_diff(MIB) < QUOTA_BYTES, "{most_bytes}");
}

#[test]
fn the_ends_of_deleted_ranges_count_among_the_changes_of_a_slot() {
    let mut replica = limited();
    let slot = SetSlot::new((&collection("c")).into(), name("slot"), replica.state.applied());
    replica.run(Command::set_slot(slot)).unwrap();
    for _ in 0..MIB / KEY_BYTES_MAX + 20 {
        delete_up_to_long_key(&mut replica);
        replica.run_steps_after(60_000);
        let bytes = bytes_of(&replica, &[Family::Changes]);
        assert!(bytes < MIB + QUOTA_BYTES, "{bytes}");
    }
}

fn delete_up_to_long_key(replica: &mut Replica) {
    let end = long_key("a").into();
    replica.run(v1::DeleteRangeRequest { collection: c(), end, ..Default::default() }).unwrap();
}

fn put_long_type(replica: &mut Replica, key: &str) -> Result<EncodedResponse, Failure> {
    let content_type = "t".repeat(CONTENT_TYPE_BYTES_MAX);
    let action = Action::Put { value: "".into(), content_type, expiry: Expiry::Never };
    replica.write(vec![write(key, Condition::Always, action)])
}

#[test]
fn content_types_and_ends_are_charged_and_refunded() {
    const RECORD_BYTES: u64 = 3 + 64 + CONTENT_TYPE_BYTES_MAX as u64 - 32;
    let mut replica = Replica::with_history(0);
    replica.run(Command::set_quota("default", QUOTA_BYTES as u64)).unwrap();
    put_long_type(&mut replica, "new").unwrap();
    delete_up_to_long_key(&mut replica);
    assert_eq!(used(&replica, "default"), RECORD_BYTES);

    let mut copied = replica.fork();
    copied.run(clone_now("c", "d")).unwrap();
    copied.run(Command::materialize_collection(collection("d"), true)).unwrap();
    copied.run_steps();
    assert_eq!(used(&copied, "default"), 2 * RECORD_BYTES);

    let id = replica.layer_of("c");
    let change_bytes =
        |replica: &Replica| catalog::layer(&replica.view(), id).unwrap().changes.bytes;
    assert_eq!(change_bytes(&replica), 16 + 3 + 16 + KEY_BYTES_MAX as u64);
    replica.clock_ms += 1_000;
    replica.run(trim_changes(id, Index::MAX)).unwrap();
    assert_eq!(change_bytes(&replica), 0);

    replica.edit("c", "new-");
    replica.run_steps_after(60_000);
    assert_eq!(used(&replica, "default"), 0);
}

#[test]
fn refused_entries_store_one_small_commit_time_per_millisecond_of_the_longest_history() {
    let mut replica = Replica::with_history(60_000);
    let before = bytes_of(&replica, &[Family::Times]);
    for _ in 0..200 {
        replica.clock_ms += 1;
        let now_ms = replica.clock_ms;
        for _ in 0..5 {
            replica.clock_ms = now_ms;
            replica.run(put_to("missing", "k", "v")).unwrap_err();
        }
    }
    assert!(bytes_of(&replica, &[Family::Times]) <= before + 200 * 45);
    replica.planner = Planner::new(SMALL);
    replica.run_steps_after(120_000);
    assert!(replica.count(Family::Times) < 10);
}
