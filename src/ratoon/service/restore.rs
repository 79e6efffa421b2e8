//! Turns a backup into files: the only node of a new cluster, the first state of a joining node, or a
//! temporary state from which collections are read.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fmt::Display;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use ratoon_api::fault::{self, Point};
use ratoon_api::objects::{Objects, PutMode};
use ratoon_core::FEATURES;
use ratoon_core::features::backups::messages::{
    BackupManifest, BackupPoint, ObjectRef, StoredPart,
};
use ratoon_core::features::backups::{Manifests, ObjectSnapshotStore, Restore, RestoredPacks};
use ratoon_core::features::files::messages::PackRow;
use ratoon_core::features::files::{self, digest_of};
use ratoon_core::features::recovery::epochs::Tail;
use ratoon_core::host::Host;
use ratoon_core::ranges::{BackupPull, Download};
use ratoon_core::store::{State, StateError};
use ratoon_migration::{Migration, Source};
use ratoon_model::kv::View;
use ratoon_model::log::{HardState, InstallPlan, LogStart};
use ratoon_model::manifest::is_part_name;
use ratoon_model::pack::PackId;
use ratoon_model::storage::{Generations, StateStorage, StorageError};
use ratoon_model::types::{
    ClusterId, Code, CollectionName, Failure, Index, LostTime, NodeId, Release, Revision,
    SnapshotId,
};
use ratoon_net::Identity;
use ratoon_node::create_joiner;
use ratoon_storage::objects::{Encrypted, PackDirectory, Store};
use ratoon_storage::{DataDir, StateDb};
use slog::{Discard, Logger, info, o};

use super::failure::{of_net, of_storage};
use super::succession::{Inherited, Predecessor, Succession};
use super::{InitOptions, KeptRevocations, open_data, storage_options};
use crate::config::Config;

/// How many packs are downloaded concurrently.
const DOWNLOADS: usize = 4;
/// How long a joining node waits for a backup that contains it, and how often it looks.
const ENROLLMENT_WAIT: Duration = Duration::from_secs(120);
const ENROLLMENT_POLL: Duration = Duration::from_secs(1);

/// The backups at one URL. `progress` follows the downloads.
pub struct BackupReader<'a> {
    url: String,
    store: ObjectSnapshotStore,
    progress: &'a dyn Fn(Download),
    /// Restore what is intact, instead of failing for a lost object.
    pub allows_missing: bool,
    /// The corrupt manifests after the newest intact one, as of the last call of `manifest`.
    corrupt_manifests: RefCell<Vec<String>>,
}

/// What a restore had to leave out.
#[derive(Default)]
pub struct Losses {
    /// The objects that are missing or corrupt in the store.
    pub objects: Vec<String>,
    /// The chosen restore point, if only an earlier point could be restored.
    pub unreached: Option<BackupPoint>,
    /// Files that lack some of their content.
    pub files: Vec<(CollectionName, Bytes)>,
}

/// What becomes of the packs that were in the object store of a namespace.
#[derive(Clone, Copy)]
enum StorePacks {
    Skip,
    CopyFor(ClusterId),
    Download,
}

fn silent() -> Logger {
    Logger::root(Discard, o!())
}

fn predecessor(manifest: BackupManifest) -> Result<Predecessor, Failure> {
    let malformed = || Failure::new(Code::Corrupt, "the manifest of the backup is incomplete");
    let last_point = manifest.points.last().map_or(0, |point| point.index);
    Ok(Predecessor {
        cluster: ClusterId(manifest.cluster[..].try_into().map_err(|_| malformed())?),
        last_index: last_point.max(manifest.epoch()),
        authorities: vec![manifest.authority.ok_or_else(malformed)?],
        is_restored: true,
    })
}

fn unwritable(path: &Path) -> impl Fn(std::io::Error) -> Failure {
    move |error| of_storage(StorageError::io_at("writing", path)(error))
}

/// Creates the directory, and removes all files other than `parts`, such as the files added by a
/// database that was opened there.
fn remove_other_files(directory: &Path, parts: &[StoredPart]) -> std::io::Result<()> {
    std::fs::create_dir_all(directory)?;
    let names: BTreeSet<_> = parts.iter().map(|part| OsStr::new(&part.name)).collect();
    for entry in std::fs::read_dir(directory)? {
        let entry = entry?;
        if !names.contains(&*entry.file_name()) {
            std::fs::remove_file(entry.path())?;
        }
    }
    Ok(())
}

