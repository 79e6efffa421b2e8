//! Rows of quotas. `features/quotas` explains them.

use bincode::{BorrowDecode, Encode};

/// A quota with its exact use; its pattern is the key. See `features/quotas`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, BorrowDecode)]
pub struct Account {
    pub bytes_max: u64,
    pub charge: Charge,
}

/// What namespaces are charged, or a change of that. Files can share content, so the sum of their sizes
/// can exceed 64 bits.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Encode, BorrowDecode)]
pub struct Charge {
    pub stored_bytes: i128,
    pub uploaded_bytes: i128,
    pub metadata_bytes: i128,
    pub change_bytes: i128,
    pub deleted_bytes: i128,
}

/// The lengths of the prefixes that have an account, ascending.
#[derive(Clone, PartialEq, Eq, Debug, Default, Encode, BorrowDecode)]
pub struct PrefixLengths(pub Vec<u8>);

/// The name under which a replication began to receive a collection that is not published yet. The
/// id of the collection is the key.
#[derive(Clone, PartialEq, Eq, Debug, Encode, BorrowDecode)]
pub struct Incoming {
    pub namespace: String,
    pub name: String,
}

/// A chunk that a namespace has sent, and has not used yet; namespace and digest are the key.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, BorrowDecode)]
pub struct Upload {
    pub bytes: u64,
    /// Monotonic time of the last renewal.
    pub since_ms: u64,
}
