//! Groups records into batches, each of which becomes one log entry.
//!
//! Order is kept, no record is dropped, and no batch exceeds the limits of a write.

use ratoon_api::limits::{
    BATCH_BYTES_MAX, BATCH_WRITES_MAX, IMPORT_BATCH_BYTES, IMPORT_BATCH_RECORDS, IMPORT_RUN_RECORDS,
};
use ratoon_api::types::Record;

const _: () = assert!(IMPORT_BATCH_BYTES <= BATCH_BYTES_MAX);
const _: () = assert!(IMPORT_BATCH_RECORDS <= BATCH_WRITES_MAX);
const _: () = assert!(IMPORT_RUN_RECORDS <= BATCH_WRITES_MAX);

/// Records of the next batch.
#[derive(Debug)]
pub struct Batcher {
    records_max: usize,
    records: Vec<Record>,
    bytes: usize,
}

/// Bytes that a record adds to a batch.
fn record_bytes(record: &Record) -> usize {
    // The content of files counts a little, so that their records follow it within about 256 MiB.
    record.key.len() + record.value.len() + record.file().map_or(0, |file| file.size / 256) as usize
}

impl Batcher {
    pub fn for_batches() -> Batcher {
        Batcher { records_max: IMPORT_BATCH_RECORDS, records: Vec::new(), bytes: 0 }
    }

    pub fn for_runs() -> Batcher {
        Batcher { records_max: IMPORT_RUN_RECORDS, ..Batcher::for_batches() }
    }

    /// Adds a record; returns the previous batch if the record no longer fits.
    pub fn push(&mut self, record: Record) -> Option<Vec<Record>> {
        let bytes = record_bytes(&record);
        let full = !self.records.is_empty()
            && (self.bytes + bytes > IMPORT_BATCH_BYTES || self.records.len() >= self.records_max);
        let batch = match full {
            true => self.finish(),
            false => None,
        };
        self.bytes += bytes;
        self.records.push(record);
        batch
    }

    /// Returns the last batch, if it has records.
    pub fn finish(&mut self) -> Option<Vec<Record>> {
        self.bytes = 0;
        let next = Vec::with_capacity(self.records.len());
        let records = std::mem::replace(&mut self.records, next);
        (!records.is_empty()).then_some(records)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use bytes::Bytes;
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn batches_keep_order_and_limits(
            sizes in proptest::collection::vec(
                prop_oneof![0usize..2000, Just(IMPORT_BATCH_BYTES / 2), Just(4 << 20)], 0..40
            )
        ) {
            let mut batcher = Batcher::for_batches();
            let mut batches = Vec::new();
            for (at, size) in sizes.iter().enumerate() {
                batches.extend(batcher.push(Record {
                    key: at.to_string().into(),
                    value: Bytes::from(vec![0; *size]),
                    ..Record::default()
                }));
            }
            batches.extend(batcher.finish());
            for batch in &batches {
                let bytes: usize = batch.iter().map(record_bytes).sum();
                prop_assert!(bytes <= IMPORT_BATCH_BYTES || batch.len() == 1);
                prop_assert!(bytes <= BATCH_BYTES_MAX);
                prop_assert!(!batch.is_empty() && batch.len() <= IMPORT_BATCH_RECORDS);
            }
            let keys: Vec<Bytes> = batches.into_iter().flatten().map(|record| record.key).collect();
            let expected: Vec<Bytes> = (0..sizes.len()).map(|at| at.to_string().into()).collect();
            prop_assert_eq!(keys, expected);
        }
    }

    #[test]
    fn batches_of_small_records_are_limited_by_count() {
        let mut batcher = Batcher::for_batches();
        let record = Record { key: "k".into(), ..Record::default() };
        let full = (0..=IMPORT_BATCH_RECORDS).find_map(|_| batcher.push(record.clone()));
        assert_eq!(full.unwrap().len(), IMPORT_BATCH_RECORDS);
        assert_eq!(batcher.finish().unwrap().len(), 1);
        assert!(batcher.finish().is_none());
    }
}
