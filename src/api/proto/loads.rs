//! Converts the runs of a load to messages and back.

use bytes::Bytes;

use super::common::invalid;
use super::records::{expiry_from, expiry_to};
use super::{DecodeError, v1};
use crate::limits::{BATCH_BYTES_MAX, BATCH_WRITES_MAX};
use crate::types::{
    Action, Code, Failure, batch_too_large, validate_content_type, validate_key, validate_value,
};

/// The puts and deletions of a run. Fails unless their keys ascend, and they are within the limits of a
/// batch.
pub fn loaded_from(records: Vec<v1::LoadedRecord>) -> Result<Vec<(Bytes, Action)>, DecodeError> {
    if records.len() > BATCH_WRITES_MAX {
        let count = records.len();
        let message = format!("the run has {count} records, the limit is {BATCH_WRITES_MAX}");
        return Err(batch_too_large(message).into());
    }
    if let Some(position) = records.windows(2).position(|pair| pair[0].key >= pair[1].key) {
        let is_repeated = records[position].key == records[position + 1].key;
        let code = if is_repeated { Code::DuplicateKey } else { Code::InvalidArgument };
        let message = format!("the key of record {} is not above the one before", position + 1);
        return Err(Failure::new(code, message).hint("sort each run by its keys").into());
    }
    let mut bytes = 0;
    let mut writes = Vec::with_capacity(records.len());
    for v1::LoadedRecord { key, action } in records {
        validate_key(&key)?;
        bytes += key.len();
        let action = match action {
            Some(v1::loaded_record::Action::Put(v1::PutAction { value, content_type, expiry })) => {
                validate_value("value", &value)?;
                validate_content_type(&content_type)?;
                bytes += value.len() + content_type.len();
                Action::Put { value, content_type, expiry: expiry_from(expiry)? }
            }
            Some(v1::loaded_record::Action::Delete(v1::DeleteAction {})) => Action::Delete,
            None => {
                return Err(DecodeError::unknown("an action", "of this kind, or there is none"));
            }
        };
        writes.push((key, action));
    }
    if bytes > BATCH_BYTES_MAX {
        let message =
            format!("the run has {bytes} bytes of keys and values, the limit is {BATCH_BYTES_MAX}");
        return Err(batch_too_large(message).into());
    }
    Ok(writes)
}

/// A request with these writes, in the order of their keys. If all puts have the same content type, it is
/// sent only once. The caller names the load.
///
/// # Errors
///
/// [`Code::InvalidArgument`] for an action that is neither a put nor a deletion.
pub fn loaded_to(mut writes: Vec<(Bytes, Action)>) -> Result<v1::LoadRequest, Failure> {
    writes.sort_unstable_by(|(one, _), (other, _)| one.cmp(other));
    let shared_type = shared_content_type(&writes);
    let mut records = Vec::with_capacity(writes.len());
    for (key, action) in writes {
        let action = match action {
            Action::Put { value, content_type, expiry } => {
                let content_type = if shared_type.is_some() { String::new() } else { content_type };
                let expiry = expiry_to(expiry);
                v1::loaded_record::Action::Put(v1::PutAction { value, content_type, expiry })
            }
            Action::Delete => v1::loaded_record::Action::Delete(v1::DeleteAction {}),
            Action::Patch { .. } | Action::Increment { .. } | Action::Check => {
                return Err(invalid("a load takes only puts and deletions"));
            }
        };
        records.push(v1::LoadedRecord { key, action: Some(action) });
    }
    let content_type = shared_type.unwrap_or_default();
    Ok(v1::LoadRequest { records, content_type, ..v1::LoadRequest::default() })
}

fn shared_content_type(writes: &[(Bytes, Action)]) -> Option<String> {
    let mut types = writes.iter().filter_map(|(_, action)| match action {
        Action::Put { content_type, .. } => Some(content_type),
        _ => None,
    });
    let first = types.next()?;
    types.all(|other| other == first).then(|| first.clone())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::limits::VALUE_BYTES_MAX;
    use crate::types::Expiry;

    fn put(key: &str, value: impl Into<Bytes>, content_type: &str) -> (Bytes, Action) {
        let (value, content_type) = (value.into(), content_type.to_owned());
        (key.to_owned().into(), Action::Put { value, content_type, expiry: Expiry::AfterMs(5) })
    }

    fn refusal(records: Vec<v1::LoadedRecord>) -> Code {
        Failure::from(loaded_from(records).unwrap_err()).code
    }

    #[test]
    fn a_run_is_sorted_and_names_a_shared_content_type_once() {
        let deletion = (Bytes::from("b"), Action::Delete);
        let run =
            loaded_to(vec![put("c", "1", "t"), deletion.clone(), put("a", "2", "t")]).unwrap();
        assert_eq!(run.content_type, "t");
        assert_eq!(
            loaded_from(run.records).unwrap(),
            [put("a", "2", ""), deletion, put("c", "1", "")]
        );
    }

    #[test]
    fn a_put_without_a_content_type_does_not_get_that_of_the_others() {
        let writes = vec![put("a", "1", "t"), put("b", "2", "")];
        let run = loaded_to(writes.clone()).unwrap();
        assert_eq!((&*run.content_type, loaded_from(run.records).unwrap()), ("", writes));
    }

    #[test]
    fn a_run_is_refused_unless_its_keys_ascend_and_it_fits_a_batch() {
        let records = |writes| loaded_to(writes).unwrap().records;
        let mut descending = records(vec![put("a", "", ""), put("b", "", "")]);
        descending.reverse();
        assert_eq!(refusal(descending), Code::InvalidArgument);
        assert_eq!(refusal(records(vec![put("a", "", ""), put("a", "", "")])), Code::DuplicateKey);
        assert_eq!(refusal(records(vec![put("", "", "")])), Code::KeyEmpty);
        let large = ["a", "b", "c"].map(|key| put(key, vec![0; VALUE_BYTES_MAX], ""));
        assert_eq!(refusal(records(large.into())), Code::BatchTooLarge);
        assert!(loaded_to(vec![("a".into(), Action::Check)]).is_err());
    }
}
