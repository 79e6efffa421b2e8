//! An external merge sort of records by key, with bounded memory: sorted runs spill to a temporary
//! file, and are then merged.
//!
//! A cluster stores sorted records several times faster, because it need not search for each key.

use std::borrow::Cow;
use std::fs::File;
use std::io::{self, BufWriter, Write};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::thread::JoinHandle;

use bytes::{Buf, BufMut};

use super::RecordRef;

const JSON: &str = "application/json";

/// Size of one sorted run. A run is collected while the previous run is sorted and written.
const RUN_BYTES: usize = 32 << 20;
const READ_BYTES: usize = 256 << 10;
/// Size of a record's header: the lengths of its key, its value and its attributes, which then
/// follow. The attributes are an expiry time (0 for none) and a content type. A JSON document that
/// never expires omits them.
const HEADER_BYTES: usize = 2 + 4 + 2;

/// Sorts any number of records by key. Beyond 32 MiB, it uses a temporary file.
pub struct Sorter {
    run: Unsorted,
    run_bytes: usize,
    /// The thread that writes the previous run. It returns all runs so far, and its emptied buffer
    /// for reuse.
    spilling: Option<JoinHandle<io::Result<(Spilled, Unsorted)>>>,
}

/// The records of a `Sorter`.
pub struct Sorted {
    spilled: Option<Spilled>,
    last_run: Vec<u8>,
}

struct Spilled {
    file: File,
    runs: Vec<Range<u64>>,
}

#[derive(Default)]
struct Unsorted {
    bytes: Vec<u8>,
    /// The `head` of each key, and where its record begins.
    records: Vec<((u64, u64), usize)>,
}

impl Default for Sorter {
    fn default() -> Sorter {
        Sorter::with_runs_of(RUN_BYTES)
    }
}

impl Sorter {
    fn with_runs_of(run_bytes: usize) -> Sorter {
        Sorter { run: Unsorted::default(), run_bytes, spilling: None }
    }

    /// Adds a record. Fails if it exceeds the limits of a write, or the temporary file cannot be written.
    pub fn add(&mut self, record: RecordRef<'_>) -> io::Result<()> {
        record.validate().map_err(io::Error::other)?;
        self.run.add(record);
        if self.run.bytes.len() + size_of_val(&self.run.records[..]) >= self.run_bytes {
            let (spilled, emptied) = self.spilled()?.unzip();
            let run = std::mem::replace(&mut self.run, emptied.unwrap_or_default());
            self.spilling = Some(std::thread::Builder::new().spawn(move || run.spill(spilled))?);
        }
        Ok(())
    }

    /// Ends the input.
    pub fn finish(mut self) -> io::Result<Sorted> {
        let mut last_run = Vec::with_capacity(self.run.bytes.len());
        self.run.drain_sorted(&mut last_run)?;
        let spilled = self.spilled()?.unzip().0;
        Ok(Sorted { spilled, last_run })
    }

    fn spilled(&mut self) -> io::Result<Option<(Spilled, Unsorted)>> {
        let joined = self.spilling.take().map(JoinHandle::join);
        joined
            .map(|ended| ended.unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
            .transpose()
    }
}

/// Waits for the thread that writes the temporary file, so that its space is free afterwards.
impl Drop for Sorter {
    fn drop(&mut self) {
        let _unused = self.spilling.take().map(JoinHandle::join);
    }
}

fn is_document(record: RecordRef<'_>) -> bool {
    record.content_type == JSON && record.expires_unix_ms.is_none()
}

/// The first 16 bytes of a key, padded with zeros. They decide most comparisons.
fn head(key: &[u8]) -> (u64, u64) {
    let head = key.first_chunk().copied().unwrap_or_else(|| {
        let mut padded = [0; 16];
        padded[..key.len()].copy_from_slice(key);
        padded
    });
    let head = u128::from_be_bytes(head);
    ((head >> 64) as u64, head as u64)
}

impl Unsorted {
    fn add(&mut self, record: RecordRef<'_>) {
        let RecordRef { key, value, content_type, expires_unix_ms } = record;
        let attribute_bytes =
            if is_document(record) { 0 } else { size_of::<u64>() + content_type.len() };
        self.records.push((head(key), self.bytes.len()));
        self.bytes.put_u16(key.len() as u16);
        self.bytes.put_u32(value.len() as u32);
        self.bytes.put_u16(attribute_bytes as u16);
        self.bytes.extend_from_slice(key);
        self.bytes.extend_from_slice(value);
        if attribute_bytes > 0 {
            // 0 means "no expiry", so store 1 instead: both times are in the past.
            self.bytes.put_u64(expires_unix_ms.map_or(0, |time| time.max(1)));
            self.bytes.extend_from_slice(content_type.as_bytes());
        }
    }

