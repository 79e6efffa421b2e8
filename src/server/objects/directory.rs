//! The packs on the disk of a node, one file each.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Read, Seek, SeekFrom, Write};
use std::ops::Range;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use ratoon_core::fault::{self, Point};
use ratoon_core::objects::{Objects, PutMode};
use ratoon_core::types::{Code, Failure};

use super::blocking;

const TEMPORARY: &str = ".partial-";

#[derive(Clone)]
pub struct PackDirectory(PathBuf);

/// None instead of the error that there is no such file.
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
    /// Removes the files of interrupted writes.
    pub fn open(data: &Path) -> io::Result<PackDirectory> {
        let path = data.join("packs");
        create(&path)?;
        let leftovers = names(&path)?.into_iter().filter(|name| name.starts_with(TEMPORARY));
        leftovers.map(|name| path.join(name)).try_for_each(fs::remove_file)?;
        Ok(PackDirectory(path))
    }

    async fn run<T: Send + 'static>(
        &self,
        name: &str,
        work: impl FnOnce(&Path) -> io::Result<T> + Send + 'static,
    ) -> Result<T, Failure> {
        let path = self.0.join(name);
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

#[tonic::async_trait]
impl Objects for PackDirectory {
    async fn put(&self, name: &str, pieces: Vec<Bytes>, _: PutMode) -> Result<(), Failure> {
        let directory = self.0.clone();
        let writing = move |path: &Path| {
            if !directory.exists() {
                create(&directory)?;
            }
            if !fs::read(path).is_ok_and(|stored| stored == pieces.concat()) {
                let mut file =
                    tempfile::Builder::new().prefix(TEMPORARY).tempfile_in(&directory)?;
                pieces.iter().try_for_each(|piece| file.write_all(piece))?;
                file.as_file().sync_all()?;
                fault::point(Point::PackStaged);
                file.persist(path)?;
            }
            File::open(directory)?.sync_all()
        };
        self.run(name, writing).await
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
        self.run(name, reading).await
    }

    async fn list(&self, directory: &str) -> Result<Vec<String>, Failure> {
        self.run(directory, names).await
    }

    async fn delete(&self, name: &str) -> Result<(), Failure> {
        self.run(name, |path| if_exists(fs::remove_file(path)).map(drop)).await
    }
}
