//! The transaction of one log entry: all that the function of a command receives.

pub mod audit;
pub mod hooks;
pub mod overlay;
pub mod permissions;
pub mod plan;
pub mod state;
pub mod work;

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use ratoon_model::kv::{Cursor, Family, KvError, View};
use ratoon_model::types::{
    CollectionId, CollectionName, CommitTime, Index, LayerId, Purged, RegisteredClient, Revision,
};

use super::catalog;
use super::error::{RequestError, StateError};
use super::sizes::VERSION_OVERHEAD_BYTES;
use super::stored::{CollectionEntry, Commit, Descriptor, Layer};
use super::table::Writer;
use super::tables::APPLIED;
use super::transaction::overlay::Overlay;
use super::transaction::state::State;
use super::transaction::work::WorkBytes;

/// The entry being applied. As a [`View`], it shows the rows after all earlier writes, including its
/// own.
pub struct Transaction<'a> {
    /// The state machine. Its `applied` already refers to this entry.
    pub state: &'a mut State,
    pub rows: Overlay<'a>,
    pub pins_changed: bool,
    pub nodes_changed: bool,
    /// Whether the entry asks for a content digest.
    pub digest_due: bool,
    /// Whether the entry gives the jobs of the leader new work.
    pub starts_work: bool,
    /// The garbage that the entry has deleted.
    pub purged: Purged,
    /// The client whose command is executed; None: a node's own command, which has all permissions.
    pub client: Option<Arc<RegisteredClient>>,
    /// Bytes of old values that the entry has read and parsed.
    pub work_bytes: WorkBytes,
    pub ledger: Ledger,
}

impl<'a> Transaction<'a> {
    /// Begins the entry with this index. It must end with `close`.
    pub fn at(state: &'a mut State, mut rows: Overlay<'a>, index: Index) -> Self {
        rows.chain = state.applied.chain;
        state.applied.index = index;
        Transaction {
            state,
            rows,
            pins_changed: false,
            nodes_changed: false,
            digest_due: false,
            starts_work: false,
            purged: Purged::default(),
            client: None,
            work_bytes: WorkBytes::default(),
            ledger: Ledger::default(),
        }
    }

    /// This entry's index.
    pub fn index(&self) -> Index {
        self.state.applied.index
    }

    /// This entry's commit time.
    pub fn time(&self) -> CommitTime {
        self.state.applied.time
    }

    /// Resolves the revisions that depend on the time of this entry, which the rows of the state do
    /// not contain yet. A duration before now becomes a time, and a time since the previous entry
    /// becomes the index of that entry.
    pub fn earlier(&self, revision: &Revision) -> Result<Revision, StateError> {
        let now_unix_ms = self.time().unix.as_millis();
        let unix_ms = match revision {
            Revision::Time(time) if *time <= now_unix_ms => *time,
            Revision::Ago(ms) => now_unix_ms.saturating_sub(*ms),
            Revision::Within(ms) => {
                let passed = self.time().since(APPLIED.read(&self.rows)?.time);
                return Ok(Revision::Within(ms.saturating_sub(passed.ms)));
            }
            other => return Ok(other.clone()),
        };
        let previous = APPLIED.read(&self.rows)?;
        if unix_ms >= previous.time.unix.as_millis() {
            return Ok(Revision::Index(previous.index));
        }
        Ok(Revision::Time(unix_ms))
    }

    /// Runs the work atomically: if it is refused, the rows, the counters and the register are rolled
    /// back. The cached nodes and pins are not, so change those only after the last check.
    pub fn attempt<T>(
        &mut self,
        work: impl FnOnce(&mut Self) -> Result<T, RequestError>,
    ) -> Result<T, RequestError> {
        let savepoint = self.rows.savepoint();
        let counters = self.state.counters.clone();
        let register = self.state.register.clone();

        let result = work(self);
        if result.is_err() {
            self.rows.roll_back(savepoint);
            self.state.counters = counters;
            self.state.register = register;
            self.ledger = Ledger::default();
        }
        result
    }

    pub fn collection(&self, name: &CollectionName) -> Result<CollectionEntry, RequestError> {
        catalog::collection(&self.rows, name)
    }

    pub fn layer(&self, id: LayerId) -> Result<Layer, StateError> {
        catalog::layer(&self.rows, id)
    }

    pub fn descriptor(&self, id: CollectionId) -> Result<Descriptor, StateError> {
        catalog::newest_descriptor(&self.rows, id)
    }

    pub fn commit(&self) -> Commit {
        Commit { index: self.index(), time: self.time() }
    }

    /// The name of the client whose command is executed; empty for a node.
    pub fn client_name(&self) -> &str {
        self.client.as_ref().map_or("", |client| client.name.as_str())
    }

    /// Counts work on range deletions, tags or the rows of merges. Returns `bytes`, for the
    /// budget of the caller.
    pub fn count_metadata(&self, bytes: u64) -> u64 {
        self.work_bytes.add(bytes as usize);
        bytes
    }

    pub fn has_accounts(&self) -> bool {
        self.state.counters.quotas > 0
    }

    /// Lets this entry exceed each quota by `bytes`, but at most by the size of that quota.
    pub fn allow_overdraft(&mut self, bytes: u64) {
        self.ledger.overdraft_bytes = bytes;
    }
}

impl Writer for Transaction<'_> {
    fn put_bytes(&mut self, family: Family, key: Vec<u8>, value: Vec<u8>) {
        self.rows.put_bytes(family, key, value);
    }

    fn delete_bytes(&mut self, family: Family, key: Vec<u8>) {
        self.rows.delete_bytes(family, key);
    }
}

impl View for Transaction<'_> {
    fn reader(&self) -> Option<&RegisteredClient> {
        self.rows.reader()
    }

    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>, KvError> {
        self.rows.get(family, key)
    }

    fn cursor<'a>(&'a self, family: Family) -> Box<dyn Cursor + 'a> {
        self.rows.cursor(family)
    }

    fn cursor_before<'a>(&'a self, family: Family, end: &[u8]) -> Box<dyn Cursor + 'a> {
        self.rows.cursor_before(family, end)
    }

    fn version_cursor<'a>(&'a self) -> Box<dyn Cursor + 'a> {
        self.rows.version_cursor()
    }
}

/// The largest overdraft: the size of the quota itself.
pub const FULL_OVERDRAFT: u64 = u64::MAX;

/// The exceptions that the running command has asked for.
#[derive(Default)]
pub struct Ledger {
    pub tombstone_bytes: BTreeMap<CollectionId, u64>,
    pub overdraft_bytes: u64,
}

/// Exempts a tombstone from the quota: it is charged, but never causes a refusal.
pub fn exempt_tombstone(tx: &mut Transaction<'_>, id: CollectionId, key_bytes: u64) {
    if tx.has_accounts() {
        *tx.ledger.tombstone_bytes.entry(id).or_default() += key_bytes + VERSION_OVERHEAD_BYTES;
    }
}
