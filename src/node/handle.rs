//! The operations of a node that its API and HTTP servers call.
//!
//! Cheap to clone. Every method is cancellation safe: a dropped future stops waiting, but a command
//! already proposed may still be applied.

use std::sync::Arc;

use ratoon_core::admin;
use ratoon_core::features::integrity::{self, CallKind, ScrubAnswer, ScrubCall};
use ratoon_core::features::{backups, files, mirrors, watches};
use ratoon_core::host::{Host, Priority};
use ratoon_core::replica::timing::APPLY_WAIT;
use ratoon_core::replica::{LiveState, Readiness, StateView, shutting_down};
use ratoon_core::store::cluster::tokens;
use ratoon_model::kv::View;
use ratoon_model::proto::v1;
use ratoon_model::storage::{LogStorage, StateStorage};
use ratoon_model::types::{
    ClusterId, Code, Command, CommitTime, Consistency, Failure, Index, Name, NodeId,
    RegisteredClient, UnixTime,
};
use ratoon_net::ServedCertificate;
use ratoon_raft::{Answer, ClientRequest, Route};

use super::shared::{Shared, not_ready};
use super::{calls, metrics, status};
use crate::meters::Requests;

#[derive(Clone)]
pub struct Handle {
    pub(super) shared: Arc<Shared>,
}

/// Health of the node for a probe.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Health {
    /// Why the node is not ready; None when it is.
    pub not_ready: Option<String>,
}

impl Handle {
    /// This node, for the functions of the core.
    pub fn host(&self) -> Arc<dyn Host> {
        Arc::new(self.clone())
    }

    /// An estimate of the commit time.
    pub fn now(&self) -> CommitTime {
        self.shared.commit_clock.now(self.shared.clock.now())
    }

    /// The time of day by which reads hide expired records.
    pub fn time_of_day(&self) -> UnixTime {
        self.shared.commit_clock.time_of_day(self.shared.clock.now())
    }

    fn clocks(&self) -> (CommitTime, ratoon_model::types::Instant) {
        let now = self.shared.clock.now();
        (self.shared.commit_clock.now(now), now.instant)
    }

    /// The state of this node, which may be stale.
    pub fn state(&self) -> Result<Arc<dyn View>, Failure> {
        self.shared.live.admitted_view()
    }

    pub(super) async fn answer_scrub(self, call: ScrubCall) -> Result<ScrubAnswer, Failure> {
        let host = self.host();
        if matches!(
            call.kind,
            Some(CallKind::Chain(_) | CallKind::Release(_) | CallKind::ContactsAfter(_))
        ) {
            return integrity::answer(&host, call).await;
        }
        // The caller paces its calls and waits with a timeout. At a low priority, a busy node would
        // look like one that is down.
        let answer = async move { integrity::answer(&host, call).await };
        self.host().spawn(Priority::Normal, answer).await
    }

    /// See `integrity::end_dispute`.
    pub async fn trust(&self, client: &Name, trusted: NodeId) -> Result<Vec<u64>, Failure> {
        // This node may not know that the caller has lost its permissions.
        self.shared.live.health.condition().admit_client()?;
        integrity::end_dispute(
            &self.host(),
            &self.status(v1::StatusRequest::default()).await?,
            client,
            trusted,
        )
        .await
    }

    /// Returns a view with the requested consistency.
    pub async fn view(&self, consistency: Consistency) -> Result<StateView, Failure> {
        self.wait_for(consistency).await?;
        self.current_view(consistency)
    }

    /// Waits until the state of this node satisfies the consistency.
    pub async fn wait_for(&self, consistency: Consistency) -> Result<(), Failure> {
        self.shared.live.health.condition().admit_client()?;
        match consistency {
            Consistency::Linearizable => self.shared.await_read_index().await,
            Consistency::Stale { min_index } => self.await_applied(min_index).await,
        }
    }

    /// The view after `wait_for`.
    pub fn current_view(&self, consistency: Consistency) -> Result<StateView, Failure> {
        StateView::new(self.state()?, &*self.shared.live, self.clocks(), consistency)
    }

    /// Like `current_view`, but its reads fail if they would have to wait for the disk.
    pub fn cached_view(&self, consistency: Consistency) -> Result<StateView, Failure> {
        self.shared.live.health.condition().admit_client()?;
        let (_, state) = self.shared.live.current().ok_or_else(not_ready)?;
        StateView::new(state.cached_view(), &*self.shared.live, self.clocks(), consistency)
    }

