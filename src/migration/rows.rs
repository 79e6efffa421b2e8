//! The rows whose encoding differs between level 3 and level 4. Each old type has the fields of its
//! successor, which explains them, except where a comment says otherwise.

use bincode::BorrowDecode;
use bytes::Bytes;
use ratoon_core::features::locks::tables::{LOCKS, Lock};
use ratoon_core::features::watches::tables::{MirrorReport, SLOTS, Slot};
use ratoon_model::codec::local;
use ratoon_model::kv::{Batch, Family, View};
use ratoon_model::proto::v1;
use ratoon_model::storage::StateStorage;
use ratoon_model::types::{
    ClusterTime, Code, CollectionId, CommitTime, EncodedResponse, FeatureLevel, Index, LayerId,
    RunningTime, UnixTime,
};
use ratoon_storage::StateDb;
use ratoon_store::StateError;
use ratoon_store::commits::known_time_of;
use ratoon_store::stored::{self, *};
use ratoon_store::table::{AnyTable, Fate, Table};
use ratoon_store::tables::{CLIENTS, COUNTERS, KEYED_ANSWERS, LAYERS, NAMESPACES, NODES, SESSIONS};

use crate::messages::ChunkRow;
use crate::{BATCH_BYTES, NEW_LEVEL};

/// The retention holds, by the index of the entry that opened them.
pub const HOLDS: Table<Index, Hold> = Table::of_rows(0x17, Fate::Kept);
/// The index at which a cluster of level 1 or 2 was finalized to level 3.
pub const FINALIZED: Table<(), AtIndex> = Table::of_rows(0x2c, Fate::Kept);
/// The layers whose expiry index may lack the versions from before that.
pub const UNINDEXED: Table<LayerId, AtIndex> = Table::of_rows(0xa0, Fate::Kept);

const COUNTERS_FORMAT: u8 = 17;

#[derive(bincode::Encode, BorrowDecode)]
pub struct Hold {
    pub collection_id: CollectionId,
    pub index: Index,
    pub layer: LayerId,
    pub expires: RunningTime,
    /// The growth of the layer at which the hold ended, and the layer's size at its start.
    pub growth: (u64, u64),
    pub client: String,
}

ratoon_model::formats! {
    Hold = "hold row", 2;
}

#[derive(BorrowDecode)]
struct OldCounters {
    feature_level: FeatureLevel,
    namespaces: u64,
    collections: u64,
    next_layer: u64,
    _holds: u64,
    audited: [u64; 3],
    _audit_trimmed_to: [u64; 3],
    busy_until: Vec<(String, ClusterTime)>,
    events: u64,
    events_trimmed_to: u64,
    lag_guards: Vec<LagGuard>,
    quotas: u64,
    horizons: Horizons,
    protected_namespaces: u64,
}

#[derive(BorrowDecode)]
pub struct OldNamespace {
    created_index: u64,
    created_at: UnixTime,
    /// With the index up to which the clone has received the collections of its source.
    pub source: Option<(SourceNamespace, Index)>,
    guests: Vec<String>,
    rearranged_index: u64,
    protected_index: u64,
}

#[derive(BorrowDecode)]
struct OldLayer {
    collection_id: CollectionId,
    below: Vec<LayerRef>,
    closed_at: Option<u64>,
    settings: Settings,
    counts: Counts,
    stored: LayerStored,
    gc_horizon: Commit,
    passed_at: ClusterTime,
    /// With the index at which the pass began.
    pass: Option<(Index, Pass)>,
    copies: Copies,
    retentions: u64,
    changes: ChangeLog,
    frozen: Option<Frozen>,
    staging: Option<Staging>,
    type_bytes: u64,
}

#[derive(BorrowDecode)]
pub struct OldNode {
    raft: String,
    bulk: String,
    api: String,
    version: u64,
    learner: bool,
    lacks_packs: bool,
}

#[derive(BorrowDecode)]
struct OldSlot {
    scope: String,
    collection_id: CollectionId,
    index: u64,
    bytes_max: u64,
    lost_to: u64,
    client: String,
    set_at: CommitTime,
    lag_ms_max: u64,
    mirror: Option<MirrorReport>,
}

#[derive(BorrowDecode)]
struct OldSession {
    client: String,
    last_use: u64,
    sequence: u64,
    /// The fields of an `Answer`.
    outcome: Option<(Index, [u8; 16], OldOutcome)>,
}