    /// Moves the encoded records to `output`: by key, and then in the order in which they were added.
    fn drain_sorted(&mut self, mut output: impl Write) -> io::Result<()> {
        let Unsorted { bytes, records } = self;
        let key = |at: usize| &bytes[at + HEADER_BYTES..][..Header::of(&bytes[at..]).key_bytes];
        records.sort_unstable_by_key(|((high, low), _)| u128::from(*high) << 64 | u128::from(*low));
        for same_head in records.chunk_by_mut(|(head, _), (next, _)| head == next) {
            same_head.sort_unstable_by_key(|(_, at)| (key(*at), *at));
        }
        for (_, at) in records.drain(..) {
            output.write_all(&bytes[at..][..Header::of(&bytes[at..]).record_bytes()])?;
        }
        bytes.clear();
        output.flush()
    }

    fn spill(mut self, earlier: Option<Spilled>) -> io::Result<(Spilled, Unsorted)> {
        let mut spilled = match earlier {
            Some(earlier) => earlier,
            None => Spilled { file: tempfile::tempfile()?, runs: Vec::new() },
        };
        let start = spilled.runs.last().map_or(0, |last| last.end);
        spilled.runs.push(start..start + self.bytes.len() as u64);
        self.drain_sorted(BufWriter::with_capacity(READ_BYTES, &spilled.file))?;
        Ok((spilled, self))
    }
}

#[derive(Default)]
struct Header {
    key_bytes: usize,
    value_bytes: usize,
    attribute_bytes: usize,
}

impl Header {
    fn of(mut record: &[u8]) -> Header {
        Header {
            key_bytes: record.get_u16().into(),
            value_bytes: record.get_u32() as usize,
            attribute_bytes: record.get_u16().into(),
        }
    }

    fn record_bytes(&self) -> usize {
        HEADER_BYTES + self.key_bytes + self.value_bytes + self.attribute_bytes
    }
}

/// A cursor over the records of one run.
#[derive(Default)]
struct Run<'a> {
    buffer: Cow<'a, [u8]>,
    /// Where the current record is in the buffer.
    current: Range<usize>,
    header: Header,
    head: (u64, u64),
    unread: Option<(&'a File, Range<u64>)>,
}

impl Run<'_> {
    /// Moves to the next record. Returns false if there is none.
    fn advance(&mut self) -> io::Result<bool> {
        self.current.start = self.current.end;
        self.fill(HEADER_BYTES)?;
        if self.current.start == self.buffer.len() {
            return Ok(false);
        }
        self.header = Header::of(&self.buffer[self.current.start..]);
        self.fill(self.header.record_bytes())?;
        self.current.end = self.current.start + self.header.record_bytes();
        self.head = head(self.key());
        Ok(true)
    }

    fn key(&self) -> &[u8] {
        &self.buffer[self.current.start + HEADER_BYTES..][..self.header.key_bytes]
    }

    fn record(&self) -> io::Result<RecordRef<'_>> {
        let body = &self.buffer[self.current.clone()][HEADER_BYTES..];
        let (key, rest) = body.split_at(self.header.key_bytes);
        let (value, attributes) = rest.split_at(self.header.value_bytes);
        let Some((expiry, content_type)) = attributes.split_first_chunk() else {
            return Ok(RecordRef { key, value, content_type: JSON, expires_unix_ms: None });
        };
        let content_type = str::from_utf8(content_type).map_err(io::Error::other)?;
        let expires_unix_ms = Some(u64::from_be_bytes(*expiry)).filter(|time| *time > 0);
        Ok(RecordRef { key, value, content_type, expires_unix_ms })
    }

    /// Reads until the buffer has this number of bytes of the current record, or the run ends.
    fn fill(&mut self, bytes: usize) -> io::Result<()> {
        let kept = self.buffer.len() - self.current.start;
        if kept >= bytes {
            return Ok(());
        }
        let Some((file, unread)) = &mut self.unread else {
            return Ok(());
        };
        let more = (unread.end - unread.start).min((bytes.max(READ_BYTES) - kept) as u64);
        let buffer = self.buffer.to_mut();
        buffer.copy_within(std::mem::take(&mut self.current).start.., 0);
        buffer.resize(kept + more as usize, 0);
        // Otherwise each run would keep the memory of its largest record.
        buffer.shrink_to_fit();
        file.read_exact_at(&mut buffer[kept..], unread.start)?;
        unread.start += more;
        Ok(())
    }
}

