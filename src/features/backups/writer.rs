//! Writes a backup to its object store during one *session*, the period in which one leader does
//! so.
//!
//! A backup is a *timeline* of *points*. A point is a log index, with what was added since the
//! previous point: log segments, *packs* (objects with the content of files), and perhaps a
//! snapshot. `job.rs` calls these methods in each *round* of work:
//!
//! 1. `advance_snapshot` uploads some of a new snapshot, if one is due.
//! 2. `advance` adds a point for the current state, and uploads its log and some of its packs.
//! 3. `thin` drops old points.
//! 4. `publish` writes a *manifest*, the object that lists all points. Only then can they be
//!    restored.
//!
//! Each step leaves the timeline in memory valid. So a round may fail anywhere, and the next one
//! continues. `inspect`, `choose_deletions` and `delete` remove the objects that no point needs any
//! more.
//!
//! A snapshot consists of files, its *parts*. A part is checksummed in *chunks*, and stored in
//! *pieces*: objects of several chunks.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt};
use parking_lot::Mutex;
use prost::Message;
use ratoon_api::fault;
use ratoon_api::objects::{Listing, PutMode};
use ratoon_files::messages::PackRow;
use ratoon_jobs::host::markers::{Access, Kind, Marker, SharedStore};
use ratoon_jobs::host::{Host, epochs};
use ratoon_model::kv::View;
use ratoon_model::limits::MIB;
use ratoon_model::pack::PackId;
use ratoon_model::proto::internal::v1::LoggedEntry;
use ratoon_model::proto::v1::Backup;
use ratoon_model::types::{ClusterTime, Code, Failure, FeatureLevel, Index};
use ratoon_raft::{Answer, ClientRequest, Route, logged_entry};
use ratoon_snapshot_io::store::PartReader;
use ratoon_snapshot_proto::manifest::Part;
use ratoon_store::read;

use super::messages::{BackupManifest, BackupPoint, LogSegment, ObjectRef, StoredPart};
use super::packs::{Difference, StoredPacks};
use super::store::{
    DATA, Manifests, ObjectSnapshotStore, PROBES, RESERVE, data_id, data_name, manifest_name,
};
use super::timeline::{Point, Timeline, restore_points};
use super::uploader::Uploader;
use super::{BackupError, state};

/// The parts of a snapshot are cut into objects of this many chunks.
const PIECE_CHUNKS: usize = 8;
/// A new snapshot is due when the log since the last snapshot is larger than this, and also larger
/// than half of that snapshot.
const LOG_BYTES_MIN: u64 = 256 * MIB as u64;
const SEGMENT_BYTES_MAX: u64 = 8 * MIB as u64;
/// The minimum size of the *reserve*, a ballast object that is deleted to make room when the store
/// is full. It covers two manifests, and the space that a file system loses to partly filled
/// blocks.
const RESERVE_BYTES_MIN: usize = MIB / 8;
/// Extra bytes in the reserve, so that the lists of points may grow by this much before the reserve
/// must be written again.
const RESERVE_BYTES_SPARE: usize = RESERVE_BYTES_MIN / 8;
/// The maximum size of the reserve. It is enough to store the lists of half a million packs again,
/// and thinning rarely changes more.
const RESERVE_BYTES_MAX: usize = 64 * MIB;
/// A backup with more pages of packs than this is large: 10,000 packs by default.
const LARGE_PAGES: usize = 20;
/// The time for which one round continues a listing of the store.
const LISTING_TIME_MAX: Duration = Duration::from_secs(2);

pub struct Writer {
    pub host: Arc<dyn Host>,
    pub uploader: Uploader,
    pub shared: SharedStore,
    pub timeline: Timeline,
    /// The last manifest, without its points.
    pub manifest: BackupManifest,
    /// The number of a manifest that is known to be in the right store; None before the first. If
    /// that manifest is missing, the store has been replaced, for example because a volume is not
    /// mounted.
    witness: Option<u64>,
    pending: Option<PendingSnapshot>,
    backlog: Option<Backlog>,
    /// A cache of the stored packs; `None` until it is loaded from the timeline.
    packs: Option<StoredPacks>,
    /// The listing of an inspection that is still in progress. The lock only makes the writer
    /// `Sync`.
    listing: Mutex<Option<DataListing>>,
    /// Objects that were unreferenced at the last inspection.
    last_unreferenced: BTreeSet<String>,
    /// A snapshot was completed since the last inspection.
    pub has_new_snapshot: bool,
    /// Objects whose content is to be checked; see `healing.rs`.
    pub unread: Vec<ObjectRef>,
    /// The monotonic time and the wall-clock time of the newest lost restore point that is not
    /// reported yet.
    pub lost_point: Option<(u64, u64)>,
}

