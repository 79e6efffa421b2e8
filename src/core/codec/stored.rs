//! Values of the rows of the state database, one struct per kind of row. `state/key.rs` has the
//! keys.
//!
//! They are separate from the domain types, because a change of a stored type requires a new format
//! number. `stored_tests.rs` has the bytes of every format.

use bincode::{BorrowDecode, Encode};

use super::{DecodeError, local};
use crate::types::{self, Digest, NodeId};

pub use super::stored_changes::*;
pub use crate::types::{CommitTime, RunningTime};

pub trait Row: Encode {
    /// Name of the row in errors.
    const WHAT: &'static str;
    /// The version byte that this release writes.
    const FORMAT: u8;
}

/// A row that does not borrow from its bytes.
pub trait OwnedRow: Row + for<'a> BorrowDecode<'a, ()> {}

impl<T: Row + for<'a> BorrowDecode<'a, ()>> OwnedRow for T {}

pub fn encode<T: Row>(row: &T) -> Vec<u8> {
    local::encode(T::FORMAT, row)
}

pub fn decode<'a, T: Row + BorrowDecode<'a, ()>>(bytes: &'a [u8]) -> Result<T, DecodeError> {
    local::decode(T::WHAT, T::FORMAT, bytes)
}

macro_rules! rows {
    ($($row:ty = $what:literal, $format:literal;)*) => {
        $(impl Row for $row {
            const WHAT: &'static str = $what;
            const FORMAT: u8 = $format;
        })*
    };
}

// These formats are released. A new one needs a new feature level, and the old one must stay readable.
rows! {
    Applied = "applied row", 3;
    ConfState = "conf state row", 1;
    Cluster = "cluster row", 3;
    Counters = "counters row", 17;
    Namespace = "namespace row", 2;
    Quota = "quota row", 1;
    Account = "account row", 1;
    PrefixLengths = "prefix lengths row", 1;
    Incoming = "incoming row", 1;
    Upload = "upload row", 1;
    CollectionEntry = "collection row", 5;
    Descriptor = "descriptor row", 3;
    Layer = "layer row", 8;
    Retention = "retention row", 2;
    Tag = "tag row", 3;
    MergeBase = "merge base row", 1;
    Lease = "lease row", 2;
    Node = "node row", 3;
    AtIndex = "index row", 1;
    TimeRow = "time row", 1;
    Pin = "pin row", 1;
    Token = "token row", 4;
    Client = "client row", 1;
    AccessToken = "access token row", 1;
    AuditEntry = "audit row", 1;
    AuditShare = "audit share row", 1;
    Invitation = "invitation row", 1;
    Session = "session row", 2;
    UsedKey = "idempotency key row", 1;
    Record<'_> = "record row", 2;
    ChangeGroup<'_> = "change row", 2;
    RangeEnd = "range row", 1;
    Cut = "cut row", 1;
    CollectionEvent = "event row", 2;
    Deadline = "deadline row", 1;
    Slot = "slot row", 2;
    Encoded = "message row", 1;
}

/// How far the log has been applied.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, BorrowDecode)]
pub struct Applied {
    pub index: u64,
    pub term: u64,
    pub time: CommitTime,
    pub clock: ClockSteps,
    /// The hash of all writes so far: see `state::chained`.
    pub chain: u64,
}

/// Earlier steps of the time of day, as far as they matter later.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Encode, BorrowDecode)]
pub struct ClockSteps {
    /// Monotonic time of the last change of the difference between the clocks; 0: none.
    pub era_began_ms: u64,
    /// How far the time of day was set back. Steps ahead are a return until they add up to this.
    pub behind_ms: u64,
    /// Steps ahead that are not confirmed yet, the oldest first.
    pub unconfirmed: [UnconfirmedStep; 2],
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Encode, BorrowDecode)]
pub struct UnconfirmedStep {
    /// 0: there is none.
    pub by_ms: u64,
    /// Monotonic time of the last step that it contains.
    pub since_ms: u64,
}

