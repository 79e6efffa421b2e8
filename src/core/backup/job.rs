//! One leader's work on a destination. It changes its copy of the chain in small steps, each of which
//! leaves the chain valid. So a round may fail anywhere, and the next one continues.
//!
//! Objects are named by their job, so a deposed leader never overwrites those of its successor.

use std::collections::{BTreeMap, BTreeSet};
use std::future::ready;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use prost::Message;

use super::chain::{Chain, Link, restore_points};
use super::store::{DATA, ObjectSnapshotStore, SMALL_REQUESTS, data_name, manifest_name};
use super::{BackupHost, OpenParts};
use crate::fault::{self, Point};
use crate::files::{PackId, Packs};
use crate::kv::View;
use crate::limits::MIB;
use crate::manifest::Part;
use crate::objects::PutMode;
use crate::proto::internal::v1::{
    BackupManifest, BackupPoint, BackupRow, LogSegment, ObjectRef, PackRow, StoredPack, StoredPart,
};
use crate::snapshots::PartReader;
use crate::state::{backups, files, read};
use crate::types::{Code, Failure, Index};

/// A round begins no more uploads of packs, or of a snapshot, after this time. The log must not wait.
const UPLOADS_MS_MAX: u64 = 2_000;
const UPLOADS: usize = 3;
/// While it yields to clients, a job uploads one object at a time, and then pauses this many times as long.
const PAUSE_FACTOR: u64 = 4;
const PAUSE_MS_MAX: u64 = 500;
/// The parts of a snapshot are cut into objects of this many chunks.
const PIECE_CHUNKS: usize = 8;
/// A new snapshot is due when the log since the last is larger than this, and than half of that snapshot.
const LOG_BYTES_MIN: u64 = 256 * MIB as u64;
/// Smaller segments of the log are joined when their points are merged.
const SEGMENT_BYTES_MIN: u64 = MIB as u64;

/// A snapshot that is being stored, and the stored pieces by the digest of their part and their number.
struct Pending {
    snapshot: OpenParts,
    pieces: BTreeMap<(Bytes, usize), ObjectRef>,
}

/// The packs that a point still lacks. Later points wait for it, so that restore points appear even while
/// files arrive faster than they are backed up.
struct Backlog {
    index: Index,
    changed_index: Index,
    missing: Vec<(PackId, PackRow)>,
}

/// What concurrent uploads share.
struct Uploader {
    packs: Arc<Packs>,
    store: ObjectSnapshotStore,
    job: Index,
    serial: AtomicU64,
    yields: bool,
}

pub(super) struct Job {
    host: Arc<dyn BackupHost>,
    uploader: Uploader,
    pub chain: Chain,
    /// The last manifest, without its points.
    pub manifest: BackupManifest,
    pending: Option<Pending>,
    backlog: Option<Backlog>,
    /// The packs were complete at this `changed_index` of the state.
    packs_index: Option<Index>,
    /// Objects that were unreferenced at the last inspection.
    doomed: BTreeSet<String>,
    pub has_new_snapshot: bool,
}

fn superseded() -> Failure {
    Failure::new(Code::ConditionFailed, "another job has written to this destination")
}

impl Uploader {
    async fn put(&self, pieces: Vec<Bytes>) -> Result<ObjectRef, Failure> {
        let mut hasher = blake3::Hasher::new();
        for piece in &pieces {
            hasher.update(piece);
        }
        let (serial, digest) = (
            self.serial.fetch_add(1, Ordering::Relaxed),
            hasher.finalize().as_bytes().to_vec().into(),
        );
        let object = ObjectRef { job: self.job, serial, digest, bytes: hasher.count() };
        self.store.0.put(&data_name(object.id()), pieces, PutMode::Overwrite).await?;
        fault::point(Point::BackupObjectStored);
        Ok(object)
    }

