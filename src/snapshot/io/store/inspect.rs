//! Access to the files of a staged snapshot, for the rules in [`ratoon_snapshot_proto::staging`].

use std::{fs, io};

use ratoon_snapshot_proto::manifest::Sums;
use ratoon_snapshot_proto::receiver::{Finding, PartCheck, RecordedPart};
use ratoon_snapshot_proto::reuse::{Ranges, Search};
use ratoon_snapshot_proto::staging::{Basis, StagedFiles, check_part, inspect_part};

use super::files::{data_of, fill, link_or_copy, open_part_file, remove_if_there, sum_file};
use super::{PartSource, StagedPull, StoreError};
use crate::failpoints::{self, at};

impl StagedPull {
    /// Finds what exists of a part, here or in its bases.
    pub fn inspect(
        &self,
        part: u32,
        block_bytes: u32,
        recorded: &RecordedPart,
        bases: &[Basis<PartSource>],
    ) -> Result<Finding, StoreError> {
        inspect_part(&mut &*self, &self.manifest, (part, block_bytes), recorded, bases)
            .map_err(|cause| self.failed("inspecting", part, cause))
    }

    /// Runs a round of a search.
    pub fn search(
        &self,
        search: &mut Search,
        sums: &[u8],
        bases: &[Basis<PartSource>],
    ) -> Result<(), StoreError> {
        let searched = search.run(&mut &*self, &self.manifest, sums, bases);
        searched.map_err(|cause| self.failed("searching for", search.part, cause))
    }

    /// Reads a whole part.
    pub fn check(&self, part: u32) -> Result<PartCheck, StoreError> {
        let check = check_part(&mut &*self, &self.manifest, part)
            .map_err(|cause| self.failed("checking", part, cause))?;
        self.note_checked(part);
        failpoints::point(at!("staging.part.verified"));
        Ok(check)
    }

    /// Hard-links a candidate file into the staging area and verifies it there, so that a wrong
    /// candidate does not touch the part.
    fn link_candidate(&self, part: u32, source: &PartSource) -> io::Result<bool> {
        let candidate = self.candidate_path();
        let known = &self.manifest.parts[part as usize];
        let PartSource::File(from) = source else { return Ok(false) };
        let found = fs::symlink_metadata(from)?;
        if !found.is_file() || found.len() != known.bytes {
            return Ok(false);
        }

        link_or_copy(from, &candidate)?;
        let file = open_part_file(&candidate)?;
        let sums = sum_file(&file, self.manifest.chunk_bytes)?;
        file.sync_all()?;
        failpoints::fail(at!("staging.candidate.checked"))?;
        Ok(sums.digest == known.digest && sums.chunk_crc32c == known.chunk_crc32c)
    }
}

impl StagedFiles for &StagedPull {
    type Source = PartSource;

    fn extend(&mut self, part: u32) -> io::Result<()> {
        self.file(part)?.set_len(self.part(part).bytes)
    }

    fn write_at(&mut self, part: u32, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.write(part, offset, bytes)?;
        failpoints::point(at!("staging.blocks.copied"));
        Ok(())
    }

    fn length(&mut self, part: u32) -> io::Result<u64> {
        Ok(open_part_file(&self.path(part))?.metadata()?.len())
    }

    fn read_at(&mut self, part: u32, offset: u64, buffer: &mut [u8]) -> io::Result<usize> {
        fill(&open_part_file(&self.path(part))?, offset, buffer)
    }

    fn sum(&mut self, part: u32) -> io::Result<Sums> {
        sum_file(&open_part_file(&self.path(part))?, self.manifest.chunk_bytes)
    }

    fn discard(&mut self, part: u32) -> io::Result<()> {
        self.remove_part(part)
    }

    fn link_if_equal(&mut self, part: u32, source: &PartSource) -> io::Result<bool> {
        let candidate = self.candidate_path();
        remove_if_there(&candidate)?;
        // An unreadable candidate counts as missing.
        if !self.link_candidate(part, source).unwrap_or(false) {
            remove_if_there(&candidate)?;
            return Ok(false);
        }
        self.remove_part(part)?;
        fs::rename(&candidate, self.path(part))?;
        failpoints::point(at!("staging.candidate.taken"));
        self.note_new_name();
        Ok(true)
    }

    fn data_of(&mut self, source: &PartSource) -> io::Result<Ranges> {
        match source {
            // Opening a pipe would block.
            PartSource::File(path) | PartSource::MutableFile(path) if !path.is_file() => {
                Ok(Ranges::default())
            }
            PartSource::File(path) | PartSource::MutableFile(path) => {
                data_of(&open_part_file(path)?)
            }
            PartSource::Stored(catalog, id, part) => {
                Ok((0..catalog.manifest(*id)?.manifest.parts[*part as usize].bytes).into())
            }
        }
    }

    fn read_basis(
        &mut self,
        source: &PartSource,
        offset: u64,
        buffer: &mut [u8],
    ) -> io::Result<usize> {
        match source {
            PartSource::File(path) | PartSource::MutableFile(path) if !path.is_file() => Ok(0),
            PartSource::File(path) | PartSource::MutableFile(path) => {
                fill(&open_part_file(path)?, offset, buffer)
            }
            PartSource::Stored(catalog, id, part) => {
                let left = self.data_of(source)?.bytes().saturating_sub(offset);
                let length = left.min(buffer.len() as u64) as usize;
                buffer[..length]
                    .copy_from_slice(&catalog.open_part(*id, *part)?.read_at(offset, length)?);
                Ok(length)
            }
        }
    }
}
