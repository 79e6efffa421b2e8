//! The values of rows: bincode behind a version byte. The store and its features declare their own
//! rows; these are the few that the storage reads, too.

use bincode::{BorrowDecode, Encode};
use ratoon_api::proto::DecodeError;

use super::local;
use crate::types::{self, ClusterTime, CommitTime, NodeId, Term};

pub trait Row: Encode {
    /// Name of the row in errors.
    const WHAT: &'static str;
    /// The version byte that this release writes.
    const FORMAT: u8;
}

/// A row that does not borrow from its bytes.
pub trait OwnedRow: Row + for<'a> BorrowDecode<'a, ()> {}

impl<T: Row + for<'a> BorrowDecode<'a, ()>> OwnedRow for T {}

pub fn encode<T: Row>(row: &T) -> Vec<u8> {
    local::encode(T::FORMAT, row)
}

pub fn decode<'a, T: Row + BorrowDecode<'a, ()>>(bytes: &'a [u8]) -> Result<T, DecodeError> {
    local::decode(T::WHAT, T::FORMAT, bytes)
}

/// Implements [`Row`]: `Type = "its name in errors", format;`.
///
/// Once a format is released, a new one needs a new feature level, and the old one must stay
/// readable.
#[macro_export]
macro_rules! formats {
    ($($row:ty = $what:literal, $format:expr;)*) => {
        $(impl $crate::codec::rows::Row for $row {
            const WHAT: &'static str = $what;
            const FORMAT: u8 = $format;
        })*
    };
}

formats! {
    Applied = "applied row", 3;
    Node = "node row", 4;
}

/// How far the log has been applied.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, BorrowDecode)]
pub struct Applied {
    pub index: u64,
    pub term: Term,
    pub time: CommitTime,
    pub clock: ClockSteps,
    /// The hash of all writes so far: see `store::chained`.
    pub chain: u64,
}

impl Applied {
    /// Its key in the family `Meta`. The storage reads this row to learn what is durable.
    pub const KEY: &[u8] = &[0x01];
}

/// The key of the store's counters in the family `Meta`.
pub const COUNTERS_KEY: &[u8] = &[0x04];

/// The feature level in a row of the counters, which begin with it in every format.
pub fn feature_level_in(counters: &[u8]) -> Option<types::FeatureLevel> {
    let decoded = bincode::decode_from_slice(counters.get(1..)?, bincode::config::standard());
    decoded.ok().map(|(level, _)| level)
}

/// Earlier steps of the time of day, as far as they matter later.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Encode, BorrowDecode)]
pub struct ClockSteps {
    /// Monotonic time of the last change of the difference between the clocks; 0: none.
    pub era_began: ClusterTime,
    /// How far the time of day was set back. Forward steps only undo that, until they add up to
    /// this.
    pub behind_ms: u64,
    /// Forward steps that are not confirmed yet, the oldest first.
    pub unconfirmed: [UnconfirmedStep; 2],
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Encode, BorrowDecode)]
pub struct UnconfirmedStep {
    /// The size of the step; 0: there is no step.
    pub by_ms: u64,
    /// Monotonic time of the last forward step that was added to `by_ms`.
    pub since: ClusterTime,
}

/// An enrolled node; its id is the key.
#[derive(Clone, PartialEq, Eq, Debug, Encode, BorrowDecode)]
pub struct Node {
    /// Raft endpoint.
    pub raft: String,
    /// Bulk endpoint.
    pub bulk: String,
    /// Client API.
    pub api: String,
    pub name: String,
    /// Version of the three addresses and the name.
    pub version: u64,
    /// Whether the node stays a learner until an operator promotes it.
    pub learner: bool,
    pub lacks_packs: bool,
}

impl From<&types::Node> for Node {
    fn from(node: &types::Node) -> Self {
        let types::Addresses { raft, bulk, api, name, version } = node.addresses.clone();
        Node {
            raft,
            bulk,
            api,
            name,
            version,
            learner: node.learner,
            lacks_packs: node.lacks_packs,
        }
    }
}

impl Node {
    /// Converts the row whose key is `id`. The priority has a row of its own.
    pub fn into_node(self, id: NodeId) -> types::Node {
        let Node { raft, bulk, api, name, version, learner, lacks_packs } = self;
        types::Node {
            id,
            addresses: types::Addresses { raft, bulk, api, name, version },
            learner,
            lacks_packs,
            priority: 0,
        }
    }
}
