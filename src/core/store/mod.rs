//! The store: the replicated state machine with its namespaces, collections, records, sessions and
//! nodes. It turns committed entries into writes to the state database, and answers reads from views
//! of that database.
//!
//! It is deterministic. All replicas that apply the same entries store the same rows, however the
//! entries are batched: nothing here reads a clock, draws a random number or depends on the order of
//! a hash map. It does not depend on Raft or the network, and its caller writes the batch.
//!
//! | to | see |
//! |---|---|
//! | apply an entry | `State::apply`, `apply.rs` |
//! | find what a command needs and does | `commands/` |
//! | see what a command can use | `transaction.rs` |
//! | see where features take part | `hooks.rs` |
//! | write records | `write/` |
//! | find the keys that a version has written | `change_log.rs` |
//! | find the records that expire at an index | `expiries/` |
//! | read records, or what is known about collections | `read/` |
//! | create, clone, materialize, retain and drop collections | `collections/` |
//! | let only merges change a namespace | `protection.rs` |
//! | expire what has a TTL | `deadlines.rs` |
//! | publish the writes of many entries atomically | `visibility/` |
//! | check permissions | `permissions.rs`, `namesakes.rs` |
//! | collect garbage | `gc/` |
//! | know which formats entries write | `feature_level.rs` |
//! | find the rows of all this | `key/`, `rows.rs`, `catalog.rs` |

pub(crate) mod apply;
pub(crate) mod audit;
pub(crate) mod catalog;
pub(crate) mod change_log;
pub(crate) mod collections;
pub(crate) mod commands;
pub(crate) mod commits;
pub(crate) mod deadlines;
pub(crate) mod error;
pub(crate) mod expiries;
mod feature_level;
pub mod gaps;
pub(crate) mod gc;
mod genesis;
pub(crate) mod hooks;
pub(crate) mod idempotency;
pub(crate) mod json;
pub(crate) mod key;
mod keyring;
pub(crate) mod membership;
pub(crate) mod namesakes;
pub(crate) mod overlay;
pub(crate) mod permissions;
mod pins;
pub(crate) mod protection;
pub mod read;
mod rivals;
pub mod sessions;
pub(crate) mod sizes;
pub mod stored;
pub mod table;
pub mod tables;
pub(crate) mod tokens;
pub(crate) mod transaction;
pub(crate) mod visibility;
pub(crate) mod work;
pub(crate) mod write;

#[cfg(test)]
mod fuzz;
#[cfg(test)]
pub(crate) mod testing;
#[cfg(test)]
pub(crate) mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use ratoon_model::kv::{Batch, View};
use ratoon_model::proto::internal::v1::ChainMark;
use ratoon_model::types::{
    ClusterId, CommitTime, Committed, ConfState, EncodedResponse, Failure, FeatureLevel, Index,
    Node, NodeId, Pin, Purged, Register, Term,
};

use self::overlay::Overlay;
use self::stored::Counters;
use crate::store::tables::{APPLIED, COUNTERS, SESSIONS};

pub use hooks::Features;

pub use apply::to_committed;
pub use commands::{Plan, PlannedRequest};
pub use error::{RequestError, StateError};
pub use feature_level::{load_supported, require_supported};
pub use gc::{Planner, Step, StepSizes};
pub use genesis::{DEFAULT_NAMESPACE, Genesis, genesis};
pub use overlay::chained;

/// The state machine. Caches the rows that nearly every entry needs, including changes whose batch
/// is not written yet.
///
/// Discard it after an `Err` of `apply`, which may have applied half of an entry.
#[derive(Clone, PartialEq, Debug)]
pub struct State {
    pub features: &'static Features,
    pub(crate) applied: stored::Applied,
    pub(crate) conf_state: ConfState,
    pub(crate) cluster: ClusterId,
    pub(crate) counters: Counters,
    pub(crate) nodes: BTreeMap<NodeId, Node>,
    /// The register of clients and keys. It is shared with readers, and copied when it changes.
    pub(crate) register: Arc<Register>,
    /// The pins, by receiver.
    pub(crate) pins: BTreeMap<NodeId, Pin>,
    /// The sessions of each client by the index of their last use, which is the order of eviction.
    pub(crate) session_uses: BTreeMap<String, BTreeSet<(Index, u64)>>,
}