    /// None: the pack was deleted meanwhile.
    async fn put_pack(&self, (id, row): (PackId, PackRow)) -> Result<Option<StoredPack>, Failure> {
        match self.packs.fetch(id, &row).await {
            Err(_) if files::pack(&*self.packs.host.state()?, id)?.is_none() => Ok(None),
            pack => Ok(Some(StoredPack {
                id: id.to_bytes(),
                object: Some(self.put(pack?.pieces).await?),
            })),
        }
    }

    async fn put_piece(
        &self,
        snapshot: &OpenParts,
        at: usize,
        number: usize,
    ) -> Result<((Bytes, usize), ObjectRef), Failure> {
        let (part, reader) = &snapshot.parts[at];
        let chunks =
            number * PIECE_CHUNKS..part.chunk_crc32c.len().min((number + 1) * PIECE_CHUNKS);
        let chunks: Result<_, _> =
            chunks.map(|chunk| read_chunk(part, &**reader, chunk, snapshot.chunk_bytes)).collect();
        Ok((piece_key(snapshot, part, number), self.put(chunks?).await?))
    }

    /// Runs uploads until the time of the round is over. Returns the results of those that were begun.
    async fn run<I, F: Future>(&self, items: Vec<I>, upload: impl Fn(I) -> F) -> Vec<F::Output> {
        let (host, began) = (&self.packs.host, self.packs.host.now());
        let (mut items, mut results) = (items.into_iter(), Vec::new());
        let is_in_time = || host.now().since(began).ms < UPLOADS_MS_MAX;
        if !self.yields {
            let in_time = stream::iter(items).take_while(|_| ready(is_in_time()));
            return in_time.map(upload).buffer_unordered(UPLOADS).collect().await;
        }
        while is_in_time()
            && let Some(item) = items.next()
        {
            let began = host.now();
            results.push(upload(item).await);
            // A slow store is no burden to this node.
            host.sleep(PAUSE_MS_MAX.min(PAUSE_FACTOR * host.now().since(began).ms)).await;
        }
        results
    }

    async fn join(&self, segments: Vec<ObjectRef>) -> Result<ObjectRef, Failure> {
        if let [only] = &segments[..] {
            return Ok(only.clone());
        }
        // Two encoded segments, one after the other, are the encoding of one.
        let reads = stream::iter(segments).map(|it| async move { self.store.read(&it).await });
        self.put(reads.buffered(SMALL_REQUESTS).try_collect().await?).await
    }
}

/// Equal parts share their pieces only if they are cut alike.
fn piece_key(snapshot: &OpenParts, part: &Part, number: usize) -> (Bytes, usize) {
    ([&part.digest.0[..], &snapshot.chunk_bytes.to_be_bytes()].concat().into(), number)
}

fn read_chunk(
    part: &Part,
    reader: &dyn PartReader,
    chunk: usize,
    chunk_bytes: u64,
) -> Result<Bytes, Failure> {
    let offset = chunk as u64 * chunk_bytes;
    let mut bytes = vec![0; chunk_bytes.min(part.bytes - offset) as usize];
    let problem = match reader.read_at(offset, &mut bytes) {
        Ok(()) if crc32c::crc32c(&bytes) == part.chunk_crc32c[chunk] => return Ok(bytes.into()),
        Ok(()) => "it is damaged".to_owned(),
        Err(error) => error.to_string(),
    };
    Err(Failure::new(
        Code::Corrupt,
        format!("the leader cannot read {} of its state: {problem}", part.name),
    ))
}

