//! The adapter for openraft 0.9. It enables openraft's feature `generic-snapshot-data`. The [parent module](super) says where to call these functions.

use std::io;

use openraft::error::{Fatal, ReplicationClosed, StreamingError, Unreachable};
use openraft::raft::SnapshotResponse;
use openraft::{LogId, Node, NodeId, Raft, RaftTypeConfig, SnapshotMeta, Vote};
use openraft_0_9 as openraft;

use super::{Ended, Log, SnapshotReply, SnapshotRequest};
use crate::{Snapshot, SnapshotInfo, Transfers, node_id};

/// Converts openraft's metadata into the form that the `save` methods of [`Transfers`] take.
///
/// # Errors
///
/// Your node type cannot be serialized.
pub fn info<I: NodeId, N: Node>(meta: &SnapshotMeta<I, N>) -> io::Result<SnapshotInfo> {
    super::encode_meta(meta.last_log_id.as_ref().map_or(0, |id| id.index), meta)
}

/// Converts a stored snapshot into the form that openraft wants.
///
/// # Errors
///
/// It was not saved with [`info`].
pub fn with_meta<C: RaftTypeConfig<SnapshotData = Snapshot>>(
    snapshot: Snapshot,
) -> io::Result<openraft::Snapshot<C>> {
    Ok(openraft::Snapshot { meta: super::decode_meta(&snapshot)?, snapshot: Box::new(snapshot) })
}

/// The body of `RaftNetwork::full_snapshot`. `call` delivers a request to [`receive`] on the node
/// `receiver`, which responds within a second or, while it installs, when that is done.
///
/// Cancellation safe, by `cancel` or by dropping it: the follower keeps pulling.
///
/// # Errors
///
/// It was cancelled, the pull has failed, or `call` has failed for a minute.
pub async fn send<C, Calling, E>(
    transfers: &Transfers,
    receiver: &C::NodeId,
    vote: Vote<C::NodeId>,
    snapshot: openraft::Snapshot<C>,
    cancel: impl Future<Output = ReplicationClosed>,
    call: impl FnMut(SnapshotRequest<Vote<C::NodeId>>) -> Calling,
) -> Result<SnapshotResponse<C::NodeId>, StreamingError<C, Fatal<C::NodeId>>>
where
    C: RaftTypeConfig<SnapshotData = Snapshot>,
    Calling: Future<Output = Result<SnapshotReply<Vote<C::NodeId>>, E>>,
    E: std::error::Error + 'static,
{
    match super::offer(transfers, node_id(receiver), (vote, *snapshot.snapshot), cancel, call).await
    {
        Ok(vote) => Ok(SnapshotResponse::new(vote)),
        Err(Ended::Cancelled(closed)) => Err(closed.into()),
        Err(Ended::Unreachable(error)) => Err(Unreachable::new(&error).into()),
        // After this kind of error, openraft pauses before it tries again.
        Err(Ended::Failed(error)) => Err(Unreachable::new(&error).into()),
    }
}

/// Handles a [`SnapshotRequest`]: starts or continues the pull, and installs the snapshot once it is
/// there, and the disk has room to restore it. Cancellation safe.
///
/// # Errors
///
/// `raft` has shut down.
pub async fn receive<C>(
    raft: &Raft<C>,
    transfers: &Transfers,
    request: SnapshotRequest<Vote<C::NodeId>>,
) -> Result<SnapshotReply<Vote<C::NodeId>>, Fatal<C::NodeId>>
where
    C: RaftTypeConfig<SnapshotData = Snapshot>,
{
    let metrics = raft.metrics().borrow().clone();
    let known = (metrics.vote, metrics.last_applied.map_or(0, |id| id.index));
    let snapshot = match super::pull(transfers, known, &request).await {
        Ok((meta, snapshot)) => openraft::Snapshot { meta, snapshot: Box::new(snapshot) },
        Err(reply) => return Ok(reply),
    };
    let response = raft.install_full_snapshot(request.vote, snapshot).await?;
    Ok(SnapshotReply::Done(response.vote))
}

/// Purges the log up to `wanted`, such as the applied index minus 1,000, or less while a follower catches up
/// from a snapshot. openraft
/// also keeps the entries that are in no snapshot yet. Call it regularly on every node: it also
/// cancels a pull that the log has overtaken, and frees old snapshots. Cancellation safe.
///
/// # Errors
///
/// `raft` has shut down.
pub async fn purge_log<C>(
    raft: &Raft<C>,
    transfers: &Transfers,
    wanted: u64,
) -> Result<(), Fatal<C::NodeId>>
where
    C: RaftTypeConfig,
{
    let metrics = raft.metrics().borrow().clone();
    let index = |id: Option<LogId<C::NodeId>>| id.map_or(0, |id| id.index);
    let followers = metrics.replication.into_iter().flatten();
    let log = Log {
        purged: index(metrics.purged),
        snapshot: index(metrics.snapshot),
        applied: index(metrics.last_applied),
        matched: followers.map(|(node, matched)| (node_id(&node), index(matched))).collect(),
    };
    raft.trigger().purge_log(log.purge_limit(transfers, wanted)).await
}
