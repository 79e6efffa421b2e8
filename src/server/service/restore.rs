//! Turns a backup into files: the only node of a new cluster, the first state of a joining node, or a
//! temporary state from which collections are read.

use std::io::Write;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::{StreamExt, TryStreamExt, stream};
use slog::{Discard, Logger, o};

use super::failure::{of_net, of_node, of_storage};
use super::{InitOptions, Initialized, create_cluster, open_data, storage_options};
use crate::config::Config;
use crate::net::Identity;
use crate::node::{create_joiner, make_first};
use crate::objects::{Encrypted, PackDirectory, Store};
use crate::storage::{self, DataDir, StateDb};
use ratoon_core::backup::{ObjectSnapshotStore, Restore};
use ratoon_core::fault::{self, Point};
use ratoon_core::files::digest_of;
use ratoon_core::manifest::is_part_name;
use ratoon_core::objects::{Objects, PutMode};
use ratoon_core::proto::internal::v1::BackupManifest;
use ratoon_core::raft::{HardState, InstallPlan, LogStart};
use ratoon_core::state::{Genesis, State, StateError, backups, files};
use ratoon_core::storage::{Generations, StateStorage, StorageError};
use ratoon_core::types::{ClusterId, Code, Digest, Failure, Index, Moment};

/// Packs that are downloaded at a time.
const DOWNLOADS: usize = 4;
/// How long a joining node waits for a backup that contains it, and how often it looks.
const ENROLLMENT_WAIT: Duration = Duration::from_secs(120);
const ENROLLMENT_POLL: Duration = Duration::from_secs(1);

/// The backups at one URL. `progress` gets the size of each downloaded object.
pub struct BackupReader<'a> {
    url: String,
    store: ObjectSnapshotStore,
    progress: &'a dyn Fn(u64),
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

fn unwritable(path: &Path) -> impl Fn(std::io::Error) -> Failure {
    move |error| of_storage(StorageError::io_at("writing", path)(error))
}

impl<'a> BackupReader<'a> {
    pub fn open(url: &str, key: &[u8], progress: &'a dyn Fn(u64)) -> Result<Self, Failure> {
        let store = ObjectSnapshotStore(Arc::new(Encrypted::open(url, key, Arc::default())?));
        Ok(BackupReader { url: url.to_owned(), store, progress })
    }

    pub async fn manifest(&self) -> Result<BackupManifest, Failure> {
        self.store.newest(0).await?.ok_or_else(|| {
            Failure::new(Code::BackupNotFound, format!("there is no backup at {}", self.url))
        })
    }

    pub async fn plan(&self, moment: &Moment) -> Result<Restore, Failure> {
        Restore::plan(&self.store, &self.manifest().await?, moment).await
    }

    /// Builds the state of a restore point in a new directory.
    pub async fn state(
        &self,
        plan: &Restore,
        directory: &Path,
        options: &storage::Options,
    ) -> Result<StateDb, Failure> {
        let failed = unwritable(directory);
        std::fs::create_dir(directory).map_err(&failed)?;
        let mut pieces =
            plan.read(plan.parts().iter().flat_map(|part| part.pieces.clone()).collect());
        for part in plan.parts() {
            if !is_part_name(&part.name) {
                return Err(Failure::new(
                    Code::Corrupt,
                    "the backup has a file with an invalid name",
                ));
            }
            let mut file =
                std::fs::File::create_new(directory.join(&part.name)).map_err(&failed)?;
            let mut own = pieces.by_ref().take(part.pieces.len());
            while let Some(piece) = own.try_next().await? {
                file.write_all(&piece).map_err(&failed)?;
                (self.progress)(piece.len() as u64);
            }
            file.sync_all().map_err(&failed)?;
            fault::point(Point::RestorePartWritten);
        }
        std::fs::File::open(directory).and_then(|it| it.sync_all()).map_err(&failed)?;
        let databases = storage::Shared::new(options, silent());
        databases.stop_waiting();
        storage::raise_open_files_max();
        let db = StateDb::open(directory, &databases, options).map_err(of_storage)?;
        plan.replay(&db).await.map(|()| db)
    }

