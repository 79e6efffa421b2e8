//! An endpoint: the UDP socket of one channel with all its connections.
//!
//! Each incoming handshake runs in its own task, so that a slow one does not delay others. Their
//! number and duration are limited. `accept` returns only connections of authenticated nodes.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex as SyncMutex;
use quinn::crypto::rustls::{QuicClientConfig, QuicServerConfig};
use ratoon_api::limits::NODES_MAX;
use ratoon_model::limits::{CONNECTIONS_PER_IDENTITY_MAX, HANDSHAKE_TIMEOUT, HANDSHAKES_MAX, MIB};
use ratoon_model::types::{ConnectionSample, Keyring, NodeId};
use slog::{Logger, info, o, warn};
use tokio::sync::{Mutex, mpsc, watch};
use tokio::time::timeout;

use super::channel::{ChannelRuntime, Transports};
use super::connection::{Connection, Connections, Peer, connection_error, refuse_excess};
use super::limiter::ConnectionLimiter;
use super::log_limit::{LogLimit, shortened};
use super::slots::Slots;
use super::tls::{Credentials, Refusal};
use super::{Channel, Identity, NetError};

/// How long `close` waits for the close frames to be delivered.
const CLOSE_WAIT: Duration = Duration::from_millis(500);
/// An endpoint with this many connections, including closing ones, refuses unknown sources.
const ENDPOINT_CONNECTIONS_MAX: usize = NODES_MAX * CONNECTIONS_PER_IDENTITY_MAX;
/// Above this number of concurrent handshakes, unknown clients must first prove their address (QUIC
/// Retry).
pub const HANDSHAKES_UNVALIDATED_MAX: usize = HANDSHAKES_MAX / 4;
/// Accepted connections that the application has not taken yet.
const CONNECTIONS_WAITING_MAX: usize = 64;
/// Addresses of a host name that are tried.
const RESOLVED_ADDRESSES_MAX: usize = 4;
/// Timeout of a DNS lookup.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(2);
/// Host names whose addresses are cached.
const RESOLVED_NAMES_MAX: usize = 4 * NODES_MAX;

/// A QUIC endpoint for one channel. Dropping the last clone closes it.
#[derive(Clone)]
pub struct Endpoint {
    shared: Arc<Shared>,
}

struct Shared {
    channel: Channel,
    socket: quinn::Endpoint,
    credentials: Credentials,
    transports: Transports,
    local_address: SocketAddr,
    accepted: Mutex<mpsc::Receiver<Connection>>,
    /// Last resolved addresses by host name.
    resolved: SyncMutex<BTreeMap<String, Vec<SocketAddr>>>,
    handshakes: Slots,
    open: Arc<Connections>,
}

impl Drop for Shared {
    fn drop(&mut self) {
        self.socket.close(0u32.into(), b"");
    }
}

impl Endpoint {
    /// Like `bind_with`, for a process without a state. A node's *sponsor* is the node that
    /// enrolled it. The endpoint accepts the oldest sponsor in the chain of `identity`, and all
    /// nodes that descend from that sponsor.
    pub fn bind(
        channel: Channel,
        listen: SocketAddr,
        identity: &Identity,
        logger: &Logger,
    ) -> Result<Self, NetError> {
        let (_, keyring) = watch::channel(Arc::new(identity.oldest_keyring()));
        Endpoint::bind_with(channel, listen, identity, keyring, logger)
    }

