//! Where finished snapshots are kept. Set [`Config::store`](crate::Config::store) to choose one.
//!
//! | store | survives | a restore |
//! |---|---|---|
//! | [`DiskSnapshotStore`], the default | a crash | links or copies its files |
//! | [`MemorySnapshotStore`] | nothing | writes its files |
//! | `ObjectSnapshotStore` | the loss of the node | downloads its files |
//!
//! With every store, snapshots are built and pulled on the local disk.

#[cfg(feature = "object-store")]
mod bucket;
#[cfg(feature = "object-store")]
mod bucket_source;

#[cfg(feature = "object-store")]
pub use bucket::ObjectSnapshotStore;
#[doc(inline)]
pub use ratoon_snapshot_io::store::{
    DiskSnapshotStore, MemorySnapshotStore, PartReader, SnapshotStore, StoredManifest,
};
