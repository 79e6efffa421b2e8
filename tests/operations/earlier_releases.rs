//! Whatever belongs to a release before 0.5 is refused, with a hint that names the way over.

use std::sync::Arc;

use ratoon_api::objects::{Objects, PutMode};
use ratoon_model::proto::v1;
use ratoon_model::types::{Code, Digest, FeatureLevels, JoinToken};
use ratoon_net::PrivateKey;
use ratoon_storage::objects::Encrypted;

use crate::security::bad_input::callers::{Api, failure_of, runtime};
use crate::support::Cluster;

const WAY_OVER: &str = "export the data with ratoon 0.4.0, and import it";
/// The file LEVEL as 0.4.0 writes it.
const OLD_LEVEL_FILE: &[u8] = b"\x01\xc6\x6e\x58\xc5\x03\0\0\0\0\0\0\0";
/// The first byte of a manifest of 0.4.0.
const OLD_BACKUP_FORMAT: u8 = 4;

/// Runs commands that must all be refused, and must leave the directory `old` as it is.
fn assert_refused(cluster: &Cluster, commands: &[&str]) {
    let list = || cluster.script("find old -printf '%p %s %T@\\n' | sort").stdout;
    let before = list();
    for command in commands {
        let outcome = cluster.script(&format!("ratoon {command}"));
        assert!(outcome.code != Some(0) && outcome.stdout.contains(WAY_OVER), "{outcome:?}");
        assert_eq!(list(), before, "{command}");
    }
}

#[test]
fn a_data_directory_is_refused_before_anything_else_in_it_is_read() {
    let cluster = Cluster::empty(&[]);
    let old = cluster.directory().join("old");
    std::fs::create_dir_all(old.join("identity")).unwrap();
    std::fs::write(old.join("LEVEL"), OLD_LEVEL_FILE).unwrap();
    std::fs::write(old.join("ratoon.toml"), "forgotten_setting = 1").unwrap();

    assert_refused(
        &cluster,
        &[
            "start --data old",
            "init --data old",
            "cluster recover --data old",
            "cluster recover --data old --undo",
            "profile create --data old",
        ],
    );
}

#[test]
fn a_backup_is_neither_restored_nor_continued() {
    let cluster = Cluster::of_one(&[]);
    let key = Digest([7; 32]);
    std::fs::write(cluster.directory().join("key"), key.to_string()).unwrap();
    let old = cluster.directory().join("old");
    std::fs::create_dir(&old).unwrap();
    let body = [&[OLD_BACKUP_FORMAT][..], b"any content"].concat();
    let checksum = Digest::of(&body).0.to_vec();
    runtime().block_on(async {
        let url = format!("file://{}", old.display());
        let store = Encrypted::open(&url, &key.0, Arc::default()).unwrap();
        let manifest = vec![body.into(), checksum.into()];
        store.put("manifests/000000000001", manifest, PutMode::Create).await.unwrap();
    });

    assert_refused(
        &cluster,
        &[
            "backup list $PWD/old --key-file key",
            "backup verify $PWD/old --key-file key",
            "backup create $PWD/old --key-file key",
            "init --data new --profile new --from $PWD/old --key-file key",
        ],
    );
}

/// The client library tests the other direction, in which this release calls an earlier one.
#[test]
fn a_joining_node_and_a_mirror_are_refused() {
    let cluster = Cluster::of_one(&[]);
    let token: JoinToken = cluster.token().parse().unwrap();
    let [raft, bulk, api] = [1, 2, 3].map(|port| format!("127.0.0.1:{port}"));
    let join = v1::JoinRequest {
        secret: token.secret.to_vec().into(),
        cluster_id: token.cluster.to_string(),
        addresses: Some(v1::Addresses { raft, bulk, api, ..Default::default() }),
        certificate_request: PrivateKey::generate().unwrap().request().unwrap().into(),
        encryption_key: vec![9; 32].into(),
        supported_levels: Some(FeatureLevels { lowest: 1, highest: 3 }),
    };

    let refusals = runtime().block_on(async {
        let api = Api::new(&cluster, 1);
        [
            failure_of("a join", api.enrollment().join(join).await),
            failure_of("a fetch", api.raw("/ratoon.v1.Links/ReadPages", Vec::new()).await),
            failure_of("a push", api.raw("/ratoon.v1.Links/StartLink", Vec::new()).await),
        ]
    });
    for refusal in refusals {
        assert!(refusal.code == Code::Incompatible && refusal.hint.contains(WAY_OVER), "{refusal}");
    }
}