/// Like `Restore::replay`, for the snapshot and the log of an earlier release.
async fn migrate(plan: &Restore, db: &StateDb) -> Result<(), Failure> {
    let mut migration = Migration::begin(Source::Backup, db, &silent())?;
    let mut log = plan.log_after(migration.applied());
    while let Some(entries) = log.try_next().await? {
        entries.into_iter().try_for_each(|entry| migration.apply(entry))?;
    }

    // The point's fingerprint is one of the old rows, so only its index can be compared.
    if migration.applied() != plan.point.index {
        return Err(Failure::new(Code::Corrupt, "the backup is corrupt: its log is incomplete"));
    }
    migration.finish(&silent())
}

impl<'a> BackupReader<'a> {
    pub fn open(url: &str, key: &[u8], progress: &'a dyn Fn(Download)) -> Result<Self, Failure> {
        let store = ObjectSnapshotStore(Arc::new(Encrypted::open(url, key, Arc::default())?));
        let url = url.to_owned();
        Ok(BackupReader {
            url,
            store,
            progress,
            allows_missing: false,
            corrupt_manifests: RefCell::default(),
        })
    }

    /// The newest intact manifest.
    pub async fn manifest(&self) -> Result<BackupManifest, Failure> {
        let Manifests { newest, corrupt, .. } = self.store.manifests(0).await?;
        self.corrupt_manifests.replace(corrupt);
        newest.ok_or_else(|| {
            Failure::new(Code::BackupNotFound, format!("there is no backup at {}", self.url))
                .hint("check the URL; `ratoon backup list` shows where the cluster writes backups")
        })
    }

    pub fn corrupt_manifests(&self) -> Vec<String> {
        self.corrupt_manifests.borrow().clone()
    }

    pub async fn plan(&self, revision: &Revision) -> Result<Restore, Failure> {
        self.plan_by(&self.manifest().await?, revision).await
    }

    pub async fn plan_by(
        &self,
        manifest: &BackupManifest,
        revision: &Revision,
    ) -> Result<Restore, Failure> {
        if let (Some(name), Revision::Now, false) =
            (self.corrupt_manifests().first(), revision, self.allows_missing)
        {
            let message = format!("the backup is corrupt: {name} may have had later points");
            let hint =
                "pass --allow-missing, or choose a point of `ratoon backup list URL` with --at";
            return Err(Failure::new(Code::Corrupt, message).hint(hint));
        }
        let plan =
            Restore::plan(&self.store, manifest, revision, &ratoon_migration::READER).await?;
        ratoon_migration::require_level(Source::Backup, plan.wanted.feature_level)?;
        Ok(plan)
    }

    /// Builds the state of a restore point in a directory, reusing only the data there that is
    /// correct. The plan changes if it needs a lost object.
    pub async fn state(
        &self,
        plan: &mut Restore,
        directory: &Path,
        options: &ratoon_storage::Options,
    ) -> Result<StateDb, Failure> {
        loop {
            if !self.allows_missing {
                plan.require_wanted()?;
            }
            match self.build_state(plan, directory, options).await {
                Err(Failure { code: Code::Corrupt, .. }) if plan.avoid_losses()? => {}
                built => return built,
            }
        }
    }

    async fn build_state(
        &self,
        plan: &Restore,
        directory: &Path,
        options: &ratoon_storage::Options,
    ) -> Result<StateDb, Failure> {
        self.download_parts(plan, directory).await?;
        let databases = ratoon_storage::Shared::new(options, silent());
        databases.stop_waiting();
        ratoon_storage::raise_open_files_max();
        let db = StateDb::open(directory, &databases, options).map_err(of_storage)?;
        if ratoon_migration::is_old(&*db.view())? {
            migrate(plan, &db).await?;
        } else {
            plan.replay(&db, FEATURES).await?;
        }
        Ok(db)
    }

