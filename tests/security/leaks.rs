//! Logs, metrics, plain connections, terminals and child processes get nothing that is not theirs.

use crate::data::merges::script;
use crate::support::Cluster;

/// Defines `call METHOD BODY`, which calls the API over HTTP with the token in the file `token`.
fn call_function(cluster: &Cluster) -> String {
    let http = cluster.node(1).addresses.http;
    format!(
        r#"call() {{
             curl -s --noproxy '*' -H "Authorization: Bearer $(<token)" \
               -H 'content-type: application/json' {http}/ratoon.v1.$1 -d "$2"
           }}"#
    )
}

#[test]
fn no_level_of_the_log_shows_a_value_or_a_secret() {
    let mut cluster = Cluster::empty(&["log.level=trace", "log.slow_request_ms=1"]);
    for _ in 0..2 {
        cluster.add();
    }
    // Nothing listens there, so the nodes log why they cannot use the store.
    let closed = cluster.ports.draw();
    let endpoint = format!("http://user:HIDDEN@{closed}");
    for node in cluster.nodes.values_mut() {
        for (name, value) in [
            ("AWS_ENDPOINT_URL", endpoint.as_str()),
            ("AWS_ALLOW_HTTP", "true"),
            ("AWS_ACCESS_KEY_ID", "key"),
            ("AWS_SECRET_ACCESS_KEY", "HIDDEN"),
        ] {
            node.environment.push((name.to_owned(), value.to_owned()));
        }
    }
    let mut cluster = cluster.with_voters(2);

    let call = call_function(&cluster);
    let printed = cluster.script(&format!(
        r#"{call}
        ratoon collection create c
        ratoon put c key HIDDEN
        ratoon put c file HIDDEN --metadata name=HIDDEN
        ratoon client token create admin >token
        ratoon client s3-key admin | tail -n 1 | cut -d = -f 2 >s3-secret
        ratoon backup key backup.key
        call Backups/SetBackup '{{"url": "s3://bucket/a", "every_ms": "HIDDEN"}}' >/dev/null
        call Clients/CreateClient '{{"name": "HIDDEN!"}}' >/dev/null
        ratoon backup create s3://key:HID/DEN@bucket/a
        ratoon import https://user:HIDDEN@{closed}/a?signature=HIDDEN c --key id --timeout 1s
        ratoon backup create s3://bucket/a --key-file backup.key --timeout 8s
        ratoon status"#
    ));
    assert!(printed.stdout.contains("s3://bucket/a: "), "{}", printed.stdout);
    assert!(!printed.stdout.contains("HID"), "{}", printed.stdout);

    let read = |name| std::fs::read_to_string(cluster.directory().join(name)).unwrap();
    let mut secrets = ["token", "s3-secret", "backup.key"].map(read).to_vec();
    secrets.extend(["HIDDEN".to_owned(), cluster.node(2).token.clone().unwrap()]);
    let mut log = String::new();
    for number in [1, 2] {
        cluster.stop(number);
        log += &cluster.node(number).log_since_start();
    }
    assert!(log.contains("DEBG") && log.contains("refused a request"), "{log}");
    for line in log.lines() {
        assert!(secrets.iter().all(|secret| !line.contains(secret.trim())), "{line}");
        // An entry or a message of raft-rs, in whatever encoding.
        assert!(!line.contains("data: \"") && !line.contains("entries {"), "{line}");
    }
}

