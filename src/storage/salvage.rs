//! Reads a state without its corrupt table files.
//!
//! An iterator positions itself in every sorted run. So one corrupt block in a small, new file
//! fails every seek before it, and a repair would fetch rows that are intact in other files.
//! RocksDB has no call to skip a file. This module hard-links the files into another directory, and
//! appends the deletion of the corrupt files to a copy of the manifest. The formats are those of
//! `db/log_format.h` and `db/version_edit.cc`. A mistake here costs only traffic, because a repair
//! uses no row that the majority does not confirm.

use std::collections::BTreeSet;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::{fs, io};

use prost::encoding::encode_varint;
use ratoon_model::kv::Family;

use super::rocksdb_error::table_number;
use super::value_files::{FOOTER_BYTES, HEADER_BYTES};
use super::{Options, Shared, StateDb};

const BLOCK_BYTES: usize = 32_768;
const FULL_RECORD: u8 = 1;
const CRC_MASK: u32 = 0xa282_ead8;
const DELETED_FILE_TAG: u64 = 6;
const COLUMN_FAMILY_TAG: u64 = 200;
const BLOB_FILE_TAG: u64 = 400;

impl StateDb {
    /// Opens what is flushed, without the `corrupt` files. `scratch` must be empty, and may be deleted
    /// afterwards. Fails if a compaction changes the files meanwhile.
    pub fn salvage(
        &self,
        corrupt: &BTreeSet<u64>,
        scratch: &Path,
        shared: &Shared,
        options: &Options,
    ) -> io::Result<StateDb> {
        let source = self.directory();
        let current = fs::read_to_string(source.join("CURRENT"))?;
        let mut manifest = fs::read(source.join(current.trim()))?;
        for file in self.live_files().map_err(io::Error::other)? {
            let Some(number) = table_number(&file.name).filter(|it| corrupt.contains(it)) else {
                fs::hard_link(source.join(&file.name), scratch.join(&file.name))?;
                continue;
            };
            // The families were created in this order, after the default one.
            let family =
                Family::ALL.iter().position(|it| it.name() == file.family).map_or(0, |at| at + 1);
            append_edit(
                &mut manifest,
                &[DELETED_FILE_TAG, file.level as u64, number, COLUMN_FAMILY_TAG, family as u64],
            );
        }
        for file in self.value_files().map_err(io::Error::other)? {
            // Only the reads that need a lost one fail.
            let _linked = fs::hard_link(source.join(&file.name), scratch.join(&file.name));
        }
        fs::write(scratch.join(current.trim()), manifest)?;
        fs::write(scratch.join("CURRENT"), current)?;
        StateDb::open_corrupt(scratch, shared, options).map_err(io::Error::other)
    }
}

/// Adds the value files in a directory to the manifest that RocksDB's repair has made. The repair
/// knows only table files, and the next open would delete all others.
pub(super) fn adopt_value_files(directory: &Path) -> io::Result<()> {
    let mut edits = Vec::new();
    for entry in fs::read_dir(directory)? {
        let path = entry?.path();
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        let Some(Ok(number)) = name.strip_suffix(".blob").map(str::parse) else { continue };

        // The number of values follows the magic number of the footer. A crash may have left none.
        let file = fs::File::open(&path)?;
        let Some(values_bytes) = file.metadata()?.len().checked_sub(HEADER_BYTES + FOOTER_BYTES)
        else {
            continue;
        };
        let mut count = [0; 8];
        file.read_exact_at(&mut count, HEADER_BYTES + values_bytes + 4)?;

        // It has no checksum and no further fields.
        append_edit(
            &mut edits,
            &[BLOB_FILE_TAG, number, u64::from_le_bytes(count), values_bytes, 0, 0, 0],
        );
    }

    // A table file is linked to the value files that are known before it.
    let manifest = directory.join(fs::read_to_string(directory.join("CURRENT"))?.trim());
    edits.resize(edits.len().next_multiple_of(BLOCK_BYTES), 0);
    edits.extend(fs::read(&manifest)?);
    fs::write(manifest, edits)
}

fn append_edit(manifest: &mut Vec<u8>, fields: &[u64]) {
    let mut body = vec![FULL_RECORD];
    fields.iter().for_each(|field| encode_varint(*field, &mut body));
    let crc = crc32c::crc32c(&body).rotate_right(15).wrapping_add(CRC_MASK);
    let record = [&crc.to_le_bytes()[..], &(body.len() as u16 - 1).to_le_bytes(), &body].concat();
    if manifest.len() % BLOCK_BYTES + record.len() > BLOCK_BYTES {
        manifest.resize(manifest.len().next_multiple_of(BLOCK_BYTES), 0);
    }
    manifest.extend(record);
}
