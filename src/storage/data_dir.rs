//! The data directory of a node: its lock, the current generation of the state, and the replacement
//! of the state by a snapshot.
//!
//! ```text
//! DATA/
//!   LOCK                 locked by the running process (flock)
//!   LEVEL                the feature level; a release without it refuses the directory, and changes nothing
//!   JOINING              the key of a node whose join has not finished
//!   SEEDS                addresses and keys of the other nodes, for a start without a readable state
//!   EVENTS               recent events, for operators; may be deleted
//!   LINEAGE              the last starts of this node, and how far it has seen the others get
//!   CLEAN                the node was stopped gracefully, and has read all its data since its last crash
//!   raft/                the Raft log; `init` creates it after the first state
//!   raft.witness         see `witness.rs`
//!   raft.lost/           a corrupt log, until a leader has refilled the new one
//!   identity/            0700; created last: if it exists, the node is complete
//!   state/<generation>/  one state database each
//!   state/CURRENT        the live generation
//!   state/PLAN           an install in progress
//!   state/<generation>/CORRUPT   what the node knows about corruption of this state
//!   state/rebuilt-<index>/       the copy of a state that has lost a file, until the next start
//!   state/replaced/      the last state that a majority or an operator has overruled; may be deleted
//!   state/rebuilding/    the state that a repair is staging
//!   state/scratch/       unfinished work, deleted at each start
//!   snapshots/  incoming/
//!   clients/             certificates of new administrators, which the node registers
//!   RESERVE              disk space that the node uses when the disk is full
//!   UNFINISHED           `init` has not created the whole state yet
//!   LOST                 the log may lack acknowledged entries, so this node does not vote
//!   REMOVED              the cluster has removed this node, which never starts again
//!   REPLACED             another cluster has taken over, so this node never starts again
//!   migrating/           see `migrated.rs`
//!   recovering/  before-recovery-<N>/   see `recovery.rs`
//! ```
//!
//! `Generations` documents how an install uses CURRENT and PLAN. A corrupt file here is an error
//! for the operator: it never causes the deletion of a state.

use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, chown};
use std::path::{Path, PathBuf};

use parking_lot::Mutex;
use prost::Message;
use ratoon_api::fault::{self, Point};
use ratoon_model::codec::rows;
use ratoon_model::codec::{
    INSTALL_PLAN_BYTES_MAX, decode_install_plan, encode_install_plan, frame, keys, local,
};
use ratoon_model::limits::{COPIED_EVENTS_MAX, EVENT_TEXT_BYTES_MAX, EVENTS_MAX};
use ratoon_model::log::InstallPlan;
use ratoon_model::proto::internal::v1::corruption::Cause;
use ratoon_model::proto::internal::v1::{Corruption, EventLog, LineageRecord};
use ratoon_model::proto::v1::ClusterEvent;
use ratoon_model::storage::{Generations, StorageError};
use ratoon_model::types::{FeatureLevel, FeatureLevels, Index, Node, NodeId, Register, Release};
use rustix::fs::{FlockOperation, StatVfs, flock, statvfs};

use super::{TORN_FILE, durable_file, lineage_file};

/// A data directory, exclusively locked unless it is only read.
#[derive(Debug)]
pub struct DataDir {
    path: PathBuf,
    /// The locks are held as long as these files are open.
    _locks: Vec<File>,
    /// Held while EVENTS or LINEAGE is replaced. A shutdown saves them while a slow disk may still
    /// delay the job that saves them, and both use the same temporary file.
    saving: Mutex<()>,
}

pub(super) const IDENTITY: &str = "identity";
/// The files and directories that belong to one node besides its identity. The rest belongs to the
/// machine: the settings, the lock, the reserve, and whatever the operator keeps here.
pub(super) const NODE_FILES: [&str; 23] = [
    "identity.partial",
    "raft",
    "raft.creating",
    "raft.witness",
    "raft.lost",
    "state",
    "snapshots",
    "incoming",
    "packs",
    "cache",
    "clients",
    "LEVEL",
    "SEEDS",
    "EVENTS",
    "EVENTS.tmp",
    "LINEAGE",
    "LINEAGE.tmp",
    "JOINING",
    "CLEAN",
    "UNFINISHED",
    "LOST",
    "REMOVED",
    "REPLACED",
];

