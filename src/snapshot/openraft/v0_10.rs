//! The adapter for openraft 0.10. The [parent module](super) says where to call these functions.

use std::io;

use openraft::async_runtime::WatchReceiver;
use openraft::errors::{Fatal, ReplicationClosed, StreamingError, Unreachable};
use openraft::raft::SnapshotResponse;
use openraft::storage::RaftStateMachine;
use openraft::type_config::alias::{LogIdOf, SnapshotMetaOf, SnapshotOf, VoteOf};
use openraft::{Raft, RaftTypeConfig};

use super::{Ended, Log, SnapshotReply, SnapshotRequest};
use crate::{Snapshot, SnapshotInfo, Transfers, node_id};

/// Converts openraft's metadata into the form that the `save` methods of [`Transfers`] take.
///
/// # Errors
///
/// Your node type cannot be serialized.
pub fn info<C: RaftTypeConfig>(meta: &SnapshotMetaOf<C>) -> io::Result<SnapshotInfo> {
    super::encode_meta(meta.last_log_id.as_ref().map_or(0, |id| id.index()), meta)
}

/// Converts a stored snapshot into the form that openraft wants.
///
/// # Errors
///
/// It was not saved with [`info`].
pub fn with_meta<C: RaftTypeConfig>(snapshot: Snapshot) -> io::Result<SnapshotOf<C, Snapshot>> {
    Ok(openraft::Snapshot { meta: super::decode_meta(&snapshot)?, snapshot })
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
    receiver: &C::NodeId,
    vote: VoteOf<C>,
    snapshot: SnapshotOf<C, Snapshot>,
    cancel: impl Future<Output = ReplicationClosed>,
    call: impl FnMut(SnapshotRequest<VoteOf<C>>) -> Calling,
) -> Result<SnapshotResponse<C>, StreamingError<C>>
where
    C: RaftTypeConfig,
    Calling: Future<Output = Result<SnapshotReply<VoteOf<C>>, E>>,
    E: std::error::Error + 'static,
{
    match super::offer(transfers, node_id(receiver), (vote, snapshot.snapshot), cancel, call).await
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
pub async fn receive<C, SM>(
    raft: &Raft<C, SM>,
    transfers: &Transfers,
    request: SnapshotRequest<VoteOf<C>>,
) -> Result<SnapshotReply<VoteOf<C>>, Fatal<C>>
where
    C: RaftTypeConfig<Vote: PartialOrd>,
    SM: RaftStateMachine<C, SnapshotData = Snapshot>,
{
    let metrics = raft.metrics().borrow_watched().clone();
    let known = (metrics.vote, metrics.last_applied.map_or(0, |id| id.index()));
    let snapshot = match super::pull(transfers, known, &request).await {
        Ok((meta, snapshot)) => openraft::Snapshot { meta, snapshot },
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
pub async fn purge_log<C, SM>(
    raft: &Raft<C, SM>,
    transfers: &Transfers,
    wanted: u64,
) -> Result<(), Fatal<C>>
where
    C: RaftTypeConfig,
    SM: RaftStateMachine<C>,
{
    let metrics = raft.metrics().borrow_watched().clone();
    let index = |id: Option<LogIdOf<C>>| id.map_or(0, |id| id.index());
    let followers = metrics.replication.into_iter().flatten();
    let log = Log {
        purged: index(metrics.purged),
        snapshot: index(metrics.snapshot),
        applied: index(metrics.last_applied),
        matched: followers.map(|(node, matched)| (node_id(&node), index(matched))).collect(),
    };
    raft.trigger().purge_log(log.purge_limit(transfers, wanted)).await
}
