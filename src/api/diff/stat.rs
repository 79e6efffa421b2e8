//! `diff --stat`: counts differences by directory, in a table that fits a screen.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::ops::AddAssign;

use serde::Serialize;
use serde_json::{Value, json};

use super::{Operation, is_marker};
use crate::documents::set_key;
use crate::limits::MIB;
use crate::types::{Record, ShownSize, escape};
use crate::v1::Difference;

const ROWS_MAX: usize = 18;
/// If a directory level has fewer rows than this, the table goes one level deeper.
const ROWS_MIN: usize = 4;
const DEPTH_MAX: usize = 8;
/// Estimated memory for one directory in the JSON output, not counting its name.
const DIRECTORY_BYTES: usize = 1024;
/// If the directories need more memory, the deepest level is no longer counted separately.
const BYTES_MAX: usize = 128 * MIB;

#[derive(Clone, Copy, Default, PartialEq, Eq, Debug, Serialize)]
struct Counts {
    added: u64,
    changed: u64,
    deleted: u64,
    /// The number of conflicts. Each is also included in one of the other counts.
    conflicts: u64,
    /// The size of these records' content, before and after.
    from_bytes: u64,
    to_bytes: u64,
}

impl Counts {
    fn of(difference: &Difference) -> Counts {
        let is = |operation| u64::from(Operation::of(difference) == operation);
        let bytes = |side: &Option<Record>| side.as_ref().map_or(0, Record::content_bytes);
        Counts {
            added: is(Operation::Add),
            changed: is(Operation::Change),
            deleted: is(Operation::Delete),
            conflicts: difference.conflict.into(),
            from_bytes: bytes(&difference.from),
            to_bytes: bytes(&difference.to),
        }
    }

    fn records(&self) -> u64 {
        self.added + self.changed + self.deleted
    }

    fn row(&self, name: String) -> Vec<String> {
        let sign = if self.to_bytes < self.from_bytes { '-' } else { '+' };
        let growth = format!("{sign}{}", ShownSize(self.to_bytes.abs_diff(self.from_bytes)));
        let counts = [self.added, self.changed, self.deleted, self.conflicts];
        [name].into_iter().chain(counts.map(|count| count.to_string())).chain([growth]).collect()
    }
}

impl AddAssign for Counts {
    fn add_assign(&mut self, more: Counts) {
        self.added += more.added;
        self.changed += more.changed;
        self.deleted += more.deleted;
        self.conflicts += more.conflicts;
        // Another cluster may claim any size for a file.
        self.from_bytes = self.from_bytes.saturating_add(more.from_bytes);
        self.to_bytes = self.to_bytes.saturating_add(more.to_bytes);
    }
}

/// Counts by directory path, including its trailing slash. The root has the empty path.
type Directories = BTreeMap<Vec<u8>, Counts>;

pub struct Stat {
    directories: Directories,
    depth: usize,
    bytes: usize,
    total: Counts,
    /// The number of folder markers. They are not included in any other count.
    pub folder_markers: u64,
}

impl Default for Stat {
    fn default() -> Stat {
        Stat {
            directories: Directories::new(),
            depth: DEPTH_MAX,
            bytes: 0,
            total: Counts::default(),
            folder_markers: 0,
        }
    }
}

impl Stat {
    pub const HEADER: [&str; 6] = ["DIRECTORY", "ADDED", "CHANGED", "DELETED", "CONFLICTS", "SIZE"];

    pub fn add(&mut self, difference: &Difference) {
        if is_marker(difference) {
            self.folder_markers += 1;
            return;
        }
        let directory = directory(&difference.key, self.depth);
        let counts = Counts::of(difference);
        if !self.directories.contains_key(directory) {
            self.bytes += memory_for(directory);
        }
        *self.directories.entry(directory.to_vec()).or_default() += counts;
        self.total += counts;
        while self.bytes > BYTES_MAX && self.depth > 0 {
            self.depth -= 1;
            self.directories = self.at_depth(self.depth);
            self.bytes = self.directories.keys().map(|path| memory_for(path)).sum();
        }
    }

    fn at_depth(&self, depth: usize) -> Directories {
        let mut merged = Directories::new();
        for (path, counts) in &self.directories {
            *merged.entry(directory(path, depth).to_vec()).or_default() += *counts;
        }
        merged
    }