const NEW_LOG: &str = "raft.new";

const CURRENT_PLACE: &[u8] = b"current generation";
const CURRENT_VERSION: u8 = 1;
const CURRENT_BYTES_MAX: usize = 64;

/// The key that the checksum of the file LEVEL covers. Every release must be able to read this
/// file, so its format never changes.
const LEVEL_PLACE: &[u8] = b"feature level";
const LEVEL_VERSION: u8 = 1;
/// The lowest level of a directory with these files, whatever the level of its cluster. Releases
/// without it would take the Raft log for lost.
pub const LAYOUT_LEVEL: FeatureLevel = 5;
const LEVEL_BYTES_MAX: usize = 64;

const LOST_BYTES_MAX: usize = 64 * 1024;
const CORRUPT_BYTES_MAX: usize = 64 * 1024;
const REBUILT_PREFIX: &str = "rebuilt-";

/// A disk counts as full if it can hold fewer than this many more files.
const FREE_FILES_MIN: u64 = 1_000;

const JOINING_BYTES_MAX: usize = 4096;

const EVENTS_PLACE: &[u8] = b"events";
const EVENTS_VERSION: u8 = 1;
const EVENTS_BYTES_MAX: usize = (EVENTS_MAX + COPIED_EVENTS_MAX) * 4 * EVENT_TEXT_BYTES_MAX;

const SEEDS_KEY: &[u8] = b"seeds";
const SEEDS_VERSION: u8 = 4;
const SEEDS_BYTES_MAX: usize = 2 * 1024 * 1024;

impl DataDir {
    /// Opens and locks the data directory at `path`; creates missing subdirectories. Fails with
    /// `InUse` if another process, or another `DataDir` in this process, holds the lock, and with
    /// `Unsupported` if this release lacks its feature level.
    pub fn open(path: &Path) -> Result<DataDir, StorageError> {
        // A refused directory must stay as it is, without a new lock file.
        DataDir::unlocked(path).require_supported()?;
        let directory = DataDir::open_at_any_level(path)?;
        // The last holder of the lock may have raised the level meanwhile.
        directory.require_supported()?;
        directory.adopt_migrated()?;
        Ok(directory)
    }

    /// Like `open`, for a migration.
    pub fn open_at_any_level(path: &Path) -> Result<DataDir, StorageError> {
        // Only the node's user may read records, whatever the umask. Existing directories keep
        // their mode.
        DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(path)
            .map_err(StorageError::io_at("creating", path))?;

        let lock_path = path.join("LOCK");
        let lock = OpenOptions::new()
            .write(true)
            .create(true)
            .truncate(false)
            .open(&lock_path)
            .map_err(StorageError::io_at("opening", &lock_path))?;
        match flock(&lock, FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => {}
            Err(rustix::io::Errno::WOULDBLOCK) => {
                return Err(StorageError::InUse { path: path.to_owned() });
            }
            Err(errno) => return Err(StorageError::io_at("locking", &lock_path)(errno.into())),
        }

        // Also lock the directory itself, because that lock holds even if LOCK is deleted. Not
        // every file system can lock a directory.
        let itself = File::open(path).map_err(StorageError::io_at("opening", path))?;
        if flock(&itself, FlockOperation::NonBlockingLockExclusive)
            == Err(rustix::io::Errno::WOULDBLOCK)
        {
            return Err(StorageError::InUse { path: path.to_owned() });
        }

        let directory = DataDir { _locks: vec![itself, lock], ..DataDir::unlocked(path) };

        super::recovery::swap(path)?;
        directory.adopt_new_log()?;
        for (subdirectory, mode) in [
            (directory.state(), 0o755),
            (directory.snapshots(), 0o755),
            (directory.incoming(), 0o755),
        ] {
            make_directory(&subdirectory, mode)?;
        }

        durable_file::sync_directory(path)?;
        durable_file::sync_parent(path)?;
        fault::fail(Point::DataDirectoryMade).map_err(StorageError::io_at("laying out", path))?;
        Ok(directory)
    }

