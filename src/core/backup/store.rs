//! Reads the objects of one backup destination, and publishes its manifests.
//!
//! - A *data object* is immutable. Its name is `data/<job>-<serial>`, after the job that wrote it. An
//!   `ObjectRef` holds these two numbers, and the digest of the content.
//! - A *manifest* lists the restore *points*, and refers to their data objects. Its name is
//!   `manifests/<number>`, and the highest number is the valid one. It is stored as:
//!
//! | bytes | content |
//! |---|---|
//! | 1 | `FORMAT` |
//! | any | the message `BackupManifest` |
//! | 32 | the checksum: the digest of all bytes before it |

use std::sync::Arc;

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use prost::Message;

use super::BackupError;
use super::timeline::{Point, Timeline};
use crate::files::digest_of;
use crate::objects::{Objects, PutMode};
use crate::proto::internal::v1::{BackupManifest, BackupPoint, ObjectRef};
use crate::types::{Code, Digest, Failure};

pub(super) const MANIFESTS: &str = "manifests";
pub(super) const DATA: &str = "data";
/// Changes with the format of any object, log entry or row.
const FORMAT: u8 = 2;
/// A store may give a wrong answer once. An object counts as missing or damaged after this many reads.
const ATTEMPTS: usize = 3;
/// Concurrent requests for small objects.
pub(super) const SMALL_REQUESTS: usize = 16;

/// Snapshots in an object store, with what is needed to bring them up to date.
#[derive(Clone)]
pub struct ObjectSnapshotStore(pub Arc<dyn Objects>);

pub(super) fn manifest_name(number: u64) -> String {
    format!("{MANIFESTS}/{number:012}")
}

pub(super) fn data_name((job, serial): (u64, u64)) -> String {
    format!("{DATA}/{job:012}-{serial:09}")
}

/// The inverse of `data_name`, for a name without its directory.
pub(super) fn data_id(name: &str) -> Option<(u64, u64)> {
    let (job, serial) = name.split_once('-')?;
    job.parse().ok().zip(serial.parse().ok())
}

pub(super) fn damaged(problem: impl std::fmt::Display) -> Failure {
    Failure::new(Code::Corrupt, format!("the backup is damaged: {problem}"))
        .hint("if it was being pruned, try again; otherwise use another restore point, and write new backups to another URL")
}

/// The bytes of a stored manifest before its checksum. None if the checksum is missing or wrong.
fn without_checksum(stored: &[u8]) -> Option<&[u8]> {
    let (body, checksum) = stored.split_last_chunk()?;
    let is_intact = Digest::of(body).0 == *checksum;
    is_intact.then_some(body)
}

impl ObjectRef {
    pub(super) fn id(&self) -> (u64, u64) {
        (self.job, self.serial)
    }
}

impl ObjectSnapshotStore {
    /// Reads a data object, and verifies its digest.
    pub async fn read(&self, object: &ObjectRef) -> Result<Bytes, Failure> {
        let name = data_name(object.id());
        let mut failure = damaged(format!("{name} is missing"));
        for _ in 0..ATTEMPTS {
            match self.0.get(&name, None).await {
                Ok(Some(bytes)) if digest_of(&bytes) == object.digest => return Ok(bytes),
                Ok(None) => {}
                Ok(Some(_)) | Err(Failure { code: Code::Corrupt, .. }) => {
                    failure = damaged(format!("{name} has wrong content"))
                }
                Err(other) => failure = other,
            }
        }
        Err(failure)
    }

    pub(super) async fn contains(&self, name: &str) -> Result<bool, Failure> {
        for _ in 0..ATTEMPTS {
            if self.0.contains(name).await? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Fails unless the store has an object that was written to it.
    pub(super) async fn require(&self, name: String) -> Result<(), BackupError> {
        if self.contains(&name).await? { Ok(()) } else { Err(BackupError::Vanished(name)) }
    }

    pub(super) async fn decode<M: Message + Default>(
        &self,
        object: ObjectRef,
    ) -> Result<M, Failure> {
        M::decode(self.read(&object).await?).map_err(damaged)
    }

    async fn manifest(&self, number: u64) -> Result<Option<BackupManifest>, Failure> {
        let name = manifest_name(number);
        let Some(bytes) = self.0.get(&name, None).await? else { return Ok(None) };
        let Some(body) = without_checksum(&bytes) else {
            return Err(damaged(format!("{name} has wrong content")));
        };
        let Some(encoded) = body.strip_prefix(&[FORMAT]) else {
            let message = "another release of ratoon has written this backup";
            return Err(Failure::new(Code::InvalidArgument, message)
                .hint("restore it with that release, then export and import the collections"));
        };
        Ok(Some(BackupManifest::decode(encoded).map_err(damaged)?))
    }

    pub(super) async fn manifest_numbers(&self) -> Result<Vec<u64>, Failure> {
        Ok(self.0.list(MANIFESTS).await?.iter().filter_map(|name| name.parse().ok()).collect())
    }

    /// The newest manifest, whose number is at least `known`. A listing may be incomplete, so this reads
    /// on from the highest listed number until a manifest is missing.
    pub async fn newest(&self, known: u64) -> Result<Option<BackupManifest>, Failure> {
        let highest_listed = self.manifest_numbers().await?.into_iter().max().unwrap_or(0);
        let mut number = highest_listed.max(known).max(1);
        let mut newest = None;
        while let Some(manifest) = self.manifest(number).await? {
            newest = Some(manifest);
            number += 1;
        }
        Ok(newest)
    }

    /// Stores a manifest, unless its number is taken. Returns the one that has this number afterwards.
    pub(super) async fn publish(
        &self,
        manifest: &BackupManifest,
    ) -> Result<BackupManifest, Failure> {
        let body = [vec![FORMAT], manifest.encode_to_vec()].concat();
        let checksum = digest_of(&body);
        let name = manifest_name(manifest.number);
        match self.0.put(&name, vec![body.into(), checksum], PutMode::Create).await {
            Ok(()) => Ok(manifest.clone()),
            Err(failure) => {
                // Another leader may have taken the number, or this write may have succeeded without an
                // answer. Only the stored manifest can show which.
                let stored = self.manifest(manifest.number).await?;
                stored.ok_or(Failure::new(Code::StoreFailed, failure.message))
            }
        }
    }

    /// Reads the contents of the points that a manifest lists.
    pub(super) async fn load(&self, summaries: Vec<BackupPoint>) -> Result<Timeline, Failure> {
        let points = stream::iter(summaries).map(|summary| async move {
            let contents = self.decode(summary.contents.clone().unwrap_or_default()).await?;
            Ok::<_, Failure>(Point { summary, contents })
        });
        Ok(Timeline { points: points.buffered(SMALL_REQUESTS).try_collect().await? })
    }
}
