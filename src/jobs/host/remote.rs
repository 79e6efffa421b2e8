//! The calls that a replication makes to another cluster. Each tolerates broken connections for
//! some seconds, and resumes content at the first byte that has not arrived.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use ratoon_api::files::{ChunkSource, Meter, Upload};
use ratoon_model::proto::v1;
use ratoon_model::types::{Failure, Index, Name, Scope};

#[derive(Clone, Default)]
pub struct TransferOptions {
    /// The rate limit in bytes per second; 0 means no limit.
    pub rate: u64,
    pub meter: Meter,
}

#[async_trait]
pub trait Remote: Send + Sync {
    /// The profile, with the authority and the endpoints that the other cluster has announced since.
    fn profile(&self) -> v1::Remote;

    /// The long poll of all idle mirrors, in both directions.
    async fn heartbeat(&self, call: v1::HeartbeatRequest)
    -> Result<v1::HeartbeatResponse, Failure>;

    // The calls for which the other cluster is the source.
    fn pages(&self, meter: Meter) -> Box<dyn PageStream>;
    fn chunks(&self, namespace: &Name, options: TransferOptions) -> Arc<dyn ChunkSource>;
    /// Drops a slot in the other cluster. Gives up immediately if that cluster is unreachable.
    async fn drop_slot(&self, namespace: &Name, slot: &Name) -> Result<(), Failure>;

    // The calls for which the other cluster is the receiver.
    async fn start_replication(&self, options: v1::StartReplicationRequest) -> Result<(), Failure>;
    async fn drop_replication(&self, scope: &Scope) -> Result<(), Failure>;
    /// Records the progress, and returns the replication with its next request. It does not queue
    /// behind content.
    async fn poll_push(
        &self,
        scope: &Scope,
        progress: Option<v1::PushProgress>,
    ) -> Result<v1::PushState, Failure>;
    fn upload(&self, namespace: &Name, options: TransferOptions) -> Upload;
    /// Sends the response to the request of a step. `is_repeated` says that an earlier call with
    /// this response has failed.
    async fn write_pages(
        &self,
        scope: &Scope,
        step: Index,
        packed: Bytes,
        is_repeated: bool,
        options: TransferOptions,
    ) -> Result<v1::PushState, Failure>;
}

/// A stream of a source's responses: to one request, and to the requests that follow from it.
#[async_trait]
pub trait PageStream: Send {
    /// Returns the source's response to `request`. After a failure, the same request must be
    /// retried. After a response, the next request must be the one that follows from that response,
    /// because the source may already have sent the next response ahead.
    async fn read(&mut self, request: v1::ReadPagesRequest) -> Result<PackedPages, Failure>;

    /// Drops the responses that the source has sent ahead, so that the last request can be retried.
    fn close(&mut self);
}

pub struct PackedPages {
    pub bytes: Bytes,
    /// An upper bound on how long ago the pages were the newest state of the source.
    pub age: Duration,
}
