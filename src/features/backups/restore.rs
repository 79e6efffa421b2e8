//! Rebuilds the state of a cluster from a backup.
//!
//! A backup's *manifest* lists its *points*: log indexes, each with what the backup has added since
//! the previous one. The caller of this module takes these steps:
//!
//! 1. `Restore::plan` chooses a point.
//! 2. `parts` and `read` supply the files of the last snapshot before it.
//! 3. `replay` applies the log from there to the point. A *segment* is an object with some entries.
//! 4. `packs` or `chunks` supply the content of users' files.
//!
//! If an object turns out to be lost, `avoid_losses` plans again without it. The new plan may reach the same
//! point from an earlier snapshot, or only an earlier point.
//!
//! The content of files is cut into *chunks*, which are stored in objects called *packs*. A *list*
//! is a chunk that names other chunks, and is stored in the state instead.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use futures::lock::Mutex;
use futures::{Stream, StreamExt, TryStreamExt, stream};
use prost::Message;
use ratoon_api::fault::{self, Point};
use ratoon_files::messages::PackRow;
use ratoon_files::{Chunk, ChunkRef, ChunkSource};
use ratoon_model::kv::{Batch, View};
use ratoon_model::limits::MIB;
use ratoon_model::pack::PackId;
use ratoon_model::proto::internal::v1::LoggedEntry;
use ratoon_model::storage::StateStorage;
use ratoon_model::types::{Code, Failure, Index, Release, Revision};
use ratoon_store::transaction::hooks::Features;
use ratoon_store::{State, StateError, to_committed};

use super::messages::{BackupManifest, BackupPoint, LogSegment, ObjectRef, StoredPart};
use super::state;
use super::store::{ObjectSnapshotStore, corrupt, data_name};
use super::timeline::{Timeline, restore_points};

/// The number of concurrent reads of large objects.
const READS: usize = 4;
/// The number of packs that `RestoredChunks` keeps in memory.
const CACHED_PACKS: usize = 4;

/// The plan for one restore point. It is made from a manifest, and never from a listing.
pub struct Restore {
    pub point: BackupPoint,
    /// The point that the caller has chosen. It is later than `point` if it needs a lost object.
    pub wanted: BackupPoint,
    pub store: ObjectSnapshotStore,
    /// The points up to `point`, with their contents.
    timeline: Timeline,
    /// The objects that reads have found missing or corrupt.
    lost: parking_lot::Mutex<Vec<ObjectRef>>,
}

/// The packs that a restored state needs.
#[derive(Default)]
pub struct RestoredPacks {
    pub stored: Vec<(PackId, PackRow, ObjectRef)>,
    /// The packs for which the backup has no object.
    pub lacking: BTreeSet<PackId>,
    /// The packs for which the backup has no object because the cluster had already lost them.
    pub corrupt: BTreeSet<PackId>,
}

impl Restore {
    /// Chooses the newest restore point at or before an index or a time. Fails unless `release`
    /// supports its feature level.
    pub async fn plan(
        store: &ObjectSnapshotStore,
        manifest: &BackupManifest,
        revision: &Revision,
        release: &Release,
    ) -> Result<Restore, Failure> {
        let is_early_enough = |point: &BackupPoint| match revision {
            Revision::Index(index) => point.index <= *index,
            Revision::Time(unix_ms) => point.unix_ms <= *unix_ms,
            other => *other == Revision::Now,
        };
        let newest =
            restore_points(&manifest.points).into_iter().rfind(|(_, point)| is_early_enough(point));
        let (position, wanted) = newest.ok_or_else(|| {
            Failure::new(Code::BackupNotFound, "no complete backup has this revision")
        })?;
        let subject = format!("the restore point at index {}", wanted.index);
        release.require(subject, wanted.feature_level)?;
        let (timeline, lost) = store.load(manifest.points[..=position].to_vec()).await?;
        let point = wanted.clone();
        let wanted = wanted.clone();
        let store = store.clone();
        let mut plan = Restore { point, wanted, store, timeline, lost: lost.into() };
        plan.choose_point().map(|()| plan)
    }

