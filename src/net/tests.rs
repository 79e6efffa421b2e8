//! Tests of identities on disk and of connections on loopback.

#![allow(clippy::unwrap_used)]

use std::fs;
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use proptest::prelude::*;
use ratoon_model::limits::{CONNECTIONS_PER_IDENTITY_MAX, MIB};
use ratoon_model::types::{ClusterId, Digest, Keyring, NodeId, UnixTime};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivatePkcs8KeyDer};
use tokio::net::{TcpListener, UdpSocket};

use super::secrets::{decrypt_ca_key, encrypt_ca_key};
use super::testing::{authority, client, endpoint, endpoint_at, founder, identity, logger};
use super::*;
use crate::endpoint::HANDSHAKES_UNVALIDATED_MAX;
use crate::identity::NODE_CHAIN_MAX;

fn address(endpoint: &Endpoint) -> String {
    endpoint.local_address().to_string()
}

/// Two connected nodes of one cluster; the dialler's end comes first.
pub(super) async fn linked(channel: Channel) -> (Endpoint, Endpoint, Connection, Connection) {
    let sponsor = founder(1);
    let first = endpoint(channel, &identity(&sponsor, 1));
    let second = endpoint(channel, &identity(&sponsor, 2));
    let here = first.connect(NodeId(2), &address(&second)).await.unwrap();
    let there = second.accept().await.unwrap();
    (first, second, here, there)
}

#[test]
fn an_identity_survives_a_reload() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("identity");
    let sponsor = founder(1);
    let created = identity(&sponsor, 3);
    created.create(&path).unwrap();

    let loaded = Identity::load(&path).unwrap();
    assert_eq!((loaded.node(), loaded.cluster()), (NodeId(3), ClusterId([1; 16])));
    assert_eq!((loaded.chain(), loaded.key().der()), (created.chain(), created.key().der()));
    assert!(!format!("{loaded:?}").contains('['), "no key bytes in logs");
}

#[test]
fn an_identity_is_never_overwritten_unless_it_is_incomplete() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("identity");
    let sponsor = founder(1);
    fs::create_dir(path.with_extension("partial")).unwrap();
    fs::write(path.with_extension("partial").join("node.pem"), "half").unwrap();
    assert!(matches!(Identity::load(&path), Err(NetError::IdentityMissing { .. })));

    identity(&sponsor, 3).create(&path).unwrap();
    let again = identity(&sponsor, 4).create(&path);
    assert!(matches!(again, Err(NetError::IdentityExists { .. })));
    assert_eq!(Identity::load(&path).unwrap().node(), NodeId(3));
}

#[test]
fn an_identity_loads_whatever_its_mode_and_a_secret_for_everybody_is_named() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("identity");
    identity(&founder(1), 3).create(&path).unwrap();
    let set = |path: &Path, mode| fs::set_permissions(path, fs::Permissions::from_mode(mode));
    let key = path.join("node.key.pem");
    for (directory_mode, key_mode, exposed) in
        [(0o700, 0o644, None), (0o750, 0o640, None), (0o755, 0o644, Some(&key))]
    {
        set(&path, directory_mode).unwrap();
        set(&key, key_mode).unwrap();
        Identity::load(&path).unwrap();
        assert_eq!(Identity::exposed_file(&path).as_ref(), exposed, "{directory_mode:o}");
    }
}

#[test]
fn errors_name_the_corrupt_or_missing_file_of_an_identity() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("identity");
    let sponsor = founder(1);
    identity(&sponsor, 3).create(&path).unwrap();
    for name in ["node.pem", "node.key.pem"] {
        let file = path.join(name);
        let good = fs::read(&file).unwrap();
        for bad in [&good[..good.len() / 3], b"", &[0xff; 100], &vec![b'a'; 100_000]] {
            fs::write(&file, bad).unwrap();
            let result = Identity::load(&path);
            assert!(matches!(result, Err(NetError::IdentityCorrupt { .. })), "{name}: {result:?}");
        }
        fs::rename(&file, path.join("away")).unwrap();
        assert!(matches!(Identity::load(&path), Err(NetError::IdentityMissing { .. })));
        fs::rename(path.join("away"), &file).unwrap();
        fs::write(&file, good).unwrap();
    }
    // Intact files that do not match each other.
    fs::write(path.join("node.key.pem"), identity(&sponsor, 3).key().pem()).unwrap();
    assert!(matches!(Identity::load(&path), Err(NetError::IdentityCorrupt { .. })));
}

