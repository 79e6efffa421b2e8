//! The packs on the disk of a node, one file each.
//!
//! A file is in the subdirectory named by the first two characters of its name, which are random. So a
//! listing can proceed in steps, and a start reads only the top directory, where files are first written.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Read, Seek, SeekFrom, Write};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use parking_lot::Mutex;
use ratoon_api::fault::{self, Point};
use ratoon_api::objects::{Listing, Objects, PutMode};
use ratoon_model::types::{Code, Failure};

use super::blocking;

const TEMPORARY: &str = ".partial-";

#[derive(Clone)]
pub struct PackDirectory {
    path: PathBuf,
    /// The subdirectories that are known to survive a loss of power.
    durable: Arc<Mutex<BTreeSet<PathBuf>>>,
}

/// Turns the error that there is no such file into `None`.
fn if_exists<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

fn names(directory: &Path) -> io::Result<Vec<String>> {
    let entries = if_exists(fs::read_dir(directory))?.into_iter().flatten();
    entries.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned())).collect()
}

fn create(directory: &Path) -> io::Result<()> {
    fs::create_dir_all(directory)?;
    File::open(directory.join(".."))?.sync_all()
}

impl PackDirectory {
    /// Opens the directory of packs, and removes the files of interrupted writes.
    pub fn open(data: &Path) -> io::Result<PackDirectory> {
        let path = data.join("packs");
        create(&path)?;
        let leftovers = names(&path)?.into_iter().filter(|name| name.starts_with(TEMPORARY));
        leftovers.map(|name| path.join(name)).try_for_each(fs::remove_file)?;
        Ok(PackDirectory { path, durable: Arc::default() })
    }

    fn file(&self, name: &str) -> PathBuf {
        self.path.join(name.get(..2).unwrap_or(name)).join(name)
    }

    /// Makes sure that a subdirectory exists and is durable. Another write may have created it
    /// without having synced it yet, and an operator may have deleted it, or the whole directory.
    fn prepare(&self, subdirectory: &Path) -> io::Result<()> {
        if self.durable.lock().contains(subdirectory) && subdirectory.exists() {
            return Ok(());
        }
        self.durable.lock().remove(subdirectory);
        if !self.path.exists() {
            create(&self.path)?;
        }
        create(subdirectory)?;
        self.durable.lock().insert(subdirectory.to_owned());
        Ok(())
    }

    async fn run<T: Send + 'static>(
        path: PathBuf,
        work: impl FnOnce(&Path) -> io::Result<T> + Send + 'static,
    ) -> Result<T, Failure> {
        blocking(move || {
            work(&path).map_err(|error| {
                let is_full =
                    matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded);
                Failure::new(
                    if is_full { Code::DiskFull } else { Code::Unavailable },
                    format!("{}: {error}", path.display()),
                )
            })
        })
        .await
    }
}

#[async_trait::async_trait]
impl Objects for PackDirectory {
    async fn put(&self, name: &str, pieces: Vec<Bytes>, _: PutMode) -> Result<(), Failure> {
        let packs = self.clone();
        let writing = move |path: &Path| {
            let subdirectory = path.parent().expect("a pack is in a subdirectory");
            packs.prepare(subdirectory)?;
            if !fs::read(path).is_ok_and(|stored| stored == pieces.concat()) {
                let mut file =
                    tempfile::Builder::new().prefix(TEMPORARY).tempfile_in(&packs.path)?;
                pieces.iter().try_for_each(|piece| file.write_all(piece))?;
                file.as_file().sync_all()?;
                fault::point(Point::PackStaged);
                file.persist(path)?;
            }
            File::open(subdirectory)?.sync_all()
        };
        Self::run(self.file(name), writing).await
    }

    async fn get(&self, name: &str, range: Option<Range<u64>>) -> Result<Option<Bytes>, Failure> {
        let reading = move |path: &Path| {
            let Some(mut file) = if_exists(File::open(path))? else { return Ok(None) };
            let Range { start, end } = range.unwrap_or(0..u64::MAX);
            let length = end.min(file.metadata()?.len()).saturating_sub(start);
            let mut bytes = Vec::with_capacity(length as usize);
            file.seek(SeekFrom::Start(start))?;
            file.take(length).read_to_end(&mut bytes)?;
            Ok(Some(bytes.into()))
        };
        Self::run(self.file(name), reading).await
    }

    async fn absent(&self, names: Vec<String>) -> Result<Vec<usize>, Failure> {
        let files: Vec<_> = names.iter().map(|name| self.file(name)).collect();
        // A file that cannot even be looked up is of no more use than a missing file.
        let checking =
            move |_: &Path| Ok((0..files.len()).filter(|at| !files[*at].exists()).collect());
        Self::run(self.path.clone(), checking).await
    }

    async fn list(&self, directory: &str) -> Result<Vec<String>, Failure> {
        self.scan(directory).await?.try_collect().await
    }

    async fn scan(&self, directory: &str) -> Result<Listing, Failure> {
        assert!(directory.is_empty(), "callers do not know the subdirectories");
        let subdirectories = |top: &Path| {
            let paths = names(top)?.into_iter().map(|name| top.join(name));
            Ok(paths.filter(|path| path.is_dir()).collect::<Vec<_>>())
        };
        let subdirectories = Self::run(self.path.clone(), subdirectories).await?;
        let listings = stream::iter(subdirectories).then(|path| Self::run(path, names));
        Ok(listings.map_ok(|names| stream::iter(names).map(Ok)).try_flatten().boxed())
    }

    async fn delete(&self, name: &str) -> Result<(), Failure> {
        Self::run(self.file(name), |path| if_exists(fs::remove_file(path)).map(drop)).await
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    async fn put(packs: &PackDirectory, name: &str) {
        packs.put(name, vec!["content".into()], PutMode::Overwrite).await.unwrap();
    }

    #[tokio::test]
    async fn packs_are_spread_over_subdirectories_and_found_by_their_names() {
        let data = tempfile::tempdir().unwrap();
        let packs = PackDirectory::open(data.path()).unwrap();
        for name in ["aa1", "aa2", "bb1"] {
            put(&packs, name).await;
        }
        assert!(data.path().join("packs/bb/bb1").is_file());
        packs.delete("aa2").await.unwrap();
        fs::write(data.path().join("packs/.partial-1"), "").unwrap();
        let listed = BTreeSet::from_iter(packs.list("").await.unwrap());
        assert_eq!(Vec::from_iter(listed), ["aa1", "bb1"]);
        let names = ["aa1", "aa2", "bb1", "cc1"].map(str::to_owned);
        assert_eq!(packs.absent(names.into()).await.unwrap(), [1, 3]);
    }

    #[tokio::test]
    async fn a_directory_that_was_deleted_is_created_again() {
        let data = tempfile::tempdir().unwrap();
        let packs = PackDirectory::open(data.path()).unwrap();
        put(&packs, "aa1").await;
        fs::remove_dir_all(data.path().join("packs")).unwrap();
        put(&packs, "aa1").await;
        assert_eq!(packs.get("aa1", Some(0..3)).await.unwrap().unwrap(), "con");
    }
}
