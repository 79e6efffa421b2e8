//! Finds duplicate keys in an input of any size, with bounded memory.
//!
//! Hashes of the keys are written to a temporary file and compared one partition at a time. They have
//! 128 bits and a random secret, so false positives do not occur in practice. Most inputs have no duplicates,
//! and the first halves of their hashes prove that without a read of the file.

use std::io::{self, BufReader, BufWriter, Read, Seek, Write};

use tempfile::SpooledTempFile;
use twox_hash::xxhash3_128::{DEFAULT_SECRET_LENGTH, Hasher};

use super::source::SMALL_BYTES_MAX;

/// Size of an entry: 16 bytes of hash, 4 of file number, 8 of line number, 8 of document number.
const ENTRY_BYTES: usize = 36;
/// Key hashes in memory while an import looks for duplicates (36 bytes each).
const IMPORT_HASHES_IN_MEMORY_MAX: usize = 1_000_000;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct LineNumber {
    /// Index of its file in the arguments.
    pub file: u32,
    /// Line number, starting at 1.
    pub line: u64,
    /// Number of the document in its file, because a line may have several.
    pub document: u64,
}

/// Collects keys, then finds those that occur more than once.
pub struct DuplicateFinder {
    spill: BufWriter<SpooledTempFile>,
    count: u64,
    in_memory_max: usize,
    secret: [u8; DEFAULT_SECRET_LENGTH],
    /// The first half of each hash; `None` once they would need more memory than a partition.
    halves: Option<Vec<u64>>,
}

impl DuplicateFinder {
    pub fn new() -> Self {
        Self::with_memory(IMPORT_HASHES_IN_MEMORY_MAX)
    }

    fn with_memory(in_memory_max: usize) -> Self {
        let spill =
            BufWriter::with_capacity(SMALL_BYTES_MAX / 4, SpooledTempFile::new(SMALL_BYTES_MAX));
        DuplicateFinder {
            spill,
            count: 0,
            in_memory_max,
            secret: rand::random(),
            halves: Some(Vec::new()),
        }
    }

    /// Adds the key of the record at line `at`.
    pub fn add(&mut self, key: &[u8], at: LineNumber) -> io::Result<()> {
        let mut entry = [0; ENTRY_BYTES];
        let hash =
            Hasher::oneshot_with_secret(&self.secret, key).expect("the secret is long enough");
        entry[..16].copy_from_slice(&hash.to_be_bytes());
        entry[16..20].copy_from_slice(&at.file.to_be_bytes());
        entry[20..28].copy_from_slice(&at.line.to_be_bytes());
        entry[28..].copy_from_slice(&at.document.to_be_bytes());
        self.count += 1;
        if let Some(halves) = &mut self.halves {
            halves.push(u64::from_be_bytes(field(&entry, 0)));
            if size_of_val(&halves[..]) > self.in_memory_max * ENTRY_BYTES {
                self.halves = None;
            }
        }
        self.spill.write_all(&entry)
    }

    /// Calls `found` once for each duplicate, with the line where its key occurs first and the line
    /// of the duplicate. The order of the calls is undefined.
    pub fn finish(self, mut found: impl FnMut(LineNumber, LineNumber)) -> io::Result<()> {
        if self.halves.is_some_and(are_distinct) {
            return Ok(());
        }
        let mut file = self.spill.into_inner().map_err(io::IntoInnerError::into_error)?;
        let parts = self.count.div_ceil(self.in_memory_max as u64).max(1);
        for part in 0..parts {
            file.rewind()?;
            let mut entries = Vec::new();
            let mut reader = BufReader::new(&mut file);
            for _ in 0..self.count {
                let mut entry = [0; ENTRY_BYTES];
                reader.read_exact(&mut entry)?;
                if u64::from_be_bytes(field(&entry, 0)) % parts == part {
                    entries.push(entry);
                }
            }
            // Entries sort by hash, file and line, so equal keys are adjacent, with the first
            // occurrence first. The first word decides nearly all comparisons, and is the cheapest.
            let word = |entry: &[u8; ENTRY_BYTES]| u64::from_be_bytes(field(entry, 0));
            entries.sort_unstable_by(|a, b| word(a).cmp(&word(b)).then_with(|| a.cmp(b)));
            for same in entries.chunk_by(|a, b| a[..16] == b[..16]) {
                for later in &same[1..] {
                    found(line_number(&same[0]), line_number(later));
                }
            }
        }
        Ok(())
    }
}

fn are_distinct(mut numbers: Vec<u64>) -> bool {
    numbers.sort_unstable();
    numbers.is_sorted_by(|one, next| one < next)
}

fn field<const N: usize>(entry: &[u8; ENTRY_BYTES], at: usize) -> [u8; N] {
    entry[at..at + N].try_into().expect("the field is inside the entry")
}

fn line_number(entry: &[u8; ENTRY_BYTES]) -> LineNumber {
    LineNumber {
        file: u32::from_be_bytes(field(entry, 16)),
        line: u64::from_be_bytes(field(entry, 20)),
        document: u64::from_be_bytes(field(entry, 28)),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn exactly_the_later_occurrences_of_equal_keys_are_found(
            keys in proptest::collection::vec("[a-e]{1,2}", 0..60), memory in 1usize..40,
        ) {
            let mut finder = DuplicateFinder::with_memory(memory);
            let mut first = BTreeMap::new();
            let mut expected = Vec::new();
            for (at, key) in keys.iter().enumerate() {
                let file = at as u32 / 7;
                let document = at as u64;
                let line = LineNumber { file, line: document / 2, document };
                finder.add(key.as_bytes(), line).unwrap();
                match first.get(key) {
                    Some(earlier) => expected.push((*earlier, line)),
                    None => { first.insert(key, line); }
                }
            }
            let mut found = Vec::new();
            finder.finish(|a, b| found.push((a, b))).unwrap();
            found.sort();
            expected.sort();
            prop_assert_eq!(found, expected);
        }
    }
}
