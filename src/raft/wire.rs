//! Encodes and decodes Raft messages and entries.
//!
//! raft-rs uses protobuf 2.28, whose parser recurses without limit on unknown groups
//! (RUSTSEC-2024-0437). So `refuse_groups` checks all bytes before the parser.

use bytes::Bytes;
use prost::encoding::{decode_varint, encode_varint};
use protobuf::Message as _;
use raft::eraftpb;
use ratoon_model::limits::APPEND_ENTRIES_MAX;
use ratoon_model::log::LogEntry;
use ratoon_model::proto::fields::count_nested;
use ratoon_model::proto::internal::v1::LoggedEntry;
use ratoon_model::types::{ConfState, NodeId, Term};
use thiserror::Error;

use super::AttemptId;

const ENTRIES_FIELD: u32 = 7;

/// The bytes are not a Raft message or log entry: the peer is broken or hostile, or the log is
/// corrupt.
#[derive(Debug, Error, PartialEq, Eq)]
pub enum WireError {
    #[error("malformed protobuf: {0}")]
    Malformed(String),
    /// Raft messages contain no groups.
    #[error("unexpected protobuf group")]
    Group,
}

/// Decodes a Raft message. Its content is checked later, by `message_validation`.
pub fn decode_message(bytes: &Bytes) -> Result<eraftpb::Message, WireError> {
    // The count stops at its limit. It comes first, so that millions of entries cannot stall the Raft thread.
    let entries = count_nested(bytes, &[], ENTRIES_FIELD, APPEND_ENTRIES_MAX);
    if entries.map_err(WireError::Malformed)? > APPEND_ENTRIES_MAX {
        return Err(WireError::Malformed(format!("more than {APPEND_ENTRIES_MAX} entries")));
    }
    refuse_groups(bytes, 0, message_fields)?;
    let mut message = eraftpb::Message::default();
    message.merge_from_bytes(bytes).map_err(|e| WireError::Malformed(e.to_string()))?;
    for entry in message.get_entries() {
        if entry.get_entry_type() != eraftpb::EntryType::EntryNormal {
            refuse_groups(entry.get_data(), 0, conf_change_fields)?;
        }
    }
    Ok(message)
}

pub fn encode_message(message: &eraftpb::Message) -> Bytes {
    Bytes::from(message.write_to_bytes().expect("a raft message has no required fields"))
}

pub fn decode_entry(stored: &LogEntry) -> Result<eraftpb::Entry, WireError> {
    refuse_groups(&stored.bytes, 0, |_, _| false)?;
    let mut entry = eraftpb::Entry::default();
    entry.merge_from_bytes(&stored.bytes).map_err(|e| WireError::Malformed(e.to_string()))?;
    if entry.index != stored.index || entry.term != stored.term.0 {
        return Err(WireError::Malformed(format!(
            "entry {}/{} stored under {}/{}",
            entry.index, entry.term, stored.index, stored.term
        )));
    }
    Ok(entry)
}

/// An entry with a command, as the log stores it.
pub fn normal_entry(index: u64, term: Term, data: &Bytes) -> LogEntry {
    encode_entry(&eraftpb::Entry { index, term: term.0, data: data.clone(), ..Default::default() })
}

/// An entry as a backup stores it.
pub fn logged_entry(stored: &LogEntry) -> Result<LoggedEntry, WireError> {
    let entry = decode_entry(stored)?;
    let is_conf_change = entry.get_entry_type() != eraftpb::EntryType::EntryNormal;
    let mut data = entry.data;
    if is_conf_change {
        let mut change = eraftpb::ConfChangeV2::default();
        change.merge_from_bytes(&data).map_err(|e| WireError::Malformed(e.to_string()))?;
        data = change.take_context();
    }
    Ok(LoggedEntry { index: entry.index, term: entry.term, data, is_conf_change })
}

/// The same entry with other data, in the place where `logged_entry` finds it.
pub fn with_data(stored: &LogEntry, data: Bytes) -> Result<LogEntry, WireError> {
    let mut entry = decode_entry(stored)?;
    if entry.get_entry_type() == eraftpb::EntryType::EntryNormal {
        entry.data = data;
    } else if !data.is_empty() {
        let malformed = |error: protobuf::ProtobufError| WireError::Malformed(error.to_string());
        let mut change = eraftpb::ConfChangeV2::default();
        change.merge_from_bytes(&entry.data).map_err(malformed)?;
        change.context = data;
        entry.data = change.write_to_bytes().map_err(malformed)?.into();
    }
    Ok(encode_entry(&entry))
}

pub fn encode_entry(entry: &eraftpb::Entry) -> LogEntry {
    let bytes = entry.write_to_bytes().expect("a raft entry has no required fields");
    LogEntry { index: entry.index, term: Term(entry.term), bytes: Bytes::from(bytes) }
}

impl AttemptId {
    /// The context of an entry: three varints.
    pub(super) fn encode(self) -> Vec<u8> {
        let mut context = Vec::with_capacity(24);
        for number in [self.node.0, self.boot, self.number] {
            encode_varint(number, &mut context);
        }
        context
    }

