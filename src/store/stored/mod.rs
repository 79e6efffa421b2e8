//! Values of the rows of the state database, one struct per kind of row. `tables.rs` has the
//! keys.
//!
//! They are separate from the domain types, because a change of a stored type requires a new format
//! number. `tests.rs` has golden bytes of every format.

mod catalog;
mod changes;
mod charge;
mod clients;
mod cluster;
mod layers;
mod outcome;
mod visibility;

use bincode::{BorrowDecode, Encode};
use ratoon_model::codec::DecodeError;
use ratoon_model::codec::versions::{INCREMENTED_FORMAT, STAMPED_FORMAT};

pub use ratoon_model::codec::rows::{
    Applied, ClockSteps, Node, OwnedRow, Row, UnconfirmedStep, decode, encode,
};
pub use ratoon_model::types::{CommitTime, RunningTime};

pub use catalog::*;
pub use changes::*;
pub use charge::*;
pub use clients::*;
pub use cluster::*;
pub use layers::*;
pub use visibility::*;

ratoon_model::formats! {
    ConfState = "conf state row", 1;
    Cluster = "cluster row", 3;
    Counters = "counters row", 19;
    Namespace = "namespace row", 3;
    Incoming = "incoming row", 1;
    Upstream = "upstream row", 1;
    CollectionEntry = "collection row", 5;
    Descriptor = "descriptor row", 3;
    Layer = "layer row", 9;
    Loans = "loans row", 1;
    Retention = "retention row", 2;
    Tag = "tag row", 3;
    AtIndex = "index row", 1;
    Priority = "priority", 1;
    TimeRow = "time row", 1;
    Pin = "pin row", 1;
    Token = "token row", 4;
    Client = "client row", 1;
    AuditEntry = "audit row", 1;
    AuditShare = "audit share row", 1;
    Session = "session row", 2;
    UsedKey = "idempotency key row", 1;
    StampedRecord<'_> = "record row", STAMPED_FORMAT;
    IncrementedRecord<'_> = "record row", INCREMENTED_FORMAT;
    Publication = "publication row", 1;
    Arrival = "arrival row", 1;
    ChangeGroup<'_> = "change row", 2;
    RangeEnd = "range row", 1;
    Cover = "cover row", 1;
    RangeBounds = "range bounds row", 1;
    Watermark = "watermark row", 1;
    CollectionEvent = "event row", 2;
    Deadline = "deadline row", 1;
    Encoded = "message row", 1;
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Encode, BorrowDecode)]
pub struct Commit {
    pub index: u64,
    pub time: CommitTime,
}

/// The index of the removal of a node, of the drop of a collection, or of the start of a window.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, BorrowDecode)]
pub struct AtIndex {
    pub index: u64,
}

/// A protobuf message, for rows that consist mostly of parts of other messages.
#[derive(Clone, PartialEq, Eq, Debug, Encode, BorrowDecode)]
pub struct Encoded(pub Vec<u8>);