    /// Binds a socket for connections with the nodes that `keyring` admits. Must be called inside a tokio
    /// runtime, which then runs the endpoint and all its connections.
    pub fn bind_with(
        channel: Channel,
        listen: SocketAddr,
        identity: &Identity,
        keyring: watch::Receiver<Arc<Keyring>>,
        logger: &Logger,
    ) -> Result<Self, NetError> {
        let logger = logger.new(o!("channel" => format!("{channel:?}")));
        let credentials = Credentials::new(identity, keyring)?;
        let transports = channel.transports();
        let udp = channel.socket(listen, &logger)?;
        let handle = tokio::runtime::Handle::current();
        let bound = |error| NetError::io(format!("listen on UDP {listen}"), error);

        let handshakes = Slots::new(HANDSHAKES_MAX, HANDSHAKE_TIMEOUT);
        let open = Arc::new(Connections::default());
        let acceptor = Acceptor {
            channel,
            credentials: credentials.clone(),
            base: server_config(channel, &credentials)?,
            transports: transports.clone(),
            handshakes: handshakes.clone(),
            connections: ConnectionLimiter::new(CONNECTIONS_PER_IDENTITY_MAX, usize::MAX),
            open: open.clone(),
            log: LogLimit::new(logger, 1),
        };
        let socket = quinn::Endpoint::new(
            channel.endpoint(identity),
            Some(acceptor.base.clone()),
            udp,
            Arc::new(ChannelRuntime { handle: handle.clone() }),
        )
        .map_err(bound)?;
        let local_address = socket.local_addr().map_err(bound)?;
        let (accepted_sender, accepted) = mpsc::channel(CONNECTIONS_WAITING_MAX);
        // This task ends when `close` or the drop of the last clone closes the socket.
        drop(handle.spawn(accept_all(socket.clone(), Arc::new(acceptor), accepted_sender)));
        let shared = Shared {
            channel,
            socket,
            credentials,
            transports,
            local_address,
            accepted: Mutex::new(accepted),
            resolved: SyncMutex::default(),
            handshakes,
            open,
        };
        Ok(Endpoint { shared: Arc::new(shared) })
    }

    /// The local address, with the actual port.
    pub fn local_address(&self) -> SocketAddr {
        self.shared.local_address
    }

    pub fn channel(&self) -> Channel {
        self.shared.channel
    }

    /// The statistics of all open connections with `peer`, whichever side has opened them.
    pub fn sample(&self, peer: NodeId) -> Vec<ConnectionSample> {
        self.shared.open.sample(peer)
    }

    /// Connects to `peer` at `address` (`host:port`, resolved on each call). Returns once the peer
    /// has accepted this node. Cancellation safe.
    pub async fn connect(&self, peer: NodeId, address: &str) -> Result<Connection, NetError> {
        let addresses = self.resolve(address).await?;
        // The timeout covers all addresses of a name together.
        let limit =
            Duration::from_millis(HANDSHAKE_TIMEOUT.as_millis() as u64 / addresses.len() as u64);
        let mut result = Err(NetError::TimedOut(limit));
        for address in addresses {
            result = timeout(limit, self.connect_to(Some(peer), address))
                .await
                .unwrap_or(Err(NetError::TimedOut(limit)));
            // Another address of the name does not change that this node was removed.
            if matches!(result, Ok(_) | Err(NetError::Removed(_))) {
                break;
            }
        }
        result
    }

    /// Connects to whatever nodes respond at `address` (`host:port`): a name may belong to several.
    /// Cancellation safe.
    pub async fn find(&self, address: &str) -> Result<Vec<Connection>, NetError> {
        let attempts = self.resolve(address).await?.into_iter().map(|address| async move {
            timeout(HANDSHAKE_TIMEOUT, self.connect_to(None, address))
                .await
                .unwrap_or(Err(NetError::TimedOut(HANDSHAKE_TIMEOUT)))
        });
        let mut found = Vec::new();
        let mut last_error = None;
        for attempt in futures::future::join_all(attempts).await {
            match attempt {
                Ok(connection) => found.push(connection),
                Err(_) if matches!(last_error, Some(NetError::Removed(_))) => {}
                Err(error) => last_error = Some(error),
            }
        }
        match last_error {
            Some(error) if found.is_empty() => Err(error),
            _ => Ok(found),
        }
    }

    /// Waits for the next connection of an authenticated node. Returns None once the endpoint is
    /// closed. Cancellation safe.
    pub async fn accept(&self) -> Option<Connection> {
        self.shared.accepted.lock().await.recv().await
    }

