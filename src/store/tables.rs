//! The tables of the store. `stored/` has their values, and docs/internals/data_layout.md explains
//! them.
//!
//! The versions of records and the change log are too hot for tables: `key/records.rs` builds their
//! keys, and `stored` decodes their values without a copy.

use std::cmp::Reverse;

use bytes::Bytes;
use ratoon_model::kv::Family;
use ratoon_model::proto::internal::v1::{Incarnation, LogRow, SetBacks, SourceClock};
use ratoon_model::types::{
    ClusterTime, CollectionId, CollectionName, Index, LayerId, Name, NodeId, Risk, Scope,
};

use super::key::{Expiring, RetainedBy, UserKey};
use super::stored::{
    Applied, Arrival, AtIndex, AuditEntry, AuditShare, Charge, Client, Cluster, CollectionEntry,
    CollectionEvent, ConfState, Counters, Cover, Deadline, Descriptor, Encoded, Incoming, Layer,
    Loans, Namespace, Node, Pin, Priority, Publication, RangeBounds, RangeEnd, Retention, Session,
    Tag, TimeRow, Token, Upstream, UsedKey, Watermark,
};
use super::table::Fate::{Deleted, Kept, Shown};
use super::table::{AnyTable, Charges, KeyRange, Table};

#[rustfmt::skip]
pub const ALL: &[&dyn AnyTable] = &[
    &APPLIED, &CONF_STATE, &CLUSTER, &COUNTERS, &TIMES,
    &NODES, &REMOVED_NODES, &PRIORITIES, &PINS, &JOIN_TOKENS, &INCARNATIONS, &DISMISSED_COPIES,
    &CLIENTS, &SESSIONS, &KEYED_ANSWERS, &USED_KEYS,
    &DATA_AUDIT, &ACCESS_AUDIT, &CLONE_AUDIT, &AUDIT_SHARES,
    &NAMESPACES, &COLLECTIONS, &DESCRIPTORS, &DROPPED, &INCOMING, &UPSTREAMS, &EVENTS,
    &LAYERS, &LOANS, &RANGES, &COVERS, &RANGE_BOUNDS, &RETENTIONS, &TAGS, &LOG, &DEADLINES, &DUE,
    &WATERMARKS, &WINDOWS, &PUBLICATIONS, &ARRIVALS,
    &STORED_EXPIRIES, &COLLECTED_EXPIRIES, &TRIMMED_EXPIRIES, &EXPIRY_CURSORS, &TIME_SET_BACKS,
    &SET_BACKS, &SOURCE_CLOCKS,
];

// ---- The cluster. A takeover rewrites the first four.

pub const APPLIED: Table<(), Applied> = Table::of_rows(0x01, Kept);
pub const CONF_STATE: Table<(), ConfState> = Table::of_rows(0x02, Kept);
pub const CLUSTER: Table<(), Cluster> = Table::of_rows(0x03, Kept);
pub const COUNTERS: Table<(), Counters> = Table::of_rows(0x04, Kept);

/// The milliseconds of the monotonic clock in which entries were committed.
pub const TIMES: Table<ClusterTime, TimeRow> = Table::of_family(Family::Times, Kept);

pub const NODES: Table<NodeId, Node> = Table::of_rows(0x20, Deleted);
/// The index of each removal.
pub const REMOVED_NODES: Table<NodeId, AtIndex> = Table::of_rows(0x21, Kept);
pub const PRIORITIES: Table<NodeId, Priority> = Table::of_rows(0x2d, Deleted);
/// By receiver.
pub const PINS: Table<NodeId, Pin> = Table::of_rows(0x22, Deleted);
/// By the hash of their secret.
pub const JOIN_TOKENS: Table<[u8; 32], Token> = Table::of_rows(0x23, Deleted);
/// By the index at which they began, the newest first.
pub const INCARNATIONS: Table<Reverse<Index>, Incarnation> = Table::of_messages(0x7a, Kept);
/// The index of each dismissal, by the id of the copy's incarnation.
pub const DISMISSED_COPIES: Table<u64, AtIndex> = Table::of_rows(0x7b, Deleted);

// ---- Clients. A takeover loses a request together with its effect, so its retry may run again.

pub const CLIENTS: Table<Name, Client> = Table::of_rows(0x24, Shown(Risk::Clients, enabled_client));
pub const SESSIONS: Table<u64, Session> = Table::of_rows(0x30, Kept);
/// Cached responses, by client and idempotency key.
pub const KEYED_ANSWERS: Table<(Name, u64), Session> = Table::of_rows(0x31, Kept);
/// The idempotency keys of each client, numbered in the order of their use.
pub const USED_KEYS: Table<(Name, u64), UsedKey> = Table::of_rows(0x32, Kept);

/// The three parts of the audit log. See `AuditPart`.
pub const DATA_AUDIT: Table<Index, AuditEntry> = Table::of_rows(0x25, Kept);
pub const ACCESS_AUDIT: Table<Index, AuditEntry> = Table::of_rows(0x26, Kept);
pub const CLONE_AUDIT: Table<Index, AuditEntry> = Table::of_rows(0x28, Kept);
/// By the tag of the part, and the name of the client; empty: the nodes.
pub const AUDIT_SHARES: Table<([u8; 1], String), AuditShare> = Table::of_rows(0x29, Kept);

// ---- The catalog. A takeover shows the histories, expiries and deadlines of collections.

