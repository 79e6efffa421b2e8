//! The adapters for [openraft](https://docs.rs/openraft): the module `v0_9` or `v0_10` has the functions for
//! your version. `examples/directory.rs` is a whole node.
//!
//! Set `SnapshotData` to [`Snapshot`], and start [`Transfers`] with the [`node_id`](crate::node_id) of your
//! node's id, which may be of any type. Then:
//!
//! | in | call |
//! |---|---|
//! | `build_snapshot` | a `save` method of [`Transfers`] with `info`, then `with_meta` |
//! | `install_snapshot` | [`Snapshot::open`] for a state in memory, or [`Transfers::restore`] |
//! | `get_current_snapshot` | `with_meta` for the snapshot last built or installed |
//! | `begin_receiving_snapshot` (0.9) | nothing: return an error. Only openraft's test suite calls it; save an empty snapshot for that |
//! | `full_snapshot` of your network | `send`, with an RPC of yours that carries a [`SnapshotRequest`] |
//! | the handler of that RPC | `receive` |
//! | a task of yours, every second | `purge_log`. Without it, the log grows for ever |
//!
//! Saving, reading and restoring block, so call them in `tokio::task::spawn_blocking`. `info` and
//! `with_meta` do not. The request and its reply work with any format of serde, and every error converts to
//! `io::Error`. If you never restore, choose [`RestoreMode::Move`](crate::RestoreMode::Move).
//!
//! Keep the handle of your current snapshot, so that the store keeps it. Across a restart, keep its id:
//! the newest snapshot of the store may be pulled, but not installed. If [`Transfers::snapshot`] no longer
//! knows the id, it was corrupt or was moved, so build a new one in `get_current_snapshot`.
//!
//! Set `max_in_snapshot_log_to_keep` to `u64::MAX`. Otherwise openraft purges the entries that
//! follow a snapshot while it is in flight, and a slow receiver needs one snapshot after another.
//!
//! openraft 0.9 calls `purge` of your log while `install_snapshot` still runs. If the state is durable, let
//! `purge` wait until it has reached that index. Otherwise a failed installation leaves a gap between the two.
//!
//! # Elections
//!
//! A follower changes to the snapshot of a new leader at once, because openraft takes its response to mean
//! that it has *that* snapshot. It pulls only the blocks in which the two differ, besides those that it
//! still lacked.
//!
//! # A running cluster
//!
//! The RPC is a new one, so roll it out in two releases. In the first, add its handler, and keep the old
//! RPC: its sender reads the snapshot with [`Snapshot::open`], and its handler stores the bytes with
//! [`Transfers::save_reader`] before `install_full_snapshot`. In the second, `full_snapshot` calls `send`.

#[cfg(feature = "openraft-0-10")]
pub mod v0_10;
#[cfg(feature = "openraft-0-9")]
pub mod v0_9;

use std::io;
use std::pin::pin;
use std::time::Duration;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep_until, timeout};

use crate::{Offer, PullError, Snapshot, SnapshotInfo, Transfers};

/// How long a follower waits for the pull, and the shortest time between two requests.
const ROUND: Duration = Duration::from_millis(500);
/// How long a leader retries failed calls before it returns an error. After an error openraft may
/// send a newer snapshot, so a short outage must not cause an error.
const UNREACHABLE_MAX: Duration = Duration::from_secs(60);

/// From a leader to a follower: an offer, which is resent until the snapshot is installed. `V` is the type
/// of your votes.
#[derive(Clone, Serialize, Deserialize)]
pub struct SnapshotRequest<V> {
    vote: V,
    offer: Vec<u8>,
}

impl<V: std::fmt::Debug> std::fmt::Debug for SnapshotRequest<V> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SnapshotRequest").field("vote", &self.vote).finish_non_exhaustive()
    }
}

/// The response to a [`SnapshotRequest`].
#[derive(Clone, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub enum SnapshotReply<V> {
    /// The follower is still pulling.
    Pulling,
    /// The follower has installed the snapshot, is already past it, or knows a newer leader. This is its vote.
    Done(V),
    /// The follower cannot get this snapshot, for this reason.
    Failed(String),
}

/// Why offering has ended without an installed snapshot.
enum Ended<Closed, E> {
    Cancelled(Closed),
    Unreachable(E),
    Failed(io::Error),
}

