//! Reads the objects of one backup destination, and publishes its manifests.
//!
//! - A *data object* is immutable. Its name is `data/<job>-<serial>`, after the job that wrote it.
//!   An `ObjectRef` holds these two numbers, and the digest of the content.
//! - A *manifest* lists the restore *points*, and refers to their data objects. Its name is
//!   `manifests/<number>`, and the intact manifest with the highest number is current. It is stored
//!   as:
//!
//! | bytes | content |
//! |---|---|
//! | 1 | `FORMAT` |
//! | any | the message `BackupManifest` |
//! | 32 | the checksum: the digest of all bytes before it |
//!
//! The object `reserve` is a ballast file: pruning can use its space when the store is full.
//! An object in `probes/` lasts only for a moment, unless its node dies; see `probe.rs`.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use prost::Message;
use ratoon_api::objects::{Objects, PutMode};
use ratoon_files::digest_of;
use ratoon_jobs::host::markers::SharedStore;
use ratoon_jobs::host::{Host, epochs};
use ratoon_model::types::{Code, Digest, FIRST_LEVEL, Failure};
use ratoon_store::read;

use super::BackupError;
use super::messages::{BackupManifest, BackupPoint, ObjectRef, PointContents};
use super::timeline::{Point, Timeline};

pub(super) const MANIFESTS: &str = "manifests";
pub(super) const DATA: &str = "data";
pub(super) const PROBES: &str = "probes";
pub const RESERVE: &str = "reserve";
/// A reader gives up after this many corrupt manifests. With a wrong key, all look corrupt.
const CORRUPT_MANIFESTS_MAX: usize = 8;
/// The version of the backup format. Every release must be able to read this byte, so its place, the
/// checksum and the encryption of a manifest never change.
const FORMAT: u8 = 5;
/// The same encoding, in a manifest with points from before a migration. So the release that wrote
/// these can restore them, too.
const FORMAT_WITH_OLD_POINTS: u8 = 4;
/// An object counts as missing or corrupt after this many failed reads, because a store may return
/// a wrong response once.
const ATTEMPTS: usize = 3;
/// The number of concurrent requests for small objects.
pub const SMALL_REQUESTS: usize = 16;

/// Snapshots in an object store, with what is needed to bring them up to date.
#[derive(Clone)]
pub struct ObjectSnapshotStore(pub Arc<dyn Objects>);

/// The manifests that were found in a store.
#[derive(Default)]
pub struct Manifests {
    /// The newest intact manifest.
    pub newest: Option<BackupManifest>,
    /// The names of newer manifests, which are corrupt.
    pub corrupt: Vec<String>,
    /// The highest manifest number that is taken; 0 if there is none.
    pub(super) last_number: u64,
}

pub(super) fn manifest_name(number: u64) -> String {
    format!("{MANIFESTS}/{number:012}")
}

pub fn data_name((job, serial): (u64, u64)) -> String {
    format!("{DATA}/{job:012}-{serial:09}")
}

/// The inverse of `data_name`, for a name without its directory.
pub(super) fn data_id(name: &str) -> Option<(u64, u64)> {
    let (job, serial) = name.split_once('-')?;
    job.parse().ok().zip(serial.parse().ok())
}

pub(super) fn corrupt(problem: impl std::fmt::Display) -> Failure {
    Failure::new(Code::Corrupt, format!("the backup is corrupt: {problem}"))
        .hint("if it was being pruned, try again; a restore with --allow-missing gives all that is intact")
}

/// The bytes of a stored manifest before its checksum. None if the checksum is missing or wrong.
fn without_checksum(stored: &[u8]) -> Option<&[u8]> {
    let (body, checksum) = stored.split_last_chunk()?;
    let is_intact = Digest::of(body).0 == *checksum;
    is_intact.then_some(body)
}

/// Why the contents of a point were not read.
enum ContentsError {
    /// Continue without the point: this object is corrupt or missing.
    Lost(ObjectRef),
    /// Retry: the store has failed.
    Failed(Failure),
}

impl ObjectRef {
    pub fn id(&self) -> (u64, u64) {
        (self.job, self.serial)
    }
}

