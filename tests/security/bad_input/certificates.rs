//! Tests of invalid certificates and join tokens. Each refusal must name the reason.

use std::net::{Ipv4Addr, SocketAddr};

use bytes::Bytes;
use data_encoding::BASE64URL_NOPAD;
use ratoon_client::Profile;
use ratoon_model::proto::v1;
use ratoon_model::types::{ClusterId, Code, JoinToken, Name, UnixTime};
use ratoon_net::{CertificateAuthority, Channel, Identity, NetError, PrivateKey};
use serde_json::Value;

use super::callers::{Api, KeyPair, bind, failure_of, name, profile, refused, runtime, wait_for};
use super::peers::{connect, enrol, identity, remove};
use super::{COLLECTION, assert_unaffected, cluster_with_records, fill, read_content};
use crate::support::{Cluster, Outcome};

/// Selects any free port on loopback.
const ANY_PORT: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(Ipv4Addr::LOCALHOST), 0);

/// The JSON error on stderr of a command that must fail.
fn error_of(outcome: &Outcome) -> Value {
    assert_ne!(outcome.code, Some(0), "{outcome:?}");
    let line = outcome.stderr.lines().last().unwrap_or_default();
    let error: Value = serde_json::from_str(line).unwrap_or_else(|_| panic!("{outcome:?}"));
    let hint = error["hint"].as_str().unwrap_or_default();
    assert!(!hint.is_empty(), "no hint: {outcome:?}");
    error
}

#[test]
fn foreign_certificates_are_refused_with_the_reason() {
    let mut cluster = cluster_with_records();
    let other = Cluster::of_one(&[]);
    let before = read_content(&cluster);
    let ours: ClusterId = cluster.status().expect("it answers")["cluster_id"]
        .as_str()
        .expect("an id")
        .parse()
        .unwrap();
    let runtime = runtime();
    runtime.block_on(async {
        check_peers(&cluster, &identity(&other, 1), "belongs to cluster").await;
        check_peers(&cluster, &Identity::first(ours).unwrap(), "is not trusted").await;
        check_clients(&cluster, &other, ours).await;
    });
    check_profiles(&cluster, &other);
    assert_unaffected(&mut cluster, &before);
}

async fn check_peers(cluster: &Cluster, identity: &Identity, reason: &str) {
    let node = cluster.node(1);
    for (channel, address) in
        [(Channel::Raft, node.addresses.raft), (Channel::Bulk, node.addresses.bulk)]
    {
        let endpoint = bind(channel, ANY_PORT, identity);
        let error = connect(&endpoint, (node.id, address)).await.expect_err("it was accepted");
        assert!(error.to_string().contains(reason), "{channel:?}: {error}");
        endpoint.close().await;
    }
}

async fn check_clients(cluster: &Cluster, other: &Cluster, ours: ClusterId) {
    let get = || v1::GetRequest {
        collection: name("lab", "notes"),
        key: Bytes::from_static(b"key-01"),
        ..v1::GetRequest::default()
    };
    let anonymous =
        failure_of("no certificate", Api::with(cluster, 1, None).records().get(get()).await);
    assert_eq!(anonymous.code, Code::Unauthenticated);
    assert!(anonymous.message.contains("has no client certificate"), "{anonymous:?}");

    let node = identity(cluster, 2);
    let pair: KeyPair = (node.certificate_chain_pem(), node.key().pem());
    let node = failure_of("a node", Api::with(cluster, 1, Some(pair)).records().get(get()).await);
    assert_eq!(node.code, Code::Unauthenticated);
    assert!(node.message.contains("belongs to node 2"), "{node:?}");

    let of_other = profile(other);
    let key = PrivateKey::generate().unwrap();
    let admin = Name::parse("client", "admin").unwrap();
    let forged = CertificateAuthority::create(&Identity::first(ours).unwrap()).unwrap();
    let forged = (
        forged.issue_client(&admin, &key.public(), UnixTime::ZERO).unwrap().certificate_pem,
        key.pem(),
    );
    for pair in [(of_other.certificate_pem, of_other.key_pem), forged] {
        let result = Api::with(cluster, 1, Some(pair)).records().get(get()).await;
        refused("a foreign certificate", Code::Unauthenticated, result);
    }
    // Joining needs no certificate, but the node still checks the request.
    let request = v1::JoinRequest { cluster_id: "x".into(), ..Default::default() };
    let joined = Api::with(cluster, 1, None).enrollment().join(request).await;
    refused("a malformed request to join", Code::InvalidArgument, joined);
}

/// Checks the errors that the command line shows for the same mistakes.
fn check_profiles(cluster: &Cluster, other: &Cluster) {
    let valid = profile(cluster);
    let foreign = profile(other);
    let pem = String::new;
    let cases = [
        (
            "anonymous",
            Profile { certificate_pem: pem(), key_pem: pem(), ..valid.clone() },
            "unauthenticated",
        ),
        (
            "foreign",
            Profile {
                certificate_pem: foreign.certificate_pem.clone(),
                key_pem: foreign.key_pem.clone(),
                ..valid.clone()
            },
            "unauthenticated",
        ),
        ("wrong-ca", Profile { endpoints: valid.endpoints.clone(), ..foreign }, "wrong_cluster"),
    ];
    for (profile_name, profile, code) in cases {
        profile.save_to(&cluster.directory().join("profiles"), profile_name).unwrap();
        let outcome = cluster.run(&["get", COLLECTION, "key-01", "--profile", profile_name]);
        assert_eq!(outcome.code, Some(3), "{profile_name}: {outcome:?}");
        assert_eq!(error_of(&outcome)["code"], code, "{profile_name}: {outcome:?}");
    }
}

