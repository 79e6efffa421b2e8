//! Sorts records by key, with bounded memory: sorted runs go to a temporary file, and are then merged.
//!
//! A cluster stores sorted records several times faster, because it need not search for each key.

use std::fs::File;
use std::io::{self, BufWriter, Write};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::thread::JoinHandle;

use bytes::{Buf, BufMut, Bytes};
use ratoon_api::types::Record;

/// One run is collected while the one before is sorted and written.
const RUN_BYTES: usize = 32 << 20;
const READ_BYTES: usize = 256 << 10;
/// The lengths of key, content type and value, and the expiry time, of which 0 means none.
const HEADER_BYTES: usize = 2 + 2 + 4 + 8;

/// Collects records. Of several with the same key, only the first is returned.
pub struct Sorter {
    run: Unsorted,
    run_bytes: usize,
    /// The thread that writes the run before. It returns all runs so far, and its emptied memory.
    spilling: Option<JoinHandle<io::Result<(Spilled, Unsorted)>>>,
}

/// The records of a `Sorter`.
pub struct Sorted {
    spilled: Option<Spilled>,
    last_run: Bytes,
}

struct Spilled {
    file: File,
    runs: Vec<Range<u64>>,
}

#[derive(Default)]
struct Unsorted {
    bytes: Vec<u8>,
    /// The first 16 bytes of each key, which decide most comparisons, and where its record begins.
    records: Vec<((u64, u64), usize)>,
}

impl Sorter {
    pub fn new() -> Sorter {
        Sorter { run: Unsorted::default(), run_bytes: RUN_BYTES, spilling: None }
    }

    /// The record must be within the limits of a write.
    pub fn add(&mut self, record: &Record) -> io::Result<()> {
        self.run.add(record);
        if self.run.bytes.len() + size_of_val(&self.run.records[..]) >= self.run_bytes {
            let (spilled, emptied) = self.spilled()?.unzip();
            let run = std::mem::replace(&mut self.run, emptied.unwrap_or_default());
            self.spilling = Some(std::thread::Builder::new().spawn(move || run.spill(spilled))?);
        }
        Ok(())
    }

