//! Uploads the objects of a backup to its object store, throttled so that clients are still served.
//!
//! A *session* is the period in which one leader writes the backup. Objects are named by their
//! session and a serial number, so a deposed leader never overwrites its successor's objects.
//!
//! The work is divided into short *rounds*. Each stores the new *segments* (objects with log
//! entries), and as much of a snapshot and of the *packs* (the content of files) as its time
//! allows.

use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use parking_lot::Mutex;
use ratoon_api::fault::{self, Point};
use ratoon_api::objects::PutMode;
use ratoon_files::Packs;
use ratoon_files::messages::PackRow;
use ratoon_jobs::host::Host;
use ratoon_model::limits::MIB;
use ratoon_model::pack::PackId;
use ratoon_model::types::{Failure, Index};

use super::BackupError;
use super::messages::{ObjectRef, StoredPack};
use super::packs::PieceDigests;
use super::store::{ObjectSnapshotStore, SMALL_REQUESTS, data_name};

/// A round starts no further request after this time, so that the next log entries are backed up
/// soon.
const UPLOAD_TIME_MAX: Duration = Duration::from_secs(2);
/// The number of concurrent requests.
const UPLOADS: usize = 3;
/// While `yields_to_clients` is set, each request is followed by a pause this many times as long as
/// the request.
const PAUSE_FACTOR: u32 = 4;
const PAUSE_MAX: Duration = Duration::from_millis(500);
/// Adjacent segments that are smaller than this are merged.
const SEGMENT_BYTES_MIN: u64 = MIB as u64;

pub struct Uploader {
    pub store: ObjectSnapshotStore,
    /// If set, the uploader sends one request at a time, with pauses.
    pub yields_to_clients: bool,
    pub piece_digests: PieceDigests,
    host: Arc<dyn Host>,
    session: Index,
    written: Mutex<Written>,
}

#[derive(Default)]
struct Written {
    last_serial: u64,
    /// The objects that `confirm` has yet to find in the store.
    unconfirmed: Vec<String>,
}

impl Uploader {
    pub fn new(host: Arc<dyn Host>, store: ObjectSnapshotStore, session: Index) -> Uploader {
        Uploader {
            store,
            yields_to_clients: false,
            piece_digests: PieceDigests::new(),
            host,
            session,
            written: Mutex::default(),
        }
    }

    /// Keeps new objects from replacing these. A copy of the cluster may have had a session with
    /// the same index.
    pub fn avoid(&self, objects: &[ObjectRef]) {
        let of_session = objects.iter().filter(|object| object.job == self.session);
        self.written.lock().last_serial = of_session.map(|object| object.serial).max().unwrap_or(0);
    }

    /// Stores the concatenation of `pieces` as a new object.
    pub async fn put(&self, pieces: Vec<Bytes>) -> Result<ObjectRef, Failure> {
        let mut hasher = blake3::Hasher::new();
        for piece in &pieces {
            hasher.update(piece);
        }
        let digest = hasher.finalize().as_bytes().to_vec().into();
        let serial = {
            let mut written = self.written.lock();
            written.last_serial += 1;
            written.last_serial
        };
        let object = ObjectRef { job: self.session, serial, digest, bytes: hasher.count() };
        let name = data_name(object.id());
        self.store.0.put(&name, pieces, PutMode::Overwrite).await?;
        self.written.lock().unconfirmed.push(name);
        fault::point(Point::BackupObjectStored);
        Ok(object)
    }

    /// Checks that the store has all objects that were written since the last successful check. A
    /// successful write is not enough: a directory also accepts writes while its volume is not
    /// mounted.
    pub async fn confirm(&self) -> Result<(), BackupError> {
        let names = self.written.lock().unconfirmed.clone();
        let checks = stream::iter(names).map(|name| self.store.require(name));
        checks.buffered(SMALL_REQUESTS).try_collect::<()>().await?;
        self.written.lock().unconfirmed.clear();
        Ok(())
    }

