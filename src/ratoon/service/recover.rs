//! Builds a new node from a survivor of permanent quorum loss. It works on a checkpoint; see
//! `storage/recovery.rs`.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use ratoon_api::fault::{self, Point};
use ratoon_api::objects::{Objects, PutMode};
use ratoon_core::FEATURES;
use ratoon_core::features::recovery::epochs::Tail;
use ratoon_core::features::recovery::{Survivor, replay_log};
use ratoon_core::features::{backups, files};
use ratoon_core::store::{StateError, read};
use ratoon_model::kv::View;
use ratoon_model::log::LogStore;
use ratoon_model::pack::PackId;
use ratoon_model::proto::internal::v1::Authority;
use ratoon_model::storage::{Generations, LogStorage, StateStorage, StorageError};
use ratoon_model::types::{
    ClusterId, Code, CollectionName, Failure, Index, LostTime, NodeId, Term, UnixTime,
};
use ratoon_net::{CertificateAuthority, Identity, NetError};
use ratoon_storage::objects::{PackDirectory, Store};
use ratoon_storage::{DataDir, RaftLog, RecoveryDirectory, Remains, StateDb};
use slog::{Discard, Logger, o};

use super::failure::{of_net, of_storage};
use super::others::{OldNodes, OtherTakeOvers, survey};
use super::succession::{Inherited, Predecessor, Succession};
use super::{BackupReader, InitOptions, open_data, storage_options};
use crate::config::Config;

/// What a survivor has, after its whole Raft log is applied.
pub struct Findings {
    pub cluster: ClusterId,
    /// The survivor's id; `None` if its identity is missing or corrupt, in which case it cannot
    /// take over.
    pub node: Option<NodeId>,
    pub voters: Vec<u64>,
    /// See `Keyring::epoch`.
    pub epoch: Index,
    /// The node or a backup shows that another cluster has taken over already.
    pub is_replaced: bool,
    /// The term of its last entry.
    pub term: Term,
    pub index: Index,
    pub unix_time: UnixTime,
    /// The survivor's commit index. The entries after it were not known to be committed.
    pub committed: Index,
    /// Why its Raft log may have lost entries.
    pub log_corruption: Option<String>,
    /// Why rows of its state may be missing or wrong.
    pub state_corruption: Option<String>,
    /// Unreachable object stores, with the reason.
    pub unchecked_stores: Vec<String>,
    pub incomplete_files: Vec<(CollectionName, Bytes)>,
    pub later_backups: Vec<LaterBackup>,
}

/// A backup that has more than the survivor knows to be committed.
pub struct LaterBackup {
    pub url: String,
    /// The index of its last restore point.
    pub index: Index,
    pub unix_time: UnixTime,
    /// The backup's epoch. It is above the survivor's if another cluster has taken over.
    pub epoch: Index,
}

/// A recovery that has changed nothing yet.
pub struct Recovery {
    pub findings: Findings,
    db: StateDb,
    generation: u64,
    tail: Tail,
    lost_packs: BTreeSet<PackId>,
    authorities: Vec<Authority>,
    /// The recovery's working directory. It and `locked` must be dropped last, in this order.
    work: RecoveryDirectory,
    locked: Arc<DataDir>,
}

fn unusable(problem: &str) -> Failure {
    Failure::new(Code::NotReady, problem).hint("use another survivor, or restore a backup")
}

fn load_identity(data: &DataDir) -> Result<Option<Identity>, Failure> {
    match Identity::load(&data.identity()) {
        Err(NetError::IdentityMissing { .. }) if data.is_unfinished() => {
            Err(unusable("`init` has not finished this node"))
        }
        Err(NetError::IdentityMissing { .. } | NetError::IdentityCorrupt { .. }) => Ok(None),
        loaded => loaded.map(Some).map_err(of_net),
    }
}

fn authority(view: &dyn View, identity: Option<&Identity>) -> Result<Option<Authority>, Failure> {
    let Some(identity) = identity else { return Ok(None) };
    let (_, keyring) = read::cluster(view)?;
    if keyring.is_removed(identity.node()) {
        return Ok(None);
    }
    let secret = CertificateAuthority::open(&keyring, identity).map_err(of_net)?.secret();
    let endpoints = read::nodes(view)?.into_iter().map(|node| node.addresses.api).collect();
    Ok(Some(Authority { keyring: Some(keyring), secret: secret.to_vec().into(), endpoints }))
}

fn packs_in(data: &Path) -> Result<PackDirectory, Failure> {
    PackDirectory::open(data)
        .map_err(|error| of_storage(StorageError::io_at("opening", data)(error)))
}

