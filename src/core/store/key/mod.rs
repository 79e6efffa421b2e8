//! Encoding of all keys of the state database.
//!
//! | family | key |
//! |---|---|
//! | meta | tag byte, then the fields of the `Key` variant |
//! | records | layer u64 BE, escaped user key, not index u64 BE |
//! | ranges | layer u64 BE, escaped start of the range, not index u64 BE |
//! | changes | layer u64 BE, index u64 BE, user key |
//! | times | monotonic commit time u64 BE |

mod decode;
mod records;
#[cfg(test)]
pub(crate) mod tests;

use bytes::Bytes;
use ratoon_model::kv::Family;
use ratoon_model::pack::PackId;
use ratoon_model::types::{
    CollectionId, CollectionName, Index, LayerId, LockName, Name, NamespacePattern, NodeId, Scope,
    TokenId,
};

use super::expiries::ExpiryKey;
use crate::features::mirrors::PushTarget;

pub use records::{
    keys_with_prefix, record_key, record_row, split_change, split_version, version_row, versions_of,
};

pub const APPLIED: u8 = 0x01;
pub const CONF_STATE: u8 = 0x02;
pub const CLUSTER: u8 = 0x03;
pub const COUNTERS: u8 = 0x04;
pub const SCRUB: u8 = 0x05;
pub const NAMESPACE: u8 = 0x10;
pub const COLLECTION: u8 = 0x11;
pub const DESCRIPTOR: u8 = 0x12;
pub const LAYER: u8 = 0x13;
pub const DROPPED: u8 = 0x14;
pub const RETENTION: u8 = 0x15;
pub const TAG: u8 = 0x16;
pub const WATERMARK: u8 = 0x18;
pub const EVENT: u8 = 0x19;
pub const SLOT: u8 = 0x1a;
pub const MERGE: u8 = 0x1b;
pub const REMOTE: u8 = 0x1c;
pub const REPLICATION: u8 = 0x1d;
pub const PUSH: u8 = 0x1f;
pub const NODE: u8 = 0x20;
pub const REMOVED_NODE: u8 = 0x21;
pub const PIN: u8 = 0x22;
pub const TOKEN: u8 = 0x23;
pub const CLIENT: u8 = 0x24;
pub const AUDIT: u8 = 0x25;
pub const ACCESS_AUDIT: u8 = 0x26;
pub const ACCESS_TOKEN: u8 = 0x27;
pub const CLONE_AUDIT: u8 = 0x28;
pub const AUDIT_SHARE: u8 = 0x29;
pub const TOKEN_RESTRICTION: u8 = 0x2a;
pub const INVITATION: u8 = 0x2b;
pub const PRIORITY: u8 = 0x2d;
pub const SESSION: u8 = 0x30;
pub const KEYED_ANSWER: u8 = 0x31;
pub const KEY_ORDER: u8 = 0x32;
pub const LOCK: u8 = 0x3d;
pub const LOCK_COUNT: u8 = 0x3e;
pub const BACKUP: u8 = 0x40;
pub const S3_KEY: u8 = 0x41;
pub const FILE_STORAGE: u8 = 0x42;
pub const FILE_STORES: u8 = 0x43;
pub const PACK: u8 = 0x44;
pub const CHUNK: u8 = 0x45;
pub const CHUNK_LIST: u8 = 0x46;
pub const UNREFERENCED: u8 = 0x47;
pub const PACK_CHANGE: u8 = 0x48;
pub const PREFIX_LIST: u8 = 0x4f;
pub const DEADLINE: u8 = 0x50;
pub const DUE: u8 = 0x51;
pub const LOG: u8 = 0x52;
pub const WINDOW: u8 = 0x53;
pub const MERGE_BASE: u8 = 0x54;
pub const BRANCH_BASE: u8 = 0x5c;
pub const MERGE_OUTCOME: u8 = 0x55;
pub const PUBLICATION: u8 = 0x56;
pub const ARRIVAL: u8 = 0x57;
pub const KEPT_KEYS: u8 = 0x59;
pub const ACCOUNT: u8 = 0x60;
pub const PREFIX_LENGTHS: u8 = 0x61;
pub const INCOMING: u8 = 0x62;
pub const UPLOAD: u8 = 0x63;
pub const UPLOAD_ORDER: u8 = 0x64;
pub const CHUNK_USE: u8 = 0x68;
pub const TRIMMED_EXPIRIES: u8 = 0xa1;
pub const STORED_EXPIRY: u8 = 0xa2;
pub const COLLECTED_EXPIRY: u8 = 0xa3;
pub const EXPIRY_CURSOR: u8 = 0xa4;
pub const TIME_SET_BACK: u8 = 0xa5;

