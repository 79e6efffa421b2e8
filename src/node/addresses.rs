//! Detects this node's own addresses, and exchanges addresses with other nodes.
//!
//! `ratoon_core::replica` decides which peer this node asks, and which address of a node is the
//! newest, so the simulation tests that. This module has only what depends on a real network:
//! names, routes, probes, and the addresses given with `--peer`.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use ratoon_core::replica::calls::{Known, decode_known, encode_body, encode_known};
use ratoon_core::replica::timing::EXCHANGE_TIMEOUT;
use ratoon_core::replica::{AddressBook, Probe};
use ratoon_model::proto::internal::v1::{KnownAddresses, peer_request, peer_response};
use ratoon_model::types::{Addresses, Code, Failure, Index, Node, NodeId, Term};
use ratoon_net::{Endpoint, NetError, advertised, is_own_address};
use ratoon_raft::Input;
use slog::Logger;
use tokio::sync::watch;

use super::calls::{self, Response};
use super::shared::Shared;
use super::{Handle, Options};

/// Pause between two attempts to find a node at the addresses given with `--peer`.
const SEEK_PAUSE: Duration = Duration::from_millis(1000);
/// How often a running node looks at its routes. At boot, the network may come up after the node.
const DETECT_EVERY: Duration = Duration::from_secs(5);
/// Pause before a node whose new addresses did not answer is probed again.
const PROBE_PAUSE: Duration = Duration::from_secs(5);

impl Handle {
    /// The replicated list of nodes, with their addresses.
    pub fn watch_nodes(&self) -> watch::Receiver<Vec<Node>> {
        self.shared.nodes.subscribe()
    }
}

/// Determines the current addresses of this node. `known` has all nodes that it knows, perhaps at
/// old addresses.
pub(super) async fn detect(
    options: &Options,
    endpoint: &Endpoint,
    node: NodeId,
    known: impl IntoIterator<Item = (NodeId, Addresses)>,
) -> Addresses {
    let mut others = BTreeMap::from_iter(known);
    let own = others.remove(&node);
    let resolve = async |names: Vec<&String>| {
        let resolved = join_all(names.into_iter().map(|name| endpoint.resolve(name))).await;
        // A name that cannot be resolved says nothing about this machine's address.
        resolved.into_iter().flatten().flatten().collect::<Vec<SocketAddr>>()
    };
    let mut peers = resolve(options.peers.iter().collect()).await;
    // The list may contain this machine, whose own name often leads to a loopback address.
    peers.retain(|peer| !peer.ip().to_canonical().is_loopback());
    peers.extend(resolve(others.values().map(|other| &other.raft).collect()).await);
    advertised(options.addresses.clone(), &peers, own.as_ref())
}

/// Detects the addresses again and again, unless the settings name them all.
pub(super) async fn follow_routes(shared: Arc<Shared>) {
    let Addresses { raft, bulk, api, .. } = &shared.options.addresses;
    let is_wildcard =
        |address: &String| address.parse::<SocketAddr>().is_ok_and(|at| at.ip().is_unspecified());
    if ![raft, bulk, api].into_iter().any(is_wildcard) {
        return;
    }

    loop {
        tokio::time::sleep(DETECT_EVERY).await;
        let known = shared.addresses.all();
        let detected = detect(&shared.options, shared.peers.endpoint(), shared.id(), known).await;
        if detected != shared.addresses.detected() {
            shared.inbox.report(Input::BulkAddress(detected.bulk.clone()));
            shared.addresses.set_detected(detected);
            log_own(&shared.addresses, &shared.logger);
        }
    }
}

pub(super) fn log_own(book: &AddressBook, logger: &Logger) {
    let Addresses { raft, bulk, api, .. } = book.detected();
    if book.candidate().is_some() && !book.others().is_empty() {
        slog::info!(logger, "new addresses, which are published once another node has reached them";
            "raft" => raft, "bulk" => bulk, "api" => api);
    } else {
        slog::info!(logger, "others reach this node at"; "raft" => raft, "bulk" => bulk, "api" => api);
    }
}

/// Sends `to` all addresses that this node knows, and learns the addresses that `to` knows.
pub(super) async fn exchange(shared: &Shared, to: NodeId) -> Result<(), Failure> {
    take_answer(shared, calls::call(shared, to, request(shared), EXCHANGE_TIMEOUT).await)
}

fn request(shared: &Shared) -> Bytes {
    let known = encode_known(known(shared, shared.addresses.all_with_candidate()));
    encode_body(peer_request::Body::Addresses(known))
}

