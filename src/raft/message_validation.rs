//! Validates messages of peers before raft-rs processes them.
//!
//! raft-rs trusts its peers: it indexes into lists and panics on messages that no correct peer
//! sends, and a panic crashes the process.

use protobuf::Message as _;
use raft::eraftpb::{ConfChangeV2, Entry, EntryType, Message, MessageType};
use ratoon_model::limits::ENTRY_BYTES_MAX;
use ratoon_model::types::{Index, NodeId, Term};

/// Size of a read context: node, boot and counter, 64 bits each.
pub const READ_CONTEXT_BYTES: usize = 24;
/// A node rejects a message whose term exceeds its own by more than this. Elections never cause
/// such a gap, and a node that adopted a term near the maximum could never start another election.
pub const TERM_LEAP_MAX: u64 = 1 << 32;

/// The local state that the validity of a message depends on.
#[derive(Clone, Copy, Debug)]
pub struct LocalState {
    pub node: NodeId,
    pub term: Term,
    pub last: Index,
    pub leads: bool,
}

/// Checks that raft-rs can safely process a message. The error says what is wrong with it.
pub fn validate(message: &Message, from: NodeId, local: LocalState) -> Result<(), String> {
    if message.from != from.0 || message.to != local.node.0 || from == local.node {
        return Err(format!("it is addressed from node {} to node {}", message.from, message.to));
    }

    let kind = message.get_msg_type();
    // raft-rs treats a message without a term as a local message.
    if message.term == 0 && kind != MessageType::MsgReadIndex {
        return Err("it has no term".to_owned());
    }
    if message.term > local.term.0.saturating_add(TERM_LEAP_MAX) {
        return Err(format!("its term is {}, ours is {}", message.term, local.term));
    }

    match kind {
        MessageType::MsgAppend => validate_append(message),
        MessageType::MsgSnapshot => {
            let metadata = message.get_snapshot().get_metadata();
            if metadata.term > message.term {
                return Err(format!("its snapshot has the later term {}", metadata.term));
            }
            validate_position(metadata.index, metadata.term)
        }
        MessageType::MsgReadIndex => validate_read(message, Some(message.from)),
        MessageType::MsgReadIndexResp => validate_read(message, None),
        // If a follower acknowledged more than the log has, the leader would try to send it entries
        // that do not exist.
        MessageType::MsgAppendResponse if local.leads && message.index > local.last => {
            Err(format!("it confirms index {}, the log ends at {}", message.index, local.last))
        }
        _ => Ok(()),
    }
}

/// Checks that entries are consecutive and fit into the log.
fn validate_append(message: &Message) -> Result<(), String> {
    let mut index = message.index;
    let mut term = message.log_term;
    validate_position(index, term)?;
    if index == Index::MAX {
        return Err("no entry can follow the highest possible index".to_owned());
    }
    for entry in message.get_entries() {
        let is_next = Some(entry.index) == index.checked_add(1) && entry.term >= term;
        if !is_next || entry.term == 0 || entry.term > message.term {
            return Err(format!(
                "entry {} of term {} cannot follow entry {index} of term {term}",
                entry.index, entry.term
            ));
        }
        if entry.compute_size() as usize > ENTRY_BYTES_MAX {
            return Err(format!("entry {} has {} bytes", entry.index, entry.compute_size()));
        }
        if entry.get_entry_type() != EntryType::EntryNormal && !changes_one_node(entry) {
            return Err(format!("entry {} is not a membership change of one node", entry.index));
        }
        index = entry.index;
        term = entry.term;
    }
    Ok(())
}

/// Whether an entry is a membership change of the only kind that a leader proposes. Any other would halt
/// this node once it is committed, and again after each restart.
fn changes_one_node(entry: &Entry) -> bool {
    entry.get_entry_type() == EntryType::EntryConfChangeV2
        && ConfChangeV2::parse_from_bytes(&entry.data)
            .is_ok_and(|change| change.changes.len() == 1 && change.enter_joint().is_none())
}

/// Rejects a log position after index 0 that has term 0. raft-rs reports term 0 for positions
/// beyond the end of its log, so it would accept the position there.
fn validate_position(index: Index, term: u64) -> Result<(), String> {
    match (index, term) {
        (1.., 0) => Err(format!("it names entry {index} with term 0")),
        _ => Ok(()),
    }
}

/// Checks a read request or response. Its only entry is its context, which begins with the id of
/// the reading node.
fn validate_read(message: &Message, reader: Option<u64>) -> Result<(), String> {
    let [entry] = message.get_entries() else {
        return Err(format!("it has {} read contexts, not 1", message.get_entries().len()));
    };
    if entry.data.len() != READ_CONTEXT_BYTES {
        return Err(format!("its read context has {} bytes", entry.data.len()));
    }
    match reader {
        Some(node) if !entry.data.starts_with(&node.to_be_bytes()) => {
            Err("its read context names another node".to_owned())
        }
        _ => Ok(()),
    }
}
