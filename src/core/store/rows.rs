//! Typed access to the rows of a view: single rows by key, and tables of one kind of row.

use std::iter;
use std::marker::PhantomData;

use bytes::Bytes;
use ratoon_api::files::{ChunkRef, chunks_of};
use ratoon_model::codec::DecodeError;
use ratoon_model::kv::{Family, View};
use ratoon_model::pack::PackId;
use ratoon_model::types::{
    CollectionId, CollectionName, Index, LayerId, LockName, Name, NamespacePattern, NodeId, Scope,
    TokenId,
};

use super::error::StateError;
use super::key::{self, Key, RetainedBy, after_prefix, full_name, tagged};
use super::stored::{
    self, AtIndex, CollectionEntry, Descriptor, Layer, Namespace, OwnedRow, RangeEnd, Record,
    Retention, Tag, TimeRow,
};
use crate::features::mirrors::PushTarget;

pub fn decode<T: OwnedRow>(key: &Key, bytes: &[u8]) -> Result<T, StateError> {
    stored::decode(bytes).map_err(|error: DecodeError| StateError::row(key.family(), error))
}

pub fn decode_record(bytes: &[u8]) -> Result<stored::Record<'_>, StateError> {
    Ok(decode_stamped(bytes)?.0)
}

pub fn decode_stamped(bytes: &[u8]) -> Result<(stored::Record<'_>, stored::Stamp), StateError> {
    stored::decode_record(bytes).map_err(|error| StateError::row(Family::Records, error))
}

pub fn find<T: OwnedRow>(view: &dyn View, key: &Key) -> Result<Option<T>, StateError> {
    let bytes = view.get(key.family(), &key.encode())?;
    bytes.map(|bytes| decode(key, &bytes)).transpose()
}

/// Reads a row that contains a protobuf message.
pub fn message<M: prost::Message + Default>(
    view: &dyn View,
    key: &Key,
) -> Result<Option<M>, StateError> {
    find(view, key)?.map(decode_message).transpose()
}

pub fn decode_message<M: prost::Message + Default>(row: stored::Encoded) -> Result<M, StateError> {
    M::decode(Bytes::from(row.0)).map_err(|error| StateError::corrupt(error.to_string()))
}

/// Reads a row that every state has.
pub fn required<T: OwnedRow>(view: &dyn View, key: &Key) -> Result<T, StateError> {
    find(view, key)?.ok_or(StateError::Missing)
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct KeyRange {
    pub family: Family,
    /// The inclusive start.
    pub start: Vec<u8>,
    /// The exclusive end.
    pub end: Vec<u8>,
}

impl KeyRange {
    pub fn of_prefix(family: Family, prefix: Vec<u8>) -> KeyRange {
        let end = after_prefix(&prefix);
        KeyRange { family, start: prefix, end }
    }

    /// The encoded rows, in order.
    pub fn rows<'a>(
        &self,
        view: &'a dyn View,
    ) -> impl Iterator<Item = Result<(Vec<u8>, Bytes), StateError>> + use<'a> {
        self.map(view, |key, value| Ok((key.to_vec(), Bytes::copy_from_slice(value))))
    }

    /// Applies `take` to the key and value of each row, in order.
    pub fn map<'a, T, F: FnMut(&[u8], &[u8]) -> Result<T, StateError>>(
        &self,
        view: &'a dyn View,
        mut take: F,
    ) -> impl Iterator<Item = Result<T, StateError>> + use<'a, T, F> {
        let mut cursor = view.cursor_before(self.family, &self.end);
        cursor.seek(&self.start);
        let end = self.end.clone();
        let mut has_failed = false;
        iter::from_fn(move || {
            let Some((key, value)) = cursor.entry().filter(|(key, _)| *key < end.as_slice()) else {
                if has_failed {
                    return None;
                }
                let error = cursor.status().err()?;
                has_failed = true;
                return Some(Err(error.into()));
            };
            let taken = take(key, value);
            cursor.next();
            Some(taken)
        })
    }
}

/// The rows of one kind: the range of their keys, the fields to extract from a key, and the type of
/// the values.
pub struct Table<K, V> {
    pub range: KeyRange,
    key: fn(Key) -> Option<K>,
    value: PhantomData<fn() -> V>,
}

