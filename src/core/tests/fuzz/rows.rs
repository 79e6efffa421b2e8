//! The fuzz target of the rows of the state.

use std::fmt::Debug;

use ratoon_fuzz::{Target, Verdict, bounded, round_trips};
use ratoon_model::codec::DecodeError;
use ratoon_model::types;
use ratoon_model::types::{ClusterTime, CollectionId, LayerId, Term, UnixTime};
use ratoon_store::RequestError;
use ratoon_store::stored::*;

fn row<T: OwnedRow + PartialEq + Debug>(input: &[u8]) -> Verdict {
    let result = decode::<T>(input);
    if input.first() == Some(&T::FORMAT)
        && let Err(error) = result
    {
        // Corruption in a known format is never mistaken for a newer format.
        assert!(matches!(error, DecodeError::Malformed { .. }), "{error}");
    }
    round_trips(input, |bytes| decode::<T>(bytes), encode)
}

fn row_examples() -> Vec<(&'static str, Vec<u8>)> {
    let answer = |outcome| Answer { index: 8, command: [0xcd; 16], outcome };
    let session = |outcome| {
        encode(&Session {
            client: "a".to_owned(),
            last_use: 9,
            sequence: 4,
            outcome: Some(answer(outcome)),
        })
    };
    let members = types::ConfState { voters: vec![1, 2], learners: vec![3], ..Default::default() };
    let code = "key_empty".to_owned();
    let message = "m".to_owned();
    let failed = Outcome::Failed { code, retry: 1, message, hint: String::new() };
    let cluster = Cluster {
        gaps: vec![Gap { committed: 6, applied: 7, epoch: 9 }],
        id: [0xab; 16],
        created_at: UnixTime::from_millis(5),
        keyring: vec![1, 2],
    };
    let raft = "a:1".to_owned();
    let bulk = "a:2".to_owned();
    let api = "a:3".to_owned();
    let name = "a".to_owned();
    let deadline = RunningTime { ms: 6, assumed_ahead_ms: -7 };
    let applied = Applied {
        index: 300,
        term: Term(2),
        chain: 7,
        time: CommitTime::new(UnixTime::from_millis(1_700_000_000_000)),
        clock: ClockSteps {
            era_began: ClusterTime::from_millis(3),
            behind_ms: 4,
            unconfirmed: [
                UnconfirmedStep { by_ms: 5, since: ClusterTime::from_millis(6) },
                UnconfirmedStep::default(),
            ],
        },
    };
    let token = Token {
        expires: ClusterTime::from_millis(7),
        expires_at: UnixTime::from_millis(8),
        learner: false,
        used_by: Some(3),
        host: "h".into(),
        client: "a".into(),
    };
    let value =
        Record::Value { expires: Some(deadline), content_type: "text/plain", value: b"value" };
    let stamp = Stamp { visible: Visible::AtOnce, unix_time: UnixTime::from_millis(7) };
    vec![
        ("applied", encode(&applied)),
        (
            "time",
            encode(&TimeRow {
                index: 300,
                ahead_ms: -5,
                assumed_ahead_ms: 6,
                era_began: ClusterTime::from_millis(7),
            }),
        ),
        ("conf-state", encode(&ConfState::from(&members))),
        ("cluster", encode(&cluster)),
        (
            "counters",
            encode(&Counters {
                busy_until: vec![("a".into(), ClusterTime::from_millis(3))],
                ..Counters::default()
            }),
        ),
        (
            "node",
            encode(&Node { raft, bulk, api, name, version: 5, learner: true, lacks_packs: false }),
        ),
        (
            "pin",
            encode(&Pin {
                index: 9,
                snapshot: Some(([0x11; 32], 2)),
                renewed_at: ClusterTime::from_millis(7),
            }),
        ),
        ("token", encode(&token)),
        ("session", session(Outcome::Succeeded(vec![8, 7]))),
        ("session-failed", session(failed)),
        ("tombstone", encode_record(Record::Tombstone, stamp)),
        ("record", encode_record(value, stamp)),
        ("change", encode(&ChangeGroup { change: Change::Delete, earlier_keys: vec![b"a"] })),
    ]
}

fn row_examples_of_clients() -> Vec<(&'static str, Vec<u8>)> {
    let text = |text: &str| text.to_owned();
    let client = Client {
        key: [7; 32],
        grants: vec![text("a=own")],
        disabled: true,
        expected_absence_ms: 2,
    };
    let client_name = text("a");
    let action = text("b");
    let object = text("c");
    let entry =
        AuditEntry { unix_time: UnixTime::from_millis(5), client: client_name, action, object };
    vec![("audit", encode(&entry)), ("client", encode(&client))]
}