#[test]
fn a_token_admits_one_node_and_invalid_tokens_are_refused_with_the_reason() {
    let mut cluster = Cluster::of_one(&[]);
    fill(&cluster);
    let other = Cluster::of_one(&[]);
    let enrolled = enrol(&mut cluster);
    remove(&cluster, enrolled);
    let used = cluster.token();
    let first = cluster.add();
    let second = cluster.add();
    let join = |cluster: &Cluster, number: usize, token: &str| {
        let mut arguments = vec!["init".to_owned(), "--join".to_owned(), token.to_owned()];
        arguments.extend(cluster.node(number).flags());
        cluster.run(&arguments)
    };
    assert_eq!(join(&cluster, first, &used).code, Some(0));
    assert_eq!(join(&cluster, first, &used).code, Some(0), "joining is idempotent");
    let before = read_content(&cluster);

    let token: JoinToken = used.parse().unwrap();
    let expiring = cluster.ok(&["node", "add", "--ttl", "2s"]);
    let expired = expiring["token"].as_str().unwrap().to_owned();
    std::thread::sleep(std::time::Duration::from_millis(2_010));
    let secret = JoinToken { secret: [7; 32], ..token.clone() }.to_string();
    let fingerprint = JoinToken { ca_fingerprint: [7; 32], ..token.clone() }.to_string();
    let cluster_id = JoinToken { cluster: ClusterId([7; 16]), ..token.clone() }.to_string();
    let offline = JoinToken { endpoints: vec!["127.0.0.1:1".into()], ..token.clone() }.to_string();
    // A join token of the other cluster with the endpoints of this one.
    let foreign: JoinToken = other.token().parse().unwrap();
    let mixed = JoinToken { endpoints: token.endpoints.clone(), ..foreign.clone() }.to_string();
    let truncated = &used[..used.len() / 2];
    let not_text = BASE64URL_NOPAD.encode(&[0xff, 0xfe]);
    let not_text = format!("{}.{not_text}", used.rsplit_once('.').unwrap().0);
    let cases: [(&str, &str, i32); 9] = [
        (&used, "token_used", 3),
        (&expired, "token_expired", 3),
        (&secret, "token_unknown", 3),
        (&fingerprint, "wrong_cluster", 3),
        (&cluster_id, "wrong_cluster", 3),
        (&mixed, "wrong_cluster", 3),
        (&offline, "unavailable", 4),
        (truncated, "usage", 2),
        (&not_text, "usage", 2),
    ];
    for (token, code, exit) in cases {
        let outcome = join(&cluster, second, token);
        assert_eq!((error_of(&outcome)["code"].as_str(), outcome.code), (Some(code), Some(exit)));
    }
    // A node of this cluster cannot join another one.
    let outcome = join(&cluster, first, &foreign.to_string());
    assert_eq!(error_of(&outcome)["code"], "wrong_cluster", "{outcome:?}");
    assert_eq!(read_content(&cluster), before);
    // After all refused attempts, the node can join with a valid join token.
    let token = cluster.token();
    assert_eq!(join(&cluster, second, &token).code, Some(0));
}

#[test]
fn a_removed_node_exits_and_cannot_connect_again() {
    let mut cluster = cluster_with_records();
    let before = read_content(&cluster);
    // One node is stopped while it is removed, and one runs.
    let stopped = cluster.join(&[]);
    let running = cluster.join(&[]);
    for number in [stopped, running] {
        cluster.wait_for(&format!("node {number} to be ready"), |cluster| {
            cluster.node(number).is_ready().then_some(())
        });
    }
    cluster.stop(stopped);
    remove(&cluster, stopped);
    remove(&cluster, running);
    cluster.launch(stopped);
    for number in [running, stopped] {
        let exit = cluster.wait_for_exit(number);
        assert_eq!(exit.code, Some(3), "{}", exit.log);
        assert!(exit.log.contains("was removed from the cluster"), "{}", exit.log);
        assert!(exit.log.contains("ratoon node replace"), "{}", exit.log);
    }
    let removed = identity(&cluster, running);
    let addresses = cluster.node(running).addresses;
    let leader = cluster.leader();
    runtime().block_on(async {
        let node = cluster.node(leader);
        for (channel, own, address) in [
            (Channel::Raft, addresses.raft, node.addresses.raft),
            (Channel::Bulk, addresses.bulk, node.addresses.bulk),
        ] {
            let endpoint = bind(channel, own, &removed);
            // The node may close the connection before the handshake has completed here.
            let end = match connect(&endpoint, (node.id, address)).await {
                Ok(connection) => wait_for("the end of the connection", connection.closed()).await,
                Err(error) => error,
            };
            match end {
                NetError::Removed(reason) => assert!(reason.contains("was removed"), "{reason}"),
                other => panic!("the connection ended with {other:?}"),
            }
            endpoint.close().await;
        }
    });
    assert_unaffected(&mut cluster, &before);
}
