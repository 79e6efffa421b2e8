//! Decides for each record of an input whether it is new, changed, unchanged or expired. It makes no calls.

use std::time::Instant;

use prost::Message;
use ratoon_api::files::{FILE_TYPE, File};
use ratoon_api::proto::{LoadedAction, Run};
use ratoon_api::types::{Code, Expiry, Failure, Index, Record};
use ratoon_api::v1;

use super::Counts;

/// Records that expire within this time are skipped: the cluster refuses a whole run if one has expired.
const LIFE_MS_MIN: u64 = 10_000;

/// The target collection as it was when the import began.
pub struct Target {
    pub is_empty: bool,
    pub index: Index,
    /// The collection's default content type, for records that have none.
    content_type: String,
    /// The cluster's time when it described the collection. It decides what has expired, because
    /// this machine's clock may be wrong.
    described_unix_ms: u64,
    described_at: Instant,
}

impl Target {
    /// Captures the collection from its description. Call it as soon as the response arrives,
    /// because the cluster's time is extrapolated from then on.
    pub fn new(described: v1::DescribeCollectionResponse) -> Target {
        let collection = described.collection.unwrap_or_default();
        Target {
            // An inexact count may be 0 although the collection has records.
            is_empty: collection.records == 0 && !collection.inexact,
            index: described.index,
            content_type: collection.settings.unwrap_or_default().content_type.unwrap_or_default(),
            described_unix_ms: described.now_unix_ms,
            described_at: Instant::now(),
        }
    }

    /// Compares a run with the collection, and returns the run to send instead, with its counts.
    /// `existing` has the current records of the run's keys, in the same order, with hashes instead
    /// of values.
    pub fn compare(&self, input: &Run, existing: &[Record]) -> (Run, Counts) {
        let mut existing = existing.iter().peekable();
        let mut differences = Run::default();
        let mut counts = Counts::default();
        let horizon_unix_ms = self.horizon_unix_ms();

        for (key, action) in input.writes() {
            let old = existing.next_if(|old| old.key == key);
            let LoadedAction::Put { value, content_type, expiry } = action else {
                unreachable!("a feed takes no deletions");
            };

            if expires_by(action, horizon_unix_ms) {
                counts.expired_records += 1;
                if old.is_some_and(|old| self.is_equal(old, value, content_type, expiry)) {
                    // A replacement must not remove it early.
                    differences.keep(key);
                }
                continue;
            }

            let bytes =
                key.len() as u64 + file_bytes(content_type, value).unwrap_or(value.len() as u64);
            match old {
                Some(old) if self.is_equal(old, value, content_type, expiry) => {
                    counts.unchanged_records += 1;
                    counts.unchanged_bytes += bytes;
                    differences.keep(key);
                    continue;
                }
                Some(_) => counts.changed_records += 1,
                None => counts.new_records += 1,
            }
            counts.written_bytes += bytes;
            differences.put(key, value, content_type, expiry);
        }

        for key in input.kept_keys() {
            differences.keep(key);
        }
        (differences, counts)
    }

    /// Whether more records of `input` have expired than its comparison has counted.
    pub fn has_more_expired(&self, input: &Run, counts: &Counts) -> bool {
        let horizon_unix_ms = self.horizon_unix_ms();
        let expired = input.writes().filter(|(_, action)| expires_by(*action, horizon_unix_ms));
        expired.count() as u64 > counts.expired_records
    }

    fn horizon_unix_ms(&self) -> u64 {
        self.described_unix_ms + self.described_at.elapsed().as_millis() as u64 + LIFE_MS_MIN
    }

    fn is_equal(&self, old: &Record, value: &[u8], content_type: &str, expiry: Expiry) -> bool {
        let content_type = if content_type.is_empty() { &self.content_type } else { content_type };
        old.content_type == content_type
            && old.expires_unix_ms.map_or(Expiry::Never, Expiry::AtUnixMs) == expiry
            && old.value == blake3::hash(value).as_bytes()[..]
    }
}

fn expires_by(action: LoadedAction<'_>, unix_ms: u64) -> bool {
    matches!(action, LoadedAction::Put { expiry: Expiry::AtUnixMs(time), .. } if time <= unix_ms)
}

/// The size of the content, if the record is a file.
pub fn file_bytes(content_type: &str, value: &[u8]) -> Option<u64> {
    if content_type != FILE_TYPE {
        return None;
    }
    // The cluster refuses a malformed file.
    File::decode(value).ok().map(|file| file.size)
}

pub fn is_missing(failure: &Failure) -> bool {
    matches!(failure.code, Code::NamespaceNotFound | Code::CollectionNotFound)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_that_expires_soon_is_kept_if_the_collection_has_it() {
        let target = Target::new(v1::DescribeCollectionResponse::default());
        let mut input = Run::default();
        input.put(b"soon", b"v", "", Expiry::AtUnixMs(5_000));
        let value = blake3::hash(b"v").as_bytes().to_vec().into();
        let old =
            Record { key: "soon".into(), value, expires_unix_ms: Some(5_000), ..Record::default() };
        assert_eq!(target.compare(&input, &[old]).0.kept_keys().count(), 1);
        assert_eq!(target.compare(&input, &[]).0.kept_keys().count(), 0);
    }

    #[test]
    fn a_run_is_compared_again_only_if_records_have_expired_on_its_way() {
        let mut target = Target::new(v1::DescribeCollectionResponse::default());
        let mut input = Run::default();
        input.put(b"soon", b"", "", Expiry::AtUnixMs(LIFE_MS_MIN));
        input.put(b"later", b"", "", Expiry::AtUnixMs(3_600_000));
        input.put(b"never", b"", "", Expiry::Never);
        let (differences, counts) = target.compare(&input, &[]);
        assert_eq!(differences.len(), 2);
        assert!(!target.has_more_expired(&input, &counts));

        target.described_unix_ms += 3_600_000;
        assert!(target.has_more_expired(&input, &counts));
        assert_eq!(target.compare(&input, &[]).1.expired_records, 2);
    }
}
