//! Converts the runs of a load to messages and back.

pub(crate) mod request;

use bytes::Bytes;

use self::request::{Item, LoadedRecords, PlainPut};
use super::common::invalid;
use super::records::{expiry_from, expiry_to};
use super::{DecodeError, v1};
use crate::limits::{BATCH_BYTES_MAX, BATCH_WRITES_MAX};
use crate::types::{
    Action, Code, Expiry, Failure, batch_too_large, validate_content_type, validate_key,
    validate_value,
};

/// Puts and deletions that a load sends in one call. Add them in ascending order of their keys, and within the
/// limits of a batch: 10,000 records and 8 MiB. Otherwise the cluster refuses the run.
#[derive(Clone, Debug, Default)]
pub struct Run {
    records: LoadedRecords,
    /// The content type that the puts omit, because all have it. Empty if they differ; None before the first.
    shared_type: Option<String>,
}

impl Run {
    /// Adds a put. An empty content type stands for that of the collection.
    pub fn put(&mut self, key: &[u8], value: &[u8], content_type: &str, expiry: Expiry) {
        let own_type = if self.share_type(content_type) { "" } else { content_type };
        if let (Some(put), "", Expiry::Never) = (PlainPut::new(key, value), own_type, expiry) {
            return self.records.push_plain(put);
        }
        let value = Bytes::copy_from_slice(value);
        let content_type = own_type.to_owned();
        let put = v1::PutAction { value, content_type, expiry: expiry_to(expiry) };
        self.push(key, v1::loaded_record::Action::Put(put));
    }

    /// Adds a deletion. The key need not exist.
    pub fn delete(&mut self, key: &[u8]) {
        self.push(key, v1::loaded_record::Action::Delete(v1::DeleteAction {}));
    }

    /// The first and the second half, for a run that was refused as too large. None: it has at most one record.
    pub fn halves(&self) -> Option<[Run; 2]> {
        let count = self.records.len();
        let mut messages = self.records.messages();
        let half = |length| Run {
            records: messages.by_ref().take(length).collect(),
            shared_type: self.shared_type.clone(),
        };
        (count > 1).then(|| [count / 2, count.div_ceil(2)].map(half))
    }

    fn push(&mut self, key: &[u8], action: v1::loaded_record::Action) {
        let key = Bytes::copy_from_slice(key);
        self.records.push(v1::LoadedRecord { key, action: Some(action) });
    }

    /// Whether a put may omit this type. If not, the earlier puts no longer omit theirs either.
    fn share_type(&mut self, content_type: &str) -> bool {
        let shared = self.shared_type.get_or_insert_with(|| content_type.to_owned());
        let is_shared = shared == content_type;
        if !is_shared && !shared.is_empty() {
            let named = self.records.messages().map(|mut record| {
                if let Some(v1::loaded_record::Action::Put(put)) = &mut record.action {
                    put.content_type.clone_from(shared);
                }
                record
            });
            self.records = named.collect();
            shared.clear();
        }
        is_shared
    }
}

/// The caller names the load.
impl From<Run> for v1::LoadRequest {
    fn from(Run { records, shared_type }: Run) -> Self {
        let content_type = shared_type.unwrap_or_default();
        v1::LoadRequest { records, content_type, ..v1::LoadRequest::default() }
    }
}

/// A request with these writes, in the order of their keys. The caller names the load.
///
/// # Errors
///
/// [`Code::InvalidArgument`] for an action that is neither a put nor a deletion.
pub fn loaded_to(mut writes: Vec<(Bytes, Action)>) -> Result<v1::LoadRequest, Failure> {
    writes.sort_unstable_by(|(one, _), (other, _)| one.cmp(other));
    let mut run = Run::default();
    for (key, action) in &writes {
        match action {
            Action::Put { value, content_type, expiry } => {
                run.put(key, value, content_type, *expiry);
            }
            Action::Delete => run.delete(key),
            Action::Patch { .. } | Action::Increment { .. } | Action::Check => {
                return Err(invalid("a load takes only puts and deletions"));
            }
        }
    }
    Ok(run.into())
}

/// Records that [`loaded_from`] has accepted.
#[derive(Debug)]
pub struct ValidRun(LoadedRecords);

/// What a run writes to a key.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LoadedAction<'a> {
    Put { value: &'a [u8], content_type: &'a str, expiry: Expiry },
    Delete,
}

