//! Converts the runs of a load to messages and back. A *load* is the mechanism of an atomic import,
//! and a *run* is the batch of records that it sends in one call.

mod packed;
mod replacement;
mod run;

use bytes::Bytes;

pub use self::replacement::Removals;
pub use self::run::Run;
use super::common::invalid;
use super::records::expiry_from;
use super::{DecodeError, v1};
use crate::limits::{BATCH_BYTES_MAX, BATCH_WRITES_MAX};
use crate::types::{
    Action, Code, Expiry, Failure, batch_too_large, validate_content_type, validate_key,
    validate_value,
};

impl v1::LoadRequest {
    /// The number of records and kept keys that this run adds to the count in `EndLoadRequest`.
    pub fn record_count(&self) -> usize {
        let packed: usize = self.keys.iter().chain(&self.kept_keys).map(v1::PackedBytes::len).sum();
        self.records.len() + packed
    }
}

/// A request with these writes, in the order of their keys. The caller fills in which load it
/// belongs to.
///
/// # Errors
///
/// [`Code::InvalidArgument`] for an action that is neither a put nor a deletion.
pub fn loaded_to(writes: Vec<(Bytes, Action)>) -> Result<v1::LoadRequest, Failure> {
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
    Ok(run.into_request())
}

/// Records that [`loaded_from`] has accepted.
#[derive(Debug)]
pub struct ValidRun {
    /// The records of an unpacked run. Empty if the run is packed into `keys` and `values`.
    records: Vec<v1::LoadedRecord>,
    keys: v1::PackedBytes,
    values: v1::PackedBytes,
    kept_keys: v1::PackedBytes,
}

/// What a run writes to a key.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LoadedAction<'a> {
    Put { value: &'a [u8], content_type: &'a str, expiry: Expiry },
    Delete,
}