    /// Fails if this release lacks the feature level of the directory.
    pub fn require_supported(&self) -> Result<(), StorageError> {
        let Some(level) = self.feature_level()? else { return Ok(()) };
        let levels = FeatureLevels { lowest: LAYOUT_LEVEL, ..Release::THIS.levels };
        Release { levels, ..Release::THIS }
            .require(self.path.display(), level)
            .map_err(StorageError::Unsupported)
    }

    /// The data directory at `path`, for reading only: a node may run in it.
    pub fn unlocked(path: &Path) -> DataDir {
        DataDir { path: path.to_owned(), _locks: Vec::new(), saving: Mutex::new(()) }
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Keys and certificates of the node; mode 0700.
    pub fn identity(&self) -> PathBuf {
        self.path.join(IDENTITY)
    }

    /// Directory of the Raft log; absent until the log is created.
    pub fn raft(&self) -> PathBuf {
        self.path.join("raft")
    }

    pub fn snapshots(&self) -> PathBuf {
        self.path.join("snapshots")
    }

    /// Snapshots being pulled.
    pub fn incoming(&self) -> PathBuf {
        self.path.join("incoming")
    }

    /// The database that a pull of key ranges or of a backup builds. It is the only entry of its parent.
    pub fn staged_state(&self) -> PathBuf {
        self.incoming().join("ranges/state")
    }

    /// Makes the staged state the next generation, and returns the number of that generation.
    pub fn take_staged_state(&self) -> Result<u64, StorageError> {
        let generation = self.next_generation()?;
        durable_file::rename(&self.staged_state(), &self.generation(generation))?;
        Ok(generation)
    }

    /// Directory of one generation of the state.
    pub fn generation(&self, generation: u64) -> PathBuf {
        self.state().join(generation.to_string())
    }

    /// A new directory on the disk of the state. It is deleted when it is dropped, or at the next start.
    pub fn scratch(&self) -> Result<tempfile::TempDir, StorageError> {
        let parent = self.state().join("scratch");
        make_directory(&parent, 0o700)?;
        tempfile::tempdir_in(&parent).map_err(StorageError::io_at("writing to", &parent))
    }

    /// Where a repair builds its state.
    pub fn rebuilding(&self) -> PathBuf {
        self.state().join("rebuilding")
    }

    /// Makes the closed state in `directory` the state that the next start uses.
    pub fn finish_rebuild(&self, directory: &Path, index: Index) -> Result<(), StorageError> {
        durable_file::sync_directory(directory)?;
        durable_file::rename(directory, &self.rebuilt(index))
    }

    /// Deletes a state, unless it was outvoted or overruled. Such a state is moved to
    /// `state/replaced`, because the majority of the replicas or the operator may have been wrong.
    fn retire(&self, generation: &Path) -> Result<(), StorageError> {
        if read_corruption(generation)?
            .is_none_or(|corruption| corruption.cause() == Cause::Unreadable)
        {
            return durable_file::remove_directory(generation);
        }
        let replaced = self.state().join("replaced");
        durable_file::remove_directory(&replaced)?;
        durable_file::rename(generation, &replaced)
    }

    fn rebuilt(&self, index: Index) -> PathBuf {
        self.state().join(format!("{REBUILT_PREFIX}{index}"))
    }

    pub(super) fn live(&self) -> Result<PathBuf, StorageError> {
        Ok(self.generation(self.current_generation()?.unwrap_or(0)))
    }

    /// Removes the scratch files and the marker of a clean shutdown. Returns whether the last run
    /// has ended with `mark_clean`.
    pub fn begin_run(&self) -> Result<bool, StorageError> {
        durable_file::remove_directory(&self.state().join("scratch"))?;
        let was_clean = self.clean().exists();
        durable_file::remove(&self.clean()).map(|()| was_clean)
    }

    pub fn mark_clean(&self) -> io::Result<()> {
        File::create(self.clean()).map(drop)
    }

    fn clean(&self) -> PathBuf {
        self.path.join("CLEAN")
    }

    /// The numbers in the names of `state/` that have this prefix, sorted.
    fn numbered(&self, prefix: &str) -> Result<Vec<u64>, StorageError> {
        let state = self.state();
        let entries = fs::read_dir(&state).map_err(StorageError::io_at("listing", &state))?;
        let mut numbers = Vec::new();
        for entry in entries {
            let name = entry.map_err(StorageError::io_at("listing", &state))?.file_name();
            let digits = name.to_str().and_then(|name| name.strip_prefix(prefix));
            let number = digits.and_then(|digits| digits.parse::<u64>().ok());
            // `07` or `+7` were created by somebody else.
            numbers.extend(number.filter(|n| digits == Some(&n.to_string())));
        }
        numbers.sort_unstable();
        Ok(numbers)
    }

    /// Where a corrupt log is kept, because a recovery may need its entries.
    pub fn lost_log(&self) -> PathBuf {
        self.path.join("raft.lost")
    }

    /// Lets the next `open` use a complete copy of the log.
    pub(super) fn replace_log(&self, copy: &Path) -> Result<(), StorageError> {
        durable_file::rename(copy, &self.path.join(NEW_LOG))?;
        if self.raft().exists() {
            durable_file::rename(&self.raft(), copy)?;
        }
        durable_file::sync_directory(&self.path)
    }

    fn adopt_new_log(&self) -> Result<(), StorageError> {
        let new = self.path.join(NEW_LOG);
        if new.exists() && !self.raft().exists() {
            return durable_file::rename(&new, &self.raft());
        }
        // If the process crashed before it moved the old log away, that log stays.
        durable_file::remove_directory(&new)
    }

    /// Creates the directory of a generation again, in case it was deleted. An open state can be
    /// read only as long as it can create files in its directory.
    pub fn restore_state_directory(&self, generation: u64) -> Result<(), StorageError> {
        make_directory(&self.state(), 0o755)?;
        make_directory(&self.generation(generation), 0o755)?;
        durable_file::sync_directory(&self.path)
    }

    /// Fails with `Lost` while there is a `log_loss`.
    pub fn check_not_lost(&self) -> Result<(), StorageError> {
        match self.log_loss()? {
            None => Ok(()),
            Some(reason) => Err(StorageError::Lost { path: self.lost(), reason }),
        }
    }

    /// Begins to create the first node of a cluster here. What an interrupted attempt has left is
    /// deleted.
    pub fn begin_init(&self) -> Result<(), StorageError> {
        let path = self.unfinished();
        if path.exists() {
            for directory in [self.raft(), self.state()] {
                match fs::remove_dir_all(&directory) {
                    Err(error) if error.kind() != io::ErrorKind::NotFound => {
                        return Err(StorageError::io_at("deleting", &directory)(error));
                    }
                    _ => {}
                }
            }
            return make_directory(&self.state(), 0o755);
        }
        File::create(&path).map_err(StorageError::io_at("creating", &path))?;
        durable_file::sync_directory(&self.path)
    }

    /// Completes what `begin_init` has begun. From then on, the directory contains the data of a
    /// node.
    pub fn end_init(&self) -> Result<(), StorageError> {
        let path = self.unfinished();
        fs::remove_file(&path).map_err(StorageError::io_at("deleting", &path))?;
        durable_file::sync_directory(&self.path)
    }

    pub fn is_unfinished(&self) -> bool {
        self.unfinished().exists()
    }

    fn unfinished(&self) -> PathBuf {
        self.path.join("UNFINISHED")
    }

    /// Records that the cluster has removed this node. Without the record, a restarted node would
    /// serve old data until another node refuses it again.
    pub fn mark_removed(&self) -> Result<(), StorageError> {
        let path = self.removed();
        File::create(&path).map_err(StorageError::io_at("creating", &path))?;
        durable_file::sync_directory(&self.path)
    }

    pub fn is_removed(&self) -> bool {
        self.removed().exists()
    }

    fn removed(&self) -> PathBuf {
        self.path.join("REMOVED")
    }

    /// Records that another cluster has taken over in this epoch.
    pub fn mark_replaced(&self, epoch: Index) -> Result<(), StorageError> {
        let path = self.replaced();
        fs::write(&path, format!("{epoch}\n")).map_err(StorageError::io_at("creating", &path))?;
        durable_file::sync_directory(&self.path)
    }

    pub fn is_replaced(&self) -> bool {
        self.replaced().exists()
    }

    fn replaced(&self) -> PathBuf {
        self.path.join("REPLACED")
    }

    /// Moves a closed state database here, without what its node knew about corruption. Returns its
    /// generation.
    pub fn adopt_state(&self, from: &Path) -> Result<u64, StorageError> {
        let generation = self.next_generation()?;
        durable_file::remove(&from.join("CORRUPT"))?;
        durable_file::rename(from, &self.generation(generation)).map(|()| generation)
    }

    fn lost(&self) -> PathBuf {
        self.path.join("LOST")
    }

    /// Saves the private key with which this node redeems the join token with the hash `token`.
    pub fn save_join_key(&self, token: &[u8], key: &[u8]) -> Result<(), StorageError> {
        durable_file::replace(&self.joining(), &[token, key].concat(), Point::JoinKeyStaged)
    }

    /// Returns the key that `save_join_key` has saved for this join token; `None` if there is none.
    pub fn load_join_key(&self, token: &[u8]) -> Result<Option<Vec<u8>>, StorageError> {
        let saved = durable_file::read(&self.joining(), JOINING_BYTES_MAX)?;
        Ok(saved.and_then(|bytes| bytes.strip_prefix(token).map(<[u8]>::to_vec)))
    }

    pub fn remove_join_key(&self) -> Result<(), StorageError> {
        durable_file::remove(&self.joining())
    }

    fn joining(&self) -> PathBuf {
        self.path.join("JOINING")
    }

    /// Saves the nodes that a joining node contacts, and the keys that it accepts, until it has a state.
    pub fn save_seeds(&self, seeds: &[Node], keys: &Register) -> Result<(), StorageError> {
        let seeds: Vec<(u64, rows::Node)> =
            seeds.iter().map(|node| (node.id.0, rows::Node::from(node))).collect();
        let payload = local::encode(SEEDS_VERSION, &(seeds, keys::encode_join_register(keys)));
        let framed = frame::encode(SEEDS_VERSION, SEEDS_KEY, &payload);
        durable_file::replace(&self.seeds(), &framed, Point::JoinSeedsStaged)?;
        fault::point(Point::JoinSeedsSaved);
        Ok(())
    }

    /// Returns what `save_seeds` has saved; nothing on a node that has always been alone.
    pub fn load_seeds(&self) -> Result<(Vec<Node>, Register), StorageError> {
        let path = self.seeds();
        let Some(bytes) = durable_file::read(&path, SEEDS_BYTES_MAX)? else {
            return Ok(Default::default());
        };
        let corrupt =
            |error: String| StorageError::corrupt(format!("reading {}", path.display()), error);
        let payload = frame::decode(SEEDS_VERSION, SEEDS_KEY, &bytes)
            .map_err(|error| corrupt(error.to_string()))?;
        let (seeds, keys): (Vec<(u64, rows::Node)>, &[u8]) =
            local::decode("the list of seeds", SEEDS_VERSION, payload)
                .map_err(|error| corrupt(error.to_string()))?;
        let keys = keys::decode_join_register(keys).map_err(|error| corrupt(error.to_string()))?;
        Ok((seeds.into_iter().map(|(id, node)| node.into_node(NodeId(id))).collect(), keys))
    }

    pub fn save_events(&self, events: Vec<ClusterEvent>) -> Result<(), StorageError> {
        let payload = EventLog { events }.encode_to_vec();
        let framed = frame::encode(EVENTS_VERSION, EVENTS_PLACE, &payload);
        let _saving = self.saving.lock();
        durable_file::replace_with(&self.path.join("EVENTS"), &framed, || Ok(()))
    }

    /// Returns what `save_events` has saved; nothing at the first start.
    pub fn load_events(&self) -> Result<Vec<ClusterEvent>, StorageError> {
        let path = self.path.join("EVENTS");
        let Some(bytes) = durable_file::read(&path, EVENTS_BYTES_MAX)? else {
            return Ok(Vec::new());
        };
        let corrupt =
            |error: String| StorageError::corrupt(format!("reading {}", path.display()), error);
        let payload = frame::decode(EVENTS_VERSION, EVENTS_PLACE, &bytes)
            .map_err(|error| corrupt(error.to_string()))?;
        Ok(EventLog::decode(payload).map_err(|error| corrupt(error.to_string()))?.events)
    }

    /// Replaces the settings file `name`, which operators may edit.
    pub fn save_settings(&self, name: &str, text: &str) -> Result<(), StorageError> {
        durable_file::replace(&self.path.join(name), text.as_bytes(), Point::SettingsStaged)?;
        fault::point(Point::SettingsWritten);
        Ok(())
    }

    fn seeds(&self) -> PathBuf {
        self.path.join("SEEDS")
    }

    /// Leaves the certificate (DER) of a new administrator for the node in the data directory `data`, which
    /// may be running. Returns the path of the file, which the node deletes.
    pub fn leave_certificate(data: &Path, name: &str, der: &[u8]) -> Result<PathBuf, StorageError> {
        let directory = data.join("clients");
        make_directory(&directory, 0o700)?;
        give_to_owner_of(data, &directory)?;
        let path = directory.join(name);
        let staged = path.with_extension("tmp");
        fs::write(&staged, der).map_err(StorageError::io_at("writing", &staged))?;
        give_to_owner_of(data, &staged)?;
        let synced = File::open(&staged).and_then(|file| file.sync_all());
        synced.map_err(StorageError::io_at("syncing", &staged))?;
        durable_file::rename(&staged, &path)?;
        Ok(path)
    }

    /// The files of `leave_certificate`.
    pub fn new_certificates(&self) -> io::Result<Vec<PathBuf>> {
        let entries = match fs::read_dir(self.path.join("clients")) {
            Ok(entries) => entries,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            Err(error) => return Err(error),
        };
        let paths: io::Result<Vec<PathBuf>> = entries.map(|entry| Ok(entry?.path())).collect();
        Ok(paths?
            .into_iter()
            .filter(|path| path.extension().is_none_or(|it| it != "tmp"))
            .collect())
    }

    /// Bytes available to this process on the disk that contains the directory.
    pub fn free_bytes(&self) -> Result<u64, StorageError> {
        free_bytes(&self.path).map_err(StorageError::io_at("measuring", &self.path))
    }

    fn state(&self) -> PathBuf {
        self.path.join("state")
    }

    fn current(&self) -> PathBuf {
        self.state().join("CURRENT")
    }

    fn level(&self) -> PathBuf {
        self.path.join("LEVEL")
    }

    fn plan(&self) -> PathBuf {
        self.state().join("PLAN")
    }
}

/// Bytes available to this process on the disk that contains `path`. A disk that can hold hardly
/// any more files is full: RocksDB creates a new file for every change.
pub fn free_bytes(path: &Path) -> io::Result<u64> {
    Ok(usable_bytes(&statvfs(path)?))
}

fn usable_bytes(disk: &StatVfs) -> u64 {
    // Some file systems have no limit, and report 0 files.
    if disk.f_files > 0 && disk.f_favail < FREE_FILES_MIN {
        return 0;
    }
    disk.f_bavail.saturating_mul(disk.f_frsize)
}

/// Lets the node use a file that root has created: the node may run as another user.
fn give_to_owner_of(data: &Path, path: &Path) -> Result<(), StorageError> {
    let owner = fs::metadata(data).map_err(StorageError::io_at("reading", data))?;
    let created = fs::metadata(path).map_err(StorageError::io_at("reading", path))?;
    if created.uid() == owner.uid() {
        return Ok(());
    }
    chown(path, Some(owner.uid()), Some(owner.gid()))
        .map_err(StorageError::io_at("changing the owner of", path))
}

pub(super) fn make_directory(path: &Path, mode: u32) -> Result<(), StorageError> {
    match DirBuilder::new().mode(mode).create(path) {
        Ok(()) => Ok(()),
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
        Err(error) => Err(StorageError::io_at("creating", path)(error)),
    }
}

impl Generations for DataDir {
    fn current_generation(&self) -> Result<Option<u64>, StorageError> {
        let path = self.current();
        let Some(bytes) = durable_file::read(&path, CURRENT_BYTES_MAX)? else { return Ok(None) };
        let [generation] = frame::decode_integers(CURRENT_VERSION, CURRENT_PLACE, &bytes)
            .map_err(|error| StorageError::corrupt(format!("reading {}", path.display()), error))?;
        Ok(Some(generation))
    }

