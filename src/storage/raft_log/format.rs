//! The bytes of a segment file of the Raft log.
//!
//! A segment is a sequence of *writes*, each synced before the next begins. A write is a header
//! frame, followed by a frame for each of its entries. Integers are little-endian.
//!
//! | part | bytes |
//! |---|---|
//! | frame | CRC32C (4), length of the rest (4), kind (1), body |
//! | body of a header | eight each: id of the log, sequence number, first index, last index, start (index, term), term, vote, commit |
//! | body of an entry | index (8), term (8), the encoded Raft entry |
//!
//! The checksum also covers the id of the log, the number of the segment and the offset of the
//! frame. So a frame is valid nowhere else, not even in a value that contains a copy of the log.

use std::fmt;
use std::ops::Range;

use ratoon_model::limits::KIB;
use ratoon_model::log::{HardState, LogEntry, LogStart};
use ratoon_model::log_bounds::LogBounds;
use ratoon_model::types::{Index, Term};

const HEADER: u8 = 1;
const ENTRY: u8 = 2;
/// The bytes of a frame before its body.
const PREFIX_BYTES: usize = 9;
pub const HEADER_FRAME_BYTES: usize = PREFIX_BYTES + 9 * 8;
/// The distance between the entries whose offsets are kept in memory.
const MARK_EVERY_BYTES: u64 = 16 * KIB as u64;

/// The name of a segment file. Names sort by their number.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct SegmentName {
    pub number: u64,
    /// The index of its first entry. It replaces the entries of earlier segments from there on.
    pub first: Index,
    /// A random number that all segments of a log share.
    pub log_id: u64,
}

impl fmt::Display for SegmentName {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{:010}-{}-{:016x}.log", self.number, self.first, self.log_id)
    }
}

impl SegmentName {
    pub fn parse(text: &str) -> Option<SegmentName> {
        let mut fields = text.strip_suffix(".log")?.split('-');
        let name = SegmentName {
            number: fields.next()?.parse().ok()?,
            first: fields.next()?.parse().ok()?,
            log_id: u64::from_str_radix(fields.next()?, 16).ok()?,
        };
        (name.to_string() == text).then_some(name)
    }

    pub fn follows(&self, earlier: &SegmentName) -> bool {
        self.log_id == earlier.log_id && self.number.checked_sub(1) == Some(earlier.number)
    }