    /// Falls back to the newest point that can be restored.
    fn choose_point(&mut self) -> Result<(), Failure> {
        let summaries = self.timeline.summaries();
        let Some((position, point)) = restore_points(&summaries).pop() else {
            let message = format!(
                "the backup is corrupt: every restore point up to index {} needs {}",
                self.wanted.index,
                self.lost_objects().join(" or ")
            );
            let hint = "if the backup was pruned meanwhile, run it again; otherwise use a later point, \
                        another copy of the backup, or `ratoon cluster recover`";
            return Err(Failure::new(Code::Corrupt, message).hint(hint));
        };
        self.point = point.clone();
        self.timeline.points.truncate(position + 1);
        Ok(())
    }

    /// Plans again without the objects that reads have found lost. Returns false if the plan used
    /// none of these objects.
    pub fn avoid_losses(&mut self) -> Result<bool, Failure> {
        let used = self.timeline.objects();
        let mut lost = self.lost.lock().clone();
        lost.retain(|object| used.contains(object));
        lost.iter().for_each(|object| self.timeline.replace(object, None));
        self.choose_point().map(|()| !lost.is_empty())
    }

    /// The names of the objects that were found missing or corrupt so far.
    pub fn lost_objects(&self) -> Vec<String> {
        self.lost.lock().iter().map(|object| data_name(object.id())).collect()
    }

    /// Fails if the wanted point cannot be restored, but only an earlier point.
    pub fn require_wanted(&self) -> Result<(), Failure> {
        if self.point.index == self.wanted.index {
            return Ok(());
        }
        let lost = self.lost_objects().join(", ");
        let index = self.point.index;
        Err(corrupt(format!("without {lost}, it reaches only index {index}")))
    }

    /// Reads and verifies an object. Returns `None` if it is missing or corrupt.
    pub async fn read_if_intact(&self, object: &ObjectRef) -> Result<Option<Bytes>, Failure> {
        match self.read_one(object.clone()).await {
            Err(Failure { code: Code::Corrupt, .. }) => Ok(None),
            read => read.map(Some),
        }
    }

    async fn read_one(&self, object: ObjectRef) -> Result<Bytes, Failure> {
        let read = self.store.read(&object).await;
        if let Err(Failure { code: Code::Corrupt, .. }) = read {
            self.lost.lock().push(object);
        }
        read
    }

    /// The files of the snapshot.
    pub fn parts(&self) -> &[StoredPart] {
        &self.timeline.since_snapshot()[0].contents.snapshot
    }

    /// All objects of this point and of the earlier ones.
    pub fn objects(&self) -> Vec<ObjectRef> {
        self.timeline.distinct_objects()
    }

    /// Reads and verifies objects, in order.
    pub fn read(
        &self,
        objects: Vec<ObjectRef>,
    ) -> impl Stream<Item = Result<Bytes, Failure>> + Unpin {
        stream::iter(objects).map(|object| self.read_one(object)).buffered(READS)
    }

    /// Applies the log up to the point, and checks the result. `db` must have the state of the
    /// snapshot, or of a point after it.
    pub async fn replay(
        &self,
        db: &impl StateStorage,
        features: &'static Features,
    ) -> Result<(), Failure> {
        let mut state = State::load(&*db.view(), features)?;
        let mut log = self.log_after(state.applied());
        while let Some(entries) = log.try_next().await? {
            apply(&mut state, db, entries)?;
            fault::point(Point::RestoreReplayed);
        }
        if state::fingerprint(&*db.view())? != self.point.fingerprint {
            return Err(corrupt("its log does not lead to the state that the cluster had"));
        }
        Ok(())
    }

