//! The files of a RocksDB directory, and whether they are still the files that the open database
//! uses.
//!
//! RocksDB keeps its files open, and never looks at their names again. It keeps writing into a
//! deleted file. The checks here read only sizes and a few bytes; scrubs verify the content.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Seek};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};

use ratoon_model::storage::StorageError;
use rocksdb::DB;

use super::value_files;

/// This many bytes identify the end of a file.
const TAIL_BYTES: u64 = 64;
/// The number of attempts at a check that fails. RocksDB may replace a file during one attempt, but
/// not during all of them.
const CHECKS: usize = 5;

/// A kind of file with a number in its name.
#[derive(Clone, Copy)]
enum Numbered {
    Manifest,
    Options,
}

impl Numbered {
    /// Lists the files of this kind, oldest first.
    fn list(self, directory: &Path) -> io::Result<Vec<PathBuf>> {
        let mut files = Vec::new();
        for entry in fs::read_dir(directory)? {
            let path = entry?.path();
            files.extend(self.number(&path).map(|number| (number, path)));
        }
        files.sort();
        Ok(files.into_iter().map(|(_, path)| path).collect())
    }

    fn number(self, path: &Path) -> Option<u64> {
        let name = path.file_name()?.to_str()?;
        let digits = match self {
            Numbered::Manifest => name.strip_prefix("MANIFEST-"),
            Numbered::Options => name.strip_prefix("OPTIONS-"),
        };
        digits?.parse().ok()
    }

    fn newest(self, directory: &Path) -> io::Result<PathBuf> {
        self.list(directory)?.pop().ok_or(ErrorKind::NotFound.into())
    }
}

/// Follows the newest file of a kind. That file may only grow, or give way to a file with a higher
/// number.
#[derive(Default)]
struct GrowingFile {
    number: Option<u64>,
    inode: u64,
    tail_offset: u64,
    tail: Vec<u8>,
}

impl GrowingFile {
    fn follow(&mut self, kind: Numbered, path: &Path) -> io::Result<()> {
        let file = File::open(path)?;
        let found = file.metadata()?;
        let number = kind.number(path);
        require(number.is_some() && number >= self.number)?;
        if number == self.number {
            require(found.ino() == self.inode)?;
            require(read_at(&file, self.tail_offset, self.tail.len())? == self.tail)?;
        }
        let tail_offset = found.len().saturating_sub(TAIL_BYTES);
        let tail = read_at(&file, tail_offset, (found.len() - tail_offset) as usize)?;
        *self = GrowingFile { number, inode: found.ino(), tail_offset, tail };
        Ok(())
    }
}

/// Follows all files that a database needs.
#[derive(Default)]
pub struct DatabaseFiles {
    manifest: GrowingFile,
    options: GrowingFile,
    /// RocksDB opens a value file only when it reads from it. These keep the content of a deleted one.
    value_files: BTreeMap<String, File>,
}

impl DatabaseFiles {
    /// Says what is wrong with the first file that is lost; `None` if no file is.
    pub fn find_lost(&mut self, database: &DB) -> Result<Option<String>, StorageError> {
        let directory = database.path();
        let manifest = find_lost("CURRENT or the manifest", directory, || {
            let current = fs::read_to_string(directory.join("CURRENT"))?;
            let name = current.strip_suffix('\n').ok_or(ErrorKind::InvalidData)?;
            self.manifest.follow(Numbered::Manifest, &directory.join(name))
        })?;
        let options = find_lost("the OPTIONS file", directory, || {
            self.options.follow(Numbered::Options, &Numbered::Options.newest(directory)?)
        })?;
        let table = find_lost("a table file", directory, || {
            for table in database.live_files().map_err(io::Error::other)? {
                let path = directory.join(table.name.trim_start_matches('/'));
                require(fs::metadata(path)?.len() == table.size as u64)?;
            }
            Ok(())
        })?;

        let mut is_restored = false;
        let values = find_lost("a value file", directory, || {
            let live = value_files::list(database).map_err(io::Error::other)?;
            self.value_files.retain(|name, _| live.iter().any(|file| file.name == *name));
            for file in live {
                // A compaction may have deleted the file since it was listed.
                let is_live = || value_files::list(database).is_ok_and(|live| live.contains(&file));
                require(directory.join(&file.name).exists() || is_live())?;
                is_restored |= self.hold(directory, &file.name)?;
                require(fs::metadata(directory.join(&file.name))?.len() == file.bytes)?;
            }
            Ok(())
        })?;
        let restored =
            is_restored.then(|| format!("a value file in {} was deleted", directory.display()));
        Ok(manifest.or(table).or(options).or(values).or(restored))
    }

    /// Keeps a value file open, and writes it again if it was deleted. Returns whether it was.
    fn hold(&mut self, directory: &Path, name: &str) -> io::Result<bool> {
        let path = directory.join(name);
        let Some(open) = self.value_files.get_mut(name) else {
            self.value_files.insert(name.to_owned(), File::open(path)?);
            return Ok(false);
        };
        if path.exists() {
            return Ok(false);
        }

        fs::create_dir_all(directory)?;
        let mut copy = tempfile::NamedTempFile::new_in(directory)?;
        open.rewind()?;
        io::copy(open, copy.as_file_mut())?;
        copy.as_file().sync_all()?;
        *open = copy.persist(path)?;
        Ok(true)
    }
}

fn find_lost(
    what: &str,
    directory: &Path,
    mut check: impl FnMut() -> io::Result<()>,
) -> Result<Option<String>, StorageError> {
    for _ in 0..CHECKS {
        let Err(error) = check() else { return Ok(None) };
        if !matches!(
            error.kind(),
            ErrorKind::NotFound | ErrorKind::InvalidData | ErrorKind::UnexpectedEof
        ) {
            return Err(StorageError::io_at("checking the files in", directory)(error));
        }
    }
    Ok(Some(format!("{what} in {} was deleted or changed", directory.display())))
}

fn require(is_unchanged: bool) -> io::Result<()> {
    if is_unchanged { Ok(()) } else { Err(ErrorKind::InvalidData.into()) }
}

fn read_at(file: &File, offset: u64, length: usize) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; length];
    file.read_exact_at(&mut bytes, offset).map(|()| bytes)
}

/// Lets CURRENT name the newest manifest, if there is one. Use it only on the copy on which a
/// recovery works.
pub fn guess_current(directory: &Path) -> Result<(), StorageError> {
    let Ok(manifest) = Numbered::Manifest.newest(directory) else { return Ok(()) };
    let line = format!("{}\n", manifest.file_name().unwrap_or_default().display());
    fs::write(directory.join("CURRENT"), line).map_err(StorageError::io_at("writing to", directory))
}
