//! Keys and values of the Raft log on disk.
//!
//! | key | value |
//! |---|---|
//! | `e` index (8 bytes, big-endian) | frame 1: term (8 bytes), encoded Raft entry |
//! | `h` | frame 1: term, vote, commit (8 bytes each) |
//! | `s` | frame 1: index, term (8 bytes each) |
//!
//! Integers in values are little-endian. A frame (`codec::frame`) consists of a version byte and a
//! CRC32C that also covers the key.
//!
//! The metadata keys sort after the entry keys. A new SST file contains the metadata and the newest
//! entries. If the metadata keys sorted first, the key range of that file would include all older
//! entries, and so overlap their files.

use bytes::Bytes;
use ratoon_model::codec::frame::{self, FrameError};
use ratoon_model::log::{HardState, LogEntry, LogStart};
use ratoon_model::types::{Index, Term};

/// Format version of all values written here.
const VERSION: u8 = 1;

pub const HARD_STATE_KEY: &[u8] = b"h";
pub const START_KEY: &[u8] = b"s";
/// The first key after all entries.
pub const ENTRIES_END: &[u8] = b"f";

pub fn entry_key(index: Index) -> [u8; 9] {
    let mut key = [b'e'; 9];
    key[1..].copy_from_slice(&index.to_be_bytes());
    key
}

/// The index in an entry's key; None for any other key.
pub fn entry_index(key: &[u8]) -> Option<Index> {
    let (b'e', index) = key.split_first().map(|(tag, rest)| (*tag, rest))? else { return None };
    Some(Index::from_be_bytes(index.try_into().ok()?))
}

pub fn encode_entry(entry: &LogEntry) -> Vec<u8> {
    let mut payload = Vec::with_capacity(8 + entry.bytes.len());
    payload.extend_from_slice(&entry.term.0.to_le_bytes());
    payload.extend_from_slice(&entry.bytes);
    frame::encode(VERSION, &entry_key(entry.index), &payload)
}

/// Decodes the entry at `index`.
pub fn decode_entry(index: Index, value: &[u8]) -> Result<LogEntry, FrameError> {
    let (term, bytes) = split_entry(index, value)?;
    Ok(LogEntry { index, term, bytes: Bytes::copy_from_slice(bytes) })
}

/// Decodes only the term of the entry at `index`, without copying the entry.
pub fn decode_entry_term(index: Index, value: &[u8]) -> Result<Term, FrameError> {
    split_entry(index, value).map(|(term, _)| term)
}

fn split_entry(index: Index, value: &[u8]) -> Result<(Term, &[u8]), FrameError> {
    let payload = frame::decode(VERSION, &entry_key(index), value)?;
    let (term, bytes) = payload
        .split_first_chunk::<8>()
        .ok_or_else(|| FrameError::Malformed("the entry has no term".to_owned()))?;
    Ok((Term(u64::from_le_bytes(*term)), bytes))
}

pub fn encode_hard_state(state: &HardState) -> Vec<u8> {
    frame::encode_integers(VERSION, HARD_STATE_KEY, [state.term.0, state.vote, state.commit])
}

pub fn decode_hard_state(value: &[u8]) -> Result<HardState, FrameError> {
    let [term, vote, commit] = frame::decode_integers(VERSION, HARD_STATE_KEY, value)?;
    Ok(HardState { term: Term(term), vote, commit })
}

pub fn encode_start(start: &LogStart) -> Vec<u8> {
    frame::encode_integers(VERSION, START_KEY, [start.index, start.term.0])
}

pub fn decode_start(value: &[u8]) -> Result<LogStart, FrameError> {
    let [index, term] = frame::decode_integers(VERSION, START_KEY, value)?;
    Ok(LogStart { index, term: Term(term) })
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use data_encoding::HEXLOWER;
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn version_1_reads_and_writes_its_golden_bytes() {
        let entry = LogEntry { index: 258, term: Term(3), bytes: Bytes::from_static(b"payload") };
        assert_eq!(HEXLOWER.encode(&entry_key(258)), "650000000000000102");
        let golden = "01a546230603000000000000007061796c6f6164";
        assert_eq!(HEXLOWER.encode(&encode_entry(&entry)), golden);
        assert_eq!(decode_entry(258, &HEXLOWER.decode(golden.as_bytes()).unwrap()), Ok(entry));

        let state = HardState { term: Term(4), vote: 2, commit: 258 };
        let golden = "014f7a7408040000000000000002000000000000000201000000000000";
        assert_eq!(HEXLOWER.encode(&encode_hard_state(&state)), golden);
        assert_eq!(decode_hard_state(&HEXLOWER.decode(golden.as_bytes()).unwrap()), Ok(state));

        let start = LogStart { index: 1, term: Term(1) };
        let golden = "018575b80701000000000000000100000000000000";
        assert_eq!(HEXLOWER.encode(&encode_start(&start)), golden);
        assert_eq!(decode_start(&HEXLOWER.decode(golden.as_bytes()).unwrap()), Ok(start));
    }

    #[test]
    fn an_entry_under_another_index_is_refused() {
        let entry = LogEntry { index: 7, term: Term(3), bytes: Bytes::new() };
        assert!(decode_entry(8, &encode_entry(&entry)).is_err());
    }

    proptest! {
        #[test]
        fn keys_sort_like_indexes(a: u64, b: u64) {
            prop_assert_eq!(entry_key(a).cmp(&entry_key(b)), a.cmp(&b));
            prop_assert_eq!(entry_index(&entry_key(a)), Some(a));
            prop_assert!(entry_key(a).as_slice() < ENTRIES_END);
        }
    }
}