fn known(shared: &Shared, addresses: Vec<(NodeId, Addresses)>) -> Known {
    let committed = shared.published.borrow().last_committed;
    Known { addresses, committed }
}

fn take_answer(shared: &Shared, response: Response) -> Result<(), Failure> {
    match response? {
        Some(peer_response::Body::Addresses(known)) => {
            let Known { addresses, committed } = decode_known(known)?;
            shared.addresses.merge(addresses);
            learn(shared, committed);
            Ok(())
        }
        _ => Err(Failure::new(Code::Internal, "a node answered without the addresses it knows")),
    }
}

/// Responds to an exchange that `from` began at the address `caller`.
pub(super) fn answer(
    shared: &Arc<Shared>,
    from: NodeId,
    caller: IpAddr,
    reported: Known,
) -> Result<KnownAddresses, Failure> {
    if !is_own_address(caller) {
        reported.admit_from_other_machine(from)?;
    }

    // A handshake may take longer than the caller waits. Its next exchange tells it the result.
    if let Some(probe) = shared.addresses.merge_call(from, reported.addresses) {
        tokio::spawn(run_probe(shared.clone(), probe));
    }
    learn(shared, reported.committed);
    Ok(encode_known(known(shared, shared.addresses.all())))
}

async fn run_probe(shared: Arc<Shared>, probe: Probe) {
    let reached = tokio::try_join!(reach_raft(&shared, &probe), reach_bulk(&shared, &probe));
    if let Err(reason) = &reached {
        slog::warn!(shared.logger, "a node does not answer at its new address, and keeps its old one";
            "peer" => probe.node.0, "reason" => reason);
        tokio::time::sleep(PROBE_PAUSE).await;
    }
    shared.addresses.end_probe(probe, reached.is_ok());
    update_links(&shared);
}

async fn reach_raft(shared: &Shared, probe: &Probe) -> Result<(), String> {
    let Some(address) = &probe.raft else { return Ok(()) };
    let connected = shared.peers.endpoint().connect(probe.node, address).await;
    connected.map_err(|error| format!("UDP {address}: {error}"))?.close("it was only a probe");
    Ok(())
}

async fn reach_bulk(shared: &Shared, probe: &Probe) -> Result<(), String> {
    let Some(address) = &probe.bulk else { return Ok(()) };
    shared.bulk.reach(probe.node, address).await.map_err(|error| format!("UDP {address}: {error}"))
}

/// Passes on the result of an exchange, once its addresses are in the book.
fn learn(shared: &Shared, (index, term): (Index, Term)) {
    shared.inbox.report(Input::Committed(index, term));
    update_links(shared);
}

fn update_links(shared: &Shared) {
    for (node, address) in shared.addresses.others() {
        shared.peers.set_address(node, &address);
    }
}

/// Looks for nodes at the addresses given with `--peer`, whenever `AddressBook::must_seek` says so.
pub(super) async fn seek(shared: Arc<Shared>) {
    let must_seek = || {
        let leader = shared.published.borrow().raft_status.leader;
        shared.addresses.must_seek(leader, |node| shared.peers.is_connected(node))
    };
    let mut is_reported = false;
    loop {
        for address in &shared.options.peers {
            if must_seek()
                && let Err(failure) = seek_at(&shared, address).await
                && !is_reported
            {
                is_reported = true;
                slog::warn!(shared.logger, "found no node at an address of --peer; trying again";
                    "address" => address, "reason" => %failure);
            }
        }
        tokio::time::sleep(SEEK_PAUSE).await;
    }
}

async fn seek_at(shared: &Shared, address: &str) -> Result<(), Failure> {
    let unavailable = |reason: String| Failure::new(Code::Unavailable, reason);
    let found = match shared.peers.find(address).await {
        Ok(found) => found,
        Err(error) => {
            if matches!(error, NetError::Removed(_)) {
                shared.end_removed();
            }
            return Err(unavailable(error.to_string()));
        }
    };
    let mut result = Ok(());
    for connection in found.iter().filter(|found| found.peer() != shared.id()) {
        let answer = shared.peers.call_on(connection, request(shared), EXCHANGE_TIMEOUT).await;
        let taken = take_answer(shared, calls::decode_answer(connection.peer(), answer));
        let is_removed = matches!(&taken, Err(failure) if failure.code == Code::Unauthenticated)
            || matches!(connection.close_reason(), Some(NetError::Removed(_)));
        if is_removed {
            shared.end_removed();
        }
        result = result.and(taken);
    }
    result
}
