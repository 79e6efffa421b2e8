//! Fuzz targets: keys, cursors, committed entries, and corrupt rows.

use std::time::Duration;

use bytes::Bytes;
use ratoon_core::FEATURES;
use ratoon_fuzz::{Target, Verdict, bounded, canonical};
use ratoon_integrity::content_digest;
use ratoon_model::codec::{encode_entry, encode_request};
use ratoon_model::kv::Family;
use ratoon_model::types::ClusterTime;
use ratoon_store::key::{change_row, split_change, split_version, version_row};
use ratoon_store::{RequestError, State, StateError, read};
use ratoon_testkit::*;

#[test]
fn keys() {
    let examples = crate::keys::examples().into_iter();
    let examples = examples.map(|(name, key, _)| (name, key)).collect();
    Target::new("key", examples).run(|input| {
        if let Ok((versions, index)) = split_version(input) {
            assert_eq!(version_row(versions, index), input);
        }
        let change = |bytes: &[u8]| {
            split_change(bytes)
                .map(|(layer, index, key)| change_row(layer, index, key))
                .ok_or("invalid")
        };
        FEATURES.tables().fold(canonical(input, change, Vec::clone), |verdict, table| {
            verdict.or(canonical(
                input,
                |bytes| table.reencode_key(bytes).ok_or("invalid"),
                Vec::clone,
            ))
        })
    });
}

#[test]
fn cursors() {
    let mut replica = Replica::with_collection();
    for key in ["a", "b", "c"] {
        replica.put(key, "v");
    }
    let view = replica.view();
    let index = replica.state.applied();
    let page = |cursor: &[u8], prefix: &'static [u8]| {
        let options = ScanOptions {
            cursor: Bytes::copy_from_slice(cursor),
            prefix: Bytes::from_static(prefix),
            limit: 1,
            ..ScanOptions::default()
        };
        read::scan(&view, &collection("c"), &options)
    };
    let first = page(b"", b"").unwrap();
    let second = page(&first.cursor, b"").unwrap();
    let examples = vec![("second", first.cursor.to_vec()), ("third", second.cursor.to_vec())];
    Target::new("cursor", examples).run(|input| {
        let mut verdict = Verdict::Refused;
        for prefix in [&b""[..], b"b", b"\xff"] {
            let result = bounded(input, || page(input, prefix));
            match &result {
                Ok(page) => {
                    let fits = page.records.iter().all(|record| record.key.starts_with(prefix));
                    assert!(fits && page.records.len() <= 1 && page.index <= index);
                }
                // An invalid cursor must not look like corruption of the state.
                Err(RequestError::State(error)) => panic!("{error}"),
                Err(RequestError::Refused(_) | RequestError::NotReached { .. }) => {}
            }
            verdict = verdict.or(Verdict::of(&result));
        }
        verdict
    });
}

/// Encodes a log: each entry as its length (two bytes, big-endian) followed by its bytes.
fn log_of(entries: &[Vec<u8>]) -> Vec<u8> {
    let framed =
        entries.iter().map(|entry| [&(entry.len() as u16).to_be_bytes()[..], entry].concat());
    framed.collect::<Vec<_>>().concat()
}

fn parse_log(mut input: &[u8]) -> Vec<Bytes> {
    let mut found = Vec::new();
    while let Some((length, rest)) = input.split_first_chunk() {
        let length = usize::from(u16::from_be_bytes(*length)).min(rest.len());
        let (entry, rest) = rest.split_at(length);
        found.push(Bytes::copy_from_slice(entry));
        input = rest;
    }
    found
}

