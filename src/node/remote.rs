//! Another cluster, through the client library.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use ratoon_client::{Client, PageReader, PageWriter, Profile, RemoteChunks};
use ratoon_core::features::files::{ChunkSource, Meter, Upload};
use ratoon_core::host::{PackedPages, PageStream, Remote, TransferOptions};
use ratoon_model::proto::v1;
use ratoon_model::types::{ClusterId, Failure, Index, Name, ReplicationAction, Scope};
use ratoon_net::certificate_pem;

/// Timeout for short calls to a remote, and for a transfer in which no bytes move.
const REMOTE_TIMEOUT: Duration = Duration::from_secs(5);

/// Timeout for a notice of a takeover. Most notices go to machines that are gone.
const NOTICE_TIMEOUT: Duration = Duration::from_secs(2);

/// See `Host::announce`.
pub async fn announce(
    cluster: ClusterId,
    endpoint: &str,
    request: v1::AnnounceTakeOverRequest,
) -> Result<v1::AnnounceTakeOverResponse, Failure> {
    let profile = Profile {
        endpoints: vec![endpoint.to_owned()],
        server_name: cluster.server_name(),
        ca_pem: request
            .notices
            .iter()
            .map(|notice| certificate_pem(&notice.ca_certificate))
            .collect(),
        ..Profile::default()
    };
    let client = Client::connect(&profile)?.with_timeout(NOTICE_TIMEOUT);
    client.with_outage_timeout(Duration::ZERO).announce_take_over(request).await
}

pub struct ClientRemote {
    name: Name,
    client: Client,
    /// A second connection, for progress reports. On the main connection, a report would wait
    /// behind the bytes that it is about.
    reports: Client,
}

impl ClientRemote {
    /// Connects to a remote. The connections run on the tokio runtime of the caller.
    pub fn connect(remote: &v1::Remote) -> Result<ClientRemote, Failure> {
        let profile = Profile::from(remote);
        let silence = Duration::from_millis(remote.heartbeat_ms);
        let connect = || {
            let client = Client::connect_to_remote(&profile, silence)?;
            Ok::<_, Failure>(client.with_timeout(REMOTE_TIMEOUT))
        };
        let name = Name::parse("remote", &remote.name)?;
        Ok(ClientRemote { name, client: connect()?, reports: connect()? })
    }

    /// Wraps existing connections, for a command that sends to the cluster of its own profile.
    pub fn of(name: Name, client: Client, reports: Client) -> ClientRemote {
        ClientRemote { name, client, reports }
    }

    fn remote_chunks(&self, namespace: &Name, options: TransferOptions) -> RemoteChunks {
        RemoteChunks::new(&self.client, namespace, options.rate, options.meter)
    }
}

#[async_trait::async_trait]
impl Remote for ClientRemote {
    fn profile(&self) -> v1::Remote {
        self.client.profile().to_remote(&self.name)
    }

    async fn heartbeat(
        &self,
        call: v1::HeartbeatRequest,
    ) -> Result<v1::HeartbeatResponse, Failure> {
        self.client.heartbeat(call).await
    }

    fn pages(&self, meter: Meter) -> Box<dyn PageStream> {
        Box::new(Pages(PageReader::new(&self.client, meter)))
    }

    fn chunks(&self, namespace: &Name, options: TransferOptions) -> Arc<dyn ChunkSource> {
        Arc::new(self.remote_chunks(namespace, options))
    }

    async fn drop_slot(&self, namespace: &Name, slot: &Name) -> Result<(), Failure> {
        self.client.with_outage_timeout(Duration::ZERO).drop_watch(namespace, slot).await.map(drop)
    }

    async fn start_replication(&self, options: v1::StartReplicationRequest) -> Result<(), Failure> {
        self.client.start_replication(options).await.map(drop)
    }

    async fn drop_replication(&self, scope: &Scope) -> Result<(), Failure> {
        self.client.change_replication(scope, ReplicationAction::Drop).await.map(drop)
    }

    async fn poll_push(
        &self,
        scope: &Scope,
        progress: Option<v1::PushProgress>,
    ) -> Result<v1::PushState, Failure> {
        let client = if progress.is_some() { &self.reports } else { &self.client };
        client.poll_push(scope, progress).await
    }

    fn upload(&self, namespace: &Name, options: TransferOptions) -> Upload {
        self.remote_chunks(namespace, options).upload()
    }

    async fn write_pages(
        &self,
        scope: &Scope,
        step: Index,
        packed: Bytes,
        is_repeated: bool,
        options: TransferOptions,
    ) -> Result<v1::PushState, Failure> {
        let writer = PageWriter::new(&self.client, scope, options.rate, options.meter);
        writer.write(step, packed, is_repeated).await
    }
}

struct Pages(PageReader);

#[async_trait::async_trait]
impl PageStream for Pages {
    async fn read(&mut self, request: v1::ReadPagesRequest) -> Result<PackedPages, Failure> {
        let packed = self.0.read(request).await?;
        Ok(PackedPages { bytes: packed.bytes, age: packed.read_at.elapsed() })
    }

    fn close(&mut self) {
        self.0.close();
    }
}