/// Raft membership at the applied index; lists are sorted.
#[derive(Clone, PartialEq, Eq, Debug, Encode, BorrowDecode)]
pub struct ConfState {
    pub voters: Vec<u64>,
    pub learners: Vec<u64>,
    /// Empty unless a joint change is in progress.
    pub voters_outgoing: Vec<u64>,
    /// Become learners when the joint change ends.
    pub learners_next: Vec<u64>,
    /// Whether raft-rs leaves the joint configuration automatically.
    pub auto_leave: bool,
}

#[derive(Clone, PartialEq, Eq, Debug, Encode, BorrowDecode)]
pub struct Cluster {
    pub id: [u8; 16],
    /// By the clock of the first node.
    pub created_unix_ms: u64,
    /// See `codec::keys`.
    pub keyring: Vec<u8>,
    /// One for each restore or recovery, the oldest first.
    pub gaps: Vec<Gap>,
}

/// Indexes that the cluster has skipped. `state/epochs.rs` explains the fields.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, BorrowDecode)]
pub struct Gap {
    pub committed: u64,
    pub applied: u64,
    pub epoch: u64,
}

/// The feature level, and numbers that would otherwise have to be counted.
#[derive(Clone, PartialEq, Eq, Debug, Default, Encode, BorrowDecode)]
pub struct Counters {
    pub feature_level: u32,
    pub namespaces: u64,
    /// Without dropped ones.
    pub collections: u64,
    /// Id of the next collection or layer; never reused.
    pub next_layer: u64,
    pub leases: u64,
    /// Entries in each part of the audit, and the index of the last one that was deleted.
    pub audited: [u64; 3],
    pub audit_trimmed_to: [u64; 3],
    /// For clients with expensive writes: the monotonic time until which they have used up their rate.
    pub busy_until_ms: Vec<(String, u64)>,
    /// Stored events of collections, and the index of the last deleted one.
    pub events: u64,
    pub events_trimmed_to: u64,
    pub lag_guards: Vec<LagGuard>,
    pub quotas: u64,
    pub horizons: Horizons,
}

/// A pass over all layers, in several entries, that finds their lowest GC horizon. Monotonic times, ms.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Encode, BorrowDecode)]
pub struct Horizons {
    /// The result of the last pass. No layer needs the commit times before it.
    pub floor_ms: u64,
    /// The first layer that the running pass has not seen, and the lowest horizon before that.
    pub pass: Option<(u64, u64)>,
}

#[derive(Clone, PartialEq, Eq, Debug, Default, Encode, BorrowDecode)]
pub struct Namespace {
    pub created_index: u64,
    pub created_unix_ms: u64,
    /// None: it is not a clone.
    pub source: Option<SourceNamespace>,
    /// The clients that got a right in it from its creator.
    pub guests: Vec<String>,
    /// When one of its collections was last dropped, restored or renamed; 0: never.
    pub rearranged_index: u64,
}

/// The namespace that another one was cloned from.
#[derive(Clone, PartialEq, Eq, Debug, Encode, BorrowDecode)]
pub struct SourceNamespace {
    pub name: String,
    /// Distinguishes it from later namespaces with its name.
    pub created_index: u64,
    /// The clone has received the collections that the source had at this index.
    pub cloned_to: u64,
}

/// When something ends. See `state/deadlines.rs`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, BorrowDecode)]
pub struct Deadline(pub RunningTime);

/// A quota with its exact use; its pattern is the key. See `state/quotas`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, BorrowDecode)]
pub struct Account {
    pub bytes_max: u64,
    pub charge: Charge,
}

/// What namespaces are charged, or a change of that. Files can share content, so the sum of their sizes
/// can exceed 64 bits.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Encode, BorrowDecode)]
pub struct Charge {
    pub stored_bytes: i128,
    pub uploaded_bytes: i128,
}

/// The lengths of the prefixes that have an account, ascending.
#[derive(Clone, PartialEq, Eq, Debug, Default, Encode, BorrowDecode)]
pub struct PrefixLengths(pub Vec<u8>);

/// The name under which a link began to receive a collection that it has not published; its id is the key.
#[derive(Clone, PartialEq, Eq, Debug, Encode, BorrowDecode)]
pub struct Incoming {
    pub namespace: String,
    pub name: String,
}

