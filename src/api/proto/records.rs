//! Converts requests that write records to batches and back. `state` checks the limits of a batch.

use bytes::Bytes;

use super::common::{collection_from, invalid};
use super::{DecodeError, v1};
use crate::limits;
use crate::types::{
    Action, Code, Condition, DeleteRange, Expiry, Failure, KeyBounds, Write, WriteBatch,
};

pub fn keys_from(keys: Vec<Bytes>) -> Result<Vec<Bytes>, Failure> {
    if keys.is_empty() {
        return Err(invalid("the request has no keys"));
    }
    if keys.len() > limits::SCAN_PAGE_RECORDS_MAX {
        let count = keys.len();
        let limit = limits::SCAN_PAGE_RECORDS_MAX;
        let problem = format!("the request has {count} keys, the limit is {limit}");
        return Err(
            Failure::new(Code::BatchTooLarge, problem).hint("send several smaller requests")
        );
    }
    Ok(keys)
}

pub fn bounds_from(start: Bytes, end: Bytes) -> Result<KeyBounds, Failure> {
    for (name, bound) in [("start", &start), ("end", &end)] {
        let bytes = bound.len();
        let limit = limits::KEY_BYTES_MAX;
        if bytes > limit {
            let problem = format!("{name} has {bytes} bytes, the limit is {limit}");
            return Err(Failure::new(Code::KeyTooLarge, problem));
        }
    }
    if !end.is_empty() && start >= end {
        return Err(invalid("the range is empty: end is not after start")
            .hint("end is exclusive; leave it empty to include all keys from start on"));
    }
    Ok(KeyBounds { start, end })
}

pub(super) fn expiry_from(message: Option<v1::Expiry>) -> Result<Expiry, DecodeError> {
    let Some(message) = message else { return Ok(Expiry::Never) };
    match message.kind {
        Some(v1::expiry::Kind::AfterMs(ms)) => Ok(Expiry::AfterMs(ms)),
        Some(v1::expiry::Kind::AtUnixMs(time)) => Ok(Expiry::AtUnixMs(time)),
        None => Err(DecodeError::unknown("an expiry", "of this kind")),
    }
}

pub(super) fn expiry_to(expiry: Expiry) -> Option<v1::Expiry> {
    let kind = match expiry {
        Expiry::Never => return None,
        Expiry::AfterMs(ms) => v1::expiry::Kind::AfterMs(ms),
        Expiry::AtUnixMs(time) => v1::expiry::Kind::AtUnixMs(time),
    };
    Some(v1::Expiry { kind: Some(kind) })
}

fn condition_from(message: Option<v1::Condition>) -> Result<Condition, DecodeError> {
    let Some(message) = message else { return Ok(Condition::Always) };
    match message.kind {
        Some(v1::condition::Kind::Absent(true)) => Ok(Condition::Absent),
        Some(v1::condition::Kind::Present(true)) => Ok(Condition::Present),
        // The caller may mean the opposite, or no precondition.
        Some(v1::condition::Kind::Absent(false) | v1::condition::Kind::Present(false)) => {
            Err(invalid("condition.absent or condition.present is false")
                .hint(
                    "omit the condition, or set one of them to true, or set version to a log index",
                )
                .into())
        }
        Some(v1::condition::Kind::Version(index)) => Ok(Condition::Version(index)),
        None => Err(DecodeError::unknown("a condition", "of this kind")),
    }
}

fn condition_to(condition: Condition) -> Option<v1::Condition> {
    let kind = match condition {
        Condition::Always => return None,
        Condition::Absent => v1::condition::Kind::Absent(true),
        Condition::Present => v1::condition::Kind::Present(true),
        Condition::Version(index) => v1::condition::Kind::Version(index),
    };
    Some(v1::Condition { kind: Some(kind) })
}

fn action_from(message: v1::write::Action) -> Result<Action, DecodeError> {
    Ok(match message {
        v1::write::Action::Put(v1::PutAction { value, content_type, expiry }) => {
            Action::Put { value, content_type, expiry: expiry_from(expiry)? }
        }
        v1::write::Action::Patch(v1::PatchAction { patch }) => Action::Patch { patch },
        v1::write::Action::Increment(v1::IncrementAction { by, expiry }) => {
            Action::Increment { by, expiry: expiry_from(expiry)? }
        }
        v1::write::Action::Delete(v1::DeleteAction {}) => Action::Delete,
        v1::write::Action::Check(v1::CheckAction {}) => Action::Check,
    })
}

impl TryFrom<v1::Write> for Write {
    type Error = DecodeError;