#[test]
fn certificates_contain_their_subject() {
    let authority = authority(5);
    let cluster = ClusterId([5; 16]);
    let (node, _) = parse_certificate(&identity(&founder(5), 42).chain()[0]).unwrap();
    assert_eq!(node, Subject::Node { cluster, node: NodeId(42) });
    for name in ["ops.team-1", "a.._-", &"x".repeat(63)] {
        let der = CertificateDer::from_pem_slice(client(&authority, name).0.as_bytes()).unwrap();
        assert_eq!(ClientCertificate::parse(&der, cluster).unwrap().name.as_str(), name);
    }
    let of_authority = parse_certificate(&authority.keyring().ca_certificate);
    assert!(matches!(of_authority, Err(NetError::CertificateStrange(_))));
}

#[test]
fn a_certificate_request_yields_only_its_key_and_needs_a_valid_signature() {
    let key = PrivateKey::generate().unwrap();
    let mut request = key.request().unwrap();
    assert_eq!(PublicKey::of_request(&request).unwrap(), key.public());
    *request.last_mut().unwrap() ^= 1;
    for bad in [&request[..], &request[..40], b"", &[0x30; 100_000]] {
        assert!(matches!(PublicKey::of_request(bad), Err(NetError::RequestRefused(_))));
    }
}

#[test]
fn only_the_key_of_an_enrolled_node_opens_the_authority() {
    let node = founder(1);
    let rotated = CertificateAuthority::create(&node).unwrap().rotate(UnixTime::ZERO).unwrap();
    let opened = CertificateAuthority::open(rotated.keyring(), &node).unwrap();
    let der = CertificateDer::from_pem_slice(client(&opened, "a").0.as_bytes()).unwrap();
    assert!(certificate::is_signed_by(&der, &rotated.keyring().ca_certificate));
    for other in [founder(1), identity(&node, 2)] {
        let refused = CertificateAuthority::open(rotated.keyring(), &other);
        assert!(matches!(refused, Err(NetError::CaKeyUndecryptable)));
    }
    // With such a key in the keyring, every rotation would fail.
    for unusable in [&[0; 32][..], &[9; 31], &[]] {
        assert!(opened.join_keys(NodeId(1), &node.key().public(), unusable.into()).is_err());
    }
}

