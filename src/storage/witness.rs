//! The proof that the Raft log is complete: the sequence number of its last synced write, stored
//! outside of it.
//!
//! A truncated log looks like a log that was never longer. The *witness* tells them apart. It has
//! no sync of its own, so it is current after a kill, and may be older after a power loss.
//!
//! There are two copies: `raft/WITNESS`, and `raft.witness` beside the directory. So neither
//! corruption of any two files nor an older copy of the directory hides a loss. A log without a
//! readable copy counts as corrupt.

use std::fs::{self, File, OpenOptions};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};

use ratoon_model::codec::frame;
use ratoon_model::storage::StorageError;

use super::durable_file;

const VERSION: u8 = 1;
const BYTES_MAX: usize = 64;

/// The open copies of the witness.
pub struct Witness(Vec<(Place, File)>);

struct Place {
    path: PathBuf,
    /// A key that the checksum of this copy covers.
    key: Vec<u8>,
}

/// Returns the places of the inner and the outer copy. The outer copy outlasts its log, so it is
/// valid only with the id of that log.
fn places(log: &Path, id: &[u8]) -> [Place; 2] {
    [
        Place { path: log.join("WITNESS"), key: b"witness".to_vec() },
        Place { path: log.with_extension("witness"), key: id.to_vec() },
    ]
}

/// Reads a small file. The result is empty if the file is missing or too long.
fn read_small(path: &Path) -> Result<Vec<u8>, StorageError> {
    match durable_file::read(path, BYTES_MAX) {
        Err(StorageError::Corrupt { .. }) => Ok(Vec::new()),
        read => read.map(Option::unwrap_or_default),
    }
}

impl Witness {
    /// The last write that is known to be synced; `None` if no copy is readable.
    pub fn read(log: &Path, id: &[u8]) -> Result<Option<u64>, StorageError> {
        let mut highest = None;
        for Place { path, key } in places(log, id) {
            if let Ok([sequence]) = frame::decode_integers(VERSION, &key, &read_small(&path)?) {
                highest = highest.max(Some(sequence));
            }
        }
        Ok(highest)
    }

    /// Writes both copies durably, for a log that is known to be complete.
    pub fn create(log: &Path, id: &[u8], sequence: u64) -> Result<Witness, StorageError> {
        let mut copies = Vec::new();
        for place in places(log, id) {
            let bytes = frame::encode_integers(VERSION, &place.key, [sequence]);
            // Write in place, because the disk may be full.
            let write = || {
                let file = OpenOptions::new()
                    .write(true)
                    .create(true)
                    .truncate(false)
                    .open(&place.path)?;
                file.write_all_at(&bytes, 0)?;
                file.set_len(bytes.len() as u64)?;
                file.sync_all().map(|()| file)
            };
            let file = write().map_err(StorageError::io_at("writing", &place.path))?;
            durable_file::sync_parent(&place.path)?;
            copies.push((place, file));
        }
        Ok(Witness(copies))
    }

    /// Stores that the write with `sequence` is synced.
    pub fn note(&self, sequence: u64) -> Result<(), StorageError> {
        for (Place { path, key }, file) in &self.0 {
            let written = file.write_all_at(&frame::encode_integers(VERSION, key, [sequence]), 0);
            written.map_err(|error| StorageError::io_at("writing", path)(error))?;
        }
        Ok(())
    }

    /// Says which copy is lost, if any: its path no longer leads to the open file, or it does not
    /// contain `sequence`.
    pub fn find_lost(&self, sequence: u64) -> Result<Option<String>, StorageError> {
        for (Place { path, key }, file) in &self.0 {
            let open = file.metadata().map_err(StorageError::io_at("reading", path))?;
            let is_open = fs::metadata(path).is_ok_and(|named| named.ino() == open.ino());
            if !is_open || read_small(path)? != frame::encode_integers(VERSION, key, [sequence]) {
                return Ok(Some(format!("{} was deleted or changed", path.display())));
            }
        }
        Ok(None)
    }
}
