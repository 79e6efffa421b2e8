//! Finds what a replacement removes, where the cluster does not: for plain batches and for a dry
//! run.
//!
//! One scan of the prefix finds the records that the input lacks. The limit is checked against exactly these, and
//! no others are deleted. So a record that another client adds or writes after the scan stays.

use bytes::Bytes;
use ratoon_api::limits::IMPORT_BATCH_RECORDS;
use ratoon_api::proto::Run;
use ratoon_api::types::{Code, Failure, Index, Retry, ScanOptions, ScanShow, Write};

use super::importer::Importer;
use super::{Counts, Mode};

/// The hash of a key: 128 bits of BLAKE3, so collisions do not occur in practice.
pub type KeyHash = [u8; 16];

struct Removal {
    key: Bytes,
    version: Index,
}

fn hash(key: &[u8]) -> KeyHash {
    *blake3::hash(key).as_bytes().first_chunk().expect("a hash has 32 bytes")
}

pub fn hashes_of(run: &Run) -> impl Iterator<Item = KeyHash> {
    run.writes().map(|(key, _)| key).chain(run.kept_keys()).map(hash)
}

pub fn keys_with_prefix(prefix: &[u8]) -> ScanOptions {
    let prefix = Bytes::copy_from_slice(prefix);
    ScanOptions { prefix, show: ScanShow::Keys, ..ScanOptions::default() }
}

impl Importer {
    /// Deletes the records that the input lacks; a dry run only counts them. Call it only after the
    /// whole input was sent.
    pub(super) async fn remove_others(&self, counts: &mut Counts) -> Result<(), Failure> {
        let Some(replacement) = &self.options.replace else { return Ok(()) };
        let removals = self.find_removals(&replacement.prefix).await?;
        counts.removed_records = removals.len() as u64;
        if self.options.mode == Mode::DryRun {
            return Ok(());
        }
        counts.check(replacement)?;
        let mut waiting = Vec::from_iter(removals.chunks(IMPORT_BATCH_RECORDS).rev());
        while let Some(part) = waiting.pop() {
            match self.delete(part).await {
                Err(failure) if failure.code == Code::BatchTooLarge && part.len() > 1 => {
                    let (first, second) = part.split_at(part.len() / 2);
                    waiting.extend([second, first]);
                }
                deleted => deleted?,
            }
        }
        Ok(())
    }

    async fn find_removals(&self, prefix: &[u8]) -> Result<Vec<Removal>, Failure> {
        let Some(named_keys) = &self.named_keys else { return Ok(Vec::new()) };
        let mut named = std::mem::take(&mut *named_keys.lock());
        named.sort_unstable();
        let mut removals = Vec::new();
        let mut pages = self.client.scan_pages(&self.collection, keys_with_prefix(prefix));
        while let Some(page) = pages.next(u64::MAX).await? {
            for record in &page.records {
                if named.binary_search(&hash(&record.key)).is_err() {
                    // Without a copy, the key would keep its whole page in memory.
                    let key = Bytes::copy_from_slice(&record.key);
                    removals.push(Removal { key, version: record.version });
                }
            }
        }
        Ok(removals)
    }

    async fn delete(&self, removals: &[Removal]) -> Result<(), Failure> {
        let deletions = Vec::from_iter(removals.iter().map(|Removal { key, version }| {
            Write::delete(&self.collection, key.clone()).if_version(*version)
        }));
        self.client.write(deletions).await.map(drop).map_err(explain)
    }
}

fn explain(failure: Failure) -> Failure {
    if failure.code != Code::ConditionFailed {
        return failure;
    }
    let message = format!("another client has changed the collection: {}", failure.message);
    Failure { message, retry: Retry::Later, ..failure }
        .hint("check that this record may be removed")
}
