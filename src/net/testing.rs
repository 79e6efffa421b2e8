//! Certificate authorities, identities and endpoints for the tests of this crate and of those above it.

#![allow(clippy::unwrap_used)]

use std::io::ErrorKind;
use std::net::SocketAddr;
use std::time::Duration;

use ratoon_model::types::{ClusterId, Name, NodeId, UnixTime};
use slog::{Discard, Logger, o};

use super::{CertificateAuthority, Channel, Endpoint, Identity, NetError, PrivateKey};

pub fn logger() -> Logger {
    Logger::root(Discard, o!())
}

/// Node 1 of a cluster whose id consists of the byte `seed`.
pub fn founder(seed: u8) -> Identity {
    Identity::first(ClusterId([seed; 16])).unwrap()
}

pub fn authority(seed: u8) -> CertificateAuthority {
    CertificateAuthority::create(&founder(seed)).unwrap()
}

pub fn now_unix_ms() -> u64 {
    std::time::UNIX_EPOCH.elapsed().unwrap().as_millis() as u64
}

/// A client's certificate and key, PEM.
pub fn client(authority: &CertificateAuthority, name: &str) -> (String, String) {
    let key = PrivateKey::generate().unwrap();
    let name = Name::parse("client", name).unwrap();
    let issued =
        authority.issue_client(&name, &key.public(), UnixTime::from_millis(now_unix_ms())).unwrap();
    (issued.certificate_pem, key.pem())
}

pub fn identity(founder: &Identity, node: u64) -> Identity {
    match node {
        1 => founder.clone(),
        _ => founder.sponsored(NodeId(node)).unwrap(),
    }
}

/// An endpoint on loopback, at a free port.
pub fn endpoint(channel: Channel, identity: &Identity) -> Endpoint {
    endpoint_at(channel, identity, "127.0.0.1:0".parse().unwrap())
}

/// An endpoint at a given address, after its previous user has released it.
pub fn endpoint_at(channel: Channel, identity: &Identity, listen: SocketAddr) -> Endpoint {
    for _ in 0..200 {
        match Endpoint::bind(channel, listen, identity, &logger()) {
            Err(NetError::Io { cause, .. }) if cause.kind() == ErrorKind::AddrInUse => {
                std::thread::sleep(Duration::from_millis(10));
            }
            result => return result.unwrap(),
        }
    }
    panic!("{listen} is still in use");
}
