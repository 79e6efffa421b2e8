//! The address at which other machines reach this one.
//!
//! It is derived from the routing table: a connected UDP socket has the source address that the
//! system would use, and sends nothing.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};

use nix::ifaddrs::getifaddrs;
use nix::net::if_::InterfaceFlags;
use ratoon_model::types::Addresses;

/// Addresses reserved for documentation. The routes to them are the default routes.
const ELSEWHERE: [IpAddr; 2] = [
    IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1)),
    IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1)),
];

/// Replaces the hosts `0.0.0.0` and `[::]` by this machine's address, as seen by the `peers`. The
/// host of `last`, the addresses that are published now, stays unless the routes show a better one.
pub fn advertised(
    addresses: Addresses,
    peers: &[SocketAddr],
    last: Option<&Addresses>,
) -> Addresses {
    let host = |address: String, last: Option<&String>| {
        let listen = match address.parse::<SocketAddr>() {
            Ok(listen) if listen.ip().is_unspecified() => listen,
            _ => return address,
        };
        if let Some(own) = own_address(listen.ip(), peers, last) {
            return SocketAddr::new(own, listen.port()).to_string();
        }
        match last.and_then(|last| last.rsplit_once(':')) {
            Some((host, _)) => format!("{host}:{}", listen.port()),
            None => SocketAddr::from((Ipv4Addr::LOCALHOST, listen.port())).to_string(),
        }
    };
    Addresses {
        raft: host(addresses.raft, last.map(|last| &last.raft)),
        bulk: host(addresses.bulk, last.map(|last| &last.bulk)),
        api: host(addresses.api, last.map(|last| &last.api)),
        ..addresses
    }
}

/// Whether `address` belongs to this machine.
pub fn is_own_address(address: IpAddr) -> bool {
    let address = address.to_canonical();
    address.is_loopback() || source(address) == Some(address)
}

/// The address at which a socket that listens on all addresses, `0.0.0.0` or `[::]`, is reached.
/// `None` if nothing better than `last` is known.
fn own_address(listen: IpAddr, peers: &[SocketAddr], last: Option<&String>) -> Option<IpAddr> {
    // A socket on `[::]` also accepts IPv4.
    let is_served = |own: &IpAddr| own.is_ipv4() || listen.is_ipv6();
    let last_ip = last.and_then(|last| last.parse::<SocketAddr>().ok()).map(|last| last.ip());
    let (towards_local, towards_remote): (Vec<IpAddr>, Vec<IpAddr>) = peers
        .iter()
        .filter_map(|peer| source(peer.ip().to_canonical()))
        .filter(is_served)
        .partition(IpAddr::is_loopback);

    if let Some(&first) = towards_remote.first() {
        return Some(last_ip.filter(|last| towards_remote.contains(last)).unwrap_or(first));
    }
    if let Some(&loopback) = towards_local.first() {
        // Peers on this machine reach any of its addresses, but clients may be elsewhere.
        let working = last_ip.filter(|last| is_served(last) && is_own_address(*last));
        return Some(working.unwrap_or(loopback));
    }
    if !peers.is_empty() && last.is_some() {
        // The network of the peers is not up yet. Any other, such as a container bridge, is no use.
        return None;
    }

    let by_default_route = ELSEWHERE.into_iter().filter_map(source).find(is_served);
    by_default_route.or_else(|| interface_addresses().into_iter().find(is_served))
}

/// The source address of packets to `destination`. None: there is no route.
fn source(destination: IpAddr) -> Option<IpAddr> {
    let any: IpAddr = match destination {
        IpAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        IpAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    // Every error means that the destination cannot be reached from here. The port is irrelevant.
    let socket = UdpSocket::bind((any, 0)).ok()?;
    socket.connect((destination, 9)).ok()?;
    Some(socket.local_addr().ok()?.ip()).filter(|own| !own.is_unspecified())
}

/// The addresses of this machine's networks, IPv4 first: a network without a router has no default
/// route.
fn interface_addresses() -> Vec<IpAddr> {
    // Without this list, the machine counts as one without a network.
    let interfaces = getifaddrs().into_iter().flatten();
    let up = interfaces.filter(|interface| {
        let flags = interface.flags;
        // A container bridge can be up without running.
        flags.contains(InterfaceFlags::IFF_UP | InterfaceFlags::IFF_RUNNING)
            && !flags.contains(InterfaceFlags::IFF_LOOPBACK)
    });
    let mut addresses: Vec<IpAddr> = up
        .filter_map(|interface| interface.address)
        .filter_map(|address| {
            let v4 = address.as_sockaddr_in().map(|address| IpAddr::from(address.ip()));
            v4.or_else(|| address.as_sockaddr_in6().map(|address| IpAddr::from(address.ip())))
        })
        .filter(|address| match address {
            IpAddr::V4(address) => !address.is_link_local(),
            // A link-local address would need a scope id, which is different on every machine.
            IpAddr::V6(address) => !address.is_unicast_link_local(),
        })
        .collect();
    addresses.sort_by_key(IpAddr::is_ipv6);
    addresses
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(host: &str) -> Addresses {
        let address = |port: u16| format!("{host}:{port}");
        Addresses {
            raft: address(1),
            bulk: address(2),
            api: address(3),
            version: 4,
            ..Default::default()
        }
    }

    #[test]
    fn only_an_unspecified_host_is_replaced() {
        let peer: SocketAddr = "127.0.0.1:9".parse().expect("an address");
        for chosen in ["node-1.example.com", "10.0.0.1", "127.0.0.9", "[2001:db8::7]"] {
            assert_eq!(advertised(at(chosen), &[peer], None), at(chosen));
        }
        assert_eq!(advertised(at("0.0.0.0"), &[peer], None), at("127.0.0.1"));
        assert_eq!(advertised(at("[::]"), &[peer], None), at("127.0.0.1"));
    }

    #[test]
    fn an_ipv4_socket_is_not_advertised_with_an_ipv6_address() {
        let peer: SocketAddr = "[::1]:9".parse().expect("an address");
        let address = advertised(at("0.0.0.0"), &[peer], None).raft;
        let address: SocketAddr = address.parse().expect("an address");
        assert!(address.is_ipv4() && !address.ip().is_unspecified(), "{address}");
        if source(peer.ip()).is_some() {
            assert_eq!(advertised(at("[::]"), &[peer], None), at("[::1]"));
        }
    }

    #[test]
    fn the_last_host_stays_while_it_works_or_no_peer_has_a_route() {
        let local: SocketAddr = "127.0.0.1:9".parse().expect("an address");
        let found = |peer, last| advertised(at("0.0.0.0"), &[peer], Some(&at(last)));
        assert_eq!(found(local, "127.0.0.7"), at("127.0.0.7"));
        assert_eq!(found(local, "192.0.2.7"), at("127.0.0.1"));

        // An IPv4 socket has no route to this peer.
        let unreachable: SocketAddr = "[::1]:9".parse().expect("an address");
        assert_eq!(found(unreachable, "192.0.2.7"), at("192.0.2.7"));
    }

    #[test]
    fn a_machine_knows_its_own_addresses() {
        assert!(is_own_address(Ipv4Addr::new(127, 1, 2, 3).into()));
        assert!(is_own_address("::ffff:127.0.0.1".parse().expect("an address")));
        assert!(interface_addresses().into_iter().all(is_own_address));
        assert!(!is_own_address(ELSEWHERE[0]));
    }
}