/// A snapshot that is being stored. Its parts stay readable, even if the node deletes it.
struct PendingSnapshot {
    index: Index,
    parts: Vec<OpenPart>,
    stored: BTreeMap<PieceKey, ObjectRef>,
}

struct OpenPart {
    part: Part,
    reader: Arc<dyn PartReader>,
    chunk_bytes: u64,
}

/// The id of a part, and the number of a piece in it.
type PieceKey = (Bytes, usize);

/// The packs that a point still lacks. Later points wait for this backlog, so that restore points
/// appear even while files arrive faster than they are backed up.
struct Backlog {
    index: Index,
    missing: Vec<(PackId, PackRow)>,
}

/// The data objects that a listing has found so far, and the rest of that listing.
struct DataListing {
    ids: BTreeSet<(u64, u64)>,
    rest: Listing,
}

/// What a listing of the store shows.
pub struct Inspection {
    /// The objects that restores need, and that the store seems to lack.
    pub missing: Vec<ObjectRef>,
    /// The objects that no manifest will need again.
    pub unreferenced: BTreeSet<String>,
}

fn unavailable(error: impl ToString) -> Failure {
    Failure::new(Code::Unavailable, error.to_string())
}

fn of_other_cluster(backup: &Backup) -> BackupError {
    let message = format!("{} has the backups of another cluster", backup.url);
    let hint = "use another prefix; without --take-over, a restored cluster is a new one";
    Failure::new(Code::WrongCluster, message).hint(hint).into()
}

pub(super) fn not_found(host: &Arc<dyn Host>, url: &str) -> Failure {
    let message = format!("node {} does not find the earlier backups at {url}", host.id());
    let hint =
        "all nodes must see the same directory; if they were deleted, run `ratoon backup forget`";
    Failure::new(Code::BackupNotFound, message).hint(hint)
}

impl BackupManifest {
    /// The epoch of the cluster that wrote this manifest.
    pub fn epoch(&self) -> Index {
        let keyring = self.authority.as_ref().and_then(|authority| authority.keyring.as_ref());
        keyring.map_or(0, |keyring| keyring.epoch())
    }

    /// Who wrote this manifest. Without a marker, only the epoch is known.
    fn writer(&self) -> Marker {
        Marker::parse(&self.marker).unwrap_or(Marker { epoch: self.epoch(), kind: Kind::TakeOver })
    }
}

/// The first applied entries after an index, up to `to`. Returns `None` if the Raft log no longer
/// has them.
pub(super) fn logged_entries(
    host: &Arc<dyn Host>,
    after: Index,
    to: Index,
) -> Result<Option<Vec<LoggedEntry>>, Failure> {
    let log = host.disk().log();
    let is_compacted = || log.start().index > after;
    if is_compacted() {
        return Ok(None);
    }
    let entries = log.entries(after + 1, to + 1, SEGMENT_BYTES_MAX);
    // The log may also be compacted during the read.
    if is_compacted() {
        return Ok(None);
    }
    let entries = entries.map_err(unavailable)?;
    entries.iter().map(|entry| logged_entry(entry).map(Some).map_err(unavailable)).collect()
}

impl DataListing {
    /// Continues the listing while `has_time` returns true. Returns whether the listing is
    /// complete.
    async fn read_while(&mut self, has_time: impl Fn() -> bool) -> Result<bool, Failure> {
        while let Some(name) = self.rest.try_next().await? {
            self.ids.extend(data_id(&name));
            if !has_time() {
                return Ok(false);
            }
        }
        Ok(true)
    }
}

