//! The network links between the nodes: a UDP proxy in front of the Raft endpoint and the bulk
//! endpoint of every node. Each ordered pair of nodes has its own link condition.
//!
//! A node may reply to or dial a peer at the address from which it received datagrams, which is a
//! socket of its own proxy. Datagrams between two nodes can therefore pass the proxy of either
//! node, so both proxies get the same link condition.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use anyhow::{Context, Result};

use super::proxy::{Direction, Link, Proxy, ProxyOptions};
use super::{Addresses, NodeNumber};

/// One of the two UDP endpoints of a node.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, serde::Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Channel {
    /// Heartbeats, votes, log entries and calls.
    Raft,
    /// Snapshots.
    Bulk,
}

impl Channel {
    pub const BOTH: [Channel; 2] = [Channel::Raft, Channel::Bulk];
}

struct Proxied {
    proxy: Proxy,
    /// The address on which the node itself listens, and from which it sends.
    behind: SocketAddr,
}

/// The links between all nodes. Clones share the same links.
#[derive(Clone, Default)]
pub struct Net {
    shared: Arc<Mutex<Proxies>>,
}

#[derive(Default)]
struct Proxies {
    proxies: BTreeMap<(NodeNumber, Channel), Proxied>,
    /// Counters of the proxies of removed nodes.
    removed: NetTotals,
    /// Payload of the bulk channel that each node received through those proxies.
    removed_payload_to: BTreeMap<NodeNumber, u64>,
}

/// Counters of all proxies since the start of the run.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct NetTotals {
    /// Forwarded bytes.
    pub bytes: u64,
    /// Datagrams dropped on purpose.
    pub dropped_datagrams: u64,
}

impl Net {
    /// Starts the proxies of a new node, at its advertised addresses.
    pub(crate) async fn add(
        &self,
        number: NodeNumber,
        addresses: Addresses,
        seed: u64,
    ) -> Result<()> {
        for channel in Channel::BOTH {
            let (behind, listen) = match channel {
                Channel::Raft => (addresses.raft, addresses.raft_advertised),
                Channel::Bulk => (addresses.bulk, addresses.bulk_advertised),
            };
            let seed = seed.wrapping_mul(1_000).wrapping_add(2 * number as u64 + channel as u64);
            let options = ProxyOptions { listen, target: behind, seed };
            let proxy = Proxy::start(options)
                .await
                .with_context(|| format!("start a UDP proxy at {listen}"))?;
            lock(&self.shared).proxies.insert((number, channel), Proxied { proxy, behind });
        }
        Ok(())
    }

    /// Stops the proxies of a node, and keeps their counters.
    pub fn remove(&self, number: NodeNumber) {
        let mut shared = lock(&self.shared);
        for other in shared.numbers().into_iter().filter(|other| *other != number) {
            let bytes = shared.payload_from(number, other);
            *shared.removed_payload_to.entry(other).or_default() += bytes;
        }
        for channel in Channel::BOTH {
            if let Some(proxied) = shared.proxies.remove(&(number, channel)) {
                shared.removed.add(&proxied);
            }
        }
    }

    pub fn numbers(&self) -> Vec<NodeNumber> {
        lock(&self.shared).numbers()
    }

    /// The condition of the link from one node to another. The opposite direction has its own.
    pub fn link(&self, from: NodeNumber, to: NodeNumber, channel: Channel) -> Link {
        lock(&self.shared).link(from, to, channel)
    }

    /// Sets the condition of the link from one node to another; the opposite direction does not
    /// change.
    pub fn set(&self, from: NodeNumber, to: NodeNumber, channel: Channel, link: Link) {
        let shared = lock(&self.shared);
        let (Some(source), Some(target)) =
            (shared.proxies.get(&(from, channel)), shared.proxies.get(&(to, channel)))
        else {
            return;
        };
        target.proxy.set_link(source.behind, Direction::ToTarget, link.clone());
        source.proxy.set_link(target.behind, Direction::ToClient, link);
    }

    /// Changes both channels from one node to another.
    pub fn change_one_way(&self, from: NodeNumber, to: NodeNumber, change: impl Fn(&mut Link)) {
        for channel in Channel::BOTH {
            self.change(from, to, channel, &change);
        }
    }

    /// Changes both channels between two nodes, in both directions.
    pub fn change_pair(&self, one: NodeNumber, other: NodeNumber, change: impl Fn(&mut Link)) {
        self.change_one_way(one, other, &change);
        self.change_one_way(other, one, &change);
    }

