//! The fields of keys that name the owner of a deadline or of a retention reference.

use bytes::Bytes;
use ratoon_model::types::{CollectionId, Index, LayerId, Name};

use super::Key;

/// What expires at a deadline.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Expiring {
    Collection(CollectionId),
    Namespace(Name),
    /// What an entry in the commit history of a collection retains.
    Undo(CollectionId, Index),
    Tag(CollectionId, Name),
    /// A row of a feature, by its encoded key. See `Table::expiring`.
    Row(Bytes),
}

/// The first byte is the tag of the table whose row expires, so the variants cannot collide.
impl Expiring {
    const NAMESPACE: u8 = 0x10;
    const COLLECTION: u8 = 0x11;
    pub const TAG: u8 = 0x16;
    const UNDO: u8 = 0x52;
}

impl Key for Expiring {
    fn write(&self, bytes: &mut Vec<u8>) {
        match self {
            Expiring::Collection(id) => ([Self::COLLECTION], *id).write(bytes),
            Expiring::Namespace(name) => ([Self::NAMESPACE], name.clone()).write(bytes),
            Expiring::Undo(id, index) => ([Self::UNDO], *id, *index).write(bytes),
            Expiring::Tag(id, name) => ([Self::TAG], *id, name.clone()).write(bytes),
            Expiring::Row(key) => key.write(bytes),
        }
    }

    fn read(bytes: &mut &[u8]) -> Option<Expiring> {
        let key = std::mem::take(bytes);
        let (tag, fields) = key.split_first()?;
        match *tag {
            Self::COLLECTION => Key::decode(fields).map(Expiring::Collection),
            Self::NAMESPACE => Key::decode(fields).map(Expiring::Namespace),
            Self::UNDO => Key::decode(fields).map(|(id, index)| Expiring::Undo(id, index)),
            Self::TAG => Key::decode(fields).map(|(id, name)| Expiring::Tag(id, name)),
            _ => Key::decode(key).map(Expiring::Row),
        }
    }
}

/// The owner of a retention reference.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum RetainedBy {
    /// The layer of a clone, which reads through the retained one.
    Layer(LayerId),
    Tag {
        collection_id: CollectionId,
        name: Name,
    },
    /// A running merge, by the index at which it began.
    Merge(Index),
    /// The base of the next merge of this clone.
    MergeBase(CollectionId),
    /// The entry with this index in the commit history of the layer's collection.
    Log(Index),
}

impl RetainedBy {
    const LAYER: u8 = 1;
    const TAG: u8 = 2;
    const MERGE: u8 = 4;
    const LOG: u8 = 5;
    const MERGE_BASE: u8 = 6;

    /// Whether it is part of the collection's own history, and so is deleted with the collection.
    pub fn ends_with_collection(&self) -> bool {
        matches!(self, RetainedBy::Tag { .. } | RetainedBy::Log(_) | RetainedBy::MergeBase(_))
    }
}

impl Key for RetainedBy {
    fn write(&self, bytes: &mut Vec<u8>) {
        match self {
            RetainedBy::Layer(layer) => ([Self::LAYER], *layer).write(bytes),
            RetainedBy::Tag { collection_id, name } => {
                ([Self::TAG], *collection_id, name.clone()).write(bytes)
            }
            RetainedBy::Merge(index) => ([Self::MERGE], *index).write(bytes),
            RetainedBy::MergeBase(clone) => ([Self::MERGE_BASE], *clone).write(bytes),
            RetainedBy::Log(index) => ([Self::LOG], *index).write(bytes),
        }
    }

    fn read(bytes: &mut &[u8]) -> Option<RetainedBy> {
        match *bytes.split_off_first()? {
            Self::LAYER => Key::read(bytes).map(RetainedBy::Layer),
            Self::TAG => Key::read(bytes)
                .map(|(collection_id, name)| RetainedBy::Tag { collection_id, name }),
            Self::MERGE => Key::read(bytes).map(RetainedBy::Merge),
            Self::MERGE_BASE => Key::read(bytes).map(RetainedBy::MergeBase),
            Self::LOG => Key::read(bytes).map(RetainedBy::Log),
            _ => None,
        }
    }
}