impl<K, V: OwnedRow> Table<K, V> {
    fn new(family: Family, prefix: Vec<u8>, key: fn(Key) -> Option<K>) -> Table<K, V> {
        Table { range: KeyRange::of_prefix(family, prefix), key, value: PhantomData }
    }

    pub fn starting_at(mut self, key: &Key) -> Table<K, V> {
        self.range.start = key.encode();
        self
    }

    /// Restricts the table to the rows before `key`, which is excluded.
    pub fn before(mut self, key: &Key) -> Table<K, V> {
        self.range.end = key.encode();
        self
    }

    /// Restricts the table to the rows up to `key`, which is included. All keys of the table must
    /// have the same length.
    pub fn up_to(mut self, key: &Key) -> Table<K, V> {
        self.range.end = key.encode();
        self.range.end.push(0);
        self
    }

    pub fn rows<'a>(
        &self,
        view: &'a dyn View,
    ) -> impl Iterator<Item = Result<(K, V), StateError>> + use<'a, K, V> {
        let family = self.range.family;
        let take = self.key;
        self.range.map(view, move |key, value| decode_row(family, take, key, value))
    }

    pub fn first(&self, view: &dyn View) -> Result<Option<(K, V)>, StateError> {
        self.rows(view).next().transpose()
    }

    pub fn last(&self, view: &dyn View) -> Result<Option<(K, V)>, StateError> {
        Ok(self.last_rows(view, 1)?.pop())
    }

    /// Up to `count` rows, the last one first.
    pub fn last_rows(&self, view: &dyn View, count: usize) -> Result<Vec<(K, V)>, StateError> {
        let KeyRange { family, start, end } = &self.range;
        let mut cursor = view.cursor(*family);
        cursor.seek_for_prev(end);
        if cursor.entry().is_some_and(|(key, _)| key == end) {
            cursor.prev();
        }
        let mut rows = Vec::new();
        while let Some((key, value)) = cursor.entry().filter(|(key, _)| *key >= start.as_slice()) {
            rows.push(decode_row(*family, self.key, key, value)?);
            if rows.len() >= count {
                return Ok(rows);
            }
            cursor.prev();
        }
        Ok(cursor.status().map(|()| rows)?)
    }

    pub fn all(&self, view: &dyn View) -> Result<Vec<(K, V)>, StateError> {
        self.rows(view).collect()
    }
}

fn decode_row<K, V: OwnedRow>(
    family: Family,
    take: fn(Key) -> Option<K>,
    key: &[u8],
    value: &[u8],
) -> Result<(K, V), StateError> {
    let key = Key::decode(family, key)?;
    let value = decode(&key, value)?;
    let key = take(key).ok_or_else(|| StateError::corrupt("a table has another table's row"))?;
    Ok((key, value))
}

/// Extracts fields of one variant of `Key`.
macro_rules! fields {
    ($variant:pat => $fields:expr) => {
        |key: Key| match key {
            $variant => Some($fields),
            _ => None,
        }
    };
}

pub fn namespaces() -> Table<Name, Namespace> {
    Table::new(Family::Meta, vec![key::NAMESPACE], fields!(Key::Namespace(name) => name))
}

/// The collections of one namespace, or of all.
pub fn collections(namespace: Option<&Name>) -> Table<CollectionName, CollectionEntry> {
    let prefix = in_namespace(key::COLLECTION, namespace);
    Table::new(Family::Meta, prefix, fields!(Key::Collection(name) => name))
}

/// The descriptors of a collection, the newest first.
pub fn descriptors(collection_id: CollectionId) -> Table<Index, Descriptor> {
    let prefix = tagged(key::DESCRIPTOR, &[&collection_id.to_be_bytes()]);
    Table::new(Family::Meta, prefix, fields!(Key::Descriptor { index, .. } => index))
}

pub fn layers() -> Table<LayerId, Layer> {
    Table::new(Family::Meta, vec![key::LAYER], fields!(Key::Layer(id) => id))
}