#[derive(Clone, PartialEq, Debug)]
pub struct Outcome {
    /// Index at which the command was executed, which is the version of its writes. Lower than the
    /// entry's index if the entry retries a command of a session.
    pub index: Index,
    /// The result of the command, which is the same on every replica.
    pub reply: Result<EncodedResponse, Failure>,
    /// Whether `pins()` may have changed.
    pub pins_changed: bool,
    /// Whether `nodes()` may have changed.
    pub nodes_changed: bool,
    /// Whether a content digest is due. Every replica then keeps a view at this index, so that the
    /// replicas can be compared.
    pub digest_due: bool,
    /// Whether the jobs of the leader have new work.
    pub starts_work: bool,
    /// The garbage that the entry has deleted.
    pub purged: Purged,
}

impl State {
    /// The state machine at the applied index of `view`, at any feature level. A node uses
    /// `load_supported`.
    pub fn load(view: &dyn View, features: &'static Features) -> Result<State, StateError> {
        let mut session_uses: BTreeMap<String, BTreeSet<(Index, u64)>> = BTreeMap::new();
        for row in SESSIONS.scan().rows(view) {
            let (id, session) = row?;
            session_uses.entry(session.client).or_default().insert((session.last_use, id));
        }
        let clients = read::clients(view)?.into_iter();
        let clients = clients.map(|client| (client.name.clone(), Arc::new(client))).collect();
        let (cluster, keyring) = read::cluster(view)?;
        let mut register = Register { keyring: Arc::new(keyring), clients, ..Register::default() };
        features.all.iter().try_for_each(|feature| feature.load_register(view, &mut register))?;

        Ok(State {
            features,
            cluster,
            applied: APPLIED.read(view)?,
            conf_state: read::conf_state(view)?,
            counters: COUNTERS.read(view)?,
            nodes: read::nodes(view)?.into_iter().map(|node| (node.id, node)).collect(),
            pins: read::pins(view)?.into_iter().map(|pin| (pin.receiver, pin)).collect(),
            register: Arc::new(register),
            session_uses,
        })
    }

    /// Applies the next committed entry: adds its writes to `batch`, which the caller writes to the
    /// store behind `view` at any time.
    ///
    /// Several entries may share a batch, and any batch may be the last before a crash: each entry
    /// also writes its own index. `batch` must contain exactly the writes of earlier entries that
    /// are not yet in `view`.
    pub fn apply(
        &mut self,
        view: &dyn View,
        batch: &mut Batch,
        committed: &Committed,
    ) -> Result<Outcome, StateError> {
        apply::apply(self, Overlay::new(view, batch), committed)
    }

    pub fn applied(&self) -> Index {
        self.applied.index
    }

    pub fn feature_level(&self) -> FeatureLevel {
        self.counters.feature_level
    }

    pub fn mark(&self) -> ChainMark {
        ChainMark { index: self.applied.index, chain: self.applied.chain }
    }

    pub fn applied_term(&self) -> Term {
        self.applied.term
    }

    /// Membership at the applied index.
    pub fn conf_state(&self) -> &ConfState {
        &self.conf_state
    }

    pub fn cluster(&self) -> ClusterId {
        self.cluster
    }

    /// Commit time of the last applied entry.
    pub fn time(&self) -> CommitTime {
        self.applied.time
    }

    /// How far the time of day has stepped forward without a confirmation.
    pub fn clock_unconfirmed_ms(&self) -> u64 {
        self.applied.clock.unconfirmed_ms()
    }

    pub fn register(&self) -> &Arc<Register> {
        &self.register
    }

    /// All pins, by receiver.
    pub fn pins(&self) -> Vec<Pin> {
        self.pins.values().cloned().collect()
    }

    /// All enrolled nodes, by id.
    pub fn nodes(&self) -> Vec<Node> {
        self.nodes.values().cloned().collect()
    }
}