impl Sorted {
    /// Passes the records to `each` in the order of their keys, until it returns false. Records
    /// with the same key come in the order in which they were added.
    pub fn read(&self, mut each: impl FnMut(RecordRef<'_>) -> bool) -> io::Result<()> {
        let mut merger = Merger { runs: self.runs(), order: Vec::new() };
        (0..merger.runs.len()).try_for_each(|number| merger.advance(number))?;
        while let Some(number) = merger.order.pop() {
            let wants_more = each(merger.runs[number].record()?);
            if !wants_more {
                break;
            }
            merger.advance(number)?;
        }
        Ok(())
    }

    fn runs(&self) -> Vec<Run<'_>> {
        let mut runs = Vec::new();
        if let Some(Spilled { file, runs: ranges }) = &self.spilled {
            let unread = ranges.iter().map(|range| Some((file, range.clone())));
            runs.extend(unread.map(|unread| Run { unread, ..Run::default() }));
        }
        runs.push(Run { buffer: Cow::Borrowed(&self.last_run), ..Run::default() });
        runs
    }
}

struct Merger<'a> {
    runs: Vec<Run<'a>>,
    /// The numbers of the unfinished runs. The one with the next record is last.
    order: Vec<usize>,
}

impl Merger<'_> {
    /// Moves a run to its next record, and adds it to the order. Among equal keys, an earlier run comes first.
    fn advance(&mut self, number: usize) -> io::Result<()> {
        if self.runs[number].advance()? {
            let run = &self.runs[number];
            let position = self.order.partition_point(|&other_number| {
                let other = &self.runs[other_number];
                if other.head == run.head {
                    (other.key(), other_number) > (run.key(), number)
                } else {
                    other.head > run.head
                }
            });
            self.order.insert(position, number);
        }
        Ok(())
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use proptest::prelude::*;
    use ratoon_api::types::Record;

    use super::*;

    fn sorted(records: &[Record], run_bytes: usize) -> Vec<Record> {
        let mut sorter = Sorter::with_runs_of(run_bytes);
        records.iter().for_each(|record| sorter.add(record.into()).unwrap());
        let mut read = Vec::new();
        let collect = |record: RecordRef<'_>| {
            read.push(Record {
                key: record.key.to_vec().into(),
                value: record.value.to_vec().into(),
                content_type: record.content_type.into(),
                expires_unix_ms: record.expires_unix_ms,
                ..Record::default()
            });
            true
        };
        sorter.finish().unwrap().read(collect).unwrap();
        read
    }

    proptest! {
        #[test]
        #[ignore = "slow: make test-all"]
        fn the_sort_is_stable(
            keys in proptest::collection::vec("(sixteen-bytes-of)?[\\x00ab]{1,2}", 0..60),
            run_bytes in 1_usize..2_000,
        ) {
            let records = keys.into_iter().zip(0_u64..).map(|(key, number)| Record {
                key: key.into(),
                value: number.to_string().into(),
                content_type: ["", "t", JSON][number as usize % 3].to_owned(),
                expires_unix_ms: (number % 2 == 1).then_some(number),
                version: 0,
            });
            let records: Vec<_> = records.collect();
            let mut expected = records.clone();
            expected.sort_by_key(|record| record.key.clone());
            prop_assert_eq!(sorted(&records, run_bytes), expected);
        }
    }

    #[test]
    fn records_may_cross_or_exceed_what_one_read_returns() {
        let sizes = [READ_BYTES - HEADER_BYTES - 5, 3 * READ_BYTES, 10, READ_BYTES];
        let records = sizes.into_iter().zip(1..).map(|(bytes, number)| Record {
            key: vec![number].into(),
            value: vec![number; bytes].into(),
            content_type: JSON.to_owned(),
            ..Record::default()
        });
        let records: Vec<_> = records.collect();
        assert!(sorted(&records, 5 * READ_BYTES) == records);
    }
}
