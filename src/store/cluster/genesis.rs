//! The initial state of a cluster.
//!
//! Its index is 1, so the Raft log begins at index 2. Every node that joins later starts from a
//! snapshot: if it replayed the log from an empty state, the entry that adds it would fail.

use ratoon_model::codec::keys::encode_keyring;
use ratoon_model::kv::Batch;
use ratoon_model::limits::ADDRESS_BYTES_MAX;
use ratoon_model::types::{
    ClusterId, CommitTime, ConfState, FeatureLevel, Index, Keyring, Name, Node, RegisteredClient,
    Term, UnixTime,
};

use crate::commits::put_time;
use crate::stored::{self, Applied, ClockSteps, Counters};
use crate::tables::{APPLIED, CLIENTS, CLUSTER, CONF_STATE, COUNTERS, NAMESPACES, NODES};

pub use ratoon_model::types::DEFAULT_NAMESPACE;
const GENESIS_INDEX: Index = 1;
const GENESIS_TERM: Term = Term(1);

/// Parameters of a new cluster.
#[derive(Clone, PartialEq, Debug)]
pub struct Genesis {
    pub cluster: ClusterId,
    /// The first node, and the only voter.
    pub node: Node,
    /// The keyring, with the keys of that node.
    pub keyring: Keyring,
    /// The creation time, by the clock of the first node.
    pub created_at: UnixTime,
    /// The first client, which needs the grant admin.
    pub client: RegisteredClient,
    pub feature_level: FeatureLevel,
}

/// All rows of the genesis state, for an empty store: index 1, term 1, one voter, and the namespace
/// `default`.
pub fn genesis(genesis: &Genesis) -> Batch {
    let Genesis { cluster, node, keyring, created_at, client, feature_level } = genesis;
    assert!(client.is_administrator(), "the first client is an administrator");
    assert!(node.id.0 != 0, "id 0 means no node in raft");
    assert!(keyring.node(node.id).is_some() && keyring.last_node == node.id.0);
    for address in [&node.addresses.raft, &node.addresses.bulk, &node.addresses.api] {
        assert!(address.len() <= ADDRESS_BYTES_MAX, "the configuration limits addresses");
    }

    let default =
        Name::parse("namespace", DEFAULT_NAMESPACE).expect("the constant is a valid name");
    let conf_state = ConfState { voters: vec![node.id.0], ..ConfState::default() };

    let mut batch = Batch::default();
    let row = stored::Cluster {
        id: cluster.0,
        created_at: *created_at,
        keyring: encode_keyring(keyring),
        gaps: Vec::new(),
    };
    CLUSTER.put(&mut batch, &(), &row);
    CONF_STATE.put(&mut batch, &(), &(&conf_state).into());
    NODES.put(&mut batch, &node.id, &node.into());
    CLIENTS.put(&mut batch, &client.name, &client.into());

    let namespace = stored::Namespace {
        created_index: GENESIS_INDEX,
        created_at: *created_at,
        ..stored::Namespace::default()
    };
    NAMESPACES.put(&mut batch, &default, &namespace);
    let feature_level = *feature_level;
    let counters = Counters { feature_level, namespaces: 1, next_layer: 1, ..Counters::default() };
    COUNTERS.put(&mut batch, &(), &counters);

    let applied = Applied {
        index: GENESIS_INDEX,
        term: GENESIS_TERM,
        time: CommitTime::new(*created_at),
        clock: ClockSteps::default(),
        chain: 0,
    };
    put_time(&mut batch, &applied);
    APPLIED.put(&mut batch, &(), &applied);
    batch
}