impl OpenPart {
    /// Identifies a part by its content and its chunk size. Snapshots share the stored pieces of
    /// parts with the same id.
    fn id(&self) -> Bytes {
        [&self.part.digest.0[..], &self.chunk_bytes.to_be_bytes()].concat().into()
    }

    fn piece_keys(&self) -> impl Iterator<Item = PieceKey> {
        (0..self.part.chunk_crc32c.len().div_ceil(PIECE_CHUNKS)).map(|piece| (self.id(), piece))
    }

    fn read_piece(&self, piece: usize) -> Result<Vec<Bytes>, Failure> {
        let end = self.part.chunk_crc32c.len().min((piece + 1) * PIECE_CHUNKS);
        (piece * PIECE_CHUNKS..end).map(|chunk| self.read_chunk(chunk)).collect()
    }

    fn read_chunk(&self, chunk: usize) -> Result<Bytes, Failure> {
        let part = &self.part;
        let offset = chunk as u64 * self.chunk_bytes;
        let length = self.chunk_bytes.min(part.bytes - offset) as usize;
        let problem = match self.reader.read_at(offset, length) {
            Ok(bytes) if crc32c::crc32c(&bytes) == part.chunk_crc32c[chunk] => return Ok(bytes),
            Ok(_) => "it is corrupt".to_owned(),
            Err(error) => error.to_string(),
        };
        let message = format!("the leader cannot read {} of its state: {problem}", part.name);
        Err(Failure::new(Code::Corrupt, message))
    }
}

impl PendingSnapshot {
    /// Builds a snapshot of the current state. Pieces that the timeline has are not stored again.
    async fn build(host: &Arc<dyn Host>, timeline: &Timeline) -> Result<PendingSnapshot, Failure> {
        let applied = read::applied(&*host.state()?)?;
        let index = loop {
            match host.request(ClientRequest::BuildSnapshot, Route::AnyLeader).await? {
                Answer::Snapshot(index) if index >= applied => break index,
                // A build that was already running has an older state.
                _ => {}
            }
        };
        let store = host.disk().snapshots();
        let built = store.list().into_iter().find(|snapshot| snapshot.index == index);
        let id = built.ok_or_else(|| unavailable("the new snapshot is already deleted"))?.id;
        let manifest = store.manifest(id).map_err(unavailable)?.manifest;
        let mut parts = Vec::new();
        for (part, number) in manifest.parts.iter().cloned().zip(0..) {
            let reader = store.open_part(id, number).map_err(unavailable)?;
            parts.push(OpenPart { part, reader, chunk_bytes: manifest.chunk_bytes.into() });
        }
        let mut stored = BTreeMap::new();
        for part in timeline.points.iter().flat_map(|point| &point.contents.snapshot) {
            let keys = (0..).map(|piece| (part.id.clone(), piece));
            stored.extend(keys.zip(part.pieces.iter().cloned()));
        }
        Ok(PendingSnapshot { index, parts, stored })
    }

    /// Uploads missing pieces for the time of one round.
    async fn store_some(&mut self, uploader: &Uploader) -> Result<(), Failure> {
        let mut missing = Vec::new();
        for (position, part) in self.parts.iter().enumerate() {
            let keys = part.piece_keys().filter(|key| !self.stored.contains_key(key));
            missing.extend(keys.map(|key| (position, key)));
        }
        let parts = &self.parts;
        let upload = |(position, key): (usize, PieceKey)| async move {
            let (_, piece) = key;
            let object = uploader.put(parts[position].read_piece(piece)?).await?;
            Ok((key, object))
        };
        let results: Vec<Result<_, Failure>> = uploader.for_one_round(missing, upload).await;
        // Keep the pieces that were stored, even if others have failed.
        self.stored.extend(results.iter().flatten().cloned());
        results.into_iter().try_for_each(|result| result.map(drop))
    }

    /// Returns the parts with their stored objects; `None` while pieces are missing.
    fn stored_parts(&self) -> Option<Vec<StoredPart>> {
        let stored_part = |open: &OpenPart| {
            let pieces = open.piece_keys().map(|key| self.stored.get(&key).cloned());
            let Part { name, bytes, .. } = open.part.clone();
            Some(StoredPart { name, bytes, id: open.id(), pieces: pieces.collect::<Option<_>>()? })
        };
        self.parts.iter().map(stored_part).collect()
    }
}

