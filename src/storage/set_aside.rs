//! Moves the files of a replaced node out of the way, and records how far its replacement has come.
//!
//! ```text
//! DATA/
//!   REPLACING                 exists only while `node replace` is unfinished
//!   before-replacement-<id>/  the files of the old node
//! ```
//!
//! Nothing here deletes or overwrites a file of the old node. Every function is idempotent, and may
//! be retried after a crash. The caller holds the lock of the directory for the functions that
//! change it.

use std::fs::{self, DirBuilder};
use std::io::ErrorKind;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use ratoon_api::fault::Point;
use ratoon_model::codec::{frame, local};
use ratoon_model::storage::StorageError;
use ratoon_model::types::{ClusterId, NodeId};

use super::data_dir::{IDENTITY, NODE_FILES};
use super::{DataDir, durable_file};

pub(super) const RECORD_NAME: &str = "REPLACING";
const RECORD_KEY: &[u8] = b"replacement";
const RECORD_VERSION: u8 = 1;
const RECORD_BYTES_MAX: usize = 64 * 1024;

/// A replacement that has begun.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Replacement {
    pub cluster: ClusterId,
    pub old: NodeId,
    /// Whether the old node was a learner. The cluster forgets this when it removes the node.
    pub is_learner: bool,
    /// Whether the old node's files have been moved. From then on, the files in the directory
    /// belong to the new node.
    pub are_files_moved: bool,
    /// The join token. A retried join needs the same token, or the cluster would enroll a second
    /// node.
    pub token: Option<String>,
}

type Record<'a> = ([u8; 16], u64, bool, bool, Option<&'a str>);

impl Replacement {
    pub fn load(data: &DataDir) -> Result<Option<Replacement>, StorageError> {
        let path = data.path().join(RECORD_NAME);
        let Some(bytes) = durable_file::read(&path, RECORD_BYTES_MAX)? else { return Ok(None) };
        let attempted = format!("reading {}", path.display());
        let payload = frame::decode(RECORD_VERSION, RECORD_KEY, &bytes)
            .map_err(|error| StorageError::corrupt(&attempted, error))?;
        let (cluster, old, is_learner, are_files_moved, token): Record<'_> =
            local::decode("the record of a replacement", RECORD_VERSION, payload)
                .map_err(|error| StorageError::corrupt(&attempted, error))?;
        let cluster = ClusterId(cluster);
        let old = NodeId(old);
        let token = token.map(str::to_owned);
        Ok(Some(Replacement { cluster, old, is_learner, are_files_moved, token }))
    }

    pub fn save(&self, data: &DataDir) -> Result<(), StorageError> {
        let token = self.token.as_deref();
        let record: Record<'_> =
            (self.cluster.0, self.old.0, self.is_learner, self.are_files_moved, token);
        let bytes =
            frame::encode(RECORD_VERSION, RECORD_KEY, &local::encode(RECORD_VERSION, &record));
        // Like the key of a join, this file exists so that the join can be retried.
        durable_file::replace(&data.path().join(RECORD_NAME), &bytes, Point::JoinKeyStaged)
    }

    pub fn remove(data: &DataDir) -> Result<(), StorageError> {
        durable_file::remove(&data.path().join(RECORD_NAME))
    }
}

/// Where the files of the node `old` are after its replacement.
pub fn directory(data: &Path, old: NodeId) -> PathBuf {
    data.join(format!("before-replacement-{old}"))
}

/// Moves the files of the node `old` into their `directory`. That directory also gets the file
/// `settings`, which stays in place, too.
pub fn move_node(data: &DataDir, old: NodeId, settings: &str) -> Result<(), StorageError> {
    let aside = directory(data.path(), old);
    create_private(&aside)?;
    // The identity is first, because no node starts without it.
    for name in [IDENTITY].into_iter().chain(NODE_FILES) {
        let from = data.path().join(name);
        let to = aside.join(name);
        if !has_content(&from)? {
            continue;
        }
        if has_content(&to)? {
            return Err(StorageError::Exists { path: to });
        }
        durable_file::rename(&from, &to)?;
        durable_file::sync_directory(data.path())?;
    }
    // Even an empty directory `identity` would make a join take the data directory for a node.
    durable_file::remove_directory(&data.identity())?;
    // A join replaces the settings by a rename, so the hard link keeps the operator's comments.
    link(&data.path().join(settings), &aside.join(settings));
    durable_file::sync_directory(&aside)
}

/// Gives the new node the packs of the old node, so that it need not fetch them. Packs never
/// change, so both nodes can share a file. A scrub finds corrupt packs, as it would have on the old
/// node.
pub fn reuse_packs(data: &DataDir, old: NodeId) -> Result<(), StorageError> {
    let from = directory(data.path(), old).join("packs");
    let to = data.path().join("packs");
    // If there are no packs, or they cannot be listed, the new node fetches them.
    let entries = |path: &Path| fs::read_dir(path).into_iter().flatten().map_while(Result::ok);
    for subdirectory in entries(&from).filter(|entry| entry.path().is_dir()) {
        let target = to.join(subdirectory.file_name());
        create_private(&target)?;
        for pack in entries(&subdirectory.path()) {
            link(&pack.path(), &target.join(pack.file_name()));
        }
        durable_file::sync_directory(&target)?;
    }
    durable_file::sync_parent(&to)
}

