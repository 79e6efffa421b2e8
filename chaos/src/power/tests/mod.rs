//! What survives a power loss, on a mounted file system. These tests need FUSE.
#![allow(clippy::unwrap_used)]

mod child;
mod content;
mod databases;
mod limits;
mod model;
mod names;
mod unsynced;

use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use tempfile::TempDir;

use super::PowerFs;

/// Power losses per test, each with its own seed.
pub const SEEDS: u64 = 24;

pub struct Mounted {
    pub power: PowerFs,
    pub mount_point: PathBuf,
    _directory: TempDir,
}

pub fn mount() -> Mounted {
    let directory = tempfile::tempdir().unwrap();
    let mount_point = directory.path().join("mount");
    fs::create_dir(&mount_point).unwrap();
    let power = PowerFs::mount(&directory.path().join("backing"), &mount_point).unwrap();
    Mounted { power, mount_point, _directory: directory }
}

impl Mounted {
    pub fn path(&self, name: &str) -> PathBuf {
        self.mount_point.join(name)
    }

    /// Writes a file and syncs it and its directory.
    pub fn write_durably(&self, name: &str, bytes: &[u8]) {
        write_synced(&self.path(name), bytes);
        self.sync_root();
    }

    pub fn sync_root(&self) {
        sync(&self.mount_point);
    }

    pub fn read(&self, name: &str) -> Vec<u8> {
        fs::read(self.path(name)).unwrap()
    }

    pub fn has(&self, name: &str) -> bool {
        self.path(name).try_exists().unwrap()
    }
}

/// `path` may be a directory.
pub fn sync(path: &Path) {
    File::open(path).unwrap().sync_all().unwrap();
}

/// Replaces the content of a file and syncs it, but not its directory.
pub fn write_synced(path: &Path, bytes: &[u8]) {
    let mut file = File::create(path).unwrap();
    file.write_all(bytes).unwrap();
    file.sync_all().unwrap();
}

/// Writes into an existing file without a sync.
pub fn write_at(path: &Path, offset: u64, bytes: &[u8]) {
    File::options().write(true).open(path).unwrap().write_all_at(bytes, offset).unwrap();
}

/// Random bytes, so that every block is different.
pub fn pattern(seed: u64, length: usize) -> Vec<u8> {
    let mut random = ratoon_history::random::Random::new(seed);
    (0..length).map(|_| random.next_u64() as u8).collect()
}
