//! Golden fixtures of every persisted row: these bytes must stay readable.

use std::fmt::Debug;

use bincode::BorrowDecode;
use data_encoding::HEXLOWER;
use ratoon_access::tables::{EndedGrant, EndedGrants, Holder, Invitation, TokenParent};
use ratoon_branches::tables::MergeBase;
use ratoon_files::tables::{Deleted, Upload};
use ratoon_locks::tables::{Lock, LockCount};
use ratoon_model::types::{
    ClusterTime, Code, CollectionId, EncodedResponse, Failure, LayerId, Term, UnixTime,
};
use ratoon_quotas::tables::{Account, PrefixLengths};
use ratoon_store::stored::*;
use ratoon_watches::tables::{MirrorReport, Slot};

fn golden<'a, T>(row: &T, hex: &str, bytes: &'a mut Vec<u8>)
where
    T: Row + BorrowDecode<'a, ()> + PartialEq + Debug,
{
    assert_eq!(HEXLOWER.encode(&encode(row)), hex, "the encoding of the {} has changed", T::WHAT);
    *bytes = HEXLOWER.decode(hex.as_bytes()).unwrap();
    assert_eq!(&decode::<T>(bytes).unwrap(), row, "the stored {} decodes differently", T::WHAT);
}

#[test]
fn the_encoding_of_the_identity_of_a_cluster_is_stable() {
    let gaps = vec![Gap { committed: 6, applied: 7, epoch: 9 }];
    golden(
        &Cluster {
            id: [0xab; 16],
            created_at: UnixTime::from_millis(5),
            keyring: vec![1, 2],
            gaps,
        },
        "03abababababababababababababababab0502010201060709",
        &mut Vec::new(),
    );
}

#[test]
fn the_encoding_of_cluster_rows_is_stable() {
    golden(
        &Applied {
            index: 300,
            term: Term(2),
            time: CommitTime {
                monotonic: ClusterTime::from_millis(3),
                assumed: ClusterTime::from_millis(4),
                unix: UnixTime::from_millis(5),
            },
            clock: ClockSteps {
                era_began: ClusterTime::from_millis(6),
                behind_ms: 7,
                unconfirmed: [
                    UnconfirmedStep { by_ms: 8, since: ClusterTime::from_millis(9) },
                    UnconfirmedStep::default(),
                ],
            },
            chain: 10,
        },
        "03fb2c01020304050607080900000a",
        &mut Vec::new(),
    );
    golden(
        &ConfState {
            voters: vec![1, 2],
            learners: vec![3],
            voters_outgoing: vec![],
            learners_next: vec![4],
            auto_leave: true,
        },
        "01020102010300010401",
        &mut Vec::new(),
    );
    golden(
        &Counters {
            protected_namespaces: 0,
            feature_level: 4,
            namespaces: 1,
            collections: 2,
            next_layer: 5,
            last_fence: 6,
            audited: [7, 8, 9],
            busy_until: vec![("a".into(), ClusterTime::from_millis(9))],
            events: 1,
            events_trimmed_to: 2,
            lag_guards: Vec::new(),
            quotas: 3,
            horizons: Horizons {
                floor: ClusterTime::from_millis(4),
                pass: Some((LayerId(5), ClusterTime::from_millis(6))),
            },
        },
        "13040102050607080901016109010200030401050600",
        &mut Vec::new(),
    );
    let charge = Charge {
        stored_bytes: 2,
        uploaded_bytes: 3,
        metadata_bytes: 4,
        change_bytes: 5,
        deleted_bytes: 6,
    };
    golden(&Account { bytes_max: 1, charge }, "01010406080a0c", &mut Vec::new());
    golden(&PrefixLengths(vec![0, 4]), "01020004", &mut Vec::new());
    golden(&Incoming { namespace: "a".into(), name: "b".into() }, "0101610162", &mut Vec::new());
    golden(&Upload { bytes: 1, since: ClusterTime::from_millis(2) }, "010102", &mut Vec::new());
    golden(
        &Node {
            raft: "a:1".into(),
            bulk: "a:2".into(),
            api: "a:3".into(),
            name: "a".into(),
            version: 5,
            learner: true,
            lacks_packs: false,
        },
        "0403613a3103613a3203613a330161050100",
        &mut Vec::new(),
    );
    golden(&AtIndex { index: 251 }, "01fbfb00", &mut Vec::new());
    golden(
        &TimeRow {
            index: 2,
            ahead_ms: -3,
            assumed_ahead_ms: 4,
            era_began: ClusterTime::from_millis(5),
        },
        "0102050805",
        &mut Vec::new(),
    );
}

