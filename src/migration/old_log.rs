//! Converts the Raft log of 0.5.0 and earlier, which was a RocksDB with a synced write-ahead log.
//!
//! | key | value, in a frame |
//! |---|---|
//! | `e`, index (big-endian) | term, encoded Raft entry |
//! | `h` | term, vote, commit |
//! | `s` | index and term of the entry before the first |

use std::fs;
use std::path::Path;

use bytes::Bytes;
use ratoon_model::codec::frame;
use ratoon_model::log::{HardState, LogEntry, LogStart, LogStore, LogWrite};
use ratoon_model::storage::{LogStorage, StorageError};
use ratoon_model::types::{Index, Term};
use ratoon_storage::{Options, RaftLog, Shared, TORN_FILE, Witness, durable_file, rocksdb_error};
use rocksdb::{DB, DBRecoveryMode};

use crate::BATCH_BYTES;

const FORMAT: u8 = 1;
const IDENTITY_BYTES_MAX: usize = 64;

/// Whether a directory has such a log.
pub fn is_in(directory: &Path) -> bool {
    directory.join("CURRENT").exists()
}

/// The size of its files.
pub fn bytes(directory: &Path) -> Result<u64, StorageError> {
    let sizes = fs::read_dir(directory)
        .and_then(|files| files.map(|file| Ok(file?.metadata()?.len())).sum());
    sizes.map_err(StorageError::io_at("measuring", directory))
}

/// Copies the log in `from`, which stays as it is, into a new log in `to`.
pub fn convert(
    from: &Path,
    to: &Path,
    shared: &Shared,
    options: &Options,
) -> Result<RaftLog, StorageError> {
    let (old, is_torn) = open(from)?;
    let [index, term] = integers(&old, b"s")?;
    let start = LogStart { index, term: Term(term) };
    let [term, vote, commit] = integers(&old, b"h")?;
    let hard_state = HardState { term: Term(term), vote, commit };
    let log = RaftLog::create(to, shared, options, start, start.hard_state())?;

    // Copy the entries.
    let mut rows = old.raw_iterator();
    let mut write = LogWrite::default();
    let mut bytes = 0;
    rows.seek(entry_key(start.index + 1));
    for index in start.index + 1.. {
        let Some((key, value)) = rows.item().filter(|(key, _)| key.starts_with(b"e")) else {
            break;
        };
        let payload = match frame::decode(FORMAT, &entry_key(index), value) {
            Ok(payload) if key == entry_key(index) => payload,
            _ => &[],
        };
        let Some((term, data)) = payload.split_first_chunk() else {
            return Err(corrupt(format!("entry {index} is unreadable")));
        };
        write.entries.push(LogEntry {
            index,
            term: Term(u64::from_le_bytes(*term)),
            bytes: Bytes::copy_from_slice(data),
        });
        bytes += data.len();
        if bytes >= BATCH_BYTES {
            log.write(&[std::mem::take(&mut write)])?;
            bytes = 0;
        }
        rows.next();
    }
    rows.status().map_err(|error| rocksdb_error("reading the old Raft log", error))?;

    let last = log.last_index() + write.entries.len() as u64;
    if !(start.index..=last).contains(&commit) || hard_state.term < start.term {
        return Err(corrupt(format!(
            "{hard_state:?} does not fit its entries, which end at {last}"
        )));
    }
    log.write(&[LogWrite { hard_state: Some(hard_state), ..write }])?;

    if is_torn || from.join(TORN_FILE).exists() {
        keep_torn_write(from, to)?;
    }
    Ok(log)
}

/// Opens the log for reading. Also returns whether a damaged end was left out.
fn open(directory: &Path) -> Result<(DB, bool), StorageError> {
    if !is_in(directory) {
        return Err(StorageError::Missing { what: "Raft log", path: directory.to_owned() });
    }
    let open_with = |mode| {
        let mut settings = rocksdb::Options::default();
        settings.set_wal_recovery_mode(mode);
        DB::open_for_read_only(&settings, directory, false)
            .map_err(|error| rocksdb_error("opening the old Raft log", error))
    };
    let (old, is_torn) = match open_with(DBRecoveryMode::AbsoluteConsistency) {
        Err(error) if error.is_corruption() => (open_with(DBRecoveryMode::PointInTime)?, true),
        opened => (opened?, false),
    };

    // The witness has RocksDB's sequence number of the last synced write.
    let id =
        durable_file::read(&directory.join("IDENTITY"), IDENTITY_BYTES_MAX)?.unwrap_or_default();
    match Witness::read(directory, &id)? {
        Some(synced) if synced <= old.latest_sequence_number() => Ok((old, is_torn)),
        Some(_) => Err(corrupt("it lacks writes that were synced")),
        None => Err(corrupt("both copies of its witness are lost, so its end may be missing")),
    }
}

/// Marks the new log as one that has dropped a write, with the old marker or the file of that write.
pub fn keep_torn_write(from: &Path, to: &Path) -> Result<(), StorageError> {
    let copy = || {
        let mut files = fs::read_dir(from)?
            .map(|file| Ok(file?.path()))
            .collect::<Result<Vec<_>, std::io::Error>>()?;
        files.retain(|path| path.extension().is_some_and(|extension| extension == "log"));
        let marker = Some(from.join(TORN_FILE)).filter(|marker| marker.exists());
        marker.or(files.into_iter().max()).map_or(Ok(Vec::new()), fs::read)
    };
    let bytes = copy().map_err(StorageError::io_at("reading", from))?;
    durable_file::replace_with(&to.join(TORN_FILE), &bytes, || Ok(()))
}

fn integers<const N: usize>(old: &DB, key: &[u8]) -> Result<[u64; N], StorageError> {
    let value = old.get(key).map_err(|error| rocksdb_error("reading the old Raft log", error))?;
    frame::decode_integers(FORMAT, key, &value.unwrap_or_default()).map_err(corrupt)
}

fn entry_key(index: Index) -> Vec<u8> {
    [&b"e"[..], &index.to_be_bytes()].concat()
}

fn corrupt(cause: impl ToString) -> StorageError {
    StorageError::corrupt("checking the old Raft log", cause)
}