impl Writer {
    /// Continues the backups in the store. `backup` must be from after the entry that began the session.
    pub async fn open(
        host: Arc<dyn Host>,
        store: ObjectSnapshotStore,
        backup: &Backup,
        session: Index,
    ) -> Result<Writer, BackupError> {
        let (cluster, keyring) = read::cluster(&*host.state()?)?;
        let cluster = Bytes::copy_from_slice(&cluster.0);
        let progress = backup.progress.clone().unwrap_or_default();

        // The number of the last manifest that the cluster has recorded; 0 if there is none.
        let known = progress.manifest;
        let Manifests { newest, last_number, .. } = store.manifests(known).await?;
        let shared = store.shared(&host, &backup.url)?;
        let is_of_copy = match &newest {
            Some(manifest) if manifest.cluster != cluster => return Err(of_other_cluster(backup)),
            Some(manifest) => shared.is_of_copy(manifest.writer()).await?,
            None => false,
        };

        let mut manifest = match newest {
            // A copy has gone on from the last point that this cluster has recorded.
            Some(mut manifest) if is_of_copy => {
                manifest.points.retain(|point| point.index <= progress.logged_index);
                manifest
            }
            Some(manifest) if manifest.job >= session => return Err(BackupError::Superseded),
            Some(manifest) if last_number + 1 >= known => manifest,
            None if known == 0 => BackupManifest { cluster, ..BackupManifest::default() },
            _ => return Err(not_found(&host, &backup.url).into()),
        };

        // Prefer a manifest that the cluster has recorded, because a newer manifest may have been
        // written to a wrong store. But a state from before a takeover has recorded a manifest that
        // may have been pruned since.
        let is_recorded = known > 0 && progress.logged_index >= keyring.epoch();
        let witness = match manifest.number {
            0 => None,
            newest if newest <= known || !is_recorded => Some(newest),
            _ if store.contains(&manifest_name(known)).await? => Some(known),
            // The record is out of date, and its manifest has been pruned. A wrong store gets only
            // one manifest before the mistake is noticed, so the second newest manifest proves that
            // this is the right store.
            newest if newest > known + 1 => Some(newest - 1),
            _ => Some(known - 1),
        };

        let points = std::mem::take(&mut manifest.points);
        let mut writer = Writer {
            uploader: Uploader::new(host.clone(), store, session),
            host,
            shared,
            timeline: Timeline::default(),
            manifest: BackupManifest { job: session, number: last_number.max(known), ..manifest },
            witness,
            pending: None,
            backlog: None,
            packs: None,
            listing: Mutex::default(),
            last_unreferenced: BTreeSet::new(),
            has_new_snapshot: false,
            unread: Vec::new(),
            lost_point: None,
        };

        let newest = restore_points(&points).pop().map(|(_, point)| point.clone());
        writer.timeline = writer.load(points).await?;
        writer.uploader.avoid(&writer.timeline.distinct_objects());
        // If a point loses its contents, all later points lose the packs that it added.
        let has_lost_contents =
            writer.timeline.points.iter().any(|point| point.summary.contents.is_none());
        match newest {
            // The last point that was reported is in no intact manifest, so it is lost.
            Some(newest) if newest.index < progress.index => {
                writer.lost_point = Some((progress.current_ms, progress.unix_ms));
            }
            Some(newest) if has_lost_contents => writer.note_lost_point(&newest),
            _ => {}
        }

        if witness.is_some() && writer.manifest.epoch() < keyring.epoch() {
            writer.timeline.keep_last_restore_point();
            // The old cluster may still write here. It would always take the next manifest number
            // before a full round could finish. The first inspection stores the reserve again.
            writer.release_reserve().await?;
            writer.publish().await?;
        }
        Ok(writer)
    }

