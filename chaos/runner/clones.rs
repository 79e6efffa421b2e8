//! A client that clones collections. It writes the same batches to two collections, clones one of
//! them, writes to the clone and the source separately, and compares each collection with the
//! expected records. No other client writes to these collections.
//!
//! A round ends early if the outcome of a request is unknown; the next round uses new names. The
//! last round runs after the cluster has recovered.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use bytes::Bytes;
use futures::TryStreamExt as _;
use ratoon_client::{Client, Profile, v1};
use ratoon_history::random::Random;
use ratoon_model::types::{
    Action, CloneCollection, CollectionName, Condition, Dependants, Expiry, Failure, Record, Retry,
    Revision, ScanOptions, SettingsChange, Write, WriteBatch,
};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use super::load::{NAMESPACE, long_timeout};
use super::timeline::Timeline;

/// Keys per collection.
const KEYS: u64 = 20;
/// Batches before the clone is created, and again after it.
const BATCHES: u64 = 4;
/// The key of a record that expires, and its TTL.
const EXPIRING: &[u8] = b"expiring";
const EXPIRING_MS: u64 = 2_000;
/// Number of reads after which the record must have expired. The client writes before each read,
/// because only writes advance the time of the cluster.
const EXPIRY_CHECKS_MAX: usize = 5;
const PAUSE: Duration = Duration::from_millis(200);

pub struct CloneClient {
    stop: CancellationToken,
    task: AbortOnDropHandle<CloneRounds>,
}

#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct CloneRounds {
    /// Completed rounds.
    pub rounds: u64,
    pub failures: Vec<String>,
}

/// The expected records of a collection.
type Records = BTreeMap<Bytes, Bytes>;

enum RoundError {
    /// The cluster did not respond in time, or the outcome of a write is unknown.
    Unanswered,
    Failed(String),
}

impl From<Failure> for RoundError {
    fn from(failure: Failure) -> RoundError {
        match failure.retry {
            Retry::Never => RoundError::Failed(failure.to_string()),
            Retry::Later | Retry::Unknown => RoundError::Unanswered,
        }
    }
}

impl CloneClient {
    pub fn start(profile: &Profile, timeline: Arc<Timeline>, random: Random) -> CloneClient {
        let worker = CloneWorker { profile: profile.clone(), timeline, random, written: 0 };
        let stop = CancellationToken::new();
        let task = AbortOnDropHandle::new(tokio::spawn(worker.run(stop.clone())));
        CloneClient { stop, task }
    }

    /// Tells the client to complete its round, and to run one more.
    pub fn stop(&self) {
        self.stop.cancel();
    }

    /// Waits for the current round and runs one more.
    pub async fn finish(self) -> CloneRounds {
        self.stop.cancel();
        self.task.await.unwrap_or_else(|error| {
            let failures = vec![format!("the clone client ended early: {error}")];
            CloneRounds { rounds: 0, failures }
        })
    }
}

struct CloneWorker {
    profile: Profile,
    timeline: Arc<Timeline>,
    random: Random,
    written: u64,
}

impl CloneWorker {
    async fn run(mut self, stop: CancellationToken) -> CloneRounds {
        let mut result = CloneRounds::default();
        let mut number = 0;
        let mut is_last = false;
        while !is_last && result.failures.is_empty() {
            is_last = stop.is_cancelled();
            number += 1;
            match self.round(number).await {
                Ok(()) => result.rounds += 1,
                Err(RoundError::Unanswered) => {}
                Err(RoundError::Failed(what)) => {
                    let message = format!("clone {number}: {what}");
                    self.timeline.note(&message);
                    result.failures.push(message);
                }
            }
            tokio::select! {
                () = tokio::time::sleep(PAUSE) => {}
                () = stop.cancelled() => {}
            }
        }
        result
    }