impl ObjectSnapshotStore {
    /// The markers of this cluster beside the backups.
    pub fn shared(&self, host: &Arc<dyn Host>, url: &str) -> Result<SharedStore, Failure> {
        let (cluster, _) = read::cluster(&*host.state()?)?;
        Ok(SharedStore::new(host.clone(), url, self.0.clone(), epochs::epochs_of_backup(cluster)))
    }

    /// Reads a data object, and verifies its digest.
    pub async fn read(&self, object: &ObjectRef) -> Result<Bytes, Failure> {
        let name = data_name(object.id());
        let mut failure = corrupt(format!("{name} is missing"));
        for _ in 0..ATTEMPTS {
            match self.0.get(&name, None).await {
                Ok(Some(bytes)) if digest_of(&bytes) == object.digest => return Ok(bytes),
                Ok(None) => {}
                Ok(Some(_)) | Err(Failure { code: Code::Corrupt, .. }) => {
                    failure = corrupt(format!("{name} has wrong content"))
                }
                Err(other) => failure = other,
            }
        }
        Err(failure)
    }

    /// Whether an object is missing or corrupt. Fails if the store gives no definite response.
    pub(super) async fn is_lost(&self, object: &ObjectRef) -> Result<bool, Failure> {
        match self.read(object).await {
            Err(Failure { code: Code::Corrupt, .. }) => Ok(true),
            read => read.map(|_| false),
        }
    }

