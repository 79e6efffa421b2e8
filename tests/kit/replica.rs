//! Helpers for tests of the state machine: an in-memory replica, and short constructors for
//! commands.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use ratoon_core::FEATURES;
use ratoon_integrity::content_digest;
use ratoon_model::codec::{encode_entry, encode_request};
use ratoon_model::kv::{Batch, Family, View};
use ratoon_model::proto::internal::v1 as internal;
use ratoon_model::proto::v1;
use ratoon_model::storage::StateStorage;
use ratoon_model::storage::memory::MemoryState;
use ratoon_store::read::{self, describe};
use ratoon_store::stored::Counters;
use ratoon_store::table::{AnyTable, KeyRange};
use ratoon_store::tables::{COUNTERS, EVENTS};
use ratoon_store::transaction::overlay::Overlay;
use ratoon_store::{
    Genesis, Outcome, Planner, RequestError, State, StateError, Step, StepSizes, catalog, genesis,
};

pub type Rows = BTreeMap<Vec<u8>, Bytes>;

pub use ratoon_model::proto::internal::v1::{TrimChanges, TrimTimes};
pub use ratoon_model::types::*;

pub fn rows_of(view: &dyn View, family: Family) -> Rows {
    KeyRange::whole(family).rows(view).map(Result::unwrap).collect()
}

/// The writes that trim all stored events of collections, as if later ones had displaced them.
pub fn trim_events(view: &dyn View) -> Batch {
    let mut counters: Counters = COUNTERS.read(view).unwrap();
    counters.events_trimmed_to = read::applied(view).unwrap();
    let mut batch = Batch::default();
    let mut transaction = Overlay::new(view, &mut batch);
    COUNTERS.put(&mut transaction, &(), &counters);
    for ((index, collection_id), _) in EVENTS.scan().all(view).unwrap() {
        EVENTS.delete(&mut transaction, &(index, collection_id));
    }
    batch
}

/// One replica: its store, the unwritten batch, and its state machine.
pub struct Replica {
    pub store: MemoryState,
    pub batch: Batch,
    pub state: State,
    /// The time in the next entry, by the monotonic clock of the state.
    pub clock_ms: u64,
    pub planner: Planner,
}

/// An applied step of the planner.
#[derive(Debug)]
pub struct Done {
    pub step: Step,
    /// Deleted rows.
    pub rows: u64,
}

/// Steps so small that every test needs several.
pub const SMALL: StepSizes = StepSizes { rows: 4, bytes: 1_000, times: 3, layers: 1_000 };

pub const FOUNDED_MS: u64 = 1_000_000;

impl Default for Replica {
    fn default() -> Replica {
        Replica::new()
    }
}

impl Replica {
    /// The only replica of a new cluster.
    pub fn new() -> Replica {
        Replica::at_level(Release::THIS.levels.highest)
    }

    pub fn at_level(feature_level: FeatureLevel) -> Replica {
        let store = MemoryState::new();
        let batch = genesis(&Genesis {
            cluster: ClusterId([7; 16]),
            node: Node {
                id: NodeId(1),
                addresses: addresses("one"),
                learner: false,
                lacks_packs: false,
                priority: 0,
            },
            keyring: Keyring::of_node((NodeId(1), [0; 32])),
            created_at: UnixTime::from_millis(FOUNDED_MS),
            client: RegisteredClient::first([0; 32]),
            feature_level,
        });
        store.write(&batch).unwrap();
        let state = State::load(&store.latest(), FEATURES).unwrap();
        Replica {
            store,
            batch: Batch::default(),
            state,
            clock_ms: FOUNDED_MS,
            planner: Planner::default(),
        }
    }

    /// The state after all entries, including those in the unwritten batch.
    pub fn view(&self) -> impl View + use<> {
        let store = MemoryState::from_checkpoint(&self.store.checkpoint().unwrap());
        store.write(&self.batch).unwrap();
        store.latest()
    }

    /// The view of a client that reads this long after the last entry.
    pub fn view_after(&self, ms: u64) -> Arc<dyn View> {
        let time_of_day = self.state.time().unix + Duration::from_millis(ms);
        let client = Arc::new(RegisteredClient::first([0; 32]));
        read::view_at(client, Arc::new(self.view()), time_of_day)
    }

    /// An independent replica with the same state.
    pub fn fork(&self) -> Replica {
        let store = MemoryState::from_checkpoint(&self.store.checkpoint().unwrap());
        store.write(&self.batch).unwrap();
        Replica {
            store,
            batch: Default::default(),
            state: self.state.clone(),
            clock_ms: self.clock_ms,
            planner: Default::default(),
        }
    }

