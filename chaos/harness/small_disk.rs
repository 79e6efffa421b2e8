//! A small file system for tests with a full disk.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Result, ensure};

/// A tmpfs. It is unmounted when it is dropped. Mounting requires root.
pub struct SmallDisk {
    pub path: PathBuf,
}

impl SmallDisk {
    /// Mounts a tmpfs of `bytes` at `path`. The directory is created if it is missing.
    pub fn mount(path: PathBuf, bytes: u64) -> Result<SmallDisk> {
        std::fs::create_dir_all(&path)?;
        mount(&["-t", "tmpfs", "-o", &format!("size={bytes}"), "ratoon-test"], &path)?;
        Ok(SmallDisk { path })
    }

    pub fn resize(&self, bytes: u64) -> Result<()> {
        mount(&["-o", &format!("remount,size={bytes}")], &self.path)
    }

    /// Writes a file that leaves only `free_bytes` free.
    pub fn take_all_but(&self, free_bytes: u64) -> Result<()> {
        let status = rustix::fs::statvfs(&self.path)?;
        let free = status.f_bavail * status.f_frsize;
        let size = usize::try_from(free.saturating_sub(free_bytes))?;
        Ok(std::fs::write(self.path.join("filler"), vec![1_u8; size])?)
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        // Unmount lazily, because a node may still have open files there. Ignore errors: nothing depends on
        // the result.
        let _unmounted = Command::new("umount").arg("-l").arg(&self.path).output();
    }
}

fn mount(arguments: &[&str], path: &Path) -> Result<()> {
    let output = Command::new("mount").args(arguments).arg(path).output()?;
    let error = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "cannot mount a tmpfs, which requires root: {}", error.trim());
    Ok(())
}
