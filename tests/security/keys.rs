//! Rotation of the certificate authority, renewal of certificates, and what an attacker can do with
//! stolen keys.

#![allow(clippy::unwrap_used)]

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};

use ratoon_client::{Client, Code, CollectionName, Grants, Name, NodeId, Profile, v1};
use ratoon_core::store::read;
use ratoon_model::storage::StateStorage;
use ratoon_model::types::{Keyring, UnixTime};
use ratoon_net::{CertificateAuthority, Channel, Identity, NetError, PrivateKey};

use crate::security::bad_input::callers::{Api, bind, failure_of, profile, runtime};
use crate::security::bad_input::peers::{connect, identity, remove};
use crate::support::Cluster;

const DAY_MS: u64 = 24 * 3_600_000;

fn now_unix_ms() -> u64 {
    std::time::UNIX_EPOCH.elapsed().unwrap().as_millis() as u64
}

/// The keyring in the files of a node.
fn keyring_on_disk(cluster: &Cluster, number: usize) -> Keyring {
    let state = ratoon_node::read_state(&cluster.node(number).data, &Default::default());
    read::cluster(&*state.unwrap().unwrap().view()).unwrap().1
}

/// Creates a client that may write, with the endpoints of all nodes.
fn application(cluster: &Cluster, name: &str) -> Profile {
    let created = cluster.ok(&["client", "create", name, "--grant", "default=write"]);
    let profile = Profile::read(created["profile_path"].as_str().unwrap().as_ref()).unwrap();
    let endpoints = cluster.nodes.values().map(|node| node.addresses.api.to_string()).collect();
    Profile { endpoints, ..profile }
}

/// One request on a new connection to node 1, by a client that does not renew its certificate.
pub async fn plain_request(cluster: &Cluster, profile: &Profile) -> Result<(), Code> {
    let api =
        Api::with(cluster, 1, Some((profile.certificate_pem.clone(), profile.key_pem.clone())));
    match api.records().open_session(v1::OpenSessionRequest { session: None }).await {
        Ok(_) => Ok(()),
        refused => Err(failure_of("a request", refused).code),
    }
}

