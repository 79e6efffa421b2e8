//! `import --replace`: finds what is gone from the input, and replaces the content in one atomic
//! step if the changes fit into one log entry.

use ratoon_api::limits::{BATCH_BYTES_MAX, BATCH_WRITES_MAX};
use ratoon_api::types::validate_writes;
use ratoon_api::types::{
    Action, Code, Failure, Record, Retry, ScanOptions, ScanShow, Write, WriteBatch,
};
use ratoon_client::Client;

use super::write::Importer;
use crate::failure::CliError;

/// The writes of a replacement, as long as they may fit into one batch.
#[derive(Debug, Default)]
pub struct Changes {
    writes: Vec<Write>,
    /// Bytes of their keys and values.
    bytes: usize,
    too_many: bool,
}

impl Changes {
    pub fn add(&mut self, write: Write) {
        if let Action::Put { value, .. } = &write.action {
            self.bytes += value.len();
        }
        self.bytes += write.key.len();
        self.too_many |= self.writes.len() == BATCH_WRITES_MAX || self.bytes > BATCH_BYTES_MAX;
        match self.too_many {
            true => self.writes = Vec::new(),
            false => self.writes.push(write),
        }
    }

    /// The batch with all changes; None if it would exceed the limits of a batch.
    pub fn batch(self) -> Option<WriteBatch> {
        let batch = WriteBatch { writes: self.writes };
        (!self.too_many && validate_writes(&batch).is_ok()).then_some(batch)
    }
}

/// Hashes of keys, 16 bytes each. With 128 bits of BLAKE3, two keys never have the same.
#[derive(Debug, Default)]
pub struct KeySet {
    keys: Vec<[u8; 16]>,
    /// Keys that also stand for all keys below them, as of a directory.
    trees: Vec<[u8; 16]>,
}

impl KeySet {
    fn hash(key: &[u8]) -> [u8; 16] {
        *blake3::hash(key).as_bytes().first_chunk().expect("a hash has 32 bytes")
    }

    pub fn add(&mut self, key: &[u8]) {
        self.keys.push(Self::hash(key));
    }

    /// Adds a key, and all keys that continue it with a `/`.
    pub fn add_tree(&mut self, key: &[u8]) {
        self.add(key);
        self.trees.push(Self::hash(key));
    }

    /// Must be called between `add` and `contains`.
    pub fn sort(&mut self) {
        self.keys.sort_unstable();
        self.trees.sort_unstable();
    }

    pub fn is_empty(&self) -> bool {
        self.keys.is_empty()
    }

    fn contains(&self, key: &[u8]) -> bool {
        let is_in = |set: &[[u8; 16]], key: &[u8]| set.binary_search(&Self::hash(key)).is_ok();
        let mut above = key.iter().enumerate().filter(|(_, byte)| **byte == b'/');
        is_in(&self.keys, key)
            || !self.trees.is_empty() && above.any(|(end, _)| is_in(&self.trees, &key[..end]))
    }
}

/// The part of a collection that an import replaces.
pub struct Replaced<'a> {
    pub importer: &'a Importer,
    /// Only keys with this prefix are removed.
    pub prefix: &'a [u8],
    /// The keys that remain.
    pub keys: &'a KeySet,
}

impl Replaced<'_> {
    /// Adds the deletion of every record that is gone from the input; returns their number.
    pub async fn add_deletions(&self, changes: &mut Changes) -> Result<u64, CliError> {
        let mut count = 0;
        let mut pages = self.importer.client.scan_pages(&self.importer.collection, self.options());
        while let Some(page) = pages.next(u64::MAX).await? {
            for write in self.deletions(page.records) {
                count += 1;
                changes.add(write);
            }
        }
        Ok(count)
    }

    /// Deletes every record that is gone from the input, in several steps; returns their number.
    pub async fn delete_in_steps(&self) -> Result<u64, CliError> {
        let mut count = 0;
        let mut pages = self.importer.client.scan_pages(&self.importer.collection, self.options());
        while let Some(page) = pages.next(u64::MAX).await? {
            // A page has fewer keys and bytes than a batch may have.
            let writes: Vec<Write> = self.deletions(page.records).collect();
            if !writes.is_empty() {
                count += writes.len() as u64;
                self.importer.write_in_parts(writes).await.map_err(explain)?;
            }
        }
        Ok(count)
    }

    fn options(&self) -> ScanOptions {
        let prefix = self.prefix.to_vec().into();
        ScanOptions { prefix, show: ScanShow::Keys, ..ScanOptions::default() }
    }

    fn deletions(&self, records: Vec<Record>) -> impl Iterator<Item = Write> {
        let gone = records.into_iter().filter(|record| !self.keys.contains(&record.key));
        gone.map(|record| {
            Write::delete(&self.importer.collection, record.key).if_version(record.version)
        })
    }
}

/// Writes a batch whose conditions hold unless another client has changed the collection since it
/// was compared. Returns false if the old values are too large to be replaced in one step.
pub async fn write(client: &Client, batch: WriteBatch) -> Result<bool, CliError> {
    if batch.writes.is_empty() {
        return Ok(true);
    }
    match client.write(batch).await {
        Ok(_) => Ok(true),
        Err(failure) if failure.code == Code::BatchTooLarge => Ok(false),
        Err(failure) => Err(explain(failure)),
    }
}

fn explain(failure: Failure) -> CliError {
    if failure.code != Code::ConditionFailed {
        return failure.into();
    }
    let message = format!("another client has changed the collection: {}", failure.message);
    let failure = Failure::new(Code::ConditionFailed, message)
        .hint("nothing of this step was written; run the same command again");
    Failure { retry: Retry::Later, ..failure }.into()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use ratoon_api::types::CollectionName;

    use super::*;

    fn changes(count: usize, bytes: usize) -> Option<usize> {
        let collection = CollectionName::parse("a", "b").unwrap();
        let mut changes = Changes::default();
        for at in 0..count {
            changes.add(Write::put(&collection, at.to_string(), vec![0; bytes]));
        }
        changes.batch().map(|batch| batch.writes.len())
    }

    #[test]
    fn changes_become_one_batch_only_if_it_is_within_the_limits() {
        assert_eq!(changes(BATCH_WRITES_MAX, 1), Some(BATCH_WRITES_MAX));
        assert_eq!(changes(BATCH_WRITES_MAX + 1, 1), None);
        assert_eq!(changes(BATCH_WRITES_MAX + 2, 1), None);
        assert_eq!(changes(7, 1 << 20), Some(7));
        assert_eq!(changes(8, 1 << 20), None, "the keys also count");
        assert_eq!(changes(0, 0), Some(0));
    }

    #[test]
    fn a_key_set_contains_exactly_its_keys() {
        let mut keys = KeySet::default();
        for key in ["b", "a", "c"] {
            keys.add(key.as_bytes());
        }
        keys.sort();
        assert!(keys.contains(b"a") && keys.contains(b"b") && keys.contains(b"c"));
        assert!(!keys.contains(b"") && !keys.contains(b"d") && !keys.contains(b"a/b"));
        keys.add_tree(b"x/link");
        keys.sort();
        assert!(keys.contains(b"x/link") && keys.contains(b"x/link/a/b"));
        assert!(!keys.contains(b"x/linked") && !keys.contains(b"x") && !keys.contains(b"a/b"));
    }
}
