//! Serves the calls of a receiver. A source keeps nothing for them but its view, and each call
//! reads a bounded amount.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::Bytes;
use ratoon_model::kv::{KvError, View};
use ratoon_model::limits::{BULK_CONTENT_BYTES_MAX, KEY_BYTES_MAX};
use ratoon_model::proto::internal::v1::range_call::Kind;
use ratoon_model::proto::internal::v1::{
    Buckets, OutlineCall, OutlinedRange, RangeAnswer, RangeCall, RowRange, RowsCall, SourceView,
    StoredRow, StoredRows,
};
use ratoon_model::row_range::{after, go_on_if};
use ratoon_model::types::{Code, Failure};
use ratoon_replica::LiveState;
use ratoon_store::read;

use super::rows::{self, BUCKETS_MAX, RANGE_ROWS_MAX, RowHashes, Summarizer};

const OUTLINED_RANGES_MAX: usize = 16;
/// The upper limit on the size of the ranges that a source outlines. A range exceeds its size by at
/// most one row, and must fit into a response.
const RANGE_BYTES_MAX: u64 = BULK_CONTENT_BYTES_MAX as u64 / 8;
const READ_BYTES_MAX: usize = BULK_CONTENT_BYTES_MAX / 4 * 3;

/// Serves one call, which reads the disk. Fails with `condition_failed` if the node no longer has
/// the view, with `not_ready` if it may still get it, and with `corrupt` if its rows may be wrong.
pub fn answer(live: &dyn LiveState, call: &RangeCall) -> Result<RangeAnswer, Failure> {
    let name = call.view.ok_or_else(malformed)?;
    let (key, is_stale) = name.key();
    let view = if call.is_voted {
        live.health().lock().view(key, is_stale)?
    } else {
        undoubted_view(live, name)?
    };

    let answer = match call.kind.as_ref().ok_or_else(malformed)? {
        Kind::Outline(call) => outline(&*view, call),
        Kind::Sums(buckets) => sums(&*view, name.index, buckets),
        Kind::Rows(call) => lacking_rows(&*view, name.index, call),
    };
    live.note_failed_reads();
    answer
}

fn undoubted_view(live: &dyn LiveState, name: SourceView) -> Result<Arc<dyn View>, Failure> {
    if let Some(doubt) = live.doubt() {
        return Err(Failure::new(Code::Corrupt, format!("its state may be wrong: {doubt}")));
    }
    let (key, is_stale) = name.key();
    let view = live.health().lock().view(key, is_stale)?;
    // A stale view that has expired may have been opened again under its name.
    if read::applied(&*view)? != name.index {
        return Err(Failure::new(Code::ConditionFailed, "it no longer has that state"));
    }
    Ok(view)
}

fn outline(view: &dyn View, call: &OutlineCall) -> Result<RangeAnswer, Failure> {
    let rest = call.rest.as_ref().ok_or_else(malformed)?;
    let range_bytes = call.range_bytes.min(RANGE_BYTES_MAX);
    let mut outline = Vec::new();
    let mut summarizer = Summarizer::default();
    let has_ended = rest.scan(view, |key, value| {
        summarizer.add(rest.column_family(), key, value);
        if summarizer.bytes >= range_bytes || summarizer.rows == RANGE_ROWS_MAX {
            let summary = Some(std::mem::take(&mut summarizer).finish());
            outline.push(OutlinedRange { end: after(key), summary });
        }
        go_on_if(outline.len() < OUTLINED_RANGES_MAX)
    })?;
    if has_ended {
        outline.push(OutlinedRange { end: Bytes::new(), summary: Some(summarizer.finish()) });
    }
    let end = outline.last().map(|last| last.end.clone()).unwrap_or_default();
    let rest_bytes = stored_from(view, rest.rest_after(end).or(rest.next_family()))?;
    Ok(RangeAnswer { outline, rest_bytes, ..RangeAnswer::default() })
}

/// The space that a range takes, and all families after it.
fn stored_from(view: &dyn View, first: Option<RowRange>) -> Result<u64, KvError> {
    let beyond_all_keys = [u8::MAX; KEY_BYTES_MAX];
    std::iter::successors(first, RowRange::next_family)
        .map(|range| view.stored_bytes(range.column_family(), &range.start, &beyond_all_keys))
        .sum()
}

fn sums(view: &dyn View, seed: u64, buckets: &Buckets) -> Result<RangeAnswer, Failure> {
    let mut sums = vec![0; checked_count(buckets)?];
    scan_buckets(view, seed, buckets, |hashes, _, _| hashes.add_to(&mut sums))?;
    Ok(RangeAnswer { sums, ..RangeAnswer::default() })
}

fn lacking_rows(view: &dyn View, seed: u64, call: &RowsCall) -> Result<RangeAnswer, Failure> {
    let buckets = call.buckets.as_ref().ok_or_else(malformed)?;
    let mut is_wanted = vec![false; checked_count(buckets)?];
    for bucket in &call.wanted {
        *is_wanted.get_mut(bucket.number as usize).ok_or_else(malformed)? = true;
    }
    let of_receiver = call.wanted.iter().flat_map(|bucket| {
        bucket.fingerprints.iter().map(|fingerprint| (bucket.number, *fingerprint))
    });
    let mut unmatched: BTreeMap<(u32, u32), u32> = of_receiver.zip(0..).collect();
    let mut lacking = StoredRows::default();
    scan_buckets(view, seed, buckets, |hashes, key, value| {
        let bucket = hashes.bucket(buckets.count);
        if is_wanted[bucket as usize] && unmatched.remove(&(bucket, hashes.fingerprint)).is_none() {
            lacking.rows.push(StoredRow { key: key.to_vec().into(), value: value.to_vec().into() });
        }
    })?;
    let surplus = unmatched.into_values().collect();
    Ok(RangeAnswer { rows: Some(rows::pack(&lacking)), surplus, ..RangeAnswer::default() })
}

fn checked_count(buckets: &Buckets) -> Result<usize, Failure> {
    let count = buckets.count as usize;
    (1..=BUCKETS_MAX).contains(&count).then_some(count).ok_or_else(malformed)
}

/// Passes each row of a range to `on_row`, with its hashes. Fails if the range is larger than any
/// range in an outline.
fn scan_buckets(
    view: &dyn View,
    seed: u64,
    buckets: &Buckets,
    mut on_row: impl FnMut(RowHashes, &[u8], &[u8]),
) -> Result<(), Failure> {
    let range = buckets.range.as_ref().ok_or_else(malformed)?;
    let mut bytes = 0;
    let mut count = 0;
    let has_ended = range.scan(view, |key, value| {
        bytes += key.len() + value.len();
        count += 1;
        if bytes > READ_BYTES_MAX || count > rows::COMPARED_ROWS_MAX {
            return ControlFlow::Break(());
        }
        on_row(RowHashes::of(seed, range.column_family(), key, value), key, value);
        ControlFlow::Continue(())
    })?;
    has_ended.then_some(()).ok_or_else(malformed)
}

fn malformed() -> Failure {
    Failure::new(Code::InvalidArgument, "the call for a range is malformed")
}
