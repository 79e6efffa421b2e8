//! The tables of packs, chunks and uploads.
//!
//! Content lives as long as a record references it, so a takeover only marks the packs that are gone.

use bincode::{BorrowDecode, Encode};
use bytes::Bytes;
use ratoon_model::pack::PackId;
use ratoon_model::proto::v1::FileStorage;
use ratoon_model::types::{ClusterTime, CollectionId, Name, Risk};
use ratoon_store::key::Key;
use ratoon_store::stored::{Charge, Encoded};
use ratoon_store::table::{AnyTable, Charges, Fate, Table};

use super::state::messages::{ChunkRow, ChunkUse, FileStores, PackRow, PrefixList};

pub const ALL: &[&dyn AnyTable] = &[
    &FILE_STORAGE,
    &FILE_STORES,
    &PREFIX_LISTS,
    &PACKS,
    &PACK_CHANGES,
    &CHUNKS,
    &CHUNK_LISTS,
    &CHUNK_USES,
    &UNREFERENCED,
    &UPLOADS,
    &UPLOAD_ORDER,
];

/// The totals of all packs.
pub const FILE_STORAGE: Table<(), FileStorage> = Table::of_messages(0x42, Fate::Kept);
pub const FILE_STORES: Table<(), FileStores> =
    Table::of_messages(0x43, Fate::Shown(Risk::FileStores, |(), stores| stores.used));
/// The S3 prefixes that get collections in a namespace and its clones.
pub const PREFIX_LISTS: Table<Name, PrefixList> = Table::of_messages(0x4f, Fate::Kept);

pub const PACKS: Table<PackId, PackRow> = Table::of_messages(0x44, Fate::Kept);
/// The journal: the id of each changed pack, by the number of the change.
pub const PACK_CHANGES: Table<u64, Encoded> = Table::of_rows(0x48, Fate::Kept);

/// By digest.
pub const CHUNKS: Table<Bytes, ChunkRow> = Table::of_messages(0x45, Fate::Kept);
/// The bytes of the chunks that are lists.
pub const CHUNK_LISTS: Table<Bytes, Encoded> = Table::of_rows(0x46, Fate::Kept);
/// How many versions in a collection reference a chunk.
pub const CHUNK_USES: Table<(ChunkDigest, CollectionId), ChunkUse> =
    Table::of_messages(0x68, Fate::Kept);
/// The two queues of chunks that wait to be deleted.
pub const UNREFERENCED: Table<Queued, Deleted> =
    Table::of_rows(0x47, Fate::Kept).charged(deletion_charges);

/// The chunks that namespaces have sent, and not used yet.
pub const UPLOADS: Table<(ChunkDigest, Name), Upload> =
    Table::of_rows(0x63, Fate::Kept).charged(upload_charges);
/// A secondary index of the uploads, by their monotonic time.
pub const UPLOAD_ORDER: Table<(ClusterTime, ChunkDigest, Name), ()> =
    Table::of_messages(0x64, Fate::Kept);

/// Whether a chunk waits as an upload, since which monotonic time, and its digest.
pub type Queued = (bool, ClusterTime, Bytes);

/// A digest that other fields of a key may follow.
pub struct ChunkDigest(pub Bytes);

impl Key for ChunkDigest {
    fn write(&self, bytes: &mut Vec<u8>) {
        self.0.write(bytes);
    }

    fn read(bytes: &mut &[u8]) -> Option<ChunkDigest> {
        <[u8; 32]>::read(bytes).map(|digest| ChunkDigest(Bytes::copy_from_slice(&digest)))
    }
}

/// A chunk that a namespace has sent, and has not used yet; namespace and digest are the key.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, BorrowDecode)]
pub struct Upload {
    pub bytes: u64,
    /// Monotonic time of the last renewal.
    pub since: ClusterTime,
}

/// Who pays for a chunk in its grace period. It is empty in the queue of uploads.
#[derive(Clone, PartialEq, Eq, Debug, Default, Encode, BorrowDecode)]
pub struct Deleted {
    pub bytes: u64,
    pub namespaces: Vec<String>,
}

ratoon_model::formats! {
    Deleted = "deleted chunk row", 1;
    Upload = "upload row", 1;
}

fn upload_charges((_, namespace): (ChunkDigest, Name), upload: Upload) -> Charges {
    vec![(namespace, Charge::of_upload(upload.bytes))]
}

fn deletion_charges(_: Queued, Deleted { bytes, namespaces }: Deleted) -> Charges {
    let charge = Charge { deleted_bytes: bytes.into(), ..Charge::default() };
    let namespaces = namespaces.iter().filter_map(|name| Name::parse("namespace", name).ok());
    namespaces.map(|namespace| (namespace, charge)).collect()
}