#[test]
fn the_encoding_of_pins_tokens_and_clients_is_stable() {
    golden(
        &Pin { index: 9, snapshot: Some(([0x11; 32], 2)), renewed_at: ClusterTime::from_millis(7) },
        &format!("010901{}0207", "11".repeat(32)),
        &mut Vec::new(),
    );
    golden(
        &Token {
            expires: ClusterTime::from_millis(7),
            expires_at: UnixTime::from_millis(8),
            learner: false,
            used_by: Some(3),
            host: "h".into(),
            client: "a".into(),
        },
        "04070800010301680161",
        &mut Vec::new(),
    );
    golden(
        &AuditEntry {
            unix_time: UnixTime::from_millis(5),
            client: "a".into(),
            action: "b".into(),
            object: "c".into(),
        },
        "0105016101620163",
        &mut Vec::new(),
    );
    golden(
        &Client {
            key: [0x11; 32],
            grants: vec!["a=own".into()],
            disabled: true,
            expected_absence_ms: 2,
        },
        &format!("01{}0105613d6f776e0102", "11".repeat(32)),
        &mut Vec::new(),
    );
}

#[test]
fn the_encoding_of_invitations_and_audit_shares_is_stable() {
    golden(&Invitation { permission: "own".into() }, "01036f776e", &mut Vec::new());
    golden(&AuditShare { entries: 2, from: 3 }, "010203", &mut Vec::new());
}

#[test]
fn the_encoding_of_token_parents_ended_grants_and_loans_is_stable() {
    let parent = TokenParent { client: "a".into(), id: [2; 8] };
    golden(&parent, "0101610202020202020202", &mut Vec::new());
    let ended =
        [Holder::Grants, Holder::Invitation, Holder::Token([3; 8])].map(|holder| EndedGrant {
            namespace: "n".into(),
            created_index: 1,
            dropped_index: 2,
            holder,
            permission: "own".into(),
        });
    golden(
        &EndedGrants(ended.into()),
        "0103016e010200036f776e016e010201036f776e016e0102020303030303030303036f776e",
        &mut Vec::new(),
    );
    let loans = Loans {
        debts: [("a".into(), 2)].into(),
        credit_bytes: 3,
        counted: [("b".into(), 4)].into(),
    };
    golden(&loans, "01010161020301016204", &mut Vec::new());
}

#[test]
fn the_encoding_of_collection_rows_is_stable() {
    let source = Some(SourceNamespace { name: "n".into(), created_index: 3 });
    let namespace = Namespace {
        created_index: 1,
        created_at: UnixTime::from_millis(2),
        source,
        guests: vec!["a".into()],
        rearranged_index: 5,
        protected_index: 0,
    };
    golden(&namespace, "03010201016e030101610500", &mut Vec::new());
    golden(&Deadline(RunningTime { ms: 6, assumed_ahead_ms: 0 }), "010600", &mut Vec::new());
    golden(
        &CollectionEntry {
            collection_id: CollectionId(12),
            layer: LayerId(13),
            watermark: None,
            staged: Some(14),
            ranges: true,
            below: vec![LayerRef {
                layer: LayerId(5),
                max_version: 11,
                hidden: Some(10),
                shift: RunningTime { ms: 6, assumed_ahead_ms: 0 },
                ranges: false,
            }],
        },
        "050c0d0101050b010a06000000010e",
        &mut Vec::new(),
    );
    golden(
        &Descriptor {
            namespace: "n".into(),
            name: "c".into(),
            layer: LayerId(12),
            created: Commit { index: 10, time: CommitTime::new(UnixTime::from_millis(3)) },
            dropped: false,
            origin: Some(Origin {
                collection_id: CollectionId(4),
                at: Commit { index: 11, time: CommitTime::new(UnixTime::from_millis(2)) },
            }),
        },
        "03016e01630c0a0303030001040b020202",
        &mut Vec::new(),
    );
}

