//! Frames between nodes: Raft messages, and reports about snapshots. They may be lost.

use std::time::Duration;

use bytes::Bytes;
use ratoon_model::codec::DecodeError;
use ratoon_model::proto::internal::v1::{Envelope, PullProgress, SnapshotReport, envelope};
use ratoon_model::types::{Index, NodeId, SnapshotId, UnixTime};
use ratoon_raft::{Input, PeerReport};
use ratoon_snapshot_proto::EmbeddedSnapshot;

/// Builds the frame that reports the result of a snapshot that a leader had offered.
pub(super) fn report(index: Index, id: SnapshotId, ok: bool, reason: String) -> envelope::Body {
    let snapshot_id = Bytes::copy_from_slice(&id.0);
    envelope::Body::SnapshotReport(SnapshotReport { index, snapshot_id, ok, reason })
}

/// Builds the frame that reports the progress of a pull, or requests another snapshot.
pub(super) fn progress(
    id: SnapshotId,
    index: Index,
    source: NodeId,
    wants_new_offer: bool,
) -> envelope::Body {
    let snapshot_id = Bytes::copy_from_slice(&id.0);
    let source = source.0;
    envelope::Body::PullProgress(PullProgress { snapshot_id, index, source, wants_new_offer })
}

/// Converts a frame for the Raft core. Returns `None` if this release does not know the frame.
pub fn input(from: NodeId, frame: Envelope) -> Result<Option<Input>, DecodeError> {
    let Envelope { lineage, mark, .. } = frame;
    Ok(match frame.body {
        Some(envelope::Body::Raft(bytes)) => {
            let report = PeerReport {
                sent_at: UnixTime::from_millis(frame.sent_unix_ms),
                clock_ahead_ms: frame.clock_ahead_ms,
                spare_disk_bytes: frame.spare_disk_bytes,
                sync_latency: frame.sync_ms.map(Duration::from_millis),
                needed_after: frame.needed_after,
                is_intact: mark.is_some(),
            };
            let embedded = frame
                .embedded
                .map(|all| EmbeddedSnapshot { manifest: all.manifest, parts: all.parts });
            Some(Input::Message { from, bytes, report, embedded, lineage, mark })
        }
        Some(envelope::Body::SnapshotReport(report)) => {
            Some(Input::SnapshotReport { from, index: report.index, ok: report.ok })
        }
        Some(envelope::Body::PullProgress(progress)) => Some(Input::PullProgress {
            from,
            id: snapshot_id(&progress.snapshot_id)?,
            index: progress.index,
            source: NodeId(progress.source),
            wants_new_offer: progress.wants_new_offer,
        }),
        None => lineage.map(|lineage| Input::Lineage { from, lineage }),
    })
}

fn snapshot_id(bytes: &[u8]) -> Result<SnapshotId, DecodeError> {
    let bytes = <[u8; 32]>::try_from(bytes)
        .map_err(|_| DecodeError::malformed("snapshot id", "it does not have 32 bytes"))?;
    Ok(ratoon_snapshot_proto::Digest(bytes))
}