    /// `None` for an entry that the core has proposed for itself. A malformed context gives `None`,
    /// too: `encode` cannot have written it, so no attempt waits for that entry.
    pub(super) fn decode(mut context: &[u8]) -> Option<AttemptId> {
        if context.is_empty() {
            return None;
        }
        let mut next = || decode_varint(&mut context).ok();
        Some(AttemptId { node: NodeId(next()?), boot: next()?, number: next()? })
    }
}

/// Converts a conf state of raft-rs, and sorts its lists.
pub fn conf_state_from_raft(from: &eraftpb::ConfState) -> ConfState {
    let sorted = |list: &[u64]| {
        let mut list = list.to_vec();
        list.sort_unstable();
        list
    };
    ConfState {
        voters: sorted(from.get_voters()),
        learners: sorted(from.get_learners()),
        voters_outgoing: sorted(from.get_voters_outgoing()),
        learners_next: sorted(from.get_learners_next()),
        auto_leave: from.auto_leave,
    }
}

pub fn conf_state_to_raft(from: &ConfState) -> eraftpb::ConfState {
    let mut to = eraftpb::ConfState::default();
    to.set_voters(from.voters.clone());
    to.set_learners(from.learners.clone());
    to.set_voters_outgoing(from.voters_outgoing.clone());
    to.set_learners_next(from.learners_next.clone());
    to.auto_leave = from.auto_leave;
    to
}

/// Refuses groups, without allocating. `is_message(depth, field)` returns whether the schema nests a
/// message in this field. The parser descends into no other fields, so the schema bounds the recursion.
fn refuse_groups(
    mut rest: &[u8],
    depth: usize,
    is_message: fn(usize, u64) -> bool,
) -> Result<(), WireError> {
    while !rest.is_empty() {
        let tag = varint(&mut rest)?;
        match tag & 7 {
            0 => {
                varint(&mut rest)?;
            }
            1 => skip(&mut rest, 8)?,
            5 => skip(&mut rest, 4)?,
            2 => {
                let length = usize::try_from(varint(&mut rest)?)
                    .map_err(|_| WireError::Malformed("length overflows".into()))?;
                let field = rest;
                skip(&mut rest, length)?;
                if length > 0 && is_message(depth, tag >> 3) {
                    refuse_groups(&field[..length], depth + 1, is_message)?;
                }
            }
            3 | 4 => return Err(WireError::Group),
            other => return Err(WireError::Malformed(format!("wire type {other}"))),
        }
    }
    Ok(())
}

/// Whether a field of a `Message` nests another message: `entries` (7), and `snapshot` (9) >
/// `metadata` (2) > `conf_state` (1).
fn message_fields(depth: usize, field: u64) -> bool {
    matches!((depth, field), (0, 7 | 9) | (1, 2) | (2, 1))
}

/// Whether a field of a `ConfChangeV2` nests another message: only `changes` (2). `ConfChange` has
/// no nested message.
fn conf_change_fields(depth: usize, field: u64) -> bool {
    matches!((depth, field), (0, 2))
}

fn varint(rest: &mut &[u8]) -> Result<u64, WireError> {
    let mut value = 0u64;
    for shift in (0..64).step_by(7) {
        let Some((&byte, after)) = rest.split_first() else {
            return Err(WireError::Malformed("truncated number".into()));
        };
        *rest = after;
        value |= u64::from(byte & 0x7f) << shift;
        if byte & 0x80 == 0 {
            return Ok(value);
        }
    }
    Err(WireError::Malformed("number too long".into()))
}

fn skip(rest: &mut &[u8], bytes: usize) -> Result<(), WireError> {
    if rest.len() < bytes {
        return Err(WireError::Malformed("truncated field".into()));
    }
    *rest = &rest[bytes..];
    Ok(())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn a_message_round_trips() {
        let mut message = eraftpb::Message::default();
        message.set_msg_type(eraftpb::MessageType::MsgSnapshot);
        message.to = 7;
        message.mut_snapshot().mut_metadata().index = 99;
        message.mut_snapshot().mut_metadata().mut_conf_state().set_voters(vec![1, 2, 3]);
        message.mut_snapshot().data = Bytes::from_static(b"reference");
        let mut entry = eraftpb::Entry::default();
        entry.data = Bytes::from(vec![0x0b; 100]);
        message.mut_entries().push(entry);
        assert_eq!(decode_message(&encode_message(&message)).unwrap(), message);
    }

    #[test]
    fn nested_groups_are_refused_before_the_parser_recurses() {
        // 100,000 nested start-group tags of an unknown field would overflow the stack of protobuf
        // 2.28.
        let hostile =
            Bytes::from(vec![0xfb; 1].into_iter().chain(vec![0x0b; 100_000]).collect::<Vec<_>>());
        assert!(decode_message(&hostile).is_err());
        let top = Bytes::from(vec![0x0b; 100_000]);
        assert!(decode_message(&top).unwrap_err().to_string().contains("group"));
        let mut inside_an_entry = vec![0x3a, 0x90, 0x4e];
        inside_an_entry.extend(vec![0x0b; 10_000]);
        assert_eq!(decode_message(&Bytes::from(inside_an_entry)), Err(WireError::Group));
    }
}