    pub fn rows(&self, family: Family) -> Rows {
        rows_of(&self.view(), family)
    }

    pub fn count(&self, family: Family) -> usize {
        self.rows(family).len()
    }

    pub fn all_rows(&self) -> [Rows; Family::ALL.len()] {
        let view = self.view();
        Family::ALL.map(|family| rows_of(&view, family))
    }

    /// Writes an arbitrary row, to simulate corruption.
    pub fn put_row(&mut self, family: Family, key: Vec<u8>, value: impl Into<Vec<u8>>) {
        self.write_batch();
        self.batch.put(family, key, value.into());
        self.write_batch();
    }

    pub fn delete_row(&mut self, family: Family, key: Vec<u8>) {
        self.write_batch();
        self.batch.delete(family, key);
        self.write_batch();
    }

    /// A replica with the collection `default/c`.
    pub fn with_collection() -> Replica {
        let mut replica = Replica::new();
        replica.run(Command::create_collection(collection("c"))).unwrap();
        replica
    }

    /// A replica with the collection `default/c` and this length of its history.
    pub fn with_history(history_ms: u64) -> Replica {
        let mut replica = Replica::new();
        replica.run(create_with_history("c", history_ms)).unwrap();
        replica
    }

    /// A replica with the records a, b and c, all 1, in `default/c`.
    pub fn with_records() -> Replica {
        let mut replica = Replica::with_collection();
        for key in ["a", "b", "c"] {
            replica.put(key, "1");
        }
        replica
    }

    /// A replica with rows of every kind.
    pub fn with_all_rows() -> Replica {
        let mut replica = Replica::with_collection();
        let node = replica.enrol("two");
        replica.conf_change(Command::add_learner(node), members(&[1], &[2]));
        let other = replica.enrol("three");
        replica.conf_change(Command::remove_node(other), members(&[1], &[2]));
        replica.run(Command::set_pin(node, 3, None)).unwrap();
        replica.run(Command::OPEN_SESSION).unwrap();
        let session = replica.state.applied();
        replica.run_in(session, 1, Command::drop_collection(collection("none"))).reply.unwrap_err();
        replica.put("a", "1");
        replica.put("a", "2");
        replica.put("b", "1");
        replica.write(vec![delete("b")]).unwrap();
        replica.write_batch();
        replica
    }

    pub fn write_batch(&mut self) {
        self.store.write(&std::mem::take(&mut self.batch)).unwrap();
    }

    /// Applies a payload at the next index.
    pub fn apply(&mut self, payload: Payload) -> Result<Outcome, StateError> {
        let index = self.state.applied() + 1;
        let committed = Committed { index, term: Term(2), payload };
        self.state.apply(&self.store.latest(), &mut self.batch, &committed)
    }

    pub fn request(&mut self, request: &Request) -> Outcome {
        let entry = encode_entry(ClusterTime::from_millis(self.clock_ms), &encode_request(request));
        self.apply(Payload::Command(entry)).unwrap()
    }

    /// Applies a command without a session.
    pub fn run(&mut self, command: impl Into<Command>) -> Result<EncodedResponse, Failure> {
        self.request(&Request::from(command.into())).reply
    }

    /// Applies a command of a client.
    pub fn run_as(
        &mut self,
        client: &RegisteredClient,
        command: impl Into<Command>,
    ) -> Result<EncodedResponse, Failure> {
        let client = Some(client.principal());
        self.request(&Request { session: None, client, command: command.into() }).reply
    }

    pub fn create_client(&mut self, client: &str, grants: &[&str]) -> RegisteredClient {
        let grants = Grants::parse(grants).unwrap();
        self.run(Command::create_client(name(client), [0; 32], grants.clone())).unwrap();
        RegisteredClient::new(name(client), [0; 32], grants)
    }

    /// Applies a command of a session.
    pub fn run_in(&mut self, session: u64, sequence: u64, command: Command) -> Outcome {
        let session = Some(SessionSequence { session, sequence });
        self.request(&Request { session, client: None, command })
    }

    pub fn conf_change(&mut self, command: Command, conf_state: ConfState) -> Outcome {
        let request = encode_request(&Request::from(command));
        let context = encode_entry(ClusterTime::from_millis(self.clock_ms), &request);
        self.apply(Payload::ConfChange { context, conf_state }).unwrap()
    }

    pub fn write(&mut self, writes: Vec<Write>) -> Result<EncodedResponse, Failure> {
        self.run(Command::write(WriteBatch { writes }))
    }