/// A part of the audit log. Each part has its own limit, so that the owner of a namespace cannot
/// displace changes of access.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum AuditPart {
    /// Namespaces, collections, tags and ranges.
    Data,
    /// Clients, tokens, nodes, the certificate authority and the clock.
    Access,
    /// The creation of clones, and what happens to those that are disposable.
    Clones,
}

impl AuditPart {
    pub const ALL: [AuditPart; 3] = [AuditPart::Data, AuditPart::Access, AuditPart::Clones];

    pub fn tag(self) -> u8 {
        match self {
            AuditPart::Data => AUDIT,
            AuditPart::Access => ACCESS_AUDIT,
            AuditPart::Clones => CLONE_AUDIT,
        }
    }
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Key {
    Applied,
    ConfState,
    Cluster,
    Counters,
    Scrub,
    Namespace(Name),
    /// The collection that a name refers to now.
    Collection(CollectionName),
    /// The properties of a collection from an index on.
    Descriptor {
        collection_id: CollectionId,
        index: Index,
    },
    Layer(LayerId),
    /// A dropped collection that can still be restored, by its last name.
    Dropped {
        name: CollectionName,
        collection_id: CollectionId,
    },
    /// Keeps a layer readable at an index.
    Retention {
        layer: LayerId,
        index: Index,
        owner: RetainedBy,
    },
    Tag {
        collection_id: CollectionId,
        name: Name,
    },
    Lock(LockName),
    /// The number of a client's locks, by the name of the client.
    LockCount(Name),
    Watermark {
        layer: LayerId,
        index: Index,
    },
    /// The window in which a merge has staged rows, by the index that published them.
    Window {
        layer: LayerId,
        end: Index,
    },
    /// The rows of one large write, by the start of its window or by its watermark.
    Publication {
        layer: LayerId,
        id: Index,
    },
    Arrival(LayerId),
    /// What happened to a collection as a whole.
    Event {
        index: Index,
        collection_id: CollectionId,
    },
    /// A slot, by its namespace and its own name.
    Slot(CollectionName),
    /// A merge that runs in the background, by the index at which it began.
    Merge(Index),
    /// The outcome of a background merge that has ended, by the index at which it began.
    MergeOutcome(Index),
    /// A group of the kept keys of a load, by the last of them.
    KeptKeys(Index, Bytes),
    /// The merge base of a cloned collection, by the id of the clone.
    MergeBase(CollectionId),
    /// The merge base of a cloned namespace, by the name of the clone.
    BranchBase(Name),
    /// A merge, restore or import in the commit history of a collection. The newest comes first.
    Log {
        collection_id: CollectionId,
        index: Index,
    },
    Deadline(Expiring),
    /// A secondary index of the deadlines, ordered by their monotonic time.
    Due(u64, Expiring),
    Remote(Name),
    Replication(Scope),
    Push(PushTarget),
    Account(NamespacePattern),
    PrefixLengths,
    Incoming(CollectionId),
    /// A chunk that a namespace has sent and not used yet, by namespace and digest.
    Upload(Name, Bytes),
    /// A secondary index of the uploads, ordered by their monotonic time.
    UploadOrder(u64, Name, Bytes),
    /// Counts the versions in a collection that reference the chunk with this digest.
    ChunkUse(Bytes, CollectionId),
    Node(NodeId),
    RemovedNode(NodeId),
    Priority(NodeId),
    /// A pin, by its receiver.
    Pin(NodeId),
    /// A join token, by the hash of its secret.
    Token([u8; 32]),
    Client(Name),
    AccessToken(Name, TokenId),
    /// What the entry at an index changed, for the audit log.
    Audit(AuditPart, Index),
    /// One client's share of a part of the audit log, by the name of the client; empty: the nodes.
    AuditShare(AuditPart, String),
    /// The grants of an access token that has fewer permissions than its client.
    TokenRestriction(Name, TokenId),
    Invitation {
        guest: Name,
        namespace: Name,
    },
    Session(u64),
    /// The cached response to a command of a client, by its idempotency key.
    KeyedAnswer(Name, u64),
    /// The idempotency keys of a client, numbered in the order of their use.
    AnswerOrder(Name, u64),
    /// A destination of backups, by its URL.
    Backup(String),
    /// The S3 secret of a client, by the name of the client.
    S3Secret(Name),
    /// Totals of all packs.
    FileStorage,
    FileStores,
    /// The S3 prefixes that get collections in this namespace and its clones.
    PrefixList(Name),
    Pack(PackId),
    /// A row of the journal of packs, by the number of the change.
    PackChange(u64),
    /// A chunk of a file, by its digest.
    Chunk(Bytes),
    /// The bytes of a chunk that is a list.
    ChunkList(Bytes),
    /// A chunk that waits to be deleted.
    Unreferenced {
        is_uploaded: bool,
        since_ms: u64,
        digest: Bytes,
    },
    /// A version of a record, by its deadline.
    Expiry(ExpiryKey),
    /// The index up to which expiries of this layer are trimmed.
    TrimmedExpiries(LayerId),
    /// The row of the expiry index at which the thaw of this layer continues.
    ExpiryCursor(LayerId),
    /// The index of the last watermark that returned expired records in this layer, or of a page
    /// that leads up to such a watermark.
    TimeSetBack(LayerId),
    /// A version of a record.
    Record {
        layer: LayerId,
        key: Bytes,
        index: Index,
    },
    /// A range deletion.
    Range {
        layer: LayerId,
        start: Bytes,
        index: Index,
    },
    /// What the entry at an index wrote to a layer.
    Change {
        layer: LayerId,
        index: Index,
        key: Bytes,
    },
    /// A millisecond in which entries were committed, by the monotonic clock.
    Time(u64),
}

/// What expires at a deadline.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Expiring {
    Collection(CollectionId),
    Namespace(Name),
    /// What an entry in the commit history of a collection retains.
    Undo(CollectionId, Index),
    MergeOutcome(Index),
    /// A load that waits for its next run.
    Load(Index),
    Lock(LockName),
    Tag(CollectionId, Name),
}

