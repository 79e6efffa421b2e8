//! One connection to each other node, which all requests share. It is kept open even while it is idle, so
//! that a channel that does not work is known before it is needed.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use ratoon_api::backoff::Backoff;
use ratoon_core::replica::Dialled;
use ratoon_model::limits::{CHANNEL_DOWN_AFTER, HANDSHAKE_TIMEOUT, RECONNECT_MAX, RECONNECT_MIN};
use ratoon_model::types::{ChannelProblem, NodeId};
use ratoon_net::{Connection, Endpoint};
use tokio::runtime::Handle;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, timeout_at};
use tokio_util::task::AbortOnDropHandle;

use super::TransportError;

/// The age at which a handshake counts as slow. By then it has begun to back off, and a new
/// handshake is faster.
const SLOW_HANDSHAKE: Duration = RECONNECT_MAX;

pub(super) struct Pool {
    endpoint: Endpoint,
    runtime: Handle,
    /// The connections by node and address. The address is part of the key, because the offer of a
    /// snapshot may have another address than the address book.
    routes: Mutex<BTreeMap<(NodeId, String), Dialler>>,
}

struct Dialler {
    route: Arc<Route>,
    _task: AbortOnDropHandle<()>,
}

struct Route {
    link: watch::Sender<Link>,
    /// Notified when the peer has connected to this node.
    is_back: Notify,
}

enum Link {
    Up(Connection),
    /// There is no connection. `reason` says why the last connection or attempt has failed.
    Down {
        since: Instant,
        reason: Option<ChannelProblem>,
    },
}

/// How long a caller waits for a connection.
#[derive(Clone, Copy)]
pub(super) enum Patience {
    /// Until the channel counts as failed. If it has already failed, the caller can turn to another
    /// node immediately.
    UntilFailed,
    /// As long as a handshake may take.
    Handshake,
}

impl Pool {
    pub fn new(endpoint: Endpoint) -> Self {
        Pool { endpoint, runtime: Handle::current(), routes: Mutex::default() }
    }

    /// Keeps connections to these addresses, and to the addresses for which a caller waits.
    pub fn keep(&self, addresses: &BTreeMap<NodeId, String>) {
        self.routes.lock().retain(|(node, address), dialler| {
            addresses.get(node) == Some(address) || dialler.route.link.receiver_count() > 0
        });
        for (node, address) in addresses {
            self.subscribe(*node, address);
        }
    }

    /// Returns the connection to a node, and waits for it if necessary. If the caller closes the
    /// connection, the pool opens a new one. Cancellation safe.
    pub async fn connect(
        &self,
        node: NodeId,
        address: &str,
        patience: Patience,
    ) -> Result<Connection, TransportError> {
        let began = Instant::now();
        let mut link = self.subscribe(node, address);
        loop {
            let (since, reason) = match &*link.borrow_and_update() {
                Link::Up(connection) if !connection.is_closed() => return Ok(connection.clone()),
                Link::Up(_) => (began, None),
                Link::Down { since, reason } => (*since, reason.clone()),
            };
            let deadline = match patience {
                Patience::UntilFailed => since + CHANNEL_DOWN_AFTER,
                Patience::Handshake => began + HANDSHAKE_TIMEOUT,
            };
            if !matches!(timeout_at(deadline, link.changed()).await, Ok(Ok(()))) {
                let reason = reason.map_or_else(|| "no answer".to_owned(), |problem| problem.text);
                return Err(TransportError::NoConnection(reason));
            }
        }
    }

    pub fn dialled(&self, node: NodeId, address: &str) -> Dialled {
        match &*self.subscribe(node, address).borrow() {
            Link::Up(_) => Dialled::Up,
            Link::Down { reason, .. } => Dialled::Down(reason.clone()),
        }
    }

    /// Notes that a peer has connected to this node. The peer can then probably be reached again,
    /// for example after its restart.
    pub fn note_accepted(&self, node: NodeId) {
        for (_, dialler) in self.routes.lock().iter().filter(|((to, _), _)| *to == node) {
            dialler.route.is_back.notify_waiters();
        }
    }

    fn subscribe(&self, node: NodeId, address: &str) -> watch::Receiver<Link> {
        let mut routes = self.routes.lock();
        let dialler = routes.entry((node, address.to_owned())).or_insert_with(|| {
            let link = watch::Sender::new(Link::Down { since: Instant::now(), reason: None });
            let route = Arc::new(Route { link, is_back: Notify::new() });
            let dialling =
                keep_link(self.endpoint.clone(), node, address.to_owned(), route.clone());
            Dialler { route, _task: AbortOnDropHandle::new(self.runtime.spawn(dialling)) }
        });
        dialler.route.link.subscribe()
    }
}

async fn keep_link(endpoint: Endpoint, node: NodeId, address: String, route: Arc<Route>) {
    let mut backoff = Backoff::new(RECONNECT_MIN, RECONNECT_MAX);
    let mut pause = Duration::ZERO;
    let mut since = Instant::now();
    loop {
        let attempt = async {
            sleep(pause).await;
            endpoint.connect(node, &address).await
        };

        // A second attempt, in parallel with the first: one of two slow handshakes must be allowed
        // to finish.
        let prompted = async {
            let began = Instant::now();
            route.is_back.notified().await;
            if pause.is_zero() && began.elapsed() < SLOW_HANDSHAKE {
                // Both nodes have dialled at the same time.
                std::future::pending::<()>().await;
            }
            since = Instant::now();
            route.link.send_replace(Link::Down { since, reason: None });
            endpoint.connect(node, &address).await
        };

        let result = tokio::select! {
            result = attempt => result,
            result = prompted => result,
        };

        pause = backoff.next_pause();
        let error = match result {
            Ok(connection) => {
                let connected = Instant::now();
                route.link.send_replace(Link::Up(connection.clone()));
                let error = connection.closed().await;
                since = Instant::now();
                // Avoid dialling in a busy loop if the node closes every connection immediately.
                if since - connected > RECONNECT_MIN {
                    backoff.reset();
                    pause = Duration::ZERO;
                }
                error
            }
            Err(error) => error,
        };
        route.link.send_replace(Link::Down { since, reason: Some(error.into()) });
    }
}