    /// Applies writes to a collection, each in its own log entry. `key=value` puts, `key-` deletes.
    pub fn edit(&mut self, name: &str, writes: &str) {
        for write in writes.split(' ') {
            let command = match write.split_once('=') {
                Some((key, value)) => put_to(name, key, value),
                None => delete_from(name, write.trim_end_matches('-')),
            };
            self.run(command).unwrap();
        }
    }

    /// Writes one value to `default/c`; returns its version.
    pub fn put(&mut self, key: &str, value: &str) -> u64 {
        self.write(vec![put(key, value)]).unwrap();
        self.state.applied()
    }

    pub fn enrol(&mut self, host: &str) -> NodeId {
        let secret_hash = *blake3::hash(host.as_bytes()).as_bytes();
        self.run(Command::create_token(secret_hash, Duration::from_secs(1), false, String::new()))
            .unwrap();
        let addresses = addresses(host);
        node_in(self.run(Command::redeem_token(secret_hash, addresses, join_keys()))).unwrap()
    }

    pub fn id_of(&self, name: &str) -> CollectionId {
        catalog::collection(&self.view(), &collection(name)).unwrap().collection_id
    }

    pub fn layer_of(&self, name: &str) -> LayerId {
        layer_in(&self.view(), name)
    }

    /// Runs a whole pass of garbage collection in one step; returns the number of deleted rows.
    pub fn collect(&mut self, layer: LayerId) -> u64 {
        // In a cluster, a pass begins later than the writes whose garbage it collects.
        self.clock_ms += 1;
        decoded::<Purged>(self.run(purge(layer, "", ""))).rows
    }

    /// Applies the next step of the planner, if one is due.
    pub fn one_step(&mut self) -> Option<Done> {
        self.one_step_by(self.clock_ms)
    }

    /// Like `one_step`, but the planner uses a different clock from the clock that stamps entries.
    pub fn one_step_by(&mut self, clock_ms: u64) -> Option<Done> {
        self.write_batch();
        let step = self
            .planner
            .next(&self.store.latest(), FEATURES, ClusterTime::from_millis(clock_ms))
            .unwrap()?;
        let entry = encode_entry(ClusterTime::from_millis(self.clock_ms), &step.clone().encode());
        let Purged { rows, .. } = decoded(self.apply(Payload::Command(entry)).unwrap().reply);
        Some(Done { step, rows })
    }

    /// Applies steps until none is due.
    pub fn run_steps(&mut self) -> Vec<Done> {
        let all_rows: usize = self.all_rows().iter().map(Rows::len).sum();
        let mut done = Vec::new();
        while let Some(step) = self.one_step() {
            done.push(step);
            assert!(
                done.len() <= 20 + 4 * all_rows,
                "the steps never end: {:?}",
                &done[done.len() - 9..]
            );
        }
        done
    }

    /// Advances the clock, then applies steps until none is due.
    pub fn run_steps_after(&mut self, ms: u64) -> Vec<Done> {
        self.clock_ms += ms;
        self.run_steps()
    }

    /// All records of a collection as `key=value`, in order.
    pub fn shown_at(&self, name: &str, revision: Revision) -> Result<String, Failure> {
        let view = self.view();
        let options = ScanOptions { revision: revision.clone(), ..ScanOptions::default() };
        let page = read::scan(&view, &collection(name), &options)?;
        let reverse = ScanOptions { reverse: true, ..options.clone() };
        let mut backward = read::scan(&view, &collection(name), &reverse)?.records;
        backward.reverse();
        assert_eq!(page.records, backward, "a scan returns the same in both directions");
        let text = |bytes: &Bytes| String::from_utf8_lossy(bytes).into_owned();
        let records = page.records.iter().map(|record| {
            let got = read::get(&view, &collection(name), &record.key, &revision);
            assert_eq!(got.unwrap().as_ref(), Some(record), "get and scan agree");
            format!("{}={}", text(&record.key), text(&record.value))
        });
        Ok(records.collect::<Vec<_>>().join(" "))
    }

    pub fn shown(&self, name: &str) -> String {
        self.shown_at(name, Revision::Now).unwrap()
    }

    #[track_caller]
    pub fn assert_shows(&self, name: &str, expected: &str) {
        assert_eq!(self.shown(name), expected);
    }

    /// The value of a key of `default/c` at a revision.
    pub fn value_at(&self, key: &str, revision: Revision) -> Result<Option<String>, Code> {
        match read::get(&self.view(), &collection("c"), key.as_bytes(), &revision) {
            Ok(record) => Ok(record.map(|it| String::from_utf8(it.value.to_vec()).unwrap())),
            Err(error) => Err(Failure::from(error).code),
        }
    }