    /// Keeps what an interrupted attempt has downloaded. Returns how many packs the cluster had lost.
    async fn packs(
        &self,
        plan: &Restore,
        db: &StateDb,
        data: &DataDir,
        mode: StorePacks,
    ) -> Result<u64, Failure> {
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
        let (packs, lost) = plan.packs(&*db.view())?;
        let downloads = stream::iter(packs).map(async |(id, row, object)| {
            let (name, Some(place)) = (id.to_string(), places.get(&row.store)) else {
                return Ok(());
            };
            if disk.get(&name, None).await?.is_none_or(|it| digest_of(&it) != object.digest)
                || !Arc::ptr_eq(place, &disk)
            {
                place.put(&name, vec![plan.store.read(&object).await?], PutMode::Overwrite).await?;
                fault::point(Point::RestorePackWritten);
            }
            (self.progress)(object.bytes);
            Ok::<_, Failure>(())
        });
        downloads.buffer_unordered(DOWNLOADS).try_collect::<()>().await.map(|()| lost)
    }

    /// Like `init`, with the content of a backup. Also returns how many packs the old cluster had lost.
    pub async fn restore_cluster(
        &self,
        plan: &Restore,
        config: &Config,
        options: &InitOptions,
        keeps_stores: bool,
    ) -> Result<(Initialized, u64), Failure> {
        if config.data.join("identity").exists() {
            let message = format!("{} contains a node", config.data.display());
            return Err(
                Failure::new(Code::AlreadyExists, message).hint("restore into an empty directory")
            );
        }
        let mut lost = 0;
        let fill = async |data: &DataDir, genesis: &Genesis| {
            let (generation, options) =
                (data.next_generation().map_err(of_storage)?, storage_options(config));
            let db = self.state(plan, &data.generation(generation), &options).await?;
            let mode = if keeps_stores {
                StorePacks::CopyFor(genesis.cluster)
            } else {
                StorePacks::Download
            };
            lost = self.packs(plan, &db, data, mode).await?;
            let batch = backups::refound(&*db.view(), genesis, keeps_stores)?;
            db.write(&batch).map_err(StateError::from)?;
            make_first(data, generation, db, &options).map_err(of_node)
        };
        let created = create_cluster(config, options, fill).await?;
        Ok((created, lost))
    }

    /// Gives an enrolled node its first state and its packs. Returns their index; None: the node has run
    /// before. After a failure, the node can still get everything from the other nodes.
    pub async fn bootstrap(&self, config: &Config) -> Result<Option<Index>, Failure> {
        let (data, options) = (open_data(config)?, storage_options(config));
        let is_new = data.raft().exists() && data.install_plan().map_err(of_storage)?.is_none();
        if !is_new || create_joiner(&data, &options, &silent()).is_err() {
            return Ok(None);
        }
        let (identity, manifest) =
            (Identity::load(&data.identity()).map_err(of_net)?, self.manifest().await?);
        if manifest.cluster != identity.cluster().0[..] || !manifest.is_scheduled {
            return Err(Failure::new(
                Code::BackupNotFound,
                format!("this cluster writes no scheduled backups to {}", self.url),
            ));
        }
        let (plan, generation) =
            (self.plan(&Moment::Now).await?, data.next_generation().map_err(of_storage)?);
        let db = self.state(&plan, &data.generation(generation), &options).await?;
        self.packs(&plan, &db, &data, StorePacks::Skip).await?;
        let began = Instant::now();
        let state = loop {
            self.plan(&Moment::Now).await?.replay(&db).await?;
            match State::load(&*db.view())? {
                state if state.register().keyring.node(identity.node()).is_some() => break state,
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
        let (index, term) = (state.applied(), state.applied_term());
        let (start, hard_state) =
            (LogStart { index, term }, HardState { term, vote: 0, commit: index });
        // The start of the node completes the install.
        let id = Digest::of(&plan.point.fingerprint);
        data.begin_install(&InstallPlan { id, start, hard_state, generation })
            .map_err(of_storage)?;
        Ok(Some(index))
    }
}
