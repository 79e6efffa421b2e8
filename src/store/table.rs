//! Typed tables of the state database.
//!
//! A table is a constant that declares its tag, the types of its keys and values, its [`Fate`] in a
//! takeover, and what its rows cost a namespace. `tables.rs` has those of the store, and each feature
//! has a file of that name.

use std::iter;

use bytes::Bytes;
use prost::Message;
use ratoon_model::kv::{Batch, Cursor, Family, RowHead, View};
use ratoon_model::types::{LostTime, Name, Risk, Scope};

use super::error::StateError;
use super::key::{self, Expiring, Key, after_prefix};
use super::stored::{self, Charge, Encoded, OwnedRow};

/// The rows with keys `K` and values `V`. A table with the key `()` has at most one row.
pub struct Table<K, V> {
    family: Family,
    /// The first byte of its keys; None if the table has a column family of its own.
    tag: Option<u8>,
    encode: fn(&V) -> Vec<u8>,
    decode: Decode<V>,
    fate: Fate<K, V>,
    charges: Option<fn(K, V) -> Charges>,
}

type Decode<V> = fn(Family, &[u8]) -> Result<V, StateError>;

/// What a row costs each namespace that pays for it.
pub type Charges = Vec<(Name, Charge)>;

/// What a takeover does with the rows of a table. It continues from an old state, which revives the
/// rows that were removed since, and lacks all later changes.
pub enum Fate<K, V> {
    /// They stay. That is harmless, or the operator sees it through another table.
    Kept,
    /// They stay, and the operator must check the objects that the function describes.
    Shown(Risk, fn(K, V) -> Vec<String>),
    /// They are deleted, because they concern the old nodes.
    Deleted,
}

/// Where rows are written: the transaction of an entry, or a batch.
pub trait Writer {
    fn put_bytes(&mut self, family: Family, key: Vec<u8>, value: Vec<u8>);

    /// Deletes a row that may have been written more than once.
    fn delete_bytes(&mut self, family: Family, key: Vec<u8>);
}

impl Writer for Batch {
    fn put_bytes(&mut self, family: Family, key: Vec<u8>, value: Vec<u8>) {
        self.put(family, key, value);
    }

    fn delete_bytes(&mut self, family: Family, key: Vec<u8>) {
        self.delete(family, key);
    }
}

impl<K, V: OwnedRow> Table<K, V> {
    /// A table of bincode values. No other table may have this tag.
    pub const fn of_rows(tag: u8, fate: Fate<K, V>) -> Self {
        Table { tag: Some(tag), ..Table::of_family(Family::Meta, fate) }
    }

    /// A table that has a column family to itself.
    pub const fn of_family(family: Family, fate: Fate<K, V>) -> Self {
        Table { family, tag: None, encode: stored::encode, decode: decode_row, fate, charges: None }
    }
}

impl<K, V: Message + Default> Table<K, V> {
    /// A table of protobuf messages. No other table may have this tag.
    pub const fn of_messages(tag: u8, fate: Fate<K, V>) -> Self {
        Table {
            family: Family::Meta,
            tag: Some(tag),
            encode: |message| stored::encode(&Encoded(message.encode_to_vec())),
            decode: decode_message,
            fate,
            charges: None,
        }
    }
}

fn decode_row<V: OwnedRow>(family: Family, bytes: &[u8]) -> Result<V, StateError> {
    stored::decode(bytes).map_err(|error| StateError::row(family, error))
}

fn decode_message<V: Message + Default>(family: Family, bytes: &[u8]) -> Result<V, StateError> {
    let Encoded(message) = decode_row(family, bytes)?;
    V::decode(Bytes::from(message)).map_err(|error| StateError::corrupt(error.to_string()))
}

impl<K: Key, V> Table<K, V> {
    /// Lets quotas count the rows.
    pub const fn charged(self, charges: fn(K, V) -> Charges) -> Self {
        Table { charges: Some(charges), ..self }
    }

    pub fn get(&self, view: &dyn View, key: &K) -> Result<Option<V>, StateError> {
        let value = view.get(self.family, &self.encode_key(key))?;
        value.map(|value| self.decode_value(&value)).transpose()
    }

    /// Reads a row that must exist.
    pub fn require(&self, view: &dyn View, key: &K) -> Result<V, StateError> {
        self.get(view, key)?.ok_or(StateError::Missing)
    }

    pub fn put(&self, writer: &mut impl Writer, key: &K, value: &V) {
        writer.put_bytes(self.family, self.encode_key(key), self.encode_value(value));
    }

    pub fn delete(&self, writer: &mut impl Writer, key: &K) {
        writer.delete_bytes(self.family, self.encode_key(key));
    }

    pub fn scan(&self) -> Scan<K, V> {
        self.with_prefix(&())
    }