#[test]
fn rotations_under_load_fail_no_write_and_lose_no_lagging_node() {
    let mut cluster = Cluster::of_three(&[]);
    cluster.ok(&["collection", "create", "default/t"]);
    let app = application(&cluster, "app");
    let sleeper = application(&cluster, "sleeper");
    let records: CollectionName = "default/t".parse().unwrap();
    let stop = Arc::new(AtomicBool::new(false));
    let written = Arc::new(AtomicU64::new(0));
    let runtime = runtime();
    let writers = (0..6).map(|writer| {
        let mut app = app.clone();
        let records = records.clone();
        let stop = stop.clone();
        let written = written.clone();
        app.endpoints.rotate_left(writer % 3);
        runtime.spawn(async move {
            let mut client = Client::connect(&app).unwrap();
            for number in (0..).take_while(|_| !stop.load(Relaxed)) {
                // Half of the writers restart often, always with their first certificate.
                if writer < 3 && number % 20 == 0 {
                    client = Client::connect(&Profile { file: None, ..app.clone() }).unwrap();
                }
                client.put(&records, format!("{writer}-{number}"), "v").await.unwrap();
                written.fetch_add(1, Relaxed);
            }
        })
    });
    let writers: Vec<_> = writers.collect();
    let more_writes = |cluster: &mut Cluster| {
        let wanted = written.load(Relaxed) + 200;
        cluster.wait_for("more writes", |_| (written.load(Relaxed) > wanted).then_some(()));
    };
    // Node 3 catches up from the log the first time, and from a snapshot the second time.
    for needs_snapshot in [false, true] {
        cluster.kill(3);
        for number in [1, 2, 1] {
            more_writes(&mut cluster);
            cluster.ok(&["cluster", "ca", "rotate", "--endpoint", &app.endpoints[number - 1]]);
        }
        let missed = cluster.status_of(1)["applied_index"].as_u64();
        let compacting = if needs_snapshot { vec![1, 2] } else { Vec::new() };
        for number in compacting {
            cluster.wait_for("a compacted log", |cluster| {
                cluster.ok(&["cluster", "snapshot", "create", "--node", &number.to_string()]);
                cluster.compact_log(number);
                (cluster.status_of(number)["first_index"].as_u64() > missed).then_some(())
            });
        }
        cluster.start(3);
        cluster.wait_until_equal();
    }
    more_writes(&mut cluster);
    stop.store(true, Relaxed);
    runtime.block_on(futures::future::try_join_all(writers)).expect("no write failed");
    assert_eq!(cluster.status_of(3)["ca_rotations"], 6);
    let exported = cluster.run(&["export", "default/t", "-", "--format", "jsonl"]);
    assert_eq!(exported.stdout.matches(r#""key":"#).count() as u64, written.load(Relaxed));
    // A client that has missed all rotations renews its profile at the node that has missed them, too.
    cluster.ok(&[
        "put",
        "default/t",
        "k",
        "v",
        "--profile",
        "sleeper",
        "--endpoint",
        &app.endpoints[2],
    ]);
    let renewed = Profile::read(sleeper.file.as_ref().unwrap()).unwrap();
    assert_ne!(renewed.ca_pem, sleeper.ca_pem);
    assert_eq!((renewed.ca_pem, renewed.key_pem), (profile(&cluster).ca_pem, sleeper.key_pem));
}

/// Tries the disk of a removed node at every listener of node 1.
pub async fn attack(cluster: &Cluster, stolen: &Identity, authority: &CertificateAuthority) {
    let node = cluster.node(1);
    for (channel, address) in
        [(Channel::Raft, node.addresses.raft), (Channel::Bulk, node.addresses.bulk)]
    {
        // As itself, as a member, and as a node that seems new.
        for id in [None, Some(cluster.node(2).id), Some(999)] {
            let identity = id.map_or(stolen.clone(), |id| stolen.sponsored(NodeId(id)).unwrap());
            let endpoint = bind(channel, "127.0.0.1:0".parse().unwrap(), &identity);
            match (id, connect(&endpoint, (node.id, address)).await) {
                (None, Err(NetError::Removed(_))) => {}
                (Some(_), Err(NetError::RefusedByPeer(why))) if why.contains("not registered") => {}
                other => panic!("{channel:?}: {other:?}"),
            }
        }
    }
    for name in ["admin", "thief"] {
        let name = Name::parse("client", name).unwrap();
        let key = PrivateKey::generate().unwrap();
        let forged = authority
            .issue_client(&name, &key.public(), UnixTime::from_millis(now_unix_ms()))
            .unwrap();
        let forged = Profile { key_pem: key.pem(), ..profile(cluster) }.with_certificates(&forged);
        assert_eq!(plain_request(cluster, &forged).await, Err(Code::Unauthenticated));
        let renewed = Client::connect(&forged).unwrap().renew_certificate().await;
        assert_eq!(renewed.unwrap_err().code, Code::Unauthenticated);
    }
}

#[test]
fn the_disk_of_a_removed_node_opens_nothing() {
    let mut cluster = Cluster::of_three(&[]);
    cluster.stop(3);
    let stolen = identity(&cluster, 3);
    let authority = CertificateAuthority::open(&keyring_on_disk(&cluster, 3), &stolen).unwrap();
    remove(&cluster, 3);
    cluster.wait_until_equal();
    runtime().block_on(attack(&cluster, &stolen, &authority));
    cluster.ok(&["cluster", "ca", "rotate"]);
    runtime().block_on(attack(&cluster, &stolen, &authority));
    // Not even a later copy of the state gives the thief the new authority.
    cluster.stop(1);
    let mut later = keyring_on_disk(&cluster, 1);
    CertificateAuthority::open(&later, &identity(&cluster, 1)).unwrap();
    later.nodes = authority.keyring().nodes.clone();
    assert!(CertificateAuthority::open(&later, &stolen).is_err());
    // The thief runs the node, but clients no longer trust it.
    cluster.stop(2);
    cluster.start(3);
    let endpoint = cluster.node(3).addresses.api.to_string();
    let lured = cluster.run(&["status", "--endpoint", &endpoint, "--timeout", "3s"]);
    assert!(lured.stderr.contains("another certificate authority"), "{lured:?}");
}

#[test]
fn a_lagging_node_accepts_nodes_that_joined_through_nodes_it_never_knew() {
    let mut cluster = Cluster::of_three(&[]);
    cluster.stop(3);
    for leaving in [1, 2] {
        // Node 4 joins through node 1, and node 5 through node 4.
        let through = cluster.node(if leaving == 1 { 1 } else { 4 }).addresses.api.to_string();
        let token = cluster.ok(&["node", "add", "--endpoint", &through]);
        let number = cluster.add();
        cluster.node_mut(number).token = token["token"].as_str().map(str::to_owned);
        cluster.start(number);
        cluster.look_up_id(number);
        cluster.wait_for("the new node to lead", |it| {
            it.try_ok(&["node", "transfer-leader", &number.to_string()])
        });
        let endpoint = cluster.node(number).addresses.api.to_string();
        cluster.ok(&["node", "remove", &leaving.to_string(), "--endpoint", &endpoint]);
        cluster.wait_for_exit(leaving);
        cluster.ok(&["cluster", "ca", "rotate"]);
    }
    // Node 3 is now needed for a quorum with node 5.
    cluster.kill(4);
    cluster.start(3);
    cluster.wait_for("a write", |cluster| cluster.try_ok(&["node", "add"]));
}

#[test]
fn an_outdated_certificate_can_only_be_renewed_and_only_while_its_client_is_enabled() {
    let cluster = Cluster::of_one(&[]);
    let authority =
        CertificateAuthority::open(&keyring_on_disk(&cluster, 1), &identity(&cluster, 1)).unwrap();
    let name = Name::parse("client", "app").unwrap();
    let key = PrivateKey::generate().unwrap();
    let file = cluster.directory().join("app.toml");
    let issued_before = |days: u64| {
        let issued = authority.issue_client(
            &name,
            &key.public(),
            UnixTime::from_millis(now_unix_ms() - days * DAY_MS),
        );
        let profile = Profile { key_pem: key.pem(), ..profile(&cluster) };
        profile.with_certificates(&issued.unwrap()).save_as(&file).unwrap();
        Profile::read(&file).unwrap()
    };
    runtime().block_on(async {
        cluster
            .client(1)
            .create_client(&name, &Grants::default(), &key.request().unwrap())
            .await
            .unwrap();
        let outdated = Err(Code::CertificateOutdated);
        for (days, plain, is_renewed) in
            [(29, Ok(()), false), (31, Ok(()), true), (91, outdated, true)]
        {
            let old = issued_before(days);
            assert_eq!(plain_request(&cluster, &old).await, plain, "{days} days");
            Client::connect(&old).unwrap().list_clients().await.unwrap();
            let saved = Profile::read(&file).unwrap();
            assert_eq!(saved != old, is_renewed, "{days} days");
            assert_eq!(plain_request(&cluster, &saved).await, Ok(()));
        }
        let old = issued_before(0);
        cluster.ok(&["cluster", "ca", "rotate", "--grace", "1h"]);
        assert_eq!(plain_request(&cluster, &old).await, Ok(()));
        cluster.ok(&["cluster", "ca", "rotate"]);
        assert_eq!(plain_request(&cluster, &old).await, outdated);
        cluster.ok(&["client", "set", "app", "--disabled", "true"]);
        let refused = Client::connect(&old).unwrap().renew_certificate().await.unwrap_err();
        assert_eq!(refused.message, "the client app is disabled");
    });
}

#[test]
fn replacing_the_own_key_rewrites_the_profile_and_changes_nothing_if_the_key_cannot_be_saved() {
    let cluster = Cluster::of_three(&[]);
    let before = profile(&cluster);
    let unwritable = cluster.run(&["client", "renew", "admin", "--output", "/dev/null/x"]);
    assert_ne!(unwritable.code, Some(0));
    cluster.ok(&["client", "renew", "admin"]);
    cluster.ok(&["log", "--client", "admin"]);
    assert_eq!(runtime().block_on(plain_request(&cluster, &before)), Err(Code::Unauthenticated));
    assert_eq!(profile(&cluster).endpoints.len(), 3);
    let files = std::fs::read_dir(before.file.unwrap().parent().unwrap()).unwrap();
    assert_eq!(files.count(), 1, "no copy of a key remains");
}

#[test]
fn a_new_key_survives_concurrent_edits_and_reaches_the_target_of_a_link() {
    let cluster = Cluster::of_three(&[]);
    let link = profile(&cluster).file.unwrap();
    let target = link.with_extension("target");
    std::fs::rename(&link, &target).unwrap();
    std::os::unix::fs::symlink(&target, &link).unwrap();
    let (has_read, read) = std::sync::mpsc::channel();
    let slow_editor = std::thread::spawn(move || {
        Profile::edit_file(&target, |profile| {
            has_read.send(()).unwrap();
            std::thread::sleep(std::time::Duration::from_secs(1));
            profile.endpoints.push("localhost:1".to_owned());
        })
    });
    read.recv().unwrap();
    cluster.ok(&["client", "renew", "admin"]);
    slow_editor.join().unwrap().unwrap();
    assert!(link.is_symlink());
    cluster.ok(&["client", "list"]);
}

#[test]
fn a_node_that_has_missed_a_new_grant_does_not_deny_it() {
    let mut cluster = Cluster::of_three(&[]);
    let mut app = application(&cluster, "app");
    cluster.wait_until_equal();
    cluster.stop(3);
    cluster.ok(&["client", "set", "app", "--grant", "admin"]);
    app.endpoints = vec![cluster.node(3).addresses.api.to_string()];
    let runtime = runtime();
    // The requests arrive as soon as the node listens.
    let requests: Vec<_> = (0..20)
        .map(|_| {
            let app = app.clone();
            runtime.spawn(async move { Client::connect(&app)?.list_remotes().await })
        })
        .collect();
    cluster.start(3);
    for request in requests {
        runtime.block_on(request).unwrap().unwrap();
    }
}