    async fn download_parts(&self, plan: &Restore, directory: &Path) -> Result<(), Failure> {
        let failed = unwritable(directory);
        let parts = plan.parts();
        if !parts.iter().all(|part| is_part_name(&part.name)) {
            return Err(Failure::new(Code::Corrupt, "the backup has a file with an invalid name"));
        }
        let bytes = parts.iter().flat_map(|part| &part.pieces).map(|piece| piece.bytes).sum();
        (self.progress)(Download::State { index: plan.point.index, bytes });
        remove_other_files(directory, parts).map_err(&failed)?;
        let mut lacking = Vec::new();
        for part in parts {
            lacking.push(self.lacking_pieces(part, directory).await);
        }
        let mut pieces =
            plan.read(lacking.iter().flatten().map(|(_, piece)| (*piece).clone()).collect());
        for (part, lacking) in parts.iter().zip(lacking) {
            let path = directory.join(&part.name);
            let file = File::options().write(true).create(true).truncate(false).open(path);
            let file = file.map_err(&failed)?;
            for (offset, _) in lacking {
                let piece = pieces.try_next().await?.expect("each piece is read");
                file.write_all_at(&piece, offset).map_err(&failed)?;
                (self.progress)(Download::Received(piece.len() as u64));
            }
            let length = part.pieces.iter().map(|piece| piece.bytes).sum();
            file.set_len(length).and_then(|()| file.sync_all()).map_err(&failed)?;
            fault::point(Point::RestorePartWritten);
        }
        File::open(directory).and_then(|it| it.sync_all()).map_err(&failed)
    }

