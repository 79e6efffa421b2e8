//! Chunks from object stores on the disk of a node. The least recently used are deleted first. Nothing is
//! synced, because readers verify every chunk.

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::{fs, io};

use bytes::Bytes;
use ratoon_api::objects::{Objects, PutMode};
use ratoon_model::types::{Code, Failure};
use tokio::sync::Mutex;

/// A file takes up whole blocks of the disk.
const BLOCK_BYTES: u64 = 4096;

pub struct Cache {
    directory: PathBuf,
    bytes_max: u64,
    /// By how many bytes the disk lets the cache grow.
    pub spare_bytes: AtomicU64,
    index: Mutex<Index>,
}

#[derive(Default)]
struct Index {
    /// For each cached chunk, the number of its last use, and its size.
    by_name: BTreeMap<String, (u64, u64)>,
    by_use: BTreeMap<u64, String>,
    bytes: u64,
}

impl Index {
    fn remove(&mut self, name: &str) -> Option<u64> {
        let (last_use, bytes) = self.by_name.remove(name)?;
        self.by_use.remove(&last_use);
        self.bytes -= bytes;
        Some(bytes)
    }

    fn insert(&mut self, name: &str, bytes: u64) {
        self.remove(name);
        let bytes = bytes.next_multiple_of(BLOCK_BYTES);
        let number = self.by_use.last_key_value().map_or(0, |(last, _)| last + 1);
        self.by_name.insert(name.to_owned(), (number, bytes));
        self.by_use.insert(number, name.to_owned());
        self.bytes += bytes;
    }
}

fn failed(error: io::Error) -> Failure {
    Failure::new(Code::LocalFault, format!("the cache of files: {error}"))
}

impl Cache {
    pub fn open(data: &Path, bytes_max: u64) -> io::Result<Cache> {
        let directory = data.join("cache");
        let mut index = Index::default();
        for entry in fs::read_dir(&directory).into_iter().flatten() {
            let entry = entry?;
            index.insert(&entry.file_name().to_string_lossy(), entry.metadata()?.len());
        }
        Ok(Cache { directory, bytes_max, spare_bytes: u64::MAX.into(), index: index.into() })
    }
}

#[async_trait::async_trait]
impl Objects for Cache {
    async fn put(&self, name: &str, pieces: Vec<Bytes>, _: PutMode) -> Result<(), Failure> {
        let mut index = self.index.lock().await;
        let bytes = pieces.concat();
        // The cache leaves half of the space to the data that has no other place.
        let bytes_max = self
            .bytes_max
            .min(index.bytes.saturating_add(self.spare_bytes.load(Ordering::Relaxed)) / 2);
        index.insert(name, bytes.len() as u64);
        while index.bytes > bytes_max
            && let Some(oldest) = index.by_use.values().next().cloned()
        {
            index.remove(&oldest);
            // An operator may have deleted the file.
            let _removed = fs::remove_file(self.directory.join(oldest));
        }
        if index.by_name.contains_key(name) {
            fs::create_dir_all(&self.directory)
                .and_then(|()| fs::write(self.directory.join(name), bytes))
                .map_err(failed)?;
        }
        Ok(())
    }

    async fn get(&self, name: &str, _: Option<Range<u64>>) -> Result<Option<Bytes>, Failure> {
        let mut index = self.index.lock().await;
        let Some(bytes) = index.remove(name) else { return Ok(None) };
        index.insert(name, bytes);
        drop(index);
        Ok(Some(tokio::fs::read(self.directory.join(name)).await.map_err(failed)?.into()))
    }

    async fn list(&self, _: &str) -> Result<Vec<String>, Failure> {
        Ok(self.index.lock().await.by_name.keys().cloned().collect())
    }

    async fn delete(&self, name: &str) -> Result<(), Failure> {
        let mut index = self.index.lock().await;
        index
            .remove(name)
            .map_or(Ok(()), |_| fs::remove_file(self.directory.join(name)).map_err(failed))
    }
}
