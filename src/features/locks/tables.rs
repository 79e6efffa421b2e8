//! The tables of locks.

use bincode::{BorrowDecode, Encode};
use bytes::Bytes;
use ratoon_model::types::{CollectionName, LockName, Name, Risk, UnixTime};
use ratoon_store::stored::Charge;
use ratoon_store::table::{AnyTable, Charges, Fate, Table};

pub const ALL: &[&dyn AnyTable] = &[&LOCKS, &LOCK_COUNTS];

pub const LOCKS: Table<LockKey, Lock> =
    Table::of_rows(0x3d, Fate::Shown(Risk::Locks, |key, _| vec![name_of(key).to_string()]))
        .charged(charges);
/// By the name of the client.
pub const LOCK_COUNTS: Table<Name, LockCount> = Table::of_rows(0x3e, Fate::Kept);

pub type LockKey = (CollectionName, Bytes);

/// The last holder of a lock; its name is the key. The lock expires at its deadline.
#[derive(Default, Clone, PartialEq, Eq, Debug, Encode, BorrowDecode)]
pub struct Lock {
    /// The fencing token; 0: nobody can renew the lock.
    pub fence: u64,
    /// The time from a renewal to the deadline.
    pub reserved_ms: u64,
    /// The client that has acquired it; empty: a node.
    pub client: String,
    /// What the holder has said about itself.
    pub holder: String,
    pub acquired_at: UnixTime,
}

/// The number of a client's locks; the name of the client is the key.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Encode, BorrowDecode)]
pub struct LockCount(pub u64);

ratoon_model::formats! {
    Lock = "lock row", 2;
    LockCount = "lock count row", 1;
}

pub fn key_of(name: &LockName) -> LockKey {
    (name.collection.clone(), name.key.clone())
}

pub fn name_of((collection, key): LockKey) -> LockName {
    LockName { collection, key }
}

/// The name of a lock counts three times, because the two rows of its deadline repeat it.
fn charges(key: LockKey, _: Lock) -> Charges {
    let charge = Charge::of_metadata(3 * LOCKS.encode_key(&key).len());
    vec![(key.0.namespace, charge)]
}
