//! One authenticated connection to another node.

use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use parking_lot::{Mutex, MutexGuard};
use quinn::{ConnectionError, TransportErrorCode, VarInt};
use ratoon_model::limits::CONNECTIONS_PER_IDENTITY_MAX;
use ratoon_model::types::{Admission, ConnectionSample, Keyring, NodeId, NodeKey, Traffic};
use rustls_pki_types::CertificateDer;
use tokio::sync::oneshot;
use tokio_util::task::AbortOnDropHandle;

use super::identity::verify_chain;
use super::limiter::Permit;
use super::stream::{RecvStream, SendStream};
use super::tls::{Credentials, unregistered};
use super::{Channel, NetError, echo};

/// Application error codes of a closed connection.
const CLOSE_NORMAL: u32 = 0;
/// Too many connections with this identity.
const CLOSE_TOO_MANY: u32 = 1;
/// The peer was removed from the cluster. The reason is `proof_of_removal`.
const CLOSE_REMOVED: u32 = 2;
/// The acceptor opens a stream with this single byte once it has accepted the peer.
const WELCOME: u8 = 1;
/// QUIC error codes of TLS alerts: 0x100 plus the alert.
const TLS_ALERTS: std::ops::Range<u64> = 0x100..0x200;

/// A connection to an authenticated node. It closes when its last clone and the last of its streams
/// are dropped.
#[derive(Clone)]
pub struct Connection {
    inner: Arc<Inner>,
}

/// Closes the connection when the last clone or stream drops it.
pub(super) struct Inner {
    id: u64,
    link: quinn::Connection,
    peer: Peer,
    channel: Channel,
    /// The connection's place within the limit for its peer. Only accepted connections have one.
    _permit: Option<Permit<NodeId>>,
    /// The task for the probes of `echo.rs`. The dialling side probes the connection, and the
    /// accepting side answers.
    _probes: AbortOnDropHandle<()>,
    /// Whether the connection was closed because its probes stayed unanswered.
    is_silent: Arc<AtomicBool>,
}

/// The connections of an endpoint, dialled and accepted. It does not keep them open.
#[derive(Default)]
pub(super) struct Connections {
    last_id: AtomicU64,
    open: Mutex<Vec<Weak<Inner>>>,
}

impl Connections {
    pub fn sample(&self, peer: NodeId) -> Vec<ConnectionSample> {
        let open: Vec<Arc<Inner>> = self.open().iter().filter_map(Weak::upgrade).collect();
        let is_wanted =
            |inner: &&Arc<Inner>| inner.peer.node == peer && inner.link.close_reason().is_none();
        open.iter().filter(is_wanted).map(|inner| inner.sample()).collect()
    }

    fn open(&self) -> MutexGuard<'_, Vec<Weak<Inner>>> {
        let mut open = self.open.lock();
        open.retain(|connection| connection.strong_count() > 0);
        open
    }
}

/// The node at the other end of a connection. While this value exists, a task closes the connection as
/// soon as the keyring no longer admits the node.
pub(super) struct Peer {
    pub node: NodeId,
    _watched: oneshot::Sender<()>,
}

impl Peer {
    pub fn admit(link: &quinn::Connection, credentials: &Credentials) -> Result<Peer, NetError> {
        let chain = link
            .peer_identity()
            .and_then(|chain| chain.downcast::<Vec<CertificateDer<'static>>>().ok());
        let chain = verify_chain(&chain.unwrap_or_default(), credentials.cluster)?;
        let node = chain[0].0;
        let link = link.clone();
        let mut keyring = credentials.keyring.clone();
        if !keep_or_close(&link, &chain, &keyring.borrow_and_update()) {
            return Err(unregistered(node));
        }
        let (_watched, mut dropped) = oneshot::channel();
        tokio::spawn(async move {
            loop {
                tokio::select! {
                    biased;
                    Ok(()) = keyring.changed() => keep_or_close(&link, &chain, &keyring.borrow()),
                    _ = &mut dropped => return,
                };
            }
        });
        Ok(Peer { node, _watched })
    }
}

/// Closes the connection if the keyring no longer admits the peer, and then returns false. A
/// removed node receives `NetError::Removed`.
fn keep_or_close(link: &quinn::Connection, chain: &[NodeKey], keyring: &Keyring) -> bool {
    let (node, _) = chain[0];
    let (code, reason) = match keyring.admit(chain) {
        Admission::Accepted => return true,
        Admission::Removed => (CLOSE_REMOVED, proof_of_removal(link).unwrap_or_default()),
        Admission::Unregistered => (CLOSE_NORMAL, unregistered(node).to_string().into_bytes()),
    };
    link.close(code.into(), &reason);
    false
}

/// Derives a secret of the TLS session, which proves that the peer itself has reported a removal. A
/// close code alone proves nothing: quinn also accepts a close frame in the first packets of a
/// connection, which anyone can forge.
fn proof_of_removal(link: &quinn::Connection) -> Option<Vec<u8>> {
    let mut proof = vec![0; 16];
    link.export_keying_material(&mut proof, b"EXPORTER-ratoon-removal", b"").ok()?;
    Some(proof)
}

impl fmt::Debug for Connection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let inner = &self.inner;
        write!(
            f,
            "Connection({:?}, node {} at {})",
            inner.channel,
            inner.peer.node,
            self.remote_address()
        )
    }
}

