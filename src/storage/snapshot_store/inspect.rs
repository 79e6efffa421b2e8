//! Access to the files of a staged snapshot, for the rules in `ratoon_core::transfer::staging`.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;

use super::files::{fill, link_or_copy, open_part_file, sum_file};
use super::staging::StagedPull;
use ratoon_core::fault::{self, Point};
use ratoon_core::snapshots::{PartSource, StoreError, Sums};
use ratoon_core::transfer::receiver::{Finding, Origin, PartCheck, RecordedPart};
use ratoon_core::transfer::staging::{StagedFiles, check_part, inspect_part};

/// Extension of a candidate file for a part; no part has this extension.
const CANDIDATE_EXTENSION: &str = "candidate";

impl StagedPull {
    pub fn inspect(
        &self,
        part: u32,
        recorded: &RecordedPart,
        elsewhere: &[(Origin, PartSource)],
    ) -> Result<Finding, StoreError> {
        inspect_part(&mut &*self, &self.manifest, part, recorded, elsewhere)
            .map_err(|cause| self.failed("inspecting", part, cause))
    }

    pub fn check(&self, part: u32) -> Result<PartCheck, StoreError> {
        let check = check_part(&mut &*self, &self.manifest, part)
            .map_err(|cause| self.failed("checking", part, cause))?;
        self.note_checked(part);
        fault::point(Point::StagingPartVerified);
        Ok(check)
    }

    /// Links a candidate file next to the part and verifies it there, so that a wrong candidate
    /// does not touch the part.
    fn link_candidate(&self, part: u32, source: &PartSource) -> io::Result<bool> {
        let candidate = self.path(part).with_extension(CANDIDATE_EXTENSION);
        match source {
            PartSource::File(from) => link_or_copy(from, &candidate)?,
            PartSource::Memory(bytes) => fs::write(&candidate, bytes)?,
        }
        let known = &self.manifest.parts[part as usize];
        let file = open_part_file(&candidate)?;
        if file.metadata()?.len() != known.bytes {
            return Ok(false);
        }
        let sums = sum_file(&file, self.manifest.chunk_bytes)?;
        file.sync_all()?;
        fault::fail(Point::StagingCandidateChecked)?;
        Ok(sums.digest == known.digest)
    }
}

impl StagedFiles for &StagedPull {
    type Source = PartSource;

    fn create_empty(&mut self, part: u32) -> io::Result<()> {
        File::create(self.path(part))?;
        self.note_new_name();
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
        let candidate = self.path(part).with_extension(CANDIDATE_EXTENSION);
        remove_if_there(&candidate)?;
        // An unreadable candidate counts as missing.
        if !self.link_candidate(part, source).unwrap_or(false) {
            remove_if_there(&candidate)?;
            return Ok(false);
        }
        self.remove_part(part)?;
        fs::rename(&candidate, self.path(part))?;
        fault::point(Point::StagingCandidateTaken);
        self.note_new_name();
        Ok(true)
    }

    fn take_over(&mut self, part: u32, source: &PartSource) -> io::Result<bool> {
        let PartSource::File(from) = source else { return Ok(false) };
        match fs::symlink_metadata(from) {
            // Another snapshot shares this file, so the first write would replace it with an empty
            // one.
            Ok(metadata) if metadata.nlink() > 1 => return Ok(false),
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
            other => other?,
        };
        self.remove_part(part)?;
        fs::rename(from, self.path(part))?;
        fault::point(Point::StagingPartAdopted);
        self.note_new_name();
        Ok(true)
    }
}

pub(super) fn remove_if_there(path: &std::path::Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}