fn row_examples_of_collections() -> Vec<(&'static str, Vec<u8>)> {
    let text = |text: &str| text.to_owned();
    let origin = Origin {
        collection_id: CollectionId(5),
        at: Commit { index: 11, time: CommitTime::new(UnixTime::from_millis(2)) },
    };
    let descriptor = Descriptor {
        namespace: text("n"),
        name: text("c"),
        layer: LayerId(12),
        created: Commit { index: 2, time: CommitTime::new(UnixTime::from_millis(3)) },
        dropped: false,
        origin: Some(origin),
    };
    vec![
        (
            "namespace",
            encode(&Namespace {
                created_index: 1,
                guests: vec![text("a")],
                ..Namespace::default()
            }),
        ),
        (
            "collection",
            encode(&CollectionEntry {
                collection_id: CollectionId(12),
                layer: LayerId(13),
                ranges: true,
                below: Vec::new(),
                watermark: None,
                staged: None,
            }),
        ),
        ("descriptor", encode(&descriptor)),
        ("layer", encode(&layer_row())),
        ("retention", encode(&Retention { time: CommitTime::new(UnixTime::from_millis(7)) })),
        (
            "tag",
            encode(&Tag {
                at: Commit { index: 1, time: CommitTime::new(UnixTime::from_millis(2)) },
                layer: LayerId(3),
                ..Tag::default()
            }),
        ),
        ("range", encode(&RangeEnd { key: Some(b"e".to_vec()) })),
        ("open-range", encode(&RangeEnd { key: None })),
    ]
}

fn layer_row() -> Layer {
    Layer {
        collection_id: CollectionId(12),
        below: vec![LayerRef {
            layer: LayerId(5),
            max_version: 11,
            hidden: Some(10),
            shift: RunningTime { ms: 6, assumed_ahead_ms: 0 },
            ranges: true,
        }],
        closed_at: Some(40),
        changes: ChangeLog::default(),
        frozen: None,
        staging: Some(Staging::default()),
        settings: Settings {
            history_ms: 100,
            undo_ms: 101,
            value_bytes_max: 200,
            schema_label: "s".to_owned(),
            content_type: "t".to_owned(),
        },
        counts: Counts { records: 1, bytes: 1 << 40, inexact: false },
        stored: LayerStored { versions: 2, bytes: 20, ..LayerStored::default() },
        gc_horizon: Commit { index: 12, time: CommitTime::new(UnixTime::from_millis(3)) },
        passed_at: ClusterTime::from_millis(42),
        pass: Some(Pass {
            lowest_retained: 11,
            next_key: b"k".to_vec(),
            next_above: 7,
            everything: true,
            met_staging: false,
            next_expiry: None,
            deferred: 4,
            retained: 5,
        }),
        copies: Copies { wanted: true, last_from: b"a".to_vec(), ..Copies::default() },
        retentions: 9,
        type_bytes: 0,
    }
}

#[test]
fn rows_of_the_state() {
    let examples =
        [row_examples(), row_examples_of_clients(), row_examples_of_collections()].concat();
    Target::new("row", examples).run(|input| {
        let change = |bytes: &[u8]| decode::<ChangeGroup<'_>>(bytes).map(|group| encode(&group));
        let verdicts = [
            row::<Applied>(input),
            row::<ConfState>(input),
            row::<Cluster>(input),
            row::<Counters>(input),
            row::<Namespace>(input),
            row::<CollectionEntry>(input),
            row::<Descriptor>(input),
            row::<Layer>(input),
            row::<Retention>(input),
            row::<Tag>(input),
            row::<RangeEnd>(input),
            row::<Publication>(input),
            row::<Arrival>(input),
            row::<Upstream>(input),
            row::<Node>(input),
            row::<AtIndex>(input),
            row::<Priority>(input),
            row::<TimeRow>(input),
            row::<Pin>(input),
            row::<Token>(input),
            row::<Client>(input),
            row::<AuditEntry>(input),
            row::<Session>(input),
            round_trips(input, change, Vec::clone),
        ];
        // A decoded record borrows from the input, so the test compares its encoding instead.
        let record = |bytes: &[u8]| {
            decode_stamped(bytes).map(|(record, stamp)| encode_record(record, stamp))
        };
        if let Ok(Session { outcome: Some(answer), .. }) = decode(input)
            && let result = bounded(input, || answer.outcome.into_result())
            && !matches!(result, Err(RequestError::State(_)))
        {
            let reply = result.clone().map_err(Into::into);
            assert_eq!(Outcome::from(&reply).into_result(), result);
        }
        verdicts.into_iter().fold(round_trips(input, record, Vec::clone), Verdict::or)
    });
}