/// The dropped collections of one namespace, or of all, with the index of the drop.
pub fn dropped(namespace: Option<&Name>) -> Table<(CollectionName, CollectionId), AtIndex> {
    let prefix = in_namespace(key::DROPPED, namespace);
    let take = fields!(Key::Dropped { name, collection_id } => (name, collection_id));
    Table::new(Family::Meta, prefix, take)
}

/// The dropped collections whose last name is in a scope.
pub fn dropped_in(scope: &Scope) -> Table<(CollectionName, CollectionId), AtIndex> {
    let mut table = dropped(Some(&scope.namespace));
    if let Some(name) = scope.collection() {
        let prefix = tagged(key::DROPPED, &[&full_name(&name), &[0]]);
        table.range = KeyRange::of_prefix(Family::Meta, prefix);
    }
    table
}

/// The retention references of a layer, by index.
pub fn retentions(layer: LayerId) -> Table<(Index, RetainedBy), Retention> {
    let prefix = tagged(key::RETENTION, &[&layer.to_be_bytes()]);
    Table::new(Family::Meta, prefix, fields!(Key::Retention { index, owner, .. } => (index, owner)))
}

pub fn retentions_at(layer: LayerId, index: Index) -> Table<RetainedBy, Retention> {
    let prefix = tagged(key::RETENTION, &[&layer.to_be_bytes(), &index.to_be_bytes()]);
    Table::new(Family::Meta, prefix, fields!(Key::Retention { owner, .. } => owner))
}

pub fn tags(collection_id: CollectionId) -> Table<Name, Tag> {
    let prefix = tagged(key::TAG, &[&collection_id.to_be_bytes()]);
    Table::new(Family::Meta, prefix, fields!(Key::Tag { name, .. } => name))
}

/// The commit history of a collection, the newest entry first.
pub fn log(collection_id: CollectionId) -> Table<Index, stored::Encoded> {
    let prefix = tagged(key::LOG, &[&collection_id.to_be_bytes()]);
    Table::new(Family::Meta, prefix, fields!(Key::Log { index, .. } => index))
}

/// The deadlines of all tags that have a TTL.
pub fn tag_deadlines() -> Table<(CollectionId, Name), stored::Deadline> {
    let take = fields!(Key::Deadline(key::Expiring::Tag(id, name)) => (id, name));
    Table::new(Family::Meta, vec![key::DEADLINE, key::TAG], take)
}

/// The watermarks and thaws of a layer, by index.
pub fn watermarks(layer: LayerId) -> Table<Index, stored::Watermark> {
    let prefix = tagged(key::WATERMARK, &[&layer.to_be_bytes()]);
    Table::new(Family::Meta, prefix, fields!(Key::Watermark { index, .. } => index))
}

/// The end of each window with its start, the oldest first.
pub fn windows(layer: LayerId) -> Table<Index, AtIndex> {
    let prefix = tagged(key::WINDOW, &[&layer.to_be_bytes()]);
    Table::new(Family::Meta, prefix, fields!(Key::Window { end, .. } => end))
}

/// The publications of all layers.
pub fn publications() -> Table<Key, stored::Publication> {
    Table::new(Family::Meta, vec![key::PUBLICATION], Some)
}

/// The running merges, by the index at which they began.
pub fn merges() -> Table<Index, stored::Encoded> {
    Table::new(Family::Meta, vec![key::MERGE], fields!(Key::Merge(index) => index))
}

/// The groups of the kept keys of a load, by their last keys.
pub fn kept_keys(load: Index) -> Table<Bytes, stored::Encoded> {
    let prefix = tagged(key::KEPT_KEYS, &[&load.to_be_bytes()]);
    Table::new(Family::Meta, prefix, fields!(Key::KeptKeys(_, last) => last))
}

pub fn events() -> Table<(Index, CollectionId), stored::CollectionEvent> {
    let take = fields!(Key::Event { index, collection_id } => (index, collection_id));
    Table::new(Family::Meta, vec![key::EVENT], take)
}

/// The deadlines with their owners, the earliest first.
pub fn deadlines() -> Table<key::Expiring, stored::Deadline> {
    Table::new(Family::Meta, vec![key::DUE], fields!(Key::Due(_, owner) => owner))
}

pub fn slots() -> Table<CollectionName, stored::Slot> {
    Table::new(Family::Meta, vec![key::SLOT], fields!(Key::Slot(name) => name))
}