    /// Closes the endpoint and all connections, and waits briefly for the close frames to be
    /// delivered.
    pub async fn close(&self) {
        self.shared.socket.close(0u32.into(), b"the node is shutting down");
        // If a peer does not get the close frame, its idle timeout closes the connection.
        let _ = timeout(CLOSE_WAIT, self.shared.socket.wait_idle()).await;
    }

    /// Resolves a name; returns the last known addresses if resolution fails, so that a DNS outage
    /// does not disconnect the cluster. This is safe because the peer must authenticate itself.
    pub async fn resolve(&self, address: &str) -> Result<Vec<SocketAddr>, NetError> {
        let names = || self.shared.resolved.lock();
        match self.look_up(address).await {
            Ok(found) => {
                // Only addresses of nodes are resolved.
                found.iter().for_each(|node| self.shared.handshakes.add_known(node.ip()));
                let mut names = names();
                if names.len() >= RESOLVED_NAMES_MAX && !names.contains_key(address) {
                    names.pop_first();
                }
                names.insert(address.to_owned(), found.clone());
                Ok(found)
            }
            Err(error) => names().get(address).cloned().ok_or(error),
        }
    }

    async fn look_up(&self, address: &str) -> Result<Vec<SocketAddr>, NetError> {
        let unresolved =
            |problem: String| NetError::Address { address: address.to_owned(), problem };
        let found = timeout(RESOLVE_TIMEOUT, tokio::net::lookup_host(address))
            .await
            .map_err(|_| unresolved("no name server answers".to_owned()))?
            .map_err(|error| unresolved(error.to_string()))?;
        // An IPv6 socket can reach IPv4 addresses, but not vice versa.
        let reachable = |found: &SocketAddr| found.is_ipv4() || self.local_address().is_ipv6();
        let addresses: Vec<_> = found.filter(reachable).take(RESOLVED_ADDRESSES_MAX).collect();
        if addresses.is_empty() {
            return Err(unresolved(
                "the name has only IPv6 addresses, but this endpoint uses IPv4".to_owned(),
            ));
        }
        Ok(addresses)
    }

    /// Connects to one resolved address. `peer` is the expected node; `None` accepts any node of
    /// the cluster.
    async fn connect_to(
        &self,
        peer: Option<NodeId>,
        address: SocketAddr,
    ) -> Result<Connection, NetError> {
        let Shared { channel, socket, credentials, transports, .. } = &*self.shared;
        let refusal = Refusal::default();
        let tls = credentials.client_config(channel.alpn(), peer, refusal.clone())?;
        let crypto = QuicClientConfig::try_from(tls)
            .map_err(|error| NetError::KeyMaterial(error.to_string()))?;
        let mut config = quinn::ClientConfig::new(Arc::new(crypto));
        config.transport_config(transports.to(address));

        let name = credentials.cluster.server_name();
        let connecting =
            socket.connect_with(config, address, &name).map_err(|error| match error {
                quinn::ConnectError::EndpointStopping => NetError::Closed,
                other => {
                    NetError::Address { address: address.to_string(), problem: other.to_string() }
                }
            })?;
        let link = connecting
            .await
            .map_err(|error| refusal.take().unwrap_or_else(|| connection_error(error, *channel)))?;
        let peer = Peer::admit(&link, credentials)?;
        let connection = Connection::new(link, peer, *channel, None, &self.shared.open);
        connection.receive_welcome().await?;
        Ok(connection)
    }
}

/// The state that all incoming handshakes share.
struct Acceptor {
    channel: Channel,
    credentials: Credentials,
    /// The base configuration. Each handshake uses a copy with its own `Refusal`.
    base: quinn::ServerConfig,
    transports: Transports,
    handshakes: Slots,
    connections: ConnectionLimiter<NodeId>,
    open: Arc<Connections>,
    log: LogLimit,
}