    pub(super) async fn await_applied(&self, min_index: Index) -> Result<(), Failure> {
        let mut applied = self.shared.applied_index.subscribe();
        let reached = applied.wait_for(|index| *index >= min_index);
        match tokio::time::timeout(APPLY_WAIT, reached).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(_)) => Err(shutting_down()),
            Err(_) => {
                let message = format!("index {min_index} is not applied here yet");
                Err(Failure::new(Code::Unavailable, message).hint("try again, or ask another node"))
            }
        }
    }

    /// See `admin::remove_node`, which reads all packs, and so must not run on the threads of the API.
    pub async fn remove_node(
        &self,
        client: &RegisteredClient,
        node: NodeId,
        force: bool,
    ) -> Result<Index, Failure> {
        let host = self.host();
        let client = client.clone();
        self.host()
            .spawn(Priority::Normal, async move {
                admin::remove_node(&host, &client, node, force).await
            })
            .await
    }

    /// Status of this node, or of all reachable nodes.
    pub async fn status(&self, request: v1::StatusRequest) -> Result<v1::StatusResponse, Failure> {
        let (files, backups) = self.files_and_backups();
        Ok(v1::StatusResponse {
            files: Some(files),
            backups,
            scrub: self.scrub_status(),
            ..status::cluster(&self.shared, request).await
        })
    }

    /// Returns the request statistics, in which every listener counts its requests.
    pub fn requests(&self) -> &Arc<Requests> {
        &self.shared.requests
    }

    /// Adds a listener's certificate to the status, so that its expiry becomes a health condition.
    pub fn watch_certificate(&self, certificate: Arc<ServedCertificate>) {
        self.shared.certificates.lock().push(certificate);
    }

    /// Returns the status of the scrub; `None` if this node cannot read it.
    fn scrub_status(&self) -> Option<v1::ScrubStatus> {
        let (_, state) = self.shared.live.current()?;
        integrity::scrub_status(&*state.view()).ok()
    }

    /// Returns the status of file storage and of the backups. Both are empty on a node without a
    /// state.
    fn files_and_backups(&self) -> (v1::FileStorage, Vec<v1::Backup>) {
        let read = |it: StateView| {
            Ok((files::describe_storage(&*it.view)?, backups::list(&*it.view, it.now)?))
        };
        self.current_view(Consistency::Stale { min_index: 0 }).and_then(read).unwrap_or_default()
    }

    /// The enrolled nodes, as far as this node knows them. Calls no other node.
    pub fn nodes(&self) -> Vec<v1::Node> {
        status::nodes(&self.shared)
    }

    /// The join tokens that can still be used. The list is empty if this node cannot read its state,
    /// so that the list of nodes is available even then.
    pub fn join_tokens(&self) -> Vec<v1::Token> {
        let state = self.current_view(Consistency::Stale { min_index: 0 });
        state.and_then(|state| Ok(tokens::tokens(&*state.view)?)).unwrap_or_default()
    }

    /// Content digests of all nodes at one index.
    pub async fn digest(&self) -> Result<v1::DigestResponse, Failure> {
        let handle = self.clone();
        let compare = move |turn| async move {
            let _turn = turn;
            handle.compare_nodes().await
        };
        self.shared.digests.comparisons.run((), compare).await
    }

    async fn compare_nodes(&self) -> Result<v1::DigestResponse, Failure> {
        let index = self.host().propose(Command::COMPUTE_DIGEST).await?.index;
        let nodes = self.shared.nodes.borrow().clone();
        let digests = nodes.iter().map(|node| async {
            if node.id == self.shared.id() {
                return status::local_digest(&self.shared, index).await;
            }
            calls::digest_of(&self.shared, node.id, index).await.unwrap_or_else(|failure| {
                let error = failure.to_string();
                v1::NodeDigest { id: node.id.0, error, ..v1::NodeDigest::default() }
            })
        });
        Ok(v1::DigestResponse { index, digests: futures::future::join_all(digests).await })
    }

    /// Cluster id, for messages and for rejecting requests meant for other clusters.
    pub fn cluster(&self) -> ClusterId {
        self.shared.identity.cluster()
    }

    pub fn snapshots(&self) -> Vec<v1::Snapshot> {
        self.shared.snapshots.list()
    }

    pub async fn create_snapshot(&self) -> Result<v1::Snapshot, Failure> {
        if self.shared.live.current().is_none() {
            return Err(not_ready());
        }
        match self.shared.submit(ClientRequest::BuildSnapshot, Route::AnyLeader).await? {
            Answer::Snapshot(index) => self
                .shared
                .snapshots
                .list()
                .into_iter()
                .find(|snapshot| snapshot.index == index)
                .ok_or_else(|| Failure::new(Code::Internal, "the new snapshot is missing")),
            other => Err(other.unexpected()),
        }
    }

    /// Reads and verifies every byte of a stored snapshot, named by its hex id.
    pub async fn verify_snapshot(&self, id: &str) -> Result<v1::VerifySnapshotResponse, Failure> {
        self.shared.snapshots.verify(id).await
    }

    /// Compacts this node's Raft log as far as safety and pins allow.
    pub async fn compact_log(&self) -> Result<v1::CompactLogResponse, Failure> {
        match self.shared.submit(ClientRequest::CompactLog, Route::AnyLeader).await? {
            Answer::Compacted(start) => Ok(v1::CompactLogResponse {
                first_index: start + 1,
                log_bytes: self.shared.storage.log.bytes(),
            }),
            other => Err(other.unexpected()),
        }
    }

    /// Cancels the pull of `receiver`.
    pub async fn cancel_transfer(&self, receiver: NodeId) -> Result<(), Failure> {
        if receiver == self.shared.id() {
            return self.shared.snapshots.cancel();
        }
        if !self.shared.nodes.borrow().iter().any(|node| node.id == receiver) {
            return Err(Failure::new(
                Code::NodeNotFound,
                format!("no node {receiver} is enrolled"),
            ));
        }
        calls::cancel_transfer_of(&self.shared, receiver).await
    }

    /// Sets this node's bulk rate limit in bytes per second, if given; 0 removes it. Returns the limit.
    pub async fn limit_transfers(&self, bytes_per_second: Option<u64>) -> Result<u64, Failure> {
        if let Some(bytes_per_second) = bytes_per_second {
            self.shared.snapshots.limit(bytes_per_second)?;
        }
        Ok(self.shared.snapshots.transport.bytes_per_second())
    }

    /// Like `health`, for a request to `/readyz`, which may come from a load balancer.
    pub fn answer_probe(&self) -> Health {
        let health = self.health();
        if health.not_ready.is_none() {
            let mut probes = self.shared.probes.lock();
            probes.note_ready(self.shared.clock.now());
        }
        health
    }

    /// Whether the node has announced a planned stop.
    pub fn is_stopping(&self) -> bool {
        self.shared.is_stopping.load(std::sync::atomic::Ordering::Relaxed)
    }

    /// Whether the node is ready for requests.
    pub fn health(&self) -> Health {
        if self.is_stopping() {
            return Health { not_ready: Some("shutting down".to_owned()) };
        }
        Health { not_ready: self.readiness().problem(self.shared.clock.now()) }
    }

    /// Fails if this node is starting and has not caught up yet, so that stale reads go to another
    /// node. See `Readiness::is_starting`.
    pub fn admit_stale_read(&self) -> Result<(), Failure> {
        let uptime = self.shared.clock.uptime();
        let wait = self.shared.options.catch_up_wait;
        let has_caught_up = self.shared.published.borrow().caught_up_at.is_some();
        if has_caught_up || !self.readiness().is_starting(uptime, wait) {
            return Ok(());
        }
        self.current_view(Consistency::Stale { min_index: 0 })?;
        Err(Failure::new(Code::NotReady, "this node has not caught up since it started")
            .hint("ask another node, or try again"))
    }

    fn readiness(&self) -> Readiness {
        let (raft_status, caught_up_at) = {
            let published = self.shared.published.borrow();
            (published.raft_status.clone(), published.caught_up_at)
        };
        Readiness {
            condition: self.shared.live.health.condition(),
            raft_status,
            caught_up_at,
            has_state: self.shared.live.current().is_some(),
            is_pulling: self.shared.snapshots.is_pulling(),
            has_lost_log: self.shared.live.health.has_lost_log(),
        }
    }

    /// Time since this node's state contained everything that was committed, ms. None: there is no
    /// state yet.
    pub fn data_age_ms(&self) -> Option<u64> {
        status::data_age_ms(&self.shared)
    }

    /// All metrics in Prometheus text format.
    pub fn metrics(&self, shows_names: bool) -> String {
        let leader_known = self.shared.published.borrow().raft_status.leader.is_some();

        // A node without a state has no replications and slots.
        let state = self.current_view(Consistency::Stale { min_index: 0 }).ok();
        let replications = state
            .as_ref()
            .and_then(|it| mirrors::list_replications(&*it.view, it.now, &it.contacts).ok());
        let replications = replications.into_iter().flatten().map(|(_, replication)| replication);
        let pushes = state
            .as_ref()
            .and_then(|state| mirrors::list_pushes(&*state.view, state.now, &state.contacts).ok());
        let (files, backups) = self.files_and_backups();

        metrics::render(&metrics::Sources {
            shows_names,
            lost_log_lines: super::LOST_LOG_LINES.load(std::sync::atomic::Ordering::Relaxed),
            scrub: self.scrub_status().unwrap_or_default(),
            files,
            backups,
            now: state.as_ref().map_or(UnixTime::ZERO, |it| it.now.unix),
            repaired_packs: self.shared.pack_notes().repaired_count(),
            replications: replications.chain(pushes.into_iter().flatten()).collect(),
            // Metrics must be served even if the slots cannot be read.
            slots: state
                .and_then(|state| {
                    watches::list_slots(&*state.view, state.now, &state.contacts, |_| true).ok()
                })
                .unwrap_or_default(),
            status: status::local(&self.shared),
            leader_known,
            ready: self.health().not_ready.is_none(),
            block_cache_bytes: self.shared.databases.block_cache_used_bytes(),
            memtable_bytes: self.shared.databases.memtable_used_bytes(),
            log_syncs: self.shared.storage.log.sync_count(),
            timings: metrics::Timings {
                requests: self.shared.requests.by_method().into_iter().collect(),
                stages: self.shared.timeline.stages(),
                log_writes: self.shared.timeline.log_writes(),
            },
            collected: *self.shared.jobs.collected.lock(),
        })
    }
}