    fn set_current_generation(&self, generation: u64) -> Result<(), StorageError> {
        let bytes = frame::encode_integers(CURRENT_VERSION, CURRENT_PLACE, [generation]);
        durable_file::replace(&self.current(), &bytes, Point::CurrentStaged)?;
        fault::point(Point::CurrentFlipped);
        Ok(())
    }

    /// Reads the file LEVEL. A corrupt file counts as missing: the state has the level, too, and
    /// the node writes the file again.
    fn feature_level(&self) -> Result<Option<FeatureLevel>, StorageError> {
        let bytes = match durable_file::read(&self.level(), LEVEL_BYTES_MAX) {
            Err(StorageError::Corrupt { .. }) => None,
            read => read?,
        };
        let decode = |bytes: Vec<u8>| {
            let [level] = frame::decode_integers(LEVEL_VERSION, LEVEL_PLACE, &bytes).ok()?;
            FeatureLevel::try_from(level).ok()
        };
        Ok(bytes.and_then(decode))
    }

    fn set_feature_level(&self, level: FeatureLevel) -> Result<(), StorageError> {
        let bytes = frame::encode_integers(LEVEL_VERSION, LEVEL_PLACE, [level.into()]);
        durable_file::replace(&self.level(), &bytes, Point::LevelStaged)
    }