#[test]
fn only_an_operator_finds_names_in_the_metrics() {
    let hub = Cluster::of_one(&[]);
    let site = Cluster::of_one(&[]);
    let enrollment = site.directory().join("enrollment");
    script(
        &hub,
        &format!(
            "ratoon namespace create acme
         ratoon collection create acme/bids
         ratoon client create acme-site --grant acme=read --token 1h >'{}'",
            enrollment.display()
        ),
    );
    script(&site, "ratoon remote add hub enrollment; ratoon mirror create hub:acme acme");

    for mut cluster in [site, hub] {
        let http = cluster.node(1).addresses.http;
        let metrics_for = |cluster: &Cluster, grant: &str| {
            script(
                cluster,
                &format!(
                    r#"token=$([ -z '{grant}' ] || ratoon client token create admin --grant '{grant}')
                   curl -fsS --noproxy '*' ${{token:+-H "Authorization: Bearer $token"}} {http}/metrics"#
                ),
            )
        };
        cluster
            .wait_for("a name", |it| metrics_for(it, "operate").contains("\"acme").then_some(()));
        for grant in ["", "default=read"] {
            let metrics = metrics_for(&cluster, grant);
            assert!(
                metrics.contains("mirror_lag_seconds{") && !metrics.contains("acme"),
                "{metrics}"
            );
        }
    }
}

/// The node has a network of its own, in which a second address stands for another machine.
#[test]
fn http_and_s3_without_tls_serve_other_machines_only_behind_a_proxy() {
    let cluster = Cluster::empty(&[]);
    let inside = r#"
        set -e
        ip link set lo up
        ip address add 192.0.2.1/32 dev lo
        "$PROGRAM" init --data data --listen 127.0.0.1:7400 --listen-http 0.0.0.0:7403 \
          --set s3.listen=0.0.0.0:7404 >>log 2>&1
        status() { curl -s --noproxy '*' -o /dev/null -w '%{http_code} ' "$@"; }
        for is_behind_proxy in false true; do
          "$PROGRAM" start --data data --set http.behind_tls_proxy=$is_behind_proxy 2>>log &
          token=$("$PROGRAM" client token create admin 2>>log)
          key=$("$PROGRAM" client s3-key admin 2>>log | cut -d = -f 2 | paste -sd :)
          for host in 127.0.0.1 192.0.2.1; do
            status -H "Authorization: Bearer $token" --json {} $host:7403/ratoon.v1.Cluster/Status
            status --aws-sigv4 aws:amz:us-east-1:s3 --user "$key" \
              -H 'x-amz-content-sha256: UNSIGNED-PAYLOAD' $host:7404/default
          done
          kill $!
          wait
        done"#;
    std::fs::write(cluster.directory().join("inside"), inside).unwrap();
    let printed =
        script(&cluster, "unshare --map-root-user --net --pid --fork --kill-child bash inside");
    assert_eq!(printed, "200 200 401 403 200 200 200 200 ");
}

#[test]
fn a_terminal_gets_no_control_character_of_a_record() {
    let cluster = Cluster::of_one(&[]);
    script(
        &cluster,
        r"ratoon collection create c
        ratoon tag create c empty
        ratoon put c $'k\e]0;' $'v\e]0;' --content-type $'t\e]0;'
        ratoon put c plain $'v\e]0;'",
    );
    for command in [
        "get c plain",
        "get c plain -o -",
        r"get c plain 'k\\x1b]0;'",
        "export c - --format lines",
        "scan c",
        "log c plain",
        "watch default/c --content --no-follow",
        "diff c@empty c --patch",
    ] {
        let printed =
            cluster.script(&format!(r#"PAGER= script -qc "$PROGRAM {command}" /dev/null"#)).stdout;
        assert!(
            printed.contains(r"\x1b]0;") && !printed.contains("\x1b]"),
            "{command}: {printed:?}"
        );
    }
    assert_eq!(script(&cluster, "ratoon get c plain"), "v\x1b]0;");
}

#[test]
fn the_programs_of_the_user_run_with_the_umask_of_the_user() {
    let cluster = Cluster::of_one(&[]);
    let printed = script(
        &cluster,
        r#"(ratoon collection create c; ratoon tag create c empty; ratoon put c key value) >/dev/null
        umask 027
        ratoon lock c key -- sh -c umask
        PAGER='umask >of-pager; cat' script -qc "$PROGRAM diff c@empty c" /dev/null >/dev/null
        cat of-pager"#,
    );
    assert_eq!(printed, "0027\n0027\n");
}
