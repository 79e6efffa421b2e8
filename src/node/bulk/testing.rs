//! A bulk transport on loopback with its packs in memory.

#![allow(clippy::unwrap_used)]

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use ratoon_core::replica::AddressBook;
use ratoon_model::pack::PackId;
use ratoon_model::types::{Addresses, ClusterTime, Digest, Failure, NodeId};
use ratoon_net::testing::{endpoint, identity, logger};
use ratoon_net::{Channel, Identity};
use ratoon_snapshot_io::runtime::SenderHandle;
use ratoon_snapshot_io::store::{PinPolicy, SnapshotManager, Staging, StagingOptions};
use tokio::time::{sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

use super::{Holder, Transport};

pub const PATIENCE: Duration = Duration::from_secs(60);

pub struct TestNode {
    pub transport: Arc<Transport>,
    pub store: Arc<SnapshotManager>,
    pub packs: Arc<MemoryPacks>,
    _serving: AbortOnDropHandle<()>,
}

/// Packs in memory. They are not verified.
#[derive(Default)]
pub struct MemoryPacks(Mutex<BTreeMap<PackId, Bytes>>);

impl TestNode {
    /// Starts a node. `snapshots` is the directory of its snapshot store.
    pub fn start(founder: &Identity, node: u64, snapshots: &Path) -> TestNode {
        let options = StagingOptions { reserve_bytes: 0, ..StagingOptions::default() };
        let staging = Staging::open(&snapshots.join("incoming"), options, logger()).unwrap();
        TestNode::with_staging(founder, node, snapshots, staging)
    }

    pub fn with_staging(
        founder: &Identity,
        node: u64,
        snapshots: &Path,
        staging: Staging,
    ) -> TestNode {
        let store = SnapshotManager::open(snapshots, staging, PinPolicy::default(), logger());
        let store = Arc::new(store.unwrap());
        let endpoint = endpoint(Channel::Bulk, &identity(founder, node));
        let addresses = AddressBook::new(NodeId(node), Addresses::default(), &[]);
        let transport = Transport::new(NodeId(node), endpoint, addresses.into(), 0);
        let sender = SenderHandle::start(store.catalog().clone(), transport.sending.clone());
        let packs = Arc::new(MemoryPacks::default());
        let serving = tokio::spawn(transport.clone().serve(sender, packs.clone()));
        TestNode { transport, store, packs, _serving: AbortOnDropHandle::new(serving) }
    }

    pub fn id(&self) -> NodeId {
        self.transport.node
    }

    pub fn address(&self) -> SocketAddr {
        self.transport.endpoint.local_address()
    }

    pub fn learn(&self, node: NodeId, address: SocketAddr) {
        let addresses = Addresses { bulk: address.to_string(), ..Addresses::default() };
        self.transport.addresses.merge([(node, addresses)]);
    }
}

impl MemoryPacks {
    pub fn add(&self, content: impl Into<Bytes>) -> PackId {
        let content = content.into();
        let id = pack_id(&content);
        self.0.lock().insert(id, content);
        id
    }

    pub fn get(&self, id: PackId) -> Option<Bytes> {
        self.0.lock().get(&id).cloned()
    }
}

#[async_trait::async_trait]
impl Holder for MemoryPacks {
    async fn read_pack(&self, id: PackId, range: Range<u64>) -> Result<Option<Bytes>, Failure> {
        Ok(self.get(id).map(|pack| pack.slice(range.start as usize..range.end as usize)))
    }

    async fn store_pack(&self, id: PackId, content: Bytes) -> Result<(), Failure> {
        self.0.lock().insert(id, content);
        Ok(())
    }

    async fn read_ranges(&self, call: Bytes) -> Result<Bytes, Failure> {
        Ok(call)
    }
}

pub fn pack_id(content: &[u8]) -> PackId {
    PackId { deadline: ClusterTime::ZERO, digest: Digest::of(content) }
}

/// Returns test content in which no byte is 0.
pub fn content(bytes: usize) -> Vec<u8> {
    let mut state = 7_u32;
    let next = |_| {
        state = state.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
        (state >> 24) as u8 | 1
    };
    (0..bytes).map(next).collect()
}

pub async fn until(holds: impl Fn() -> bool) {
    let waiting = async {
        while !holds() {
            sleep(Duration::from_millis(2)).await;
        }
    };
    timeout(PATIENCE, waiting).await.unwrap();
}