proptest! {
    #[test]
    fn the_ca_key_decrypts_only_if_unmodified_and_with_its_secret_and_cluster(
        key in prop::collection::vec(any::<u8>(), 0..200),
        secret: [u8; 32],
        flipped in any::<prop::sample::Index>(),
        cut in any::<prop::sample::Index>(),
    ) {
        let cluster = ClusterId([1; 16]);
        let encrypted = encrypt_ca_key(cluster, &secret, &key).unwrap();
        prop_assert_eq!(decrypt_ca_key(cluster, &secret, &encrypted).unwrap(), key);
        prop_assert!(decrypt_ca_key(ClusterId([2; 16]), &secret, &encrypted).is_err());
        let mut other_secret = secret;
        other_secret[0] ^= 1;
        prop_assert!(decrypt_ca_key(cluster, &other_secret, &encrypted).is_err());
        prop_assert!(decrypt_ca_key(cluster, &secret, &encrypted[..cut.index(encrypted.len())]).is_err());
        let mut touched = encrypted.clone();
        touched[flipped.index(encrypted.len())] ^= 0x40;
        prop_assert!(decrypt_ca_key(cluster, &secret, &touched).is_err());
    }

    #[test]
    fn no_bytes_make_the_certificate_parsers_panic(
        bytes in prop::collection::vec(any::<u8>(), 0..300),
        at in any::<prop::sample::Index>(),
    ) {
        static REAL: std::sync::OnceLock<Vec<u8>> = std::sync::OnceLock::new();
        let real = REAL.get_or_init(|| identity(&founder(1), 1).chain()[0].clone());
        prop_assert!(parse_certificate(&bytes).is_err());
        let mut mixed = real.clone();
        let at = at.index(mixed.len());
        let end = mixed.len().min(at + bytes.len());
        mixed[at..end].copy_from_slice(&bytes[..end - at]);
        // Either result is valid, as long as nothing panics.
        drop(parse_certificate(&mixed));
    }

    #[test]
    fn a_subject_has_one_spelling(text in "ratoon://(01){16}/(node|client|x)/[+0-2a.]{1,3}") {
        if let Some(subject) = Subject::parse(&text) {
            prop_assert_eq!(subject.uri(), text);
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_nodes_exchange_frames_and_bytes_on_both_channels() {
    for channel in [Channel::Raft, Channel::Bulk] {
        let (_first, _second, here, there) = linked(channel).await;
        assert_eq!((here.peer(), there.peer()), (NodeId(2), NodeId(1)));

        let (mut send, mut recv) = here.open_bi().await.unwrap();
        let big = Bytes::from(vec![5u8; 3 * MIB]);
        let answering = tokio::spawn(async move {
            let (mut send, mut recv) = there.accept_bi().await.unwrap();
            while let Some(frame) = recv.read_frame(4 * MIB).await.unwrap() {
                send.write_frame_bytes(frame).await.unwrap();
            }
            send.write(b"raw bytes after frames").await.unwrap();
            send.finish().unwrap();
            there
        });
        for frame in [Bytes::from_static(b"first"), Bytes::new(), big.clone()] {
            send.write_frame(&frame).await.unwrap();
            assert_eq!(recv.read_frame(4 * MIB).await.unwrap().unwrap(), frame);
        }
        send.finish().unwrap();
        let mut raw = [0; 22];
        recv.read_exact(&mut raw).await.unwrap();
        assert_eq!(&raw, b"raw bytes after frames");
        assert!(!recv.read_exact_or_end(&mut raw).await.unwrap());
        let there = answering.await.unwrap();
        here.close("enough");
        assert!(matches!(there.closed().await, NetError::ClosedByPeer(why) if why == "enough"));
    }
}

#[tokio::test]
async fn an_oversized_frame_is_refused_and_a_truncated_one_is_an_error() {
    let (_first, _second, here, there) = linked(Channel::Raft).await;
    let mut send = here.open_uni().await.unwrap();
    send.write_frame(&[1; 1001]).await.unwrap();
    let mut recv = there.accept_uni().await.unwrap();
    match recv.read_frame(1000).await {
        Err(NetError::FrameTooLarge { bytes: 1001, bytes_max: 1000 }) => {}
        other => panic!("{other:?}"),
    }

    let mut send = here.open_uni().await.unwrap();
    send.write(&[0, 0, 0, 10, 1, 2, 3]).await.unwrap();
    send.finish().unwrap();
    let mut recv = there.accept_uni().await.unwrap();
    assert_eq!(recv.next_frame_bytes(1000).await.unwrap(), Some(10));
    let cut = recv.read_frame(1000).await;
    assert!(matches!(cut, Err(NetError::Truncated { missing: 7 })), "{cut:?}");

    // A stream that is dropped without `finish` is not complete.
    let mut send = here.open_uni().await.unwrap();
    send.write_frame(b"whole").await.unwrap();
    let mut recv = there.accept_uni().await.unwrap();
    assert_eq!(recv.read_frame(1000).await.unwrap().unwrap(), &b"whole"[..]);
    drop(send);
    assert!(matches!(recv.read_frame(1000).await, Err(NetError::StreamReset(0))));
}

#[tokio::test]
async fn a_node_of_another_cluster_is_refused_by_both_sides() {
    let ours = founder(1);
    let theirs = founder(2);
    let server = endpoint(Channel::Raft, &identity(&ours, 1));
    let outsider = endpoint(Channel::Raft, &identity(&theirs, 2));
    match outsider.connect(NodeId(1), &address(&server)).await {
        Err(NetError::WrongCluster { theirs, ours, .. }) => {
            assert_eq!((theirs, ours), (ClusterId([1; 16]), ClusterId([2; 16])));
        }
        other => panic!("{other:?}"),
    }
    // If the dialler trusts this cluster all the same, the acceptor rejects it and reports why.
    let foreign = identity(&theirs, 2);
    let lenient = ours.presenting(foreign.chain(), foreign.key());
    match endpoint(Channel::Raft, &lenient).connect(NodeId(1), &address(&server)).await {
        Err(NetError::RefusedByPeer(why)) => assert!(why.contains("belongs to cluster"), "{why}"),
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn a_forged_node_certificate_is_refused_by_both_sides() {
    let real = founder(1);
    let forger = founder(1);
    let server = endpoint(Channel::Raft, &identity(&real, 1));
    let dialler = endpoint(Channel::Raft, &identity(&forger, 2));
    let result = dialler.connect(NodeId(1), &address(&server)).await;
    assert!(matches!(result, Err(NetError::CertificateUntrusted { .. })), "{result:?}");

    let forged = identity(&forger, 2);
    // The certificate of the real sponsor is public, but its signature is missing.
    for chain in [forged.chain(), &[forged.chain()[0].clone(), real.chain()[0].clone()]] {
        let dialler = endpoint(Channel::Raft, &real.presenting(chain, forged.key()));
        let result = dialler.connect(NodeId(1), &address(&server)).await;
        assert!(
            matches!(&result, Err(NetError::RefusedByPeer(why)) if why.contains("not trusted"))
        );
    }
}

#[tokio::test]
async fn the_wrong_node_at_an_address_is_refused() {
    let sponsor = founder(1);
    let dialler = endpoint(Channel::Raft, &identity(&sponsor, 1));
    let server = endpoint(Channel::Raft, &identity(&sponsor, 2));
    match dialler.connect(NodeId(3), &address(&server)).await {
        Err(NetError::WrongNode { expected: NodeId(3), found: NodeId(2) }) => {}
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn a_client_certificate_is_refused_between_nodes() {
    let sponsor = founder(1);
    let server = endpoint(Channel::Raft, &identity(&sponsor, 1));
    let (certificate, key) = client(&authority(1), "ops");
    let certificate = CertificateDer::from_pem_slice(certificate.as_bytes()).unwrap();
    let key = PrivatePkcs8KeyDer::from_pem_slice(key.as_bytes()).unwrap();
    let key = PrivateKey::from_der(key.secret_pkcs8_der()).unwrap();
    let client = sponsor.presenting(&[certificate.to_vec()], &key);
    let client = endpoint(Channel::Raft, &client);
    match client.connect(NodeId(1), &address(&server)).await {
        Err(NetError::RefusedByPeer(why)) => assert!(why.contains("client ops is not a node")),
        other => panic!("{other:?}"),
    }
    // A client cannot impersonate a node that is dialled, either.
    let dialler = endpoint(Channel::Raft, &identity(&sponsor, 2));
    let result = dialler.connect(NodeId(1), &address(&client)).await;
    assert!(matches!(&result, Err(NetError::NotANode(name)) if name == "ops"), "{result:?}");
}

#[tokio::test]
async fn a_removal_closes_the_connections_of_the_node_and_of_nodes_that_it_made_up() {
    let first = founder(1);
    let (keyring, watched) = tokio::sync::watch::channel(Arc::new(first.oldest_keyring()));
    let any = "127.0.0.1:0".parse().unwrap();
    let server = Endpoint::bind_with(Channel::Raft, any, &first, watched, &logger()).unwrap();
    let second = identity(&first, 2);
    // It has the longest chain that still reaches node 1.
    let made_up =
        (3..=NODE_CHAIN_MAX as u64).fold(second.clone(), |sponsor, id| identity(&sponsor, id));
    let second = endpoint(Channel::Raft, &second);
    let made_up = endpoint(Channel::Raft, &made_up);
    let own = second.connect(NodeId(1), &address(&server)).await.unwrap();
    let forged = made_up.connect(NodeId(1), &address(&server)).await.unwrap();
    keyring.send_replace(Arc::new(Keyring { last_node: 2, ..first.oldest_keyring() }));
    assert!(matches!(own.closed().await, NetError::Removed(_)));
    assert!(matches!(forged.closed().await, NetError::ClosedByPeer(_)));
    let dialled = server.connect(NodeId(2), &address(&second)).await;
    assert!(matches!(dialled, Err(NetError::CertificateUntrusted { .. })), "{dialled:?}");
}

#[tokio::test]
async fn a_dialler_of_the_other_channel_is_refused() {
    let sponsor = founder(1);
    let bulk = endpoint(Channel::Bulk, &identity(&sponsor, 1));
    let raft = endpoint(Channel::Raft, &identity(&sponsor, 2));
    let result = raft.connect(NodeId(1), &address(&bulk)).await;
    assert!(matches!(result, Err(NetError::RefusedByPeer(_))), "{result:?}");
}

#[tokio::test(start_paused = true)]
async fn bad_addresses_are_typed_errors_and_silence_is_a_timeout() {
    let dialler = endpoint(Channel::Raft, &identity(&founder(1), 1));
    for bad in ["", "nowhere", "localhost:99999", "127.0.0.1:0"] {
        let result = dialler.connect(NodeId(2), bad).await;
        assert!(matches!(result, Err(NetError::Address { .. })), "{bad}: {result:?}");
    }
    let silent = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let address = silent.local_addr().unwrap().to_string();
    let result = dialler.connect(NodeId(2), &address).await;
    assert!(matches!(result, Err(NetError::TimedOut(_))), "{result:?}");
}

#[tokio::test]
async fn the_number_of_connections_per_identity_is_limited() {
    let sponsor = founder(1);
    let server = endpoint(Channel::Bulk, &identity(&sponsor, 1));
    let greedy = endpoint(Channel::Bulk, &identity(&sponsor, 2));
    let mut held = Vec::new();
    for _ in 0..CONNECTIONS_PER_IDENTITY_MAX {
        let here = greedy.connect(NodeId(1), &address(&server)).await.unwrap();
        held.push((here, server.accept().await.unwrap()));
    }
    let result = greedy.connect(NodeId(1), &address(&server)).await;
    assert!(matches!(result, Err(NetError::PeerBusy(_))), "{result:?}");
    // Other identities are not affected, and a released slot can be used again.
    let other = endpoint(Channel::Bulk, &identity(&sponsor, 3));
    other.connect(NodeId(1), &address(&server)).await.unwrap();
    let (here, there) = held.pop().unwrap();
    here.close("done");
    there.closed().await;
    drop(there);
    greedy.connect(NodeId(1), &address(&server)).await.unwrap();
}

#[tokio::test]
async fn garbage_datagrams_do_not_affect_connections() {
    let sponsor = founder(1);
    let server = endpoint(Channel::Raft, &identity(&sponsor, 1));
    let noise = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    for round in 0..2000usize {
        let mut datagram: Vec<u8> =
            (0..(round * 7) % 1400).map(|byte| (byte * 31 + round * 17) as u8).collect();
        if let (Some(first), true) = (datagram.first_mut(), round % 2 == 0) {
            // Resembles the first datagram of a QUIC connection.
            *first = 0xc0 | (round as u8 & 0x3f);
        }
        noise.send_to(&datagram, server.local_address()).await.unwrap();
    }
    let dialler = endpoint(Channel::Raft, &identity(&sponsor, 2));
    let here = dialler.connect(NodeId(1), &address(&server)).await.unwrap();
    assert_eq!(server.accept().await.unwrap().peer(), NodeId(2));
    assert!(!here.is_closed());
}

/// Forwards a dialler's datagrams and drops every response: its handshake never completes.
async fn one_way(server: SocketAddr) -> String {
    let inner = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let outer = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let address = inner.local_addr().unwrap().to_string();
    tokio::spawn(async move {
        let mut buffer = [0; 2048];
        while let Ok((bytes, _)) = inner.recv_from(&mut buffer).await {
            outer.send_to(&buffer[..bytes], server).await.unwrap();
        }
    });
    address
}

#[tokio::test]
async fn hanging_handshakes_do_not_delay_others() {
    let sponsor = founder(1);
    let server = endpoint(Channel::Raft, &identity(&sponsor, 1));
    let mut hanging = Vec::new();
    for _ in 0..HANDSHAKES_UNVALIDATED_MAX + 4 {
        let dialler = endpoint(Channel::Raft, &identity(&sponsor, 2));
        let path = one_way(server.local_address()).await;
        hanging.push(tokio::spawn(async move { dialler.connect(NodeId(1), &path).await }));
    }
    tokio::time::sleep(Duration::from_millis(300)).await;
    // At this load, the server validates unknown addresses. This dialler passes the validation.
    let dialler = endpoint(Channel::Raft, &identity(&sponsor, 3));
    dialler.connect(NodeId(1), &address(&server)).await.unwrap();
    assert_eq!(server.accept().await.unwrap().peer(), NodeId(3));
    assert!(hanging.iter().any(|attempt| !attempt.is_finished()), "it has waited for the others");
    tokio::time::pause();
    for attempt in hanging {
        let result = attempt.await.unwrap();
        assert!(matches!(result, Err(NetError::TimedOut(_))), "{result:?}");
    }
}

#[test]
fn peers_of_a_killed_node_learn_of_its_restart_before_the_idle_timeout() {
    let sponsor = founder(1);
    let survivor_identity = identity(&sponsor, 1);
    let victim_identity = identity(&sponsor, 2);
    let runtime = || {
        tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap()
    };
    let survivor_runtime = runtime();
    let victim_runtime = runtime();

    let (victim, listen) = victim_runtime.block_on(async {
        let victim = endpoint(Channel::Raft, &victim_identity);
        let listen = victim.local_address();
        (victim, listen)
    });
    let survivor = survivor_runtime.block_on(async { endpoint(Channel::Raft, &survivor_identity) });
    let here = survivor_runtime.block_on(survivor.connect(NodeId(2), &listen.to_string())).unwrap();
    // No close frame: the runtime of the endpoint stops before it could send one.
    victim_runtime.shutdown_timeout(Duration::from_secs(5));
    drop(victim);

    survivor_runtime.block_on(async {
        let reborn = endpoint_at(Channel::Raft, &victim_identity, listen);
        let why = here.closed().await;
        assert!(
            matches!(&why, NetError::ConnectionLost(why) if why.contains("restarted")),
            "{why}"
        );
        drop(reborn);
    });
}

/// A TLS server like the API's.
async fn api(authority: &CertificateAuthority) -> String {
    let certificate = authority.issue_api(UnixTime::ZERO).unwrap();
    let acceptor =
        tokio_rustls::TlsAcceptor::from(api_tls(move || Some(certificate.clone())).unwrap());
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    tokio::spawn(async move {
        while let Ok((socket, _)) = listener.accept().await {
            drop(acceptor.accept(socket).await);
        }
    });
    address
}

#[tokio::test]
async fn a_joining_node_accepts_only_the_ca_certificate_named_in_its_token() {
    let authority = authority(1);
    let ca_certificate = authority.keyring().ca_certificate.clone();
    let honest = api(&authority).await;
    let fingerprint = Digest::of(&ca_certificate).0;
    let probe_ca = async |endpoint: &str, fingerprint| {
        let probed = probe_ca(endpoint, ClusterId([1; 16]), fingerprint).await?;
        Ok::<_, NetError>((probed.ca_certificate_der, probed.address.to_string()))
    };
    let expected = (ca_certificate.to_vec(), honest.clone());
    assert_eq!(probe_ca(&honest, fingerprint).await.unwrap(), expected);
    // The certificate names no host.
    let port = honest.rsplit_once(':').unwrap().1;
    let by_name = probe_ca(&format!("localhost:{port}"), fingerprint).await;
    assert_eq!(by_name.unwrap(), expected);

    let result = probe_ca(&honest, [7; 32]).await;
    assert!(matches!(result, Err(NetError::FingerprintMismatch { .. })), "{result:?}");
    // An impostor presents the right CA certificate, which is public, with a leaf of its own.
    let impostor = founder(1);
    let keyring = CertificateAuthority::create(&impostor).unwrap().keyring().clone();
    let forged = CertificateAuthority::open(&Keyring { ca_certificate, ..keyring }, &impostor);
    let result = probe_ca(&api(&forged.unwrap()).await, fingerprint).await;
    assert!(matches!(result, Err(NetError::FingerprintMismatch { .. })), "{result:?}");

    for nowhere in ["127.0.0.1", "127.0.0.1:1"] {
        let result = probe_ca(nowhere, fingerprint).await;
        assert!(matches!(result, Err(NetError::ConnectionLost(_))), "{result:?}");
    }
}
