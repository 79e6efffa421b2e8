//! Builds a run on the client: the records that a load sends in one call. Adding a record needs no
//! allocation of its own.

use bytes::Bytes;

use super::LoadedAction;
use super::packed::Packer;
use crate::proto::records::expiry_to;
use crate::types::Expiry;
use crate::v1::{self, loaded_record};

/// Records that a load sends in one call. Add them in any order, and within the limits of a batch: 10,000
/// records and 8 MiB.
#[derive(Clone, Debug, Default)]
pub struct Run {
    keys: Packer,
    values: Packer,
    kinds: Vec<Kind>,
    /// The content types of the puts. Consecutive puts with the same content type share an element.
    content_types: Vec<String>,
    kept_keys: Packer,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Kind {
    Put { type_position: usize, expiry: Expiry },
    Delete,
}

/// A put with the first content type and no expiry: the only kind of write that a packed request
/// can carry.
const PLAIN_PUT: Kind = Kind::Put { type_position: 0, expiry: Expiry::Never };

impl Run {
    /// Adds a put. An empty content type means the collection's default.
    pub fn put(&mut self, key: &[u8], value: &[u8], content_type: &str, expiry: Expiry) {
        if self.content_types.last().is_none_or(|last| last != content_type) {
            self.content_types.push(content_type.to_owned());
        }
        self.keys.push(key);
        self.values.push(value);
        self.kinds.push(Kind::Put { type_position: self.content_types.len() - 1, expiry });
    }

    /// Adds a deletion. The key need not exist.
    pub fn delete(&mut self, key: &[u8]) {
        self.keys.push(key);
        self.values.push(&[]);
        self.kinds.push(Kind::Delete);
    }

    /// Names a key whose record stays as it is, even if the load replaces its prefix.
    pub fn keep(&mut self, key: &[u8]) {
        self.kept_keys.push(key);
    }

    /// The number of puts, deletions and kept keys.
    pub fn len(&self) -> usize {
        self.keys.len() + self.kept_keys.len()
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The size of the keys and values of the puts and deletions.
    pub fn bytes(&self) -> usize {
        self.keys.bytes() + self.values.bytes()
    }

    /// The puts and deletions, in the order in which they were added.
    pub fn writes(&self) -> impl Iterator<Item = (&[u8], LoadedAction<'_>)> {
        let actions = self.kinds.iter().zip(self.values.iter()).map(|(kind, value)| match *kind {
            Kind::Put { type_position, expiry } => LoadedAction::Put {
                value,
                content_type: &self.content_types[type_position],
                expiry,
            },
            Kind::Delete => LoadedAction::Delete,
        });
        self.keys.iter().zip(actions)
    }

    pub fn kept_keys(&self) -> impl Iterator<Item = &[u8]> {
        self.kept_keys.iter()
    }

    /// Splits a run that was refused as too large into two halves. Returns `None` if it has at most
    /// one write.
    pub fn halves(&self) -> Option<[Run; 2]> {
        let middle = self.keys.len() / 2;
        if middle == 0 {
            return None;
        }
        let first = Run::of(self.writes().take(middle));
        let second = Run::of(self.writes().skip(middle));
        Some([Run { kept_keys: self.kept_keys.clone(), ..first }, second])
    }

    /// The request in the packed form. The caller fills in which load it belongs to.
    pub fn into_packed_request(self) -> v1::LoadRequest {
        let mut kept_keys = Vec::from_iter(self.kept_keys());
        kept_keys.sort_unstable();
        kept_keys.dedup();
        let kept_keys = Some(v1::PackedBytes::from_iter(kept_keys));
        if self.kinds.iter().any(|kind| *kind != PLAIN_PUT) {
            return v1::LoadRequest { kept_keys, ..self.into_request() };
        }
        let Run { keys, values, mut content_types, .. } = self.into_sorted_writes();
        v1::LoadRequest {
            keys: Some(keys.finish()),
            values: Some(values.finish()),
            content_type: content_types.pop().unwrap_or_default(),
            kept_keys,
            ..v1::LoadRequest::default()
        }
    }

    /// The request in the unpacked form, a list of records. It omits the kept keys.
    pub fn into_request(self) -> v1::LoadRequest {
        let sorted = self.into_sorted_writes();
        let shared_type = match &sorted.content_types[..] {
            [only] => only.as_str(),
            _ => "",
        };
        let records = sorted.writes().map(|(key, action)| v1::LoadedRecord {
            key: Bytes::copy_from_slice(key),
            action: Some(action_to(action, shared_type)),
        });
        let content_type = shared_type.to_owned();
        v1::LoadRequest { records: records.collect(), content_type, ..v1::LoadRequest::default() }
    }

    fn into_sorted_writes(self) -> Run {
        if self.keys.iter().is_sorted() {
            return self;
        }
        let mut writes = Vec::from_iter(self.writes());
        writes.sort_unstable_by_key(|(key, _)| *key);
        Run::of(writes.into_iter())
    }

    fn of<'a>(writes: impl Iterator<Item = (&'a [u8], LoadedAction<'a>)>) -> Run {
        let mut run = Run::default();
        for (key, action) in writes {
            match action {
                LoadedAction::Put { value, content_type, expiry } => {
                    run.put(key, value, content_type, expiry)
                }
                LoadedAction::Delete => run.delete(key),
            }
        }
        run
    }
}

fn action_to(action: LoadedAction<'_>, shared_type: &str) -> loaded_record::Action {
    let LoadedAction::Put { value, content_type, expiry } = action else {
        return loaded_record::Action::Delete(v1::DeleteAction {});
    };
    let own_type = if content_type == shared_type { "" } else { content_type };
    loaded_record::Action::Put(v1::PutAction {
        value: Bytes::copy_from_slice(value),
        content_type: own_type.to_owned(),
        expiry: expiry_to(expiry),
    })
}
