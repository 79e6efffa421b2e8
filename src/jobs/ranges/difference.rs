//! Finds out how a receiver's rows of one range differ from those of a source, in at most two calls.

use std::collections::BTreeMap;

use ratoon_model::kv::Family;
use ratoon_model::proto::internal::v1::range_call::Kind;
use ratoon_model::proto::internal::v1::{
    Bucket, Buckets, RangeAnswer, RowRange, RowsCall, StoredRow,
};
use ratoon_model::types::{Code, Failure};

use super::rows::{self, BUCKET_ROWS, RowHashes};

/// A row of the receiver.
pub struct OwnRow {
    pub key: Vec<u8>,
    hashes: RowHashes,
}

/// What turns the receiver's rows into those of the source. Two fingerprints can collide, so the
/// receiver must check the sum of the result.
pub struct Difference<'a> {
    pub lacking: Vec<StoredRow>,
    /// The rows that the source lacks, or has with another value.
    pub surplus: Vec<&'a OwnRow>,
}

/// The rows of the receiver in the buckets that differ, by the number of the bucket.
type Differing<'a> = BTreeMap<u32, Vec<&'a OwnRow>>;

impl OwnRow {
    /// `seed` is the index of the view that the calls name.
    pub fn new(seed: u64, family: Family, key: &[u8], value: &[u8]) -> OwnRow {
        OwnRow { key: key.to_vec(), hashes: RowHashes::of(seed, family, key, value) }
    }
}

/// Fetches the difference through `call`. `own` has at most `COMPARED_ROWS_MAX` rows of the range.
pub async fn fetch<'a, F: Future<Output = Result<RangeAnswer, Failure>>>(
    range: &RowRange,
    own: &'a [OwnRow],
    call: impl Fn(Kind) -> F,
) -> Result<Difference<'a>, Failure> {
    let count = (own.len() / BUCKET_ROWS + 1) as u32;
    let buckets = Buckets { range: Some(range.clone()), count };
    // The ranges differ, so if there is a single bucket, it differs too.
    let sums = if count == 1 { Vec::new() } else { call(Kind::Sums(buckets.clone())).await?.sums };
    let differing = find_differing(own, count, &sums);

    let wanted = differing.iter().map(|(number, rows)| Bucket {
        number: *number,
        fingerprints: rows.iter().map(|row| row.hashes.fingerprint).collect(),
    });
    let rows_call = RowsCall { buckets: Some(buckets), wanted: wanted.collect() };
    let answer = call(Kind::Rows(rows_call)).await?;

    let lacking = answer.rows.and_then(rows::unpack).ok_or_else(corrupt)?.rows;
    let asked: Vec<_> = differing.into_values().flatten().collect();
    let surplus = answer.surplus.iter().map(|position| asked.get(*position as usize).copied());
    Ok(Difference { lacking, surplus: surplus.collect::<Option<_>>().ok_or_else(corrupt)? })
}

fn find_differing<'a>(own: &'a [OwnRow], count: u32, sums: &[u32]) -> Differing<'a> {
    let mut own_sums = vec![0; count as usize];
    own.iter().for_each(|row| row.hashes.add_to(&mut own_sums));

    let differs = |number: &u32| sums.get(*number as usize) != Some(&own_sums[*number as usize]);
    let mut differing: Differing<'_> =
        (0..count).filter(differs).map(|number| (number, Vec::new())).collect();
    for row in own {
        differing.entry(row.hashes.bucket(count)).and_modify(|rows| rows.push(row));
    }
    differing
}

fn corrupt() -> Failure {
    Failure::new(Code::Unavailable, "its answer has arrived corrupt")
}
