//! Two clusters, each of which has the other as a remote, behind a proxy.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use ratoon_client::v1::{self, ReplicationState};
use ratoon_client::{CollectionName, Name, Profile};

use ratoon_harness::{Cluster, TcpProxy};

use super::{Stage, start_cluster};

const ROUND_TRIP: Duration = Duration::from_millis(20);
/// A replication that makes no progress for this long is stuck.
const STALL_MAX: Duration = Duration::from_secs(180);

pub struct Pair {
    pub clusters: [Cluster; 2],
    /// One proxy in front of each cluster, for the calls of the other cluster.
    pub proxies: [TcpProxy; 2],
}

impl Pair {
    /// The name of the remote in both clusters.
    pub const REMOTE: &str = "other";

    pub async fn start(stage: &Stage<'_>) -> Result<Pair> {
        let start = async |name: &str| {
            let cluster = start_cluster(stage, name).await?;
            let proxy = TcpProxy::open(&cluster.profile()?.endpoints, ROUND_TRIP).await?;
            anyhow::Ok((cluster, proxy))
        };
        let first = start("first").await?;
        let second = start("second").await?;
        for ((cluster, _), (other, proxy)) in [(&first, &second), (&second, &first)] {
            let profile =
                Profile { endpoints: proxy.endpoints.clone(), ..other.launcher.profile()? };
            cluster
                .client()
                .set_remote(&Name::parse("remote", Pair::REMOTE)?, &profile, false)
                .await?;
        }
        Ok(Pair { clusters: [first.0, second.0], proxies: [first.1, second.1] })
    }

    pub fn cut(&self, is_cut: bool) {
        self.proxies.iter().for_each(|proxy| proxy.cut(is_cut));
    }

    /// Starts to fetch or mirror a collection into cluster `to`, under the same name.
    pub async fn replication(&self, to: usize, name: &CollectionName, mirror: bool) -> Result<()> {
        let scope = name.to_string();
        let remote = Pair::REMOTE.to_owned();
        let request = v1::StartReplicationRequest {
            source: scope.clone(),
            scope,
            remote,
            mirror,
            ..Default::default()
        };
        self.clusters[to].client().start_replication(request).await?;
        Ok(())
    }

    pub async fn wait_for_state(
        &self,
        at: usize,
        name: &CollectionName,
        state: ReplicationState,
    ) -> Result<v1::Replication> {
        self.wait_for(at, name, |replication| replication.state() == state).await
    }

    pub async fn wait_for(
        &self,
        at: usize,
        name: &CollectionName,
        is_done: impl Fn(&v1::Replication) -> bool,
    ) -> Result<v1::Replication> {
        let mut records = None;
        let mut since = Instant::now();
        loop {
            let replication = match self.clusters[at].client().replication(&name.into()).await {
                Ok(replication) if is_done(&replication) => return Ok(replication),
                other => other,
            };
            let received = replication
                .as_ref()
                .ok()
                .filter(|it| it.source_index == 0)
                .and_then(|it| it.received);
            if std::mem::replace(&mut records, received) != received {
                since = Instant::now();
            }
            ensure!(
                since.elapsed() < STALL_MAX,
                "the replication of {name} is stuck: {replication:?}"
            );
            tokio::time::sleep(Duration::from_millis(40)).await;
        }
    }
}