fn logs() -> Vec<(&'static str, Vec<u8>)> {
    let entry = |session: Option<(u64, u64)>, command| {
        let session = session.map(|(session, sequence)| SessionSequence { session, sequence });
        encode_entry(
            ClusterTime::from_millis(FOUNDED_MS + 5),
            &encode_request(&Request { session, client: None, command }),
        )
        .to_vec()
    };
    let plain = |command| entry(None, command);
    let writes = vec![put("a", "1"), delete("b"), write("c", Condition::Absent, put_action("3"))];
    let batch = || Command::write(WriteBatch { writes: writes.clone() });
    let secret_hash = [5; 32];
    let pin = Command::set_pin(NodeId(2), 1, None);
    vec![
        (
            "writes",
            log_of(&[
                plain(Command::create_collection(collection("c"))),
                plain(batch()),
                plain(batch()),
                plain(Command::COMPUTE_DIGEST),
                plain(Command::drop_collection(collection("c"))),
            ]),
        ),
        (
            "session",
            log_of(&[
                plain(Command::create_collection(collection("c"))),
                plain(Command::OPEN_SESSION),
                entry(Some((3, 1)), batch()),
                entry(Some((3, 1)), batch()),
                entry(Some((3, 9)), batch()),
            ]),
        ),
        (
            "nodes",
            log_of(&[
                plain(Command::create_token(
                    secret_hash,
                    Duration::from_secs(1),
                    false,
                    String::new(),
                )),
                plain(Command::redeem_token(secret_hash, addresses("two"), join_keys())),
                plain(Command::set_node_addresses(NodeId(2), addresses("x"))),
                plain(pin),
                plain(Command::release_pin(NodeId(2))),
                plain(Command::add_learner(NodeId(2))),
            ]),
        ),
        (
            "clock",
            log_of(&[
                plain(Command::step_clock(86_400_000, false)),
                plain(Command::step_clock(-7_200_000, false)),
                plain(Command::step_clock(0, true)),
            ]),
        ),
        ("empty", log_of(&[vec![], encode_entry(ClusterTime::from_millis(9), b"").to_vec()])),
    ]
}

/// Applies a log, either all entries in one batch or each entry in its own batch. None if an entry
/// needs a newer release.
fn apply_log(entries: &[Bytes], one_batch: bool) -> Option<(Replica, bool)> {
    let mut replica = Replica::new();
    let mut any = false;
    for entry in entries {
        match replica.apply(Payload::Command(entry.clone())) {
            Ok(outcome) => {
                any |= outcome.reply.is_ok();
            }
            Err(StateError::TooOld { .. }) => return None,
            Err(error) => panic!("{error}"),
        }
        if !one_batch {
            replica.write_batch();
        }
    }
    replica.write_batch();
    Some((replica, any))
}

#[test]
fn committed_entries() {
    Target::new("log", logs()).run(|input| {
        let entries = parse_log(input);
        let Some((one, any)) = apply_log(&entries, true) else { return Verdict::Refused };
        let (other, _) = apply_log(&entries, false).unwrap();
        // Replicas are equal regardless of their batches, and can load what they wrote.
        assert_eq!(one.all_rows(), other.all_rows());
        let loaded = State::load(&one.view(), FEATURES).unwrap();
        assert_eq!(loaded.applied(), one.state.applied());
        content_digest(&one.view()).unwrap();
        if any { Verdict::Accepted } else { Verdict::Refused }
    });
}

/// An arbitrary row for the state: family, length of its key, key, value.
fn row(family: Family, key: &[u8], value: &[u8]) -> Vec<u8> {
    let number = Family::ALL.iter().position(|other| *other == family).unwrap();
    [&[number as u8, key.len() as u8][..], key, value].concat()
}

#[test]
fn corrupt_rows() {
    let full = Replica::with_all_rows();
    let mut examples = Vec::new();
    for (family, name) in
        [(Family::Meta, "meta"), (Family::Records, "records"), (Family::Changes, "changes")]
    {
        for (number, (key, value)) in full.rows(family).into_iter().enumerate() {
            let name = format!("{name}-{number:02}");
            // `Target` requires static names.
            examples.push((&*name.leak(), row(family, &key, &value)));
        }
    }
    Target::new("corrupt-row", examples).run(|input| {
        let Some(([family, length], rest)) = input.split_first_chunk() else {
            return Verdict::Refused;
        };
        let Some(family) = Family::ALL.get(usize::from(*family)) else { return Verdict::Refused };
        let (key, value) = rest.split_at(usize::from(*length).min(rest.len()));
        let mut replica = Replica::with_all_rows();
        replica.put_row(*family, key.to_vec(), value.to_vec());
        Verdict::of(&replica.exercise())
    });
}