    /// The pieces that the file of a part does not have, with their offsets.
    async fn lacking_pieces<'p>(
        &self,
        part: &'p StoredPart,
        directory: &Path,
    ) -> Vec<(u64, &'p ObjectRef)> {
        // A file that cannot be opened lacks all pieces. If the cause lasts, writing them reports it.
        let file = File::open(directory.join(&part.name)).ok();
        let mut lacking = Vec::new();
        let mut offset = 0;
        for piece in &part.pieces {
            let is_there = file.as_ref().is_some_and(|file| {
                let mut stored = vec![0; piece.bytes as usize];
                file.read_exact_at(&mut stored, offset).is_ok()
                    && digest_of(&stored) == piece.digest
            });
            if is_there {
                (self.progress)(Download::Skipped(piece.bytes));
            } else {
                lacking.push((offset, piece));
            }
            offset += piece.bytes;
            // The same task shows the progress, and waits for signals.
            tokio::task::yield_now().await;
        }
        lacking
    }

    /// Downloads the packs, keeping those from an interrupted attempt. Returns the packs that it
    /// could not get.
    async fn packs(
        &self,
        plan: &Restore,
        db: &StateDb,
        data: &DataDir,
        mode: StorePacks,
    ) -> Result<BTreeSet<PackId>, Failure> {
        let disk: Arc<dyn Objects> =
            Arc::new(PackDirectory::open(data.path()).map_err(unwritable(data.path()))?);
        let mut places = std::collections::BTreeMap::from([(String::new(), disk.clone())]);
        for url in files::stores(&*db.view())?.used {
            match mode {
                StorePacks::Skip => None,
                StorePacks::Download => places.insert(url, disk.clone()),
                StorePacks::CopyFor(cluster) => places
                    .insert(url.clone(), Arc::new(Store::open(&files::packs_url(&url, cluster))?)),
            };
        }

        let download = async |id: PackId, row: PackRow, object: ObjectRef| {
            let name = id.to_string();
            let skip = || {
                (self.progress)(Download::Skipped(object.bytes));
                Ok(true)
            };
            let Some(place) = places.get(&row.store) else { return skip() };

            let is_there = if Arc::ptr_eq(place, &disk) {
                disk.get(&name, None).await?.is_some_and(|pack| digest_of(&pack) == object.digest)
            } else {
                place.contains(&name).await?
            };
            if is_there {
                return skip();
            }

            let Some(pack) = self.read_pack(plan, &object).await? else { return Ok(false) };
            place.put(&name, vec![pack], PutMode::Overwrite).await?;
            fault::point(Point::RestorePackWritten);
            Ok(true)
        };

        self.for_each_pack(plan, &*db.view(), download).await
    }

    /// Reads all packs, and returns those that are lost.
    pub async fn lost_packs(
        &self,
        plan: &Restore,
        view: &dyn View,
    ) -> Result<BTreeSet<PackId>, Failure> {
        let is_intact = async |_, _, object| Ok(self.read_pack(plan, &object).await?.is_some());
        self.for_each_pack(plan, view, is_intact).await
    }

    /// Calls `get` for each pack, and returns the lost packs. `get` returns false if its pack is
    /// lost.
    async fn for_each_pack(
        &self,
        plan: &Restore,
        view: &dyn View,
        get: impl AsyncFn(PackId, PackRow, ObjectRef) -> Result<bool, Failure>,
    ) -> Result<BTreeSet<PackId>, Failure> {
        let packs = plan.packs(view)?;
        if !self.allows_missing {
            packs.require_complete()?;
        }
        let RestoredPacks { stored, lacking, corrupt } = packs;
        let bytes = stored.iter().map(|(_, _, object)| object.bytes).sum();
        (self.progress)(Download::Packs { bytes });
        let results = stream::iter(stored).map(async |(id, row, object)| {
            let is_had = get(id, row, object).await?;
            Ok::<_, Failure>((!is_had).then_some(id))
        });
        let lost: Vec<_> = results.buffer_unordered(DOWNLOADS).try_collect().await?;
        Ok(lost.into_iter().flatten().chain(lacking).chain(corrupt).collect())
    }

    /// Reads a pack. Returns `None` if it is lost and `allows_missing` is set.
    async fn read_pack(
        &self,
        plan: &Restore,
        object: &ObjectRef,
    ) -> Result<Option<Bytes>, Failure> {
        let pack = if self.allows_missing {
            plan.read_if_intact(object).await?
        } else {
            Some(plan.store.read(object).await?)
        };
        (self.progress)(Download::Received(object.bytes));
        Ok(pack)
    }

    pub fn losses(
        &self,
        plan: &Restore,
        view: &dyn View,
        lost_packs: &BTreeSet<PackId>,
    ) -> Result<Losses, Failure> {
        Ok(Losses {
            objects: [self.corrupt_manifests(), plan.lost_objects()].concat(),
            unreached: plan.require_wanted().is_err().then(|| plan.wanted.clone()),
            files: files::incomplete_files(view, lost_packs)?,
        })
    }

    /// Like `init`, with the content of a backup. The caller must then call `adopt_profile`.
    pub async fn restore_cluster(
        &self,
        (manifest, plan): (BackupManifest, &mut Restore),
        (config, options): (&Config, &InitOptions),
        succession: Succession,
    ) -> Result<(Losses, LostTime, KeptRevocations), Failure> {
        if config.data.join("identity").exists() {
            let message = format!("{} contains a node", config.data.display());
            return Err(
                Failure::new(Code::AlreadyExists, message).hint("restore into an empty directory")
            );
        }
        let mut losses = Losses::default();
        let mut kept = KeptRevocations::default();
        let predecessor = predecessor(manifest.clone())?;
        let inherit = async |data: &DataDir, cluster| {
            let generation = data.next_generation().map_err(of_storage)?;
            let options = storage_options(config);
            let directory = data.generation(generation);
            let place = (directory.as_path(), &options);
            kept = KeptRevocations::find(self, manifest, plan.wanted.index, place).await?;
            let db = self.state(plan, &directory, &options).await?;
            kept.impose(&db)?;

            let mode = match succession {
                Succession::NewCluster { keeps_stores: false } => StorePacks::Download,
                _ => StorePacks::CopyFor(cluster),
            };
            let lost_packs = self.packs(plan, &db, data, mode).await?;
            losses = self.losses(plan, &*db.view(), &lost_packs)?;
            Ok(Inherited { generation, db, tail: Tail::default(), lost_packs })
        };
        let lost_time = predecessor.continue_in((config, options), succession, inherit).await?;
        match succession {
            Succession::TakeOver { .. } => kept.free_profile(options)?,
            // It has a new administrator, and all other clients need a new profile anyway.
            Succession::NewCluster { .. } => kept.keyless_clients.clear(),
        }
        Ok((losses, lost_time, kept))
    }

    /// Downloads the first state of an enrolled node into `DataDir::staged_state`, and its packs. After a failure,
    /// the node can still get everything from the other nodes. It waits for a backup whose state `has_node`.
    async fn stage(
        &self,
        config: &Config,
        data: &DataDir,
        has_node: fn(&State, NodeId) -> bool,
    ) -> Result<State, Failure> {
        let identity = Identity::load(&data.identity()).map_err(of_net)?;
        let manifest = self.manifest().await?;
        if manifest.cluster != identity.cluster().0[..] || !manifest.is_scheduled {
            return Err(Failure::new(
                Code::BackupNotFound,
                format!("this cluster writes no scheduled backups to {}", self.url),
            ));
        }

        let mut plan = self.plan(&Revision::Now).await?;
        // A state that is migrated here would differ from the cluster's.
        Release::THIS.require("the backup", plan.point.feature_level)?;
        let db = self.state(&mut plan, &data.staged_state(), &storage_options(config)).await?;
        self.packs(&plan, &db, data, StorePacks::Skip).await?;

        let began = Instant::now();
        let state = loop {
            self.plan(&Revision::Now).await?.replay(&db, FEATURES).await?;
            match State::load(&*db.view(), FEATURES)? {
                state if has_node(&state, identity.node()) => break state,
                _ if began.elapsed() > ENROLLMENT_WAIT => {
                    return Err(Failure::new(
                        Code::BackupNotFound,
                        "no backup was written since this node has joined",
                    ));
                }
                _ => tokio::time::sleep(ENROLLMENT_POLL).await,
            }
        };

        db.flush().and_then(|()| db.close()).map_err(StateError::from)?;
        Ok(state)
    }

    /// Gives an enrolled node its first state and its packs before it runs. Returns the index of
    /// that state, or `None` if the node has run before.
    pub async fn bootstrap(&self, config: &Config) -> Result<Option<Index>, Failure> {
        let data = open_data(config)?;
        if !lacks_state(&data) || create_joiner(&data, &storage_options(config), &silent()).is_err()
        {
            return Ok(None);
        }
        let is_enrolled = |state: &State, node| state.register().keyring.node(node).is_some();
        let state = self.stage(config, &data, is_enrolled).await?;
        let generation = data.take_staged_state().map_err(of_storage)?;
        let index = state.applied();
        let term = state.applied_term();
        let start = LogStart { index, term };
        let hard_state = HardState { term, vote: 0, commit: index };
        data.raise_feature_level(state.feature_level()).map_err(of_storage)?;
        // The start of the node completes the install.
        let id = SnapshotId::of(format!("backup at index {index}").as_bytes());
        data.begin_install(&InstallPlan { id, start, hard_state, generation })
            .map_err(of_storage)?;
        Ok(Some(index))
    }
}