    /// The rows whose keys begin with these whole fields, or with this namespace.
    pub fn with_prefix(&self, fields: &impl Key) -> Scan<K, V> {
        let mut prefix = Vec::from_iter(self.tag);
        fields.write_prefix(&mut prefix);

        let range = if prefix.is_empty() {
            KeyRange::whole(self.family)
        } else {
            KeyRange::of_prefix(self.family, prefix)
        };
        Scan { range, implied: Vec::from_iter(self.tag), decode: self.decode, key: K::decode }
    }

    /// The rows of one namespace, or of all. Their keys must begin with it.
    pub fn in_namespace(&self, namespace: Option<&Name>) -> Scan<K, V> {
        namespace.map_or_else(|| self.scan(), |namespace| self.with_prefix(namespace))
    }

    /// The rows of a collection name, or of a namespace. Their keys must begin with the collection
    /// name, and have further fields.
    pub fn in_scope(&self, scope: &Scope) -> Scan<K, V> {
        match scope.collection() {
            Some(name) => self.with_prefix(&name),
            None => self.with_prefix(&scope.namespace),
        }
    }

    /// Like `with_prefix`, but the keys of the scan are the remaining fields `R`.
    fn without_prefix<R: Key>(&self, fields: &impl Key) -> Scan<R, V> {
        let Scan { range, decode, .. } = self.with_prefix(fields);
        Scan { implied: range.start.clone(), range, decode, key: R::decode }
    }

    /// The owner of the deadline of a row.
    pub fn expiring(&self, key: &K) -> Expiring {
        Expiring::Row(self.encode_key(key).into())
    }

    pub fn encode_key(&self, key: &K) -> Vec<u8> {
        // Most keys fit.
        let mut bytes = Vec::with_capacity(64);
        bytes.extend(self.tag);
        key.write(&mut bytes);
        bytes
    }

    /// None if the bytes are not a key of this table.
    pub fn decode_key(&self, bytes: &[u8]) -> Option<K> {
        K::decode(bytes.strip_prefix(self.tag.as_slice())?)
    }

    pub fn encode_value(&self, value: &V) -> Vec<u8> {
        (self.encode)(value)
    }

    pub fn decode_value(&self, bytes: &[u8]) -> Result<V, StateError> {
        (self.decode)(self.family, bytes)
    }
}

impl<V> Table<(), V> {
    /// Reads a single row that every state has.
    pub fn read(&self, view: &dyn View) -> Result<V, StateError> {
        self.require(view, &())
    }
}

impl<A: Key, B: Key, V> Table<(A, B), V> {
    /// The rows with this first field, by their second.
    pub fn of(&self, first: &A) -> Scan<B, V> {
        self.without_prefix(first)
    }
}

impl<A: Key, B: Key, C: Key, V> Table<(A, B, C), V> {
    /// The rows with this first field, by their other two.
    pub fn of(&self, first: &A) -> Scan<(B, C), V> {
        self.without_prefix(first)
    }
}

/// A table of any types, for the work on all tables.
pub trait AnyTable: Sync {
    /// The keys of all its rows.
    fn range(&self) -> KeyRange;

    /// Whether a key is in that range.
    fn has_key(&self, family: Family, key: &[u8]) -> bool;

    /// Decodes a key and encodes it again; None if it is not a key of this table.
    fn reencode_key(&self, key: &[u8]) -> Option<Vec<u8>>;

    fn is_charged(&self) -> bool;

    fn charges(&self, key: &[u8], value: &[u8]) -> Result<Charges, StateError>;

    fn is_deleted_by_takeover(&self) -> bool;

    /// Adds the objects that the operator of a takeover must check.
    fn survey(&self, view: &dyn View, found: &mut LostTime);
}

impl<K: Key, V> AnyTable for Table<K, V> {
    fn range(&self) -> KeyRange {
        self.scan().range
    }

    fn has_key(&self, family: Family, key: &[u8]) -> bool {
        self.family == family && key.starts_with(self.tag.as_slice())
    }

    fn reencode_key(&self, key: &[u8]) -> Option<Vec<u8>> {
        self.decode_key(key).map(|key| self.encode_key(&key))
    }

    fn is_charged(&self) -> bool {
        self.charges.is_some()
    }

    fn charges(&self, key: &[u8], value: &[u8]) -> Result<Charges, StateError> {
        let Some(charges) = self.charges else { return Ok(Vec::new()) };
        let key = self.decode_key(key).ok_or_else(|| key::invalid(self.family, key))?;
        Ok(charges(key, self.decode_value(value)?))
    }

    fn is_deleted_by_takeover(&self) -> bool {
        matches!(self.fate, Fate::Deleted)
    }

