//! Watches with a prefix, which share the feed of their scope.

use futures::future::join_all;
use ratoon_client::v1::Event;
use ratoon_client::{Client, Code, CollectionName, DeleteRange, Revision, WatchOptions, Write};
use tokio::runtime::Runtime;

use crate::support::{Cluster, DEADLINE};

const PREFIXES: [&str; 4] = ["a", "a1", "b", "never"];

/// The events after `from`, up to the put of `last_key`. Every few responses, it continues on a new stream.
async fn follow(
    client: &Client,
    name: &CollectionName,
    mut options: WatchOptions,
    last_key: &str,
) -> Vec<Event> {
    let mut events = Vec::new();
    loop {
        let mut watch = client.watch(&name.into(), options.clone());
        for _ in 0..20 {
            let response = watch.next().await.unwrap();
            options.cursor = response.cursor;
            // Cursors name the state from which they were read, so equal events may have different ones.
            events.extend(
                response
                    .events
                    .into_iter()
                    .map(|event| Event { cursor: Default::default(), ..event }),
            );
            if events
                .last()
                .and_then(|event| event.record.as_ref())
                .is_some_and(|record| record.key == last_key)
            {
                return events;
            }
        }
    }
}

/// Includes what ends a subscription: large values, range deletions and truncations.
async fn write_all_kinds(client: &Client, name: &CollectionName) {
    for number in 0..600_usize {
        let key = format!("{}{}", ["a", "b", "c"][number % 3], number % 20);
        let value = vec![b'x'; if number % 97 == 0 { 50_000 } else { number % 7 }];
        match number % 150 {
            50 => {
                let range =
                    DeleteRange { collection: name.clone(), start: "a5".into(), end: "b".into() };
                client.delete_range(&range).await.unwrap();
            }
            100 => _ = client.delete_all(name).await.unwrap(),
            rest if rest % 11 == 0 => _ = client.delete(name, key).await.unwrap(),
            _ => _ = client.put(name, key, value).await.unwrap(),
        }
    }
    let ends = PREFIXES.map(|prefix| Write::put(name, format!("{prefix}~"), ""));
    client.write(ends).await.unwrap();
}

#[test]
fn a_live_watch_of_a_prefix_gets_the_same_events_as_one_that_reads_the_history() {
    let cluster = Cluster::of_one(&[]);
    cluster.ok(&["collection", "create", "default/t"]);
    let name: CollectionName = "default/t".parse().unwrap();
    let compare = async {
        let client = cluster.client(1);
        let from = Revision::Index(client.put(&name, "first", "").await.unwrap());
        let follow_all = || {
            join_all(PREFIXES.map(async |prefix| {
                let options = WatchOptions {
                    from: from.clone(),
                    prefix: prefix.into(),
                    with_previous: true,
                    ..Default::default()
                };
                follow(&client, &name, options, &format!("{prefix}~")).await
            }))
        };
        let (live, ()) = tokio::join!(follow_all(), write_all_kinds(&client, &name));
        assert!(live == follow_all().await, "the events differ");
        let counts: Vec<usize> = live.iter().map(Vec::len).collect();
        assert!(counts[0] > 150 && counts[1] > 50 && counts[3] == 5, "{counts:?}");
        assert!(live[0].iter().any(|event| event.previous.is_some()));
    };
    Runtime::new()
        .unwrap()
        .block_on(async { tokio::time::timeout(DEADLINE, compare).await })
        .unwrap();
}

#[test]
fn a_cursor_does_not_reopen_the_watch_of_a_dropped_namespace() {
    let cluster = Cluster::of_one(&[]);
    cluster.ok(&["collection", "create", "default/secret"]);
    let runtime = Runtime::new().unwrap();
    let first_response = |options| {
        runtime.block_on(async {
            cluster.client(1).watch(&"default".parse().unwrap(), options).next().await
        })
    };
    let cursor = first_response(WatchOptions::default()).unwrap().cursor;
    cluster.ok(&["namespace", "drop", "default", "--recursive"]);
    let refusal = first_response(WatchOptions { cursor, ..Default::default() }).unwrap_err();
    assert_eq!(refusal.code, Code::NamespaceNotFound);
}
