//! Invalid requests are refused. Writes and the options of a history round-trip.
#![allow(clippy::unwrap_used)]

use bytes::Bytes;
use proptest::prelude::*;

use super::*;
use crate::limits;
use crate::types::{
    Action, Code, CollectionName, Condition, Consistency, DeleteRange, Expiry, Failure,
    HistoryOptions, Revision, ScanOptions, SessionSequence, SettingsChange, Write, WriteBatch,
};

fn users() -> Option<v1::CollectionName> {
    Some(v1::CollectionName { namespace: "prod".into(), name: "users".into() })
}

fn put(key: &[u8], value: Vec<u8>) -> v1::Write {
    put_with(key, v1::PutAction { value: value.into(), ..Default::default() })
}

fn put_with(key: &[u8], put: v1::PutAction) -> v1::Write {
    let key = Bytes::copy_from_slice(key);
    let action = Some(v1::write::Action::Put(put));
    v1::Write { collection: users(), key, condition: None, action }
}

fn code<T: std::fmt::Debug>(result: Result<T, impl Into<Failure>>) -> Code {
    result.map_err(Into::into).unwrap_err().code
}

#[test]
fn invalid_names_are_refused_with_the_rule() {
    assert_eq!(code(collection_from(None)), Code::InvalidArgument);
    for (namespace, name) in [("", "users"), ("prod", ""), ("Prod", "users"), ("prod", "a/b")] {
        let message = v1::CollectionName { namespace: namespace.into(), name: name.into() };
        assert_eq!(code(collection_from(Some(message))), Code::InvalidName, "{namespace}/{name}");
    }
}

#[test]
fn absent_set_to_false_is_refused() {
    let kind = Some(v1::condition::Kind::Absent(false));
    let write = v1::Write { condition: Some(v1::Condition { kind }), ..put(b"k", vec![]) };
    assert_eq!(code(Write::try_from(write)), Code::InvalidArgument);
}

#[test]
fn unknown_kinds_are_not_treated_as_unset() {
    let expiry = Some(v1::Expiry { kind: None });
    let writes = [
        v1::Write { condition: Some(v1::Condition { kind: None }), ..put(b"k", vec![]) },
        v1::Write { action: None, ..put(b"k", vec![]) },
        put_with(b"k", v1::PutAction { expiry, ..Default::default() }),
    ];
    for write in writes {
        let error = Write::try_from(write).unwrap_err();
        assert!(matches!(error, DecodeError::Unknown { .. }), "{error}");
    }
    let error = revision_from(Some(v1::Revision { kind: None })).unwrap_err();
    assert!(matches!(error, DecodeError::Unknown { .. }), "{error}");
}

#[test]
fn a_session_or_sequence_of_zero_is_refused() {
    assert_eq!(session_from(None).unwrap(), None);
    for (session, sequence) in [(0, 1), (1, 0)] {
        let position = SessionSequence { session, sequence };
        assert_eq!(code(session_from(Some(position))), Code::InvalidArgument);
    }
    let position = Some(SessionSequence { session: 9, sequence: 3 });
    assert_eq!(session_from(position).unwrap(), position);
}

#[test]
fn an_unknown_level_of_consistency_is_refused() {
    let unknown = v1::Consistency { level: 9, min_index: 0 };
    assert_eq!(code(consistency_from(Some(unknown))), Code::InvalidArgument);
    for level in [Consistency::Linearizable, Consistency::Stale { min_index: 5 }] {
        assert_eq!(consistency_from(Some(level.into())).unwrap(), level);
    }
}

#[test]
fn a_scan_with_a_huge_limit_bound_or_cursor_is_refused() {
    let huge = || Bytes::from(vec![0; limits::SCAN_BOUND_BYTES_MAX + 1]);
    let base = v1::ScanRequest { collection: users(), ..Default::default() };
    let limit = limits::SCAN_PAGE_RECORDS_MAX as u32 + 1;
    let cases = [
        (v1::ScanRequest { limit, ..base.clone() }, Code::InvalidArgument),
        (v1::ScanRequest { prefix: huge(), ..base.clone() }, Code::KeyTooLarge),
        (v1::ScanRequest { start: huge(), ..base.clone() }, Code::KeyTooLarge),
        (v1::ScanRequest { end: huge(), ..base.clone() }, Code::KeyTooLarge),
        (v1::ScanRequest { cursor: huge(), ..base.clone() }, Code::CursorInvalid),
    ];
    for (request, expected) in cases {
        assert_eq!(code(ScanOptions::try_from(request)), expected);
    }
    assert!(ScanOptions::try_from(base).is_ok());
}

