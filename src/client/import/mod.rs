//! Imports: any number of records and files into one collection.
//!
//! ```no_run
//! # async fn example(client: ratoon_client::Client) -> Result<(), ratoon_client::Failure> {
//! use ratoon_client::import::{Options, RecordRef, RemovedMax, Replacement};
//!
//! let removed_max = Some(RemovedMax::Records(100));
//! let replace = Some(Replacement { removed_max, ..Replacement::default() });
//! let options = Options { replace, ..Options::default() };
//! let (counts, ()) = client
//!     .import(&"shop/prices".parse()?, options, |feed| {
//!         feed.put(RecordRef { key: b"apple", value: b"12", ..RecordRef::default() })
//!     })
//!     .await?;
//! println!("{} removed", counts.removed_records);
//! # Ok(())
//! # }
//! ```
//!
//! Every import takes the same steps, whatever its size. Only the [`Mode`] decides where the differences go:
//!
//! ```text
//! source ──► Feed ──► runs ──► comparison with the collection ──┬──► a load
//! (a thread)                   (unless that is empty)           └──► plain batches
//! ```
//!
//! The comparison reads hashes, so equal values never cross the network. Nothing is published or
//! removed until the source has returned `Ok`: an input that fails halfway is never mistaken for a
//! complete one.

mod comparison;
mod feed;
mod importer;
mod pace;
mod removals;
mod sorter;

use std::sync::Arc;
use std::time::Duration;

use ratoon_api::proto::Removals;
use ratoon_api::types::{
    Code, CollectionName, Failure, Index, Note, Record, validate_content_type, validate_key,
    validate_value,
};
pub use ratoon_api::v1::Replacement;
pub use ratoon_api::v1::replacement::RemovedMax;

pub use self::feed::Feed;
use self::importer::Importer;
pub use self::sorter::{Sorted, Sorter};
use crate::Client;

/// How an import writes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Mode {
    /// As one [`Load`](crate::Load): readers see all changes or none.
    #[default]
    Atomic,
    /// In plain batches, with the removals last. Each takes effect immediately, and overwrites what
    /// other clients have written. Running an interrupted import again resumes it. The log does not
    /// show it, so only a restore undoes it.
    Batches,
    /// Only counts. A collection that does not exist counts as empty, and the limits are left to
    /// [`Counts::check`].
    DryRun,
}

/// The options of [`Client::import`].
#[derive(Clone)]
pub struct Options {
    /// How it writes.
    pub mode: Mode,
    /// Which records to remove if the input lacks them. With `None`, they all stay. By default, the
    /// import fails rather than remove more than a tenth; [`RemovedMax::ALL`] lifts that limit.
    pub replace: Option<Replacement>,
    /// The message and author for the log entry of an atomic import.
    pub note: Note,
    /// The cluster cancels an atomic import if it does not hear from this client for this long. At
    /// most 10 minutes.
    pub idle_timeout: Duration,
    /// Gets the counts so far, after each run.
    pub on_progress: Arc<dyn Fn(&Counts) + Send + Sync>,
}

impl Default for Options {
    fn default() -> Options {
        Options {
            mode: Mode::default(),
            replace: None,
            note: Note::default(),
            idle_timeout: Duration::from_secs(60),
            on_progress: Arc::new(|_| {}),
        }
    }
}

/// A record of an input.
#[derive(Clone, Copy, Debug, Default)]
pub struct RecordRef<'a> {
    /// The key, which must be unique in the input.
    pub key: &'a [u8],
    /// The value, at most 4 MiB.
    pub value: &'a [u8],
    /// The MIME type; empty for the collection's default.
    pub content_type: &'a str,
    /// When the record expires by the cluster's clock, in milliseconds since 1970.
    pub expires_unix_ms: Option<u64>,
}

impl RecordRef<'_> {
    /// Fails if the record exceeds the limits of a write.
    pub fn validate(&self) -> Result<(), Failure> {
        validate_key(self.key)?;
        validate_value("value", self.value)?;
        validate_content_type(self.content_type)
    }
}