    /// Loads the state, and executes most kinds of reads and writes; returns the first error.
    pub fn exercise(&mut self) -> Result<(), RequestError> {
        let view = &self.view();
        self.state = State::load(view, FEATURES)?;
        read::list_namespaces(view)?;
        read::list_collections(view, None, &Bytes::new(), |_| true)?;
        read::cluster(view)?;
        read::removed_nodes(view)?;
        read::get(view, &collection("c"), b"a", &Revision::Now)?;
        describe::describe(view, &collection("c"))?;
        read::scan(view, &collection("c"), &ScanOptions::default())?;
        content_digest(view)?;
        if self.state.applied() == u64::MAX {
            // There is no next index.
            return Ok(());
        }
        let secret_hash = [5; 32];
        for command in [
            Command::write(WriteBatch { writes: vec![put("a", "3"), delete("b")] }),
            Command::OPEN_SESSION,
            Command::create_token(secret_hash, Duration::from_millis(5), false, String::new()),
            Command::redeem_token(secret_hash, addresses("four"), join_keys()),
            Command::drop_collection(collection("c")),
        ] {
            let request = Request::from(command);
            self.apply(Payload::Command(encode_entry(
                ClusterTime::ZERO,
                &encode_request(&request),
            )))?;
        }
        Ok(())
    }
}

/// Parses `NAMESPACE/NAME`, or a name in `default`.
pub fn collection(name: &str) -> CollectionName {
    name.parse().unwrap()
}

/// The collections in a state that needs only one page for them.
pub fn listed(
    replica: &Replica,
    namespace: Option<&Name>,
) -> Result<Vec<v1::Collection>, RequestError> {
    let page = read::list_collections(&replica.view(), namespace, &Bytes::new(), |_| true)?;
    assert!(page.cursor.is_empty());
    Ok(page.collections)
}

/// The newest entries of the audit log, the oldest first.
pub fn audit_log(replica: &Replica) -> Vec<v1::LogEntry> {
    ratoon_store::read::log::audit(&replica.view(), Index::MAX)
        .unwrap()
        .entries
        .into_iter()
        .rev()
        .collect()
}

pub fn name(text: &str) -> Name {
    Name::parse("name", text).unwrap()
}

/// The keys of a node that joins through node 1.
pub fn join_keys() -> JoinKeys {
    JoinKeys { sponsor: 1, ..JoinKeys::default() }
}

pub fn addresses(host: &str) -> Addresses {
    let [raft, bulk, api] = [7400, 7401, 7402].map(|port| format!("{host}:{port}"));
    Addresses { raft, bulk, api, ..Default::default() }
}

pub fn members(voters: &[u64], learners: &[u64]) -> ConfState {
    ConfState { voters: voters.to_vec(), learners: learners.to_vec(), ..ConfState::default() }
}

/// A write to `default/c`.
pub fn write(key: &str, condition: Condition, action: Action) -> Write {
    let key = Bytes::copy_from_slice(key.as_bytes());
    Write { collection: collection("c"), key, condition, action }
}

pub fn put(key: &str, value: &str) -> Write {
    write(key, Condition::Always, put_action(value))
}

pub fn put_action(value: &str) -> Action {
    Action::put(Bytes::copy_from_slice(value.as_bytes()), "text/plain")
}

pub fn delete(key: &str) -> Write {
    write(key, Condition::Always, Action::Delete)
}

/// The value `{"v":1}`, which expires.
pub fn expiring_action(after_ms: u64) -> Action {
    let expiry = Expiry::AfterMs(after_ms);
    Action::Put { value: "{\"v\":1}".into(), content_type: String::new(), expiry }
}

pub fn write_to(name: &str, write: Write) -> Command {
    let write = Write { collection: collection(name), ..write };
    Command::write(WriteBatch { writes: vec![write] })
}

pub fn put_to(name: &str, key: &str, value: &str) -> Command {
    write_to(name, put(key, value))
}

pub fn delete_from(name: &str, key: &str) -> Command {
    write_to(name, delete(key))
}

pub fn expiring(name: &str, key: &str, after_ms: u64) -> Command {
    write_to(name, write(key, Condition::Always, expiring_action(after_ms)))
}

pub fn patch_in(name: &str, key: &str, patch: &str) -> Command {
    let patch = Bytes::copy_from_slice(patch.as_bytes());
    write_to(name, write(key, Condition::Always, Action::Patch { patch }))
}

pub fn delete_range(name: &str, start: &'static str, end: &'static str) -> Command {
    let start = start.into();
    let end = end.into();
    Command::delete_range(DeleteRange { collection: collection(name), start, end })
}

pub fn history(history_ms: u64) -> SettingsChange {
    SettingsChange { history_ms: Some(history_ms), ..SettingsChange::default() }
}

