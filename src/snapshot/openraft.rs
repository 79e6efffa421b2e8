//! The adapter for [openraft](https://docs.rs/openraft) 0.10. `examples/directory.rs` is a whole node.
//!
//! Set `SnapshotData` to [`Snapshot`] in your state machine and your network. Then:
//!
//! | in | call |
//! |---|---|
//! | `build_snapshot` | a `save` method of [`Transfers`] with [`info`], then [`with_meta`] |
//! | `get_current_snapshot` | [`Transfers::snapshot`] with the id last built or installed; if that is gone, save a new one |
//! | `full_snapshot` | [`send`], with an RPC of yours that carries a [`SnapshotRequest`] |
//! | the handler of that RPC | [`receive`] |
//! | `install_snapshot` | [`Transfers::restore`] |
//! | a task of yours | [`purge_log`] |
//!
//! A snapshot is gone if it was found corrupt. Do not return just the newest snapshot of the store:
//! it may be pulled, but not installed.
//!
//! Set `max_in_snapshot_log_to_keep` to `u64::MAX`. Otherwise openraft purges the entries that
//! follow a snapshot while it is in flight, and a slow receiver needs one snapshot after another.
//!
//! # Elections
//!
//! openraft takes the response to `full_snapshot` to mean that the follower has *that* snapshot,
//! and a new leader sends its own. So a follower cannot finish the old snapshot instead, as it does
//! with raft-rs. It changes to the new snapshot, and keeps every file, complete or not, that has
//! the same content in both. A state of immutable files that are equal on all nodes loses nothing.
//! One large file that differs starts over.

use std::pin::pin;
use std::time::Duration;

use openraft::async_runtime::WatchReceiver;
use openraft::errors::{Fatal, NetworkError, ReplicationClosed, StreamingError, Unreachable};
use openraft::raft::SnapshotResponse;
use openraft::storage::RaftStateMachine;
use openraft::type_config::alias::{SnapshotMetaOf, SnapshotOf, VoteOf};
use openraft::{Raft, RaftTypeConfig};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep_until, timeout};

use crate::{Index, NodeId, PullError, Snapshot, SnapshotInfo, SnapshotOffer, Transfers};

/// How long [`receive`] waits for the pull, and the shortest time between two calls of [`send`].
const ROUND: Duration = Duration::from_millis(500);
/// How long [`send`] retries failed calls before it returns an error. After an error openraft may
/// send a newer snapshot, so a short outage must not cause an error.
const UNREACHABLE_MAX: Duration = Duration::from_secs(60);

/// From a leader to a follower: an offer, which is resent until the snapshot is installed.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(bound = "")]
pub struct SnapshotRequest<C: RaftTypeConfig> {
    vote: VoteOf<C>,
    offer: Vec<u8>,
}

/// The response to a [`SnapshotRequest`].
#[derive(Debug, Serialize, Deserialize)]
#[serde(bound = "")]
#[non_exhaustive]
pub enum SnapshotReply<C: RaftTypeConfig> {
    /// The follower is still pulling.
    Pulling,
    /// The follower has installed the snapshot, or knows a newer leader.
    Done(SnapshotResponse<C>),
    /// The follower cannot get this snapshot, for this reason.
    Failed(String),
}

/// Converts openraft's metadata into the form that the `save` methods of [`Transfers`] take.
///
/// # Errors
///
/// Your node type cannot be written as JSON.
pub fn info<C: RaftTypeConfig>(meta: &SnapshotMetaOf<C>) -> std::io::Result<SnapshotInfo> {
    let last = meta.last_log_id.as_ref();
    Ok(SnapshotInfo {
        index: last.map_or(0, |id| id.index()),
        // It is only shown: the metadata has the whole log id.
        term: 0,
        metadata: serde_json::to_vec(meta)?.into(),
    })
}

/// Converts a stored snapshot into the form that openraft wants.
///
/// # Errors
///
/// It was not saved with [`info`].
pub fn with_meta<C: RaftTypeConfig>(
    snapshot: Snapshot,
) -> std::io::Result<SnapshotOf<C, Snapshot>> {
    let meta = serde_json::from_slice(snapshot.metadata())?;
    Ok(openraft::Snapshot { meta, snapshot })
}