    pub(super) async fn contains(&self, name: &str) -> Result<bool, Failure> {
        for _ in 0..ATTEMPTS {
            if self.0.contains(name).await? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Checks that the store still has an object that was written to it. Fails with
    /// `BackupError::Vanished` otherwise.
    pub(super) async fn require(&self, name: String) -> Result<(), BackupError> {
        if self.contains(&name).await? { Ok(()) } else { Err(BackupError::Vanished(name)) }
    }

    pub(super) async fn decode<M: Message + Default>(
        &self,
        object: ObjectRef,
    ) -> Result<M, Failure> {
        M::decode(self.read(&object).await?).map_err(corrupt)
    }

    async fn manifest(&self, number: u64) -> Result<Option<BackupManifest>, Failure> {
        let name = manifest_name(number);
        let Some(bytes) = self.0.get(&name, None).await? else { return Ok(None) };
        let Some(body) = without_checksum(&bytes) else {
            return Err(corrupt(format!("{name} has wrong content")));
        };
        match body.split_first() {
            Some((&(FORMAT | FORMAT_WITH_OLD_POINTS), encoded)) => {
                Ok(Some(BackupManifest::decode(encoded).map_err(corrupt)?))
            }
            _ => Err(Failure::new(Code::Incompatible, "another release has written this backup")
                .hint("restore it with that release")),
        }
    }

    pub async fn manifest_numbers(&self) -> Result<Vec<u64>, Failure> {
        Ok(self.0.list(MANIFESTS).await?.iter().filter_map(|name| name.parse().ok()).collect())
    }

    /// Like `manifest`, but retries before it concludes that the manifest is missing or corrupt.
    async fn expected_manifest(&self, number: u64) -> Result<Option<BackupManifest>, Failure> {
        for _ in 1..ATTEMPTS {
            if let Ok(Some(manifest)) = self.manifest(number).await {
                return Ok(Some(manifest));
            }
        }
        self.manifest(number).await
    }

    /// Returns the newest intact manifest. `known` is the number of a manifest that is known to
    /// have been written.
    pub async fn newest(&self, known: u64) -> Result<Option<BackupManifest>, Failure> {
        Ok(self.manifests(known).await?.newest)
    }

    /// Finds the newest intact manifest, and the corrupt manifests after it. Fails if there are
    /// manifests, but none is intact.
    pub async fn manifests(&self, known: u64) -> Result<Manifests, Failure> {
        let mut found = self.search_manifests(known).await?;
        // If a volume is remounted during a search, the search misses the newest manifest and finds
        // an older manifest. So a doubtful result counts only once the next search has found no
        // newer manifest.
        while !found.corrupt.is_empty() || found.last_number < known {
            let earlier = std::mem::replace(&mut found, self.search_manifests(known).await?);
            if found.last_number <= earlier.last_number {
                break;
            }
        }
        Ok(found)
    }

    /// Searches the manifests once, from the highest number down.
    async fn search_manifests(&self, known: u64) -> Result<Manifests, Failure> {
        let mut numbers = BTreeSet::from_iter(self.manifest_numbers().await?);
        numbers.extend([known.saturating_sub(1), known].into_iter().filter(|number| *number > 0));
        // A listing may be incomplete.
        let mut next = numbers.last().map_or(1, |last| last + 1);
        while self.0.contains(&manifest_name(next)).await? {
            numbers.insert(next);
            next += 1;
        }
        let mut found = Manifests::default();
        let mut first_failure = None;
        for number in numbers.into_iter().rev() {
            match self.expected_manifest(number).await {
                Ok(None) => continue,
                Ok(intact) => found.newest = intact,
                Err(failure @ Failure { code: Code::Corrupt, .. }) => {
                    first_failure.get_or_insert(failure);
                    found.corrupt.push(manifest_name(number));
                }
                Err(failure) => return Err(failure),
            }
            found.last_number = found.last_number.max(number);
            if found.newest.is_some() || found.corrupt.len() == CORRUPT_MANIFESTS_MAX {
                break;
            }
        }
        match first_failure {
            Some(failure) if found.newest.is_none() => Err(failure),
            _ => Ok(found),
        }
    }

    /// Stores a manifest, unless its number is taken. Returns the manifest that has this number
    /// afterwards.
    pub(super) async fn publish(
        &self,
        manifest: &BackupManifest,
    ) -> Result<BackupManifest, Failure> {
        let has_old_points = manifest.points.iter().any(|point| point.feature_level < FIRST_LEVEL);
        let format = if has_old_points { FORMAT_WITH_OLD_POINTS } else { FORMAT };
        let body = [vec![format], manifest.encode_to_vec()].concat();
        let checksum = digest_of(&body);
        let name = manifest_name(manifest.number);
        match self.0.put(&name, vec![body.into(), checksum], PutMode::Create).await {
            Ok(()) => Ok(manifest.clone()),
            Err(failure) => {
                // Another leader may have taken the number, or this write may have succeeded
                // without a response. Only the stored manifest can show which.
                let stored = self.manifest(manifest.number).await?;
                stored.ok_or(Failure::new(Code::StoreFailed, failure.message))
            }
        }
    }

    /// Reads and decodes the contents of a point.
    async fn unless_lost(&self, object: ObjectRef) -> Result<PointContents, ContentsError> {
        self.decode(object.clone()).await.map_err(|failure| match failure.code {
            Code::Corrupt => ContentsError::Lost(object),
            _ => ContentsError::Failed(failure),
        })
    }

    /// The contents of a point with all its packs.
    async fn contents(&self, object: ObjectRef) -> Result<PointContents, ContentsError> {
        let mut contents = self.unless_lost(object).await?;
        let lists = stream::iter(contents.pack_lists.clone()).map(|list| self.unless_lost(list));
        let mut lists = lists.buffered(SMALL_REQUESTS);
        while let Some(list) = lists.try_next().await? {
            contents.added_packs.extend(list.added_packs);
        }
        Ok(contents)
    }

    /// Reads the contents of the points that a manifest lists. Also returns the objects that are
    /// lost. A point whose contents are lost stays in the timeline, but is empty.
    pub async fn load(
        &self,
        summaries: Vec<BackupPoint>,
    ) -> Result<(Timeline, Vec<ObjectRef>), Failure> {
        let points = stream::iter(summaries).map(|summary| async move {
            let object = summary.contents.clone().unwrap_or_default();
            match self.contents(object).await {
                Ok(contents) => Ok((Point { summary, contents }, None)),
                Err(ContentsError::Lost(lost)) => Ok((Point::emptied(summary), Some(lost))),
                Err(ContentsError::Failed(failure)) => Err(failure),
            }
        });
        let (points, lost): (Vec<_>, Vec<_>) =
            points.buffered(SMALL_REQUESTS).try_collect().await?;
        Ok((Timeline { points }, lost.into_iter().flatten().collect()))
    }
}
