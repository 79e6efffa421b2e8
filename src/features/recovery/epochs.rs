//! Disaster recovery in the state machine: hands a restored or recovered state to the only node of
//! a cluster, and records which indexes were lost.
//!
//! The state continues in a new *epoch*, which is named by its first index. That index is far above
//! all that the old cluster can have issued, so no version, index or cursor is ambiguous. In
//! between lies a *gap*:
//!
//! | indexes | in this cluster | in the old one | reads at them | feeds from them |
//! |---|---|---|---|---|
//! | up to `committed` | applied | the same entries | yes | yes |
//! | up to `applied` | the *tail* of a survivor's log | perhaps other entries | yes | no |
//! | below `epoch` | nothing | lost writes | no | no |
//!
//! Records that the tail has written get a new version, because the old cluster may have reused
//! their versions for other values. Otherwise a client that has read version 105 from the old
//! cluster could compare-and-swap a value that it has never seen, which the tail has also written
//! at index 105. Locks are revoked, because they may have passed to another holder; see
//! `lost_time.rs`.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use ratoon_model::codec::keys::encode_keyring;
use ratoon_model::kv::{Batch, Family, View};
use ratoon_model::pack::PackId;
use ratoon_model::types::{
    ClusterId, ConfState, Index, Keyring, LayerId, Node, NodeId, RegisteredClient, UnixTime,
};
use ratoon_store::error::{RequestError, StateError};
use ratoon_store::key::{self, Key, UserKey};
use ratoon_store::stored::{self, AtIndex, Gap};
use ratoon_store::tables::{CLIENTS, CLUSTER, COLLECTIONS, CONF_STATE, NODES, REMOVED_NODES};
use ratoon_store::transaction::Transaction;
use ratoon_store::transaction::audit::{self, Audit};
use ratoon_store::transaction::hooks::{self, Epoch, Event, Features};
use ratoon_store::transaction::overlay::Overlay;
use ratoon_store::visibility::publications;
use ratoon_store::{State, apply, deadlines, layers, read, write};

/// The distance of an epoch from the last known index, if the clock cannot be used.
const STEP: Index = 1 << 32;
/// The node ids of each epoch begin at a multiple of this number, above the ids that the old
/// cluster may have assigned.
const NODE_STEP: u64 = 100;
/// The grace period for the operator to extend or keep a clone, which nobody could do during the
/// outage.
const CLONE_GRACE: Duration = Duration::from_hours(24);

/// All that a state needs to continue with one new node.
pub struct NewEpoch {
    /// The first index of the new epoch; see `first_index`.
    pub epoch: Index,
    pub node: Node,
    /// The keyring, with the keys of only that node.
    pub keyring: Keyring,
    pub identity: ClusterIdentity,
    pub tail: Tail,
    /// Packs whose content the node could not get.
    pub lost_packs: BTreeSet<PackId>,
}

#[expect(clippy::large_enum_variant, reason = "a restore has one")]
pub enum ClusterIdentity {
    /// A cluster with a new identity. The old cluster may still run, so the new cluster continues
    /// none of its backups, and calls no remote. Unless `keeps_stores` is set, the new node holds
    /// the packs that were in object stores.
    New { cluster: ClusterId, administrator: RegisteredClient, keeps_stores: bool },
    /// The cluster keeps its identity. Clients, access tokens, remotes, backups and object stores
    /// stay as they are.
    TakeOver,
}

/// The applied entries that are not known to be committed.
#[derive(Default)]
pub struct Tail {
    /// The index before the first of them; None: there are none.
    pub after: Option<Index>,
    /// The records that they have written.
    keys: BTreeMap<LayerId, BTreeSet<Bytes>>,
}

impl Tail {
    /// Records the writes of a batch whose entries come after the index `committed`.
    pub fn add(&mut self, committed: Index, batch: &Batch) -> Result<(), StateError> {
        self.after = Some(committed);
        for row in batch.family(Family::Records).puts.keys() {
            let (layer, UserKey(key), Reverse(_)) =
                Key::decode(row).ok_or_else(|| key::invalid(Family::Records, row))?;
            self.keys.entry(layer).or_default().insert(key);
        }
        Ok(())
    }
}

/// The first index of an epoch that begins now: the Unix time in microseconds. No cluster applies
/// one entry per microsecond, so this is also above the indexes of an earlier restore of the same
/// backup, of which `last_known` knows nothing. It fits a JSON number without loss of precision.
pub fn first_index(last_known: Index, now: UnixTime) -> Index {
    let by_clock = now.as_millis().saturating_mul(1_000);
    if by_clock > last_known { by_clock } else { last_known + STEP }
}

/// The id of the first node after a takeover.
pub fn first_node(last_known: u64) -> NodeId {
    NodeId((last_known + NODE_STEP / 2).next_multiple_of(NODE_STEP) + 1)
}

/// The writes that begin the epoch. The Raft log of the node must start at its first index.
pub fn begin(
    view: &dyn View,
    features: &'static Features,
    new: &NewEpoch,
) -> Result<Batch, StateError> {
    let mut batch = Batch::default();
    let mut transaction = Overlay::new(view, &mut batch);
    for table in features.tables().filter(|table| table.is_deleted_by_takeover()) {
        table.range().delete_all(view, &mut transaction)?;
    }
    replace_cluster(view, &mut transaction, new)?;
    replace_nodes(view, &mut transaction, new)?;
    if let ClusterIdentity::New { administrator, .. } = &new.identity {
        CLIENTS.put(&mut transaction, &administrator.name, &administrator.into());
    }

    let mut state = State::load(&transaction, features)?;
    perform_first_entry(&mut Transaction::at(&mut state, transaction, new.epoch), new)?;
    Ok(batch)
}