#[derive(BorrowDecode)]
#[expect(dead_code, reason = "a variant must be decoded even if its fields are dropped")]
enum OldOutcome {
    Done,
    /// `existed` has one bit for each write, the lowest first.
    Written {
        count: u32,
        existed: Vec<u8>,
    },
    Session(u64),
    Node(u64),
    CollectionCreated(u64, u64),
    Failed {
        code: String,
        retry: u8,
        message: String,
        hint: String,
    },
    Collections(u64, u64),
    Revision(u64, u64, u64),
    Purged(u64, u64, bool),
    ClockConfirmed(u64),
    Started,
    Incremented {
        count: u32,
        existed: Vec<u8>,
        sums: Vec<i64>,
    },
}

/// Whether an earlier release has written this state.
pub fn is_old(view: &dyn View) -> Result<bool, StateError> {
    let row = view.get(Family::Meta, &COUNTERS.encode_key(&()))?;
    Ok(row.is_some_and(|row| row.first() == Some(&COUNTERS_FORMAT)))
}

pub fn level(old: &dyn View) -> Result<FeatureLevel, StateError> {
    let row = old.get(Family::Meta, &COUNTERS.encode_key(&()))?.ok_or(StateError::Missing)?;
    Ok(decode::<OldCounters>(COUNTERS_FORMAT, &row)?.feature_level)
}

/// Decodes a row of the family `Meta`. Some rows omit their last field while it is 0.
pub fn decode<T: for<'a> BorrowDecode<'a, ()>>(format: u8, row: &[u8]) -> Result<T, StateError> {
    local::decode("a row of 0.4.0", format, row)
        .or_else(|_| local::decode("a row of 0.4.0", format, &[row, &[0]].concat()))
        .map_err(|error| StateError::row(Family::Meta, error))
}

/// Whether the uses of a chunk by all versions of records were counted.
pub fn has_all_uses(old: &dyn View, digest: &Bytes) -> Result<bool, StateError> {
    const CHUNKS: Table<Bytes, ChunkRow> = Table::of_messages(0x45, Fate::Kept);
    Ok(CHUNKS.require(old, digest)?.has_all_uses)
}

type Conversion = fn(&dyn View, &[u8]) -> Result<Vec<u8>, StateError>;

/// Rewrites the rows of `old` in `db`, under their keys.
pub fn convert(old: &dyn View, db: &StateDb) -> Result<(), StateError> {
    let conversions: [(&dyn AnyTable, Conversion); 9] = [
        (&COUNTERS, counters),
        (&NAMESPACES, namespace),
        (&LAYERS, layer),
        (&NODES, |_, row| Ok(encode(&Node::from(decode::<OldNode>(3, row)?)))),
        // The new last field is 0.
        (&CLIENTS, |_, row| Ok(encode(&decode::<Client>(1, row)?))),
        (&SESSIONS, session),
        (&KEYED_ANSWERS, session),
        (&SLOTS, slot),
        (&LOCKS, lock),
    ];

    let mut batch = Batch::default();
    for (table, conversion) in conversions {
        for row in table.range().rows(old) {
            let (key, value) = row?;
            batch.put(Family::Meta, key, conversion(old, &value)?);
            if batch.bytes() > BATCH_BYTES {
                db.write(&std::mem::take(&mut batch))?;
            }
        }
    }
    FINALIZED.delete(&mut batch, &());
    HOLDS.range().delete_all(old, &mut batch)?;
    UNINDEXED.range().delete_all(old, &mut batch)?;
    Ok(db.write(&batch)?)
}

fn counters(view: &dyn View, row: &[u8]) -> Result<Vec<u8>, StateError> {
    let old: OldCounters = decode(COUNTERS_FORMAT, row)?;
    Ok(encode(&Counters {
        feature_level: NEW_LEVEL,
        namespaces: old.namespaces,
        collections: old.collections,
        next_layer: old.next_layer,
        // A fencing token was the index of an entry.
        last_fence: ratoon_store::read::applied(view)?,
        audited: old.audited,
        busy_until: old.busy_until,
        events: old.events,
        events_trimmed_to: old.events_trimmed_to,
        lag_guards: old.lag_guards,
        quotas: old.quotas,
        horizons: old.horizons,
        protected_namespaces: old.protected_namespaces,
    }))
}

