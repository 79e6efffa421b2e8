//! Loads sorted JSON documents into an empty collection. There is nothing to compare them with, and none is a file
//! or expires. So they are copied from the sorter directly into runs, without an allocation for each.

use std::io;
use std::sync::Arc;

use futures::{StreamExt, TryStreamExt};
use ratoon_api::limits::{IMPORT_BATCH_BYTES, IMPORT_BATCHES_IN_FLIGHT, IMPORT_RUN_RECORDS};
use ratoon_api::types::{Code, Expiry, Failure};
use ratoon_client::{Load, Run};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use super::sorter::{RecordRef, Sorted};
use super::write::{BATCHES_AHEAD, Counts, Importer};
use crate::failure::CliError;

#[derive(Default)]
struct CountedRun {
    run: Run,
    records: usize,
    /// Of keys and values.
    bytes: usize,
}

/// Sends all records. `Sorted::has_only_documents` must hold.
pub async fn send(
    importer: &Importer,
    load: &Load,
    sorted: Arc<Sorted>,
) -> Result<Counts, CliError> {
    importer.progress.restart("importing");
    let (sender, receiver) = mpsc::channel(BATCHES_AHEAD);
    let reading = tokio::task::spawn_blocking(move || {
        divide(&sorted, |run| sender.blocking_send(run).is_ok())
    });
    let sent = importer.unless_interrupted(async {
        let mut written = ReceiverStream::new(receiver)
            .map(async |CountedRun { run, records, bytes }| {
                let written = write_in_parts(run, |part| load.write_run(part)).await;
                written.map(|()| (records as u64, bytes as u64))
            })
            .buffer_unordered(IMPORT_BATCHES_IN_FLIGHT);
        let mut counts = Counts::default();
        while let Some((records, bytes)) = written.try_next().await? {
            importer.progress.add(bytes);
            counts.new_records += records;
            counts.written_bytes += bytes;
        }
        Ok(counts)
    });
    let sent = sent.await;
    // The channel is closed, so the reader stops by itself if it has not ended.
    reading.await.map_err(CliError::defect)?.map_err(CliError::temporary)?;
    sent
}

/// Splits a run that replaces too much at once. Even an empty collection may still store expired values.
async fn write_in_parts<Written: Future<Output = Result<(), Failure>>>(
    run: Run,
    write: impl Fn(Run) -> Written,
) -> Result<(), Failure> {
    let mut waiting = vec![run];
    while let Some(part) = waiting.pop() {
        match write(part.clone()).await {
            Err(failure) if failure.code == Code::BatchTooLarge => {
                waiting.extend(part.halves().ok_or(failure)?.into_iter().rev());
            }
            written => written?,
        }
    }
    Ok(())
}

/// Passes the records to `each` in runs, until it returns false. Only a run of one record may exceed
/// `IMPORT_BATCH_BYTES`.
fn divide(sorted: &Sorted, mut each: impl FnMut(CountedRun) -> bool) -> io::Result<()> {
    let mut next = CountedRun::default();
    sorted.read(|RecordRef { key, value, content_type, .. }| {
        let bytes = key.len() + value.len();
        let is_full = next.records == IMPORT_RUN_RECORDS || next.bytes + bytes > IMPORT_BATCH_BYTES;
        if is_full && next.records > 0 {
            let wants_more = each(std::mem::take(&mut next));
            if !wants_more {
                return false;
            }
        }
        next.run.put(key, value, content_type, Expiry::Never);
        next.records += 1;
        next.bytes += bytes;
        true
    })?;
    if next.records > 0 {
        each(next);
    }
    Ok(())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::cell::RefCell;
    use std::future::ready;

    use ratoon_api::types::Record;
    use ratoon_api::v1::LoadRequest;

    use super::super::documents::JSON;
    use super::super::sorter::Sorter;
    use super::*;

    /// The number of records in each run, for values of these sizes.
    fn runs_of(sizes: &[usize], continues: bool) -> Vec<usize> {
        let mut sorter = Sorter::new();
        for (number, bytes) in sizes.iter().enumerate() {
            let key = format!("{number:08}").into();
            let value = vec![b'1'; *bytes].into();
            let content_type = JSON.to_owned();
            sorter.add(&Record { key, value, content_type, ..Record::default() }).unwrap();
        }
        let mut runs = Vec::new();
        let count = |counted: CountedRun| {
            let request = LoadRequest::from(counted.run);
            assert_eq!((request.records.len(), &*request.content_type), (counted.records, JSON));
            runs.push(counted.records);
            continues
        };
        divide(&sorter.finish().unwrap(), count).unwrap();
        runs
    }

    #[test]
    fn runs_are_limited_by_records_and_by_bytes() {
        assert_eq!(runs_of(&vec![1; IMPORT_RUN_RECORDS + 1], true), [IMPORT_RUN_RECORDS, 1]);
        let third = IMPORT_BATCH_BYTES / 3;
        assert_eq!(runs_of(&[4 * third, third, third, third, 1, 1], true), [1, 2, 3]);
    }

    /// The keys of each run that a cluster with this limit accepts.
    async fn accepted_parts(records_max: usize) -> Result<Vec<String>, Failure> {
        let mut run = Run::default();
        let accepted = RefCell::new(Vec::new());
        (b'a'..=b'e').for_each(|key| run.put(&[key], b"1", JSON, Expiry::Never));
        let write = |part: Run| {
            let LoadRequest { records, content_type, .. } = part.into();
            assert_eq!(content_type, JSON);
            if records.len() > records_max {
                return ready(Err(Failure::new(Code::BatchTooLarge, "too large")));
            }
            let keys = records.messages().map(|record| char::from(record.key[0]));
            accepted.borrow_mut().push(keys.collect());
            ready(Ok(()))
        };
        write_in_parts(run, write).await?;
        Ok(accepted.take())
    }

    #[tokio::test]
    async fn a_run_that_is_too_large_is_split_down_to_single_records() {
        assert_eq!(accepted_parts(5).await.unwrap(), ["abcde"]);
        assert_eq!(accepted_parts(2).await.unwrap(), ["ab", "c", "de"]);
        assert_eq!(accepted_parts(0).await.unwrap_err().code, Code::BatchTooLarge);
    }

    #[test]
    fn no_run_follows_one_that_was_not_taken() {
        assert_eq!(runs_of(&[IMPORT_BATCH_BYTES; 3], false), [1]);
    }
}
