//! Decodes the first fields of a Raft message without raft-rs, so that checks do not share its
//! parser.

use std::fmt;

use ratoon_model::types::Term;

/// Fields of a Raft message that checks and traces use.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub struct Message {
    /// Number of the message type.
    pub kind: u64,
    pub term: Term,
    /// Term of the previous entry.
    pub log_term: Term,
    /// An index, whose meaning depends on the type.
    pub index: u64,
    /// Number of entries.
    pub entries: u64,
    /// The sender's commit index.
    pub commit: u64,
    /// The sender rejects a request.
    pub reject: bool,
}

const KINDS: [&str; 19] = [
    "hup",
    "beat",
    "propose",
    "append",
    "append ok",
    "vote?",
    "vote",
    "snapshot",
    "heartbeat",
    "heartbeat ok",
    "unreachable",
    "snap status",
    "check quorum",
    "transfer",
    "timeout now",
    "read index",
    "read index ok",
    "pre-vote?",
    "pre-vote",
];

pub const APPEND_RESPONSE: u64 = 4;
pub const REQUEST_VOTE: u64 = 5;
pub const VOTE_RESPONSE: u64 = 6;
pub const REQUEST_PRE_VOTE: u64 = 17;
pub const PRE_VOTE_RESPONSE: u64 = 18;

impl Message {
    pub fn kind(&self) -> &'static str {
        KINDS.get(self.kind as usize).copied().unwrap_or("?")
    }
}

impl fmt::Debug for Message {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Message { term, log_term, index, entries, commit, .. } = self;
        let no = if self.reject { " REJECT" } else { "" };
        write!(
            f,
            "{}{no} term {term} at {index}/{log_term} entries {entries} commit {commit}",
            self.kind()
        )
    }
}

/// Decodes known fields and skips the rest; the bytes come from the core and are valid.
pub fn peek(bytes: &[u8]) -> Message {
    let mut message = Message::default();
    let mut rest = bytes;
    while let Some(tag) = varint(&mut rest) {
        let value = match tag & 7 {
            0 => varint(&mut rest).unwrap_or(0),
            2 => {
                let length = varint(&mut rest).unwrap_or(0) as usize;
                rest = rest.get(length..).unwrap_or(&[]);
                0
            }
            _ => return message,
        };
        match tag >> 3 {
            1 => message.kind = value,
            4 => message.term = Term(value),
            5 => message.log_term = Term(value),
            6 => message.index = value,
            7 => message.entries += 1,
            8 => message.commit = value,
            10 => message.reject = value != 0,
            _ => {}
        }
    }
    message
}

/// The data of an entry in the log; empty if it has none.
pub fn entry_data(bytes: &[u8]) -> &[u8] {
    let mut rest = bytes;
    while let Some(tag) = varint(&mut rest) {
        match (tag & 7, varint(&mut rest)) {
            (0, Some(_)) => {}
            (2, Some(length)) => {
                let Some((field, after)) = rest.split_at_checked(length as usize) else { break };
                if tag >> 3 == 4 {
                    return field;
                }
                rest = after;
            }
            _ => break,
        }
    }
    &[]
}

fn varint(rest: &mut &[u8]) -> Option<u64> {
    let mut value = 0;
    for shift in (0..64).step_by(7) {
        let (&byte, after) = rest.split_first()?;
        *rest = after;
        value |= u64::from(byte & 0x7f) << shift;
        if byte & 0x80 == 0 {
            return Some(value);
        }
    }
    None
}