impl ValidRun {
    pub fn len(&self) -> usize {
        self.0.len()
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The keys ascend.
    pub fn writes(&self) -> impl Iterator<Item = (&[u8], LoadedAction<'_>)> {
        self.0.items().map(|item| write_of(item).expect("the run was validated"))
    }
}

/// Fails unless the keys of the records ascend, and they are within the limits of a batch.
pub fn loaded_from(records: LoadedRecords) -> Result<ValidRun, DecodeError> {
    if records.len() > BATCH_WRITES_MAX {
        let count = records.len();
        let message = format!("the run has {count} records, the limit is {BATCH_WRITES_MAX}");
        return Err(batch_too_large(message).into());
    }
    require_ascending(&records)?;
    let mut bytes = 0;
    for item in records.items() {
        validate_key(item.key())?;
        let (key, action) = write_of(item)?;
        bytes += key.len();
        if let LoadedAction::Put { value, content_type, .. } = action {
            validate_value("value", value)?;
            validate_content_type(content_type)?;
            bytes += value.len() + content_type.len();
        }
    }
    if bytes > BATCH_BYTES_MAX {
        let message =
            format!("the run has {bytes} bytes of keys and values, the limit is {BATCH_BYTES_MAX}");
        return Err(batch_too_large(message).into());
    }
    Ok(ValidRun(records))
}

fn require_ascending(records: &LoadedRecords) -> Result<(), Failure> {
    let mut previous = None;
    for (position, item) in records.items().enumerate() {
        let key = Some(item.key());
        if key <= previous {
            let code = if key == previous { Code::DuplicateKey } else { Code::InvalidArgument };
            let message = format!("the key of record {position} is not above the one before");
            return Err(Failure::new(code, message).hint("sort each run by its keys"));
        }
        previous = key;
    }
    Ok(())
}

#[inline]
fn write_of(item: Item<'_>) -> Result<(&[u8], LoadedAction<'_>), DecodeError> {
    match item {
        Item::Plain(PlainPut { key, value }) => {
            Ok((key, LoadedAction::Put { value, content_type: "", expiry: Expiry::Never }))
        }
        Item::Other(record) => Ok((&record.key, action_of(record)?)),
    }
}

fn action_of(record: &v1::LoadedRecord) -> Result<LoadedAction<'_>, DecodeError> {
    match &record.action {
        Some(v1::loaded_record::Action::Put(v1::PutAction { value, content_type, expiry })) => {
            Ok(LoadedAction::Put { value, content_type, expiry: expiry_from(*expiry)? })
        }
        Some(v1::loaded_record::Action::Delete(v1::DeleteAction {})) => Ok(LoadedAction::Delete),
        None => Err(DecodeError::unknown("an action", "of this kind, or there is none")),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::limits::VALUE_BYTES_MAX;

    fn put(key: &str, value: impl Into<Bytes>, content_type: &str) -> (Bytes, Action) {
        let value = value.into();
        let content_type = content_type.to_owned();
        (key.to_owned().into(), Action::Put { value, content_type, expiry: Expiry::AfterMs(5) })
    }

    fn received(records: LoadedRecords) -> Vec<(Bytes, Action)> {
        let run = loaded_from(records).unwrap();
        let owned = |action: LoadedAction<'_>| match action {
            LoadedAction::Put { value, content_type, expiry } => Action::Put {
                value: value.to_vec().into(),
                content_type: content_type.into(),
                expiry,
            },
            LoadedAction::Delete => Action::Delete,
        };
        run.writes().map(|(key, action)| (key.to_vec().into(), owned(action))).collect()
    }

    fn refusal(records: LoadedRecords) -> Code {
        Failure::from(loaded_from(records).unwrap_err()).code
    }

    #[test]
    fn a_run_is_sorted_and_names_a_shared_content_type_once() {
        let deletion = (Bytes::from("b"), Action::Delete);
        let run =
            loaded_to(vec![put("c", "1", "t"), deletion.clone(), put("a", "2", "t")]).unwrap();
        assert_eq!(run.content_type, "t");
        assert_eq!(received(run.records), [put("a", "2", ""), deletion, put("c", "1", "")]);
    }

    #[test]
    fn puts_with_different_content_types_keep_their_own() {
        for types in [["t", "t", ""], ["", "t", "t"], ["t", "u", "t"], ["t", "", "u"]] {
            let writes = ["a", "b", "c"].into_iter().zip(types);
            let writes =
                Vec::from_iter(writes.map(|(key, its)| (key.into(), Action::put("1", its))));
            let run = loaded_to(writes.clone()).unwrap();
            assert_eq!((&*run.content_type, received(run.records)), ("", writes));
        }
    }

    #[test]
    fn a_run_is_refused_unless_its_keys_ascend_and_it_fits_a_batch() {
        let records = |writes| loaded_to(writes).unwrap().records;
        let mut descending = Run::default();
        descending.delete(b"b");
        descending.delete(b"a");
        assert_eq!(refusal(descending.records), Code::InvalidArgument);
        assert_eq!(refusal(records(vec![put("a", "", ""), put("a", "", "")])), Code::DuplicateKey);
        assert_eq!(refusal(records(vec![put("", "", "")])), Code::KeyEmpty);
        let large = ["a", "b", "c"].map(|key| put(key, vec![0; VALUE_BYTES_MAX], ""));
        assert_eq!(refusal(records(large.into())), Code::BatchTooLarge);
        assert!(loaded_to(vec![("a".into(), Action::Check)]).is_err());
    }
}