    /// The shallowest directory level at which the differences spread over several rows.
    fn level(&self) -> Directories {
        let mut levels = (1..self.depth).map(|depth| self.at_depth(depth));
        levels.find(|level| level.len() >= ROWS_MIN).unwrap_or_else(|| self.directories.clone())
    }

    /// The counts as a JSON document. Unlike the table, it lists all directories of the chosen
    /// level.
    pub fn json(&self) -> Value {
        let entry = |(path, counts): (Vec<u8>, Counts)| {
            let mut document = json!(counts);
            set_key(&mut document, "prefix", &path);
            document
        };
        let directories: Vec<Value> = self.level().into_iter().map(entry).collect();
        json!({"total": self.total, "directories": directories, "folder_markers": self.folder_markers})
    }

    /// The cells of a table with [`Stat::HEADER`], for the directories that have the most differences.
    pub fn rows(&self) -> Vec<Vec<String>> {
        let mut shown: Vec<_> = self.level().into_iter().collect();
        shown.sort_by_key(|(_, counts)| (Reverse(counts.conflicts), Reverse(counts.records())));
        let others = shown.split_off(ROWS_MAX.min(shown.len()));
        shown.sort_by(|(one, _), (other, _)| one.cmp(other));
        let name = |path: &[u8]| if path.is_empty() { "(top)".into() } else { escape(path) };
        let mut rows: Vec<_> = shown.iter().map(|(path, counts)| counts.row(name(path))).collect();
        if !others.is_empty() {
            let mut rest = Counts::default();
            others.iter().for_each(|(_, counts)| rest += *counts);
            rows.push(rest.row(format!("({} more)", others.len())));
        }
        if rows.len() != 1 {
            rows.push(self.total.row("(total)".to_owned()));
        }
        rows
    }
}

/// Estimates the memory for one directory. Its name counts several times, because it is copied and
/// escaped for the JSON output.
fn memory_for(directory: &[u8]) -> usize {
    DIRECTORY_BYTES + 8 * directory.len()
}

/// The directory of a key, at most `depth` levels deep: `a/b/` for the key `a/b/c/d` at depth 2.
fn directory(key: &[u8], depth: usize) -> &[u8] {
    let last_slash = memchr::memchr_iter(b'/', key).take(depth).last();
    &key[..last_slash.map_or(0, |at| at + 1)]
}

#[cfg(test)]
mod tests {
    use super::*;

    fn added(keys: impl IntoIterator<Item = String>) -> Stat {
        let mut stat = Stat::default();
        for key in keys {
            let to = Some(Record { value: "12345".into(), ..Record::default() });
            stat.add(&Difference { key: key.into(), to, ..Difference::default() });
        }
        stat
    }

    fn words(stat: &Stat) -> Vec<String> {
        let rows = stat.rows().into_iter().map(|row| row.join(" "));
        [Stat::HEADER.join(" ")].into_iter().chain(rows).collect()
    }

    #[test]
    fn the_table_shows_the_level_at_which_the_changes_spread_and_fits_a_screen() {
        let services = (0..400).map(|number| format!("data/{number:03}/2026/a.json"));
        let stat = added(services.chain(["data/399/b".to_owned(), "readme".to_owned()]));
        let rows = words(&stat);
        assert_eq!((rows.len(), &*rows[1]), (21, "(top) 1 0 0 0 +5 B"));
        assert_eq!(rows[18], "data/399/ 2 0 0 0 +10 B");
        assert_eq!(rows[19..], ["(383 more) 383 0 0 0 +1.87 KiB", "(total) 402 0 0 0 +1.96 KiB"]);
        assert_eq!(stat.json()["directories"].as_array().map(Vec::len), Some(401));
    }

    #[test]
    #[ignore = "slow: make test-all"]
    fn a_directory_for_each_key_is_not_kept_in_memory() {
        const DIRECTORIES_MAX: usize = BYTES_MAX / DIRECTORY_BYTES;
        let stat = added((0..=DIRECTORIES_MAX).map(|number| format!("users/{number}/name")));
        assert_eq!(stat.directories.keys().collect::<Vec<_>>(), [b"users/"]);
        assert_eq!(stat.total.added, DIRECTORIES_MAX as u64 + 1);
    }
}
