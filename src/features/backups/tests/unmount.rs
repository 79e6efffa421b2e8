//! A volume may be unmounted before any request of a round, and any request may get no response.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use ratoon_api::objects::{Objects, PutMode};
use ratoon_backups::writer::Writer;
use ratoon_backups::{BackupError, ObjectSnapshotStore};
use ratoon_model::proto::v1::{Backup, BackupProgress};
use ratoon_model::types::{Code, Failure};
use ratoon_testkit::Cluster;
use ratoon_testkit::memory::MemoryObjects;

/// Requests are numbered from 0.
#[derive(Default)]
struct Volume {
    mounted: Arc<MemoryObjects>,
    directory_below: MemoryObjects,
    requests: AtomicU64,
    unmounted_during: Range<u64>,
    unanswered: Option<u64>,
}

impl Volume {
    fn next_request(&self) -> Result<&MemoryObjects, Failure> {
        let number = self.requests.fetch_add(1, Ordering::Relaxed);
        if self.unanswered == Some(number) {
            return Err(Failure::new(Code::Unavailable, "no answer"));
        }
        let is_unmounted = self.unmounted_during.contains(&number);
        Ok(if is_unmounted { &self.directory_below } else { &self.mounted })
    }
}

#[async_trait]
impl Objects for Volume {
    async fn put(&self, name: &str, pieces: Vec<Bytes>, mode: PutMode) -> Result<(), Failure> {
        self.next_request()?.put(name, pieces, mode).await
    }

    async fn get(&self, name: &str, range: Option<Range<u64>>) -> Result<Option<Bytes>, Failure> {
        self.next_request()?.get(name, range).await
    }

    async fn list(&self, directory: &str) -> Result<Vec<String>, Failure> {
        self.next_request()?.list(directory).await
    }

    async fn delete(&self, name: &str) -> Result<(), Failure> {
        self.next_request()?.delete(name).await
    }
}

async fn round(writer: &mut Writer) -> Result<(), BackupError> {
    writer.advance_snapshot(Duration::from_millis(u64::MAX / 2)).await?;
    writer.advance().await?;
    writer.publish().await
}

/// Runs the rounds of one session after the manifest `known`, until the session has to end.
fn run_session(cluster: &Cluster, objects: Arc<dyn Objects>, known: u64, rounds: u64) {
    let progress = BackupProgress { manifest: known, ..BackupProgress::default() };
    let backup = Backup { progress: Some(progress), ..Backup::default() };
    let opening = Writer::open(cluster.host(), ObjectSnapshotStore(objects), &backup, known + 1);
    let Ok(mut writer) = cluster.machine.run(opening) else { return };
    for number in 0..rounds {
        cluster.edit(&format!("a={number}"));
        if let Err(BackupError::Superseded | BackupError::Vanished(_)) =
            cluster.machine.run(round(&mut writer))
        {
            return;
        }
    }
}

/// Whether the newest manifest on the mounted volume names only objects that are there.
fn stays_complete(volume: Volume) -> bool {
    let cluster = Cluster::of(1);
    let store = ObjectSnapshotStore(volume.mounted.clone());
    run_session(&cluster, volume.mounted.clone(), 0, 1);
    run_session(&cluster, Arc::new(volume), 1, 3);
    let reading = async {
        let manifest = store.newest(1).await?.unwrap();
        let (timeline, lost) = store.load(manifest.points).await?;
        for object in [timeline.objects(), lost].concat() {
            store.read(&object).await?;
        }
        Ok::<_, Failure>(())
    };
    cluster.machine.run(reading).is_ok()
}

#[test]
#[ignore = "slow: make test-all"]
fn no_span_without_the_volume_leaves_a_manifest_that_names_a_missing_object() {
    for first in 0..14 {
        for end in first + 1..first + 14 {
            for unanswered in [None, Some(first + 1), Some(first + 2)] {
                let volume =
                    Volume { unmounted_during: first..end, unanswered, ..Volume::default() };
                assert!(stays_complete(volume), "away {first}..{end}, unanswered {unanswered:?}");
            }
        }
    }
}
