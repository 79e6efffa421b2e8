//! A watch must return every committed change once and in order, or say that changes are gone.

use std::time::Duration;

use anyhow::{Result, bail, ensure};
use ratoon_client::{Code, CollectionName, Revision, SettingsChange, WatchOptions};
use ratoon_harness::Cluster;
use tokio_util::task::AbortOnDropHandle;

use super::{Writers, kill_leader};

const LAST_KEY: &str = "last";

pub async fn run(cluster: &mut Cluster, name: &CollectionName, kills: usize) -> Result<String> {
    let client = cluster.client().clone();
    let options = WatchOptions {
        from: Revision::Index(client.put(name, "first", "").await?),
        ..Default::default()
    };
    // The slow consumer sleeps for each event, so it falls further and further behind.
    let consumers = [Duration::ZERO, Duration::from_millis(8)].map(|pause| {
        let mut watch = client.watch(&name.into(), options.clone());
        AbortOnDropHandle::new(tokio::spawn(async move {
            let mut seen = Vec::new();
            let mut vouched = 0;
            loop {
                let response = watch.next().await?;
                tokio::time::sleep(pause * response.events.len() as u32).await;
                for event in response.events {
                    ensure!(event.index > vouched, "a heartbeat has overtaken {event:?}");
                    match event.record.unwrap_or_default() {
                        record if record.key == LAST_KEY => return Ok(seen),
                        record => seen.push((event.index, record.key, record.value)),
                    }
                }
                vouched = response.index;
            }
        }))
    });
    let writers = Writers::start(&client, name, |number| (number % 50).to_string());
    for _ in 0..kills {
        tokio::time::sleep(Duration::from_millis(1_500)).await;
        kill_leader(cluster).await?;
    }
    let written: Vec<_> =
        writers.stop().await?.into_iter().map(|it| (it.version, it.key, it.value)).collect();
    client.put(name, LAST_KEY, "").await?;
    for consumer in consumers {
        let seen = consumer.await??;
        ensure!(
            seen == written,
            "{} events differ from {} acknowledged writes",
            seen.len(),
            written.len()
        );
    }
    client
        .configure_collection(name, &SettingsChange { history_ms: Some(0), ..Default::default() })
        .await?;
    let first = written.first().map(|(version, ..)| *version);
    let ended = cluster.wait_for("the end of the history", async |_| {
        let response = client.watch(&name.into(), options.clone()).next().await;
        let is_complete =
            response.as_ref().is_ok_and(|it| it.events.first().map(|it| it.index) == first);
        (!is_complete).then_some(response)
    });
    match ended.await? {
        Err(failure) if failure.code == Code::BelowGcHorizon => Ok(format!(
            "a fast and a slow consumer got all {} writes once and in order through {kills} kills of \
             leaders; without history: {failure}",
            written.len()
        )),
        other => bail!("a gap is not reported: {other:?}"),
    }
}