#[test]
fn the_encoding_of_layer_rows_is_stable() {
    golden(
        &Layer {
            collection_id: CollectionId(12),
            below: vec![LayerRef {
                layer: LayerId(5),
                max_version: 11,
                hidden: Some(10),
                shift: RunningTime { ms: 6, assumed_ahead_ms: 0 },
                ranges: true,
            }],
            closed_at: Some(40),
            settings: Settings {
                history_ms: 100,
                undo_ms: 101,
                value_bytes_max: 200,
                schema_label: "s".into(),
                content_type: "t".into(),
            },
            counts: Counts { records: 1, bytes: 10, inexact: false },
            stored: LayerStored {
                versions: 2,
                bytes: 20,
                file_bytes: 21,
                ranges: 3,
                first_write: 13,
                superseded: 1,
                retained: 2,
                has_expiry: true,
                next_expiry: Some(RunningTime { ms: 99, assumed_ahead_ms: 0 }),
            },
            gc_horizon: Commit { index: 12, time: CommitTime::new(UnixTime::from_millis(3)) },
            passed_at: ClusterTime::from_millis(42),
            pass: Some(Pass {
                lowest_retained: 11,
                next_key: b"k".to_vec(),
                next_above: 30,
                everything: true,
                met_staging: true,
                next_expiry: None,
                deferred: 4,
                retained: 5,
            }),
            copies: Copies {
                wanted: true,
                complete: false,
                last_from: b"a".to_vec(),
                next_key: Some(b"b".to_vec()),
                records: 7,
                bytes: 8,
            },
            retentions: 9,
            type_bytes: 0,
            changes: ChangeLog { bytes: 1, trimmed_to: 2, first_watermark: 3, last_window_end: 4 },
            staging: Some(Staging { version: 5, records: -1, bytes: 3, blocks_writers: true }),
            frozen: Some(Frozen {
                reason: FreezeReason::Rollback(4),
                watermark: Commit::default(),
                published_counts: None,
            }),
        },
        "090c01050b010a06000101286465c801730174010a00021415030d0102016300010c0303032a010b016b1e010100040501000161010162070809010203040100040000000000010501060100",
        &mut Vec::new(),
    );
}

#[test]
fn the_encoding_of_stamps_and_publications_is_stable() {
    for (visible, hex) in [
        (Visible::AtOnce, "03000700"),
        (Visible::With(5), "0301050700"),
        (Visible::From(6), "0302060700"),
    ] {
        let stamp = Stamp { visible, unix_time: UnixTime::from_millis(7) };
        golden(&StampedRecord { stamp, record: Record::Tombstone }, hex, &mut Vec::new());
    }
    let publication = Publication {
        first_version: 2,
        rows: 3,
        index: Some(4),
        unix_time: UnixTime::from_millis(5),
    };
    golden(&publication, "010203010405", &mut Vec::new());
    golden(&Arrival { index: 2, unix_time: UnixTime::from_millis(3) }, "010203", &mut Vec::new());
}

#[test]
fn the_encoding_of_rows_for_feeds_is_stable() {
    golden(
        &Watermark { time: Some(CommitTime::new(UnixTime::from_millis(7))) },
        "0101070707",
        &mut Vec::new(),
    );
    golden(&Encoded(vec![8, 1]), "01020801", &mut Vec::new());
    let after = Some(Placement { namespace: "n".into(), name: "c".into(), layer: LayerId(3) });
    golden(
        &CollectionEvent { before: None, after, is_empty: true, is_purged: false },
        "020001016e0163030100",
        &mut Vec::new(),
    );
    let slot = Slot {
        index_time: Some(ClusterTime::from_millis(1)),
        scope: "n".into(),
        collection_id: CollectionId(1),
        index: 2,
        bytes_max: 3,
        lost_to: 4,
        client: "c".into(),
        set_at: CommitTime::new(UnixTime::from_millis(5)),
        lag_ms_max: 6,
        mirror: Some(MirrorReport {
            published_at: ClusterTime::from_millis(7),
            progressed_at: ClusterTime::from_millis(8),
        }),
        needs_content: true,
    };
    golden(&slot, "03016e01020101030401630505050601070801", &mut Vec::new());
}

