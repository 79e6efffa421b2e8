//! Runs the documented steps for a stolen disk, and then tries the secrets that the disk holds.

use std::sync::Arc;

use ratoon_client::{Code, Name, Profile};
use ratoon_core::FEATURES;
use ratoon_core::features::{access, mirrors};
use ratoon_core::store::{State, read};
use ratoon_model::kv::View;
use ratoon_model::storage::StateStorage;
use ratoon_net::CertificateAuthority;

use crate::cluster::bootstrap::{machines, wait_for_three_voters};
use crate::data::merges::script;
use crate::security::bad_input::callers::{profile, runtime};
use crate::security::bad_input::peers::identity;
use crate::security::keys::{attack, plain_request};
use crate::support::Cluster;

const PAGE: &str = include_str!("../../docs/operating/secrets.md");
const STOLEN: usize = 3;

fn state_on_disk(cluster: &Cluster, number: usize) -> Arc<dyn View> {
    let state = ratoon_node::read_state(&cluster.node(number).data, &Default::default());
    state.unwrap().unwrap().view()
}

/// The page gives `uploader` a new key, and forgets `other`.
fn s3_secrets(state: &dyn View) -> Vec<String> {
    let clients = ["uploader", "other"].map(|name| Name::parse("client", name).unwrap());
    let register = State::load(state, FEATURES).unwrap().register().clone();
    let keys = clients.iter().filter_map(|name| access::s3_client(state, &register, name).unwrap());
    keys.map(|(_, secret)| secret).collect()
}

fn follow_page(cluster: &mut Cluster) {
    for block in PAGE.split("```sh").skip(1) {
        let (commands, _) = block.split_once("```").unwrap();
        let commands = commands
            .replace("node remove 3", &format!("node remove {}", cluster.node(STOLEN).id))
            .replace("s3://company-backups", "$PWD/backups")
            .replace("/etc/ratoon/bootstrap-secret", "secret");
        script(cluster, &commands);
        if commands.contains("# Restart") {
            for number in [1, 2] {
                cluster.stop(number);
                cluster.start(number);
            }
            cluster.leader();
        }
    }
}

/// A cluster with S3 keys, a backup, a bootstrap secret, and the remote `centre`.
fn with_all_secrets(centre: &Cluster) -> Cluster {
    let mut cluster = machines();
    [3, 2, 1].into_iter().for_each(|number| cluster.launch(number));
    wait_for_three_voters(&mut cluster);
    [3, 2, 1].into_iter().for_each(|number| cluster.look_up_id(number));
    let centre_path = profile(&cluster).file.unwrap().with_file_name("centre.toml");
    profile(centre).save_as(&centre_path).unwrap();
    script(&cluster, "for name in uploader other; do ratoon client create $name; ratoon client s3-key $name; done
        ratoon backup key old.key; mkdir backups
        ratoon backup schedule $PWD/backups/ratoon --key-file old.key
        ratoon --profile centre client create site --output site.toml
        ratoon remote add centre site.toml
        cp secret stolen-secret");
    cluster.wait_until_equal();
    cluster
}

#[test]
fn after_the_documented_steps_nothing_on_a_stolen_disk_opens_anything() {
    let centre = Cluster::of_one(&[]);
    let mut cluster = with_all_secrets(&centre);
    cluster.stop(STOLEN);
    let disk = state_on_disk(&cluster, STOLEN);
    let node_key = identity(&cluster, STOLEN);
    let authority =
        CertificateAuthority::open(&read::cluster(&*disk).unwrap().1, &node_key).unwrap();
    let remote = mirrors::remote(&*disk, "centre").unwrap();
    let remote = Profile {
        certificate_pem: remote.certificate_pem,
        key_pem: remote.key_pem,
        ..Profile::default()
    };
    let administrator = profile(&cluster);
    let try_profiles = |cluster: &Cluster| {
        [(cluster, &administrator), (&centre, &remote)]
            .map(|(cluster, profile)| runtime().block_on(plain_request(cluster, profile)))
    };
    assert_eq!(try_profiles(&cluster), [Ok(()); 2]);
    assert_eq!(s3_secrets(&*disk).len(), 2);

    follow_page(&mut cluster);

    assert_eq!(try_profiles(&cluster), [Err(Code::Unauthenticated); 2]);
    runtime().block_on(attack(&cluster, &node_key, &authority));

    cluster.ok(&["collection", "create", "default/later"]);
    script(&cluster, "ratoon backup create $PWD/backups/ratoon-2");
    for (store, key, opens) in
        [("ratoon", "old", false), ("ratoon-2", "old", false), ("ratoon-2", "new", true)]
    {
        let restore = format!(
            "ratoon restore default/later --into default/copy --from $PWD/backups/{store} --key-file {key}.key"
        );
        assert_eq!(cluster.script(&restore).code == Some(0), opens, "{restore}");
    }
    assert_ne!(cluster.script("ratoon backup create $PWD/backups/ratoon").code, Some(0));

    let secret = cluster.directory().join("stolen-secret");
    let empty = cluster.directory().join("thief");
    let thief = cluster.node_mut(STOLEN);
    thief.data = empty;
    thief.settings.retain(|setting| !setting.starts_with("bootstrap.secret_file"));
    thief.settings.push(format!("bootstrap.secret_file={}", secret.display()));
    cluster.launch(STOLEN);
    cluster.wait_for("the refusal of the old bootstrap secret", |cluster| {
        cluster.node(STOLEN).log_since_start().contains("another bootstrap secret").then_some(())
    });

    cluster.stop(1);
    let later = state_on_disk(&cluster, 1);
    assert!(s3_secrets(&*later).iter().all(|secret| !s3_secrets(&*disk).contains(secret)));
    let (_, mut keyring) = read::cluster(&*later).unwrap();
    keyring.nodes = authority.keyring().nodes.clone();
    assert!(CertificateAuthority::open(&keyring, &node_key).is_err());
}
