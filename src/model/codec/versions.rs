//! The *head* of a version of a record: its row without the value, which comes last.
//!
//! Most work on records needs only their heads. So the storage keeps large values apart, and reads
//! them on demand.

use bincode::{BorrowDecode, Encode, config};

use super::DecodeError;
use crate::limits::KIB;
use crate::types::{RunningTime, UnixTime};

pub const STAMPED_FORMAT: u8 = 3;
/// Like `STAMPED_FORMAT`, with an `IncrementId` in front.
pub const INCREMENTED_FORMAT: u8 = 4;

/// From this size on, a row is worth a read of its own.
const APART_BYTES_MIN: usize = 768;
/// Smaller documents compress several times better together with their neighbours than alone.
const COMPRESSIBLE_APART_BYTES_MIN: usize = 4 * KIB;
const SAMPLE_BYTES: usize = 256;
/// A sample of random bytes has about 160 distinct values, and one of text has fewer than 100.
const RANDOM_DISTINCT_BYTES_MIN: usize = 128;

/// Identifies one increment. It stays with the value wherever a merge or a materialization copies
/// that, so a merge can tell the same increment from another one with an equal result.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, BorrowDecode)]
pub struct IncrementId {
    pub index: u64,
    /// The position of the write in its batch, which may write to a clone and to its source.
    pub position: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, BorrowDecode)]
pub struct Stamp {
    pub visible: Visible,
    /// The modification time. For a staged row, it is only a lower bound.
    pub unix_time: UnixTime,
}

/// The index at which a row becomes visible.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, BorrowDecode)]
pub enum Visible {
    /// The row is visible from the version under which it is stored.
    AtOnce,
    /// The row is visible from the index of its layer's `Publication` with this id. If there is no
    /// such publication, this means the same as `AtOnce`.
    With(u64),
    From(u64),
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct VersionHead<'a> {
    pub increment: Option<IncrementId>,
    pub stamp: Stamp,
    /// None for a tombstone.
    pub value: Option<ValueHead<'a>>,
}

/// What is known of a value without reading it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, BorrowDecode)]
pub struct ValueHead<'a> {
    pub expires: Option<RunningTime>,
    pub content_type: &'a str,
    pub length: usize,
}

impl<'a> VersionHead<'a> {
    /// Decodes the beginning of a row that has `row_bytes` in all.
    pub fn decode(bytes: &'a [u8], row_bytes: usize) -> Result<Self, DecodeError> {
        const WHAT: &str = "record row";
        let standard = config::standard();
        let decoded = match bytes.split_first() {
            Some((&STAMPED_FORMAT, rest)) => {
                bincode::borrow_decode_from_slice(rest, standard).map(|((stamp, value), used)| {
                    (VersionHead { increment: None, stamp, value }, used)
                })
            }
            Some((&INCREMENTED_FORMAT, rest)) => bincode::borrow_decode_from_slice(rest, standard)
                .map(|((id, stamp, value), used)| {
                    (VersionHead { increment: Some(id), stamp, value }, used)
                }),
            Some((format, _)) => {
                return Err(DecodeError::unknown(WHAT, format!("of format {format}")));
            }
            None => return Err(DecodeError::malformed(WHAT, "it is empty")),
        };

        let (head, used) =
            decoded.map_err(|error| DecodeError::malformed(WHAT, error.to_string()))?;
        if head.value_bytes().checked_add(1 + used) != Some(row_bytes) {
            return Err(DecodeError::malformed(WHAT, "its value has the wrong length"));
        }
        Ok(head)
    }

    pub fn value_bytes(&self) -> usize {
        self.value.map_or(0, |value| value.length)
    }
}

/// The head of a row whose value belongs apart from it. None if the row should stay whole.
pub fn detachable_head(row: &[u8]) -> Option<&[u8]> {
    if row.len() < APART_BYTES_MIN
        || (row.len() < COMPRESSIBLE_APART_BYTES_MIN && !looks_random(row))
    {
        return None;
    }
    let head = VersionHead::decode(row, row.len()).ok()?;
    Some(&row[..row.len() - head.value_bytes()])
}

/// Whether compression would be wasted on these bytes, as far as a sample of them shows.
pub fn looks_random(bytes: &[u8]) -> bool {
    // An odd step does not hit the same field of every fixed-size item.
    let step = (bytes.len() / SAMPLE_BYTES).saturating_sub(1) | 1;
    let mut is_seen = [false; 256];
    for byte in bytes.iter().step_by(step).take(SAMPLE_BYTES) {
        is_seen[usize::from(*byte)] = true;
    }
    is_seen.iter().filter(|is_seen| **is_seen).count() >= RANDOM_DISTINCT_BYTES_MIN
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::codec::local;

    fn row(value: &[u8]) -> Vec<u8> {
        let stamp = Stamp { visible: Visible::AtOnce, unix_time: UnixTime::ZERO };
        local::encode(STAMPED_FORMAT, &(stamp, Some((None::<RunningTime>, "a/b", value))))
    }

    fn random(length: usize) -> Vec<u8> {
        let mut bytes = vec![0; length];
        blake3::Hasher::new().finalize_xof().fill(&mut bytes);
        bytes
    }

    #[test]
    fn a_head_describes_the_value_that_it_omits() {
        let row = row(&random(70_000));
        let head = detachable_head(&row).unwrap();
        assert_eq!(head.len(), row.len() - 70_000);

        let value = VersionHead::decode(head, row.len()).unwrap().value.unwrap();
        assert_eq!(value, ValueHead { expires: None, content_type: "a/b", length: 70_000 });
        assert!(VersionHead::decode(head, row.len() + 1).is_err());
    }

    #[test]
    fn small_values_and_short_documents_stay_in_their_rows() {
        let text = |length| {
            br#"{"name": "Ada", "born": 1815}"#.iter().copied().cycle().take(length).collect()
        };
        let cases: [(Vec<u8>, bool); 4] =
            [(random(512), false), (random(KIB), true), (text(KIB), false), (text(4 * KIB), true)];
        for (value, is_apart) in cases {
            assert_eq!(detachable_head(&row(&value)).is_some(), is_apart, "{} bytes", value.len());
        }
    }
}