impl Expiring {
    /// Encodes the owner of a deadline. Its tag byte is the tag of the row that expires.
    fn encode(&self) -> Vec<u8> {
        match self {
            Expiring::Collection(id) => tagged(COLLECTION, &[&id.to_be_bytes()]),
            Expiring::Undo(id, index) => tagged(LOG, &[&id.to_be_bytes(), &index.to_be_bytes()]),
            Expiring::MergeOutcome(index) => tagged(MERGE_OUTCOME, &[&index.to_be_bytes()]),
            Expiring::Load(index) => tagged(MERGE, &[&index.to_be_bytes()]),
            Expiring::Lock(name) => lock_key(name),
            Expiring::Tag(id, name) => tagged(TAG, &[&id.to_be_bytes(), name.as_str().as_bytes()]),
            Expiring::Namespace(name) => tagged(NAMESPACE, &[name.as_str().as_bytes()]),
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

const RETAINED_BY_LAYER: u8 = 1;
const RETAINED_BY_TAG: u8 = 2;
const RETAINED_BY_MERGE: u8 = 4;
const RETAINED_BY_LOG: u8 = 5;
const RETAINED_BY_MERGE_BASE: u8 = 6;

impl RetainedBy {
    /// Whether it is part of the collection's own history, and so is deleted with the collection.
    pub fn ends_with_collection(&self) -> bool {
        matches!(self, RetainedBy::Tag { .. } | RetainedBy::Log(_) | RetainedBy::MergeBase(_))
    }

    fn encode(&self) -> Vec<u8> {
        match self {
            RetainedBy::Layer(layer) => tagged(RETAINED_BY_LAYER, &[&layer.to_be_bytes()]),
            RetainedBy::Tag { collection_id, name } => {
                tagged(RETAINED_BY_TAG, &[&collection_id.to_be_bytes(), name.as_str().as_bytes()])
            }
            RetainedBy::Merge(index) => tagged(RETAINED_BY_MERGE, &[&index.to_be_bytes()]),
            RetainedBy::MergeBase(clone) => tagged(RETAINED_BY_MERGE_BASE, &[&clone.to_be_bytes()]),
            RetainedBy::Log(index) => tagged(RETAINED_BY_LOG, &[&index.to_be_bytes()]),
        }
    }
}

impl Key {
    pub fn family(&self) -> Family {
        match self {
            Key::Record { .. } => Family::Records,
            Key::Range { .. } => Family::Ranges,
            Key::Change { .. } => Family::Changes,
            Key::Time(_) => Family::Times,
            _ => Family::Meta,
        }
    }

    pub fn encode(&self) -> Vec<u8> {
        match self {
            Key::Applied => vec![APPLIED],
            Key::ConfState => vec![CONF_STATE],
            Key::Cluster => vec![CLUSTER],
            Key::Counters => vec![COUNTERS],
            Key::Scrub => vec![SCRUB],
            Key::Namespace(name) => tagged(NAMESPACE, &[name.as_str().as_bytes()]),
            Key::Collection(name) => tagged(COLLECTION, &[&full_name(name)]),
            Key::Descriptor { collection_id, index } => {
                numbered(DESCRIPTOR, *collection_id, !index)
            }
            Key::Layer(layer) => tagged(LAYER, &[&layer.to_be_bytes()]),
            // Names contain no 00, so that rows stay sorted by name.
            Key::Dropped { name, collection_id } => {
                tagged(DROPPED, &[&full_name(name), &[0], &collection_id.to_be_bytes()])
            }
            Key::Retention { layer, index, owner } => {
                tagged(RETENTION, &[&layer.to_be_bytes(), &index.to_be_bytes(), &owner.encode()])
            }
            Key::Tag { collection_id, name } => {
                tagged(TAG, &[&collection_id.to_be_bytes(), name.as_str().as_bytes()])
            }
            Key::Watermark { layer, index } => numbered(WATERMARK, *layer, *index),
            Key::Event { index, collection_id } => numbered(EVENT, *index, *collection_id),
            Key::Window { layer, end } => numbered(WINDOW, *layer, *end),
            Key::Publication { layer, id } => numbered(PUBLICATION, *layer, *id),
            Key::Arrival(layer) => tagged(ARRIVAL, &[&layer.to_be_bytes()]),
            Key::Slot(name) => tagged(SLOT, &[&full_name(name)]),
            Key::Merge(index) => tagged(MERGE, &[&index.to_be_bytes()]),
            Key::MergeOutcome(index) => tagged(MERGE_OUTCOME, &[&index.to_be_bytes()]),
            Key::KeptKeys(load, last) => tagged(KEPT_KEYS, &[&load.to_be_bytes(), last]),
            Key::MergeBase(clone) => tagged(MERGE_BASE, &[&clone.to_be_bytes()]),
            Key::BranchBase(clone) => tagged(BRANCH_BASE, &[clone.as_str().as_bytes()]),
            Key::Log { collection_id, index } => numbered(LOG, *collection_id, !index),
            Key::Deadline(owner) => tagged(DEADLINE, &[&owner.encode()]),
            Key::Due(ms, owner) => tagged(DUE, &[&ms.to_be_bytes(), &owner.encode()]),
            Key::Account(pattern) => tagged(ACCOUNT, &[pattern.to_string().as_bytes()]),
            Key::PrefixLengths => vec![PREFIX_LENGTHS],
            Key::Incoming(id) => tagged(INCOMING, &[&id.to_be_bytes()]),
            Key::Upload(name, digest) => tagged(UPLOAD, &[digest, name.as_str().as_bytes()]),
            Key::UploadOrder(ms, name, digest) => {
                tagged(UPLOAD_ORDER, &[&ms.to_be_bytes(), digest, name.as_str().as_bytes()])
            }
            Key::Remote(name) => tagged(REMOTE, &[name.as_str().as_bytes()]),
            Key::Push(target) => tagged(PUSH, &[target.to_string().as_bytes()]),
            Key::Replication(Scope { namespace, name }) => {
                let name = name.as_ref().map_or("", Name::as_str);
                tagged(REPLICATION, &[namespace.as_str().as_bytes(), &[0], name.as_bytes()])
            }
            Key::Node(node) => tagged(NODE, &[&node.0.to_be_bytes()]),
            Key::Priority(node) => tagged(PRIORITY, &[&node.0.to_be_bytes()]),
            Key::RemovedNode(node) => tagged(REMOVED_NODE, &[&node.0.to_be_bytes()]),
            Key::Pin(receiver) => tagged(PIN, &[&receiver.0.to_be_bytes()]),
            Key::Token(hash) => tagged(TOKEN, &[hash]),
            Key::Client(name) => tagged(CLIENT, &[name.as_str().as_bytes()]),
            Key::AccessToken(client, id) => of_client(ACCESS_TOKEN, client, &id.0),
            Key::Audit(part, index) => tagged(part.tag(), &[&index.to_be_bytes()]),
            Key::AuditShare(part, client) => {
                tagged(AUDIT_SHARE, &[&[part.tag()], client.as_bytes()])
            }
            Key::TokenRestriction(client, id) => of_client(TOKEN_RESTRICTION, client, &id.0),
            Key::Invitation { guest, namespace } => {
                of_client(INVITATION, guest, namespace.as_str().as_bytes())
            }
            Key::Lock(name) => lock_key(name),
            Key::LockCount(client) => tagged(LOCK_COUNT, &[client.as_str().as_bytes()]),
            Key::Session(session) => tagged(SESSION, &[&session.to_be_bytes()]),
            Key::KeyedAnswer(client, key) => of_client(KEYED_ANSWER, client, &key.to_be_bytes()),
            Key::AnswerOrder(client, number) => of_client(KEY_ORDER, client, &number.to_be_bytes()),
            Key::Backup(url) => tagged(BACKUP, &[url.as_bytes()]),
            Key::S3Secret(name) => tagged(S3_KEY, &[name.as_str().as_bytes()]),
            Key::FileStorage => vec![FILE_STORAGE],
            Key::FileStores => vec![FILE_STORES],
            Key::PrefixList(name) => tagged(PREFIX_LIST, &[name.as_str().as_bytes()]),
            Key::Pack(id) => tagged(PACK, &[&id.to_bytes()]),
            Key::PackChange(number) => tagged(PACK_CHANGE, &[&number.to_be_bytes()]),
            Key::Chunk(digest) => tagged(CHUNK, &[digest]),
            Key::ChunkList(digest) => tagged(CHUNK_LIST, &[digest]),
            Key::ChunkUse(digest, id) => tagged(CHUNK_USE, &[digest, &id.to_be_bytes()]),
            Key::Unreferenced { is_uploaded, since_ms, digest } => {
                tagged(UNREFERENCED, &[&[u8::from(*is_uploaded)], &since_ms.to_be_bytes(), digest])
            }
            Key::Record { layer, key, index } | Key::Range { layer, start: key, index } => {
                record_row(*layer, key, *index)
            }
            Key::Change { layer, index, key } => {
                [&layer.to_be_bytes()[..], &index.to_be_bytes(), key].concat()
            }
            Key::Expiry(expiry) => expiry.encode(),
            Key::TrimmedExpiries(layer) => tagged(TRIMMED_EXPIRIES, &[&layer.to_be_bytes()]),
            Key::ExpiryCursor(layer) => tagged(EXPIRY_CURSOR, &[&layer.to_be_bytes()]),
            Key::TimeSetBack(layer) => tagged(TIME_SET_BACK, &[&layer.to_be_bytes()]),
            Key::Time(monotonic_ms) => monotonic_ms.to_be_bytes().to_vec(),
        }
    }
}

/// The first key after all that begin with `prefix`, which is not all FF.
pub fn after_prefix(prefix: &[u8]) -> Vec<u8> {
    let mut end = prefix.to_vec();
    while end.pop_if(|byte| *byte == 0xff).is_some() {}
    // Layer ids count up from 1 and never reach FF..FF.
    let last = end.last_mut().expect("a prefix begins with a tag or a layer, which are not all FF");
    *last += 1;
    end
}

pub fn tagged(tag: u8, parts: &[&[u8]]) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(1 + parts.iter().map(|part| part.len()).sum::<usize>());
    bytes.push(tag);
    parts.iter().for_each(|part| bytes.extend_from_slice(part));
    bytes
}

fn numbered(tag: u8, first: u64, second: u64) -> Vec<u8> {
    tagged(tag, &[&first.to_be_bytes(), &second.to_be_bytes()])
}

/// Builds the key of a client's row: the tag, the name of the client, 00, and `rest`.
pub fn of_client(tag: u8, client: &Name, rest: &[u8]) -> Vec<u8> {
    tagged(tag, &[client.as_str().as_bytes(), &[0], rest])
}

/// Encodes the name of a collection: its namespace, 00, and its own name.
pub fn full_name(name: &CollectionName) -> Vec<u8> {
    [name.namespace.as_str().as_bytes(), &[0], name.name.as_str().as_bytes()].concat()
}

fn lock_key(name: &LockName) -> Vec<u8> {
    tagged(LOCK, &[&full_name(&name.collection), &[0], &name.key])
}