impl<'a> From<&'a Record> for RecordRef<'a> {
    fn from(record: &'a Record) -> RecordRef<'a> {
        let Record { key, value, content_type, expires_unix_ms, .. } = record;
        RecordRef { key, value, content_type, expires_unix_ms: *expires_unix_ms }
    }
}

/// What an import has changed, or would change.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Counts {
    /// Records whose key was absent.
    pub new_records: u64,
    /// Records whose value, content type or expiry differed.
    pub changed_records: u64,
    /// The size of the keys and content of the new and changed records.
    pub written_bytes: u64,
    /// Records that the collection already had.
    pub unchanged_records: u64,
    /// The size of the keys and content of the unchanged records.
    pub unchanged_bytes: u64,
    /// Records of the collection that the input lacks.
    pub removed_records: u64,
    /// Records that were skipped because they had expired, or would within 10 seconds.
    pub expired_records: u64,
    /// The index of its entry in the log of the collection. Only an atomic import that has changed
    /// something has one.
    pub index: Option<Index>,
    /// A log index before its first write.
    pub index_before: Index,
}

impl Counts {
    /// The new and the changed records.
    pub fn written_records(&self) -> u64 {
        self.new_records + self.changed_records
    }

    /// The records of the input that the collection has afterwards.
    pub fn records(&self) -> u64 {
        self.written_records() + self.unchanged_records
    }

    /// Fails if a replacement with these counts exceeds its limits.
    pub fn check(&self, replacement: &Replacement) -> Result<(), Failure> {
        let mut replacement = replacement.clone();
        replacement.set_default_limit();
        replacement.check_input(self.records())?;
        let removed = self.removed_records;
        let existing = self.unchanged_records + self.changed_records + removed;
        replacement.check_removals(Removals { existing, removed })
    }

    fn add(&mut self, run: &Counts) {
        self.new_records += run.new_records;
        self.changed_records += run.changed_records;
        self.written_bytes += run.written_bytes;
        self.unchanged_records += run.unchanged_records;
        self.unchanged_bytes += run.unchanged_bytes;
        self.expired_records += run.expired_records;
    }
}

impl Client {
    /// Imports what `source` puts into its [`Feed`].
    /// Returns the counts and the result of `source`, which runs on a thread that may
    /// block. Ascending keys are several times faster, so pass a large input through a [`Sorter`].
    ///
    /// # Errors
    ///
    /// The errors of `source`, of [`Client::write`], and of the [`Replacement`].
    /// [`Code::MergeConflict`] if another client writes one of the keys of an atomic import
    /// meanwhile. An atomic import that fails has changed nothing, unless the code is
    /// [`Code::OutcomeUnknown`].
    pub async fn import<T: Send + 'static, E: From<Failure> + Send + 'static>(
        &self,
        collection: &CollectionName,
        options: Options,
        source: impl FnOnce(&mut Feed) -> Result<T, E> + Send + 'static,
    ) -> Result<(Counts, T), E> {
        let mode = options.mode;
        let beginning = Box::pin(Importer::begin(self, collection, options));
        let importer =
            self.until_cancelled(beginning).await.ok_or_else(crate::cancel::cancelled)??;

        let (mut feed, runs) = Feed::new(&importer);
        let reading = tokio::task::spawn_blocking(move || -> Result<T, E> {
            let result = source(&mut feed)?;
            feed.finish()?;
            Ok(result)
        });

        let sending = Box::pin(async {
            let mut counts = importer.send_all(runs).await?;
            let result = reading
                .await
                .map_err(|panic| Failure::new(Code::Internal, panic.to_string()))??;
            importer.remove_others(&mut counts).await?;
            Ok::<_, E>((counts, result))
        });

        let sent = self.until_cancelled(sending).await;
        match sent.unwrap_or_else(|| Err(cancelled(mode).into())) {
            Ok((counts, result)) => Ok((Box::pin(importer.publish(counts)).await?, result)),
            Err(error) => {
                Box::pin(importer.abandon()).await;
                Err(error)
            }
        }
    }
}

fn cancelled(mode: Mode) -> Failure {
    match mode {
        Mode::Atomic | Mode::DryRun => crate::cancel::cancelled(),
        Mode::Batches => Failure::new(Code::Cancelled, "it was stopped; the batches so far remain")
            .hint("the same import continues it"),
    }
}