fn replace_cluster(
    view: &dyn View,
    transaction: &mut Overlay<'_>,
    new: &NewEpoch,
) -> Result<(), StateError> {
    let mut row = CLUSTER.read(view)?;
    let applied = read::applied(view)?;
    assert!(new.epoch > applied, "an epoch begins after the state");
    row.gaps.push(Gap { committed: new.tail.after.unwrap_or(applied), applied, epoch: new.epoch });
    row.keyring = encode_keyring(&new.keyring);
    if let ClusterIdentity::New { cluster, .. } = new.identity {
        row.id = cluster.0;
    }
    CLUSTER.put(transaction, &(), &row);
    Ok(())
}

fn replace_nodes(
    view: &dyn View,
    transaction: &mut Overlay<'_>,
    new: &NewEpoch,
) -> Result<(), StateError> {
    match new.identity {
        ClusterIdentity::New { .. } => REMOVED_NODES.scan().range.delete_all(view, transaction)?,
        ClusterIdentity::TakeOver => {
            for old in read::nodes(view)? {
                REMOVED_NODES.put(transaction, &old.id, &AtIndex { index: new.epoch });
            }
        }
    }
    let members = ConfState { voters: vec![new.node.id.0], ..ConfState::default() };
    CONF_STATE.put(transaction, &(), &stored::ConfState::from(&members));
    NODES.put(transaction, &new.node.id, &stored::Node::from(&new.node));
    Ok(())
}

fn perform_first_entry(tx: &mut Transaction<'_>, new: &NewEpoch) -> Result<(), StateError> {
    let counters = tx.state.counters.clone();
    // Advance the clock: with the same time as the last entry, this one would overwrite that
    // entry's row among the commit times.
    tx.state.applied.pass_time(tx.time().monotonic + Duration::from_millis(1));
    // Cursors and `--overwrite` name collections by their ids.
    tx.state.counters.next_layer = new.epoch;
    // See `first_index`.
    let outage = UnixTime::from_millis(new.epoch / 1_000) - tx.time().unix;
    deadlines::postpone_clones(tx, outage + CLONE_GRACE)?;
    renew_versions(tx, &new.tail)?;

    let is_new_cluster = matches!(new.identity, ClusterIdentity::New { .. });
    let epoch = Epoch {
        node: new.node.id,
        is_new_cluster,
        leaves_stores: matches!(new.identity, ClusterIdentity::New { keeps_stores: false, .. }),
        lost_packs: &new.lost_packs,
        uncertain_after: new.tail.after,
    };
    hooks::announce(tx, Event::EpochBegun(&epoch))?;
    charge_new_versions(tx)?;

    let action = if is_new_cluster { "found cluster" } else { "take over" };
    audit::audit(tx, Audit::access(action, format!("node {}", new.node.id)))?;
    apply::close(tx, &counters);
    Ok(())
}

/// Gives a new version to each record that the tail has written, because the old cluster may
/// have reused the old version for another value. Frozen collections accept no conditional
/// writes, and are left as they are.
fn renew_versions(tx: &mut Transaction<'_>, tail: &Tail) -> Result<(), StateError> {
    let Some(committed) = tail.after else { return Ok(()) };
    for (_, entry) in COLLECTIONS.scan().all(tx)? {
        let layers = entry.below.iter().map(|below| below.layer).chain([entry.layer]);
        let keys: BTreeSet<&Bytes> =
            layers.filter_map(|layer| tail.keys.get(&layer)).flatten().collect();
        if keys.is_empty() || entry.watermark.is_some() {
            continue;
        }
        let mut layer = tx.layer(entry.layer)?;
        for key in keys {
            write::renew_version(tx, entry.layer, &mut layer, key, committed)?;
        }
        layers::put_layer(tx, entry.layer, &layer)?;
    }
    publications::renew_publications(tx, committed)
}

fn charge_new_versions(tx: &mut Transaction<'_>) -> Result<(), StateError> {
    let may_overdraw = true;
    match hooks::settle(tx, may_overdraw) {
        Err(RequestError::State(error)) => Err(error),
        // Work that may overdraw a quota is never refused.
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW_MS: u64 = 1_800_000_000_000;

    #[test]
    fn a_second_restore_of_a_backup_begins_above_all_that_the_first_has_issued() {
        let first = first_index(500, UnixTime::from_millis(NOW_MS));
        let issued_in_a_minute = first + 60 * 200_000;
        assert!(first_index(500, UnixTime::from_millis(NOW_MS + 60_000)) > issued_in_a_minute);
        assert!(first < 1 << 53);
    }

    #[test]
    fn a_clock_that_is_behind_does_not_lead_to_old_indexes() {
        let last = first_index(500, UnixTime::from_millis(NOW_MS)) + 7;
        assert_eq!(first_index(last, UnixTime::ZERO), last + STEP);
    }

    #[test]
    fn new_nodes_leave_a_distance_to_the_known_ones() {
        assert_eq!([3, 50, 51, 103].map(|last| first_node(last).0), [101, 101, 201, 201]);
    }
}