impl Connection {
    pub(super) fn new(
        link: quinn::Connection,
        peer: Peer,
        channel: Channel,
        permit: Option<Permit<NodeId>>,
        connections: &Connections,
    ) -> Self {
        let is_silent = Arc::new(AtomicBool::new(false));
        let probed = link.clone();
        let probes = match permit {
            Some(_) => tokio::spawn(async move { echo::answer_probes(&probed).await }),
            None => tokio::spawn(close_when_silent(probed, is_silent.clone())),
        };
        let inner = Arc::new(Inner {
            id: connections.last_id.fetch_add(1, Ordering::Relaxed),
            link,
            peer,
            channel,
            _permit: permit,
            _probes: AbortOnDropHandle::new(probes),
            is_silent,
        });
        connections.open().push(Arc::downgrade(&inner));
        Connection { inner }
    }

    /// Returns an id that no other connection of the endpoint has had.
    pub fn id(&self) -> u64 {
        self.inner.id
    }

    /// The peer, authenticated by its certificate.
    pub fn peer(&self) -> NodeId {
        self.inner.peer.node
    }

    /// The peer's current address.
    pub fn remote_address(&self) -> std::net::SocketAddr {
        self.inner.link.remote_address()
    }

    /// Opens a unidirectional stream; waits while the peer's stream limit is reached. The peer sees
    /// the stream with its first byte. Cancellation safe.
    pub async fn open_uni(&self) -> Result<SendStream, NetError> {
        let stream = self.inner.link.open_uni().await.map_err(|error| self.error(error))?;
        Ok(SendStream::new(stream, self.inner.clone()))
    }

    /// Accepts the next unidirectional stream. Cancellation safe.
    pub async fn accept_uni(&self) -> Result<RecvStream, NetError> {
        let stream = self.inner.link.accept_uni().await.map_err(|error| self.error(error))?;
        Ok(RecvStream::new(stream, self.inner.clone()))
    }

    /// Opens a bidirectional stream; otherwise like `open_uni`.
    pub async fn open_bi(&self) -> Result<(SendStream, RecvStream), NetError> {
        let (send, recv) = self.inner.link.open_bi().await.map_err(|error| self.error(error))?;
        let inner = &self.inner;
        Ok((SendStream::new(send, inner.clone()), RecvStream::new(recv, inner.clone())))
    }

    /// Accepts the next bidirectional stream. Cancellation safe.
    pub async fn accept_bi(&self) -> Result<(SendStream, RecvStream), NetError> {
        let (send, recv) = self.inner.link.accept_bi().await.map_err(|error| self.error(error))?;
        let inner = &self.inner;
        Ok((SendStream::new(send, inner.clone()), RecvStream::new(recv, inner.clone())))
    }

    /// Closes the connection immediately; the peer receives `reason` in `NetError::ClosedByPeer`.
    /// Unacknowledged bytes may be lost.
    pub fn close(&self, reason: &str) {
        self.inner.link.close(CLOSE_NORMAL.into(), reason.as_bytes());
    }

    /// Waits until the connection closes and returns the reason. Cancellation safe.
    pub async fn closed(&self) -> NetError {
        let error = self.inner.link.closed().await;
        self.error(error)
    }

    /// Why the connection has closed; None while it is open.
    pub fn close_reason(&self) -> Option<NetError> {
        self.inner.link.close_reason().map(|error| self.error(error))
    }

    pub fn is_closed(&self) -> bool {
        self.close_reason().is_some()
    }

