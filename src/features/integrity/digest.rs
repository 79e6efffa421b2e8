//! The content digest: a checksum of the state that is equal on every replica that has applied the
//! same entries, whatever its flushes, compactions and file layouts.
//!
//! It covers all rows of the meta family, and every record that is visible at the applied index.
//! Meta rows are hashed as stored, since their format changes only by log entries. The message and
//! hint of a failure stored in a session are excluded, because releases may word them differently.
//! The families `changes` and `times` are not covered.
//!
//! Reading each clone would read its source again and again. So the rows of all
//! layers that clones read are hashed as stored, once. With the meta rows, they determine what
//! every clone shows. In other layers, invisible versions and dropped collections are not covered.
//!
//! `DigestRun` works in steps, so that the caller controls the rate. Between steps it has no cursor
//! and holds only a buffer and the ids of those layers.

use std::collections::BTreeSet;

use ratoon_model::hasher::Hasher;
use ratoon_model::kv::{Family, View};
use ratoon_model::types::{Digest, Index, LayerId};
use ratoon_store::error::StateError;
use ratoon_store::read::merge_iterator::{Keys, MergeIterator, Next, ScanBudget};
use ratoon_store::read::read_view::ReadView;
use ratoon_store::stored::Applied;
use ratoon_store::table::KeyRange;
use ratoon_store::tables::{self, APPLIED, COLLECTIONS, RANGES};
use ratoon_store::{catalog, sessions};

/// The domain separator. It is hashed before the content, so that digests of different algorithms
/// differ. Change it together with the algorithm.
const DOMAIN: &[u8] = b"ratoon content digest 4";

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ContentDigest {
    pub index: Index,
    /// The digest, which is equal on all replicas at that index.
    pub digest: Digest,
    /// The number of records. A clone contributes its stored counts, which may be estimates.
    pub records: u64,
    pub bytes: u64,
}

/// An unfinished content digest.
pub struct DigestRun {
    applied: Applied,
    hasher: Hasher,
    position: Position,
    /// The layers that clones read, and that are not hashed yet.
    layers: BTreeSet<LayerId>,
    records: u64,
    bytes: u64,
    read_bytes: u64,
}

/// Where a run continues.
enum Position {
    /// Continue at the first meta row from this key on.
    Meta(Vec<u8>),
    /// Continue at the first collection from this key on.
    Collections(Vec<u8>),
    /// Continue in a collection.
    Records {
        read_view: ReadView,
        /// The remaining keys.
        keys: Keys,
        /// The key after this collection.
        next: Vec<u8>,
    },
    /// Continue with the next layer that a clone reads.
    Layers,
    /// Continue in a layer, with the last of these ranges.
    Rows(Vec<KeyRange>),
    Done,
}

/// The digest of everything in `view`, in one step.
pub fn content_digest(view: &dyn View) -> Result<ContentDigest, StateError> {
    let mut run = DigestRun::new(view)?;
    loop {
        if let Some(digest) = run.step(view, u64::MAX)? {
            return Ok(digest);
        }
    }
}

impl DigestRun {
    /// Begins a digest of `view`. Every step must then get the same view.
    pub fn new(view: &dyn View) -> Result<DigestRun, StateError> {
        let mut hasher = Hasher::default();
        hasher.frame(DOMAIN);
        Ok(DigestRun {
            applied: APPLIED.read(view)?,
            hasher,
            position: Position::Meta(Vec::new()),
            layers: BTreeSet::new(),
            records: 0,
            bytes: 0,
            read_bytes: 0,
        })
    }

    /// Reads about `bytes_max` bytes more. Returns the digest once everything is read.
    pub fn step(
        &mut self,
        view: &dyn View,
        bytes_max: u64,
    ) -> Result<Option<ContentDigest>, StateError> {
        let stop_at = self.read_bytes.saturating_add(bytes_max.max(1));
        while self.read_bytes < stop_at {
            self.position = match std::mem::replace(&mut self.position, Position::Done) {
                Position::Meta(from) => self.read_meta(view, from, stop_at)?,
                Position::Collections(from) => self.next_collection(view, from)?,
                Position::Records { read_view, keys, next } => {
                    self.read_records(view, read_view, keys, next, stop_at)?
                }
                Position::Layers => self.next_layer(),
                Position::Rows(ranges) => self.read_rows(view, ranges, stop_at)?,
                Position::Done => return Ok(Some(self.finish())),
            };
        }
        Ok(None)
    }