    fn raise_feature_level(&self, level: FeatureLevel) -> Result<(), StorageError> {
        let level = level.max(LAYOUT_LEVEL);
        if self.feature_level()? < Some(level) { self.set_feature_level(level) } else { Ok(()) }
    }

    fn install_plan(&self) -> Result<Option<InstallPlan>, StorageError> {
        let path = self.plan();
        let Some(bytes) = durable_file::read(&path, INSTALL_PLAN_BYTES_MAX)? else {
            return Ok(None);
        };
        decode_install_plan(&bytes)
            .map(Some)
            .map_err(|error| StorageError::corrupt(format!("reading {}", path.display()), error))
    }

    fn write_install_plan(&self, plan: &InstallPlan) -> Result<(), StorageError> {
        let path = self.plan();
        fault::fail(Point::InstallBegun).map_err(StorageError::io_at("writing", &path))?;
        durable_file::sync_directory(&self.generation(plan.generation))?;
        durable_file::sync_directory(&self.state())?;
        durable_file::replace(&path, &encode_install_plan(plan), Point::InstallPlanStaged)?;
        fault::point(Point::InstallPlanWritten);
        Ok(())
    }

    fn remove_install_plan(&self) -> Result<(), StorageError> {
        let path = self.plan();
        fault::fail(Point::InstallPlanDoomed).map_err(StorageError::io_at("removing", &path))?;
        durable_file::remove(&path)?;
        fault::point(Point::InstallPlanRemoved);
        Ok(())
    }