/// A chunk that a namespace has sent, and has not used yet; namespace and digest are the key.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, BorrowDecode)]
pub struct Upload {
    pub bytes: u64,
    /// Monotonic time of the last renewal.
    pub since_ms: u64,
}

/// The limit of a namespace below feature level 3; its name is the key. The times are monotonic.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Encode, BorrowDecode)]
pub struct Quota {
    pub bytes_max: u64,
    /// An upper bound of what the namespace stores: the last count, plus all that was written since.
    pub used_bytes: u64,
    pub counted_ms: u64,
    /// Uploaded content that no record names yet, and the time of the last upload.
    pub uploaded_bytes: u64,
    pub uploaded_ms: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Encode, BorrowDecode)]
pub struct Commit {
    pub index: u64,
    pub time: CommitTime,
}

/// The collection that a name refers to now, with everything that a read needs; the name is the
/// key.
#[derive(Clone, PartialEq, Eq, Debug, Encode, BorrowDecode)]
pub struct CollectionEntry {
    pub collection_id: u64,
    /// The layer of the newest descriptor.
    pub layer: u64,
    /// Whether that layer has range deletions.
    pub ranges: bool,
    /// The layers below it, as in the layer's own row.
    pub below: Vec<LayerRef>,
    /// What readers see, if the layer is frozen.
    pub cut: Option<Commit>,
    /// The version that a running merge stages in it.
    pub staged: Option<u64>,
}

/// The properties of a collection from one index on; collection id and index are the key.
#[derive(Clone, PartialEq, Eq, Debug, Encode, BorrowDecode)]
pub struct Descriptor {
    pub namespace: String,
    pub name: String,
    pub layer: u64,
    pub created: Commit,
    /// Whether the collection was dropped at this index.
    pub dropped: bool,
    pub origin: Option<Origin>,
}

#[derive(Clone, PartialEq, Eq, Debug, Encode, BorrowDecode)]
pub struct Settings {
    /// How long superseded versions are kept, ms.
    pub history_ms: u64,
    /// How long the entries of its log keep the content before and after them, ms.
    pub undo_ms: u64,
    /// Largest value.
    pub value_bytes_max: u64,
    /// For readers; may be empty.
    pub schema_label: String,
    /// MIME type of records written without one; may be empty.
    pub content_type: String,
}

/// The source of a clone.
#[derive(Clone, PartialEq, Eq, Debug, Encode, BorrowDecode)]
pub struct Origin {
    pub collection_id: u64,
    /// The clone began with the source's content at this commit.
    pub at: Commit,
}

/// Where the records of a collection are stored; the layer id is the key. A truncated collection
/// continues in a new layer.
#[derive(Clone, PartialEq, Eq, Debug, Encode, BorrowDecode)]
pub struct Layer {
    /// The collection that writes, or wrote, to it.
    pub collection_id: u64,
    /// Layers that a read continues in when this one has no version of a key, nearest first.
    pub below: Vec<LayerRef>,
    /// Nothing is written to it from this index on, because its collection was dropped or
    /// truncated.
    pub closed_at: Option<u64>,
    pub settings: Settings,
    /// Content of the collection when the layer was last written to.
    pub counts: Counts,
    /// Content of the layer itself.
    pub stored: LayerStored,
    /// A read below this index needs a retention reference at exactly its index. Never moves back.
    pub gc_horizon: Commit,
    /// Monotonic time at which the last pass of garbage collection began; 0: there was none.
    pub passed_ms: u64,
    /// The pass of garbage collection under way.
    pub pass: Option<Pass>,
    /// Progress of a materialization.
    pub copies: Copies,
    pub retentions: u64,
    pub changes: ChangeLog,
    pub frozen: Option<Frozen>,
    pub staging: Option<Staging>,
}

impl Layer {
    /// The counts without staged rows.
    pub fn published_counts(&self) -> Counts {
        self.frozen.and_then(|frozen| frozen.published_counts).unwrap_or(self.counts)
    }