#[test]
fn addresses_need_a_host_and_a_port() {
    for good in ["10.0.0.1:7400", "node-1.example.com:1", "[::1]:7400", "localhost:65535"] {
        assert_eq!(check_address(good), Ok(()), "{good}");
    }
    let long = format!("{}:1", "h".repeat(limits::ADDRESS_BYTES_MAX));
    for bad in
        ["", "host", ":7400", "host:", "host:0", "host:70000", "::1:7400", "a b:1", "[x]:1", &long]
    {
        assert!(check_address(bad).is_err(), "{bad}");
    }
    assert_eq!(code(addresses_from(None)), Code::InvalidArgument);
}

#[test]
fn settings_above_their_limits_are_refused() {
    let usual = SettingsChange::default;
    let at_limits = SettingsChange {
        undo_ms: None,
        history_ms: Some(limits::HISTORY_MS_MAX),
        value_bytes_max: Some(limits::VALUE_BYTES_MAX as u64),
        schema_label: Some("x".repeat(limits::SCHEMA_LABEL_BYTES_MAX)),
        content_type: Some("x".repeat(limits::CONTENT_TYPE_BYTES_MAX)),
    };
    assert!(settings_from(Some(at_limits)).is_ok());
    assert_eq!(settings_from(None).unwrap(), usual());
    let label = Some("x".repeat(limits::SCHEMA_LABEL_BYTES_MAX + 1));
    let kind = Some("x".repeat(limits::CONTENT_TYPE_BYTES_MAX + 1));
    let bytes = Some(limits::VALUE_BYTES_MAX as u64 + 1);
    for settings in [
        SettingsChange { history_ms: Some(limits::HISTORY_MS_MAX + 1), ..usual() },
        SettingsChange { value_bytes_max: bytes, ..usual() },
        SettingsChange { schema_label: label, ..usual() },
        SettingsChange { content_type: kind, ..usual() },
    ] {
        assert_eq!(code(settings_from(Some(settings))), Code::InvalidArgument);
    }
}

#[test]
fn empty_ranges_are_refused() {
    let range = |start: &'static str, end: &'static str| {
        let start = start.into();
        let end = end.into();
        let request =
            v1::DeleteRangeRequest { collection: users(), start, end, ..Default::default() };
        DeleteRange::try_from(request)
    };
    assert!(range("", "").is_ok() && range("b", "").is_ok() && range("", "a").is_ok());
    for (start, end) in [("b", "a"), ("a", "a")] {
        assert_eq!(code(range(start, end)), Code::InvalidArgument);
    }
}

#[test]
fn the_options_of_a_history_round_trip() {
    let options = HistoryOptions {
        key: "k".into(),
        limit: limits::HISTORY_PAGE_VERSIONS_MAX as u32,
        cursor: "c".into(),
        keys_only: true,
        revision: Revision::Time(5),
    };
    let name = CollectionName::parse("prod", "users").unwrap();
    let request = options.request(&name, Consistency::Linearizable);
    assert_eq!(HistoryOptions::try_from(request.clone()).unwrap(), options);
    let more = v1::HistoryRequest { limit: request.limit + 1, ..request };
    assert_eq!(code(HistoryOptions::try_from(more)), Code::InvalidArgument);
}

proptest! {
    #[test]
    fn writes_round_trip(
        keys in proptest::collection::btree_set(proptest::collection::vec(any::<u8>(), 1..20), 1..20),
        value in proptest::collection::vec(any::<u8>(), 0..50),
        choice in 0u8..6,
        version in any::<u64>(),
        condition in 0u8..3,
    ) {
        let value = Bytes::from(value);
        let expiring = |expiry| {
            Action::Put { value: value.clone(), content_type: String::new(), expiry }
        };
        let action = match choice {
            0 => Action::put(value.clone(), "text/plain"),
            1 => Action::Delete,
            2 => Action::Patch { patch: value.clone() },
            3 => expiring(Expiry::AfterMs(version)),
            4 => expiring(Expiry::AtUnixMs(version)),
            _ => Action::Check,
        };
        let condition = match condition {
            0 => Condition::Always,
            1 => Condition::Absent,
            _ => Condition::Version(version),
        };
        let collection = CollectionName::parse("prod", "users").unwrap();
        let write = |key| Write { condition, ..Write::new(&collection, key, action.clone()) };
        let batch = WriteBatch { writes: keys.into_iter().map(write).collect() };
        let request = v1::BatchRequest::from(&batch);
        prop_assert_eq!(WriteBatch::try_from(request).unwrap(), batch);
    }

    #[test]
    fn arbitrary_addresses_cause_no_panic(text in ".{0,40}") {
        let _verdict = check_address(&text);
    }
}
