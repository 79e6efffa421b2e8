//! Attempts to flood or forge the server log of a node, or to evade it.

use ratoon_model::proto::v1;
use ratoon_model::types::Code;

use super::attacker::hostile_client;
use super::{anonymous, api_of, get, quic_endpoint, target};
use crate::security::bad_input::callers::{Api, name, profile, refused, runtime};
use crate::support::Cluster;

/// The log, once all earlier messages are written. Can be called once.
fn complete_log(cluster: &mut Cluster) -> String {
    cluster.token();
    cluster.wait_for("the log", |cluster| {
        Some(cluster.node(1).log_since_start()).filter(|log| log.contains("CreateToken"))
    })
}

#[test]
fn anonymous_clients_cannot_flood_the_log() {
    let mut cluster = target();
    let before = cluster.node(1).log_since_start().len();
    runtime().block_on(async {
        let attacker = anonymous(&cluster);
        let quic = quic_endpoint(&cluster);
        for from in 0..200 {
            let connection = attacker.connect(from, 1000).await.unwrap();
            for method in ["Join", &"A".repeat(4000)] {
                let path = format!("/ratoon.v1.Enrollment/{method}");
                connection.send(&path, &()).await.unwrap().await.unwrap();
            }
            let connecting =
                quic.connect(cluster.node(1).addresses.raft, &profile(&cluster).server_name);
            if let Ok(connection) = connecting.unwrap().await {
                connection.closed().await;
            }
        }
    });
    let log = complete_log(&mut cluster).split_off(before);
    println!("600 attempts wrote {} lines, {} bytes", log.lines().count(), log.len());
    assert!(log.lines().count() < 30 && log.contains("Enrollment/Join"));
}

#[test]
fn refusals_of_a_client_are_logged_with_address_and_object_at_a_limited_rate() {
    let mut cluster = target();
    let client = hostile_client(&cluster.launcher, "default=read").unwrap();
    runtime().block_on(async {
        // This must not hide the refusals of the client.
        Api::with(&cluster, 1, None).records().get(get("small")).await.unwrap_err();
        let secret = v1::GetRequest { collection: name("payroll", "all"), ..get("key") };
        let read = async || api_of(&cluster, &client).records().get(secret.clone()).await;
        refused("a read without the grant", Code::PermissionDenied, read().await);
        cluster.ok(&["client", "set", "mallory", "--disabled", "true"]);
        for _ in 0..200 {
            refused("a disabled client", Code::Unauthenticated, read().await);
        }
    });
    let log = complete_log(&mut cluster);
    let count = |word| {
        let words = [word, "mallory", "127.0.0.1:", "Records/Get"];
        log.lines().filter(|line| words.iter().all(|word| line.contains(word))).count()
    };
    println!("logged {} of 1 denied, {} of 200 disabled", count("payroll"), count("disabled"));
    assert!(count("payroll") == 1 && (1..100).contains(&count("disabled")));
}

#[test]
fn the_audit_names_who_emptied_a_collection() {
    let cluster = target();
    let client = hostile_client(&cluster.launcher, "default=own").unwrap();
    let all = v1::DeleteRangeRequest {
        collection: name("default", "notes"),
        all: true,
        ..Default::default()
    };
    runtime()
        .block_on(async { api_of(&cluster, &client).records().delete_range(all).await.unwrap() });
    let audit = cluster.script("ratoon log --since 1d").stdout;
    assert!(
        audit.lines().any(|line| line.contains("mallory") && line.contains("default/notes")),
        "{audit}"
    );
}

#[test]
fn a_logged_value_cannot_forge_a_line() {
    let mut cluster = target();
    cluster.stop(1);
    // The node logs the names of unknown variables.
    cluster.node_mut(1).environment.push(("RATOON_X\nforged\x1b[2J".into(), "1".into()));
    cluster.start(1);
    let log = complete_log(&mut cluster);
    let line = log.lines().find(|line| line.contains("forged")).unwrap();
    assert!(line.ends_with(r"RATOON_X\nforged\u{1b}[2J"), "{line:?}");
}