/// The packs that are neither on the disk nor in their object store, and the stores that cannot be listed.
async fn find_lost_packs(
    view: &dyn View,
    cluster: ClusterId,
    disk: &PackDirectory,
) -> Result<(BTreeSet<PackId>, Vec<String>), Failure> {
    let mut lost = BTreeSet::new();
    let mut unchecked = Vec::new();
    for store in [String::new()].into_iter().chain(files::stores(view)?.used) {
        let names = match &*store {
            "" => Ok(disk.list("").await?),
            url => async { Store::open(&files::packs_url(url, cluster))?.list("").await }.await,
        };
        let found: BTreeSet<_> = match names {
            Ok(names) => names.iter().filter_map(|name| PackId::from_name(name)).collect(),
            Err(failure) => {
                unchecked.push(failure.message);
                continue;
            }
        };
        let absent = files::packs(view, |id, row| row.store == store && !found.contains(&id))?;
        lost.extend(absent.into_iter().map(|(id, _)| id));
    }
    Ok((lost, unchecked))
}

/// The backups with a restore point after the index `committed`. The survivor's own entries after
/// that index may differ from theirs. Adds unreachable stores to `unchecked`.
async fn find_later_backups(
    view: &dyn View,
    committed: Index,
    unchecked: &mut Vec<String>,
) -> Result<Vec<LaterBackup>, Failure> {
    let mut later = Vec::new();
    for backup in backups::list(view, read::time(view)?)? {
        let key = backups::destination(view, &backup.url)?.key;
        match async { BackupReader::open(&backup.url, &key, &|_| ())?.manifest().await }.await {
            Ok(manifest) => {
                let point = manifest.points.last().filter(|point| point.index > committed);
                later.extend(point.map(|point| LaterBackup {
                    url: backup.url,
                    index: point.index,
                    unix_time: UnixTime::from_millis(point.unix_ms),
                    epoch: manifest.epoch(),
                }));
            }
            Err(failure) => unchecked.push(failure.message),
        }
    }
    Ok(later)
}

/// Puts the node that `Recovery::build` has made in its place. Returns where the old one is now.
pub fn complete_recovery(config: &Config) -> Result<PathBuf, Failure> {
    let data = open_data(config)?;
    Ok(ratoon_storage::last_old_node(data.path()).map_err(of_storage)?.unwrap_or_default())
}

/// Rolls back the last recovery, or completes a rollback that was interrupted. Returns where the
/// recovered node is now. `is_forced`: even if that node has run.
pub fn undo_recovery(config: &Config, is_forced: bool) -> Result<PathBuf, Failure> {
    let nothing = || {
        let message = format!("{} has no node from before a recovery", config.data.display());
        Failure::new(Code::InvalidArgument, message).hint("nothing was changed; check --data")
    };
    if !config.data.exists() {
        return Err(nothing());
    }
    let was_interrupted = ratoon_storage::is_undo_due(&config.data);
    let data = open_data(config)?;
    if !was_interrupted {
        let old = ratoon_storage::last_old_node(data.path()).map_err(of_storage)?;
        let old = old.filter(|old| old.join("identity").exists()).ok_or_else(nothing)?;
        if !is_forced {
            require_unused(&data, config)?;
        }
        ratoon_storage::undo_recovery(&data, &old).map_err(of_storage)?;
    }
    Ok(ratoon_storage::last_undone_node(data.path()).map_err(of_storage)?.unwrap_or_default())
}

/// Fails if the recovered node has run, which shows as a vote or as entries in its Raft log.
fn require_unused(data: &DataDir, config: &Config) -> Result<(), Failure> {
    let options = storage_options(config);
    let databases = ratoon_storage::Shared::new(&options, Logger::root(Discard, o!()));
    databases.stop_waiting();
    let (log, _) = RaftLog::open(&data.raft(), &databases, &options).map_err(of_storage)?;
    if log.last_index() == log.start().index && log.hard_state().vote == 0 {
        return Ok(());
    }
    let message = "the recovered node has run: it may have writes, and clients that trust only it";
    Err(Failure::new(Code::InvalidArgument, message).hint("pass --force to undo it all the same"))
}

