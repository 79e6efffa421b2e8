//! Checks the Raft log's WAL files before RocksDB opens them, distinguishes a torn tail from
//! corruption, and cuts a torn tail off.
//!
//! This is needed because `TolerateCorruptedTailRecords`, the strictest recovery mode of RocksDB
//! that survives a crash, mishandles two cases at the end of a WAL (tests show both):
//!
//! - RocksDB takes a record with a corrupt *length* in the last, partial 32 KiB block for the end
//!   of the log. It silently drops this record and all later records, including acknowledged
//!   writes. It drops the whole file if the type of the first record was corrupted to a
//!   'recyclable' type.
//! - A record torn by a power loss (only some of its pages reached the disk) has a wrong checksum,
//!   and RocksDB refuses to open. A power loss of all nodes could stop the cluster.
//!
//! Every write to this log is one record, which is synced before the next write starts. So after a
//! crash at most the last record is incomplete, and it was never acknowledged. The rule follows
//! from that:
//!
//! 1. Every WAL file but the last must consist of complete records. Otherwise: corrupt.
//! 2. In the last file, the tail starts at the first incomplete record. If the tail contains a
//!    complete first fragment of a later write, the incomplete record had been synced: corrupt.
//! 3. Otherwise the tail is torn. It is copied to the file `TORN`, then cut off.
//!
//! The rule cannot detect corruption of the last synced record, which looks like a torn record. The
//! *witness* (`witness.rs`), a separately stored sequence number of the last synced write, detects
//! it: a log that ends before the witness is corrupt.
//!
//! Nothing else is repaired, and this check does not change a file that it reports as corrupt. It
//! cannot recognize corruption of the only write in the WAL, and cuts that write off as torn.
//! `RaftLog::open` then finds that the database ends before the witness, and fails.

use std::fs::{self, OpenOptions};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use ratoon_api::fault::{self, Point};
use ratoon_model::limits::RAFT_WAL_FILE_BYTES_MAX;
use ratoon_model::storage::StorageError;

use super::database_files::Numbered;
use super::durable_file;

/// Block size of WAL files, a constant of RocksDB's log format.
const BLOCK_BYTES: usize = 32 * 1024;
/// The size of a fragment's header: CRC32C (4 bytes, masked), length (2), type (1).
const HEADER_BYTES: usize = 7;
/// A write batch starts with its sequence number (8 bytes) and count (4).
const BATCH_HEADER_BYTES: usize = 12;
/// Bytes in the tail count as a later write only if their sequence number is at most this far above
/// the last complete record's sequence number. The operations of the torn record are in between.
/// Without this limit, bytes of a value could be taken for a write.
const SEQUENCE_AHEAD_MAX: u64 = 1 << 24;
/// Copy of a torn tail. It exists while an acknowledged write may be missing.
pub(super) const TORN_FILE: &str = "TORN";

/// A torn tail that was cut off.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TailRepair {
    pub path: PathBuf,
    /// End of the last complete record, which is the file's new length.
    pub kept_bytes: u64,
    pub cut_bytes: u64,
}

/// Checks all WAL files in `directory` and cuts off a torn tail of the last one. `witness` is the
/// last write known to be synced.
pub fn check_and_repair(
    directory: &Path,
    witness: Option<u64>,
) -> Result<Option<TailRepair>, StorageError> {
    let files = wal_files(directory)?;
    let Some((last, earlier)) = files.split_last() else { return Ok(None) };

    let mut sequence = None;
    for path in earlier {
        let scan = scan(&read(path)?);
        if let Some(tail) = scan.tail {
            return Err(corrupt(path, &tail, "and it is not the last file"));
        }
        sequence = sequence.max(scan.sequence);
    }

    let bytes = read(last)?;
    let scan = scan(&bytes);
    sequence = sequence.max(scan.sequence);
    let Some(tail) = scan.tail else { return Ok(None) };

    if tail.impossible {
        return Err(corrupt(last, &tail, "and whole fragments follow in an impossible order"));
    }
    if let Some(at) = later_write(&bytes, &tail, sequence) {
        return Err(corrupt(last, &tail, &format!("and a later write starts at byte {at}")));
    }
    // If the WAL has no complete record, the caller compares the witness with the opened database.
    if let (Some(witness), Some(found)) = (witness, sequence)
        && witness > found
    {
        let evidence =
            format!("write {found} is the last one before it, but write {witness} was synced");
        return Err(corrupt(last, &tail, &evidence));
    }

    repair(directory, last, &bytes, tail.begin).map(Some)
}