    /// Loads the timeline. The contents of a point are left out only if their loss is confirmed.
    async fn load(&self, points: Vec<BackupPoint>) -> Result<Timeline, BackupError> {
        let store = &self.uploader.store;
        let (timeline, suspects) = store.load(points.clone()).await?;
        if suspects.is_empty() {
            return Ok(timeline);
        }
        let confirmed = self.confirm_lost(suspects).await?;
        let (timeline, lost) = store.load(points).await?;
        if let Some(new) = lost.iter().find(|object| !confirmed.contains(object)) {
            return Err(BackupError::Vanished(data_name(new.id())));
        }
        if !lost.is_empty() {
            slog::warn!(self.host.logger(), "the store of a backup has lost restore points: check it";
                "points" => lost.len());
        }
        Ok(timeline)
    }

    /// Drops the backlog, the cached packs, the listing, and any piece of the pending snapshot that
    /// relied on an object which has turned out to be lost.
    pub fn forget_plans(&mut self, lost: &ObjectRef) {
        self.backlog = None;
        self.packs = None;
        self.forget_listing();
        if let Some(snapshot) = &mut self.pending {
            snapshot.stored.retain(|_, piece| piece != lost);
        }
    }

    pub fn left_out_packs(&self) -> u64 {
        self.packs.as_ref().map_or(0, |packs| packs.left_out)
    }

    pub fn is_storing_snapshot(&self) -> bool {
        self.pending.is_some()
    }

    /// Begins a snapshot if one is due, and stores some of it.
    pub async fn advance_snapshot(&mut self, keep: Duration) -> Result<(), Failure> {
        // Only the first backup yields to clients. Later backups must keep up with the clients'
        // writes.
        self.uploader.yields_to_clients =
            self.host.is_busy() && restore_points(&self.timeline.summaries()).is_empty();

        let feature_level = read::feature_level(&*self.host.state()?)?;
        if self.pending.is_none() && self.needs_snapshot(keep, feature_level) {
            let snapshot = PendingSnapshot::build(&self.host, &self.timeline).await?;
            let index = snapshot.index;
            let monotonic_ms = self.host.now().monotonic.as_millis();
            let point = BackupPoint { index, monotonic_ms, feature_level, ..Default::default() };
            self.add_point(point).await?;
            self.pending = Some(snapshot);
        }

        let Some(snapshot) = &mut self.pending else { return Ok(()) };
        if let Err(failure) = snapshot.store_some(&self.uploader).await {
            // A corrupt snapshot can never be completed, so the next round builds another.
            if failure.code == Code::Corrupt {
                self.pending = None;
            }
            return Err(failure);
        }

        if let Some(parts) = snapshot.stored_parts() {
            let mut points = self.timeline.points.iter_mut();
            let point = points.rfind(|point| point.summary.index == snapshot.index);
            let point = point.expect("the point of a pending snapshot is kept");
            point.edit().snapshot = parts;
            point.summary.has_snapshot = true;
            self.pending = None;
            self.has_new_snapshot = true;
        }
        Ok(())
    }

    /// Whether there is no usable snapshot, or the last one is too old or has too much log after
    /// it. After an upgrade, a new snapshot lets releases without the old feature level restore the
    /// backup.
    fn needs_snapshot(&self, keep: Duration, feature_level: FeatureLevel) -> bool {
        let [base, later @ ..] = self.timeline.since_snapshot() else { return true };
        let segments = later.iter().flat_map(|point| &point.contents.log);
        let log_bytes: u64 = segments.map(|segment| segment.bytes).sum();
        let snapshot_bytes: u64 = base.contents.snapshot.iter().map(|part| part.bytes).sum();
        // Deleted records leave the store only together with their snapshot and its log.
        let is_expired =
            ClusterTime::from_millis(base.summary.monotonic_ms) + keep < self.host.now().monotonic;
        let is_log_too_long = log_bytes > LOG_BYTES_MIN.max(snapshot_bytes / 2);
        let is_outdated = base.summary.feature_level < feature_level;
        self.timeline.head().is_some() && (is_expired || is_log_too_long || is_outdated)
    }