pub const NAMESPACES: Table<Name, Namespace> = Table::of_rows(0x10, Kept);
/// The collection that each name refers to now.
pub const COLLECTIONS: Table<CollectionName, CollectionEntry> = Table::of_rows(0x11, Kept);
/// The properties of a collection from an index on, the newest first.
pub const DESCRIPTORS: Table<(CollectionId, Reverse<Index>), Descriptor> =
    Table::of_rows(0x12, Kept);
/// The collections that can still be restored, by their last name, with the index of the drop.
pub const DROPPED: Table<(CollectionName, CollectionId), AtIndex> =
    Table::of_rows(0x14, Shown(Risk::DroppedCollections, |(name, _), _| vec![name.to_string()]));
/// The collections that are being filled, and have no name yet.
pub const INCOMING: Table<CollectionId, Incoming> = Table::of_rows(0x62, Kept);
pub const UPSTREAMS: Table<Scope, Upstream> = Table::of_rows(0x1e, Kept);
/// What happened to collections as a whole.
pub const EVENTS: Table<(Index, CollectionId), CollectionEvent> = Table::of_rows(0x19, Kept);

// ---- Layers, and what retains them. It is harmless if a takeover revives a reference.

pub const LAYERS: Table<LayerId, Layer> = Table::of_rows(0x13, Kept);
pub const LOANS: Table<LayerId, Loans> = Table::of_rows(0x74, Kept).charged(debts);
/// The range deletions of each layer by their start, the newest first.
pub const RANGES: Table<(LayerId, UserKey, Reverse<Index>), RangeEnd> =
    Table::of_family(Family::Ranges, Kept);
/// An index of the range deletions: disjoint pieces of them, by their start. See `read/covers.rs`.
pub const COVERS: Table<(LayerId, Bytes), Cover> = Table::of_rows(0x7c, Kept);
/// A layer has this row if its range deletions are indexed.
pub const RANGE_BOUNDS: Table<LayerId, RangeBounds> = Table::of_rows(0x7d, Kept);
/// Each keeps a layer readable at an index.
pub const RETENTIONS: Table<(LayerId, Index, RetainedBy), Retention> = Table::of_rows(0x15, Kept);
pub const TAGS: Table<(CollectionId, Name), Tag> = Table::of_rows(0x16, Kept);
/// The commit history of each collection, the newest entry first.
pub const LOG: Table<(CollectionId, Reverse<Index>), LogRow> = Table::of_messages(0x52, Kept);

pub const DEADLINES: Table<Expiring, Deadline> = Table::of_rows(0x50, Kept);
/// A secondary index of the deadlines, by their monotonic time.
pub const DUE: Table<(u64, Expiring), Deadline> = Table::of_rows(0x51, Kept);

// ---- Visibility; see `visibility/`.

/// The watermarks and thaws of each layer.
pub const WATERMARKS: Table<(LayerId, Index), Watermark> = Table::of_rows(0x18, Kept);
/// The start of each window, by its end.
pub const WINDOWS: Table<(LayerId, Index), AtIndex> = Table::of_rows(0x53, Kept);
/// The rows of one large write, by the start of its window or by its watermark.
pub const PUBLICATIONS: Table<(LayerId, Index), Publication> = Table::of_rows(0x56, Kept);
pub const ARRIVALS: Table<LayerId, Arrival> = Table::of_rows(0x57, Kept);

// ---- The expiry index; see `expiries/`.

/// The key of a version in the expiry index: its layer, its series and deadline, and its version and
/// user key.
pub type ExpiryFields = (LayerId, (u64, u64), (Index, Bytes));

pub const STORED_EXPIRIES: Table<ExpiryFields, AtIndex> = Table::of_rows(0xa2, Kept);
pub const COLLECTED_EXPIRIES: Table<ExpiryFields, AtIndex> = Table::of_rows(0xa3, Kept);
/// The index up to which the expiries of a layer are trimmed.
pub const TRIMMED_EXPIRIES: Table<LayerId, AtIndex> = Table::of_rows(0xa1, Kept);
/// The row of the expiry index at which the thaw of a layer continues.
pub const EXPIRY_CURSORS: Table<LayerId, Encoded> = Table::of_rows(0xa4, Kept);
/// The index of the last watermark that returned expired records in a layer, or of a page that leads
/// up to such a watermark.
pub const TIME_SET_BACKS: Table<LayerId, AtIndex> = Table::of_rows(0xa5, Kept);
/// The corrections of this cluster's time of day. Read it with `clock::set_backs`.
pub const SET_BACKS: Table<(), SetBacks> = Table::of_messages(0x76, Kept);
/// For the layers that were copied from another cluster, and may show records with a TTL.
pub const SOURCE_CLOCKS: Table<LayerId, SourceClock> = Table::of_messages(0x77, Kept);

/// The versions of all records of a layer.
pub fn records(layer: LayerId) -> KeyRange {
    KeyRange::of_prefix(Family::Records, layer.0.to_be_bytes().to_vec())
}

/// What the loans of a layer cost the borrowers.
pub fn debts(_: LayerId, loans: Loans) -> Charges {
    let debt = |(namespace, bytes): (String, u64)| {
        let charge = Charge { stored_bytes: bytes.into(), ..Charge::default() };
        Some((Name::parse("namespace", &namespace).ok()?, charge))
    };
    loans.debts.into_iter().filter_map(debt).collect()
}

fn enabled_client(name: Name, client: Client) -> Vec<String> {
    Vec::from_iter((!client.disabled).then(|| format!("{name} ({})", client.grants.join(" "))))
}