impl Recovery {
    /// Locks the directory, and applies the whole Raft log to a checkpoint of the state.
    pub async fn inspect(config: &Config) -> Result<Recovery, Failure> {
        if !config.data.join("state").exists() {
            return Err(unusable(&format!("{} contains no node", config.data.display())));
        }

        let locked = open_data(config)?;
        let options = storage_options(config);
        let identity = load_identity(&locked)?;
        let work = RecoveryDirectory::begin(&locked).map_err(of_storage)?;
        let old = DataDir::open(&work.old()).map_err(of_storage)?;

        let databases = ratoon_storage::Shared::new(&options, Logger::root(Discard, o!()));
        databases.stop_waiting();
        ratoon_storage::raise_open_files_max();
        let remains = Remains::open(&old, &databases, &options).map_err(|error| {
            if error.is_corruption() {
                unusable(&format!("the state cannot be opened: {error}"))
            } else {
                of_storage(error)
            }
        })?;
        let Remains { generation, db, state_corruption, log, log_corruption } =
            remains.ok_or_else(|| unusable("this node has no state yet, or has lost it"))?;

        // The operator knows the files by their own names, not by those of the copy.
        let named = |corruption: String| {
            corruption.replace(&*work.old().to_string_lossy(), &config.data.to_string_lossy())
        };
        let state_corruption = state_corruption.map(named);
        let unreadable = |failure: Failure| match &state_corruption {
            Some(corruption) => {
                unusable(&format!("the state is too corrupt to be used: {corruption}"))
            }
            None => failure,
        };

        let before = authority(&*db.view(), identity.as_ref()).map_err(unreadable)?;
        let replayed = match &log {
            Some(log) => replay_log(&db, log, FEATURES),
            None => Survivor::without_log(&*db.view()),
        };
        let Survivor { term, index, tail, corruption } = replayed.map_err(unreadable)?;
        fault::point(Point::RecoveryReplayed);

        let view = db.view();
        // The last entries may remove this node, or rotate the authority without the others knowing.
        let authorities: Vec<_> =
            authority(&*view, identity.as_ref())?.into_iter().chain(before).collect();
        if identity.is_some() && authorities.is_empty() {
            return Err(unusable("this node was removed from its cluster"));
        }

        let (cluster, _) = read::cluster(&*view)?;
        let (lost_packs, mut unchecked_stores) =
            find_lost_packs(&*view, cluster, &packs_in(&work.new_node())?).await?;
        let committed = tail.after.unwrap_or(index);
        let later_backups = find_later_backups(&*view, committed, &mut unchecked_stores).await?;

        let (_, keyring) = read::cluster(&*view)?;
        let epoch = keyring.epoch();
        let is_successor = |other| other > epoch && !keyring.rivals().contains(&other);
        let findings = Findings {
            cluster,
            node: identity.as_ref().map(Identity::node),
            voters: read::conf_state(&*view)?.voters,
            epoch,
            is_replaced: locked.is_replaced()
                || later_backups.iter().any(|backup| is_successor(backup.epoch)),
            term,
            index,
            unix_time: read::time(&*view)?.unix,
            committed,
            log_corruption: corruption.or(log_corruption).map(named),
            state_corruption: state_corruption.or(old
                .saved_corruption()
                .map_err(of_storage)?
                .map(|corruption| corruption.reason)),
            unchecked_stores,
            incomplete_files: files::incomplete_files(&*view, &lost_packs)?,
            later_backups,
        };

        Ok(Recovery { findings, db, generation, tail, lost_packs, authorities, work, locked })
    }

    /// What `build` would return for a takeover.
    pub async fn lost_time(&self) -> Result<LostTime, Failure> {
        let view = self.db.view();
        let Some(newest) = self.authorities.first() else { return Ok(LostTime::default()) };
        let old_nodes = OldNodes::probe(self.findings.cluster, &self.authorities).await;
        survey(&*view, &old_nodes, &OtherTakeOvers::find(&*view, newest).await?)
    }

    /// Builds the new node. The next `DataDir::open` puts it in the place of the old one.
    pub async fn build(
        self,
        config: &Config,
        options: &InitOptions,
        succession: Succession,
    ) -> Result<LostTime, Failure> {
        let Recovery { findings, db, generation, tail, lost_packs, authorities, work, locked } =
            self;
        let Findings { cluster, index: last_index, .. } = findings;
        if findings.node.is_none() {
            if let Succession::TakeOver { .. } = succession {
                let failure =
                    Failure::new(Code::Corrupt, "a takeover needs the identity of the node");
                return Err(failure.hint("restore `identity` from a copy, or omit --take-over to get a new cluster with all data"));
            }
            ratoon_storage::mark_as_node(&locked).map_err(of_storage)?;
        }

        let inherit = async |data: &DataDir, _| {
            if let Succession::NewCluster { .. } = succession {
                download_packs(&*db.view(), cluster, &lost_packs, &packs_in(data.path())?).await?;
            }
            db.flush().and_then(|()| db.close()).map_err(StateError::from)?;
            let from = DataDir::unlocked(&work.old()).generation(generation);
            let generation = data.adopt_state(&from).map_err(of_storage)?;
            let options = storage_options(config);
            let databases = ratoon_storage::Shared::new(&options, Logger::root(Discard, o!()));
            databases.stop_waiting();
            let db = StateDb::open(&data.generation(generation), &databases, &options);
            Ok(Inherited { generation, db: db.map_err(of_storage)?, tail, lost_packs })
        };

        let staged = Config { data: work.new_node(), ..config.clone() };
        let predecessor = Predecessor { cluster, authorities, last_index, is_restored: false };
        predecessor.continue_in((&staged, options), succession, inherit).await
    }
}

/// A new cluster must not share the old one's directory in an object store: the old one deletes
/// packs there.
async fn download_packs(
    view: &dyn View,
    old: ClusterId,
    lost: &BTreeSet<PackId>,
    disk: &PackDirectory,
) -> Result<(), Failure> {
    for url in files::stores(view)?.used {
        let store = Store::open(&files::packs_url(&url, old))?;
        for (id, _) in files::packs(view, |id, row| row.store == url && !lost.contains(&id))? {
            let name = id.to_string();
            let gone = || Failure::new(Code::StoreFailed, format!("{url} no longer has {name}"));
            let pack = store.get(&name, None).await?.ok_or_else(gone)?;
            disk.put(&name, vec![pack], PutMode::Overwrite).await?;
        }
    }
    Ok(())
}