    /// Adds a point for the current state, with its log, and stores some packs.
    pub async fn advance(&mut self) -> Result<(), Failure> {
        let view = self.host.state()?;
        let time = read::time(&*view)?;
        let summary = BackupPoint {
            index: read::applied(&*view)?,
            unix_ms: time.unix.as_millis(),
            monotonic_ms: time.monotonic.as_millis(),
            fingerprint: state::fingerprint(&*view)?,
            feature_level: read::feature_level(&*view)?,
            version: self.host.release().version.to_owned(),
            corrupt_packs: ratoon_files::storage(&*view)?.corrupt_packs,
            ..BackupPoint::default()
        };
        self.add_point(summary).await?;
        self.store_packs(&*view).await
    }

    /// Appends a point, and stores the log since the previous one. If Raft has compacted some of
    /// these entries, the point gets no log.
    async fn add_point(&mut self, summary: BackupPoint) -> Result<(), Failure> {
        let mut point = Point { summary, ..Point::default() };
        if let Some(Point { summary: previous, .. }) = self.timeline.points.last() {
            if previous.index > point.summary.index {
                let message = "the backup is newer than the state of the leader";
                let hint = "if the cluster was started from old disks, use another URL";
                return Err(Failure::new(Code::Diverged, message).hint(hint));
            }
            // The log of a migrated cluster does not lead from an old point to its state.
            if self.host.release().levels.contains(previous.feature_level)
                && let Some(log) = self.store_log(previous.index, point.summary.index).await?
            {
                point.contents.log = log;
                point.summary.has_log = true;
            }
        }
        self.timeline.points.push(point);
        Ok(())
    }

    /// Uploads the Raft log entries after `after` and up to `to`, and returns their segments.
    /// Returns `None` if the log no longer has all these entries.
    async fn store_log(
        &self,
        mut after: Index,
        to: Index,
    ) -> Result<Option<Vec<ObjectRef>>, Failure> {
        let mut segments = Vec::new();
        while after < to {
            let entries = logged_entries(&self.host, after, to)?.unwrap_or_default();
            let Some(last) = entries.last() else { return Ok(None) };
            after = last.index;
            let segment = LogSegment { entries }.encode_to_vec();
            segments.push(self.uploader.put(vec![segment.into()]).await?);
        }
        Ok(Some(segments))
    }

    /// Compares the packs in `view`, the state of the last point, with the packs in the backup.
    /// Returns the packs to upload, and records in the point which packs the state no longer has.
    fn plan_packs(&mut self, view: &dyn View) -> Result<Backlog, Failure> {
        let index = read::applied(view)?;
        let packs = self.packs.get_or_insert_with(|| StoredPacks::of(&self.timeline));
        let Difference { missing, removed } = packs.compare(view)?;
        let last = self.timeline.points.last_mut().expect("the caller has added a point");
        last.edit().removed_packs = removed.into_iter().map(PackId::to_bytes).collect();
        Ok(Backlog { index, missing })
    }

    /// Uploads packs of the backlog for one round. After a failure, or if a pack was deleted
    /// meanwhile, its point cannot be completed. The backlog is then dropped, and the next point
    /// plans a new backlog.
    async fn store_packs(&mut self, view: &dyn View) -> Result<(), Failure> {
        let mut backlog = match self.backlog.take() {
            Some(backlog) => backlog,
            None => self.plan_packs(view)?,
        };
        let upload = |(id, row)| self.uploader.put_pack(id, row);
        let results = self.uploader.for_one_round(backlog.missing.iter().cloned(), upload).await;
        backlog.missing.drain(..results.len());
        // A snapshot's point may have the same index. It can be told apart, because it has no
        // fingerprint.
        let point = self.timeline.points.iter_mut().rfind(|point| {
            point.summary.index == backlog.index && !point.summary.fingerprint.is_empty()
        });
        let point = point.expect("the point of a backlog is kept");
        let uploaded = results.iter().filter_map(|result| result.as_ref().ok()?.clone());
        for pack in uploaded {
            self.packs.iter_mut().for_each(|packs| packs.note_added(&pack));
            point.edit().added_packs.push(pack);
        }
        let outcomes = results.into_iter().collect::<Result<Vec<_>, _>>()?;
        let was_a_pack_deleted = outcomes.contains(&None);
        if was_a_pack_deleted {
            return Ok(());
        }
        if backlog.missing.is_empty() {
            point.summary.has_packs = true;
        } else {
            self.backlog = Some(backlog);
        }
        Ok(())
    }