    pub fn finish(mut self) -> io::Result<Sorted> {
        let mut last_run = Vec::with_capacity(self.run.bytes.len());
        self.run.drain_sorted(&mut last_run)?;
        Ok(Sorted { spilled: self.spilled()?.unzip().0, last_run: last_run.into() })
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

impl Unsorted {
    fn add(&mut self, Record { key, value, content_type, expires_unix_ms, .. }: &Record) {
        let mut head = [0; 16];
        let head_bytes = key.len().min(head.len());
        head[..head_bytes].copy_from_slice(&key[..head_bytes]);
        let mut head = &head[..];
        self.records.push(((head.get_u64(), head.get_u64()), self.bytes.len()));
        self.bytes.put_u16(key.len() as u16);
        self.bytes.put_u16(content_type.len() as u16);
        self.bytes.put_u32(value.len() as u32);
        // The time 0 has passed just as 1 has.
        self.bytes.put_u64(expires_unix_ms.map_or(0, |time| time.max(1)));
        for part in [&key[..], content_type.as_bytes(), &value[..]] {
            self.bytes.extend_from_slice(part);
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

struct Header {
    key_bytes: usize,
    type_bytes: usize,
    value_bytes: usize,
    expires_unix_ms: Option<u64>,
}

impl Header {
    fn of(mut record: &[u8]) -> Header {
        Header {
            key_bytes: record.get_u16().into(),
            type_bytes: record.get_u16().into(),
            value_bytes: record.get_u32() as usize,
            expires_unix_ms: Some(record.get_u64()).filter(|time| *time > 0),
        }
    }

    fn record_bytes(&self) -> usize {
        HEADER_BYTES + self.key_bytes + self.type_bytes + self.value_bytes
    }
}

/// Reads the records of one run.
struct Run<'a> {
    buffered: Bytes,
    unread: Option<(&'a File, Range<u64>)>,
}

impl Run<'_> {
    fn next(&mut self) -> io::Result<Option<Record>> {
        self.buffer(HEADER_BYTES)?;
        if self.buffered.is_empty() {
            return Ok(None);
        }
        let header = Header::of(&self.buffered);
        self.buffer(header.record_bytes())?;
        self.buffered.advance(HEADER_BYTES);
        let key = self.buffered.split_to(header.key_bytes);
        let content_type = str::from_utf8(&self.buffered[..header.type_bytes])
            .map_err(io::Error::other)?
            .to_owned();
        self.buffered.advance(header.type_bytes);
        let value = self.buffered.split_to(header.value_bytes);
        Ok(Some(Record {
            key,
            value,
            version: 0,
            content_type,
            expires_unix_ms: header.expires_unix_ms,
        }))
    }

    /// Reads until this many bytes are buffered, or the run ends.
    fn buffer(&mut self, bytes: usize) -> io::Result<()> {
        let kept = self.buffered.len();
        let Some((file, unread)) = self.unread.as_mut().filter(|_| kept < bytes) else {
            return Ok(());
        };
        let more = (unread.end - unread.start).min(bytes.max(READ_BYTES) as u64);
        let mut buffer = vec![0; kept + more as usize];
        buffer[..kept].copy_from_slice(&self.buffered);
        file.read_exact_at(&mut buffer[kept..], unread.start)?;
        unread.start += more;
        self.buffered = buffer.into();
        Ok(())
    }
}

impl Sorted {
    /// Passes the records to `each` in the order of their keys, until it returns false.
    pub fn read(&self, each: &mut dyn FnMut(Record) -> bool) -> io::Result<()> {
        let mut runs = self.runs();
        // The next record of each unfinished run, the one to return next at the end.
        let mut heads: Vec<(Box<Record>, usize)> = Vec::new();
        let insert = |heads: &mut Vec<(Box<Record>, usize)>, head: Box<Record>, run| {
            let at = heads.partition_point(|(other, its)| (&other.key, *its) > (&head.key, run));
            heads.insert(at, (head, run));
        };
        for (number, run) in runs.iter_mut().enumerate() {
            if let Some(first) = run.next()? {
                insert(&mut heads, first.into(), number);
            }
        }
        // No key is empty.
        let mut last_key = Vec::new();
        while let Some((record, number)) = heads.pop() {
            if let Some(next) = runs[number].next()? {
                insert(&mut heads, next.into(), number);
            }
            if record.key != last_key {
                record.key[..].clone_into(&mut last_key);
                if !each(*record) {
                    break;
                }
            }
        }
        Ok(())
    }

    fn runs(&self) -> Vec<Run<'_>> {
        let mut runs = Vec::new();
        if let Some(Spilled { file, runs: ranges }) = &self.spilled {
            let unread = ranges.iter().map(|range| Some((file, range.clone())));
            runs.extend(unread.map(|unread| Run { buffered: Bytes::new(), unread }));
        }
        runs.push(Run { buffered: self.last_run.clone(), unread: None });
        runs
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    fn sorted(records: &[Record], run_bytes: usize) -> Vec<Record> {
        let mut sorter = Sorter { run: Unsorted::default(), run_bytes, spilling: None };
        records.iter().for_each(|record| sorter.add(record).unwrap());
        let mut read = Vec::new();
        let mut collect = |record| {
            read.push(record);
            true
        };
        sorter.finish().unwrap().read(&mut collect).unwrap();
        read
    }

    proptest! {
        #[test]
        fn the_first_record_of_each_key_is_returned_in_order(
            keys in proptest::collection::vec("(sixteen-bytes-of)?[\\x00ab]{1,2}", 0..60),
            run_bytes in 1_usize..2_000,
        ) {
            let records = keys.into_iter().zip(0_u64..).map(|(key, number)| Record {
                key: key.into(),
                value: number.to_string().into(),
                content_type: "t".repeat(number as usize % 3),
                expires_unix_ms: (number % 2 == 1).then_some(number),
                version: 0,
            });
            let records: Vec<_> = records.collect();
            let first: BTreeMap<_, _> =
                records.iter().rev().map(|record| (&record.key, record.clone())).collect();
            prop_assert_eq!(sorted(&records, run_bytes), Vec::from_iter(first.into_values()));
        }
    }

    #[test]
    fn records_may_cross_or_exceed_what_one_read_returns() {
        let sizes = [READ_BYTES - HEADER_BYTES - 5, 3 * READ_BYTES, 10, READ_BYTES];
        let records = sizes.into_iter().zip(1..).map(|(bytes, number)| Record {
            key: vec![number].into(),
            value: vec![number; bytes].into(),
            ..Record::default()
        });
        let records: Vec<_> = records.collect();
        assert!(sorted(&records, 5 * READ_BYTES) == records);
    }
}
