//! What the command line shows of one tenant to another, and to an administrator.

use crate::data::merges::script;
use crate::security::bad_input::callers::runtime;
use crate::support::Cluster;

#[test]
fn what_a_tenant_has_written_cannot_control_a_terminal() {
    let cluster = Cluster::of_one(&[]);
    let printed = script(
        &cluster,
        r#"evil=$'\e]0;title\a\xc2\x9b'
        ratoon collection create default/c --content-type "$evil" --schema-label "$evil"
        ratoon clone default/c default/d
        ratoon put default/c "$evil" "$evil"
        ratoon tag create default/c t --message "$evil"
        for json in '' --json; do
          for command in 'collection describe' scan log 'tag list' 'diff --patch default/d'; do
            ratoon $command default/c $json || test $? = 1
          done
          ratoon log default/c "$evil" $json
          ratoon collection list $json
        done"#,
    );
    assert!(printed.contains(r"content type   \x1b]0;title"), "{printed:?}");
    assert!(!printed.contains(['\x1b', '\x07', '\u{9b}']), "{printed:?}");
}

#[test]
fn a_refusal_names_no_namespace_that_its_client_may_not_read() {
    let cluster = Cluster::of_one(&[]);
    script(
        &cluster,
        "ratoon client create guest
        ratoon namespace create hidden; ratoon collection create hidden/c
        ratoon clone hidden/ pr/ --grant guest=own; ratoon put pr/c k v; ratoon clone pr/ hidden-too/",
    );
    for command in [
        "diff pr/",
        "diff pr/c",
        "merge pr/",
        "merge pr/c --dry-run",
        "collection drop pr/c --cascade",
    ] {
        let printed = cluster.script(&format!("ratoon --profile guest {command}")).stdout;
        assert!(printed.contains("lacks the grant"), "{command}: {printed}");
        assert!(!printed.contains("hidden"), "{command}: {printed}");
    }
}

#[test]
fn a_grant_ends_with_its_namespace_and_returns_with_a_restore_from_a_backup() {
    let cluster = Cluster::of_one(&[]);
    script(
        &cluster,
        "ratoon client create owner --grant lab=own
        ratoon namespace create lab; ratoon collection create lab/c; ratoon put lab/c k first
        ratoon backup key key; ratoon backup create $PWD/store --key-file key
        ratoon --profile owner namespace drop lab --recursive --purge --yes",
    );
    let read = || cluster.script("ratoon --profile owner get lab/c k").stdout;

    script(&cluster, "ratoon restore lab/ --into next/ --from $PWD/store --key-file key");
    script(&cluster, "ratoon clone next/ lab/");
    assert!(read().contains("lacks the grant lab=read"));

    script(&cluster, "ratoon namespace drop lab --recursive --purge --yes");
    script(&cluster, "ratoon restore lab/ --from $PWD/store --key-file key");
    assert_eq!(read().trim(), "first");
}

#[test]
fn the_token_of_the_console_and_one_with_a_grant_to_read_can_only_read_and_revoke_themselves() {
    let cluster = Cluster::of_one(&[]);
    cluster.ok(&["collection", "create", "default/c"]);
    cluster.put("default/c", "k", "v");
    let console = cluster.ok(&["cluster", "console"]);
    let (_, of_console) = console["link"].as_str().unwrap().split_once("#token=").unwrap();
    let of_console = of_console.strip_suffix("&revoke").unwrap();
    let created = cluster.ok(&["client", "token", "create", "admin", "--grant", "default=read"]);
    let url = format!("http://{}", cluster.node(1).addresses.http);
    let record = format!("{url}/v1/records/default/c/k");
    runtime().block_on(async {
        let http = reqwest::Client::builder().no_proxy().tls_certs_only([]).build().unwrap();
        for (token, of_status) in [(of_console, 200), (created["token"].as_str().unwrap(), 403)] {
            for (request, status) in [
                (http.get(&record), 200),
                (http.delete(&record), 403),
                (http.post(format!("{url}/ratoon.v1.Cluster/Status")), of_status),
                (http.post(format!("{url}/ratoon.v1.Clients/RevokeAccessToken")), 200),
                (http.get(&record), 401),
            ] {
                assert_eq!(request.bearer_auth(token).send().await.unwrap().status(), status);
            }
        }
    });
}

#[test]
fn a_take_over_names_the_administrators_that_it_brings_back() {
    let mut cluster = Cluster::of_one(&[]);
    script(
        &cluster,
        "ratoon client create thief --grant admin
        ratoon backup key key; ratoon backup create $PWD/store --key-file key
        ratoon client set thief --disabled true",
    );
    cluster.stop(1);
    let printed =
        script(&cluster, "ratoon init --data new --from $PWD/store --key-file key --take-over");
    assert!(printed.contains("administrators  admin, thief"), "{printed}");
}

/// Restores the point at which `thief` and `app` had access, and runs `check` with the new node.
/// `later` runs after that point, and `damage` after the last one. Returns all that is printed.
fn restore_earlier(later: &str, damage: &str, flags: &str, check: &str) -> String {
    let mut cluster = Cluster::of_one(&[]);
    script(
        &cluster,
        &format!(
            "ratoon client create thief --grant admin; ratoon client create app --grant default=write
            ratoon collection create default/c; ratoon put default/c k good
            ratoon backup key key; ratoon backup create $PWD/store --key-file key
            ratoon backup list --json | grep -o '\"index\":[0-9]*' | head -n 1 | cut -d: -f2 >good
            ratoon --profile thief put default/c k bad
            {later}
            ratoon backup create $PWD/store"
        ),
    );
    cluster.stop(1);
    let addresses = &cluster.node(1).addresses;
    let (raft, bulk, api, http) =
        (&addresses.raft, &addresses.bulk, &addresses.api, &addresses.http);
    script(
        &cluster,
        &format!(
            "{damage}
            ratoon init --data new --from $PWD/store --key-file key --at $(cat good) {flags} \
              --listen-raft {raft} --listen-bulk {bulk} --listen-api {api} --listen-http {http}
            \"$PROGRAM\" start --data new >new.log 2>&1 &
            trap \"kill $!\" EXIT
            {check}"
        ),
    )
}

#[test]
fn a_take_over_at_an_earlier_point_keeps_later_revocations_and_an_administrator() {
    let printed = restore_earlier(
        "ratoon client set thief --disabled true; ratoon client renew admin
        ratoon client set app --grant default=read; ratoon cluster ca rotate",
        "",
        "--take-over",
        "ratoon get default/c k --timeout 60s; echo
        ratoon --profile thief get default/c k || true
        ratoon --profile app put default/c k bad || true",
    );
    for expected in [
        "no key   admin: run",
        "moved    your earlier profile",
        "\ngood\n",
        "the client thief is disabled",
        "lacks the grant default=write",
    ] {
        assert!(printed.contains(expected), "{expected}: {printed}");
    }
}

#[test]
fn a_new_cluster_keeps_the_revocations_up_to_the_last_intact_point() {
    let printed = restore_earlier(
        "ratoon client drop thief; ratoon backup create $PWD/store; ls store/data >intact
        ratoon client drop app",
        "ls store/data | grep -vxFf intact | (cd store/data; xargs rm)",
        "--profile restored",
        "ratoon --profile restored client list --timeout 60s",
    );
    assert!(printed.contains("cannot be read"), "{printed}");
    assert!(printed.contains("\napp ") && !printed.contains("thief"), "{printed}");
}
