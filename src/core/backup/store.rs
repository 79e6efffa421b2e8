//! The objects of one destination: numbered manifests, and the immutable data that they name.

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
/// A wrong answer counts as damage only if it is repeated.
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

impl ObjectRef {
    pub(super) fn id(&self) -> (u64, u64) {
        (self.job, self.serial)
    }
}

impl ObjectSnapshotStore {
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
        match bytes.split_last_chunk().filter(|(body, sum)| Digest::of(body).0 == **sum) {
            Some(([FORMAT, body @ ..], _)) => {
                Ok(Some(BackupManifest::decode(body).map_err(damaged)?))
            }
            Some(_) => Err(Failure::new(
                Code::InvalidArgument,
                "another release of ratoon has written this backup",
            )
            .hint("restore it with that release, then export and import the collections")),
            None => Err(damaged(format!("{name} has wrong content"))),
        }
    }

    pub(super) async fn manifest_numbers(&self) -> Result<Vec<u64>, Failure> {
        Ok(self.0.list(MANIFESTS).await?.iter().filter_map(|name| name.parse().ok()).collect())
    }

    /// The newest manifest, whose number is at least `known`. The listing only tells where to begin.
    pub async fn newest(&self, known: u64) -> Result<Option<BackupManifest>, Failure> {
        let mut number = self.manifest_numbers().await?.into_iter().fold(known.max(1), u64::max);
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
        let (sum, name) = (digest_of(&body), manifest_name(manifest.number));
        match self.0.put(&name, vec![body.into(), sum], PutMode::Create).await {
            Ok(()) => Ok(manifest.clone()),
            Err(failure) => {
                let stored = self.manifest(manifest.number).await?;
                stored.ok_or(Failure::new(Code::StoreFailed, failure.message))
            }
        }
    }

    pub(super) async fn load(&self, summaries: Vec<BackupPoint>) -> Result<Timeline, Failure> {
        let points = stream::iter(summaries).map(|summary| async move {
            let contents = self.decode(summary.contents.clone().unwrap_or_default()).await?;
            Ok::<_, Failure>(Point { summary, contents })
        });
        Ok(Timeline { points: points.buffered(SMALL_REQUESTS).try_collect().await? })
    }
}