pub fn accounts() -> Table<NamespacePattern, stored::Account> {
    Table::new(Family::Meta, vec![key::ACCOUNT], fields!(Key::Account(pattern) => pattern))
}

/// All uploaded chunks that are not used yet, with their namespaces.
pub fn uploads() -> Table<Name, stored::Upload> {
    Table::new(Family::Meta, vec![key::UPLOAD], fields!(Key::Upload(namespace, _) => namespace))
}

/// The namespaces that pay for the upload of one chunk.
pub fn uploads_of(digest: &[u8]) -> Table<Name, stored::Upload> {
    Table { range: KeyRange::of_prefix(Family::Meta, tagged(key::UPLOAD, &[digest])), ..uploads() }
}

/// The uploads by their monotonic time, the oldest first.
pub fn upload_order() -> Table<(u64, Name, Bytes), stored::Encoded> {
    let take = fields!(Key::UploadOrder(ms, namespace, digest) => (ms, namespace, digest));
    Table::new(Family::Meta, vec![key::UPLOAD_ORDER], take)
}

pub fn chunk_uses(digest: &[u8]) -> Table<CollectionId, stored::Encoded> {
    Table::new(Family::Meta, tagged(key::CHUNK_USE, &[digest]), fields!(Key::ChunkUse(_, id) => id))
}

pub fn remotes() -> Table<Name, stored::Encoded> {
    Table::new(Family::Meta, vec![key::REMOTE], fields!(Key::Remote(name) => name))
}

/// The replications of one namespace and its collections, or all replications.
pub fn replications(namespace: Option<&Name>) -> Table<Scope, stored::Encoded> {
    Table::new(
        Family::Meta,
        in_namespace(key::REPLICATION, namespace),
        fields!(Key::Replication(scope) => scope),
    )
}

pub fn pushes() -> Table<PushTarget, stored::Encoded> {
    Table::new(Family::Meta, vec![key::PUSH], fields!(Key::Push(target) => target))
}

pub fn nodes() -> Table<NodeId, stored::Node> {
    Table::new(Family::Meta, vec![key::NODE], fields!(Key::Node(id) => id))
}

pub fn priorities() -> Table<NodeId, stored::Priority> {
    Table::new(Family::Meta, vec![key::PRIORITY], fields!(Key::Priority(id) => id))
}

/// The removed nodes, each with the index of its removal.
pub fn removed_nodes() -> Table<NodeId, AtIndex> {
    Table::new(Family::Meta, vec![key::REMOVED_NODE], fields!(Key::RemovedNode(id) => id))
}

/// The pins, by receiver.
pub fn pins() -> Table<NodeId, stored::Pin> {
    Table::new(Family::Meta, vec![key::PIN], fields!(Key::Pin(receiver) => receiver))
}

/// The join tokens, by the hash of their secret.
pub fn tokens() -> Table<[u8; 32], stored::Token> {
    Table::new(Family::Meta, vec![key::TOKEN], fields!(Key::Token(hash) => hash))
}

pub fn clients() -> Table<Name, stored::Client> {
    Table::new(Family::Meta, vec![key::CLIENT], fields!(Key::Client(name) => name))
}

/// The access tokens, by client and id.
pub fn access_tokens() -> Table<(Name, TokenId), stored::AccessToken> {
    let take = fields!(Key::AccessToken(client, id) => (client, id));
    Table::new(Family::Meta, vec![key::ACCESS_TOKEN], take)
}

/// The entries of one part of the audit log, by index.
pub fn audit(part: key::AuditPart) -> Table<Index, stored::AuditEntry> {
    Table::new(Family::Meta, vec![part.tag()], fields!(Key::Audit(_, index) => index))
}

/// The clients' shares of one part of the audit log, by client.
pub fn audit_shares(part: key::AuditPart) -> Table<String, stored::AuditShare> {
    let prefix = vec![key::AUDIT_SHARE, part.tag()];
    Table::new(Family::Meta, prefix, fields!(Key::AuditShare(_, client) => client))
}

pub fn token_restrictions() -> KeyRange {
    KeyRange::of_prefix(Family::Meta, vec![key::TOKEN_RESTRICTION])
}

