//! Watches by prefix, which stay open during all measurements.

use bytes::Bytes;
use ratoon_client::{Client, Failure, Profile, Scope, WatchOptions};
use tokio::task::JoinSet;

use super::support::Failed;
use super::support::cluster::{Cluster, collection, key};

const WATCHES: u64 = 1_000;

/// Which writes the watches receive.
#[derive(Clone, Copy)]
pub enum Interest {
    /// Each watch has ten of the first 10,000 keys, so that every write is sent to one watch.
    Every,
    /// No key has one of their prefixes.
    None,
}

/// Opens the watches, spread over all nodes. They run until the result is dropped, or until they fail.
pub async fn open(cluster: &Cluster, interest: Interest) -> Result<JoinSet<Failure>, Failed> {
    let profile = cluster.profile()?;
    let connect = |endpoint: &String| {
        Client::connect(&Profile { endpoints: vec![endpoint.clone()], ..profile.clone() })
    };
    let clients = profile.endpoints.iter().map(connect).collect::<Result<Vec<_>, _>>()?;
    let scope: Scope = collection("records").to_string().parse()?;
    let mut watches = JoinSet::new();
    for (number, client) in (0..WATCHES).zip(clients.iter().cycle()) {
        let first = key(number * 10);
        let prefix = match interest {
            Interest::Every => first.slice(..first.len() - 1),
            Interest::None => Bytes::from(format!("absent/{number}/")),
        };
        let mut watch = client.watch(&scope, WatchOptions { prefix, ..WatchOptions::default() });
        watch.next().await?;
        watches.spawn(async move {
            loop {
                if let Err(failure) = watch.next().await {
                    return failure;
                }
            }
        });
    }
    Ok(watches)
}
