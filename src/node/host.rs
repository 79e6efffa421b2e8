//! This node as the `Host` of the core's jobs.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future::BoxFuture;
use prost::Message;
use ratoon_api::objects::Objects;
use ratoon_core::SERVICES;
use ratoon_core::features::integrity::{ScrubAnswer, ScrubCall};
use ratoon_core::host::{
    Clock, Disk, Host, JobOptions, JobState, Place, Priority, Remote, Service,
};
use ratoon_core::replica::LiveState;
use ratoon_core::replica::calls::{encode_scrub, scrub_answer};
use ratoon_core::replica::timing::scrub_call_timeout;
use ratoon_model::codec::bulk::BulkFile;
use ratoon_model::limits::BULK_CONTENT_BYTES_MAX;
use ratoon_model::proto::internal::v1::{RangeAnswer, RangeCall};
use ratoon_model::proto::v1;
use ratoon_model::types::{
    BackupTraffic, Code, CommitTime, Consistency, Failure, Index, Keyring, NodeId, Now, Role,
};
use ratoon_raft::{Answer, ClientRequest, Input, Route};
use ratoon_snapshot_proto::receiver;
use ratoon_storage::objects::{Encrypted, Store};
use slog::Logger;

use super::packs::NodePacks;
use super::remote::ClientRemote;
use super::store_access::SharedDirectory;
use super::{Handle, NodeError, calls, runtimes, status};

/// How long a node that has accepted a notice of a takeover keeps running, so that it can send its
/// response.
const ANSWER_TIME: Duration = Duration::from_millis(50);

#[async_trait::async_trait]
impl Clock for Handle {
    fn local_time(&self) -> Now {
        self.shared.clock.now()
    }

    async fn sleep(&self, duration: Duration) {
        tokio::time::sleep(duration).await;
    }
}

#[async_trait::async_trait]
impl Host for Handle {
    fn id(&self) -> NodeId {
        self.shared.id()
    }

    fn nodes(&self) -> Vec<NodeId> {
        self.shared.addresses.all().into_iter().map(|(node, _)| node).collect()
    }

    fn leads(&self) -> bool {
        self.shared.published.borrow().raft_status.role == Role::Leader
    }

    fn now(&self) -> CommitTime {
        Handle::now(self)
    }

    fn services(&self) -> &'static [&'static dyn Service] {
        SERVICES
    }

    fn options(&self) -> &JobOptions {
        &self.shared.options.jobs
    }

    fn logger(&self) -> &Logger {
        &self.shared.logger
    }

    fn jobs(&self) -> &JobState {
        &self.shared.jobs
    }

    fn live(&self) -> &dyn LiveState {
        &*self.shared.live
    }

    fn disk(&self) -> &dyn Disk {
        self
    }

    fn start(&self, priority: Priority, work: BoxFuture<'static, ()>) {
        match priority {
            Priority::Urgent => self.shared.runtime.spawn(work),
            Priority::Normal => runtimes::NORMAL.spawn(work),
            Priority::Low => runtimes::LOW.spawn(work),
        };
    }

    fn restart(&self) {
        self.shared.fail(NodeError::MustRestart);
    }

    fn end_replaced(&self, epoch: Index) {
        let shared = self.shared.clone();
        if let Err(error) = shared.storage.data.mark_replaced(epoch) {
            // The new cluster tells it again after its next start.
            slog::warn!(shared.logger, "the takeover could not be recorded"; "error" => %error);
        }
        self.shared.runtime.spawn(async move {
            tokio::time::sleep(ANSWER_TIME).await;
            shared.fail(NodeError::Replaced);
        });
    }

    fn cluster_secret(&self, keyring: &Keyring) -> Result<[u8; 32], Failure> {
        Ok(self.authority(keyring)?.secret())
    }

    async fn announce(
        &self,
        endpoint: &str,
        request: v1::AnnounceTakeOverRequest,
    ) -> Result<v1::AnnounceTakeOverResponse, Failure> {
        super::announce(self.cluster(), endpoint, request).await
    }

    fn report(&self, input: Input) {
        self.shared.inbox.report(input);
    }

    fn tell_receiver(&self, input: receiver::Input) {
        self.shared.snapshots.tell_receiver(input);
    }

    async fn request(&self, request: ClientRequest, route: Route) -> Result<Answer, Failure> {
        self.shared.submit(request, route).await
    }

    async fn catch_up(&self) -> Result<(), Failure> {
        self.wait_for(Consistency::Linearizable).await
    }

    async fn wait_until_applied(&self, index: Index) -> Result<(), Failure> {
        self.await_applied(index).await
    }

    fn activity(&self) -> u64 {
        // The requests of this node include its reads; the index includes the writes of all nodes.
        self.shared.published.borrow().applied_index + self.shared.pending.count()
    }

    async fn status(&self) -> v1::NodeStatus {
        status::observed(&self.shared)
    }

    async fn call(&self, node: NodeId, call: ScrubCall) -> Result<ScrubAnswer, Failure> {
        let limit = scrub_call_timeout(&call);
        scrub_answer(calls::call(&self.shared, node, encode_scrub(call), limit).await?)
    }

    async fn read_ranges(
        &self,
        node: NodeId,
        call: &RangeCall,
        on_arrival: &(dyn Fn(usize) + Sync),
    ) -> Result<RangeAnswer, Failure> {
        let file = BulkFile::RangeAnswer(call.encode_to_vec().into());
        let whole = 0..BULK_CONTENT_BYTES_MAX as u64;
        let content = self.shared.bulk.read(node, file, whole, on_arrival).await?;
        let answer = content.and_then(|content| RangeAnswer::decode(content).ok());
        answer.ok_or_else(|| Failure::new(Code::Unavailable, "its answer has arrived corrupt"))
    }

    fn connect(&self, profile: &v1::Remote) -> Result<Arc<dyn Remote>, Failure> {
        // The threads of jobs may block, so the connections run on the threads of the API.
        let _inside = self.shared.runtime.enter();
        Ok(Arc::new(ClientRemote::connect(profile)?))
    }

    fn bulk_rate(&self) -> u64 {
        self.shared.bulk.bytes_per_second()
    }

    async fn throttle(&self, bytes: usize) {
        self.shared.bulk.admit_message(bytes).await;
    }

    fn objects(&self, place: &Place) -> Result<Arc<dyn Objects>, Failure> {
        let files = &self.shared.files;
        Ok(match place {
            Place::Node(node) => Arc::new(NodePacks::new(self, *node, &[])),
            Place::Pipeline(nodes) => Arc::new(NodePacks::new(self, nodes[0], &nodes[1..])),
            Place::Cache => {
                files
                    .cache
                    .spare_bytes
                    .store(self.shared.published.borrow().spare_disk_bytes, Ordering::Relaxed);
                files.cache.clone()
            }
            Place::Store(url) => {
                let mut stores = files.stores.lock();
                if !stores.contains_key(url) {
                    stores.insert(url.clone(), Store::open(url)?.only_while_mounted().into());
                }
                let store = stores[url].clone();
                if url.starts_with("file://") {
                    Arc::new(SharedDirectory { handle: self.clone(), url: url.clone(), store })
                } else {
                    store
                }
            }
        })
    }

    fn destination(
        &self,
        url: &str,
        key: &[u8],
        traffic: Arc<BackupTraffic>,
    ) -> Result<Arc<dyn Objects>, Failure> {
        Ok(Arc::new(Encrypted::open(url, key, traffic)?))
    }
}
