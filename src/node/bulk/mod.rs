//! The bulk transport: snapshots, packs and the rows for repairs, between the nodes of a cluster.
//!
//! All of them share one pool of connections, one request enum (`ratoon_model::codec::bulk`) and one
//! rate limit in each direction. Timeouts count the time without progress, never the total time.
//! The transport does not know where content is stored: the node passes it a [`Holder`].

mod content;
mod error;
mod pool;
mod read;
mod serve;
mod snapshot;
#[cfg(test)]
mod testing;
#[cfg(test)]
mod tests;
mod write;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use content::Peer;
pub use error::TransportError;
use parking_lot::Mutex;
use pool::{Patience, Pool};
use ratoon_core::features::files::Partials;
use ratoon_core::replica::{AddressBook, ChannelSample};
use ratoon_model::types::NodeId;
use ratoon_net::Endpoint;
use ratoon_snapshot_io::runtime::Limiter;
pub use serve::Holder;
use tokio::time::Instant;

/// The bulk transport. Each node has one.
pub struct Transport {
    /// This node.
    node: NodeId,
    endpoint: Endpoint,
    addresses: Arc<AddressBook>,
    pool: Pool,
    started: Instant,
    pub sending: Limiter,
    pub receiving: Limiter,
    peers: Mutex<BTreeMap<NodeId, Arc<Peer>>>,
    /// The partial content of interrupted transfers, by owner: the writing node for a write, and
    /// this node for a read.
    partials: Mutex<Partials<NodeId>>,
    /// Counts the streams with large content.
    streams: AtomicU32,
}

impl Transport {
    /// Creates the transport. Must be called inside the runtime of the endpoint, which then keeps
    /// the connections. For `bytes_per_second`, see `set_rate`.
    pub fn new(
        node: NodeId,
        endpoint: Endpoint,
        addresses: Arc<AddressBook>,
        bytes_per_second: u64,
    ) -> Arc<Transport> {
        Arc::new(Transport {
            node,
            pool: Pool::new(endpoint.clone()),
            endpoint,
            addresses,
            started: Instant::now(),
            sending: Limiter::new(bytes_per_second),
            receiving: Limiter::new(bytes_per_second),
            peers: Mutex::default(),
            partials: Mutex::default(),
            streams: AtomicU32::new(0),
        })
    }

    /// Connects to new nodes, and frees what is not needed any more. Call it a few times per
    /// second.
    pub fn maintain(&self) {
        let others = self.others();
        self.pool.keep(&others);
        let is_in_use = |peer: &Arc<Peer>| Arc::strong_count(peer) > 1;
        self.peers.lock().retain(|node, peer| others.contains_key(node) || is_in_use(peer));
        self.partials.lock().expire(self.elapsed());
    }

    /// The state of the channel to a node at its bulk address.
    pub fn sample(&self, node: NodeId, address: String) -> ChannelSample {
        let dialled = self.pool.dialled(node, &address);
        ChannelSample { address, dialled, connections: self.endpoint.sample(node) }
    }

    /// Succeeds if `node` answers at `address`.
    pub async fn reach(&self, node: NodeId, address: &str) -> Result<(), TransportError> {
        self.pool.connect(node, address, Patience::Handshake).await.map(drop)
    }

    /// Limits what this node sends, and what it receives, in bytes per second; 0 removes the limits.
    pub fn set_rate(&self, bytes_per_second: u64) {
        self.sending.set_rate(bytes_per_second);
        self.receiving.set_rate(bytes_per_second);
    }

    /// Returns the rate limit; 0 if there is none.
    pub fn bytes_per_second(&self) -> u64 {
        self.sending.bytes_per_second()
    }

    /// Waits until this node may send a message that cannot be cut into pieces, on another path.
    pub async fn admit_message(&self, bytes: usize) {
        self.sending.admit_whole(bytes).await;
    }

    pub async fn close(&self) {
        self.pool.keep(&BTreeMap::new());
        self.endpoint.close().await;
    }

    fn elapsed(&self) -> Duration {
        self.started.elapsed()
    }

    fn others(&self) -> BTreeMap<NodeId, String> {
        let others = self.addresses.all().into_iter().filter(|(node, _)| *node != self.node);
        others.map(|(node, addresses)| (node, addresses.bulk)).collect()
    }

    fn peer(&self, node: NodeId) -> Arc<Peer> {
        self.peers.lock().entry(node).or_default().clone()
    }

    /// Returns the priority for the next stream with large content: the oldest stream goes first.
    /// Otherwise all streams would finish together, and then the network link would be idle.
    fn next_priority(&self) -> i32 {
        -(self.streams.fetch_add(1, Ordering::Relaxed) & (u32::MAX >> 1)).cast_signed()
    }
}