fn repair(
    directory: &Path,
    path: &Path,
    bytes: &[u8],
    keep: usize,
) -> Result<TailRepair, StorageError> {
    durable_file::replace(&directory.join(TORN_FILE), &bytes[keep..], Point::LogTailStaged)?;
    fault::fail(Point::LogTailKept)
        .and_then(|()| OpenOptions::new().write(true).open(path))
        .and_then(|file| {
            file.set_len(keep as u64)?;
            file.sync_all()
        })
        .map_err(StorageError::io_at("cutting a torn tail off", path))?;
    fault::point(Point::LogTailCut);
    Ok(TailRepair {
        path: path.to_owned(),
        kept_bytes: keep as u64,
        cut_bytes: (bytes.len() - keep) as u64,
    })
}

fn corrupt(path: &Path, tail: &Tail, evidence: &str) -> StorageError {
    let Tail { begin, problem, .. } = tail;
    StorageError::corrupt(
        format!("checking the Raft log's {}", path.display()),
        format!("the record at byte {begin} is corrupt ({problem}), {evidence}"),
    )
}

fn wal_files(directory: &Path) -> Result<Vec<PathBuf>, StorageError> {
    Numbered::Wal.list(directory).map_err(StorageError::io_at("listing", directory))
}

/// Removes the first corrupt record and all later records. Use it only on the copy on which a
/// recovery works.
pub fn cut_at_first_corruption(directory: &Path) -> Result<(), StorageError> {
    let mut files = wal_files(directory)?.into_iter();
    for path in files.by_ref() {
        let bytes = fs::read(&path).map_err(StorageError::io_at("reading", &path))?;
        if let Some(tail) = scan(&bytes).tail {
            fs::write(&path, &bytes[..tail.begin])
                .map_err(StorageError::io_at("cutting", &path))?;
            break;
        }
    }
    files.try_for_each(|path| durable_file::remove(&path))
}

/// Fails unless the last WAL file has only complete records. No write may be in progress.
pub fn verify_newest(directory: &Path) -> Result<(), StorageError> {
    let Some(path) = wal_files(directory)?.pop() else { return Ok(()) };
    match scan(&read(&path)?).tail {
        Some(tail) => Err(corrupt(&path, &tail, "and it was synced")),
        None => Ok(()),
    }
}

/// Bytes that the file system has already allocated for the next writes. 0 if RocksDB replaces the
/// last file right now.
pub fn allocated_ahead(directory: &Path) -> u64 {
    let last = wal_files(directory).ok().and_then(|files| fs::metadata(files.last()?).ok());
    last.map_or(0, |last| (512 * last.blocks()).saturating_sub(last.len()))
}

/// Reads a whole WAL file. RocksDB then reads the same bytes from the page cache.
fn read(path: &Path) -> Result<Vec<u8>, StorageError> {
    let length = fs::metadata(path).map_err(StorageError::io_at("measuring", path))?.len();
    if length > RAFT_WAL_FILE_BYTES_MAX {
        let attempted = format!("checking the Raft log's {}", path.display());
        return Err(StorageError::corrupt(attempted, format!("{length} bytes exceed the limit")));
    }
    fs::read(path).map_err(StorageError::io_at("reading", path))
}

/// Result of scanning a WAL file.
#[derive(Debug, Default)]
struct Scan {
    /// Sequence number of the last operation in the last complete record.
    sequence: Option<u64>,
    /// The first incomplete record, if any.
    tail: Option<Tail>,
}

/// The end of a file, from the first incomplete record on.
#[derive(Debug)]
struct Tail {
    /// Start of the record, in bytes.
    begin: usize,
    /// Start of the first bad fragment, in bytes.
    bad: usize,
    problem: &'static str,
    /// Whether the fragments are intact but out of order, which no crash causes.
    impossible: bool,
}

fn scan(bytes: &[u8]) -> Scan {
    let mut scan = Scan::default();
    let mut at = 0;
    // Start of the current record, and the first bytes of its batch.
    let mut open: Option<(usize, Vec<u8>)> = None;
    while at < bytes.len() {
        let block_left = BLOCK_BYTES - at % BLOCK_BYTES;
        if block_left < HEADER_BYTES {
            at += block_left;
            continue;
        }

        let begin = open.as_ref().map_or(at, |(begin, _)| *begin);
        let bad = |problem, impossible| Some(Tail { begin, bad: at, problem, impossible });
        let (kind, payload) = match fragment(bytes, at) {
            Ok(fragment) => fragment,
            Err(problem) => {
                scan.tail = bad(problem, false);
                return scan;
            }
        };

        match (kind, &mut open) {
            (Kind::Note, None) => {}
            (Kind::Full, None) => scan.finish(payload),
            (Kind::First, None) => open = Some((at, batch_header(payload).to_vec())),
            (Kind::Middle, Some((_, header))) => extend(header, payload),
            (Kind::Last, Some((_, header))) => {
                extend(header, payload);
                let header = std::mem::take(header);
                open = None;
                scan.finish(&header);
            }
            _ => {
                scan.tail = bad("a fragment of another record", true);
                return scan;
            }
        }
        at += HEADER_BYTES + payload.len();
    }

    if let Some((begin, _)) = open {
        scan.tail = Some(Tail { begin, bad: bytes.len(), problem: "cut off", impossible: false });
    }
    scan
}

