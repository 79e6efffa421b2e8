//! A client cannot tell whether another namespace has the content that it sends.

use ratoon_api::files::Chunk;
use ratoon_model::proto::internal::v1::AddChunks;
use ratoon_testkit::charges::used;
use ratoon_testkit::charges::{
    DAY_MS, add, content, list_of, put_file, sweep_after, two_namespaces, upload, upload_list,
};
use ratoon_testkit::*;
use ratoon_usage::{UsageOptions, usage};

const SCRIPTS: [&str; 7] = [
    "theirs send wait wait",
    "send theirs wait wait",
    "theirs send wait renew wait wait",
    "theirs send put wait wait delete renew wait wait",
    "send put theirs wait wait delete wait",
    "theirs send list wait wait wait",
    "theirs send list put wait wait delete wait wait",
];

/// After each step of a script: whether `lab` can use its guess and the list of it, and what it is charged.
/// In the step `theirs`, another namespace stores `secret`, if `is_listed` below a list.
fn observe(script: &str, guess: &Chunk, secret: &Chunk, is_listed: bool) -> Vec<(bool, bool, u64)> {
    let mut replica = two_namespaces("lab", u64::MAX);
    let prober = replica.create_client("prober", &["lab=write"]);
    let owner = replica.create_client("owner", &["default=write"]);
    let list = Chunk::new(list_of(guess).into(), true).unwrap();
    let mut root = guess.clone();
    let mut observed = Vec::new();
    for step in script.split(' ') {
        match step {
            "theirs" => store_secret(&mut replica, secret, is_listed),
            "send" => {
                upload(&mut replica, "lab", guess).unwrap();
            }
            "list" => root = upload_list(&mut replica, "lab", list_of(guess)).unwrap(),
            "put" => {
                put_file(&mut replica, "lab/c", &root).unwrap();
            }
            "renew" => {
                let known = vec![root.reference.digest.clone()];
                add(&mut replica, "lab", AddChunks { known, ..AddChunks::default() }).unwrap();
            }
            "delete" => {
                replica.edit("lab/c", "f-");
                replica.run_steps_after(60_000);
            }
            "wait" => sweep_after(&mut replica, DAY_MS / 2),
            other => panic!("there is no step {other}"),
        }
        ratoon_files::state::read::check_references(&replica.view()).unwrap();
        observed.push((
            sees(&replica, &prober, guess),
            sees(&replica, &prober, &list),
            used(&replica, "lab"),
        ));
    }
    assert!(sees(&replica, &owner, secret), "{script}");
    observed
}

fn store_secret(replica: &mut Replica, secret: &Chunk, is_listed: bool) {
    upload(replica, "default", secret).unwrap();
    let root = match is_listed {
        true => upload_list(replica, "default", list_of(secret)).unwrap(),
        false => secret.clone(),
    };
    put_file(replica, "c", &root).unwrap();
}

pub fn sees(replica: &Replica, client: &RegisteredClient, chunk: &Chunk) -> bool {
    let chunks = std::slice::from_ref(&chunk.reference);
    ratoon_files::state::read::require_chunks(&replica.view(), Some(client), chunks).is_ok()
}

#[test]
fn a_right_guess_expires_and_is_charged_like_a_wrong_one() {
    for script in SCRIPTS {
        for is_listed in [false, true] {
            let right = observe(script, &content(1), &content(1), is_listed);
            let wrong = observe(script, &content(1), &content(2), is_listed);
            assert_eq!(right, wrong, "{script}");
            assert_eq!(right.last(), Some(&(false, false, 0)), "{script}");
        }
    }
}

#[test]
fn only_an_operator_sees_that_a_file_for_an_object_store_was_on_the_nodes_already() {
    let mut replica = two_namespaces("lab", u64::MAX);
    replica.run(Command::set_file_store("lab", "s3://packs")).unwrap();
    upload(&mut replica, "lab", &content(0)).unwrap();
    put_file(&mut replica, "lab/c", &content(0)).unwrap();
    for (grant, store_bytes) in [("lab=write", content(0).reference.size), ("operate", 0)] {
        let client = replica.fork().create_client("app", &[grant]);
        let options = UsageOptions { client: &client, namespace: Some(&name("lab")) };
        let usage = usage(&replica.view(), &options).unwrap();
        assert_eq!(usage.namespaces[0].used.unwrap().store_bytes, store_bytes, "{grant}");
    }
}