    fn survey(&self, view: &dyn View, found: &mut LostTime) {
        let Fate::Shown(risk, describe) = self.fate else { return };
        for row in self.scan().rows(view) {
            match row {
                Ok((key, value)) => describe(key, value).iter().for_each(|it| found.add(risk, it)),
                // A corrupt survivor may be all that is left.
                Err(error) => found.add(Risk::Unreadable, error),
            }
        }
    }
}

/// A range of the rows of a table.
pub struct Scan<K, V> {
    pub range: KeyRange,
    /// The bytes before `K` in each key.
    implied: Vec<u8>,
    key: fn(&[u8]) -> Option<K>,
    decode: Decode<V>,
}

impl<K: Key, V> Scan<K, V> {
    pub fn starting_at(mut self, key: &K) -> Self {
        self.range.start = self.encode_key(key);
        self
    }

    /// Restricts the scan to the rows before `key`, which is excluded.
    pub fn before(mut self, key: &K) -> Self {
        self.range.end = self.encode_key(key);
        self
    }

    /// Restricts the scan to the rows up to `key`, which is included.
    pub fn up_to(self, key: &K) -> Self {
        let mut scan = self.before(key);
        scan.range.end.push(0);
        scan
    }

    /// Restricts the scan to the rows after an encoded key; None if that key is not in its range.
    pub fn after_encoded(mut self, key: &[u8]) -> Option<Self> {
        let KeyRange { start, end, .. } = &self.range;
        let fields = key.strip_prefix(&*self.implied)?;
        (self.key)(fields).filter(|_| (&**start..&**end).contains(&key))?;
        self.range.start = [key, &[0]].concat();
        Some(self)
    }

    fn encode_key(&self, key: &K) -> Vec<u8> {
        let mut bytes = self.implied.clone();
        key.write(&mut bytes);
        bytes
    }

    /// The rows, in the order of their keys.
    pub fn rows<'a>(
        &self,
        view: &'a dyn View,
    ) -> impl Iterator<Item = Result<(K, V), StateError>> + use<'a, K, V> {
        self.range.map(view, self.decoder())
    }

    pub fn all(&self, view: &dyn View) -> Result<Vec<(K, V)>, StateError> {
        self.rows(view).collect()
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

        let decode = self.decoder();
        let mut rows = Vec::new();
        while let Some((key, value)) = cursor.entry().filter(|(key, _)| *key >= start.as_slice()) {
            rows.push(decode(key, value)?);
            if rows.len() >= count {
                return Ok(rows);
            }
            cursor.prev();
        }
        Ok(cursor.status().map(|()| rows)?)
    }

    fn decoder(&self) -> impl Fn(&[u8], &[u8]) -> Result<(K, V), StateError> + use<K, V> {
        let Scan { key: decode_key, decode, .. } = *self;
        let family = self.range.family;
        let implied = self.implied.len();
        move |key, value| {
            let fields = key.get(implied..).and_then(decode_key);
            Ok((fields.ok_or_else(|| key::invalid(family, key))?, decode(family, value)?))
        }
    }
}

/// A range of encoded keys.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct KeyRange {
    pub family: Family,
    /// The inclusive start.
    pub start: Vec<u8>,
    /// The exclusive end.
    pub end: Vec<u8>,
}

impl KeyRange {
    pub fn whole(family: Family) -> KeyRange {
        // No key begins with more FF than a number has bytes.
        KeyRange { family, start: Vec::new(), end: vec![0xff; 9] }
    }

    pub fn of_prefix(family: Family, prefix: Vec<u8>) -> KeyRange {
        let end = after_prefix(&prefix);
        KeyRange { family, start: prefix, end }
    }

    /// Deletes the rows that `view` has in this range.
    pub fn delete_all(&self, view: &dyn View, writer: &mut impl Writer) -> Result<(), StateError> {
        self.rows(view)
            .try_for_each(|row| row.map(|(key, _)| writer.delete_bytes(self.family, key)))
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
        self.map_heads(view, move |_, cursor| {
            let (key, value) = cursor.require_entry()?;
            take(key, value)
        })
    }

    /// Like `map`, but reads the value of a record only if `take` asks the cursor for it.
    pub fn map_heads<'a, T, F: FnMut(RowHead<'_>, &dyn Cursor) -> Result<T, StateError>>(
        &self,
        view: &'a dyn View,
        mut take: F,
    ) -> impl Iterator<Item = Result<T, StateError>> + use<'a, T, F> {
        let mut cursor = view.cursor_before(self.family, &self.end);
        cursor.seek(&self.start);
        let end = self.end.clone();
        let mut has_failed = false;

        iter::from_fn(move || {
            let Some(head) = cursor.head().filter(|head| *head.key < *end) else {
                if has_failed {
                    return None;
                }
                let error = cursor.status().err()?;
                has_failed = true;
                return Some(Err(error.into()));
            };
            let taken = take(head, &*cursor);
            cursor.next();
            Some(taken)
        })
    }
}