    fn checksum(&self, offset: u64, framed: &[u8]) -> u32 {
        let place = [self.log_id, self.number, offset].map(u64::to_le_bytes);
        crc32c::crc32c_append(crc32c::crc32c(place.as_flattened()), framed)
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct WriteHeader {
    /// Counts the writes of the log.
    pub sequence: u64,
    /// The entries from this index to the last of the log follow.
    pub first: Index,
    /// The bounds of the log after this write.
    pub bounds: LogBounds,
}

pub enum Frame {
    Header(WriteHeader),
    /// An entry, with the position of its data in the frame.
    Entry {
        index: Index,
        term: Term,
        data: Range<usize>,
    },
}

/// Encodes a write that will begin at `offset`. Also returns the offset of each entry.
pub fn encode_write(
    name: SegmentName,
    offset: u64,
    header: &WriteHeader,
    entries: &[&LogEntry],
) -> (Vec<u8>, Vec<u64>) {
    let data_bytes: usize = entries.iter().map(|entry| PREFIX_BYTES + 16 + entry.bytes.len()).sum();
    let mut bytes = Vec::with_capacity(HEADER_FRAME_BYTES + data_bytes);
    let mut push_frame = |kind: u8, words: &[u64], data: &[u8]| {
        let begin = bytes.len();
        let length =
            u32::try_from(1 + size_of_val(words) + data.len()).expect("entries are limited");
        bytes.extend([0; 4].into_iter().chain(length.to_le_bytes()).chain([kind]));
        bytes.extend(words.iter().flat_map(|word| word.to_le_bytes()));
        bytes.extend_from_slice(data);

        let frame_offset = offset + begin as u64;
        let checksum = name.checksum(frame_offset, &bytes[begin + 4..]);
        bytes[begin..begin + 4].copy_from_slice(&checksum.to_le_bytes());
        frame_offset
    };

    let LogBounds { start, last, hard_state: HardState { term, vote, commit } } = header.bounds;
    let words = [
        name.log_id,
        header.sequence,
        header.first,
        last,
        start.index,
        start.term.0,
        term.0,
        vote,
        commit,
    ];
    push_frame(HEADER, &words, &[]);
    let offsets =
        entries.iter().map(|entry| push_frame(ENTRY, &[entry.index, entry.term.0], &entry.bytes));
    let offsets = offsets.collect();
    (bytes, offsets)
}

/// Decodes the frame with which `bytes` begin, and returns its length. None if it is damaged.
pub fn decode_frame(name: SegmentName, offset: u64, bytes: &[u8]) -> Option<(Frame, usize)> {
    let (checksum, rest) = bytes.split_first_chunk::<4>()?;
    let framed = rest.get(..4 + u32::from_le_bytes(*rest.first_chunk()?) as usize)?;
    if name.checksum(offset, framed) != u32::from_le_bytes(*checksum) {
        return None;
    }

    let length = 4 + framed.len();
    let (kind, body) = framed[4..].split_first()?;
    let frame = match *kind {
        HEADER => {
            let [_, sequence, first, last, index, start_term, term, vote, commit] = words(body)?;
            let start = LogStart { index, term: Term(start_term) };
            let hard_state = HardState { term: Term(term), vote, commit };
            Frame::Header(WriteHeader {
                sequence,
                first,
                bounds: LogBounds { start, last, hard_state },
            })
        }
        ENTRY => {
            let [index, term] = words(body)?;
            Frame::Entry { index, term: Term(term), data: PREFIX_BYTES + 16..length }
        }
        _ => return None,
    };
    Some((frame, length))
}

fn words<const N: usize>(body: &[u8]) -> Option<[u64; N]> {
    Some(body.as_chunks::<8>().0.first_chunk()?.map(u64::from_le_bytes))
}

/// Where the readable entries of a segment are, and their terms.
#[derive(Default, Debug)]
pub struct Marks {
    /// The offsets of some entries, among them the first after each damage.
    offsets: Vec<(Index, u64)>,
    terms: Vec<(Range<Index>, Term)>,
}

impl Marks {
    /// Adds an entry after all others.
    pub fn push(&mut self, index: Index, term: Term, offset: u64) {
        let is_near = self.offsets.last().is_some_and(|(_, last)| offset - last < MARK_EVERY_BYTES);
        if !is_near || self.end() != Some(index) {
            self.offsets.push((index, offset));
        }
        match self.terms.last_mut() {
            Some((run, of_run)) if run.end == index && *of_run == term => run.end += 1,
            _ => self.terms.push((index..index + 1, term)),
        }
    }

    /// The index after the last entry.
    pub fn end(&self) -> Option<Index> {
        self.terms.last().map(|(run, _)| run.end)
    }

    pub fn term(&self, index: Index) -> Option<Term> {
        let (run, term) =
            self.terms.get(self.terms.partition_point(|(run, _)| run.end <= index))?;
        run.contains(&index).then_some(*term)
    }

    /// The offsets of a block with the first of these entries, and with about `bytes_max` of the
    /// others. Its end is None at the end of the segment.
    pub fn block(&self, entries: &Range<Index>, bytes_max: u64) -> Option<(u64, Option<u64>)> {
        let after = self.offsets.partition_point(|(index, _)| *index <= entries.start);
        let (_, begin) = self.offsets[after.checked_sub(1)?];
        let is_beyond =
            |(index, offset): &&(Index, u64)| *index >= entries.end || offset - begin > bytes_max;
        Some((begin, self.offsets[after..].iter().find(is_beyond).map(|(_, offset)| *offset)))
    }
}

/// What reading a whole segment has found.
#[derive(Default, Debug)]
pub struct Scan {
    pub marks: Marks,
    /// The last write before any damage.
    pub last_write: Option<WriteHeader>,
    /// The offset of the first write that is not intact.
    pub damaged_at: Option<usize>,
    /// The offset of the next write after that one.
    pub continued_at: Option<usize>,
}

impl Scan {
    pub fn of(name: SegmentName, bytes: &[u8]) -> Scan {
        let mut scan = Scan::default();
        let mut at = 0;
        while at < bytes.len() {
            if let Some((header, end)) = scan.read_write(name, bytes, at) {
                if scan.damaged_at.is_none() {
                    scan.last_write = Some(header);
                }
                at = end;
                continue;
            }

            // No length can be trusted here, so search for the id in the next header.
            scan.damaged_at.get_or_insert(at);
            let id = name.log_id.to_le_bytes();
            let after = bytes.get(at + 1 + PREFIX_BYTES..).unwrap_or_default();
            let mut candidates = memchr::memmem::find_iter(after, &id).map(|found| at + 1 + found);
            let Some(next) = candidates.find(|at| is_header(name, *at as u64, &bytes[*at..]))
            else {
                break;
            };
            scan.continued_at.get_or_insert(next);
            at = next;
        }
        scan
    }

    /// Marks the entries of the write at an offset. Returns its header and its end, if it is intact.
    fn read_write(
        &mut self,
        name: SegmentName,
        bytes: &[u8],
        mut at: usize,
    ) -> Option<(WriteHeader, usize)> {
        let (Frame::Header(header), length) = decode_frame(name, at as u64, &bytes[at..])? else {
            return None;
        };
        at += length;
        for expected in header.first..header.bounds.last.checked_add(1)? {
            let (Frame::Entry { index, term, .. }, length) =
                decode_frame(name, at as u64, &bytes[at..])?
            else {
                return None;
            };
            if index != expected || index < self.marks.end().unwrap_or(name.first) {
                return None;
            }
            self.marks.push(index, term, at as u64);
            at += length;
        }
        Some((header, at))
    }
}

/// Whether `bytes` begin with the header of a write.
pub fn is_header(name: SegmentName, offset: u64, bytes: &[u8]) -> bool {
    let frame = bytes.get(..HEADER_FRAME_BYTES).and_then(|frame| decode_frame(name, offset, frame));
    matches!(frame, Some((Frame::Header(_), _)))
}

#[cfg(test)]
mod fuzz;
