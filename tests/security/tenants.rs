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
fn the_drop_of_a_namespace_names_the_clients_whose_grants_stay() {
    let cluster = Cluster::of_one(&[]);
    script(
        &cluster,
        "ratoon client create owner --grant lab=own; ratoon client create reader --grant lab=read
        ratoon client create other --grant lab-2=read --grant 'lab*=read'",
    );
    for (profile, named) in [("test", "owner, reader"), ("owner", "owner")] {
        script(&cluster, "ratoon namespace create lab");
        let printed = script(&cluster, &format!("ratoon --profile {profile} namespace drop lab"));
        assert!(printed.contains(&format!("a new namespace lab: {named}\n")), "{printed}");
    }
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
