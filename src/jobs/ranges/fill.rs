//! Makes one range of the staged state equal to the same range of the view, with the rows of one
//! source.

use std::collections::{BTreeMap, BTreeSet};

use ratoon_model::kv::{Batch, Family, KvError};
use ratoon_model::proto::internal::v1::range_call::Kind;
use ratoon_model::proto::internal::v1::{
    Bucket, Buckets, RangeSummary, RowRange, RowsCall, StoredRow,
};
use ratoon_model::row_range::go_on_if;
use ratoon_model::types::{Code, Failure, NodeId};

use super::plan::Work;
use super::pull::Pull;
use super::rows::{self, BUCKET_ROWS, COMPARED_ROWS_MAX, RowHashes, Summarizer, summarize};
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

struct OwnRow {
    key: Vec<u8>,
    hashes: RowHashes,
}

/// The rows of the receiver in the buckets that differ, by the number of the bucket.
type Differing<'a> = BTreeMap<u32, Vec<&'a OwnRow>>;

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
        let is_right = summarize(&*self.staged.view(), range)? == *summary;
        is_right.then_some(Filled::BySource).ok_or(Fault::Mismatch)
    }

    /// Reads the receiver's own rows of the range, with their summary. Returns `None` if there are
    /// too many rows to compare.
    fn read_own(&self, work: &Work) -> Result<Option<(RangeSummary, Vec<OwnRow>)>, KvError> {
        let family = work.range.column_family();
        let bytes_max =
            COMPARED_FACTOR_MAX * work.summary.bytes.max(self.host.options().ranges.range_bytes);
        let mut summarizer = Summarizer::default();
        let mut own = Vec::new();
        let has_ended = work.range.scan(&*self.staged.view(), |key, value| {
            summarizer.add(family, key, value);
            let hashes = RowHashes::of(self.view.index, family, key, value);
            own.push(OwnRow { key: key.to_vec(), hashes });
            go_on_if(own.len() <= COMPARED_ROWS_MAX && summarizer.bytes <= bytes_max)
        })?;
        Ok(has_ended.then(|| (summarizer.finish(), own)))
    }

    async fn fetch_difference(
        &self,
        source: NodeId,
        range: &RowRange,
        own: &[OwnRow],
    ) -> Result<(), Fault> {
        let buckets =
            Buckets { range: Some(range.clone()), count: (own.len() / BUCKET_ROWS + 1) as u32 };
        let differing = self.find_differing(source, &buckets, own).await?;
        let wanted = differing.iter().map(|(number, rows)| Bucket {
            number: *number,
            fingerprints: rows.iter().map(|row| row.hashes.fingerprint).collect(),
        });
        let call = RowsCall { buckets: Some(buckets), wanted: wanted.collect() };
        let answer = self.call(source, Kind::Rows(call)).await.map_err(Fault::Source)?;
        let lacking = answer.rows.and_then(rows::unpack).ok_or_else(corrupt)?.rows;
        // Without this check, a source could change ranges that are already verified.
        if lacking.iter().any(|row| row.key < range.start || !range.ends_after(&row.key)) {
            return Err(Fault::Mismatch);
        }
        let asked: Vec<_> = differing.into_values().flatten().collect();
        let surplus = answer.surplus.iter().map(|position| asked.get(*position as usize).copied());
        let surplus = surplus.collect::<Option<Vec<_>>>().ok_or_else(corrupt)?;
        let batch = changes(range.column_family(), own, &surplus, &lacking);
        self.write(&batch)?;
        let fetched_bytes =
            lacking.iter().map(|row| (row.key.len() + row.value.len()) as u64).sum();
        self.progress.lock().note_fetched(source, fetched_bytes);
        Ok(())
    }

    async fn find_differing<'a>(
        &self,
        source: NodeId,
        buckets: &Buckets,
        own: &'a [OwnRow],
    ) -> Result<Differing<'a>, Fault> {
        // The digests differ, so if there is a single bucket, it differs too.
        if buckets.count == 1 {
            return Ok([(0, own.iter().collect())].into());
        }
        let sums =
            self.call(source, Kind::Sums(buckets.clone())).await.map_err(Fault::Source)?.sums;
        let mut own_sums = vec![0; buckets.count as usize];
        own.iter().for_each(|row| row.hashes.add_to(&mut own_sums));
        let differs =
            |number: &u32| sums.get(*number as usize) != Some(&own_sums[*number as usize]);
        let mut differing: Differing<'_> =
            (0..buckets.count).filter(differs).map(|number| (number, Vec::new())).collect();
        for row in own {
            differing.entry(row.hashes.bucket(buckets.count)).and_modify(|rows| rows.push(row));
        }
        Ok(differing)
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

fn corrupt() -> Fault {
    Fault::Source(Failure::new(Code::Unavailable, "its answer has arrived corrupt"))
}
