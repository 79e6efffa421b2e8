//! Imports that are a load: readers see all of their changes at once, and an interrupted one changes nothing.

use std::time::Duration;

use ratoon_api::limits::{BATCH_WRITES_MAX, IMPORT_LOADED_BYTES_MAX, LOAD_IDLE_MS_MAX};
use ratoon_api::types::{Code, Failure, Note};

use super::input::{Input, Plan};
use super::write::{Checked, Counts, Importer};
use super::{is_empty, runs, write_in_steps};
use crate::context::Context;
use crate::failure::CliError;
use crate::text::Listing;

/// After an import was killed, its collection is busy for this time.
const IDLE: Duration = Duration::from_secs(60);
/// A load ends by itself, so a person need not wait long for its cancellation.
const CANCELLATION: Duration = Duration::from_secs(2);

/// Whether an input is sorted for a load. Only such an input is loaded into an empty collection. Trees are
/// not, because the upload of their files takes long, and should continue after an interruption.
pub fn is_worth_sorting(input: &Input, plan: &Plan) -> bool {
    matches!(input, Input::Documents { .. })
        && plan.records > BATCH_WRITES_MAX as u64
        && plan.bytes <= IMPORT_LOADED_BYTES_MAX
}

/// What a load does with the records that are not in the input.
#[derive(Clone, Copy)]
pub enum Others<'a> {
    Keep,
    /// Remove those with this prefix.
    Remove(&'a [u8]),
    /// The input replaces a collection that was empty. The load fails if it no longer is.
    Forbid,
}

/// Like `write_in_steps`, in one load.
pub async fn write(
    context: &Context,
    importer: &mut Importer,
    checked: Checked,
    others: Others<'_>,
    note: Note,
) -> Result<(Counts, Listing), CliError> {
    let idle = idle_time(context.global.timeout);
    let beginning =
        async { Ok(importer.client.begin_load(&importer.collection, note, idle).await?) };
    importer.load = Some(importer.unless_interrupted(Box::pin(beginning)).await?);
    let sent = Box::pin(send(importer, checked, others)).await;
    let load = importer.load.take().expect("it was just begun");
    match sent {
        Ok((counts, unread)) => {
            let publishing = async { Ok(load.publish().await?) };
            let published =
                importer.unless_interrupted(Box::pin(publishing)).await.map_err(with_hint)?;
            let superseded_records = (counts.written_records() + counts.removed_records)
                .saturating_sub(published.changed);
            Ok((Counts { superseded_records, is_atomic: true, is_loaded: true, ..counts }, unread))
        }
        Err(error) => {
            // If this fails, the cluster cancels the load after its idle time.
            let _expires = tokio::time::timeout(CANCELLATION, Box::pin(load.cancel())).await;
            context.output.note("nothing was written");
            Err(with_hint(error))
        }
    }
}

/// Sends all runs of a load that has begun.
async fn send(
    importer: &mut Importer,
    checked: Checked,
    others: Others<'_>,
) -> Result<(Counts, Listing), CliError> {
    if !importer.compare {
        // This load may have waited for another one.
        let describing =
            async { Ok(importer.client.describe_collection(&importer.collection).await?) };
        let found = importer.unless_interrupted(Box::pin(describing)).await?;
        importer.compare = !is_empty(found.collection.as_ref());
    }
    let removed = match others {
        Others::Forbid if importer.compare => {
            let message = format!("{} was filled while the input was checked", importer.collection);
            let hint = "run it again to replace these records";
            return Err(Failure::new(Code::ConditionFailed, message).hint(hint).into());
        }
        Others::Remove(prefix) => Some(prefix),
        Others::Keep | Others::Forbid => None,
    };
    if let Some((load, sorted)) = importer.load.as_ref().zip(checked.sorted.as_ref())
        && sorted.has_only_documents()
        && !importer.compare
    {
        let counts = runs::send(importer, load, sorted.clone()).await?;
        let sent = counts.new_records;
        let planned = checked.plan.records;
        if sent != planned {
            return Err(CliError::defect(format!(
                "the sorter has returned {sent} of {planned} records"
            )));
        }
        return Ok((counts, Listing::default()));
    }
    let has_documents = matches!(*checked.input, Input::Documents { .. });
    let (counts, unread) = write_in_steps(importer, checked, removed).await?;
    // The files of a tree are independent of each other, but documents are imported as a whole.
    if has_documents && unread.count > 0 {
        let message = format!("could not read the whole input:\n{}", unread.text());
        return Err(CliError::refused("file", message, "run it again when the input can be read"));
    }
    Ok((counts, unread))
}

/// A load survives an outage of the time that `--timeout` gives.
fn idle_time(timeout: Option<Duration>) -> Duration {
    timeout.unwrap_or(IDLE).clamp(IDLE, Duration::from_millis(LOAD_IDLE_MS_MAX))
}

fn with_hint(mut error: CliError) -> CliError {
    if error.code == Code::LeaseExpired.as_str() {
        error.hint = "run it again; it survives longer outages with --timeout 10m, and with \
                      --non-atomic it can be resumed"
            .to_owned();
    }
    error
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_documents_that_exceed_a_batch_and_can_soon_be_sent_again_are_loaded() {
        let documents = Input::Documents { sources: Vec::new(), prefix: Vec::new(), key: None };
        let suits = |input, records, bytes| {
            let mut plan = Plan::default();
            plan.records = records;
            plan.bytes = bytes;
            is_worth_sorting(input, &plan)
        };
        assert!(suits(&documents, 10_001, 1 << 30));
        assert!(!suits(&documents, 10_000, 1) && !suits(&documents, 10_001, (1 << 30) + 1));
        assert!(!suits(&Input::Tree(Vec::new()), 10_001, 1));
    }

    #[test]
    fn the_idle_time_follows_the_timeout_within_limits() {
        let seconds = |timeout: Option<u64>| idle_time(timeout.map(Duration::from_secs)).as_secs();
        assert_eq!([None, Some(1), Some(120), Some(3_600)].map(seconds), [60, 60, 120, 600]);
    }
}