    /// Garbage collection is removing the whole layer: no new reader or retention reference may use
    /// it.
    pub fn is_being_removed(&self) -> bool {
        self.pass.as_ref().is_some_and(|pass| pass.everything)
    }

    /// The layer was closed before the GC horizon: a dropped collection cannot be restored, and
    /// only retention references keep content.
    pub fn is_out_of_history(&self) -> bool {
        self.is_being_removed()
            || self.closed_at.is_some_and(|closed_at| closed_at <= self.gc_horizon.index)
    }

    /// Records are being copied from the layers below.
    pub fn is_copying(&self) -> bool {
        self.copies.wanted && self.closed_at.is_none()
    }

    /// The highest version that a copy can have; the layer's own writes are newer. 0: nothing to
    /// copy.
    pub fn copies_to(&self) -> u64 {
        self.below.first().map_or(0, |nearest| nearest.max_version)
    }
}

/// Records copied into a layer from those below it.
#[derive(Clone, PartialEq, Eq, Debug, Encode, BorrowDecode)]
pub struct Copies {
    /// Whether to continue until everything is copied. Otherwise a garbage collection pass removes
    /// the copies.
    pub wanted: bool,
    /// Everything was copied: the copies count like the layer's own writes, and reads no longer use
    /// the layers below.
    pub complete: bool,
    /// First user key of the range that was copied last.
    pub last_from: Vec<u8>,
    /// First user key that is left to copy; None: all keys are copied.
    pub next_key: Option<Vec<u8>>,
    /// Copies in the layer; 0 once they are complete.
    pub records: u64,
    pub bytes: u64,
}

impl Copies {
    /// The layer may contain copies.
    pub fn have_begun(&self) -> bool {
        self.next_key.as_ref().is_none_or(|next| !next.is_empty())
    }
}

impl Default for Copies {
    fn default() -> Self {
        let next_key = Some(Vec::new());
        Copies {
            wanted: false,
            complete: false,
            last_from: Vec::new(),
            next_key,
            records: 0,
            bytes: 0,
        }
    }
}

/// A layer as a read sees it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, BorrowDecode)]
pub struct LayerRef {
    pub layer: u64,
    /// Newer versions are invisible.
    pub max_version: u64,
    /// So is this one, which a merge had staged and not yet published.
    pub hidden: Option<u64>,
    /// Added to the expiry of its records. A clone of an earlier moment gives each record the time
    /// to live that it had left at that moment.
    pub shift: RunningTime,
    /// Whether the layer has range deletions.
    pub ranges: bool,
}

impl LayerRef {
    /// The expiry of one of the layer's records as this reader sees it.
    pub fn shifted(&self, expires: Option<RunningTime>) -> Option<RunningTime> {
        expires.map(|deadline| deadline.after(self.shift))
    }
}

/// Number and size of a collection's records.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Encode, BorrowDecode)]
pub struct Counts {
    /// Keys whose newest version is a value, expired or not.
    pub records: u64,
    pub bytes: u64,
    /// The counts are estimates: a range was deleted, or the clone began at an earlier index.
    pub inexact: bool,
}

/// Content of a layer itself.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Encode, BorrowDecode)]
pub struct LayerStored {
    /// Versions of records.
    pub versions: u64,
    pub bytes: u64,
    /// The content that these versions name if they are files, whether it is shared or not.
    pub file_bytes: u64,
    pub ranges: u64,
    /// Index of the first write, or of the last copy of a materialized clone. A clone as of an
    /// earlier index skips the layer. 0: the layer is empty.
    pub first_write: u64,
    /// Superseded versions and tombstones that a pass may remove; an estimate.
    pub superseded: u64,
    /// Versions that the last pass kept because of a retention reference. They count as
    /// `superseded` again once a reference is released.
    pub retained: u64,
    /// Earliest expiry of its records, or a time in the past if another pass may delete more.
    pub next_expiry: Option<RunningTime>,
    /// It has ever had a record with an expiry.
    pub has_expiry: bool,
}

