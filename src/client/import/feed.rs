//! Collects the records of a source into runs, on the thread of that source.

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use ratoon_api::files::{Chunk, ChunkRef, ChunkSink, Upload};
use ratoon_api::limits::{
    BATCH_BYTES_MAX, BATCH_WRITES_MAX, IMPORT_BATCH_RECORDS, KEY_BYTES_MAX, MIB,
};
use ratoon_api::proto::Run;
use ratoon_api::types::{Code, CollectionName, Expiry, Failure, escape};
use tokio::runtime::Handle;
use tokio::sync::mpsc;

use super::comparison::{file_bytes, is_missing};
use super::importer::Importer;
use super::removals::keys_with_prefix;
use super::{Mode, RecordRef, Replacement, Sorted};
use crate::Client;

const _: () = assert!(IMPORT_BATCH_BYTES <= BATCH_BYTES_MAX);
const _: () =
    assert!(IMPORT_BATCH_RECORDS <= IMPORT_RUN_RECORDS && IMPORT_RUN_RECORDS <= BATCH_WRITES_MAX);

/// Runs that wait behind those in flight.
const RUNS_AHEAD: usize = 2;
/// This many bytes of a file's content count as one byte of a run. So a file's record is sent
/// within about 256 MiB of its content.
const FILE_BYTES_PER_BYTE: u64 = 256;
/// Total size of the keys and values in one batch of an import. A batch with a single record may
/// exceed it.
const IMPORT_BATCH_BYTES: usize = MIB;
/// Records in one run of a load into an empty collection. A run occupies the applier as a step of a merge does.
const IMPORT_RUN_RECORDS: usize = 5_000;

/// Takes the input of [`Client::import`]. Its methods block, and fail once the import has ended.
pub struct Feed {
    client: Client,
    collection: CollectionName,
    replacement: Option<Replacement>,
    upload: Upload,
    runs: mpsc::Sender<Run>,
    run: Run,
    run_bytes: usize,
    run_records_max: usize,
    last_key: Vec<u8>,
}

impl Feed {
    pub(super) fn new(importer: &Importer) -> (Feed, mpsc::Receiver<Run>) {
        let Importer { client, collection, options, .. } = importer;
        let upload = match options.mode {
            Mode::DryRun => Upload::new(Arc::new(Discard), 1),
            Mode::Atomic | Mode::Batches => client.upload(&collection.namespace),
        };
        // Other clients wait behind all runs in flight. Only a load into an empty collection sends larger
        // ones, because the nodes apply it without a lookup for each key.
        let is_cheap = options.mode == Mode::Atomic && importer.target.is_empty;
        let (runs, receiver) = mpsc::channel(RUNS_AHEAD);
        let feed = Feed {
            client: client.clone(),
            collection: collection.clone(),
            replacement: options.replace.clone(),
            upload,
            runs,
            run: Run::default(),
            run_bytes: 0,
            run_records_max: if is_cheap { IMPORT_RUN_RECORDS } else { IMPORT_BATCH_RECORDS },
            last_key: Vec::new(),
        };
        (feed, receiver)
    }

    /// Adds a record.
    ///
    /// # Errors
    ///
    /// [`Code::DuplicateKey`] if it has the same key as the previous record. In a sorted input,
    /// this detects every duplicate.
    pub fn put(&mut self, record: RecordRef<'_>) -> Result<(), Failure> {
        record.validate()?;
        let RecordRef { key, value, content_type, expires_unix_ms } = record;
        if let Some(replacement) = &self.replacement {
            replacement.check_key(key)?;
        }
        if key == self.last_key {
            let message = format!("the input has the key {} twice", escape(key));
            return Err(Failure::new(Code::DuplicateKey, message));
        }
        key.clone_into(&mut self.last_key);
        let file_share = file_bytes(content_type, value).unwrap_or(0) / FILE_BYTES_PER_BYTE;
        self.reserve(key.len() + value.len() + file_share as usize)?;
        self.run.put(
            key,
            value,
            content_type,
            expires_unix_ms.map_or(Expiry::Never, Expiry::AtUnixMs),
        );
        Ok(())
    }