    /// Drops the points that are no longer wanted, except those whose uploads are unfinished.
    pub fn thin(&mut self, now: ClusterTime, keep: Duration) {
        let snapshot = self.pending.iter().map(|snapshot| snapshot.index);
        let packs = self.backlog.iter().map(|backlog| backlog.index);
        self.timeline.thin(now, keep, &snapshot.chain(packs).collect::<Vec<_>>());
    }

    /// Merges the small log segments of the points that are about to be published.
    pub async fn compact_logs(&mut self) -> Result<(), Failure> {
        let changed =
            self.timeline.points.iter_mut().filter(|point| point.summary.contents.is_none());
        for Point { contents, .. } in changed {
            match self.uploader.compact_log(&contents.log).await {
                Err(Failure { code: Code::Corrupt, .. }) => {
                    self.unread.extend(contents.log.clone())
                }
                joined => contents.log = joined?,
            }
        }
        Ok(())
    }

    /// Stores the changed contents, and a manifest of the timeline.
    ///
    /// The *witness*, a manifest that is known to be in the right store, proves that this is still
    /// the store with the earlier objects. This method checks that the witness exists before it
    /// checks the new objects, and again after it has written the new manifest. So if the store is
    /// replaced for any one span of time, the right store gets no manifest that names an object it
    /// lacks.
    pub async fn publish(&mut self) -> Result<(), BackupError> {
        self.manifest.authority = Some(epochs::authority_of(&self.host)?);
        let list_length = self.host.options().files.packs.page;
        for point in &mut self.timeline.points {
            if point.summary.contents.is_none() {
                let stored = self.uploader.put_contents(&mut point.contents, list_length).await?;
                point.summary.contents = Some(stored);
            }
        }
        self.require_witness().await?;
        self.uploader.confirm().await?;
        let marker = self.shared.put_head().await?;
        self.manifest.marker = marker.map(|marker| marker.to_string()).unwrap_or_default();
        self.put_manifest().await?;
        self.require_witness().await?;
        // Only now is the new manifest a witness: until here, it may have gone to the wrong store.
        self.uploader.store.require(manifest_name(self.manifest.number)).await?;
        self.witness = Some(self.manifest.number);
        Ok(())
    }

    pub async fn require_witness(&self) -> Result<(), BackupError> {
        match self.witness {
            Some(number) => self.uploader.store.require(manifest_name(number)).await,
            None => Ok(()),
        }
    }

    async fn put_manifest(&mut self) -> Result<(), BackupError> {
        loop {
            let manifest = BackupManifest {
                number: self.manifest.number + 1,
                points: self.timeline.summaries(),
                ..self.manifest.clone()
            };
            let stored = self.uploader.store.publish(&manifest).await?;
            if (stored.job, &stored.cluster) != (manifest.job, &manifest.cluster) {
                return Err(BackupError::Superseded);
            }
            self.manifest.number += 1;
            // If they differ, the stored manifest is a late write of an earlier round of this session. The
            // loop then tries the next number.
            if stored == manifest {
                fault::point(fault::Point::BackupManifestStored);
                return Ok(());
            }
        }
    }

    /// Whether the backup has more than `LARGE_PAGES` pages of packs. Listing them all takes too long for
    /// one round.
    pub fn is_large(&self) -> bool {
        self.timeline.pack_count() > LARGE_PAGES * self.host.options().files.packs.page
    }

    /// Continues the listing for the next `inspect`, for the time of a round. Returns whether it is
    /// complete.
    pub async fn list_some(&mut self) -> Result<bool, Failure> {
        let mut listing = self.take_listing().await?;
        let deadline = self.host.instant() + LISTING_TIME_MAX;
        let has_ended = listing.read_while(|| self.host.instant() < deadline).await?;
        *self.listing.get_mut() = Some(listing);
        Ok(has_ended)
    }

    /// The unfinished listing, or a new one.
    async fn take_listing(&self) -> Result<DataListing, Failure> {
        let unfinished = self.listing.lock().take();
        if let Some(listing) = unfinished {
            return Ok(listing);
        }
        let rest = self.uploader.store.0.scan(DATA).await?.fuse().boxed();
        Ok(DataListing { ids: BTreeSet::new(), rest })
    }