    fn change(
        &self,
        from: NodeNumber,
        to: NodeNumber,
        channel: Channel,
        change: impl Fn(&mut Link),
    ) {
        let mut link = self.link(from, to, channel);
        change(&mut link);
        self.set(from, to, channel, link);
    }

    /// Changes all links of a node, in both directions, on the given channels.
    pub fn change_node(
        &self,
        number: NodeNumber,
        channels: &[Channel],
        change: impl Fn(&mut Link),
    ) {
        for other in self.numbers().into_iter().filter(|other| *other != number) {
            for channel in channels {
                self.change(number, other, *channel, &change);
                self.change(other, number, *channel, &change);
            }
        }
    }

    /// Removes all faults from all links.
    pub fn heal(&self) {
        let numbers = self.numbers();
        for (from, to) in numbers.iter().flat_map(|from| numbers.iter().map(move |to| (*from, *to)))
        {
            Channel::BOTH
                .into_iter()
                .for_each(|channel| self.set(from, to, channel, Link::default()));
        }
    }

    /// Returns the counters of all proxies, including the proxies of removed nodes.
    pub fn totals(&self) -> NetTotals {
        let shared = lock(&self.shared);
        let mut totals = shared.removed;
        shared.proxies.values().for_each(|proxied| totals.add(proxied));
        totals
    }

    /// Payload bytes of the bulk channel that have passed the proxies toward a node, whichever side
    /// dialled. If the node is also a source, they include the requests that it receives, but not
    /// the data that it sends.
    pub fn bulk_payload_to(&self, number: NodeNumber) -> u64 {
        let shared = lock(&self.shared);
        let own = shared.proxies.get(&(number, Channel::Bulk));
        let dialled =
            own.map_or(0, |proxied| proxied.proxy.counters(Direction::ToTarget).payload_bytes);
        let others = shared.numbers().into_iter().filter(|other| *other != number);
        let answered: u64 = others.map(|other| shared.payload_from(other, number)).sum();
        dialled + answered + shared.removed_payload_to.get(&number).copied().unwrap_or(0)
    }

    /// Whether a link toward a node loses, duplicates, reorders or delays datagrams of the bulk
    /// channel. QUIC may then resend data even if no connection breaks.
    pub fn is_lossy_to(&self, number: NodeNumber) -> bool {
        let shared = lock(&self.shared);
        let is_lossy = |from: NodeNumber| {
            let link = shared.link(from, number, Channel::Bulk);
            let is_late = !link.delay.is_zero() || !link.jitter.is_zero();
            link.loss > 0.0 || link.duplicate > 0.0 || link.reorder > 0.0 || is_late
        };
        shared.numbers().into_iter().any(is_lossy)
    }
}

impl Proxies {
    fn numbers(&self) -> Vec<NodeNumber> {
        let raft = self.proxies.keys().filter(|(_, channel)| *channel == Channel::Raft);
        raft.map(|(number, _)| *number).collect()
    }

    /// Payload that a node received through the proxy of a node that it had dialled.
    fn payload_from(&self, from: NodeNumber, to: NodeNumber) -> u64 {
        let (Some(source), Some(target)) =
            (self.proxies.get(&(from, Channel::Bulk)), self.proxies.get(&(to, Channel::Bulk)))
        else {
            return 0;
        };
        source.proxy.payload_bytes_of(target.behind, Direction::ToClient)
    }

    fn link(&self, from: NodeNumber, to: NodeNumber, channel: Channel) -> Link {
        let (Some(source), Some(target)) =
            (self.proxies.get(&(from, channel)), self.proxies.get(&(to, channel)))
        else {
            return Link::default();
        };
        let there = target.proxy.link(source.behind, Direction::ToTarget);
        let back = source.proxy.link(target.behind, Direction::ToClient);
        // A link that cuts itself after some bytes does so only in the proxy that is used.
        Link { cut: there.cut || back.cut, ..there }
    }
}

fn lock(proxies: &Mutex<Proxies>) -> MutexGuard<'_, Proxies> {
    proxies.lock().unwrap_or_else(PoisonError::into_inner)
}

impl NetTotals {
    fn add(&mut self, proxied: &Proxied) {
        for direction in Direction::BOTH {
            let counters = proxied.proxy.counters(direction);
            self.bytes += counters.bytes;
            self.dropped_datagrams += counters.dropped_by_cut + counters.dropped_by_loss;
        }
    }
}

/// Datagrams that this machine has dropped since it started, because the receiving socket was full.
/// They have passed the proxies, and QUIC must resend them.
pub fn overflowed_datagrams() -> u64 {
    // If the counter is not available, the checks allow no such datagrams.
    overflow_in(&std::fs::read_to_string("/proc/net/snmp").unwrap_or_default()).unwrap_or(0)
}