#[test]
fn the_encoding_of_retention_and_record_rows_is_stable() {
    golden(
        &MergeBase {
            source_id: CollectionId(1),
            layer: LayerId(2),
            at: Commit { index: 3, time: CommitTime::new(UnixTime::from_millis(4)) },
            since: 5,
        },
        "0101020304040405",
        &mut Vec::new(),
    );
    golden(
        &Retention { time: CommitTime::new(UnixTime::from_millis(7)) },
        "02070707",
        &mut Vec::new(),
    );
    golden(
        &Tag {
            at: Commit { index: 1, time: CommitTime::new(UnixTime::from_millis(2)) },
            layer: LayerId(3),
            namespace_index: Some(4),
            client: "a".into(),
            author: "b".into(),
            message: "c".into(),
        },
        "0301020202030104016101620163",
        &mut Vec::new(),
    );
    let lock = Lock {
        fence: 1,
        reserved_ms: 2,
        client: "a".into(),
        holder: String::new(),
        acquired_at: UnixTime::from_millis(3),
    };
    golden(&lock, "02010201610003", &mut Vec::new());
    golden(&LockCount(2), "0102", &mut Vec::new());
    golden(&RangeEnd { key: Some(b"e".to_vec()) }, "01010165", &mut Vec::new());
    golden(&RangeEnd { key: None }, "0100", &mut Vec::new());
    let stamp = Stamp { visible: Visible::AtOnce, unix_time: UnixTime::from_millis(7) };
    let record = Record::Value { expires: None, content_type: "t", value: b"v1" };
    golden(&StampedRecord { stamp, record }, "03000701000174027631", &mut Vec::new());
    let record = Record::Value { expires: None, content_type: "t", value: b"9" };
    let increment = IncrementId { index: 5, position: 2 };
    let incremented = IncrementedRecord { increment, stamped: StampedRecord { stamp, record } };
    golden(&incremented, "0405020007010001740139", &mut Vec::new());
    let expires = Some(RunningTime { ms: 6, assumed_ahead_ms: -7 });
    let record = Record::Value { expires, content_type: "", value: b"" };
    golden(&StampedRecord { stamp, record }, "0300070101060d0000", &mut Vec::new());
    golden(&ChangeGroup { change: Change::Put, earlier_keys: vec![] }, "020000", &mut Vec::new());
    golden(
        &ChangeGroup { change: Change::Delete, earlier_keys: vec![b"a"] },
        "0201010161",
        &mut Vec::new(),
    );
}

#[test]
fn the_encoding_of_session_rows_is_stable() {
    let session = |outcome| {
        let answer = Answer { index: 8, command: [0xcd; 16], outcome };
        Session { client: "a".into(), last_use: 9, sequence: 4, outcome: Some(answer) }
    };
    let unused = Session { client: String::new(), last_use: 9, sequence: 0, outcome: None };
    golden(&unused, "0200090000", &mut Vec::new());
    golden(
        &session(Outcome::Succeeded(vec![8, 5])),
        "02016109040108cdcdcdcdcdcdcdcdcdcdcdcdcdcdcdcd00020805",
        &mut Vec::new(),
    );
    golden(
        &session(Outcome::Failed {
            code: "x".into(),
            retry: 1,
            message: "m".into(),
            hint: String::new(),
        }),
        "02016109040108cdcdcdcdcdcdcdcdcdcdcdcdcdcdcdcd01017801016d00",
        &mut Vec::new(),
    );
}

#[test]
fn outcomes_round_trip() {
    let results = [
        Ok(EncodedResponse::default()),
        Ok(EncodedResponse("response".into())),
        Err(Failure::new(Code::ConditionFailed, "no").hint("read first")),
    ];
    for result in results {
        assert_eq!(Outcome::from(&result).into_result(), result.map_err(Into::into));
    }
}

#[test]
fn the_encoding_of_upstreams_and_deleted_chunks_is_stable() {
    let content = Some(Freshness {
        index: 1,
        source_index: 2,
        at: ClusterTime::from_millis(3),
        age_ms: 4,
        term: 5,
    });
    let upstream =
        Upstream { is_read_only: true, is_updating: false, source_has_ended: true, content };
    golden(&upstream, "01010001010102030405", &mut Vec::new());
    golden(&Deleted { bytes: 5, namespaces: vec!["a".into()] }, "0105010161", &mut Vec::new());
}
