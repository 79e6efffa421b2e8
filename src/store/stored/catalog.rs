//! Rows of namespaces and collections, and of what retains their history.

use std::time::Duration;

use bincode::{BorrowDecode, Encode};
use ratoon_model::types::{ClusterTime, CollectionId, LayerId, RunningTime, UnixTime};

use super::{Commit, CommitTime, LayerRef};

#[derive(Clone, PartialEq, Eq, Debug, Default, Encode, BorrowDecode)]
pub struct Namespace {
    pub created_index: u64,
    pub created_at: UnixTime,
    /// The namespace that this one was cloned from; None if it is not a clone.
    pub source: Option<SourceNamespace>,
    /// The clients to which the creator of this namespace has granted a permission in it.
    pub guests: Vec<String>,
    /// The index at which one of its collections was last dropped, restored or renamed; 0: never.
    pub rearranged_index: u64,
    /// The index since which the namespace is protected; 0 if it is not. See `store/protection.rs`.
    pub protected_index: u64,
}

/// The namespace that another one was cloned from.
#[derive(Clone, PartialEq, Eq, Debug, Encode, BorrowDecode)]
pub struct SourceNamespace {
    pub name: String,
    /// The index of the source's creation, which distinguishes it from later namespaces with the
    /// same name.
    pub created_index: u64,
}

/// When something expires. See `store/deadlines.rs`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, BorrowDecode)]
pub struct Deadline(pub RunningTime);

/// The collection that a name refers to now, with everything that a read needs; the name is the
/// key.
#[derive(Clone, PartialEq, Eq, Debug, Encode, BorrowDecode)]
pub struct CollectionEntry {
    pub collection_id: CollectionId,
    /// The layer of the newest descriptor.
    pub layer: LayerId,
    /// Whether that layer has range deletions.
    pub ranges: bool,
    /// The layers below it, as in the layer's own row.
    pub below: Vec<LayerRef>,
    /// The commit that readers see, if the layer is frozen. See `store/visibility/watermarks.rs`.
    pub watermark: Option<Commit>,
    /// The version under which a running merge stages rows in the layer.
    pub staged: Option<u64>,
}

/// The properties of a collection from one index on; collection id and index are the key.
#[derive(Clone, PartialEq, Eq, Debug, Encode, BorrowDecode)]
pub struct Descriptor {
    pub namespace: String,
    pub name: String,
    pub layer: LayerId,
    pub created: Commit,
    /// Whether the collection was dropped at this index.
    pub dropped: bool,
    pub origin: Option<Origin>,
}

#[derive(Clone, PartialEq, Eq, Debug, Encode, BorrowDecode)]
pub struct Settings {
    /// How long superseded versions are kept, ms.
    pub history_ms: u64,
    /// How long the entries of its commit history retain the content before and after them, ms.
    pub undo_ms: u64,
    /// The maximum size of a value, bytes.
    pub value_bytes_max: u64,
    /// Names the schema of the values, for readers; may be empty.
    pub schema_label: String,
    /// MIME type of records written without one; may be empty.
    pub content_type: String,
}

/// The source of a clone.
#[derive(Clone, PartialEq, Eq, Debug, Encode, BorrowDecode)]
pub struct Origin {
    pub collection_id: CollectionId,
    /// The clone began with the source's content at this commit.
    pub at: Commit,
}

/// A retention reference: keeps a layer readable at one index. Layer, index and owner are the key.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, BorrowDecode)]
pub struct Retention {
    /// Commit time of the index.
    pub time: CommitTime,
}

/// A named revision of a collection; collection id and tag name are the key.
#[derive(Clone, PartialEq, Eq, Debug, Default, Encode, BorrowDecode)]
pub struct Tag {
    pub at: Commit,
    /// The layer that the collection wrote to at that index.
    pub layer: LayerId,
    /// For a tag of a whole namespace, the index of that tag. `at` is earlier if the collection was
    /// frozen.
    pub namespace_index: Option<u64>,
    /// The client that created it; empty: a node.
    pub client: String,
    pub author: String,
    pub message: String,
}

/// The name under which a replication began to receive a collection that is not published yet. The
/// id of the collection is the key.
#[derive(Clone, PartialEq, Eq, Debug, Encode, BorrowDecode)]
pub struct Incoming {
    pub namespace: String,
    pub name: String,
}

/// The relation of a collection or a namespace to the cluster that it was copied from.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, BorrowDecode)]
pub struct Upstream {
    /// Whether clients may not write to the scope.
    pub is_read_only: bool,
    /// Whether new versions of existing collections are arriving.
    pub is_updating: bool,
    /// Whether the source is fenced, so that another cluster may accept the writes now.
    pub source_has_ended: bool,
    /// None: the scope has no content of the cluster that accepts the writes.
    pub content: Option<Freshness>,
}

/// How recent the content of a copy is.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, BorrowDecode)]
pub struct Freshness {
    /// The entry that has published it.
    pub index: u64,
    pub source_index: u64,
    /// When it was published here, by the assumed clock.
    pub at: ClusterTime,
    /// An upper bound of its age at that time.
    pub age_ms: u64,
    /// The Raft term in which it was published.
    pub term: u64,
}

impl Settings {
    pub fn history(&self) -> Duration {
        Duration::from_millis(self.history_ms)
    }

    pub fn undo(&self) -> Duration {
        Duration::from_millis(self.undo_ms)
    }
}