    fn generations(&self) -> Result<Vec<u64>, StorageError> {
        self.numbered("")
    }

    fn save_corruption(&self, corruption: &Corruption) -> Result<(), StorageError> {
        durable_file::replace(
            &self.live()?.join("CORRUPT"),
            &corruption.encode_to_vec(),
            Point::CorruptStaged,
        )
    }

    fn saved_corruption(&self) -> Result<Option<Corruption>, StorageError> {
        read_corruption(&self.live()?)
    }

    fn mark_lost(&self, reason: &str) -> Result<(), StorageError> {
        durable_file::replace(&self.lost(), reason.as_bytes(), Point::LostStaged)?;
        fault::point(Point::LostNoted);
        Ok(())
    }

    /// Returns why the log is marked as lost. Either LOST or `raft.lost` is enough to mark it,
    /// whatever its content.
    fn log_loss(&self) -> Result<Option<String>, StorageError> {
        let bytes = durable_file::read(&self.lost(), LOST_BYTES_MAX)?;
        Ok(match bytes {
            Some(bytes) => Some(String::from_utf8_lossy(&bytes).into_owned()),
            None => self.lost_log().exists().then(|| "it was moved to raft.lost".to_owned()),
        })
    }

    fn end_log_loss(&self) -> Result<(), StorageError> {
        durable_file::remove_directory(&self.lost_log())?;
        durable_file::remove(&self.lost())
    }