/// A backup from which a new node takes its first state.
pub struct FirstBackup {
    pub url: String,
    pub key: Vec<u8>,
}

pub(super) fn lacks_state(data: &DataDir) -> bool {
    let has_none = matches!((data.install_plan(), data.current_generation()), (Ok(None), Ok(None)));
    has_none && data.raft().exists()
}

impl FirstBackup {
    /// Like `BackupReader::bootstrap`, for a node that runs. It logs the result.
    pub(super) async fn pull(&self, host: Arc<dyn Host>, config: &Config, data: &DataDir) {
        let Some(pull) = BackupPull::begin(&host, &self.url) else { return };
        let download = async {
            let progress = |step| pull.note(step);
            let reader = BackupReader::open(&self.url, &self.key, &progress)?;
            // raft-rs refuses a snapshot without its receiver.
            let is_member = |state: &State, node| state.conf_state().contains(node);
            reader.stage(config, data, is_member).await.map(drop)
        };
        let result = pull.run(download).await;
        pull.end(&result);
        info!(host.logger(), "{}", FirstBackup::news(&self.url, result));
    }

    /// A human-readable summary of the result.
    pub fn news(url: &str, result: Result<Index, impl Display>) -> String {
        match result {
            Ok(index) => format!("took the state at index {index} and its files from {url}"),
            Err(error) => {
                format!(
                    "the node gets its data from the other nodes instead of the backup: {error}"
                )
            }
        }
    }
}
