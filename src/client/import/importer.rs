//! The calls of one import, from its beginning to its publication.

use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use parking_lot::Mutex;
use ratoon_api::proto::{LoadedAction, Run};
use ratoon_api::types::{
    Action, Code, CollectionName, Consistency, Failure, Record, Revision, Write,
};
use ratoon_api::v1;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use super::comparison::{Target, is_missing};
use super::pace::Pace;
use super::removals::{KeyHash, hashes_of};
use super::{Counts, Mode, Options};
use crate::{Client, Load};

/// Timeout for cancelling a load. It can be short, because an abandoned load also times out in the
/// cluster.
const CANCELLATION_MAX: Duration = Duration::from_millis(1_500);
const IMPORT_BATCHES_IN_FLIGHT: usize = 8;

pub struct Importer {
    pub client: Client,
    pub collection: CollectionName,
    pub options: Options,
    pub target: Target,
    pub sink: Sink,
    /// The keys of the input so far, if this client must find the removals.
    pub named_keys: Option<Mutex<Vec<KeyHash>>>,
    pace: Mutex<Pace>,
}

/// Where the differences go.
pub enum Sink {
    Load(Box<Load>),
    Batches,
    Nowhere,
}

impl Importer {
    pub(super) async fn begin(
        client: &Client,
        collection: &CollectionName,
        mut options: Options,
    ) -> Result<Importer, Failure> {
        // A stale comparison could skip a record that differs.
        let client = client.with_consistency(Consistency::Linearizable);
        if let Some(replacement) = &mut options.replace {
            replacement.validate()?;
            replacement.set_default_limit();
        }

        let sink = match options.mode {
            Mode::DryRun => Sink::Nowhere,
            Mode::Batches => Sink::Batches,
            Mode::Atomic => {
                let Options { note, idle_timeout, replace, .. } = &options;
                let begin = client.begin_load_with(
                    collection,
                    note.clone(),
                    *idle_timeout,
                    replace.clone(),
                );
                Sink::Load(Box::new(begin.await?))
            }
        };

        // Describe the collection only now, because the load may have waited for another load.
        let described = match client.describe_collection(collection).await {
            Err(failure) if options.mode == Mode::DryRun && is_missing(&failure) => {
                v1::DescribeCollectionResponse::default()
            }
            described => described?,
        };
        let target = Target::new(described);

        // The cluster finds the removals of a load.
        let finds_removals = options.replace.is_some() && options.mode != Mode::Atomic;
        let named_keys = (finds_removals && !target.is_empty).then(Mutex::default);
        let collection = collection.clone();
        Ok(Importer {
            client,
            collection,
            options,
            target,
            sink,
            named_keys,
            pace: Mutex::default(),
        })
    }

    /// Sends all runs of the feed, and returns the total counts when the feed has ended, for
    /// whatever reason.
    pub(super) async fn send_all(&self, runs: mpsc::Receiver<Run>) -> Result<Counts, Failure> {
        let parts =
            ReceiverStream::new(runs).flat_map(|run| stream::iter(self.divide(run))).boxed();
        let mut sent = parts.map(|run| self.send(run)).buffer_unordered(IMPORT_BATCHES_IN_FLIGHT);
        let mut total = Counts::default();
        while let Some(counts) = sent.try_next().await? {
            total.add(&counts);
            (self.options.on_progress)(&total);
        }
        Ok(total)
    }

    /// Divides a run into parts, each of the size that suits the cluster when it is taken.
    fn divide(&self, run: Run) -> impl Iterator<Item = Run> {
        let mut waiting = vec![run];
        std::iter::from_fn(move || {
            let mut part = waiting.pop()?;
            while part.bytes() > self.pace.lock().run_bytes()
                && let Some([first, second]) = part.halves()
            {
                part = first;
                waiting.push(second);
            }
            Some(part)
        })
    }

    async fn send(&self, run: Run) -> Result<Counts, Failure> {
        let mut total = Counts::default();
        let mut waiting = vec![run];
        while let Some(input) = waiting.pop() {
            let began = Instant::now();
            let existing = self.existing(&input).await?;
            let (differences, counts) = self.target.compare(&input, &existing);
            if let Some(named_keys) = &self.named_keys {
                named_keys.lock().extend(hashes_of(&differences));
            }
            let Err(failure) = self.write(differences).await else {
                self.pace.lock().note_sent(input.bytes(), began.elapsed());
                total.add(&counts);
                continue;
            };
            match failure.code {
                // The run overwrites too many bytes for one entry. Even an empty collection may
                // still store expired values.
                Code::BatchTooLarge => waiting.extend(input.halves().ok_or(failure)?),
                // An outage has delayed the run, and more of its records have expired meanwhile.
                Code::InvalidArgument if self.target.has_more_expired(&input, &counts) => {
                    waiting.push(input)
                }
                _ => return Err(failure),
            }
        }
        Ok(total)
    }

    /// The collection's current records for the keys of a run, with hashes instead of values.
    async fn existing(&self, run: &Run) -> Result<Vec<Record>, Failure> {
        if self.target.is_empty {
            return Ok(Vec::new());
        }
        let keys: Vec<Bytes> = run.writes().map(|(key, _)| Bytes::copy_from_slice(key)).collect();
        self.client.multi_get_digests(&self.collection, keys, &Revision::Now).try_collect().await
    }

    async fn write(&self, run: Run) -> Result<(), Failure> {
        match &self.sink {
            Sink::Load(load) => load.write_run(run).await,
            Sink::Nowhere => Ok(()),
            Sink::Batches => {
                let writes = self.batch_of(&run);
                if !writes.is_empty() {
                    self.client.write(writes).await?;
                }
                Ok(())
            }
        }
    }

    fn batch_of(&self, run: &Run) -> Vec<Write> {
        let writes = run.writes().map(|(key, action)| {
            let action = match action {
                LoadedAction::Put { value, content_type, expiry } => Action::Put {
                    value: Bytes::copy_from_slice(value),
                    content_type: content_type.to_owned(),
                    expiry,
                },
                LoadedAction::Delete => Action::Delete,
            };
            Write::new(&self.collection, Bytes::copy_from_slice(key), action)
        });
        writes.collect()
    }

    pub(super) async fn publish(self, mut counts: Counts) -> Result<Counts, Failure> {
        counts.index_before = self.target.index;
        if let Sink::Load(load) = self.sink {
            let published = load.publish().await?;
            counts.removed_records += published.removed;
            counts.index = (published.changed > 0).then_some(published.index);
        }
        Ok(counts)
    }

    pub(super) async fn abandon(self) {
        if let Sink::Load(load) = self.sink {
            // If this fails, the cluster cancels the load after its idle timeout.
            let _expires = tokio::time::timeout(CANCELLATION_MAX, load.cancel()).await;
        }
    }
}