async fn accept_all(
    socket: quinn::Endpoint,
    acceptor: Arc<Acceptor>,
    accepted: mpsc::Sender<Connection>,
) {
    while let Some(incoming) = socket.accept().await {
        let is_full = socket.open_connections() >= ENDPOINT_CONNECTIONS_MAX;
        let is_busy = is_full || acceptor.handshakes.count() >= HANDSHAKES_UNVALIDATED_MAX;
        if is_busy && !incoming.remote_address_validated() {
            // Require address validation under load, so that forged addresses cannot exclude real
            // nodes.
            if let Err(error) = incoming.retry() {
                error.into_incoming().ignore();
            }
            continue;
        }

        let address = incoming.remote_address();
        // quinn keeps a failed or evicted handshake in memory for some seconds.
        if is_full && !acceptor.handshakes.is_known(address.ip()) {
            incoming.refuse();
            acceptor.log_refusal(address, &NetError::PeerBusy("too many handshakes".to_owned()));
            continue;
        }

        let slot = acceptor.handshakes.take(address.ip());
        let acceptor = acceptor.clone();
        let accepted = accepted.clone();
        tokio::spawn(async move {
            let admitted = slot.run(acceptor.admit(incoming, accepted)).await;
            match admitted.unwrap_or(Err(NetError::TimedOut(HANDSHAKE_TIMEOUT))) {
                Ok(()) => acceptor.handshakes.add_known(address.ip()),
                Err(error) => acceptor.log_refusal(address, &error),
            }
        });
    }
}

impl Acceptor {
    async fn admit(
        &self,
        incoming: quinn::Incoming,
        accepted: mpsc::Sender<Connection>,
    ) -> Result<(), NetError> {
        let refusal = Refusal::default();
        let mut config = self.base.clone();
        config.crypto = server_crypto(self.channel, &self.credentials, refusal.clone())?;
        config.transport_config(self.transports.to(incoming.remote_address()));
        let refused =
            |error| refusal.take().unwrap_or_else(|| connection_error(error, self.channel));
        let link =
            incoming.accept_with(Arc::new(config)).map_err(refused)?.await.map_err(refused)?;
        let peer = Peer::admit(&link, &self.credentials)?;
        let node = peer.node;
        let Some(permit) = self.connections.acquire(node) else {
            refuse_excess(&link);
            return Err(NetError::PeerBusy(format!("node {node} has too many connections here")));
        };
        let connection = Connection::new(link, peer, self.channel, Some(permit), &self.open);
        connection.send_welcome().await?;
        // This fails only if the endpoint, and with it the connection, is closed.
        accepted.send(connection).await.map_err(|_| NetError::Closed)
    }

    fn log_refusal(&self, address: SocketAddr, error: &NetError) {
        match error {
            NetError::TimedOut(_)
            | NetError::ConnectionLost(_)
            | NetError::ClosedByPeer(_)
            | NetError::RefusedByPeer(_)
            | NetError::Closed => {
                if let Some(logger) = self.log.admit("incomplete handshake") {
                    info!(logger, "a handshake did not complete";
                        "from" => %address, "reason" => shortened(error));
                }
            }
            _ => {
                if let Some(logger) = self.log.admit(error.code().as_str()) {
                    warn!(logger, "refused a connection";
                        "from" => %address, "reason" => shortened(error));
                }
            }
        }
    }
}

fn server_crypto(
    channel: Channel,
    credentials: &Credentials,
    refusal: Refusal,
) -> Result<Arc<QuicServerConfig>, NetError> {
    let tls = credentials.server_config(channel.alpn(), refusal)?;
    QuicServerConfig::try_from(tls)
        .map(Arc::new)
        .map_err(|error| NetError::KeyMaterial(error.to_string()))
}

fn server_config(
    channel: Channel,
    credentials: &Credentials,
) -> Result<quinn::ServerConfig, NetError> {
    let mut config =
        quinn::ServerConfig::with_crypto(server_crypto(channel, credentials, Refusal::default())?);
    config
        .migration(false)
        .max_incoming(HANDSHAKES_MAX)
        .incoming_buffer_size(64 * 1024)
        .incoming_buffer_size_total(4 * MIB as u64);
    Ok(config)
}
