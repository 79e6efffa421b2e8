//! The rows of the range deletions (range tombstones) of a layer, and their index.
//!
//! A range deletion hides older versions of the keys in its range, which includes the start but not
//! the end. Range deletions may overlap, so their order says little about which of them are over a
//! key. The index has disjoint *covers*, each with the newest deletion over its keys:
//!
//! ```text
//!   deleted at 5   a-------------m
//!   deleted at 8        e---g
//!   covers         a 5  e 8 g 5  m
//! ```

use std::cmp::Reverse;

use bytes::Bytes;
use ratoon_model::kv::{Family, View};
use ratoon_model::types::{Index, LayerId};

use crate::error::StateError;
use crate::key::{UserKey, keys_with_prefix};
use crate::stored::Cover;
use crate::tables::{COVERS, RANGE_BOUNDS, RANGES};

/// The cost of reading a row, beyond its size: it takes about as long as reading this many bytes.
pub const ROW_COST_BYTES: usize = 256;

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RangeDeletion {
    pub start: Bytes,
    /// The exclusive end; None: no upper bound.
    pub end: Option<Bytes>,
    pub index: Index,
}

impl RangeDeletion {
    /// The range deletions of a layer, by start.
    pub fn each(
        view: &dyn View,
        layer: LayerId,
    ) -> impl Iterator<Item = Result<RangeDeletion, StateError>> {
        RangeDeletion::starting_within(view, layer, &[], None)
    }

    /// Those whose start is at least `first`, and at most `last`.
    pub fn starting_within<'a>(
        view: &'a dyn View,
        layer: LayerId,
        first: &[u8],
        last: Option<&[u8]>,
    ) -> impl Iterator<Item = Result<RangeDeletion, StateError>> + use<'a> {
        let mut scan = RANGES.of(&layer);
        scan.range.start = keys_with_prefix(layer, first);
        if let Some(last) = last {
            scan = scan.up_to(&(UserKey(Bytes::copy_from_slice(last)), Reverse(0)));
        }
        scan.rows(view).map(|row| {
            let ((UserKey(start), Reverse(index)), end) = row?;
            Ok(RangeDeletion { start, end: end.key.map(Bytes::from), index })
        })
    }

    /// Loads all range deletions of a layer.
    pub fn all(view: &dyn View, layer: LayerId) -> Result<Vec<RangeDeletion>, StateError> {
        RangeDeletion::each(view, layer).collect()
    }

    /// Loads those over the keys from `first` to `last`, inclusive. Without an index, it loads all.
    pub fn near(
        view: &dyn View,
        layer: LayerId,
        first: &[u8],
        last: Option<&[u8]>,
    ) -> Result<Vec<RangeDeletion>, StateError> {
        if !is_indexed(view, layer)? {
            return RangeDeletion::all(view, layer);
        }
        let cover = Segment::at(view, layer, first)?.cover;
        let reach = cover.as_ref().map_or(first, |cover| &cover.reach);

        let mut near = Vec::new();
        for deletion in RangeDeletion::starting_within(view, layer, reach, last) {
            near.extend(
                Some(deletion?).filter(|it| it.end.as_ref().is_none_or(|end| **end > *first)),
            );
        }
        Ok(near)
    }

    pub fn bounds_bytes(&self) -> usize {
        self.start.len() + self.end.as_ref().map_or(0, Bytes::len)
    }

    /// What it costs to read it, as the bytes of records that take as long. It needs no more memory than that.
    pub fn cost_bytes(&self) -> u64 {
        (ROW_COST_BYTES + self.bounds_bytes()) as u64
    }

    pub fn covers(&self, key: &[u8]) -> bool {
        self.start[..] <= *key && self.end.as_ref().is_none_or(|end| end[..] > *key)
    }
}

/// Whether the range deletions of a layer have covers. Those of level 4 have none.
pub fn is_indexed(view: &dyn View, layer: LayerId) -> Result<bool, StateError> {
    Ok(RANGE_BOUNDS.get(view, &layer)?.is_some())
}

/// The keys of one cover, or those between two.
pub struct Segment {
    pub start: Bytes,
    /// The exclusive end; None: no upper bound.
    pub end: Option<Bytes>,
    pub cover: Option<Cover>,
}

impl Segment {
    /// The segment of a key in an indexed layer. It takes one seek.
    pub fn at(view: &dyn View, layer: LayerId, key: &[u8]) -> Result<Segment, StateError> {
        let mut cursor = view.cursor(Family::Meta);
        let start_in = |row: &[u8]| {
            COVERS.decode_key(row).filter(|(of, _)| *of == layer).map(|(_, start)| start)
        };

        // Look at the last cover that starts at or before the key.
        let mut start = Bytes::new();
        cursor.seek_for_prev(&COVERS.encode_key(&(layer, Bytes::copy_from_slice(key))));
        if let Some((row, value)) = cursor.entry()
            && let Some(cover_start) = start_in(row)
        {
            let cover = COVERS.decode_value(value)?;
            match cover.end.clone().map(Bytes::from) {
                Some(end) if *end <= *key => start = end,
                end => return Ok(Segment { start: cover_start, end, cover: Some(cover) }),
            }
        }

        // The key lies before the next cover. Every state has rows before those of this table.
        cursor.next();
        let end = cursor.key().and_then(start_in);
        cursor.status()?;
        Ok(Segment { start, end, cover: None })
    }

    pub fn contains(&self, key: &[u8]) -> bool {
        *self.start <= *key && self.end.as_ref().is_none_or(|end| **end > *key)
    }
}
