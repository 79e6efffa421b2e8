//! Helpers for the tests of the rules in this module. `tests/interfaces/s3` sends signed requests to a node.
#![allow(clippy::unwrap_used)]

use hyper::HeaderMap;
use ratoon_core::FEATURES;
use ratoon_core::store::{Genesis, State, genesis};
use ratoon_model::codec::{encode_entry, encode_request};
use ratoon_model::kv::Batch;
use ratoon_model::storage::StateStorage;
use ratoon_model::storage::memory::MemoryState;
use ratoon_model::types::{
    Addresses, ClusterId, ClusterTime, Command, Committed, Keyring, Node, NodeId, Payload,
    RegisteredClient, UnixTime,
};

use super::error::Outcome;

/// The S3 error code, or `OK`.
pub(super) fn code<T>(outcome: Outcome<T>) -> String {
    outcome.map_or_else(|refusal| refusal.0.code().as_str().to_owned(), |_| "OK".to_owned())
}

pub(super) fn headers(pairs: &[(&str, &str)]) -> HeaderMap {
    pairs.iter().map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap())).collect()
}

/// The state of a new cluster that has applied these commands.
pub(super) fn state_after(feature_level: u32, commands: Vec<Command>) -> MemoryState {
    let id = NodeId(1);
    let first = genesis(&Genesis {
        cluster: ClusterId([1; 16]),
        node: Node {
            id,
            addresses: Addresses::default(),
            learner: false,
            lacks_packs: false,
            priority: 0,
        },
        keyring: Keyring::of_node((id, [0; 32])),
        created_at: UnixTime::from_millis(1),
        client: RegisteredClient::first([0; 32]),
        feature_level,
    });
    let store = MemoryState::new();
    store.write(&first).unwrap();
    let mut state = State::load(&store.latest(), FEATURES).unwrap();
    for command in commands {
        let payload = Payload::Command(encode_entry(
            ClusterTime::from_millis(1),
            &encode_request(&command.into()),
        ));
        let entry = Committed { index: state.applied() + 1, term: state.applied_term(), payload };
        let mut batch = Batch::default();
        state.apply(&store.latest(), &mut batch, &entry).unwrap().reply.unwrap();
        store.write(&batch).unwrap();
    }
    store
}
