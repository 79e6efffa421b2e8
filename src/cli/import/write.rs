//! Compares the input with the collection and writes what differs, in concurrent batches.
//!
//! A comparison reads the hashes of a whole batch in one call, so a repeated import takes no longer
//! than the first one. Batches are atomic and idempotent, so an import can stop at any point.
//! As runs of a load, they take effect only together.

use std::future::Future;
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use futures::future::{BoxFuture, Shared};
use futures::{StreamExt, TryStreamExt};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use super::batch::Batcher;
use super::changes::{Changes, KeySet};
use super::files;
use super::input::{Input, Item, Plan, Skip};
use super::sorter::Sorted;
use crate::failure::CliError;
use crate::progress::Progress;
use crate::text::Listing;
use ratoon_api::limits::IMPORT_BATCHES_IN_FLIGHT;
use ratoon_api::types::{
    Action, Code, CollectionName, Condition, Expiry, Failure, Moment, Record, Write,
};
use ratoon_client::{Client, Load, Upload};

/// Batches read ahead of those being written.
pub const BATCHES_AHEAD: usize = 2;
/// Records that expire within this time are skipped: the cluster rejects a whole batch if a record
/// in it has expired.
const LIFE_MS_MIN: u64 = 10_000;

/// What an import has changed, or would change.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Counts {
    pub new_records: u64,
    /// Records whose value, content type or expiry differed.
    pub changed_records: u64,
    /// Key and value bytes of the new and changed records.
    pub written_bytes: u64,
    /// Records that the collection already contained.
    pub unchanged_records: u64,
    /// Their key and value bytes.
    pub unchanged_bytes: u64,
    /// Records of the collection that the input does not contain.
    pub removed_records: u64,
    /// Records skipped because they had expired or were about to expire.
    pub expired_records: u64,
    /// Changes of a load that were left out, because other clients have written their keys meanwhile.
    pub superseded_records: u64,
    /// Readers see all of the changes or none.
    pub is_atomic: bool,
    /// They were written by a load, which the cluster adds to the log.
    pub is_loaded: bool,
}

impl Counts {
    pub fn written_records(&self) -> u64 {
        self.new_records + self.changed_records
    }

    fn add(&mut self, other: &Counts) {
        self.new_records += other.new_records;
        self.changed_records += other.changed_records;
        self.written_bytes += other.written_bytes;
        self.unchanged_records += other.unchanged_records;
        self.unchanged_bytes += other.unchanged_bytes;
        self.removed_records += other.removed_records;
        self.expired_records += other.expired_records;
    }
}

/// The input, after it was checked.
#[derive(Clone)]
pub struct Checked {
    pub input: Arc<Input>,
    pub plan: Arc<Plan>,
    pub skip: Skip,
    /// A copy of its records, which is read instead of it.
    pub sorted: Option<Arc<Sorted>>,
}

impl Checked {
    /// See `Input::read`.
    fn read(&self, each: &mut dyn FnMut(Item) -> bool) -> Listing {
        let Some(sorted) = &self.sorted else {
            return self.input.read(&self.plan, self.skip, each);
        };
        let mut unread = Listing::default();
        if let Err(error) = sorted.read(|record| each(Item::Record(record.into()))) {
            unread.push(|| CliError::temporary(error).to_string());
        }
        unread
    }
}

/// The clock of the cluster, which decides what has expired. That of this machine may be wrong.
#[derive(Clone, Copy)]
pub struct Clock {
    started: Instant,
    /// 0: unknown, because there is no collection yet.
    started_unix_ms: u64,
}

impl Clock {
    pub fn new(now_unix_ms: u64) -> Clock {
        Clock { started: Instant::now(), started_unix_ms: now_unix_ms }
    }

    fn unix_ms(self) -> u64 {
        self.started_unix_ms + self.started.elapsed().as_millis() as u64
    }
}

/// Imports records into one collection.
pub struct Importer {
    pub client: Client,
    pub collection: CollectionName,
    /// It gets all writes, if there is one.
    pub load: Option<Load>,
    /// Whether the collection may already contain some of the records.
    pub compare: bool,
    /// Content type of records without one.
    pub content_type: String,
    /// Whether to collect the keys of the input.
    pub with_keys: bool,
    /// Otherwise even a comparison uploads the content of files.
    pub is_dry_run: bool,
    pub clock: Clock,
    pub progress: Progress,
    /// Ends when a signal arrives.
    pub interruption: Shared<BoxFuture<'static, CliError>>,
}

/// What reading the input has found.
pub struct Found {
    pub unread: Listing,
    /// All keys of the input, if they are collected.
    pub keys: KeySet,
}

impl Importer {
    /// Writes everything in the input that the collection does not contain. The counts are valid
    /// even after an error.
    pub async fn write(&self, checked: Checked) -> (Counts, Result<Found, CliError>) {
        let mut counts = Counts::default();
        let ended = self.run(checked, true, &mut |done, _| counts.add(done)).await;
        match self.load {
            Some(_) => (counts, ended),
            None => (counts, ended.map_err(with_resume_hint)),
        }
    }