/// CBOR, because JSON cannot have a struct as the key of a map, and node ids are such keys.
fn encode_meta(index: u64, meta: &impl Serialize) -> io::Result<SnapshotInfo> {
    let mut metadata = Vec::new();
    ciborium::into_writer(meta, &mut metadata).map_err(io::Error::other)?;
    // The term is only shown, and the metadata has the whole log id.
    Ok(SnapshotInfo::new(index, 0).with_metadata(metadata))
}

fn decode_meta<M: DeserializeOwned>(snapshot: &Snapshot) -> io::Result<M> {
    ciborium::from_reader(snapshot.metadata())
        .map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
}

/// Offers a snapshot until the follower has installed it. Returns the follower's vote.
async fn offer<V: Clone, Closed, E, Calling>(
    transfers: &Transfers,
    receiver: u64,
    (vote, snapshot): (V, Snapshot),
    cancel: impl Future<Output = Closed>,
    mut call: impl FnMut(SnapshotRequest<V>) -> Calling,
) -> Result<V, Ended<Closed, E>>
where
    Calling: Future<Output = Result<SnapshotReply<V>, E>>,
{
    let offering = async move {
        let mut answered = Instant::now();
        loop {
            let began = Instant::now();
            let offer = transfers
                .offer(&snapshot, receiver)
                .map_err(|error| Ended::Failed(error.into()))?;
            match call(SnapshotRequest { vote: vote.clone(), offer: offer.encode() }).await {
                Ok(SnapshotReply::Done(vote)) => return Ok(vote),
                Ok(SnapshotReply::Pulling) => answered = Instant::now(),
                Ok(SnapshotReply::Failed(reason)) => {
                    log::warn!("node {receiver} cannot get snapshot {}: {reason}", snapshot.id());
                    return Err(Ended::Failed(io::Error::other(reason)));
                }
                Err(error) if answered.elapsed() > UNREACHABLE_MAX => {
                    return Err(Ended::Unreachable(error));
                }
                Err(_) => {}
            }
            sleep_until(began + ROUND).await;
        }
    };

    tokio::select! {
        biased;
        closed = pin!(cancel) => Err(Ended::Cancelled(closed)),
        result = offering => result,
    }
}

/// Starts or continues the pull for a request. Returns the snapshot with its metadata once it is there,
/// and otherwise the reply. `known` is the follower's vote, and `applied` its last applied index.
async fn pull<V: PartialOrd + Clone, M: DeserializeOwned>(
    transfers: &Transfers,
    (known, applied): (V, u64),
    request: &SnapshotRequest<V>,
) -> Result<(M, Snapshot), SnapshotReply<V>> {
    // Otherwise a deposed leader and its successor would keep replacing each other's pull.
    if request.vote < known {
        return Err(SnapshotReply::Done(known));
    }

    let failed = |error: &dyn std::error::Error| SnapshotReply::Failed(error.to_string());
    let offer = Offer::decode(&request.offer).map_err(|error| failed(&error))?;
    // Delayed entries have overtaken the snapshot. Its pull would be cancelled, but openraft sends no
    // more entries until it is done.
    if offer.index() < applied {
        return Err(SnapshotReply::Done(known));
    }

    match timeout(ROUND, transfers.pull(offer)).await {
        Err(_) | Ok(Err(PullError::Superseded)) => Err(SnapshotReply::Pulling),
        Ok(Err(error)) => Err(failed(&error)),
        Ok(Ok(snapshot)) => Ok((decode_meta(&snapshot).map_err(|error| failed(&error))?, snapshot)),
    }
}

/// What openraft's metrics say about the log.
struct Log {
    purged: u64,
    snapshot: u64,
    applied: u64,
    /// The last index of each follower; empty unless this node leads.
    matched: Vec<(u64, u64)>,
}

impl Log {
    fn purge_limit(&self, transfers: &Transfers, wanted: u64) -> u64 {
        transfers.note_log(self.purged.min(self.snapshot), self.applied);
        let matched =
            |node| self.matched.iter().find(|(id, _)| *id == node).map_or(0, |(_, index)| *index);
        transfers.compaction_limit(wanted, matched)
    }
}
