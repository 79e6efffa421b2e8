//! Counts the files with lost content, for the message of `packs_corrupt`. That message also
//! reaches logs and operators who may not read keys, so it names only collections.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use ratoon_jobs::host::Host;
use ratoon_model::types::{Failure, Instant};

use crate::PackNotes;
use crate::state;

/// The interval between counts. The count is repeated, because files are copied and deleted even
/// while the same packs stay corrupt.
const RECOUNT_INTERVAL: Duration = Duration::from_mins(1);

#[derive(Default)]
pub(super) struct Census {
    /// The number of corrupt packs when the last count began.
    corrupt_packs: u64,
    due_at: Instant,
    /// The position of the running count; empty between two counts.
    cursor: Bytes,
    files_by_collection: BTreeMap<String, u64>,
}

impl Census {
    /// Reads one page of records, if a count is due.
    pub fn step(&mut self, host: &Arc<dyn Host>) -> Result<(), Failure> {
        let view = host.state()?;
        let corrupt_packs = state::storage(&*view)?.corrupt_packs;
        if corrupt_packs == 0 {
            *self = Census::default();
            *host.notes::<PackNotes>().corrupt_files.lock() = None;
            return Ok(());
        }
        if self.cursor.is_empty() {
            if corrupt_packs == self.corrupt_packs && host.instant() < self.due_at {
                return Ok(());
            }
            self.corrupt_packs = corrupt_packs;
        }
        let page = state::corrupt_files(
            &*view,
            self.cursor.clone(),
            host.options().files.packs.searched_rows,
        )?;
        for file in page.files {
            *self.files_by_collection.entry(file.collection).or_default() += 1;
        }
        self.cursor = page.cursor;
        if self.cursor.is_empty() {
            *host.notes::<PackNotes>().corrupt_files.lock() =
                Some(std::mem::take(&mut self.files_by_collection));
            self.due_at = host.instant() + RECOUNT_INTERVAL;
        }
        Ok(())
    }
}