    fn try_from(message: v1::Write) -> Result<Self, DecodeError> {
        // An action that only a newer release knows decodes as None.
        let action = message
            .action
            .ok_or_else(|| DecodeError::unknown("an action", "of this kind, or there is none"))?;
        Ok(Write {
            collection: collection_from(message.collection)?,
            key: message.key,
            condition: condition_from(message.condition)?,
            action: action_from(action)?,
        })
    }
}

impl From<&Write> for v1::Write {
    fn from(write: &Write) -> Self {
        let action = match write.action.clone() {
            Action::Put { value, content_type, expiry } => {
                let expiry = expiry_to(expiry);
                v1::write::Action::Put(v1::PutAction { value, content_type, expiry })
            }
            Action::Patch { patch } => v1::write::Action::Patch(v1::PatchAction { patch }),
            Action::Increment { by, expiry } => {
                v1::write::Action::Increment(v1::IncrementAction { by, expiry: expiry_to(expiry) })
            }
            Action::Delete => v1::write::Action::Delete(v1::DeleteAction {}),
            Action::Check => v1::write::Action::Check(v1::CheckAction {}),
        };
        v1::Write {
            collection: Some((&write.collection).into()),
            key: write.key.clone(),
            condition: condition_to(write.condition),
            action: Some(action),
        }
    }
}

impl TryFrom<v1::BatchRequest> for WriteBatch {
    type Error = DecodeError;

    fn try_from(request: v1::BatchRequest) -> Result<Self, DecodeError> {
        let writes: Result<_, _> = request.writes.into_iter().map(TryInto::try_into).collect();
        Ok(WriteBatch { writes: writes? })
    }
}

impl From<&WriteBatch> for v1::BatchRequest {
    fn from(batch: &WriteBatch) -> Self {
        v1::BatchRequest { writes: batch.writes.iter().map(Into::into).collect(), session: None }
    }
}

// A request of the API for a single record is a batch of one write.

impl From<v1::PutRequest> for v1::BatchRequest {
    fn from(request: v1::PutRequest) -> Self {
        let v1::PutRequest { collection, key, value, content_type, condition, session, expiry } =
            request;
        let action = v1::write::Action::Put(v1::PutAction { value, content_type, expiry });
        let write = v1::Write { collection, key, condition, action: Some(action) };
        v1::BatchRequest { writes: vec![write], session }
    }
}

impl From<v1::PatchRequest> for v1::BatchRequest {
    fn from(request: v1::PatchRequest) -> Self {
        let v1::PatchRequest { collection, key, patch, condition, session } = request;
        let action = v1::write::Action::Patch(v1::PatchAction { patch });
        let write = v1::Write { collection, key, condition, action: Some(action) };
        v1::BatchRequest { writes: vec![write], session }
    }
}

impl From<v1::DeleteRequest> for v1::BatchRequest {
    fn from(request: v1::DeleteRequest) -> Self {
        let v1::DeleteRequest { collection, key, condition, session } = request;
        let action = v1::write::Action::Delete(v1::DeleteAction {});
        let write = v1::Write { collection, key, condition, action: Some(action) };
        v1::BatchRequest { writes: vec![write], session }
    }
}

impl v1::DeleteRangeRequest {
    /// Fails unless the request has either a range or `all`, so that an unset variable cannot empty
    /// a collection. The rule is for clients: in the Raft log, no bounds mean all keys.
    pub fn require_range_or_all(&self) -> Result<(), Failure> {
        let bounds = KeyBounds { start: self.start.clone(), end: self.end.clone() };
        if self.all && bounds != KeyBounds::default() {
            return Err(invalid("`all` excludes `start` and `end`"));
        }
        if !self.all && bounds.is_everything() {
            return Err(invalid("the range selects every key, but the field `all` is not set")
                .hint(
                    "to empty the collection, set `all` instead of `start` and `end`, or call \
                 `delete_all` in Rust; clients before 0.6 must be upgraded for that",
                ));
        }
        Ok(())
    }
}

impl TryFrom<v1::DeleteRangeRequest> for DeleteRange {
    type Error = DecodeError;

    fn try_from(request: v1::DeleteRangeRequest) -> Result<Self, DecodeError> {
        let v1::DeleteRangeRequest { collection, start, end, .. } = request;
        let KeyBounds { start, end } = bounds_from(start, end)?;
        Ok(DeleteRange { collection: collection_from(collection)?, start, end })
    }
}

impl From<&DeleteRange> for v1::DeleteRangeRequest {
    fn from(range: &DeleteRange) -> Self {
        let DeleteRange { collection, start, end } = range.clone();
        let collection = Some((&collection).into());
        v1::DeleteRangeRequest { collection, start, end, ..Default::default() }
    }
}