impl Job {
    /// Continues the backups in the store. `row` must be from after the entry that began the job.
    pub async fn open(
        packs: Arc<Packs>,
        host: Arc<dyn BackupHost>,
        row: BackupRow,
    ) -> Result<Job, Failure> {
        let (backup, cluster) =
            (row.status.unwrap_or_default(), read::cluster(&*packs.host.state()?)?.0);
        let (store, known) = (
            ObjectSnapshotStore(host.open(&backup.url, &row.key)?),
            backup.progress.unwrap_or_default().manifest,
        );
        let mut manifest = match store.newest(known).await? {
            Some(manifest) if manifest.cluster != cluster.0[..] => {
                let message = format!("{} has the backups of another cluster", backup.url);
                return Err(Failure::new(Code::WrongCluster, message)
                    .hint("use another prefix; a restored cluster is a new one"));
            }
            Some(manifest) if manifest.job >= row.job => return Err(superseded()),
            Some(manifest) => manifest,
            None if known == 0 => {
                BackupManifest { cluster: cluster.0.to_vec().into(), ..BackupManifest::default() }
            }
            None => {
                let message = format!(
                    "node {} does not find the earlier backups at {}",
                    packs.host.id(),
                    backup.url
                );
                let hint = "all nodes must see the same directory; if they were deleted, run `ratoon backup forget`";
                return Err(Failure::new(Code::BackupNotFound, message).hint(hint));
            }
        };
        let chain = store.load(std::mem::take(&mut manifest.points)).await?;
        manifest.job = row.job;
        let uploader =
            Uploader { packs, store, job: row.job, serial: AtomicU64::new(1), yields: false };
        Ok(Job {
            host,
            uploader,
            chain,
            manifest,
            pending: None,
            backlog: None,
            packs_index: None,
            doomed: BTreeSet::new(),
            has_new_snapshot: false,
        })
    }

    /// The index of the snapshot that is being stored.
    pub fn awaited(&self) -> Option<Index> {
        self.pending.as_ref().map(|pending| pending.snapshot.index)
    }

    /// Begins a snapshot if one is due, and stores some of it.
    pub async fn advance_snapshot(&mut self, keep_ms: u64) -> Result<(), Failure> {
        // Only the first backup yields to clients. Later ones must keep up with their writes.
        self.uploader.yields =
            self.host.is_busy() && restore_points(&self.chain.points()).is_empty();
        if self.pending.is_none() && self.needs_snapshot(keep_ms) {
            let snapshot = self.host.snapshot().await?;
            let monotonic_ms = self.uploader.packs.host.now().monotonic_ms;
            self.add_point(BackupPoint {
                index: snapshot.index,
                monotonic_ms,
                ..BackupPoint::default()
            })
            .await?;
            let stored = self.chain.0.iter().flat_map(|link| &link.contents.snapshot);
            let pieces = stored.flat_map(|part| {
                part.pieces.iter().enumerate().map(|(at, it)| ((part.id.clone(), at), it.clone()))
            });
            self.pending = Some(Pending { snapshot, pieces: pieces.collect() });
        }
        self.store_snapshot()
            .await
            .inspect_err(|failure| drop(self.pending.take_if(|_| failure.code == Code::Corrupt)))
    }

    /// Adds a point for the present state, with its log, and stores some packs.
    pub async fn advance(&mut self) -> Result<(), Failure> {
        let view = self.uploader.packs.host.state()?;
        let (index, time, fingerprint) =
            (read::applied(&*view)?, read::time(&*view)?, backups::fingerprint(&*view)?);
        let (unix_ms, monotonic_ms) = (time.unix_ms, time.monotonic_ms);
        self.add_point(BackupPoint {
            index,
            unix_ms,
            monotonic_ms,
            fingerprint,
            ..BackupPoint::default()
        })
        .await?;
        self.store_packs(&*view).await
    }

    fn needs_snapshot(&self, keep_ms: u64) -> bool {
        let [base, later @ ..] = self.chain.since_snapshot() else { return true };
        let log_bytes: u64 =
            later.iter().flat_map(|link| &link.contents.log).map(|it| it.bytes).sum();
        let snapshot_bytes: u64 = base.contents.snapshot.iter().map(|part| part.bytes).sum();
        // Deleted records leave the store only together with their snapshot and its log.
        let is_expired =
            base.point.monotonic_ms + keep_ms < self.uploader.packs.host.now().monotonic_ms;
        self.chain.head().is_some()
            && (is_expired || log_bytes > LOG_BYTES_MIN.max(snapshot_bytes / 2))
    }