    /// Confirms to the peer that it is accepted. TLS 1.3 verifies the client's certificate last, so
    /// without this confirmation a dialling node would consider itself connected just before it is
    /// rejected.
    pub(super) async fn send_welcome(&self) -> Result<(), NetError> {
        let mut stream = self.open_uni().await?;
        stream.write(&[WELCOME]).await?;
        stream.finish()
    }

    pub(super) async fn receive_welcome(&self) -> Result<(), NetError> {
        let mut stream = self.accept_uni().await?;
        let mut byte = [0];
        stream.read_exact(&mut byte).await?;
        if byte[0] != WELCOME {
            let text =
                format!("the peer uses version {} of the link protocol, this node uses 1", byte[0]);
            return Err(NetError::RefusedByPeer(text));
        }
        Ok(())
    }

    fn error(&self, error: ConnectionError) -> NetError {
        self.inner.error(error)
    }
}

async fn close_when_silent(link: quinn::Connection, is_silent: Arc<AtomicBool>) {
    if echo::probe_until_silent(&link).await {
        is_silent.store(true, Ordering::Release);
        link.close(CLOSE_NORMAL.into(), NetError::ProbesUnanswered.to_string().as_bytes());
    }
}

impl Inner {
    fn sample(&self) -> ConnectionSample {
        let stats = self.link.stats();
        let traffic = Traffic {
            sent_bytes: stats.udp_tx.bytes,
            received_bytes: stats.udp_rx.bytes,
            sent_packets: stats.path.sent_packets,
            lost_packets: stats.path.lost_packets,
        };
        ConnectionSample { id: self.id, round_trip_us: stats.path.rtt.as_micros() as u64, traffic }
    }

    pub fn error(&self, error: ConnectionError) -> NetError {
        match &error {
            ConnectionError::ApplicationClosed(close)
                if proof_of_removal(&self.link).is_some_and(|proof| close.reason == proof) =>
            {
                NetError::Removed(format!(
                    "node {} reports that this node was removed",
                    self.peer.node
                ))
            }
            ConnectionError::LocallyClosed if self.is_silent.load(Ordering::Acquire) => {
                NetError::ProbesUnanswered
            }
            _ => connection_error(error, self.channel),
        }
    }
}

pub(super) fn refuse_excess(link: &quinn::Connection) {
    let reason = format!("{CONNECTIONS_PER_IDENTITY_MAX} connections of this node are open");
    link.close(VarInt::from_u32(CLOSE_TOO_MANY), reason.as_bytes());
}

pub(super) fn connection_error(error: ConnectionError, channel: Channel) -> NetError {
    match error {
        ConnectionError::TimedOut => NetError::TimedOut(channel.idle_timeout()),
        ConnectionError::LocallyClosed => NetError::Closed,
        ConnectionError::Reset => NetError::ConnectionLost("the peer has restarted".to_owned()),
        ConnectionError::ApplicationClosed(close) => {
            let reason = String::from_utf8_lossy(&close.reason).into_owned();
            if close.error_code == VarInt::from_u32(CLOSE_TOO_MANY) {
                NetError::PeerBusy(reason)
            } else {
                NetError::ClosedByPeer(reason)
            }
        }
        ConnectionError::ConnectionClosed(close) => {
            let reason = String::from_utf8_lossy(&close.reason).into_owned();
            if close.error_code == TransportErrorCode::CONNECTION_REFUSED {
                NetError::PeerBusy(
                    "it is stopping, or has too many concurrent handshakes".to_owned(),
                )
            } else if TLS_ALERTS.contains(&u64::from(close.error_code)) {
                NetError::RefusedByPeer(reason)
            } else {
                NetError::ConnectionLost(format!("{} {reason}", close.error_code))
            }
        }
        other => NetError::ConnectionLost(other.to_string()),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::tests::linked;

    #[tokio::test]
    async fn a_close_frame_without_the_secret_of_the_session_is_no_removal() {
        let (_first, _second, here, there) = linked(Channel::Raft).await;
        there.inner.link.close(CLOSE_REMOVED.into(), &[0; 16]);
        assert!(matches!(here.closed().await, NetError::ClosedByPeer(_)));
        let in_handshake = connection_error(here.inner.link.close_reason().unwrap(), Channel::Raft);
        assert!(matches!(in_handshake, NetError::ClosedByPeer(_)));
    }
}