/// The body of `RaftNetworkV2::full_snapshot`. `call` delivers a request to [`receive`] on the node
/// `receiver`, which responds within a second or, while it installs, when that is done.
///
/// Cancellation safe, by `cancel` or by dropping it: the follower keeps pulling.
///
/// # Errors
///
/// It was cancelled, the pull has failed, or `call` has failed for a minute.
pub async fn send<C, Calling, E>(
    transfers: &Transfers,
    receiver: NodeId,
    vote: VoteOf<C>,
    snapshot: SnapshotOf<C, Snapshot>,
    cancel: impl Future<Output = ReplicationClosed>,
    mut call: impl FnMut(SnapshotRequest<C>) -> Calling,
) -> Result<SnapshotResponse<C>, StreamingError<C>>
where
    C: RaftTypeConfig,
    Calling: Future<Output = Result<SnapshotReply<C>, E>>,
    E: std::error::Error + 'static,
{
    let offer = transfers.offer(&snapshot.snapshot, receiver).map_err(network_error)?;
    let request = SnapshotRequest { vote, offer: offer.encode().map_err(network_error)?.into() };

    let offering = async {
        let mut answered = Instant::now();
        loop {
            let began = Instant::now();
            match call(SnapshotRequest::clone(&request)).await {
                Ok(SnapshotReply::Done(response)) => return Ok(response),
                Ok(SnapshotReply::Pulling) => answered = Instant::now(),
                Ok(SnapshotReply::Failed(reason)) => {
                    return Err(network_error(std::io::Error::other(reason)));
                }
                Err(error) if answered.elapsed() > UNREACHABLE_MAX => {
                    return Err(Unreachable::new(&error).into());
                }
                Err(_) => {}
            }
            sleep_until(began + ROUND).await;
        }
    };

    tokio::select! {
        result = offering => result,
        closed = pin!(cancel) => Err(closed.into()),
    }
}

fn network_error<C: RaftTypeConfig>(error: impl std::error::Error + 'static) -> StreamingError<C> {
    NetworkError::new(&error).into()
}

/// Handles a [`SnapshotRequest`]: starts or continues the pull, and installs the snapshot once it is
/// there. Cancellation safe.
///
/// # Errors
///
/// `raft` has shut down.
pub async fn receive<C, SM>(
    raft: &Raft<C, SM>,
    transfers: &Transfers,
    request: SnapshotRequest<C>,
) -> Result<SnapshotReply<C>, Fatal<C>>
where
    C: RaftTypeConfig<Vote: PartialOrd>,
    SM: RaftStateMachine<C, SnapshotData = Snapshot>,
{
    // Otherwise a deposed leader and its successor would keep replacing each other's pull.
    let known = raft.metrics().borrow_watched().vote.clone();
    if request.vote < known {
        return Ok(SnapshotReply::Done(SnapshotResponse::new(known)));
    }
    let offer = match SnapshotOffer::decode(&request.offer) {
        Ok(offer) => offer,
        Err(error) => return Ok(SnapshotReply::Failed(error.to_string())),
    };
    let pulled = match timeout(ROUND, transfers.pull(offer)).await {
        Err(_) | Ok(Err(PullError::Superseded)) => return Ok(SnapshotReply::Pulling),
        Ok(Err(error)) => return Ok(SnapshotReply::Failed(error.to_string())),
        Ok(Ok(snapshot)) => with_meta::<C>(snapshot),
    };
    match pulled {
        Ok(snapshot) => {
            raft.install_full_snapshot(request.vote, snapshot).await.map(SnapshotReply::Done)
        }
        Err(error) => Ok(SnapshotReply::Failed(error.to_string())),
    }
}

/// Purges the log up to `wanted`, or less while a follower catches up from a snapshot. openraft
/// also keeps the entries that are in no snapshot yet. Call it regularly on every node: it also
/// cancels a pull that the log has overtaken. Cancellation safe.
///
/// # Errors
///
/// `raft` has shut down.
pub async fn purge_log<C, SM>(
    raft: &Raft<C, SM>,
    transfers: &Transfers,
    wanted: Index,
) -> Result<(), Fatal<C>>
where
    C: RaftTypeConfig<NodeId = NodeId>,
    SM: RaftStateMachine<C>,
{
    let metrics = raft.metrics().borrow_watched().clone();
    transfers.note_applied(metrics.last_applied.map_or(0, |id| id.index()));
    let replication = metrics.replication.unwrap_or_default();
    let matched = |node| replication.get(&node).and_then(Option::as_ref).map_or(0, |id| id.index());
    raft.trigger().purge_log(transfers.compaction_limit(wanted, matched)).await
}