    /// Stores the log up to a new point, unless the beginning was compacted.
    async fn add_point(&mut self, point: BackupPoint) -> Result<(), Failure> {
        let mut link = Link { point, ..Link::default() };
        let mut reached = self.chain.0.last().map(|last| last.point.index);
        if reached > Some(link.point.index) {
            return Err(Failure::new(
                Code::Diverged,
                "the backup is newer than the state of the leader",
            )
            .hint("if the cluster was started from old disks, use another URL"));
        }
        while let Some(after) = reached.filter(|it| *it < link.point.index) {
            let entries = self.host.entries(after, link.point.index)?.unwrap_or_default();
            reached = entries.last().map(|last| last.index);
            match reached {
                Some(_) => link.contents.log.push(
                    self.uploader.put(vec![LogSegment { entries }.encode_to_vec().into()]).await?,
                ),
                None => link.contents.log.clear(),
            }
        }
        link.point.has_log = reached.is_some();
        self.chain.0.push(link);
        Ok(())
    }

    async fn store_snapshot(&mut self) -> Result<(), Failure> {
        let Some(Pending { snapshot, pieces }) = &mut self.pending else { return Ok(()) };
        let (snapshot, uploader) = (&*snapshot, &self.uploader);
        let numbers = |part: &Part| 0..part.chunk_crc32c.len().div_ceil(PIECE_CHUNKS);
        let all = snapshot
            .parts
            .iter()
            .enumerate()
            .flat_map(|(at, (part, _))| numbers(part).map(move |number| (at, number)));
        let missing = all
            .filter(|(at, number)| {
                !pieces.contains_key(&piece_key(snapshot, &snapshot.parts[*at].0, *number))
            })
            .collect();
        let results =
            uploader.run(missing, |(at, number)| uploader.put_piece(snapshot, at, number)).await;
        pieces.extend(results.iter().flatten().cloned());
        results.into_iter().try_for_each(|result| result.map(drop))?;
        let parts = snapshot.parts.iter().map(|(part, _)| {
            let pieces = numbers(part)
                .map(|it| pieces.get(&piece_key(snapshot, part, it)).cloned())
                .collect::<Option<_>>()?;
            Some(StoredPart {
                name: part.name.clone(),
                bytes: part.bytes,
                id: piece_key(snapshot, part, 0).0,
                pieces,
            })
        });
        if let Some(parts) = parts.collect() {
            let link = self.chain.0.iter_mut().rfind(|link| link.point.index == snapshot.index);
            let link = link.expect("the point of a pending snapshot is kept");
            (link.edit().snapshot, link.point.has_snapshot) = (parts, true);
            (self.pending, self.has_new_snapshot) = (None, true);
        }
        Ok(())
    }

    /// `view` is the state of the last point.
    fn plan_packs(&mut self, view: &dyn View) -> Result<Backlog, Failure> {
        let (changed_index, mut missing) = (files::storage(view)?.changed_index, Vec::new());
        if self.packs_index.take() != Some(changed_index) {
            let (mut stored, last) = (self.chain.packs(), self.chain.0.len() - 1);
            missing = files::packs(view, |_, _| true)?;
            // A damaged pack must not prevent the backup of everything else.
            missing.retain(|(id, row)| stored.remove(&id.to_bytes()).is_none() && !row.is_damaged);
            self.chain.0[last].edit().removed_packs = stored.into_keys().collect();
        }
        Ok(Backlog { index: read::applied(view)?, changed_index, missing })
    }

    /// After a failure, or if a pack was deleted meanwhile, the next point takes over.
    async fn store_packs(&mut self, view: &dyn View) -> Result<(), Failure> {
        let mut backlog = self.backlog.take().map_or_else(|| self.plan_packs(view), Ok)?;
        let results =
            self.uploader.run(backlog.missing.clone(), |pack| self.uploader.put_pack(pack)).await;
        let link = self
            .chain
            .0
            .iter_mut()
            .rfind(|it| it.point.index == backlog.index && !it.point.fingerprint.is_empty());
        let link = link.expect("the point of a backlog is kept");
        link.edit().added_packs.extend(results.iter().flatten().flatten().cloned());
        backlog.missing.drain(..results.len());
        match results.into_iter().collect::<Result<Vec<_>, _>>()?.contains(&None) {
            true => {}
            false if backlog.missing.is_empty() => {
                (link.point.has_packs, self.packs_index) = (true, Some(backlog.changed_index))
            }
            false => self.backlog = Some(backlog),
        }
        Ok(())
    }