    /// Adds the records of a sorter for which `is_wanted` holds.
    pub fn put_sorted(
        &mut self,
        sorted: &Sorted,
        mut is_wanted: impl FnMut(RecordRef<'_>) -> bool,
    ) -> Result<(), Failure> {
        let mut result = Ok(());
        let read = sorted.read(|record| {
            if is_wanted(record) {
                result = self.put(record);
            }
            result.is_ok()
        });
        read.map_err(|cause| {
            Failure::new(Code::LocalFault, format!("could not read the sorted input: {cause}"))
        })?;
        result
    }

    /// Keeps a replacement from removing the record of a key that the source skips.
    pub fn keep(&mut self, key: &[u8]) -> Result<(), Failure> {
        if self.may_remove(key) {
            self.reserve(key.len())?;
            self.run.keep(key);
        }
        Ok(())
    }

    /// Like [`Feed::keep`], for all keys with a prefix.
    pub fn keep_prefix(&mut self, prefix: &[u8]) -> Result<(), Failure> {
        if !self.may_remove(prefix) {
            return Ok(());
        }
        let mut pages = self.client.scan_pages(&self.collection, keys_with_prefix(prefix));
        loop {
            let page = match block_on(&self.runs, pages.next(u64::MAX)) {
                Ok(Some(page)) => page,
                Ok(None) => return Ok(()),
                Err(failure) if is_missing(&failure) => return Ok(()),
                Err(failure) => return Err(failure),
            };
            for record in &page.records {
                self.keep(&record.key)?;
            }
        }
    }

    /// Stores the content of a file with a [`FileWriter`](crate::FileWriter). Put its record afterwards.
    pub fn upload<T>(
        &mut self,
        write: impl AsyncFnOnce(&mut Upload) -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        block_on(&self.runs, write(&mut self.upload))
    }

    pub(super) fn finish(mut self) -> Result<(), Failure> {
        self.send()
    }

    fn may_remove(&self, key: &[u8]) -> bool {
        self.replacement.is_some() && key.len() <= KEY_BYTES_MAX
    }

    /// Makes room for a record of this size, by sending the current run if the record no longer
    /// fits. Only a run of a single record can exceed the size limit.
    fn reserve(&mut self, bytes: usize) -> Result<(), Failure> {
        if self.run.len() == self.run_records_max || self.run_bytes + bytes > IMPORT_BATCH_BYTES {
            self.send()?;
        }
        self.run_bytes += bytes;
        Ok(())
    }

    /// Passes the run on, after the content of its files is stored.
    fn send(&mut self) -> Result<(), Failure> {
        if self.run.is_empty() {
            return Ok(());
        }
        block_on(&self.runs, self.upload.flush())?;
        self.run_bytes = 0;
        self.runs.blocking_send(std::mem::take(&mut self.run)).map_err(|_| ended())
    }
}

/// Blocks until `work` completes. Fails as soon as the consumer of the runs is gone.
fn block_on<T>(
    runs: &mpsc::Sender<Run>,
    work: impl Future<Output = Result<T, Failure>>,
) -> Result<T, Failure> {
    Handle::current().block_on(async {
        tokio::select! {
            biased;
            () = runs.closed() => Err(ended()),
            result = work => result,
        }
    })
}

/// The failure that a feed returns once its import has ended. Only the source sees it; the import
/// itself returns the real cause.
fn ended() -> Failure {
    Failure::new(Code::Cancelled, "the import has ended")
}

/// A sink that discards the content of files, for a dry run.
struct Discard;

#[tonic::async_trait]
impl ChunkSink for Discard {
    async fn missing(&self, chunks: &[ChunkRef]) -> Result<Vec<bool>, Failure> {
        Ok(vec![false; chunks.len()])
    }

    fn store(&self, _: Vec<Chunk>) -> BoxFuture<'static, Result<(), Failure>> {
        Box::pin(async { Ok(()) })
    }

    fn elapsed(&self) -> Duration {
        Duration::ZERO
    }
}
