//! Backups of real clusters in a directory.

use ratoon_harness::files::{directory_bytes, files_ending, flip_bit, state_files};

use crate::data::files::{PUT_BIG, pack_mib, run};
use crate::support::Cluster;

const STORE: &str = "$PWD/store --key-file key";

fn path(cluster: &Cluster, name: &str) -> String {
    cluster.directory().join(name).display().to_string()
}

/// Returns the log index of the first backup.
fn back_up(cluster: &Cluster, verb: &str) -> u64 {
    run(
        cluster,
        &format!(
            "{PUT_BIG}; ratoon put default/c k secret-value; ratoon tag create default/c first; ratoon backup key key"
        ),
    );
    cluster.ok(&["backup", verb, &path(cluster, "store"), "--key-file", "key"])["index"]
        .as_u64()
        .unwrap()
}

#[test]
fn a_backup_is_incremental_and_encrypted_and_any_point_restores_into_a_running_cluster() {
    let mut cluster = Cluster::of_three(&[]);
    let first = back_up(&cluster, "create");
    let leader = cluster.leader();
    cluster.kill(leader);
    run(&cluster, "ratoon delete default/c big; ratoon put default/c k later");
    assert!(
        cluster.ok(&["backup", "create", &path(&cluster, "store")])["written_bytes"]
            .as_u64()
            .unwrap()
            < 20_000
    );
    run(&cluster, &format!("test -z \"$(grep -rl secret-value store)\"
         ratoon restore default/@{first} --into old/ --from {STORE}; ratoon diff default/c@first old/c
         ratoon restore default/c --into new/c --from {STORE}; ratoon diff default/c new/c; same new/c@first big big
         ratoon restore default/c@{first} k --from {STORE}; ratoon get default/c k | grep secret-value
         fails backup_not_found restore default/@2 --from {STORE}"));
    let other = Cluster::of_one(&[]);
    let there = cluster.directory().display();
    run(
        &other,
        &format!(
            "cd {there}; ratoon restore default/@{first} --into old/ --from {STORE}; same old/c big big
         fails wrong_cluster backup create {STORE}"
        ),
    );
}

#[test]
fn one_command_restores_a_lost_cluster_which_then_grows_again() {
    let mut cluster = Cluster::of_three(&[]);
    back_up(&cluster, "schedule");
    run(
        &cluster,
        "ratoon clone default/c default/d; ratoon client create app --grant default=read; ratoon cluster scrub --now",
    );
    let last = cluster.ok(&["put", "default/d", "last", "1"])["version"].as_u64();
    cluster.wait_for("a scheduled backup", |it| {
        (it.ok(&["backup", "list"])["backups"][0]["progress"]["index"].as_u64() >= last)
            .then_some(())
    });
    for node in 1..=3 {
        cluster.kill(node);
        std::fs::remove_dir_all(&cluster.node(node).data).unwrap();
    }
    let init = format!("init --from {STORE} {}", cluster.node(1).flags().join(" "));
    run(&cluster, &format!("rm -r $RATOON_CONFIG_DIR; ratoon {init}; fails already_exists {init}"));
    cluster.start(1);
    assert!(cluster.ok(&["status"])["scrub"]["last_cycle"].is_null(), "findings of old nodes");
    let second = cluster.join(&[]);
    cluster.wait_for("a voter", |it| {
        (it.status_of(second)["role"] == "NODE_ROLE_FOLLOWER").then_some(())
    });
    run(&cluster, "ratoon merge default/d; ratoon get default/c last; ratoon client renew app
         same default/c@first big big --profile app; fails permission_denied put default/c k v --profile app");
    cluster.wait_until_equal();
}

#[test]
fn a_restore_writes_to_an_object_store_of_the_original_only_on_request() {
    let cluster = Cluster::of_one(&[]);
    run(&cluster, "ratoon namespace set default --file-store $PWD/far");
    back_up(&cluster, "create");
    let mib = |directory: &str| directory_bytes(&cluster.directory().join(directory)) >> 20;
    run(&cluster, &format!("ratoon init --from {STORE} --data drill --profile drill"));
    assert_eq!((mib("far"), mib("drill/packs")), (20, 20));
    run(&cluster, &format!("ratoon init --from {STORE} --data heir --profile heir --keep-stores"));
    assert_eq!((mib("far"), mib("heir/packs")), (40, 0));
}

#[test]
fn a_new_node_takes_its_data_from_a_backup_or_else_from_the_other_nodes() {
    let mut cluster = Cluster::of_one(&[]);
    back_up(&cluster, "schedule");
    // At the lower rate, the other nodes would need 20 minutes.
    for (url, rate) in [("store", "16KiB"), ("nowhere", "none")] {
        cluster.ok(&["cluster", "transfer", "limit", rate]);
        let node = cluster.add();
        cluster.node_mut(node).start_flags =
            ["--from", &path(&cluster, url), "--key-file", "key"].map(String::from).into();
        cluster.join_node(node);
        cluster.wait_for("a voter", |it| {
            (it.status_of(node)["role"] == "NODE_ROLE_FOLLOWER").then_some(())
        });
        assert_eq!(pack_mib(&cluster, node), 20);
    }
    cluster.wait_until_equal();
}

#[test]
fn a_wrong_key_and_a_corrupt_object_are_reported_and_the_backup_heals() {
    let mut cluster = Cluster::of_one(&[]);
    back_up(&cluster, "create");
    run(&cluster, &format!("ratoon backup verify {STORE}; ratoon backup key wrong
         fails corrupt backup list $PWD/store --key-file wrong; fails invalid_argument backup create $PWD/store --key-file wrong"));
    let objects = files_ending(&cluster.directory().join("store/data"), "");
    let largest = objects.iter().max_by_key(|path| path.metadata().unwrap().len()).unwrap();
    flip_bit(largest, 1_000).unwrap();
    run(&cluster, &format!("fails corrupt backup verify {STORE}"));
    let verify = ["backup", "verify", &path(&cluster, "store"), "--key-file", "key"];
    cluster.wait_for("the healing", |cluster| (cluster.run(&verify).code == Some(0)).then_some(()));
}

#[test]
fn pruning_removes_deleted_files_from_the_store() {
    let mut cluster = Cluster::of_one(&["files.grace_ms=500"]);
    back_up(&cluster, "create");
    run(&cluster, "ratoon tag drop default/c first; ratoon delete default/c big");
    cluster.wait_for("the deletion", |it| {
        (it.ok(&["cluster", "storage"])["packs"] == 0).then_some(())
    });
    run(
        &cluster,
        &format!(
            "ratoon backup prune $PWD/store --keep 0s; ratoon restore default/ --into new/ --from {STORE}; ratoon get new/c k"
        ),
    );
    assert!(directory_bytes(&cluster.directory().join("store/data")) < 100_000);
}

#[test]
fn a_pack_without_an_intact_copy_stops_no_backup_and_a_restore_repairs_it() {
    for (place, directory) in [("nodes", None), ("$PWD/far", Some("far"))] {
        let mut cluster = Cluster::of_one(&["files.grace_ms=500", "files.cache_bytes=0"]);
        run(&cluster, &format!("ratoon namespace set default --file-store {place}"));
        back_up(&cluster, "create");
        let packs =
            directory.map_or(cluster.node(1).data.clone(), |it| cluster.directory().join(it));
        flip_bit(&files_ending(&packs.join("packs"), "")[0], 50_000).unwrap();
        run(&cluster, "fails corrupt get default/c big --output out");
        cluster.wait_for("the report", |it| {
            (it.ok(&["cluster", "storage"])["corrupt_packs"] == 1).then_some(())
        });
        assert_eq!(cluster.run(&["status", "--check"]).code, Some(1));
        run(
            &cluster,
            &format!(
                "ratoon backup create $PWD/second --key-file key && exit 1; test $? = 6
             ratoon restore default/c --into default/d --from {STORE}
             same default/c big big; ratoon status --check"
            ),
        );
    }
}

#[test]
fn right_after_a_loss_of_packs_each_way_to_bring_content_repairs_the_file() {
    let repairs = [
        "ratoon put default/c again --file big".to_owned(),
        "mkdir tree; cp big tree; ratoon import tree default/tree --create".to_owned(),
        format!("ratoon restore default/c --into default/restored --from {STORE}"),
        format!("ratoon backup repair {STORE}"),
    ];
    for (place, loss) in [("$PWD/far", "rm"), ("$PWD/far", "truncate -s 900"), ("nodes", "rm")] {
        let cluster = Cluster::of_one(&["files.cache_bytes=0"]);
        run(&cluster, &format!("mkdir far; ratoon namespace set default --file-store {place}"));
        back_up(&cluster, "create");
        let data = cluster.node(1).data.display();
        let lose = format!("find far {data}/packs -type f -exec {loss} {{}} +");
        for repair in &repairs {
            run(&cluster, &format!("{lose}; {repair}; same default/c big big"));
        }
        let script = format!(
            "head -c 1M /dev/urandom >late; ratoon put default/c late --file late; {lose}
             fails corrupt copy default/c big default/c copy
             fails not_repaired backup repair {STORE}; same default/c big big"
        );
        run(&cluster, &script);
        let expected = serde_json::json!([{"collection": "default/c", "key": "late"}]);
        assert_eq!(cluster.ok(&["cluster", "corrupt"])["files"], expected);
    }
}

#[test]
fn a_join_from_a_backup_is_a_transfer_that_keeps_what_is_right_of_an_earlier_download() {
    let mut cluster = Cluster::of_one(&[]);
    run(
        &cluster,
        "mkdir in; head -c 12M /dev/urandom | split -a 3 -b 16K - in/; ratoon import in rows --create",
    );
    back_up(&cluster, "schedule");
    // As after a kill: the files of the state have arrived, but one has a wrong bit.
    let node = cluster.add();
    let staged = cluster.node(node).data.join("incoming/ranges/state");
    std::fs::create_dir_all(&staged).unwrap();
    let mut tables = state_files(&cluster.node(1).data.join("state"));
    tables.sort_by_key(|path| path.metadata().unwrap().len());
    for table in &tables {
        std::fs::copy(table, staged.join(table.file_name().unwrap())).unwrap();
    }
    flip_bit(&staged.join(tables[0].file_name().unwrap()), 100).unwrap();
    cluster.node_mut(node).start_flags =
        ["--from", &path(&cluster, "store"), "--key-file", "key"].map(String::from).into();
    cluster.join_node(node);

    let done = cluster.wait_until_installed(node);
    assert_eq!(done.text("method"), "backup");
    assert_eq!(done.number("done_bytes"), done.number("total_bytes"));
    assert!(done.number("received_bytes") + (11 << 20) < done.number("total_bytes"), "{done:?}");
    cluster.wait_until_equal();
}

#[test]
fn a_directory_that_the_voters_do_not_share_is_refused() {
    let cluster = Cluster::of_one(&[]).with_voters(2);
    cluster.ok(&["backup", "key", "key"]);
    // Only the process of node 1 has this thread, so the path leads nowhere on node 2.
    let own = format!("file:///proc/self/task/{}/cwd/own", cluster.node(1).pid().unwrap());
    let first = cluster.node(1).addresses.api;

    let schedule = format!("backup schedule {own} --key-file key --endpoint {first}");
    run(&cluster, &format!("fails invalid_argument {schedule}; grep 'node 2 cannot use' error"));
    assert_eq!(cluster.ok(&["backup", "list"])["backups"], serde_json::json!([]));

    run(&cluster, "ratoon backup schedule $PWD/shared --key-file key");
    assert_eq!(run(&cluster, "find own shared -name 'probe-*'"), "");
}