impl Scan {
    /// Handles a complete record that starts with `payload`.
    fn finish(&mut self, payload: &[u8]) {
        if let Some((sequence, count)) = parse_batch_header(payload) {
            self.sequence = Some(sequence.saturating_add(u64::from(count)).saturating_sub(1));
        }
    }
}

fn batch_header(payload: &[u8]) -> &[u8] {
    &payload[..payload.len().min(BATCH_HEADER_BYTES)]
}

/// Appends bytes of `payload` until the header of the batch is complete. The first fragment may be
/// too short for that header.
fn extend(header: &mut Vec<u8>, payload: &[u8]) {
    let missing = BATCH_HEADER_BYTES.saturating_sub(header.len());
    header.extend_from_slice(&payload[..payload.len().min(missing)]);
}

fn parse_batch_header(payload: &[u8]) -> Option<(u64, u32)> {
    let (sequence, rest) = payload.split_first_chunk::<8>()?;
    let (count, _) = rest.split_first_chunk::<4>()?;
    Some((u64::from_le_bytes(*sequence), u32::from_le_bytes(*count)))
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Kind {
    Full,
    First,
    Middle,
    Last,
    /// Internal records of RocksDB without data.
    Note,
}

/// Reads the fragment at `at`; fails if it is incomplete or its checksum is wrong.
fn fragment(bytes: &[u8], at: usize) -> Result<(Kind, &[u8]), &'static str> {
    let Some((header, rest)) = bytes[at..].split_first_chunk::<HEADER_BYTES>() else {
        return Err("its header is truncated");
    };
    let [c0, c1, c2, c3, l0, l1, kind] = *header;
    let length = usize::from(u16::from_le_bytes([l0, l1]));
    let kind = match kind {
        1 => Kind::Full,
        2 => Kind::First,
        3 => Kind::Middle,
        4 => Kind::Last,
        // Compression type, timestamp sizes, predecessor WAL. Recyclable types are never written
        // here.
        9 | 10 | 130 => Kind::Note,
        _ => return Err("its type is unknown"),
    };
    if HEADER_BYTES + length > BLOCK_BYTES - at % BLOCK_BYTES {
        return Err("it is longer than its block");
    }
    let Some(payload) = rest.get(..length) else { return Err("it is truncated") };
    let stored = unmask(u32::from_le_bytes([c0, c1, c2, c3]));
    let computed = crc32c::crc32c_append(crc32c::crc32c(&[header[6]]), payload);
    if stored != computed {
        return Err("its checksum is wrong");
    }
    Ok((kind, payload))
}

/// Returns the real value of a stored CRC. RocksDB masks stored CRCs, so that a CRC over bytes that
/// contain CRCs remains effective.
fn unmask(masked: u32) -> u32 {
    masked.wrapping_sub(0xa282_ead8).rotate_right(17)
}

/// Finds a later write after a corrupt record. Lengths in the tail cannot be trusted, so every
/// offset is tried.
fn later_write(bytes: &[u8], tail: &Tail, sequence: Option<u64>) -> Option<usize> {
    (tail.bad + 1..bytes.len()).find(|at| {
        // Run the cheap test first: the tail may be long, and most offsets are not the start of a
        // record.
        let first_or_full = matches!(bytes.get(at + 6), Some(1 | 2));
        first_or_full && fragment(bytes, *at).is_ok_and(|(_, payload)| is_later(payload, sequence))
    })
}

fn is_later(payload: &[u8], last: Option<u64>) -> bool {
    match (parse_batch_header(payload), last) {
        (Some((sequence, _)), Some(last)) => {
            sequence > last && sequence - last <= SEQUENCE_AHEAD_MAX
        }
        // Nothing to compare with, or too short: refusing to open is the safe choice.
        (Some(_), None) => true,
        (None, _) => !payload.is_empty(),
    }
}

#[cfg(test)]
mod fuzz;