/// Extracts the number of dropped datagrams from `table`, which has a line of names, and below it a
/// line of numbers.
fn overflow_in(table: &str) -> Option<u64> {
    let mut lines = table.lines().filter(|line| line.starts_with("Udp:"));
    let mut names = lines.next()?.split_whitespace();
    let column = names.position(|name| name == "RcvbufErrors")?;
    lines.next()?.split_whitespace().nth(column)?.parse().ok()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::Ports;

    async fn add(net: &Net, number: NodeNumber, ports: &mut Ports) -> Addresses {
        let addresses = Addresses::draw_with_relays(ports);
        net.add(number, addresses, 7).await.unwrap();
        addresses
    }

    #[tokio::test]
    async fn a_change_affects_only_the_given_links_and_channels() {
        let net = Net::default();
        let mut ports = Ports::default();
        for number in 1..=3 {
            add(&net, number, &mut ports).await;
        }
        net.change_pair(1, 2, |link| link.cut = true);
        for channel in Channel::BOTH {
            assert!(net.link(1, 2, channel).cut && net.link(2, 1, channel).cut);
            assert!(!net.link(1, 3, channel).cut && !net.link(3, 2, channel).cut);
        }
        net.change_node(3, &[Channel::Bulk], |link| link.loss = 0.5);
        assert_eq!(net.link(3, 1, Channel::Bulk).loss, 0.5);
        assert_eq!(net.link(3, 1, Channel::Raft).loss, 0.0);
        net.heal();
        assert_eq!(net.link(1, 2, Channel::Raft), Link::default());
        assert_eq!(net.link(2, 3, Channel::Bulk), Link::default());
        net.remove(2);
        assert_eq!(net.numbers(), [1, 3]);
    }

    /// Sends `bytes` from a socket at the address of one node to the proxy of another, and half as
    /// many back.
    async fn send(
        net: &Net,
        sockets: [&tokio::net::UdpSocket; 2],
        proxied: SocketAddr,
        bytes: usize,
    ) {
        let before = net.totals().bytes;
        sockets[0].send_to(&vec![7; bytes], proxied).await.unwrap();
        let (_, back) = sockets[1].recv_from(&mut [0; 2048]).await.unwrap();
        sockets[1].send_to(&vec![7; bytes / 2], back).await.unwrap();
        sockets[0].recv_from(&mut [0; 2048]).await.unwrap();
        assert_eq!(net.totals().bytes - before, (bytes + bytes / 2) as u64);
    }

    #[tokio::test]
    async fn payload_to_a_node_is_counted_whichever_side_dialled_and_after_removal() {
        let net = Net::default();
        let mut ports = Ports::default();
        let one = add(&net, 1, &mut ports).await;
        let two = add(&net, 2, &mut ports).await;
        let bind = async |at| tokio::net::UdpSocket::bind(at).await.unwrap();
        let first = bind(one.bulk).await;
        let second = bind(two.bulk).await;
        // 38 bytes of each datagram are overhead.
        send(&net, [&first, &second], two.bulk_advertised, 1038).await;
        assert_eq!((net.bulk_payload_to(2), net.bulk_payload_to(1)), (1000, 519 - 38));
        send(&net, [&second, &first], one.bulk_advertised, 1038).await;
        assert_eq!((net.bulk_payload_to(2), net.bulk_payload_to(1)), (1481, 1481));
        net.remove(1);
        assert_eq!(net.bulk_payload_to(2), 1481);
        assert_eq!(net.totals().bytes, 2 * (1038 + 519));
    }

    #[tokio::test]
    async fn a_link_with_loss_is_lossy_and_a_cut_link_is_not() {
        let net = Net::default();
        let mut ports = Ports::default();
        for number in 1..=2 {
            add(&net, number, &mut ports).await;
        }
        net.change_pair(1, 2, |link| link.cut = true);
        assert!(!net.is_lossy_to(1));
        net.change_pair(1, 2, |link| link.loss = 0.1);
        assert!(net.is_lossy_to(1) && net.is_lossy_to(2));
    }

    #[test]
    fn datagrams_dropped_at_full_sockets_are_read_from_the_table() {
        let table = "Ip: Forwarding\nIp: 1\nUdp: InDatagrams NoPorts RcvbufErrors\nUdp: 12 3 45\n";
        assert_eq!(
            (overflow_in(table), overflow_in("Udp: InDatagrams\nUdp: 12\n")),
            (Some(45), None)
        );
    }
}
