//! Checks the segments of a Raft log at a start, and tells a torn write from corruption.
//!
//! Every write is synced before the next begins. So after a crash only the last write can be
//! incomplete, and it was never acknowledged:
//!
//! 1. Damage that a later write follows is corruption.
//! 2. So is a log that ends before its *witness* (`witness.rs`).
//! 3. Any other damage is a torn write. Its bytes are copied to the file `TORN`, and then cut off.
//!
//! The check changes nothing in a log that it reports as corrupt.

use std::path::Path;
use std::sync::Arc;

use ratoon_api::fault::{self, Point};
use ratoon_model::limits::MIB;
use ratoon_model::storage::StorageError;
use slog::{Logger, warn};

use super::format::{Marks, SegmentName, WriteHeader};
use super::segments::{Segment, Segments};
use crate::durable_file;
use crate::witness::Witness;

/// Copy of a torn write. It exists while an acknowledged write may be missing.
pub const TORN_FILE: &str = "TORN";
/// How much of the end of the log a start reads. The whole log may be as large as the state.
const CHECKED_BYTES: u64 = 128 * MIB as u64;

/// The end of a log.
struct Tail {
    /// The segment with the last complete write.
    segment: Segment,
    marks: Marks,
    last_write: WriteHeader,
    /// A segment with an incomplete write, and the offset of that write.
    torn: Option<(SegmentName, u64)>,
}

/// Opens the segments that the log needs, and deletes the others. Returns them with the last write.
pub fn open_segments(
    directory: &Path,
    logger: &Logger,
) -> Result<(Segments, WriteHeader), StorageError> {
    let names = Segments::names(directory)?;
    let Tail { segment, marks, last_write, torn } = find_tail(directory, &names)?;
    require_complete(directory, &segment, &last_write)?;

    // Go back to the segment with the first entry.
    let newest = segment.name;
    let first = last_write.bounds.start.index + 1;
    let mut older: Vec<_> = names.into_iter().filter(|name| *name < newest).collect();
    let mut needed = vec![Arc::new(segment)];
    while let Some(oldest) = needed.last().filter(|oldest| oldest.name.first > first) {
        let name = older.pop_if(|name| oldest.name.follows(name));
        let name = name.ok_or_else(|| oldest.corrupt("the segment before it is missing"))?;
        needed.push(Arc::new(Segment::open(directory, name)?));
    }
    needed.reverse();
    verify_recent(&Segments(needed.as_slice().into()), 1)?;

    // Only now change files. A killed process may have left a write that was never synced.
    if let Some((name, at)) = torn {
        cut_off(&Segment::open(directory, name)?, at, logger)?;
    }
    let segment = Segment::open(directory, newest)?;
    segment.file.sync_all().map_err(|error| segment.failed(error))?;
    durable_file::sync_directory(directory)?;
    older.iter().try_for_each(|name| durable_file::remove(&directory.join(name.to_string())))?;

    if torn.is_none() {
        segment.set_marks(marks);
    }
    needed.pop();
    needed.push(Arc::new(segment));
    Ok((Segments(needed.into()), last_write))
}

fn find_tail(directory: &Path, names: &[SegmentName]) -> Result<Tail, StorageError> {
    let Some((name, earlier)) = names.split_last() else {
        return Err(StorageError::Missing { what: "Raft log", path: directory.to_owned() });
    };
    let segment = Segment::open(directory, *name)?;
    let scan = segment.scan()?;
    if let (Some(damaged), Some(later)) = (scan.damaged_at, scan.continued_at) {
        let problem =
            format!("the write at byte {damaged} is damaged, and another follows at byte {later}");
        return Err(segment.corrupt(problem));
    }
    if let Some(last_write) = scan.last_write {
        let torn = scan.damaged_at.map(|at| (*name, at as u64));
        return Ok(Tail { segment, marks: scan.marks, last_write, torn });
    }

    // The crash came while the segment was begun, so the one before it is complete.
    let previous = earlier.last().filter(|previous| name.follows(previous));
    let previous = previous.ok_or_else(|| segment.corrupt("it has no intact write"))?;
    let segment = Segment::open(directory, *previous)?;
    let scan = segment.scan()?;
    match (scan.last_write, scan.damaged_at) {
        (Some(last_write), None) => {
            Ok(Tail { segment, marks: scan.marks, last_write, torn: Some((*name, 0)) })
        }
        _ => Err(segment.corrupt("it is damaged, and another segment follows")),
    }
}

/// Fails unless the witness confirms that no synced write follows `last`.
fn require_complete(
    directory: &Path,
    segment: &Segment,
    last: &WriteHeader,
) -> Result<(), StorageError> {
    let WriteHeader { sequence, bounds, .. } = last;
    let problem = match Witness::read(directory, &segment.name.log_id.to_le_bytes())? {
        None => "both copies of its witness are lost, so its end may be missing".to_owned(),
        Some(synced) if synced > *sequence => {
            format!("write {synced} was synced, but the log ends with write {sequence}")
        }
        Some(_) if !(bounds.start.index..=bounds.last).contains(&bounds.hard_state.commit) => {
            format!("its bounds are inconsistent: {bounds:?}")
        }
        Some(_) => return Ok(()),
    };
    Err(segment.corrupt(problem))
}

/// Fails if a segment near the end of the log is damaged, except for the newest `skipped` ones.
pub fn verify_recent(segments: &Segments, skipped: usize) -> Result<(), StorageError> {
    let mut bytes = 0;
    for (position, segment) in segments.0.iter().enumerate().rev().skip(skipped) {
        let scan = segment.scan()?;
        if let Some(at) = scan.damaged_at {
            return Err(
                segment.corrupt(format!("the write at byte {at} was synced, and is damaged"))
            );
        }
        let end = scan.marks.end().unwrap_or(segment.name.first);
        if segments.0.get(position + 1).is_some_and(|next| next.name.first > end) {
            return Err(segment.corrupt(format!("it lacks its entries from index {end} on")));
        }

        bytes += segment.bytes();
        if bytes >= CHECKED_BYTES {
            break;
        }
    }
    Ok(())
}

/// Removes a segment's bytes from an offset on, and keeps a copy of them.
fn cut_off(segment: &Segment, at: u64, logger: &Logger) -> Result<(), StorageError> {
    let torn = segment.read(at..segment.bytes())?;
    if !torn.is_empty() {
        durable_file::replace(
            &segment.path.with_file_name(TORN_FILE),
            &torn,
            Point::LogTailStaged,
        )?;
        warn!(logger, "removed a torn write from the end of the Raft log";
            "file" => %segment.path.display(), "kept_bytes" => at, "cut_bytes" => torn.len());
    }

    fault::fail(Point::LogTailKept)
        .and_then(|()| segment.file.set_len(at))
        .and_then(|()| segment.file.sync_all())
        .map_err(StorageError::io_at("cutting a torn tail off", &segment.path))?;
    if at == 0 {
        durable_file::remove(&segment.path)?;
    }
    fault::point(Point::LogTailCut);
    Ok(())
}