fn link(original: &Path, link: &Path) {
    // The hard link is optional. It may exist from an earlier attempt, or the file system may not
    // support hard links.
    let _optional = fs::hard_link(original, link);
}

fn create_private(directory: &Path) -> Result<(), StorageError> {
    let created = DirBuilder::new().recursive(true).mode(0o700).create(directory);
    created.map_err(StorageError::io_at("creating", directory))?;
    durable_file::sync_parent(directory)
}

/// Whether `path` exists and is not an empty directory. Empty directories do not count, because
/// `DataDir::open` creates them again after they were moved.
fn has_content(path: &Path) -> Result<bool, StorageError> {
    match fs::symlink_metadata(path) {
        // A directory that cannot be listed is corrupt, and is moved like any other.
        Ok(found) if found.is_dir() => {
            Ok(fs::read_dir(path).map_or(true, |mut entries| entries.next().is_some()))
        }
        Ok(_) => Ok(true),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(false),
        Err(error) => Err(StorageError::io_at("reading", path)(error)),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::os::unix::fs::MetadataExt;

    use super::*;

    const OLD: NodeId = NodeId(3);
    const FILES: [&str; 5] =
        ["identity/key", "raft/1.log", "state/CURRENT", "packs/ab/ab1", "LOST"];

    /// Each file contains its own name.
    fn old_node() -> tempfile::TempDir {
        let root = tempfile::tempdir().unwrap();
        for name in FILES.iter().chain(&["ratoon.toml", "https.pem"]) {
            let path = root.path().join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, name).unwrap();
        }
        root
    }

    #[test]
    fn a_move_that_was_interrupted_anywhere_ends_with_all_files_of_the_node_aside() {
        for moved in 0..=FILES.len() {
            let root = old_node();
            let aside = directory(root.path(), OLD);
            fs::create_dir(&aside).unwrap();
            for name in FILES[..moved].iter().map(|name| name.split('/').next().unwrap()) {
                fs::rename(root.path().join(name), aside.join(name)).unwrap();
            }
            move_node(&DataDir::open(root.path()).unwrap(), OLD, "ratoon.toml").unwrap();
            for name in FILES {
                assert_eq!(fs::read_to_string(aside.join(name)).unwrap(), name);
                assert!(!root.path().join(name).exists(), "{name}");
            }
            assert!(aside.join("ratoon.toml").exists());
            assert!(
                root.path().join("ratoon.toml").exists() && root.path().join("https.pem").exists()
            );
        }
    }

    #[test]
    fn a_file_that_was_set_aside_is_never_overwritten() {
        let root = old_node();
        let data = DataDir::open(root.path()).unwrap();
        move_node(&data, OLD, "ratoon.toml").unwrap();
        fs::write(root.path().join("LOST"), "another").unwrap();
        assert!(matches!(move_node(&data, OLD, "ratoon.toml"), Err(StorageError::Exists { .. })));
        assert_eq!(fs::read(directory(root.path(), OLD).join("LOST")).unwrap(), b"LOST");
    }

    #[test]
    fn both_nodes_share_the_file_of_a_pack() {
        let root = old_node();
        let data = DataDir::open(root.path()).unwrap();
        move_node(&data, OLD, "ratoon.toml").unwrap();
        reuse_packs(&data, OLD).unwrap();
        reuse_packs(&data, OLD).unwrap();
        assert_eq!(fs::metadata(root.path().join("packs/ab/ab1")).unwrap().nlink(), 2);
    }

    #[test]
    fn the_record_has_a_fixed_format_and_its_corruption_is_detected() {
        let root = tempfile::tempdir().unwrap();
        let data = DataDir::open(root.path()).unwrap();
        let path = root.path().join(RECORD_NAME);
        let cluster = ClusterId([7; 16]);
        let token = Some("t".to_owned());
        let record =
            Replacement { cluster, old: OLD, is_learner: false, are_files_moved: true, token };
        record.save(&data).unwrap();
        assert_eq!(Replacement::load(&data).unwrap(), Some(record));
        let mut bytes = fs::read(&path).unwrap();
        let golden = [&[1][..], &[7; 16], &[3, 0, 1, 1, 1, b't']].concat();
        assert_eq!(frame::decode(1, b"replacement", &bytes).unwrap(), golden);
        bytes[9] ^= 1;
        fs::write(&path, bytes).unwrap();
        assert!(matches!(Replacement::load(&data), Err(StorageError::Corrupt { .. })));
    }
}