/// A pass of garbage collection over a layer.
#[derive(Clone, PartialEq, Eq, Debug, Encode, BorrowDecode)]
pub struct Pass {
    /// Index of the entry that began it.
    pub began_at: u64,
    /// The lowest index retained when it began; no lower one can be added.
    pub lowest_retained: u64,
    /// First user key that is left to process.
    pub next_key: Vec<u8>,
    /// Versions of that key above this index are done; 0: none.
    pub next_above: u64,
    /// The layer is dead: everything is removed.
    pub everything: bool,
    /// A step has run while the layer had staged rows.
    pub met_staging: bool,
    /// Earliest expiry of what it has kept.
    pub next_expiry: Option<RunningTime>,
    /// Superseded versions kept so far because they are above the GC horizon.
    pub deferred: u64,
    /// Superseded versions kept so far because of a retention reference.
    pub retained: u64,
}

/// A retention reference: keeps a layer readable at one index. Layer, index and owner are the key.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, BorrowDecode)]
pub struct Retention {
    /// Commit time of the index.
    pub time: CommitTime,
}

/// A named moment of a collection; collection id and tag name are the key.
#[derive(Clone, PartialEq, Eq, Debug, Default, Encode, BorrowDecode)]
pub struct Tag {
    pub at: Commit,
    /// The layer that the collection wrote to at that index.
    pub layer: u64,
    /// For a tag of the whole namespace, its index. A frozen collection shows an earlier one.
    pub namespace_index: Option<u64>,
    /// The client that created it; empty: a node.
    pub client: String,
    pub author: String,
    pub message: String,
}

/// What a clone and its source had in common after their last merge or update; the clone's id is the key.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, BorrowDecode)]
pub struct MergeBase {
    /// The collection that the clone is merged into.
    pub source_id: u64,
    /// The side that was taken: a layer of the clone after a merge, and one of the source after an update.
    pub layer: u64,
    pub at: Commit,
    /// The clone contains the base from this index on.
    pub since: u64,
}

/// A moment of a collection kept readable for a client; its id is the key.
#[derive(Clone, PartialEq, Eq, Debug, Encode, BorrowDecode)]
pub struct Lease {
    pub collection_id: u64,
    pub index: u64,
    /// The layer that the collection wrote to at that index.
    pub layer: u64,
    /// When it ends unless renewed.
    pub expires: RunningTime,
    /// It also ends once the layer has grown by more bytes than this.
    pub bytes_max: u64,
    /// Size of the layer when the lease was opened, bytes.
    pub bytes_then: u64,
    /// The client that opened it; empty: a node.
    pub client: String,
}

/// An enrolled node; its id is the key.
#[derive(Clone, PartialEq, Eq, Debug, Encode, BorrowDecode)]
pub struct Node {
    /// Raft endpoint.
    pub raft: String,
    /// Bulk endpoint.
    pub bulk: String,
    /// Client API.
    pub api: String,
    /// Version of the three addresses.
    pub version: u64,
    /// Promoted by hand only.
    pub learner: bool,
    pub lacks_packs: bool,
}

/// The index of the removal of a node, of the drop of a collection, of an upgrade, or of the start of a window.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, BorrowDecode)]
pub struct AtIndex {
    pub index: u64,
}

/// The last entry committed in one millisecond, which is the key, by the monotonic clock. There is
/// a row for nearly every entry, so the times of day are stored as differences, which are usually 0.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, BorrowDecode)]
pub struct TimeRow {
    pub index: u64,
    /// Time of day minus monotonic time. Constant since `era_began_ms`.
    pub ahead_ms: i64,
    /// Assumed time minus monotonic time.
    pub assumed_ahead_ms: i64,
    pub era_began_ms: u64,
}

/// A log and snapshot pin; its receiver is the key.
#[derive(Clone, PartialEq, Eq, Debug, Encode, BorrowDecode)]
pub struct Pin {
    /// Entries above it are kept.
    pub index: u64,
    /// Snapshot id and its source.
    pub snapshot: Option<([u8; 32], u64)>,
    /// Monotonic time of the last renewal.
    pub renewed_ms: u64,
}

