//! The part of the state that the state machine keeps in memory.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use ratoon_model::proto::internal::v1::ChainMark;
use ratoon_model::types::{
    Capability, ClusterId, CommitTime, ConfState, FeatureLevel, Index, Node, NodeId, Pin, Register,
    Term,
};

use super::hooks::Features;
use crate::stored::{self, Counters};

/// The state machine. Caches the rows that nearly every entry needs, including changes whose batch
/// is not written yet.
///
/// Discard it after an `Err` of `apply`, which may have applied half of an entry.
#[derive(Clone, PartialEq, Debug)]
pub struct State {
    pub features: &'static Features,
    pub applied: stored::Applied,
    pub conf_state: ConfState,
    pub(crate) cluster: ClusterId,
    pub counters: Counters,
    pub nodes: BTreeMap<NodeId, Node>,
    /// The register of clients and keys. It is shared with readers, and copied when it changes.
    pub register: Arc<Register>,
    /// The pins, by receiver.
    pub(crate) pins: BTreeMap<NodeId, Pin>,
    /// The sessions of each client by the index of their last use, which is the order of eviction.
    pub session_uses: BTreeMap<String, BTreeSet<(Index, u64)>>,
}

impl State {
    pub fn applied(&self) -> Index {
        self.applied.index
    }

    pub fn feature_level(&self) -> FeatureLevel {
        self.counters.feature_level
    }

    pub fn has(&self, capability: Capability) -> bool {
        capability.is_in(self.feature_level())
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
    pub fn clock_unconfirmed(&self) -> Duration {
        self.applied.clock.unconfirmed()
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
