//! Commands on namespaces and collections: settings, clones, drops, tags, leases, garbage
//! collection.

use super::{
    CloneCollection, CollectionName, CreateTag, Dependants, Index, Moment, Name, OpenLease,
    SettingsChange,
};

// Plain data without invariants, so the protobuf messages are used directly.
pub use crate::messages::internal::v1::{CopyBelow, Purge};

/// A command on a namespace.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum NamespaceCommand {
    /// Creates an empty namespace.
    Create(Name),
    /// Drops an empty namespace.
    Drop(Name),
    /// Clones all collections of a namespace, at one index, into a new namespace.
    Clone {
        source: Name,
        target: Name,
        /// A tag is refused, because it names a moment of a single collection.
        moment: Moment,
    },
}

/// A command on a collection.
#[derive(Clone, PartialEq, Debug)]
pub enum CollectionCommand {
    /// Creates an empty collection in an existing namespace.
    Create {
        name: CollectionName,
        /// Settings that differ from the defaults.
        settings: SettingsChange,
    },
    /// Changes the settings of a collection.
    Configure { name: CollectionName, settings: SettingsChange },
    /// Renames a collection, or moves it to another namespace.
    Rename {
        from: CollectionName,
        /// The new name, which must be free.
        to: CollectionName,
    },
    /// Drops a collection with all its records.
    Drop { name: CollectionName, dependants: Dependants },
    /// Restores a dropped collection, as long as its history is kept.
    Undrop {
        /// The name of the collection when it was dropped.
        name: CollectionName,
        /// Selects one of several collections that had the name; None: the one dropped last.
        collection_id: Option<u64>,
    },
    /// Removes all records of a collection.
    Truncate(CollectionName),
    /// Clones a collection.
    Clone(CloneCollection),
    /// Starts to copy the records that a clone reads through its source into the clone, in the
    /// background; or cancels this copying.
    Materialize {
        name: CollectionName,
        /// False: cancel, and remove the copies.
        wanted: bool,
    },
}

/// A command on tags and leases, which keep a moment of a collection readable.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum RetentionCommand {
    CreateTag(CreateTag),
    DropTag {
        collection: CollectionName,
        tag: Name,
    },
    OpenLease(OpenLease),
    /// Extends a lease.
    RenewLease {
        /// The id of the lease.
        lease: u64,
        /// The lease ends after this time unless it is renewed again, ms.
        ttl_ms: u64,
    },
    CloseLease(u64),
}

/// A command of the leader: a step of garbage collection, of a materialization or of a merge.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum CollectCommand {
    /// Deletes versions that are no longer readable.
    Purge(Purge),
    /// Deletes changes or commit times that are no longer needed.
    Trim(Trim),
    /// Copies records into the layer of a clone that is materialized.
    Copy(CopyBelow),
    /// Continues a merge, or the rollback of staged rows.
    Advance(crate::messages::internal::v1::AdvanceLayer),
    EndCopy {
        layer: u64,
        /// True: all copies equal their originals, so the clone stops reading through other layers.
        /// False: a copy differs from its original, and garbage collection removes the copies.
        proved: bool,
    },
}

/// Deletes data that is only needed for old indexes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Trim {
    /// Changes of a layer up to this index, inclusive.
    Changes { layer: u64, to: Index },
    /// Commit times up to this one, inclusive, except the newest of them; by the monotonic clock.
    Times { to_ms: u64 },
}
