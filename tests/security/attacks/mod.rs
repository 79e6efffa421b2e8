//! Attacks on real nodes, by anonymous clients, registered clients and local users.
//!
//! The tests count what an attack achieves. The benchmark `attacks` measures memory and latency.

mod anonymous;
mod attacker;
mod clients;
mod disk;
mod local_users;
mod logs;
mod parsers;

use attacker::Attacker;
use ratoon_client::Profile;
use ratoon_model::proto::v1;

use crate::security::bad_input::callers::{Api, name, profile};
use crate::support::Cluster;

/// One node with the record `small` in `default/notes`.
fn target() -> Cluster {
    let cluster = Cluster::of_one(&[]);
    cluster.ok(&["collection", "create", "default/notes"]);
    cluster.put("default/notes", "small", "value");
    cluster
}

fn anonymous(cluster: &Cluster) -> Attacker {
    Attacker::anonymous(&profile(cluster), cluster.node(1).addresses.api).unwrap()
}

fn api_of(cluster: &Cluster, client: &Profile) -> Api {
    Api::with(cluster, 1, Some((client.certificate_pem.clone(), client.key_pem.clone())))
}

fn get(key: &'static str) -> v1::GetRequest {
    v1::GetRequest { collection: name("default", "notes"), key: key.into(), ..Default::default() }
}

/// An endpoint that begins handshakes of the Raft channel, with a certificate that is refused there.
fn quic_endpoint(cluster: &Cluster) -> quinn::Endpoint {
    let client = Attacker::new(&profile(cluster), cluster.node(1).addresses.api).unwrap();
    let mut tls = (*client.tls).clone();
    tls.alpn_protocols = vec![b"ratoon-raft/3".to_vec()];
    let tls = quinn::crypto::rustls::QuicClientConfig::try_from(tls).unwrap();
    let mut endpoint = quinn::Endpoint::client(attacker::source(0)).unwrap();
    endpoint.set_default_client_config(quinn::ClientConfig::new(std::sync::Arc::new(tls)));
    endpoint
}
