//! Writes records as files of a tree. Each file appears complete or not at all.
//!
//! Symbolic links below the target directory are never followed. Files are written under a
//! temporary name and renamed; one sync of the file system at the end makes the whole export
//! durable.
//!
//! Some file systems ignore case, or normalise names. The writer detects this from their behaviour:
//! a file with a new name must not exist yet, and at the end its directory must list that name.
//!
//! A file that cannot be written is listed at the end. Only an error that concerns all files, such
//! as a full disk, stops the export.

use std::collections::BTreeSet;
use std::ffi::{OsStr, OsString};
use std::fs::{self, File, Permissions};
use std::io::{self, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use super::path::unsafe_path;
use crate::failure::CliError;
use crate::text::{self, Listing};

/// The prefix of the names of temporary files.
const TEMPORARY: &[u8] = b".ratoon-";

/// What a file of the tree is to contain.
pub trait Content {
    /// Whether `path` is a regular file with exactly this content; false if that is not known.
    fn is_at(&self, path: &Path) -> bool;
    /// Writes the content to `file`. An error with a `CliError` inside aborts the export.
    fn write_to(self, file: &mut File) -> io::Result<()>;
}

impl<T: AsRef<[u8]> + ?Sized> Content for &T {
    fn is_at(&self, path: &Path) -> bool {
        has_size(path, self.as_ref().len() as u64)
            && fs::read(path).is_ok_and(|bytes| bytes == self.as_ref())
    }

    fn write_to(self, file: &mut File) -> io::Result<()> {
        file.write_all(self.as_ref())
    }
}

/// Writes below one directory, in the order of the keys.
#[derive(Debug)]
pub struct TreeWriter {
    root: PathBuf,
    /// The directories of the last file, starting with the root.
    open: Vec<Directory>,
    /// Keys that could not be written under their name, with the reason.
    lost: Listing,
    /// Whether the file system has altered a name, or treated two names as the same.
    has_clash: bool,
}

/// A directory whose files are being written. All of them come one after the other, because keys
/// are in order.
#[derive(Debug)]
struct Directory {
    /// The directory's path, relative to the root.
    path: PathBuf,
    /// The names that the directory contained before the export.
    found: BTreeSet<OsString>,
    /// The names that were written, which the directory must list in the end.
    written: BTreeSet<OsString>,
}

/// Rejects a target that is not empty, unless `force` is set. Changes nothing.
pub fn check_root(root: &Path, force: bool) -> Result<(), CliError> {
    let mut entries = match fs::read_dir(root) {
        Ok(entries) => entries,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(error) => {
            return Err(CliError::file(format!("could not open {}", root.display()))(error));
        }
    };
    match entries.next() {
        Some(_) if !force => Err(CliError::refused(
            "target_not_empty",
            format!("{} is not empty", root.display()),
            "name a new directory, or add --force to write into this one; its other files remain",
        )),
        _ => Ok(()),
    }
}

impl TreeWriter {
    /// Creates the target directory, which was checked before.
    pub fn create(root: &Path) -> Result<Self, CliError> {
        fs::create_dir_all(root).map_err(CliError::file(format!(
            "could not create the directory {}",
            root.display()
        )))?;
        let top = Directory::open(root, PathBuf::new())
            .map_err(CliError::file(format!("could not open {}", root.display())))?;
        Ok(TreeWriter {
            root: root.to_owned(),
            open: vec![top],
            lost: Listing::default(),
            has_clash: false,
        })
    }

    /// Stores `value` as the file `key`; returns false if the file already had this content, or if
    /// it was skipped.
    pub fn write(&mut self, key: &[u8], value: impl Content) -> Result<bool, CliError> {
        assert!(unsafe_path(key).is_none(), "keys are checked before they are written");
        let relative = Path::new(OsStr::from_bytes(key));
        let (Some(parent), Some(name)) = (relative.parent(), relative.file_name()) else {
            unreachable!("a safe path has a name");
        };
        self.create_in(parent, key, |tree| tree.store(parent, name, value))
    }

    /// Creates the directory `key`, which stays even if it gets no files.
    pub fn create_directory(&mut self, key: &[u8]) -> Result<(), CliError> {
        assert!(unsafe_path(key).is_none(), "keys are checked before they are written");
        let relative = Path::new(OsStr::from_bytes(key));
        self.create_in(relative, key, |tree| tree.enter(relative).map(|()| true)).map(drop)
    }

    /// Closes the open directories that do not contain `parent`. Skips `key` if the error affects
    /// only that key.
    fn create_in(
        &mut self,
        parent: &Path,
        key: &[u8],
        create: impl FnOnce(&mut Self) -> io::Result<bool>,
    ) -> Result<bool, CliError> {
        while let Some(left) = self.open.pop_if(|directory| !parent.starts_with(&directory.path)) {
            self.check(left)?;
        }
        match create(self).map_err(io::Error::downcast::<CliError>) {
            Ok(is_written) => Ok(is_written),
            Err(Ok(error)) => Err(error),
            Err(Err(error)) if concerns_all_files(&error) => {
                let path = self.root.join(OsStr::from_bytes(key));
                Err(CliError::file(format!("could not write {}", path.display()))(error))
            }
            Err(Err(error)) => {
                self.skip(key, &error.to_string());
                Ok(false)
            }
        }
    }

    /// Records a key that gets no file, which makes `finish` fail.
    pub fn skip(&mut self, key: &[u8], reason: &str) {
        self.lost.push(|| format!("{} ({reason})", text::escape(key)));
    }

    /// Syncs everything that was written, and checks that it is there.
    pub fn finish(mut self) -> Result<(), CliError> {
        while let Some(directory) = self.open.pop() {
            self.check(directory)?;
        }
        let attempted = || format!("could not sync {}", self.root.display());
        sync_tree(&self.root).map_err(CliError::file(attempted()))?;
        if self.lost.count == 0 {
            return Ok(());
        }
        let count = text::counted(self.lost.count, "key");
        let keys = self.lost.text();
        let message =
            format!("{count} could not be stored as files; all others were exported\n{keys}");
        if self.has_clash {
            return Err(CliError::refused(
                "name_clash",
                message,
                "--format jsonl supports any key; or export to a file system that keeps all names",
            ));
        }
        Err(CliError::incomplete(
            message,
            "remove the causes and export again with --force; --format jsonl supports any key",
        ))
    }

    /// Returns false if the file already had this content.
    fn store(&mut self, parent: &Path, name: &OsStr, value: impl Content) -> io::Result<bool> {
        self.enter(parent)?;
        let parent = self.root.join(parent);
        let path = parent.join(name);
        let directory = self.open.last_mut().expect("the root is always open");
        if exists(&path) && !directory.has(name) {
            return Err(self.clash());
        }
        let differs = !value.is_at(&path);
        if differs {
            let mut file = tempfile::Builder::new()
                .prefix(OsStr::from_bytes(TEMPORARY))
                .permissions(Permissions::from_mode(0o600))
                .tempfile_in(parent)?;
            value.write_to(file.as_file_mut())?;
            file.persist(&path)?;
        }
        directory.written.insert(name.to_owned());
        Ok(differs)
    }

    /// Opens the directory `wanted`, relative to the root, and creates it if necessary. All open
    /// directories must be on its path.
    fn enter(&mut self, wanted: &Path) -> io::Result<()> {
        // The first one is the root, which has no component.
        for name in wanted.components().skip(self.open.len() - 1) {
            let name = name.as_os_str();
            let parent = self.open.last_mut().expect("the root is always open");
            let relative = parent.path.join(name);
            let path = self.root.join(&relative);
            match fs::create_dir(&path) {
                Ok(()) => {}
                Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
                Err(_) if !parent.has(name) => return Err(self.clash()),
                Err(_) if fs::symlink_metadata(&path)?.is_dir() => {}
                Err(_) => {
                    let shown = text::escape(relative.as_os_str().as_bytes());
                    return Err(io::Error::other(format!("{shown} exists and is not a directory")));
                }
            }
            parent.written.insert(name.to_owned());
            self.open.push(Directory::open(&path, relative)?);
        }
        Ok(())
    }

    fn clash(&mut self) -> io::Error {
        self.has_clash = true;
        io::Error::other("has the name of another file")
    }

    /// Checks that a directory lists all names that were written.
    fn check(&mut self, mut directory: Directory) -> Result<(), CliError> {
        let path = self.root.join(&directory.path);
        let failed = || CliError::file(format!("could not list {}", path.display()));
        for name in names_in(&path).map_err(failed())? {
            directory.written.remove(&name.map_err(|error| failed()(error))?);
        }
        for name in &directory.written {
            let key = directory.path.join(name);
            self.has_clash = true;
            self.skip(key.as_os_str().as_bytes(), "was stored under another name");
        }
        Ok(())
    }
}

impl Directory {
    fn open(path: &Path, relative: PathBuf) -> io::Result<Directory> {
        let mut found: BTreeSet<OsString> = names_in(path)?.collect::<Result<_, _>>()?;
        // Leftovers of an interrupted export. An import would mistake them for records.
        for name in found.extract_if(.., |name| name.as_bytes().starts_with(TEMPORARY)) {
            fs::remove_file(path.join(name))?;
        }
        Ok(Directory { path: relative, found, written: BTreeSet::new() })
    }

    /// Whether it contains a file of exactly this name.
    fn has(&self, name: &OsStr) -> bool {
        self.found.contains(name) || self.written.contains(name)
    }
}

fn names_in(directory: &Path) -> io::Result<impl Iterator<Item = io::Result<OsString>> + use<>> {
    Ok(fs::read_dir(directory)?.map(|entry| entry.map(|entry| entry.file_name())))
}

/// Whether an error is fatal for the whole export. The fatal errors are listed, rather than the
/// others, because file systems reject a single name with many different errors.
fn concerns_all_files(error: &io::Error) -> bool {
    use io::ErrorKind::{NotConnected, QuotaExceeded, ReadOnlyFilesystem, StorageFull};
    matches!(error.kind(), NotConnected | QuotaExceeded | ReadOnlyFilesystem | StorageFull)
}

fn exists(path: &Path) -> bool {
    fs::symlink_metadata(path).is_ok()
}

pub fn has_size(path: &Path, bytes: u64) -> bool {
    fs::symlink_metadata(path).is_ok_and(|metadata| metadata.is_file() && metadata.len() == bytes)
}

/// Makes the tree durable. One call for the whole file system is much faster than an fsync of each
/// file.
#[cfg(target_os = "linux")]
fn sync_tree(root: &Path) -> io::Result<()> {
    Ok(rustix::fs::syncfs(File::open(root)?)?)
}

#[cfg(not(target_os = "linux"))]
fn sync_tree(root: &Path) -> io::Result<()> {
    for entry in walkdir::WalkDir::new(root) {
        let entry = entry?;
        if entry.file_type().is_file() || entry.file_type().is_dir() {
            File::open(entry.path())?.sync_all()?;
        }
    }
    Ok(())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn files_are_written_completely_with_their_directories() {
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path().join("new/out");
        let mut writer = TreeWriter::create(&root).unwrap();
        assert!(writer.write(b"a/b/c", b"one").unwrap());
        assert!(writer.write(b"a/b/\xff", b"").unwrap());
        assert!(writer.write(b"z", b"two").unwrap());
        writer.finish().unwrap();
        assert_eq!(fs::read(root.join("a/b/c")).unwrap(), b"one");
        assert_eq!(fs::read(root.join("z")).unwrap(), b"two");
        let names = fs::read_dir(root.join("a/b")).unwrap().count();
        assert_eq!(names, 2, "no temporary file remains");
    }

    #[test]
    fn a_directory_in_use_is_refused_without_force() {
        let directory = tempfile::tempdir().unwrap();
        fs::write(directory.path().join("mine"), b"keep").unwrap();
        let refused = check_root(directory.path(), false).unwrap_err();
        assert_eq!(refused.code, "target_not_empty");
        check_root(directory.path(), true).unwrap();
        check_root(&directory.path().join("new"), false).unwrap();
        for (value, is_written) in [(b"x", true), (b"x", false), (b"y", true)] {
            let mut writer = TreeWriter::create(directory.path()).unwrap();
            assert_eq!(writer.write(b"other", value).unwrap(), is_written);
            writer.finish().unwrap();
        }
        assert_eq!(fs::read(directory.path().join("mine")).unwrap(), b"keep");
    }

    /// A case-insensitive file system resolves `readme` to the file `Readme`. The test simulates
    /// that.
    #[test]
    fn names_that_the_file_system_does_not_distinguish_are_reported_and_change_nothing() {
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path();
        let mut writer = TreeWriter::create(root).unwrap();
        assert!(writer.write(b"D/file", b"1").unwrap());
        assert!(writer.write(b"Readme", b"1").unwrap());
        fs::write(root.join("readme"), b"1").unwrap();
        fs::create_dir(root.join("d")).unwrap();
        assert!(!writer.write(b"d/file", b"2").unwrap());
        assert!(writer.write(b"other", b"2").unwrap());
        assert!(!writer.write(b"readme", b"2").unwrap());
        let refused = writer.finish().unwrap_err();
        assert_eq!((refused.exit, refused.code), (3, "name_clash"));
        assert!(refused.message.contains("2 keys"), "{refused}");
        assert!(refused.message.contains("d/file (has") && refused.message.contains("readme (has"));
        assert_eq!(fs::read(root.join("readme")).unwrap(), b"1");
        assert_eq!(fs::read(root.join("other")).unwrap(), b"2");
    }

    #[test]
    fn a_name_that_the_file_system_changes_is_reported() {
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path();
        let mut writer = TreeWriter::create(root).unwrap();
        writer.write(b"a/dot.", b"1").unwrap();
        fs::rename(root.join("a/dot."), root.join("a/dot")).unwrap();
        writer.write(b"b", b"1").unwrap();
        let refused = writer.finish().unwrap_err();
        assert!(refused.message.contains("a/dot. (was stored"), "{refused}");
    }

    #[test]
    fn a_link_in_the_target_never_leads_outside() {
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path().join("root");
        let outside = directory.path().join("outside");
        fs::create_dir(&root).unwrap();
        fs::create_dir(&outside).unwrap();
        symlink(&outside, root.join("way")).unwrap();
        fs::write(outside.join("file"), b"old").unwrap();
        symlink(outside.join("file"), root.join("link")).unwrap();
        let mut writer = TreeWriter::create(&root).unwrap();
        assert!(writer.write(b"link", b"new").unwrap(), "the link itself is replaced");
        assert!(!writer.write(b"way/out", b"x").unwrap());
        assert_eq!(writer.finish().unwrap_err().code, "incomplete");
        assert_eq!(fs::read(outside.join("file")).unwrap(), b"old");
        assert_eq!(fs::read_dir(&outside).unwrap().count(), 1);
    }

    #[test]
    fn files_that_the_file_system_refuses_are_listed_and_all_others_are_written() {
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path();
        fs::create_dir(root.join("b")).unwrap();
        fs::write(root.join("c"), b"mine").unwrap();
        let mut writer = TreeWriter::create(root).unwrap();
        for key in ["a", "b", "c/1", "c/2", "d/1"] {
            writer.write(key.as_bytes(), b"value").unwrap();
        }
        let error = writer.finish().unwrap_err();
        assert_eq!((error.exit, error.code), (6, "incomplete"));
        for expected in ["3 keys", "  b (", "  c/1 (c exists", "  c/2 (c exists"] {
            assert!(error.message.contains(expected), "{error}");
        }
        assert_eq!(fs::read(root.join("d/1")).unwrap(), b"value");
        assert_eq!(fs::read_dir(root).unwrap().count(), 4, "no temporary file remains");
    }
}