pub fn create_with_history(name: &str, history_ms: u64) -> Command {
    let name = collection(name);
    let settings = history(history_ms);
    Command::create_collection_with(name, settings)
}

pub fn set_history(name: &str, history_ms: u64) -> Command {
    let name = collection(name);
    let settings = history(history_ms);
    Command::configure_collection(name, settings)
}

pub fn clone_at(source: &str, target: &str, revision: Revision) -> Command {
    clone_with(source, target, revision, SettingsChange::default())
}

pub fn clone_now(source: &str, target: &str) -> Command {
    clone_at(source, target, Revision::Now)
}

pub fn clone_with(
    source: &str,
    target: &str,
    revision: Revision,
    settings: SettingsChange,
) -> Command {
    let source = collection(source);
    let target = collection(target);
    Command::clone_collection(CloneCollection { source, revision, target, settings })
}

pub fn drop_with(name: &str, dependants: Dependants) -> Command {
    Command::drop_collection_with(collection(name), dependants)
}

pub fn restore_dropped(name: &str) -> Command {
    Command::restore_dropped(collection(name))
}

pub fn truncate(name: &str) -> Command {
    Command::truncate_collection(collection(name))
}

pub fn rename(from: &str, to: &str) -> Command {
    Command::rename_collection(collection(from), collection(to))
}

pub fn create_tag(of: &str, tag: &str, revision: Revision) -> Command {
    let collection = collection(of);
    let tag = name(tag);
    Command::create_tag(CreateTag { collection, tag, revision })
}

pub fn drop_tag(of: &str, tag: &str) -> Command {
    Command::drop_tag(collection(of), name(tag))
}

pub fn expiring_tag(of: &str, tag: &str, revision: Revision, ttl_ms: u64) -> Command {
    let tag = CreateTag { collection: collection(of), tag: name(tag), revision };
    Command::create_tag_with_ttl(tag, Duration::from_millis(ttl_ms))
}

pub fn layer_in(view: &dyn View, name: &str) -> LayerId {
    catalog::collection(view, &collection(name)).unwrap().layer
}

pub fn purge(layer: LayerId, from: &'static str, to: &'static str) -> Command {
    let from = from.into();
    let to = to.into();
    Command::Purge(Purge { layer: layer.0, from, to, to_above: 0 })
}

pub fn trim_changes(layer: LayerId, to: Index) -> Command {
    Command::TrimChanges(TrimChanges { layer: layer.0, to })
}

#[track_caller]
pub fn assert_refused<T: std::fmt::Debug>(result: Result<T, impl Into<Failure>>, code: Code) {
    match result {
        Ok(value) => panic!("expected {code:?}, got {value:?}"),
        Err(error) => assert_eq!(error.into().code, code),
    }
}

/// The response of a command that has succeeded.
#[track_caller]
pub fn decoded<M: prost::Message + Default>(result: Result<EncodedResponse, Failure>) -> M {
    result.unwrap().decode().unwrap()
}

/// Whether each key of a batch existed before it.
pub fn existed(response: &EncodedResponse) -> Vec<bool> {
    response.decode::<v1::BatchResponse>().unwrap().existed
}

#[track_caller]
pub fn session_in(result: Result<EncodedResponse, Failure>) -> u64 {
    decoded::<v1::OpenSessionResponse>(result).session
}

pub fn node_in(result: Result<EncodedResponse, Failure>) -> Result<NodeId, Failure> {
    Ok(NodeId(result?.decode::<internal::RedeemTokenResponse>()?.node))
}

impl Replica {
    /// The number of rows in these tables.
    pub fn count_in(&self, tables: &[&dyn AnyTable]) -> usize {
        let view = self.view();
        tables.iter().map(|table| table.range().rows(&view).count()).sum()
    }
}

/// All versions of a key. Checks that each can be read.
/// Read in pages of one version. A read at each version must return its record.
pub fn history_of(replica: &Replica, name: &str, key: &'static str) -> Vec<KeyVersion> {
    let view = replica.view();
    let mut options = HistoryOptions { key: key.into(), limit: 1, ..HistoryOptions::default() };
    let mut versions = Vec::new();
    loop {
        let page = read::history(&view, &collection(name), &options).unwrap();
        for shown in page.versions {
            let revision = Revision::Index(shown.version);
            let record = read::get(&view, &collection(name), key.as_bytes(), &revision).unwrap();
            assert_eq!(record, shown.record);
            versions.push(shown);
        }
        if page.cursor.is_empty() {
            return versions;
        }
        options.cursor = page.cursor;
    }
}
