//! A bulk channel that is blocked, or slow and often cut.

use std::time::Duration;

use ratoon_harness::Channel;
use ratoon_harness::proxy::Link;

use crate::data::files::run;
use crate::support::Cluster;

const KIB: u64 = 1 << 10;

fn wait_until_healthy(cluster: &mut Cluster) {
    cluster.wait_for("all channels to work", |cluster| {
        let status = cluster.try_ok(&["status", "--check"])?;
        let nodes = status["nodes"].as_array()?.iter();
        let channels = nodes.flat_map(|node| node["channels"].as_array().unwrap());
        let measured = channels.filter(|channel| {
            channel["state"] == "STATE_UP" && channel["round_trip_us"].as_u64() > Some(0)
        });
        (measured.count() == 4).then_some(())
    });
}

#[test]
fn a_blocked_bulk_port_is_named_everywhere_and_recovers() {
    let mut cluster = Cluster::with_relays(&[]).with_voters(2);
    run(&cluster, "random big 1M; ratoon collection create default/c");
    wait_until_healthy(&mut cluster);

    // Only one direction is blocked.
    let first = cluster.node(1).addresses;
    cluster.net.set(2, 1, Channel::Bulk, Link { cut: true, ..Link::default() });
    let named =
        format!("the bulk channel to node 2 at UDP {}", cluster.node(2).addresses.bulk_advertised);
    cluster.wait_for("the log line", |cluster| {
        cluster.node(1).log_since_start().contains(&named).then_some(())
    });
    let api = first.api.to_string();
    let put = ["put", "default/c", "big", "--file", "big", "--endpoint", &api];
    let impatient = [&put[..], &["--timeout", "2s"]].concat();
    for failed in [cluster.run(&["status", "--check"]), cluster.run(&impatient)] {
        assert!(failed.code != Some(0) && failed.stderr.contains(&named), "{}", failed.stderr);
    }

    let patient = format!("touch notes; \"$PROGRAM\" {} 2>notes &", put.join(" "));
    let noted = format!("until grep 'waiting: .*{named}' notes; do kill -0 $!; sleep 0.2; done");
    run(&cluster, &format!("{patient} {noted}; kill -9 $!"));

    cluster.net.heal();
    wait_until_healthy(&mut cluster);
    cluster.ok(&put);

    cluster.kill(2);
    cluster.wait_for("both channels to fail", |cluster| {
        let channels = cluster.status_of(1)["channels"].clone();
        (channels[0]["state"] == "STATE_UNREACHABLE" && channels[1]["state"] == "STATE_UNREACHABLE")
            .then_some(())
    });
    let check = cluster.run(&["status", "--check"]).stderr;
    assert!(check.contains("node 2 is unreachable") && !check.contains("UDP"), "{check}");
    assert_eq!(cluster.node(1).log_since_start().matches(&named).count(), 1);
}

#[test]
fn a_join_with_a_file_finishes_although_no_connection_lasts_for_a_whole_chunk() {
    let mut cluster = Cluster::with_relays(&[]).with_voters(1);
    run(
        &cluster,
        "random file 900K; random record 900K; ratoon collection create default/c
         ratoon put default/c file --file file; ratoon put default/c record - <record
         ratoon cluster transfer limit 256KiB",
    );
    let second = cluster.add();
    let lasting = Link { cut_after_bytes: Some(500 * KIB), ..Link::default() };
    cluster.net.set(1, second, Channel::Bulk, lasting.clone());
    cluster.join_node(second);

    let mut cuts = 0;
    let mut states = Vec::new();
    let done = cluster.wait_for("the join", |cluster| {
        if cluster.net.link(1, second, Channel::Bulk).cut {
            // Longer than the idle timeout.
            std::thread::sleep(Duration::from_millis(3_500));
            cluster.net.set(1, second, Channel::Bulk, lasting.clone());
            cuts += 1;
        }
        let transfer =
            cluster.try_ok(&["cluster", "transfer", "list"])?["transfers"].get(0)?.clone();
        assert!(transfer["total_bytes"].as_u64() >= Some(1_800 * KIB), "{transfer}");
        states.push(transfer["state"].clone());
        (transfer["state"] == "Installed").then_some(transfer)
    });
    assert!(cuts >= 3 && states.contains(&"FetchingPacks".into()), "{cuts} {states:?}");
    let total = done["total_bytes"].as_u64().unwrap();
    let crossed = cluster.net.bulk_payload_to(second);
    assert!(crossed <= total + cuts * 128 * KIB, "{crossed} bytes for {total}, with {cuts} cuts");
    let api = cluster.node(second).addresses.api;
    run(&cluster, &format!("same default/c file file --stale --endpoint {api}"));
}