/// A join token; the hash of its secret is the key.
#[derive(Clone, PartialEq, Eq, Debug, Encode, BorrowDecode)]
pub struct Token {
    /// It is refused from this monotonic time on ...
    pub expires_ms: u64,
    /// ... and from this time of day on.
    pub expires_unix_ms: u64,
    /// Nodes that join with it are promoted by hand only.
    pub learner: bool,
    /// The node that joined with it.
    pub used_by: Option<u64>,
    /// Only a node that advertises this host may join with it; empty: any node.
    pub host: String,
    /// The client that created it; empty: a node.
    pub client: String,
}

/// A client that may use the cluster; its name is the key.
#[derive(Clone, PartialEq, Eq, Debug, Encode, BorrowDecode)]
pub struct Client {
    /// Hash of its public key.
    pub key: [u8; 32],
    /// As text, sorted.
    pub grants: Vec<String>,
    pub disabled: bool,
}

/// An access token; its client and its id are the key.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, BorrowDecode)]
pub struct AccessToken {
    pub hash: [u8; 32],
    pub expires: CommitTime,
}

/// An administrative change; its index is the key.
#[derive(Clone, PartialEq, Eq, Debug, Encode, BorrowDecode)]
pub struct AuditEntry {
    /// Commit time, ms since 1970.
    pub unix_ms: u64,
    /// The client that made it; empty: a node.
    pub client: String,
    /// For people, like `drop collection`.
    pub action: String,
    /// What was changed.
    pub object: String,
}

/// The entries of one client in one part of the audit; part and client are the key.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, BorrowDecode)]
pub struct AuditShare {
    /// Never 0.
    pub entries: u64,
    /// None of them has a lower index.
    pub from: u64,
}

/// The permission of a guest in a clone; client and namespace are the key.
#[derive(Clone, PartialEq, Eq, Debug, Encode, BorrowDecode)]
pub struct Invitation {
    /// As in a grant.
    pub right: String,
}

/// A client session; its id is the key.
#[derive(Clone, PartialEq, Eq, Debug, Encode, BorrowDecode)]
pub struct Session {
    /// The client that opened it; empty: a node.
    pub client: String,
    /// Index of the last entry that named it.
    pub last_use: u64,
    /// Sequence of the last command executed; 0 before the first.
    pub sequence: u64,
    /// The answer to that command.
    pub outcome: Option<Answer>,
}

/// An idempotency key; its client and its number are the key of the row.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, BorrowDecode)]
pub struct UsedKey(pub u64);

/// The answer to a command.
#[derive(Clone, PartialEq, Eq, Debug, Encode, BorrowDecode)]
pub struct Answer {
    /// Index at which the command was executed.
    pub index: u64,
    /// The beginning of the command's digest, which distinguishes it from others.
    pub command: [u8; 16],
    pub outcome: Outcome,
}

/// The result of a command.
#[derive(Clone, PartialEq, Eq, Debug, Encode, BorrowDecode)]
pub enum Outcome {
    Done,
    Written {
        /// Number of writes.
        count: u32,
        /// One bit per write, lowest first.
        existed: Vec<u8>,
    },
    Session(u64),
    Node(u64),
    CollectionCreated {
        collection_id: u64,
        /// Commit time.
        created_unix_ms: u64,
    },
    Failed {
        /// Name of its code.
        code: String,
        /// 0 never, 1 later, 2 unknown.
        retry: u8,
        message: String,
        hint: String,
    },
    Collections {
        count: u64,
        index: u64,
    },
    Moment {
        lease: u64,
        index: u64,
        time_unix_ms: u64,
    },
    Purged {
        rows: u64,
        bytes: u64,
        /// The pass is over.
        done: bool,
    },
    ClockConfirmed(u64),
    Started,
    /// `Written`, for a batch with increments.
    Incremented {
        count: u32,
        existed: Vec<u8>,
        sums: Vec<i64>,
    },
}