    fn has_torn_tail(&self) -> bool {
        self.raft().join(TORN_FILE).exists()
    }

    fn forget_torn_tail(&self) -> Result<(), StorageError> {
        durable_file::remove(&self.raft().join(TORN_FILE))
    }

    fn lineage(&self) -> Result<LineageRecord, StorageError> {
        lineage_file::load(&self.path)
    }

    fn save_lineage(&self, record: &LineageRecord) -> Result<(), StorageError> {
        let _saving = self.saving.lock();
        lineage_file::save(&self.path, record)
    }

    fn rebuilt_index(&self) -> Result<Option<Index>, StorageError> {
        Ok(self.numbered(REBUILT_PREFIX)?.pop())
    }

    fn adopt_rebuilt(&self) -> Result<(), StorageError> {
        let (Some(index), live) = (self.rebuilt_index()?, self.live()?) else { return Ok(()) };
        durable_file::remove_directory(&self.snapshots())?;
        make_directory(&self.snapshots(), 0o755)?;
        self.retire(&live)?;
        durable_file::rename(&self.rebuilt(index), &live)
    }

    fn discard_rebuilt(&self) -> Result<(), StorageError> {
        for index in self.numbered(REBUILT_PREFIX)? {
            // A state that is half deleted must not keep its name.
            durable_file::rename(&self.rebuilt(index), &self.scratch()?.path().join("state"))?;
        }
        Ok(())
    }