    /// The bytes read so far, for the caller's rate limit and progress.
    pub fn read_bytes(&self) -> u64 {
        self.read_bytes
    }

    fn read_meta(
        &mut self,
        view: &dyn View,
        start: Vec<u8>,
        stop_at: u64,
    ) -> Result<Position, StateError> {
        for row in (KeyRange { family: Family::Meta, start, end: vec![0xff] }).rows(view) {
            let (key, value) = row?;
            if self.read_bytes >= stop_at {
                return Ok(Position::Meta(key));
            }
            self.read_bytes += (key.len() + value.len()) as u64;
            self.hasher.frame(&key);
            self.hasher.frame(&sessions::compared(Family::Meta, &key, &value));
        }
        Ok(Position::Collections(COLLECTIONS.scan().range.start))
    }

    fn next_collection(&mut self, view: &dyn View, from: Vec<u8>) -> Result<Position, StateError> {
        let mut collections = COLLECTIONS.scan();
        collections.range.start = from;
        let Some((name, entry)) = collections.first(view)? else { return Ok(Position::Layers) };
        let Applied { index, time, .. } = self.applied;
        let layer = catalog::layer(view, entry.layer)?;
        let read_view = ReadView::of_layer(entry.layer, &layer, index, time);
        let mut next = COLLECTIONS.encode_key(&name);
        self.read_bytes += next.len() as u64;
        self.hasher.frame(&next);
        // The next possible key.
        next.push(0);
        if !layer.below.is_empty() {
            self.layers.extend(read_view.layers.iter().map(|read| read.layer));
            self.records = self.records.saturating_add(layer.counts.records);
            self.bytes = self.bytes.saturating_add(layer.counts.bytes);
            return Ok(Position::Collections(next));
        }
        Ok(Position::Records { read_view, keys: Keys::default(), next })
    }

    fn read_records(
        &mut self,
        view: &dyn View,
        read_view: ReadView,
        mut keys: Keys,
        next: Vec<u8>,
        stop_at: u64,
    ) -> Result<Position, StateError> {
        let budget = ScanBudget { rows: usize::MAX, bytes: stop_at - self.read_bytes };
        let mut records = MergeIterator::new(view, &read_view, &keys, false, budget)?;

        let position = loop {
            let record = match records.next()? {
                Next::Record(record) => record,
                Next::Paused(key) => {
                    keys.start = key;
                    break Position::Records { read_view, keys, next };
                }
                Next::End => break Position::Collections(next),
            };

            self.hasher.frame(&record.key);
            self.hasher.add(&record.version.to_le_bytes());
            let expires = record.expires.unwrap_or_default();
            self.hasher.add(&expires.ms.to_le_bytes());
            self.hasher.add(&expires.assumed_ahead_ms.to_le_bytes());
            self.hasher.frame(record.content_type.as_bytes());
            self.hasher.frame(record.value);

            self.records = self.records.saturating_add(1);
            self.bytes = self.bytes.saturating_add(record.bytes());
        };

        self.read_bytes += records.spent.bytes;
        Ok(position)
    }

    fn next_layer(&mut self) -> Position {
        match self.layers.pop_first() {
            Some(layer) => Position::Rows(vec![RANGES.of(&layer).range, tables::records(layer)]),
            None => Position::Done,
        }
    }

    fn read_rows(
        &mut self,
        view: &dyn View,
        mut ranges: Vec<KeyRange>,
        stop_at: u64,
    ) -> Result<Position, StateError> {
        while let Some(range) = ranges.pop() {
            for row in range.rows(view) {
                let (key, value) = row?;
                if self.read_bytes >= stop_at {
                    ranges.push(KeyRange { start: key, ..range });
                    return Ok(Position::Rows(ranges));
                }
                self.read_bytes += (key.len() + value.len()) as u64;
                self.hasher.frame(&key);
                self.hasher.frame(&value);
            }
            // No key is empty, so this marks the end of the range.
            self.hasher.frame(&[]);
        }
        Ok(Position::Layers)
    }

    fn finish(&mut self) -> ContentDigest {
        ContentDigest {
            index: self.applied.index,
            digest: self.hasher.finish(),
            records: self.records,
            bytes: self.bytes,
        }
    }
}