    async fn round(&mut self, number: u64) -> Result<(), RoundError> {
        // Each round starts with another node.
        self.profile.endpoints.rotate_left(1);
        let client = Client::connect_with(&self.profile, long_timeout())?;
        let [source, sibling, copy] = ["source", "sibling", "copy"]
            .map(|name| CollectionName::parse(NAMESPACE, &format!("{name}-{number}")))
            .map(|name| name.expect("the name is valid"));
        client.create_collection(&source).await?;
        client.create_collection(&sibling).await?;
        let mut expected = Records::new();
        for _ in 0..BATCHES {
            self.write(&client, &[&source, &sibling], &mut expected).await?;
        }
        let expiry = Expiry::AfterMs(EXPIRING_MS);
        let value = Bytes::from_static(EXPIRING);
        let action = Action::Put { value, content_type: String::new(), expiry };
        client.write(WriteBatch { writes: vec![write(&source, EXPIRING, action)] }).await?;
        let clone = CloneCollection {
            source: source.clone(),
            revision: Revision::Now,
            target: copy.clone(),
            settings: SettingsChange::default(),
        };
        let created = client.clone_collection(&clone).await?;
        let mut expected_copy = expected.clone();
        for _ in 0..BATCHES {
            self.write(&client, &[&source, &sibling], &mut expected).await?;
            self.write(&client, &[&copy], &mut expected_copy).await?;
        }
        // At the index at which the clone was created, clone and source have the same records,
        // including versions and expiry times.
        let in_source = records(&client, &source, Revision::Index(created.index)).await?;
        let in_copy = records(&client, &copy, Revision::Index(created.index)).await?;
        if in_source != in_copy {
            let what = format!("the source had {in_source:?}, the clone has {in_copy:?}");
            return Err(RoundError::Failed(what));
        }
        compare(&client, &source, &expected).await?;
        compare(&client, &sibling, &expected).await?;
        compare(&client, &copy, &expected_copy).await?;
        let dependants = *self.random.pick(&[Dependants::Detach, Dependants::Materialize]);
        let request = v1::DropCollectionRequest {
            collection: Some((&source).into()),
            dependants: dependants.into(),
            ..Default::default()
        };
        client.call(request).await?;
        tokio::time::sleep(Duration::from_millis(EXPIRING_MS)).await;
        for check in 1.. {
            self.write(&client, &[&copy], &mut expected_copy).await?;
            match client.get(&copy, EXPIRING).await? {
                None => break,
                Some(record) if check == EXPIRY_CHECKS_MAX => {
                    let what = format!("the clone still has an expired record: {record:?}");
                    return Err(RoundError::Failed(what));
                }
                Some(_) => tokio::time::sleep(Duration::from_millis(EXPIRING_MS / 2)).await,
            }
        }
        compare(&client, &copy, &expected_copy).await?;
        client.drop_collection(&copy).await?;
        client.drop_collection(&sibling).await?;
        Ok(())
    }

    /// Writes the same records to each of the collections, in one batch.
    async fn write(
        &mut self,
        client: &Client,
        to: &[&CollectionName],
        expected: &mut Records,
    ) -> Result<(), RoundError> {
        let mut writes = Vec::new();
        let first = self.random.below(KEYS);
        for number in first..first + self.random.between(1, 5) {
            let key = Bytes::from(format!("{:02}", number % KEYS));
            let action = match self.random.below(4) {
                0 => {
                    expected.remove(&key);
                    Action::Delete
                }
                _ => {
                    self.written += 1;
                    let value = Bytes::from(self.written.to_string());
                    expected.insert(key.clone(), value.clone());
                    Action::put(value, "")
                }
            };
            writes.extend(to.iter().map(|name| write(name, &key, action.clone())));
        }
        client.write(WriteBatch { writes }).await?;
        Ok(())
    }
}

async fn records(
    client: &Client,
    name: &CollectionName,
    revision: Revision,
) -> Result<Vec<Record>, Failure> {
    let options = ScanOptions { revision, ..ScanOptions::default() };
    client.scan(name, options).try_collect().await
}

async fn compare(
    client: &Client,
    name: &CollectionName,
    expected: &Records,
) -> Result<(), RoundError> {
    let records = records(client, name, Revision::Now).await?;
    let mut found: Records = records.into_iter().map(|record| (record.key, record.value)).collect();
    // This record may already have expired.
    found.remove(EXPIRING);
    match found == *expected {
        true => Ok(()),
        false => Err(RoundError::Failed(format!("{name} has {found:?}, expected {expected:?}"))),
    }
}

fn write(collection: &CollectionName, key: &[u8], action: Action) -> Write {
    let collection = collection.clone();
    let key = Bytes::copy_from_slice(key);
    Write { collection, key, condition: Condition::Always, action }
}
