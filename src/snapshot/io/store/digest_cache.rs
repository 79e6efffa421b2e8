//! Caches the checksums of state files, so that building a snapshot reads only new files.
//!
//! An immutable file never changes, but another file can have the same name in another generation
//! of the state, or after a crash in the same generation. So an entry is valid only for the same
//! generation, name, length, inode and modification time. Losing the cache only costs time.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use ratoon_snapshot_proto::Digest;
use ratoon_snapshot_proto::digest_file::{CachedSums, decode_digest_cache, encode_digest_cache};
use ratoon_snapshot_proto::limits::MANIFEST_PARTS_MAX;
use ratoon_snapshot_proto::record::RecordError;

use super::Sums;

/// These attributes and the name of a file identify a version of the file.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct FileIdentity {
    /// Generation of the state that the file belongs to.
    pub generation: u64,
    /// Length.
    pub bytes: u64,
    /// Unique among existing files.
    pub inode: u64,
    /// Time of the last modification, ns since 1970.
    pub changed_ns: i128,
}

/// The cache of checksums, shared by all snapshot builds of a node.
#[derive(Debug, Default)]
pub struct DigestCache {
    entries: Mutex<BTreeMap<String, CachedSums>>,
    /// Files of any generation whose content changed since their checksums were computed.
    corrupt: Mutex<BTreeSet<FileIdentity>>,
}

impl DigestCache {
    /// Reads the bytes of [`encode`](Self::encode).
    pub fn decode(content: &[u8]) -> Result<Self, RecordError> {
        let entries = decode_digest_cache(content)?;
        let entries = entries.into_iter().map(|entry| (entry.name.clone(), entry)).collect();
        Ok(DigestCache { entries: Mutex::new(entries), corrupt: Mutex::default() })
    }

    /// Encodes the cache, for a file that survives a restart.
    pub fn encode(&self) -> Bytes {
        let entries: Vec<CachedSums> = self.lock().values().cloned().collect();
        encode_digest_cache(&entries)
    }

    /// The checksums of a file, if the file is unchanged.
    pub fn get(&self, name: &str, identity: FileIdentity, chunk_bytes: u32) -> Option<Sums> {
        let entries = self.lock();
        let entry = entries.get(name)?;
        let found = FileIdentity {
            generation: entry.generation,
            bytes: entry.bytes,
            inode: entry.inode,
            changed_ns: entry.changed_ns,
        };
        (found == identity && entry.chunk_bytes == chunk_bytes).then(|| Sums {
            bytes: entry.bytes,
            digest: Digest(entry.digest),
            chunk_crc32c: entry.chunk_crc32c.clone(),
        })
    }

    /// Remembers the checksums of a file.
    pub fn put(&self, name: &str, identity: FileIdentity, chunk_bytes: u32, sums: &Sums) {
        let entry = CachedSums {
            name: name.to_owned(),
            generation: identity.generation,
            bytes: identity.bytes,
            inode: identity.inode,
            changed_ns: identity.changed_ns,
            chunk_bytes,
            digest: sums.digest.0,
            chunk_crc32c: sums.chunk_crc32c.clone(),
        };
        self.lock().insert(name.to_owned(), entry);
    }

    /// Marks a file as corrupt. Checkpoints that contain it must not become snapshots, because new
    /// checksums would hide the corruption.
    pub(super) fn note_corrupt(&self, file: FileIdentity) {
        let mut corrupt = self.corrupt.lock();
        corrupt.insert(FileIdentity { generation: 0, ..file });
    }

    pub(super) fn is_corrupt(&self, file: FileIdentity) -> bool {
        let corrupt = self.corrupt.lock();
        corrupt.contains(&FileIdentity { generation: 0, ..file })
    }

    /// Removes the entries of all files that the newest checkpoint does not contain.
    pub(super) fn keep_only(&self, names: &[&str]) {
        assert!(names.len() <= MANIFEST_PARTS_MAX);
        let names: BTreeSet<&str> = names.iter().copied().collect();
        self.lock().retain(|name, _| names.contains(name.as_str()));
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, CachedSums>> {
        self.entries.lock()
    }
}
