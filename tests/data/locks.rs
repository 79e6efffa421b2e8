//! The locks of the client library and of the command line, on real nodes.

use std::time::Duration;

use ratoon_client::{Client, Code, CollectionName, Write};
use tokio::runtime::Runtime;

use crate::data::merges::script;
use crate::support::Cluster;

const TTL: Duration = Duration::from_secs(1);

fn jobs(cluster: &Cluster) -> CollectionName {
    cluster.ok(&["collection", "create", "default/jobs"]);
    "default/jobs".parse().unwrap()
}

fn connect(cluster: &Cluster, runtime: &Runtime) -> Client {
    let mut profile = cluster.launcher.profile().unwrap();
    profile.endpoints = cluster.nodes.values().map(|node| node.addresses.api.to_string()).collect();
    runtime.block_on(async { Client::connect(&profile).unwrap() })
}

#[test]
fn a_running_holder_keeps_its_lock_while_leaders_die_and_freeze() {
    let mut cluster = Cluster::of_three(&[]);
    let runtime = Runtime::new().unwrap();
    let jobs = jobs(&cluster);
    let holder = connect(&cluster, &runtime);
    let rival = connect(&cluster, &runtime);
    let lock = runtime.block_on(holder.lock(&jobs, "cron", TTL)).unwrap();
    let name = jobs.clone();
    let waiting = runtime.spawn(async move { rival.lock(&name, "cron", TTL).await });
    for is_killed in [true, false] {
        let leader = cluster.leader();
        match is_killed {
            true => cluster.kill(leader),
            false => cluster.node_mut(leader).pause().unwrap(),
        }
        // Longer than the cluster keeps a lock that is not renewed.
        std::thread::sleep(Duration::from_secs(12));
        match is_killed {
            true => cluster.start(leader),
            false => cluster.node_mut(leader).resume().unwrap(),
        }
        runtime.block_on(holder.write([lock.guard()])).unwrap();
    }
    assert!(!waiting.is_finished() && !lock.is_lost());
    assert!(runtime.block_on(lock.release()).unwrap());
    assert!(runtime.block_on(waiting).unwrap().unwrap().fence() > lock.fence());
}

#[test]
fn a_paused_holder_is_replaced_and_its_guarded_writes_are_refused() {
    let cluster = Cluster::of_one(&[]);
    let runtime = Runtime::new().unwrap();
    let jobs = jobs(&cluster);
    // The tasks of this runtime run only within `block_on`.
    let pausing = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let holder = connect(&cluster, &pausing);
    let rival = connect(&cluster, &runtime);
    let first = pausing.block_on(holder.lock(&jobs, "cron", TTL)).unwrap();
    let second = runtime.block_on(rival.lock(&jobs, "cron", TTL)).unwrap();
    assert!(first.is_lost(), "it knows before any of its tasks has run");
    pausing.block_on(async {
        let late = holder.write([first.guard(), Write::put(&jobs, "k", "v")]).await;
        assert_eq!(late.unwrap_err().code, Code::ConditionFailed);
        first.lost().await;
        assert!(!first.release().await.unwrap(), "it releases no lock of another process");
    });
    runtime.block_on(rival.write([second.guard()])).unwrap();
}

#[test]
fn a_lock_never_overwrites_another_record() {
    let cluster = Cluster::of_one(&[]);
    let runtime = Runtime::new().unwrap();
    let jobs = jobs(&cluster);
    cluster.put("default/jobs", "report", "text");
    let client = connect(&cluster, &runtime);
    runtime.block_on(async {
        let lock = client.lock(&jobs, "report", TTL).await.unwrap();
        assert!(lock.release().await.unwrap());
        assert_eq!(client.get(&jobs, "report").await.unwrap().unwrap().value, "text");
    });
}

#[test]
fn a_command_runs_under_a_lock_that_names_its_holder() {
    let cluster = Cluster::of_one(&[]);
    jobs(&cluster);
    let commands = r#"
        echo '$PROGRAM lock list jobs | grep -c "cron  *admin  *$RATOON_FENCE .*:$PPID$"
              $PROGRAM lock jobs cron --no-wait -- echo second 2>/dev/null || echo "held $?"
              exit 7' >job
        ratoon lock jobs cron -- sh job || echo "exit $?"
        ratoon lock jobs cron --no-wait -- echo free"#;
    assert_eq!(script(&cluster, commands), "1\nheld 1\nexit 7\nfree\n");
}

#[test]
fn a_command_is_killed_with_its_children_when_its_lock_is_broken() {
    let cluster = Cluster::of_one(&[]);
    jobs(&cluster);
    // `cat` ends only when no process has the pipe open.
    let commands = r#"
        echo 'trap "" TERM; $PROGRAM lock break jobs cron; sleep 60; echo survived' >job
        { ratoon lock jobs cron --ttl 1s -- sh job </dev/null 2>/dev/null || echo "exit $?"; } | cat"#;
    assert_eq!(script(&cluster, commands), "broke the lock cron of default/jobs\nexit 3\n");
}

#[test]
fn a_signal_reaches_the_command_and_frees_the_lock_after_it() {
    let cluster = Cluster::of_one(&[]);
    jobs(&cluster);
    let commands = r#"
        echo 'trap "$PROGRAM lock list jobs | grep -c cron; exit 9" TERM
              kill -TERM $PPID; while :; do sleep 0.1; done' >job
        ratoon lock jobs cron -- sh job </dev/null 2>/dev/null || echo "exit $?"
        ratoon lock jobs cron --no-wait -- echo free"#;
    assert_eq!(script(&cluster, commands), "1\nexit 9\nfree\n");
}