    /// Writes a batch. Splits it if the cluster refuses it because it replaces too much at once.
    pub async fn write_in_parts(&self, writes: Vec<Write>) -> Result<(), Failure> {
        let mut waiting = vec![writes];
        while let Some(mut part) = waiting.pop() {
            match Box::pin(self.write_at_once(&part)).await {
                Err(failure) if failure.code == Code::BatchTooLarge && part.len() > 1 => {
                    let rest = part.split_off(part.len() / 2);
                    waiting.extend([rest, part]);
                }
                written => written?,
            }
        }
        Ok(())
    }

    /// A load needs no conditions, because it leaves out the keys that others write meanwhile.
    async fn write_at_once(&self, writes: &[Write]) -> Result<(), Failure> {
        let Some(load) = &self.load else {
            return self.client.write(writes.to_vec()).await.map(drop);
        };
        load.write(writes.iter().map(|write| (write.key.clone(), write.action.clone())).collect())
            .await
    }

    /// Compares the whole input with the collection and writes nothing.
    pub async fn compare(&self, checked: Checked) -> Result<(Counts, Changes, Found), CliError> {
        let mut counts = Counts::default();
        let mut changes = Changes::default();
        let mut done = |done: &Counts, writes: Vec<Write>| {
            counts.add(done);
            writes.into_iter().for_each(|write| changes.add(write));
        };
        let found = self.run(checked, false, &mut done).await?;
        Ok((counts, changes, found))
    }

    /// Reads the input in batches and compares each with the collection. Writes what differs, or
    /// passes it to `done`.
    async fn run(
        &self,
        checked: Checked,
        write: bool,
        done: &mut dyn FnMut(&Counts, Vec<Write>),
    ) -> Result<Found, CliError> {
        self.progress.restart(if write { "importing" } else { "comparing" });
        let (sender, receiver) = mpsc::channel(BATCHES_AHEAD);
        let with_keys = self.with_keys;
        let now_unix_ms = self.clock.unix_ms();
        let upload = if self.is_dry_run {
            files::dry_run()
        } else {
            self.client.upload(&self.collection.namespace)
        };
        // Other clients wait behind all batches in flight. Only a load into an empty collection sends larger
        // ones, because the nodes apply it without a lookup for each key.
        let is_cheap = self.load.is_some() && !self.compare;
        let batcher = if is_cheap { Batcher::for_runs() } else { Batcher::for_batches() };
        let reading = tokio::task::spawn_blocking(move || {
            read(&checked, with_keys.then_some(now_unix_ms), Feeder { upload, sender, batcher })
        });
        let handled = self.unless_interrupted(async {
            let mut batches = ReceiverStream::new(receiver)
                .map(|batch| self.handle(batch, write))
                .buffer_unordered(IMPORT_BATCHES_IN_FLIGHT);
            while let Some((counts, writes)) = batches.try_next().await? {
                self.progress.add(counts.written_bytes + counts.unchanged_bytes);
                done(&counts, writes);
            }
            Ok(())
        });
        let handled = handled.await;
        // The channel is closed, so the reader stops by itself if it has not ended.
        let found = reading.await.map_err(CliError::defect)?;
        handled.and(found.map_err(CliError::from))
    }

    /// Runs `work` until it ends or a signal arrives.
    pub async fn unless_interrupted<T>(
        &self,
        work: impl Future<Output = Result<T, CliError>>,
    ) -> Result<T, CliError> {
        tokio::select! {
            done = work => done,
            error = self.interruption.clone() => Err(error),
        }
    }

    async fn handle(
        &self,
        batch: Vec<Record>,
        write: bool,
    ) -> Result<(Counts, Vec<Write>), Failure> {
        let (counts, mut writes) = self.differing(batch).await?;
        if !write || writes.is_empty() {
            return Ok((counts, writes));
        }
        // In steps, the input also replaces what other clients have written since the comparison.
        writes.iter_mut().for_each(|write| write.condition = Condition::Always);
        self.write_in_parts(writes).await?;
        Ok((counts, Vec::new()))
    }