    fn switch_to_repaired(&self, generation: u64) -> Result<(), StorageError> {
        durable_file::sync_directory(&self.generation(generation))?;
        durable_file::sync_directory(&self.state())?;
        self.set_current_generation(generation)
    }

    fn has_state(&self, generation: u64) -> bool {
        self.generation(generation).join("CURRENT").exists()
    }

    fn remove_generation(&self, generation: u64) -> Result<(), StorageError> {
        let path = self.generation(generation);
        fault::fail(Point::InstallOldDoomed).map_err(StorageError::io_at("removing", &path))?;
        self.retire(&path)?;
        fault::point(Point::InstallOldRemoved);
        Ok(())
    }
}

fn read_corruption(generation: &Path) -> Result<Option<Corruption>, StorageError> {
    let bytes = durable_file::read(&generation.join("CORRUPT"), CORRUPT_BYTES_MAX)?;
    let unknown = || Corruption {
        cause: Cause::Outvoted.into(),
        reason: "the file CORRUPT exists".to_owned(),
        trusted: 0,
    };
    let decode =
        |bytes: Vec<u8>| Corruption::decode(&bytes[..]).ok().filter(|it| !it.reason.is_empty());
    Ok(bytes.map(|bytes| decode(bytes).unwrap_or_else(unknown)))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests;