impl ValidRun {
    /// The number of writes and kept keys.
    pub fn len(&self) -> usize {
        self.records.len() + self.keys.len() + self.kept_keys.len()
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The puts and deletions, in ascending key order.
    pub fn writes(&self) -> impl Iterator<Item = (&[u8], LoadedAction<'_>)> {
        let records = self
            .records
            .iter()
            .map(|record| (&record.key[..], action_of(record).expect("the run was validated")));
        records.chain(self.packed_writes())
    }

    /// The keys that the run puts or deletes, in ascending order.
    pub fn written_keys(&self) -> impl Iterator<Item = &[u8]> {
        self.records.iter().map(|record| &record.key[..]).chain(self.keys.iter())
    }

    /// The keys whose records the run leaves unchanged, in ascending order.
    pub fn kept_keys(&self) -> impl Iterator<Item = &[u8]> {
        self.kept_keys.iter()
    }

    fn packed_writes(&self) -> impl Iterator<Item = (&[u8], LoadedAction<'_>)> {
        let put = |value| LoadedAction::Put { value, content_type: "", expiry: Expiry::Never };
        self.keys.iter().zip(self.values.iter().map(put))
    }

    fn validate_packing(&self) -> Result<(), Failure> {
        for list in [&self.keys, &self.values, &self.kept_keys] {
            list.validate()?;
        }
        if self.keys.len() != self.values.len() {
            return Err(invalid("a packed run needs a value for each key"));
        }
        if !self.keys.is_empty() && !self.records.is_empty() {
            return Err(invalid("a run has either `records` or `keys`"));
        }
        Ok(())
    }

    /// Validates the records, and returns the size of the run.
    fn validate_records(&self) -> Result<usize, DecodeError> {
        let mut bytes = self.keys.data.len() + self.values.data.len() + self.kept_keys.data.len();
        for record in &self.records {
            validate_key(&record.key)?;
            bytes += record.key.len();
            if let LoadedAction::Put { value, content_type, .. } = action_of(record)? {
                validate_value("value", value)?;
                validate_content_type(content_type)?;
                bytes += value.len() + content_type.len();
            }
        }
        for key in self.keys.iter().chain(self.kept_keys()) {
            validate_key(key)?;
        }
        for value in self.values.iter() {
            validate_value("value", value)?;
        }
        Ok(bytes)
    }
}

/// Validates a run. Fails unless its keys ascend, and it is within the limits of a batch.
pub fn loaded_from(request: v1::LoadRequest) -> Result<ValidRun, DecodeError> {
    let run = ValidRun {
        records: request.records,
        keys: request.keys.unwrap_or_default(),
        values: request.values.unwrap_or_default(),
        kept_keys: request.kept_keys.unwrap_or_default(),
    };
    let count = run.len();
    if count > BATCH_WRITES_MAX {
        let message = format!("the run has {count} records, the limit is {BATCH_WRITES_MAX}");
        return Err(batch_too_large(message).into());
    }
    run.validate_packing()?;
    require_ascending(run.written_keys())?;
    require_ascending(run.kept_keys())?;
    let bytes = run.validate_records()?;
    if bytes > BATCH_BYTES_MAX {
        let message =
            format!("the run has {bytes} bytes of keys and values, the limit is {BATCH_BYTES_MAX}");
        return Err(batch_too_large(message).into());
    }
    Ok(run)
}

fn require_ascending<'a>(keys: impl Iterator<Item = &'a [u8]>) -> Result<(), Failure> {
    let mut previous = None;
    for (position, key) in keys.enumerate() {
        let key = Some(key);
        if key <= previous {
            let code = if key == previous { Code::DuplicateKey } else { Code::InvalidArgument };
            let message = format!("the key of record {position} is not above the one before");
            return Err(Failure::new(code, message).hint("sort each run by its keys"));
        }
        previous = key;
    }
    Ok(())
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

    fn received(request: v1::LoadRequest) -> Vec<(Bytes, Action)> {
        let run = loaded_from(request).unwrap();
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

    fn refusal(request: v1::LoadRequest) -> Code {
        Failure::from(loaded_from(request).unwrap_err()).code
    }

    #[test]
    fn a_run_is_sorted_and_names_a_shared_content_type_once() {
        let deletion = (Bytes::from("b"), Action::Delete);
        let run =
            loaded_to(vec![put("c", "1", "t"), deletion.clone(), put("a", "2", "t")]).unwrap();
        assert_eq!(run.content_type, "t");
        assert_eq!(received(run.clone()), [put("a", "2", ""), deletion, put("c", "1", "")]);
    }

    fn plain_run() -> Run {
        let mut run = Run::default();
        run.put(b"b", b"", "t", Expiry::Never);
        run.put(b"a", b"1", "t", Expiry::Never);
        run.keep(b"c");
        run
    }

    #[test]
    fn a_packed_run_has_the_same_writes_as_a_list_of_records() {
        let packed = plain_run().into_packed_request();
        assert!(packed.records.is_empty());
        assert_eq!(packed.content_type, "t");
        assert_eq!(packed.record_count(), 3);
        assert_eq!(received(packed), received(plain_run().into_request()));
    }

    #[test]
    fn the_halves_of_a_run_have_all_its_keys() {
        let halves = plain_run().halves().unwrap();
        assert_eq!(halves.each_ref().map(Run::len), [2, 1]);
        assert!(halves[0].halves().is_none());
    }

    #[test]
    fn a_packed_run_whose_lists_do_not_fit_together_is_refused() {
        let corruptions: [fn(&mut v1::LoadRequest); 5] = [
            |run| run.keys.as_mut().unwrap().lengths[1] = u32::MAX,
            |run| run.values.as_mut().unwrap().lengths[0] = 0,
            |run| run.kept_keys.as_mut().unwrap().lengths.clear(),
            |run| run.values = None,
            |run| run.records = plain_run().into_request().records,
        ];
        for corrupt in corruptions {
            let mut run = plain_run().into_packed_request();
            corrupt(&mut run);
            assert_eq!(refusal(run), Code::InvalidArgument);
        }
    }

    #[test]
    fn puts_with_different_content_types_keep_their_own() {
        for types in [["t", "t", ""], ["", "t", "t"], ["t", "u", "t"], ["t", "", "u"]] {
            let writes = ["a", "b", "c"].into_iter().zip(types);
            let writes =
                Vec::from_iter(writes.map(|(key, its)| (key.into(), Action::put("1", its))));
            let run = loaded_to(writes.clone()).unwrap();
            assert_eq!((&*run.content_type, received(run.clone())), ("", writes));
        }
    }

    #[test]
    fn a_run_is_refused_unless_its_keys_ascend_and_it_fits_a_batch() {
        let records = |writes| loaded_to(writes).unwrap();
        let mut descending = records(vec![put("a", "", ""), put("b", "", "")]);
        descending.records.reverse();
        assert_eq!(refusal(descending), Code::InvalidArgument);
        assert_eq!(refusal(records(vec![put("a", "", ""), put("a", "", "")])), Code::DuplicateKey);
        assert_eq!(refusal(records(vec![put("", "", "")])), Code::KeyEmpty);
        let large = ["a", "b", "c"].map(|key| put(key, vec![0; VALUE_BYTES_MAX], ""));
        assert_eq!(refusal(records(large.into())), Code::BatchTooLarge);
        assert!(loaded_to(vec![("a".into(), Action::Check)]).is_err());
    }
}