    /// The writes for those records of a batch that the collection does not contain, each on the
    /// condition that the collection has not changed in the meantime.
    async fn differing(&self, batch: Vec<Record>) -> Result<(Counts, Vec<Write>), Failure> {
        let mut existing = Vec::new();
        if self.compare {
            let keys: Vec<Bytes> = batch.iter().map(|record| record.key.clone()).collect();
            let found = self.client.multi_get_digests(&self.collection, keys, &Moment::Now);
            existing = found.try_collect().await?;
        }
        let mut existing = existing.into_iter().peekable();
        let mut counts = Counts::default();
        let mut writes = Vec::with_capacity(batch.len());
        let now_unix_ms = self.clock.unix_ms();
        for record in batch {
            let existing = existing.next_if(|existing: &Record| existing.key == record.key);
            if is_expiring(&record, now_unix_ms) {
                counts.expired_records += 1;
                continue;
            }
            let bytes = record.key.len() as u64 + record.content_bytes();
            let condition = match existing {
                Some(existing) if self.is_equal(&record, &existing) => {
                    counts.unchanged_records += 1;
                    counts.unchanged_bytes += bytes;
                    continue;
                }
                Some(existing) => {
                    counts.changed_records += 1;
                    Condition::Version(existing.version)
                }
                None => {
                    counts.new_records += 1;
                    Condition::Absent
                }
            };
            counts.written_bytes += bytes;
            let Record { key, value, content_type, expires_unix_ms, .. } = record;
            let expiry = expires_unix_ms.map_or(Expiry::Never, Expiry::AtUnixMs);
            let action = Action::Put { value, content_type, expiry };
            writes.push(Write { condition, ..Write::new(&self.collection, key, action) });
        }
        Ok((counts, writes))
    }

    /// `existing` has the hash of its value instead of the value.
    fn is_equal(&self, record: &Record, existing: &Record) -> bool {
        let content_type = match record.content_type.is_empty() {
            true => &self.content_type,
            false => &record.content_type,
        };
        existing.content_type == *content_type
            && existing.expires_unix_ms == record.expires_unix_ms
            && existing.value == blake3::hash(&record.value).as_bytes()[..]
    }
}

/// Whether a record has expired, or is about to.
fn is_expiring(record: &Record, now_unix_ms: u64) -> bool {
    record.expires_unix_ms.is_some_and(|time| time <= now_unix_ms.saturating_add(LIFE_MS_MIN))
}

/// Adds the hint on resuming. If the error already has a hint, that one comes first.
fn with_resume_hint(mut error: CliError) -> CliError {
    const RESUME: &str = "run the same command again; it does not write equal records again";
    error.hint = match error.hint.is_empty() {
        true => RESUME.to_owned(),
        false => format!("{}; then {RESUME}", error.hint),
    };
    error
}

/// Passes records to the writer in batches, each after the content of its files is stored.
struct Feeder {
    upload: Upload,
    batcher: Batcher,
    sender: mpsc::Sender<Vec<Record>>,
}

impl Feeder {
    /// Blocks. Fails as soon as the writer has ended, which reports its own error.
    fn wait<T>(
        &mut self,
        work: impl AsyncFnOnce(&mut Feeder) -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        let sender = self.sender.clone();
        tokio::runtime::Handle::current().block_on(async {
            tokio::select! {
                biased;
                () = sender.closed() => Err(Failure::new(Code::ShuttingDown, "the import has ended")),
                result = work(self) => result,
            }
        })
    }

    fn send(&mut self, batch: Option<Vec<Record>>) -> Result<(), Failure> {
        let Some(batch) = batch else { return Ok(()) };
        self.wait(async |feeder| {
            feeder.upload.flush().await?;
            // If the writer has ended, the next call notices that.
            let _ended = feeder.sender.send(batch).await;
            Ok(())
        })
    }

    fn add(&mut self, item: Item, unread: &mut Vec<String>) -> Result<(), Failure> {
        let record = match item {
            Item::Record(record) => Some(record),
            Item::File(key, path) => {
                let read =
                    self.wait(async |feeder| files::read(&mut feeder.upload, key, &path).await)?;
                read.map_err(|error| unread.push(error.to_string())).ok()
            }
            Item::Skipped(_) | Item::Link(_) => None,
        };
        let batch = record.and_then(|record| self.batcher.push(record));
        self.send(batch)
    }
}

/// Reads the input. With the present time, also collects the keys.
fn read(
    checked: &Checked,
    keys_at_unix_ms: Option<u64>,
    mut feeder: Feeder,
) -> Result<Found, Failure> {
    let mut keys = KeySet::default();
    let mut unread_files = Vec::new();
    let mut result = Ok(());
    let mut unread = checked.read(&mut |item| {
        if let Some(now_unix_ms) = keys_at_unix_ms {
            match &item {
                // An expired record is gone from the input.
                Item::Record(record) if is_expiring(record, now_unix_ms) => {}
                Item::Record(Record { key, .. }) | Item::File(key, _) | Item::Skipped(key) => {
                    keys.add(key)
                }
                Item::Link(key) => keys.add_tree(key),
            }
        }
        result = feeder.add(item, &mut unread_files);
        result.is_ok()
    });
    let last = result.map(|()| feeder.batcher.finish())?;
    feeder.send(last)?;
    unread_files.into_iter().for_each(|problem| unread.push(|| problem));
    keys.sort();
    Ok(Found { unread, keys })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_about_to_expire_count_as_expired() {
        let expiring = |time| Record { expires_unix_ms: time, ..Record::default() };
        for (time, over) in
            [(None, false), (Some(1), true), (Some(20_000), true), (Some(20_001), false)]
        {
            assert_eq!(is_expiring(&expiring(time), 10_000), over, "{time:?}");
        }
    }
}