    /// Copies a pack from the cluster to the backup. Returns `None` if the cluster has deleted the
    /// pack meanwhile.
    pub async fn put_pack(&self, id: PackId, row: PackRow) -> Result<Option<StoredPack>, Failure> {
        let pack = match Packs::new(self.host.clone()).fetch_or_rebuild(id, &row).await {
            Err(_) if ratoon_files::pack(&*self.host.state()?, id)?.is_none() => return Ok(None),
            fetched => fetched?,
        };
        let object = self.put(pack.pieces).await?;
        Ok(Some(StoredPack { id: id.to_bytes(), object: Some(object) }))
    }

    /// Calls `request` for one item after the other, until the time of the round is over. With `n`
    /// results, the first `n` items are done, but the results may be in any order.
    pub async fn for_one_round<Item, Request: Future>(
        &self,
        items: impl IntoIterator<Item = Item>,
        request: impl Fn(Item) -> Request,
    ) -> Vec<Request::Output> {
        let deadline = self.host.instant() + UPLOAD_TIME_MAX;
        let is_in_time = || self.host.instant() < deadline;
        if !self.yields_to_clients {
            let in_time = stream::iter(items).take_while(|_| ready(is_in_time()));
            return in_time.map(request).buffer_unordered(UPLOADS).collect().await;
        }
        let mut items = items.into_iter();
        let mut results = Vec::new();
        while is_in_time()
            && let Some(item) = items.next()
        {
            let began = self.host.instant();
            results.push(request(item).await);
            // The pause is capped, because waiting for a slow store puts no load on this node.
            let took = self.host.instant() - began;
            self.host.sleep(PAUSE_MAX.min(PAUSE_FACTOR * took)).await;
        }
        results
    }

    /// Merges small segments, and returns the same log in fewer objects.
    pub async fn compact_log(&self, segments: &[ObjectRef]) -> Result<Vec<ObjectRef>, Failure> {
        let mut log = Vec::new();
        for group in small_groups(segments) {
            log.push(match &group[..] {
                [only] => only.clone(),
                _ => self.join(group).await?,
            });
        }
        Ok(log)
    }

    /// Concatenates segments. In protobuf, that gives a valid segment with the entries of all.
    async fn join(&self, segments: Vec<ObjectRef>) -> Result<ObjectRef, Failure> {
        let reads =
            stream::iter(segments).map(|segment| async move { self.store.read(&segment).await });
        self.put(reads.buffered(SMALL_REQUESTS).try_collect().await?).await
    }
}

/// Groups adjacent small segments until a group reaches `SEGMENT_BYTES_MIN`. A large segment stays
/// alone.
fn small_groups(segments: &[ObjectRef]) -> Vec<Vec<ObjectRef>> {
    let mut groups: Vec<Vec<ObjectRef>> = Vec::new();
    let mut group_bytes = 0;
    for segment in segments {
        match groups.last_mut() {
            Some(group) if group_bytes < SEGMENT_BYTES_MIN && segment.bytes < SEGMENT_BYTES_MIN => {
                group.push(segment.clone());
                group_bytes += segment.bytes;
            }
            _ => {
                groups.push(vec![segment.clone()]);
                group_bytes = segment.bytes;
            }
        }
    }
    groups
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_small_segments_are_joined_so_that_no_byte_is_rewritten_for_ever() {
        let tenth = SEGMENT_BYTES_MIN.div_ceil(10);
        let segment = |tenths| ObjectRef { bytes: tenths * tenth, ..ObjectRef::default() };
        let groups = small_groups(&[4, 4, 4, 4, 10, 1, 1].map(segment));
        let tenths = |group: &Vec<ObjectRef>| group.iter().map(|one| one.bytes / tenth).collect();
        let groups: Vec<Vec<u64>> = groups.iter().map(tenths).collect();
        assert_eq!(groups, [vec![4, 4, 4], vec![4], vec![10], vec![1, 1]]);
    }
}
