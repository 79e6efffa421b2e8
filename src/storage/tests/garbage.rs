//! Garbage collection on RocksDB: records overwritten many times use little more disk than their
//! live and retained versions.

use bytes::Bytes;
use ratoon_core::FEATURES;
use ratoon_core::features::integrity::content_digest;
use ratoon_core::store::{Genesis, Planner, State, StepSizes, genesis};
use ratoon_model::codec::{encode_entry, encode_request};
use ratoon_model::kv::Batch;
use ratoon_model::storage::StateStorage;
use ratoon_model::types::{
    Action, Addresses, ClusterId, ClusterTime, CollectionName, Command, Committed, Condition,
    CreateTag, EncodedResponse, Keyring, Name, Node, NodeId, Payload, RegisteredClient, Release,
    Request, Revision, SettingsChange, Term, UnixTime, Write, WriteBatch,
};
use tempfile::TempDir;

use super::state::wait_for_compactions;
use super::{filler, options, shared};
use crate::StateDb;

const RECORDS: u64 = 200;
const VALUE_BYTES: usize = 8 << 10;
const LIVE_BYTES: u64 = RECORDS * VALUE_BYTES as u64;
/// How often each record is overwritten.
const ROUNDS: u64 = 20;

struct Replica {
    db: StateDb,
    state: State,
    clock_ms: u64,
    planner: Planner,
    _root: TempDir,
}

impl Replica {
    fn new() -> Replica {
        let root = tempfile::tempdir().unwrap();
        let db = StateDb::create(&root.path().join("state"), &shared(), &options()).unwrap();
        let addresses = || Addresses {
            raft: "a:1".into(),
            bulk: "a:2".into(),
            api: "a:3".into(),
            ..Default::default()
        };
        db.write(&genesis(&Genesis {
            cluster: ClusterId([7; 16]),
            node: Node {
                id: NodeId(1),
                addresses: addresses(),
                learner: false,
                lacks_packs: false,
                priority: 0,
            },
            keyring: Keyring::of_node((NodeId(1), [0; 32])),
            created_at: UnixTime::from_millis(1_000),
            client: RegisteredClient::first([0; 32]),
            feature_level: Release::THIS.levels.highest,
        }))
        .unwrap();
        let state = State::load(&*db.view(), FEATURES).unwrap();
        let planner = Planner::new(StepSizes { rows: 500, times: 100, ..StepSizes::default() });
        let mut replica = Replica { db, state, clock_ms: 1_000, planner, _root: root };
        let settings = SettingsChange { history_ms: Some(0), ..SettingsChange::default() };
        replica.run(Command::create_collection_with(name(), settings));
        replica
    }

    fn run(&mut self, command: Command) -> EncodedResponse {
        self.propose(&encode_request(&Request::from(command)))
    }

    fn propose(&mut self, request: &[u8]) -> EncodedResponse {
        let payload =
            Payload::Command(encode_entry(ClusterTime::from_millis(self.clock_ms), request));
        let committed = Committed { index: self.state.applied() + 1, term: Term(1), payload };
        let mut batch = Batch::default();
        let outcome = self.state.apply(&self.db.latest(), &mut batch, &committed).unwrap();
        self.db.write(&batch).unwrap();
        outcome.reply.unwrap()
    }

    /// Overwrites every record, and runs garbage collection for a while.
    fn churn(&mut self, round: u64) {
        for number in 0..RECORDS {
            let write = Write {
                collection: name(),
                key: Bytes::from(format!("record/{number:06}")),
                condition: Condition::Always,
                action: Action::put(filler(round << 32 | number, VALUE_BYTES), String::new()),
            };
            self.run(Command::write(WriteBatch { writes: vec![write] }));
        }
        self.collect();
    }

    fn collect(&mut self) {
        self.clock_ms += 6_000;
        while let Some(step) = self
            .planner
            .next(&*self.db.view(), FEATURES, ClusterTime::from_millis(self.clock_ms))
            .unwrap()
        {
            self.propose(&step.encode());
        }
        if self.db.has_unflushed_deletions().unwrap() {
            self.db.flush().unwrap();
        }
    }

    /// Bytes of all files, after RocksDB has finished its background work.
    fn disk_bytes(&self) -> u64 {
        self.db.flush().unwrap();
        self.db.compact_deletions().unwrap();
        wait_for_compactions(&self.db);
        self.db.collect_values().unwrap();
        let tables = self.db.live_files().unwrap().into_iter().map(|file| file.bytes);
        tables.chain(self.db.value_files().unwrap().into_iter().map(|file| file.bytes)).sum()
    }
}

fn name() -> CollectionName {
    CollectionName::parse("default", "churned").unwrap()
}

#[test]
#[ignore = "slow: make test-all"]
fn records_overwritten_twenty_times_use_at_most_1_5_times_the_live_bytes() {
    let tag = Name::parse("tag", "half").unwrap();
    let mut replica = Replica::new();
    for round in 0..ROUNDS {
        replica.churn(round);
        if round == ROUNDS / 2 {
            let create =
                CreateTag { collection: name(), tag: tag.clone(), revision: Revision::Now };
            replica.run(Command::create_tag(create));
        }
    }
    replica.collect();
    let bytes = replica.disk_bytes();
    assert!(bytes >= 2 * LIVE_BYTES, "the versions retained by the tag are missing: {bytes}");
    assert!(
        bytes <= 2 * LIVE_BYTES * 3 / 2,
        "{bytes} bytes for {LIVE_BYTES} live and as many retained"
    );
    replica.run(Command::drop_tag(name(), tag));
    replica.collect();
    let digest = content_digest(&*replica.db.view()).unwrap();
    let bytes = replica.disk_bytes();
    assert!(bytes <= LIVE_BYTES * 3 / 2, "{bytes} bytes for {LIVE_BYTES} live");
    assert_eq!(
        content_digest(&*replica.db.view()).unwrap(),
        digest,
        "compaction does not change the content"
    );
}

#[test]
fn a_dropped_collection_frees_its_disk_space() {
    let mut replica = Replica::new();
    replica.churn(0);
    assert!(replica.disk_bytes() >= LIVE_BYTES);
    replica.run(Command::drop_collection(name()));
    for _ in 0..2 {
        replica.collect();
    }
    let bytes = replica.disk_bytes();
    assert!(bytes <= LIVE_BYTES / 20, "{bytes} bytes without live records");
}
