//! Makes one range of the staged state equal to the same range of the view, with the rows of one
//! source.

use std::collections::BTreeSet;

use ratoon_model::kv::{Batch, Family, KvError, StoreFault};
use ratoon_model::proto::internal::v1::{RowRange, RowSum, StoredRow};
use ratoon_model::types::{Failure, NodeId};

use super::difference::{self, Difference, OwnRow};
use super::plan::Work;
use super::pull::Pull;
use super::rows::{self, COMPARED_ROWS_MAX};
use crate::ranges::staged::{clear, delete};

/// A receiver does not compare a range of which it has this many times more bytes than the source.
const COMPARED_FACTOR_MAX: u64 = 16;

#[derive(Clone, Copy)]
pub enum Filled {
    /// The range was equal already, so the source was not called.
    WasEqual,
    BySource,
}

pub enum Fault {
    /// The call has failed, or its response is unusable.
    Source(Failure),
    /// The range does not have the right digest with the rows of this source.
    Mismatch,
    Staging(KvError),
}

impl From<KvError> for Fault {
    fn from(error: KvError) -> Fault {
        Fault::Staging(error)
    }
}

impl Pull<'_> {
    /// Makes the range of `work` equal to the view, with rows from `source`. It may be cancelled at
    /// any `await`.
    pub(super) async fn fill(&self, source: NodeId, work: &Work) -> Result<Filled, Fault> {
        let Work { range, summary, .. } = work;
        let own = match self.read_own(work)? {
            Some((own_summary, _)) if own_summary == *summary => return Ok(Filled::WasEqual),
            Some((_, own)) if summary.rows > 0 && !work.wants_all_rows => own,
            _ => {
                clear(self.host, self.staged, range, |batch| self.write(batch)).await?;
                Vec::new()
            }
        };
        if summary.rows > 0 {
            // Check the space before the call, so that no rows are transferred only to be dropped.
            self.staged.check_space(summary.bytes)?;
            self.fetch_difference(source, range, &own).await?;
        }

        let filled = rows::sum_of(&*self.staged.view(), range, u64::MAX)?;
        if filled.is_unreadable {
            let attempted = "read a staged range back".to_owned();
            let cause = "it is corrupt".to_owned();
            return Err(KvError { attempted, cause, fault: StoreFault::Corrupt }.into());
        }
        (filled == *summary).then_some(Filled::BySource).ok_or(Fault::Mismatch)
    }

    /// Reads the receiver's own rows of the range, with their sum. Returns `None` if they cannot be
    /// compared, usually because they are too many.
    fn read_own(&self, work: &Work) -> Result<Option<(RowSum, Vec<OwnRow>)>, KvError> {
        let family = work.range.column_family();
        let bytes_max =
            COMPARED_FACTOR_MAX * work.summary.bytes.max(self.host.options().ranges.range_bytes);
        let mut own = Vec::new();
        let sum = rows::read(&*self.staged.view(), &work.range, bytes_max, |key, value| {
            if own.len() < COMPARED_ROWS_MAX {
                own.push(OwnRow::new(self.view.index, family, key, value));
            }
        })?;
        let has_all_rows = sum.is_whole() && sum.rows == own.len() as u64;
        Ok(has_all_rows.then_some((sum, own)))
    }

    async fn fetch_difference(
        &self,
        source: NodeId,
        range: &RowRange,
        own: &[OwnRow],
    ) -> Result<(), Fault> {
        let fetched = difference::fetch(range, own, |kind| self.call(source, kind)).await;
        let Difference { lacking, surplus } = fetched.map_err(Fault::Source)?;
        // Without this check, a source could change ranges that are already verified.
        if lacking.iter().any(|row| row.key < range.start || !range.ends_after(&row.key)) {
            return Err(Fault::Mismatch);
        }

        self.write(&changes(range.column_family(), own, &surplus, &lacking))?;
        let fetched_bytes =
            lacking.iter().map(|row| (row.key.len() + row.value.len()) as u64).sum();
        self.progress.lock().note_fetched(source, fetched_bytes);
        Ok(())
    }
}

/// Builds the batch that deletes the `surplus` rows and puts the `lacking` rows. A row that is
/// replaced is deleted first, whatever the source has said: see `delete`.
fn changes(family: Family, own: &[OwnRow], surplus: &[&OwnRow], lacking: &[StoredRow]) -> Batch {
    let new_keys: BTreeSet<&[u8]> = lacking.iter().map(|row| &row.key[..]).collect();
    let replaced = own.iter().filter(|row| new_keys.contains(&row.key[..]));
    let mut batch = Batch::default();
    for row in replaced.chain(surplus.iter().copied()) {
        delete(&mut batch, family, row.key.clone());
    }
    for StoredRow { key, value } in lacking {
        batch.put(family, key.to_vec(), value.to_vec());
    }
    batch
}
