//! Converts replies of the state machine.

use super::DecodeError;
use super::internal::v1 as wire;
use super::node_id;
use crate::limits::BATCH_WRITES_MAX;
use crate::types::Reply;

impl From<&Reply> for wire::Reply {
    fn from(reply: &Reply) -> Self {
        let body = match reply {
            Reply::Done => wire::reply::Body::Done(wire::Done {}),
            Reply::Started => wire::reply::Body::Started(wire::Done {}),
            Reply::Written { existed, sums } => {
                let existed = existed.clone();
                let sums = sums.clone();
                wire::reply::Body::Written(wire::Written { existed, sums })
            }
            Reply::Session(session) => wire::reply::Body::Session(*session),
            Reply::Node(node) => wire::reply::Body::Node(node.0),
            Reply::CollectionCreated { collection_id, created_unix_ms } => {
                wire::reply::Body::CollectionCreated(wire::CollectionCreated {
                    collection_id: *collection_id,
                    created_unix_ms: *created_unix_ms,
                })
            }
            Reply::Collections { count, index } => {
                let count = *count;
                let index = *index;
                wire::reply::Body::CollectionsChanged(wire::CollectionsChanged { count, index })
            }
            Reply::Fence(fence) => wire::reply::Body::Fence(*fence),
            Reply::WatchIndex(index) => wire::reply::Body::WatchIndex(*index),
            Reply::Revision { index, time_unix_ms } => {
                let index = *index;
                let time_unix_ms = *time_unix_ms;
                wire::reply::Body::RevisionKept(wire::RevisionKept { index, time_unix_ms })
            }
            Reply::ClockConfirmed(ahead_ms) => wire::reply::Body::ClockConfirmedMs(*ahead_ms),
            Reply::Purged { rows, bytes, done } => {
                let rows = *rows;
                let bytes = *bytes;
                let done = *done;
                wire::reply::Body::Purged(wire::Purged { rows, bytes, done })
            }
        };
        wire::Reply { body: Some(body) }
    }
}

impl TryFrom<wire::Reply> for Reply {
    type Error = DecodeError;

    fn try_from(message: wire::Reply) -> Result<Self, DecodeError> {
        match message.body {
            None => Err(DecodeError::unknown("a reply", "of this kind")),
            Some(wire::reply::Body::Done(wire::Done {})) => Ok(Reply::Done),
            Some(wire::reply::Body::Started(wire::Done {})) => Ok(Reply::Started),
            Some(wire::reply::Body::Written(written)) => {
                if written.existed.len().max(written.sums.len()) > BATCH_WRITES_MAX {
                    return Err(DecodeError::malformed("reply", "answers too many writes"));
                }
                Ok(Reply::Written { existed: written.existed, sums: written.sums })
            }
            Some(wire::reply::Body::Session(session)) => Ok(Reply::Session(session)),
            Some(wire::reply::Body::Node(node)) => Ok(Reply::Node(node_id(node)?)),
            Some(wire::reply::Body::CollectionCreated(created)) => Ok(Reply::CollectionCreated {
                collection_id: created.collection_id,
                created_unix_ms: created.created_unix_ms,
            }),
            Some(wire::reply::Body::CollectionsChanged(it)) => {
                Ok(Reply::Collections { count: it.count, index: it.index })
            }
            Some(wire::reply::Body::RevisionKept(it)) => {
                Ok(Reply::Revision { index: it.index, time_unix_ms: it.time_unix_ms })
            }
            Some(wire::reply::Body::Fence(fence)) => Ok(Reply::Fence(fence)),
            Some(wire::reply::Body::WatchIndex(index)) => Ok(Reply::WatchIndex(index)),
            Some(wire::reply::Body::ClockConfirmedMs(ahead_ms)) => {
                Ok(Reply::ClockConfirmed(ahead_ms))
            }
            Some(wire::reply::Body::Purged(it)) => {
                Ok(Reply::Purged { rows: it.rows, bytes: it.bytes, done: it.done })
            }
        }
    }
}
