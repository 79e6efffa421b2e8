//! The quorum needs a voter behind a slow link. Writes take longer than the timeout of an attempt.

use ratoon_harness::Channel;
use ratoon_harness::proxy::Link;

use crate::data::files::run;
use crate::support::Cluster;

/// The link needs 20 s for this.
const PAYLOAD_BYTES: u64 = 2_400 << 10;

/// Runs a script that writes the six files in `values/`. They must cross the link only once.
fn writes_each_value_once(script: &str) {
    let mut cluster = Cluster::with_relays(&["raft.election_ticks=100"]).with_voters(2);
    cluster.ok(&["collection", "create", "default/c"]);
    run(&cluster, "mkdir values; for n in 1 2 3 4 5 6; do random values/$n 400K; done");

    cluster.net.set(1, 2, Channel::Raft, Link::new(1.0, 100));
    run(&cluster, script);

    assert_eq!(cluster.ok(&["scan", "default/c", "--count"])["records"], 6);
    let log_bytes = cluster.status_of(1)["log_bytes"].as_u64().unwrap();
    assert!((PAYLOAD_BYTES..PAYLOAD_BYTES * 11 / 10).contains(&log_bytes), "{log_bytes}");
}

#[test]
fn concurrent_large_puts_succeed_and_are_appended_once() {
    writes_each_value_once(
        "for n in 1 2 3 4 5 6; do ratoon put default/c $n - --timeout 2m <values/$n & done
         for n in 1 2 3 4 5 6; do wait -n; done",
    );
}

#[test]
fn an_import_ends_and_is_appended_once() {
    writes_each_value_once("ratoon import values default/c --values");
}