/// The S3 keys, by client.
pub fn s3_keys() -> Table<Name, stored::Encoded> {
    Table::new(Family::Meta, vec![key::S3_KEY], fields!(Key::S3Secret(client) => client))
}

/// The invitations of one guest, or of all guests. Sorted by guest and namespace.
pub fn invitations(guest: Option<&Name>) -> Table<(Name, Name), stored::Invitation> {
    let take = fields!(Key::Invitation { guest, namespace } => (guest, namespace));
    Table::new(Family::Meta, in_namespace(key::INVITATION, guest), take)
}

pub fn locks() -> Table<LockName, stored::Lock> {
    Table::new(Family::Meta, vec![key::LOCK], fields!(Key::Lock(name) => name))
}

/// The locks of a collection, or of all collection names in a namespace.
pub fn locks_in(scope: &Scope) -> Table<LockName, stored::Lock> {
    let prefix = match scope.collection() {
        Some(name) => tagged(key::LOCK, &[&full_name(&name), &[0]]),
        None => in_namespace(key::LOCK, Some(&scope.namespace)),
    };
    Table { range: KeyRange::of_prefix(Family::Meta, prefix), ..locks() }
}

pub fn sessions() -> Table<u64, stored::Session> {
    Table::new(Family::Meta, vec![key::SESSION], fields!(Key::Session(id) => id))
}

/// The idempotency keys of a client by their number, the oldest first.
pub fn used_keys(client: &Name) -> Table<u64, stored::UsedKey> {
    let prefix = key::of_client(key::KEY_ORDER, client, &[]);
    Table::new(Family::Meta, prefix, fields!(Key::AnswerOrder(_, number) => number))
}

pub fn backups() -> Table<String, stored::Encoded> {
    Table::new(Family::Meta, vec![key::BACKUP], fields!(Key::Backup(url) => url))
}

pub fn packs() -> Table<PackId, stored::Encoded> {
    Table::new(Family::Meta, vec![key::PACK], fields!(Key::Pack(id) => id))
}

/// The ids of the packs that have changed, by the number of the change.
pub fn pack_changes() -> Table<u64, stored::Encoded> {
    Table::new(Family::Meta, vec![key::PACK_CHANGE], fields!(Key::PackChange(number) => number))
}

pub fn chunks() -> Table<Bytes, stored::Encoded> {
    Table::new(Family::Meta, vec![key::CHUNK], fields!(Key::Chunk(digest) => digest))
}

/// One of the two queues of chunks that wait to be deleted, the oldest first.
pub fn unreferenced(is_uploaded: bool) -> Table<(u64, Bytes), stored::Encoded> {
    let take = fields!(Key::Unreferenced { since_ms, digest, .. } => (since_ms, digest));
    Table::new(Family::Meta, vec![key::UNREFERENCED, is_uploaded.into()], take)
}

/// The range deletions of a layer, by start and index.
pub fn ranges(layer: LayerId) -> Table<(Bytes, Index), RangeEnd> {
    let take = fields!(Key::Range { start, index, .. } => (start, index));
    Table::new(Family::Ranges, layer.to_be_bytes().to_vec(), take)
}

/// The commit times, by monotonic time.
pub fn times() -> Table<u64, TimeRow> {
    Table {
        range: KeyRange { family: Family::Times, start: vec![], end: vec![0xff; 9] },
        key: fields!(Key::Time(monotonic_ms) => monotonic_ms),
        value: PhantomData,
    }
}

pub fn records(layer: LayerId) -> KeyRange {
    KeyRange::of_prefix(Family::Records, layer.to_be_bytes().to_vec())
}

fn in_namespace(tag: u8, namespace: Option<&Name>) -> Vec<u8> {
    match namespace {
        Some(name) => tagged(tag, &[name.as_str().as_bytes(), &[0]]),
        None => vec![tag],
    }
}

/// The chunks that a stored row references.
pub(crate) fn references(record: &Record<'_>) -> Result<Vec<ChunkRef>, StateError> {
    let Record::Value { content_type, value, .. } = record else { return Ok(Vec::new()) };
    chunks_of(content_type, value).map_err(|failure| StateError::corrupt(failure.message))
}