    /// Discards the unfinished listing, so that the next inspection sees the store as it is from
    /// now on.
    pub fn forget_listing(&mut self) {
        *self.listing.get_mut() = None;
    }

    /// Compares the objects in the store with the objects that the timeline needs. Before the
    /// caller deletes the unreferenced objects, it must:
    ///
    /// 1. publish twice, so that the two manifests that stay need the same objects;
    /// 2. then commit a log entry, which confirms that this session is still current.
    pub async fn inspect(&self) -> Result<Inspection, Failure> {
        let store = &self.uploader.store;
        let mut listing = self.take_listing().await?;
        listing.read_while(|| true).await?;
        let mut listed = listing.ids;
        let mut missing = Vec::new();
        for object in self.timeline.distinct_objects() {
            // A listing may be out of date.
            if !listed.remove(&object.id()) && !store.contains(&data_name(object.id())).await? {
                missing.push(object);
            }
        }
        for piece in self.pending.iter().flat_map(|snapshot| snapshot.stored.values()) {
            listed.remove(&piece.id());
        }
        let manifests = store.manifest_numbers().await?.into_iter();
        let manifests = manifests.filter(|number| number + 1 < self.manifest.number);
        // Objects of a later session may be needed by manifests that this session does not know.
        let data = listed.into_iter().filter(|(job, _)| *job <= self.manifest.job);
        let probes = store.0.list(PROBES).await?.into_iter().map(|name| format!("{PROBES}/{name}"));
        let unreferenced = manifests.map(manifest_name).chain(data.map(data_name)).chain(probes);
        Ok(Inspection { missing, unreferenced: unreferenced.collect() })
    }

    /// Reserves the most space that `publish` can need after `thin`, unless the reserve is large
    /// enough already.
    pub async fn store_reserve(&self) -> Result<(), Failure> {
        let points = self.timeline.points.iter();
        let lists = points
            .flat_map(|point| point.summary.contents.iter().chain(&point.contents.pack_lists));
        let bytes = RESERVE_BYTES_MIN + lists.map(|list| list.bytes as usize).sum::<usize>();
        let bytes = bytes.min(RESERVE_BYTES_MAX);
        // A reserve that cannot be read is replaced.
        if let Ok(Some(stored)) = self.uploader.store.0.get(RESERVE, None).await
            && stored.len() >= bytes
        {
            return Ok(());
        }
        // Random bytes, because the store would compress anything else.
        let mut noise = vec![0; bytes + RESERVE_BYTES_SPARE];
        blake3::Hasher::new().finalize_xof().fill(&mut noise);
        self.uploader.store.0.put(RESERVE, vec![noise.into()], PutMode::Overwrite).await
    }

    pub async fn release_reserve(&self) -> Result<(), Failure> {
        self.uploader.store.0.delete(RESERVE).await
    }

    /// Chooses the objects to delete: those that were also unreferenced at the last call, so that a
    /// running restore has time to finish. With `at_once`, it chooses all unreferenced objects.
    pub fn choose_deletions(
        &mut self,
        unreferenced: BTreeSet<String>,
        at_once: bool,
    ) -> Vec<String> {
        let earlier = std::mem::replace(&mut self.last_unreferenced, unreferenced);
        self.last_unreferenced
            .iter()
            .filter(|name| at_once || earlier.contains(*name))
            .cloned()
            .collect()
    }

    /// Deletes the first objects, for the time of a round. The next inspection finds any that stay,
    /// such as all that a copy of the cluster may need.
    pub async fn delete(&self, names: &mut Vec<String>) -> Result<(), Failure> {
        if !names.is_empty() && self.shared.claim().await? == Access::AppendOnly {
            names.clear();
        }
        let delete = |name: String| async move {
            fault::point(fault::Point::BackupObjectDoomed);
            self.uploader.store.0.delete(&name).await
        };
        let results = self.uploader.for_one_round(names.clone(), delete).await;
        names.drain(..results.len());
        results.into_iter().collect()
    }
}
