//! A file system that loses unsynced data in a simulated power loss, for tests with real nodes.
//!
//! FUSE mounts it, and threads of this process serve it. Content is durable after a sync of the
//! file, and directory entries after a sync of the directory. As POSIX allows, a sync of a file
//! does not make its directory entry durable. The file system goes away when this process exits.

mod content;
mod disk;
mod journal;
mod loss;
mod names;
mod server;

#[cfg(test)]
mod tests;

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, RwLock};

use fuser::{BackgroundSession, Config, MountOption};

use disk::{Disk, Owner, write};
use server::Server;

const SERVER_THREADS: usize = 4;

/// A mounted file system. Dropping it unmounts it.
pub struct PowerFs {
    mount_point: PathBuf,
    disk: Arc<RwLock<Disk>>,
    /// Serves the mount. Dropped after `Drop::drop` has unmounted it.
    _session: BackgroundSession,
}

/// What a power loss destroyed.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Losses {
    /// Lost blocks of 4 KiB.
    pub blocks_lost: u64,
    /// Lost changes of directory entries.
    pub entries_lost: u64,
    /// Files that have lost their last entry.
    pub files_lost: u64,
    /// Deleted files that have an entry again.
    pub files_returned: u64,
}

impl PowerFs {
    /// Mounts an empty file system. `backing` is created or is an empty directory. Its files have
    /// no meaning after the unmount.
    pub fn mount(backing: &Path, mount_point: &Path) -> io::Result<PowerFs> {
        fs::create_dir_all(backing)?;
        if fs::read_dir(backing)?.next().is_some() {
            let reason = format!("{} is not empty", backing.display());
            return Err(io::Error::new(io::ErrorKind::AlreadyExists, reason));
        }
        let user = rustix::process::geteuid();
        let group = rustix::process::getegid();
        let owner = Owner { user: user.as_raw(), group: group.as_raw() };
        let disk = Arc::new(RwLock::new(Disk::new(backing, owner)));
        let mut config = Config::default();
        config.mount_options =
            vec![MountOption::FSName("power".to_owned()), MountOption::DefaultPermissions];
        config.n_threads = Some(SERVER_THREADS);
        let session = fuser::spawn_mount(Server::new(disk.clone()), mount_point, &config)?;
        Ok(PowerFs { mount_point: mount_point.to_path_buf(), disk, _session: session })
    }

    /// Changes the content to a state that a power loss may leave; `seed` selects that state. Stop
    /// all programs that use the file system first, because their open files would fail.
    pub fn lose_power(&self, seed: u64) -> io::Result<Losses> {
        write(&self.disk).lose_power(seed)
    }
}

impl Drop for PowerFs {
    fn drop(&mut self) {
        // Detaching works even if a file is still open. If it fails, dropping the session unmounts
        // normally.
        let _ = rustix::mount::unmount(&self.mount_point, rustix::mount::UnmountFlags::DETACH);
    }
}