    /// See `Chain::thin`.
    pub fn thin(&mut self, now_ms: u64, keep_ms: u64) {
        let unfinished = [self.awaited(), self.backlog.as_ref().map(|it| it.index)];
        self.chain.thin(now_ms, keep_ms, unfinished);
    }

    /// Stores the changed contents, and a manifest of the chain.
    pub async fn publish(&mut self) -> Result<(), Failure> {
        for link in &mut self.chain.0 {
            if link.point.contents.is_some() {
                continue;
            }
            let (mut bytes, mut log) = (0, Vec::new());
            let groups = link.contents.log.chunk_by(|one, next| {
                bytes += one.bytes;
                let fits = bytes.max(next.bytes) < SEGMENT_BYTES_MIN;
                bytes *= u64::from(fits);
                fits
            });
            let groups: Vec<_> = groups.map(<[_]>::to_vec).collect();
            for group in groups {
                log.push(self.uploader.join(group).await?);
            }
            link.contents.log = log;
            link.point.contents =
                Some(self.uploader.put(vec![link.contents.encode_to_vec().into()]).await?);
        }
        loop {
            let manifest = BackupManifest {
                number: self.manifest.number + 1,
                points: self.chain.points(),
                ..self.manifest.clone()
            };
            let stored = self.uploader.store.publish(&manifest).await?;
            if (stored.job, &stored.cluster) != (manifest.job, &manifest.cluster) {
                return Err(superseded());
            }
            self.manifest.number += 1;
            // Otherwise it is that of an earlier round, which has arrived late.
            if stored == manifest {
                fault::point(Point::BackupManifestStored);
                return Ok(());
            }
        }
    }

    /// Looks for an object that restores need and the store lacks. If there is none, also returns the
    /// objects that no later manifest can name.
    ///
    /// The chain must be published, and an entry must have confirmed that since.
    pub async fn inspect(&self) -> Result<(Option<String>, BTreeSet<String>), Failure> {
        let store = &self.uploader.store;
        let listed = store.0.list(DATA).await?;
        let listed = listed.iter().filter_map(|name| {
            let (job, serial) = name.split_once('-')?;
            job.parse().ok().zip(serial.parse().ok())
        });
        let listed: BTreeSet<(u64, u64)> = listed.collect();
        let mut needed: BTreeSet<_> = self.chain.objects().iter().map(ObjectRef::id).collect();
        needed.extend(self.pending.iter().flat_map(|it| it.pieces.values()).map(ObjectRef::id));
        for id in needed.difference(&listed) {
            if store.0.get(&data_name(*id), None).await?.is_none() {
                return Ok((Some(data_name(*id)), BTreeSet::new()));
            }
        }
        let manifests = store
            .manifest_numbers()
            .await?
            .into_iter()
            .filter(|number| *number < self.manifest.number);
        let data = listed.difference(&needed).filter(|(job, _)| *job <= self.manifest.job);
        Ok((None, manifests.map(manifest_name).chain(data.copied().map(data_name)).collect()))
    }

    /// The objects to delete: those that were unreferenced at the last call too, or all if `at_once`.
    pub fn doom(&mut self, unreferenced: BTreeSet<String>, at_once: bool) -> Vec<String> {
        let earlier = std::mem::replace(&mut self.doomed, unreferenced);
        self.doomed.iter().filter(|name| at_once || earlier.contains(*name)).cloned().collect()
    }

    /// Deletes the first objects, for the time of a round. The next inspection finds any that stay.
    pub async fn delete(&self, names: &mut Vec<String>) -> Result<(), Failure> {
        let delete = |name: String| async move {
            fault::point(Point::BackupObjectDoomed);
            self.uploader.store.0.delete(&name).await
        };
        let results = self.uploader.run(names.clone(), delete).await;
        names.drain(..results.len());
        results.into_iter().collect()
    }
}
