//! Stored snapshots of the called node, and transfers between nodes.

use ratoon_model::proto::v1::*;
use ratoon_model::types::{Code, Failure, SnapshotId};

use super::Services;
use super::cluster::node;
use crate::grpc::Snapshots;
use crate::pipeline::Caller;

/// Validates a snapshot id and returns it in lower case.
pub(super) fn snapshot_id(text: &str) -> Result<String, Failure> {
    text.parse::<SnapshotId>().map(|id| id.to_string()).map_err(|_| {
        let shown: String = text.chars().take(80).collect();
        Failure::new(Code::InvalidArgument, format!("{shown:?} is not the id of a snapshot"))
            .hint("`ratoon cluster snapshot list` shows the ids: 64 hexadecimal digits")
    })
}

#[tonic::async_trait]
impl Snapshots for Services {
    async fn list_snapshots(
        &self,
        _: Caller,
        _: ListSnapshotsRequest,
    ) -> Result<ListSnapshotsResponse, Failure> {
        Ok(ListSnapshotsResponse { snapshots: self.handle.snapshots() })
    }

    async fn create_snapshot(
        &self,
        _: Caller,
        _: CreateSnapshotRequest,
    ) -> Result<CreateSnapshotResponse, Failure> {
        let snapshot = self.handle.create_snapshot().await?;
        Ok(CreateSnapshotResponse { snapshot: Some(snapshot) })
    }

    async fn verify_snapshot(
        &self,
        _: Caller,
        request: VerifySnapshotRequest,
    ) -> Result<VerifySnapshotResponse, Failure> {
        let id = snapshot_id(&request.id)?;
        Ok(self.handle.verify_snapshot(&id).await?)
    }

    async fn compact_log(
        &self,
        _: Caller,
        _: CompactLogRequest,
    ) -> Result<CompactLogResponse, Failure> {
        Ok(self.handle.compact_log().await?)
    }

    async fn cancel_transfer(
        &self,
        _: Caller,
        request: CancelTransferRequest,
    ) -> Result<CancelTransferResponse, Failure> {
        let receiver = node(request.receiver)?;
        self.handle.cancel_transfer(receiver).await?;
        Ok(CancelTransferResponse {})
    }

    async fn limit_transfers(
        &self,
        _: Caller,
        request: LimitTransfersRequest,
    ) -> Result<LimitTransfersResponse, Failure> {
        let requested = request.bytes_per_second;
        let bytes_per_second = self.handle.limit_transfers(requested).await?;
        Ok(LimitTransfersResponse { bytes_per_second })
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn a_snapshot_is_named_by_64_hexadecimal_digits_in_either_case() {
        let id = "AB".repeat(32);
        assert_eq!(snapshot_id(&id).unwrap(), id.to_lowercase());
        for bad in ["", "ab", "zz", "../../etc/passwd", &"ab".repeat(33)] {
            assert_eq!(snapshot_id(bad).unwrap_err().code, Code::InvalidArgument, "{bad}");
        }
    }
}