/// One version of one record; layer, key and index are the key.
#[derive(Clone, PartialEq, Eq, Debug, Encode, BorrowDecode)]
pub enum Record<'a> {
    /// Deleted at this version.
    Tombstone,
    Value {
        /// From then on it counts as deleted.
        expires: Option<RunningTime>,
        /// MIME type or empty.
        content_type: &'a str,
        value: &'a [u8],
    },
}

impl Record<'_> {
    pub fn value_bytes(&self) -> usize {
        match self {
            Record::Tombstone => 0,
            Record::Value { value, .. } => value.len(),
        }
    }
}

/// A range tombstone; layer, start and index are the key.
#[derive(Clone, PartialEq, Eq, Debug, Encode, BorrowDecode)]
pub struct RangeEnd {
    /// Key after the last one deleted; None: all keys from the start on.
    pub key: Option<Vec<u8>>,
}

/// Equal changes of one version; layer, index and the last user key are the key. See `state/change_log.rs`.
#[derive(Clone, PartialEq, Eq, Debug, Encode, BorrowDecode)]
pub struct ChangeGroup<'a> {
    pub change: Change,
    /// Sorted.
    pub earlier_keys: Vec<&'a [u8]>,
}

/// What a write did.
#[derive(Clone, PartialEq, Eq, Debug, Encode, BorrowDecode)]
pub enum Change {
    /// Stored a value.
    Put,
    /// Wrote a tombstone.
    Delete,
    /// Deleted a range that begins at the key.
    DeleteRange {
        /// Key after the last one; None: to the end.
        end: Option<Vec<u8>>,
    },
}

impl From<&types::ConfState> for ConfState {
    fn from(conf_state: &types::ConfState) -> Self {
        ConfState {
            voters: conf_state.voters.clone(),
            learners: conf_state.learners.clone(),
            voters_outgoing: conf_state.voters_outgoing.clone(),
            learners_next: conf_state.learners_next.clone(),
            auto_leave: conf_state.auto_leave,
        }
    }
}

impl From<ConfState> for types::ConfState {
    fn from(row: ConfState) -> Self {
        types::ConfState {
            voters: row.voters,
            learners: row.learners,
            voters_outgoing: row.voters_outgoing,
            learners_next: row.learners_next,
            auto_leave: row.auto_leave,
        }
    }
}

impl From<&types::Node> for Node {
    fn from(node: &types::Node) -> Self {
        let types::Addresses { raft, bulk, api, version } = node.addresses.clone();
        Node { raft, bulk, api, version, learner: node.learner, lacks_packs: node.lacks_packs }
    }
}

impl Node {
    /// Converts the row whose key is `id`.
    pub fn into_node(self, id: NodeId) -> types::Node {
        let Node { raft, bulk, api, version, learner, lacks_packs } = self;
        types::Node {
            id,
            addresses: types::Addresses { raft, bulk, api, version },
            learner,
            lacks_packs,
        }
    }
}

impl From<&types::Pin> for Pin {
    fn from(pin: &types::Pin) -> Self {
        Pin {
            index: pin.index,
            snapshot: pin.snapshot.map(|(id, source)| (id.0, source.0)),
            renewed_ms: pin.renewed_ms,
        }
    }
}

impl Pin {
    /// Converts the row whose key is `receiver`.
    pub fn into_pin(self, receiver: NodeId) -> types::Pin {
        types::Pin {
            receiver,
            index: self.index,
            snapshot: self.snapshot.map(|(id, source)| (Digest(id), NodeId(source))),
            renewed_ms: self.renewed_ms,
        }
    }
}

impl From<&types::RegisteredClient> for Client {
    fn from(client: &types::RegisteredClient) -> Self {
        Client { key: client.key, grants: client.grants.to_texts(), disabled: client.disabled }
    }
}

impl Client {
    /// Converts the row whose key is `name`.
    pub fn into_client(self, name: types::Name) -> Result<types::RegisteredClient, DecodeError> {
        let Client { key, grants, disabled } = self;
        let client = types::RegisteredClient::new(name, key, types::Grants::parse(&grants)?);
        Ok(types::RegisteredClient { disabled, ..client })
    }
}

#[cfg(test)]
#[path = "stored_tests.rs"]
mod tests;