    /// The entries from after an index up to the point, one segment at a time.
    pub fn log_after(
        &self,
        index: Index,
    ) -> impl Stream<Item = Result<Vec<LoggedEntry>, Failure>> + Unpin {
        let later = self.timeline.points.iter().filter(|point| point.summary.index > index);
        let segments = later.flat_map(|point| point.contents.log.clone()).collect();
        self.read(segments).map(move |segment| {
            let LogSegment { mut entries } = LogSegment::decode(segment?).map_err(corrupt)?;
            entries.retain(|entry| entry.index > index);
            Ok(entries)
        })
    }

    pub fn packs(&self, view: &dyn View) -> Result<RestoredPacks, Failure> {
        let mut objects = self.timeline.packs();
        let mut packs = RestoredPacks::default();
        for (id, row) in ratoon_files::packs(view, |_, _| true)? {
            match objects.remove(&id.to_bytes()) {
                Some(object) => packs.stored.push((id, row, object)),
                None if row.is_corrupt => packs.corrupt.extend([id]),
                None => packs.lacking.extend([id]),
            }
        }
        Ok(packs)
    }

    /// The content of the files in the restored state.
    pub fn chunks(&self, view: Arc<dyn View>) -> RestoredChunks {
        RestoredChunks {
            view,
            store: self.store.clone(),
            packs: self.timeline.packs(),
            cached: Mutex::default(),
        }
    }
}

impl RestoredPacks {
    /// Fails if the backup lacks content that the cluster had.
    pub fn require_complete(&self) -> Result<(), Failure> {
        self.lacking.first().map_or(Ok(()), |id| Err(lacks_pack(*id)))
    }
}

fn apply(
    state: &mut State,
    db: &impl StateStorage,
    entries: Vec<LoggedEntry>,
) -> Result<(), StateError> {
    let mut batch = Batch::default();
    for entry in entries {
        state.apply(&db.latest(), &mut batch, &to_committed(entry, state))?;
        if batch.bytes() > 4 * MIB {
            db.write(&std::mem::take(&mut batch))?;
        }
    }
    Ok(db.write(&batch)?)
}

/// Reads the chunks of a restored state directly from the backup.
pub struct RestoredChunks {
    view: Arc<dyn View>,
    store: ObjectSnapshotStore,
    packs: BTreeMap<Bytes, ObjectRef>,
    /// The cached packs, the most recently used first.
    cached: Mutex<VecDeque<(PackId, Bytes)>>,
}

#[async_trait]
impl ChunkSource for RestoredChunks {
    async fn read(&self, wanted: &[ChunkRef]) -> Result<Vec<Chunk>, Failure> {
        if wanted[0].is_list() {
            return Ok(vec![ratoon_files::list(&*self.view, &wanted[0])?]);
        }
        let (id, _, run) = ratoon_files::locate(&*self.view, wanted)?;
        let pack = self.pack(id).await?;
        let mut chunks = Vec::new();
        for extent in run {
            // The copy lets the cache free the pack.
            let stored = extent.slice(&pack, 0).map(|bytes| Bytes::copy_from_slice(&bytes));
            let chunk = stored.and_then(|stored| extent.unpack(stored));
            chunks.push(chunk.ok_or_else(|| lacks_pack(id))?);
        }
        Ok(chunks)
    }
}

impl RestoredChunks {
    /// The bytes of a pack, from the cache or from the store. The cache stays locked during the read, so
    /// that concurrent callers do not read the same pack twice.
    async fn pack(&self, id: PackId) -> Result<Bytes, Failure> {
        let mut cached = self.cached.lock().await;
        let position = cached.iter().position(|(cached_id, _)| *cached_id == id);
        let pack = match position.and_then(|position| cached.remove(position)) {
            Some((_, pack)) => pack,
            None => {
                let object = self.packs.get(&id.to_bytes()).ok_or_else(|| lacks_pack(id))?;
                self.store.read(object).await?
            }
        };
        cached.push_front((id, pack.clone()));
        cached.truncate(CACHED_PACKS);
        Ok(pack)
    }
}

fn lacks_pack(id: PackId) -> Failure {
    corrupt(format!("it lacks the pack {id}"))
}