impl OldNamespace {
    pub fn decode(row: &[u8]) -> Result<OldNamespace, StateError> {
        decode(2, row)
    }
}

fn namespace(_: &dyn View, row: &[u8]) -> Result<Vec<u8>, StateError> {
    let old = OldNamespace::decode(row)?;
    Ok(encode(&Namespace {
        created_index: old.created_index,
        created_at: old.created_at,
        source: old.source.map(|(source, _)| source),
        guests: old.guests,
        rearranged_index: old.rearranged_index,
        protected_index: old.protected_index,
    }))
}

fn layer(_: &dyn View, row: &[u8]) -> Result<Vec<u8>, StateError> {
    let old: OldLayer = decode(8, row)?;
    Ok(encode(&Layer {
        collection_id: old.collection_id,
        below: old.below,
        closed_at: old.closed_at,
        settings: old.settings,
        counts: old.counts,
        stored: old.stored,
        gc_horizon: old.gc_horizon,
        passed_at: old.passed_at,
        pass: old.pass.map(|(_, pass)| pass),
        copies: old.copies,
        retentions: old.retentions,
        changes: old.changes,
        frozen: old.frozen,
        staging: old.staging,
        type_bytes: old.type_bytes,
    }))
}

impl From<OldNode> for Node {
    fn from(OldNode { raft, bulk, api, version, learner, lacks_packs }: OldNode) -> Node {
        Node { raft, bulk, api, name: String::new(), version, learner, lacks_packs }
    }
}

fn slot(view: &dyn View, row: &[u8]) -> Result<Vec<u8>, StateError> {
    let old: OldSlot = decode(2, row)?;
    Ok(encode(&Slot {
        scope: old.scope,
        collection_id: old.collection_id,
        index: old.index,
        index_time: known_time_of(view, old.index)?.map(|time| time.monotonic),
        bytes_max: old.bytes_max,
        lost_to: old.lost_to,
        client: old.client,
        set_at: old.set_at,
        lag_ms_max: old.lag_ms_max,
        mirror: old.mirror,
        needs_content: false,
    }))
}

/// The lock stays held until its deadline. It has no client, so only an owner can renew it.
fn lock(_: &dyn View, row: &[u8]) -> Result<Vec<u8>, StateError> {
    let (fence, reserved_ms) = decode(1, row)?;
    Ok(encode(&Lock { fence, reserved_ms, ..Lock::default() }))
}

/// A retry is still not executed again. That of a batch also gets its whole response.
fn session(_: &dyn View, row: &[u8]) -> Result<Vec<u8>, StateError> {
    let OldSession { client, last_use, sequence, outcome } = decode(2, row)?;
    let outcome = outcome.map(|(index, command, old)| {
        let written = |count: u32, bits: Vec<u8>, sums| {
            let bits = bits.into_iter().flat_map(|byte| (0..8).map(move |at| byte >> at & 1 == 1));
            let existed = bits.take(count as usize).collect();
            EncodedResponse::of(&v1::BatchResponse { version: index, existed, sums }).0.to_vec()
        };
        let outcome = match old {
            OldOutcome::Written { count, existed } => {
                Outcome::Succeeded(written(count, existed, Vec::new()))
            }
            OldOutcome::Incremented { count, existed, sums } => {
                Outcome::Succeeded(written(count, existed, sums))
            }
            OldOutcome::Failed { code, retry, message, hint } => {
                // Some codes have new names.
                let code = Code::parse(&code).unwrap_or(Code::ConditionFailed).as_str().to_owned();
                Outcome::Failed { code, retry, message, hint }
            }
            _ => Outcome::Succeeded(Vec::new()),
        };
        Answer { index, command, outcome }
    });
    Ok(encode(&stored::Session { client, last_use, sequence, outcome }))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn only_the_last_field_of_a_row_may_be_absent() {
        assert_eq!(decode::<(u64, u64)>(1, &[1, 7, 9]).unwrap(), (7, 9));
        assert_eq!(decode::<(u64, u64)>(1, &[1, 7]).unwrap(), (7, 0));
        for malformed in [&[1][..], &[1, 7, 9, 9], &[2, 7, 9]] {
            assert!(decode::<(u64, u64)>(1, malformed).is_err(), "{malformed:?}");
        }
    }
}
