//! The manifest of a snapshot: its index, and every part with its digest and chunk CRCs.
//!
//! The snapshot's id is the digest of its encoded manifest. A receiver that knows the id can
//! therefore verify the manifest, and with the manifest all data.

mod encoding;

use std::collections::BTreeSet;
use std::ops::Range;

use bytes::Bytes;
use thiserror::Error;

use crate::limits::{
    CHUNK_BYTES_MAX, CHUNK_BYTES_MIN, MANIFEST_PARTS_MAX, METADATA_BYTES_MAX, PART_NAME_BYTES_MAX,
};
use crate::{ByteRange, ClusterId, Digest, Index, SnapshotId, Term, UnixTime};

pub(crate) use encoding::count_parts;
pub use encoding::{decode_manifest, encode_manifest};

/// The version of the encodings of manifests and references.
pub const MANIFEST_FORMAT: u32 = 1;
/// Maximum length of one component of a path, which is the limit of common file systems.
const COMPONENT_BYTES_MAX: usize = 255;
/// A name from another node is cut to this many characters in errors.
const SHOWN_NAME_CHARACTERS: usize = 64;

/// Describes a snapshot. Methods that take a position panic if it is out of range.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Manifest {
    /// The Raft group that it belongs to.
    pub cluster: ClusterId,
    /// The snapshot contains all entries up to this index, and none after.
    pub index: Index,
    /// Term of that entry.
    pub term: Term,
    /// The application's own data, usually the membership at that index. At most 64 KiB.
    pub metadata: Bytes,
    /// Size of each chunk except the last of a part.
    pub chunk_bytes: u32,
    /// The files, in a fixed order.
    pub parts: Vec<Part>,
    /// When the snapshot was built, in ms since 1970, by the clock of the node that built it.
    pub created_at: UnixTime,
}

/// One file of a snapshot.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Part {
    /// A relative path with `/` as the separator; see [`is_safe_name`].
    pub name: String,
    /// Length; may be 0.
    pub bytes: u64,
    /// BLAKE3 of the content.
    pub digest: Digest,
    /// The CRC32C of each chunk.
    pub chunk_crc32c: Vec<u32>,
    /// The Unix permissions, at most `0o777`; 0: they were not recorded.
    pub mode: u32,
}

/// Length and checksums of a part, computed from its content.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Sums {
    /// Length.
    pub bytes: u64,
    /// The digest of the whole part.
    pub digest: Digest,
    /// The CRC32C of each chunk.
    pub chunk_crc32c: Vec<u32>,
}

impl Sums {
    /// The part that has these checksums, without a mode.
    pub fn into_part(self, name: impl Into<String>) -> Part {
        let Sums { bytes, digest, chunk_crc32c } = self;
        Part { name: name.into(), bytes, digest, chunk_crc32c, mode: 0 }
    }
}

/// The checksums of a file with this content.
pub fn sum_bytes(bytes: &[u8], chunk_bytes: u32) -> Sums {
    Sums {
        bytes: bytes.len() as u64,
        digest: Digest::of(bytes),
        chunk_crc32c: bytes.chunks(chunk_bytes as usize).map(crc32c::crc32c).collect(),
    }
}

/// The bytes are not a valid manifest or offer. A retry with the same bytes would fail too.
#[derive(Debug, Error, Clone, PartialEq, Eq)]
#[non_exhaustive]
#[allow(missing_docs, reason = "the messages explain the fields")]
pub enum ManifestError {
    /// Not the expected protobuf message, or an invalid field.
    #[error("malformed: {0}")]
    Malformed(String),
    /// Written by a newer version. Upgrade this node.
    #[error("format {found} is unknown to this version, which reads format {MANIFEST_FORMAT}")]
    Format { found: u32 },
    /// Over one of the [limits](crate::limits).
    #[error("{what}: {found} is over the limit of {limit}")]
    TooLarge { what: &'static str, found: u64, limit: u64 },
    /// Something that is required is missing.
    #[error("it has no content: {0}")]
    Empty(&'static str),
    /// A part has an unsafe name; see [`is_safe_name`].
    #[error("a snapshot cannot contain a file with the name {0:?}")]
    PartName(String),
    /// Two files, or a file and a directory, have one name.
    #[error("part {0} is named twice")]
    DuplicatePart(String),
    /// The size of the chunks is out of range.
    #[error("chunks of {0} bytes are outside {CHUNK_BYTES_MIN} to {CHUNK_BYTES_MAX}")]
    ChunkBytes(u32),
    /// The length of a part does not match its checksums.
    #[error("part {name} has {expected} chunks but {found} checksums")]
    ChunkCount { name: String, expected: u64, found: u64 },
    /// The length of a part does not match its digest.
    #[error("part {0} is empty but its digest is that of some content")]
    EmptyPartDigest(String),
    /// The bytes do not have the digest that the id requires. Request them from another source.
    #[error("the manifest's digest is {found}, the snapshot's id is {expected}")]
    Digest { expected: SnapshotId, found: SnapshotId },
}

impl Manifest {
    /// The sum of the lengths of all parts.
    pub fn total_bytes(&self) -> u64 {
        self.parts.iter().map(|part| part.bytes).sum()
    }

    /// The number of chunks of a part, which is a position in `parts`.
    pub fn chunks(&self, part: u32) -> u32 {
        self.parts[part as usize].chunk_crc32c.len() as u32
    }

    /// Position of the chunk that contains byte `offset` of a part.
    pub fn chunk_at(&self, offset: u64) -> u32 {
        (offset / u64::from(self.chunk_bytes)) as u32
    }

    /// First byte and length of a chunk; the last chunk of a part may be shorter.
    pub fn chunk_bounds(&self, part: u32, chunk: u32) -> (u64, u32) {
        let bytes = self.parts[part as usize].bytes;
        let offset = u64::from(chunk) * u64::from(self.chunk_bytes);
        assert!(offset < bytes, "chunk {chunk} lies past part {part}");
        (offset, (bytes - offset).min(u64::from(self.chunk_bytes)) as u32)
    }

    /// The same as a range.
    pub fn chunk_range(&self, part: u32, chunk: u32) -> Range<u64> {
        let (offset, bytes) = self.chunk_bounds(part, chunk);
        offset..offset + u64::from(bytes)
    }

    /// The disk space that copies of some parts take. Chunks of zeros are holes, and take none.
    pub fn disk_bytes(&self, is_counted: impl Fn(&Part) -> bool) -> u64 {
        let of_zeros = crc32c::crc32c(&vec![0; self.chunk_bytes as usize]);
        let without_holes = |part: &Part| {
            let holes = part.chunk_crc32c.iter().filter(|crc| **crc == of_zeros).count() as u64;
            part.bytes.saturating_sub(holes * u64::from(self.chunk_bytes))
        };
        self.parts.iter().filter(|part| is_counted(part)).map(without_holes).sum()
    }

    /// The beginning of `range` that fits in one frame. A frame never goes past the end of a chunk.
    pub fn first_frame(&self, range: ByteRange) -> ByteRange {
        let (start, length) = self.chunk_bounds(range.part, self.chunk_at(range.offset));
        let bytes = range.bytes.min(start + u64::from(length) - range.offset);
        ByteRange { bytes, ..range }
    }

    /// The checksum of a chunk.
    pub fn chunk_crc32c(&self, part: u32, chunk: u32) -> u32 {
        self.parts[part as usize].chunk_crc32c[chunk as usize]
    }

    /// The directories that the parts are in, each after its parent.
    pub fn directories(&self) -> BTreeSet<&str> {
        let mut directories = BTreeSet::new();
        self.parts.iter().for_each(|part| part.add_directories(&mut directories));
        directories
    }

    /// Checks every rule that a receiver relies on.
    ///
    /// # Errors
    ///
    /// A name is unsafe or taken twice, sizes and checksums disagree, or a limit is exceeded.
    pub fn validate(&self) -> Result<(), ManifestError> {
        if !(CHUNK_BYTES_MIN..=CHUNK_BYTES_MAX).contains(&self.chunk_bytes) {
            return Err(ManifestError::ChunkBytes(self.chunk_bytes));
        }
        bounded("metadata", self.metadata.len(), METADATA_BYTES_MAX)?;
        let mut names = BTreeSet::new();
        let mut directories = BTreeSet::new();
        for part in &self.parts {
            part.validate(self.chunk_bytes)?;
            if !names.insert(part.name.as_str()) {
                return Err(ManifestError::DuplicatePart(part.name.clone()));
            }
            part.add_directories(&mut directories);
            bounded("files and directories", names.len() + directories.len(), MANIFEST_PARTS_MAX)?;
        }
        match names.intersection(&directories).next() {
            Some(name) => Err(ManifestError::DuplicatePart((*name).to_owned())),
            None => Ok(()),
        }
    }
}

impl Part {
    /// Adds the directories above this part. Stops at the first directory that is already known, so
    /// many files in a deep directory cost little.
    fn add_directories<'a>(&'a self, directories: &mut BTreeSet<&'a str>) {
        for (end, _) in self.name.rmatch_indices('/') {
            if !directories.insert(&self.name[..end]) {
                return;
            }
        }
    }

    /// Checks the name, the length and the checksums of a part. A valid part has a checksum for
    /// every chunk, so the sum of all lengths cannot overflow.
    fn validate(&self, chunk_bytes: u32) -> Result<(), ManifestError> {
        if !is_safe_name(&self.name) {
            let shown = self.name.chars().take(SHOWN_NAME_CHARACTERS).collect();
            return Err(ManifestError::PartName(shown));
        }
        let expected = self.bytes.div_ceil(u64::from(chunk_bytes));
        let found = self.chunk_crc32c.len() as u64;
        if expected != found {
            return Err(ManifestError::ChunkCount { name: self.name.clone(), expected, found });
        }
        if self.mode > 0o777 {
            return Err(ManifestError::Malformed(format!("a part has the mode {:o}", self.mode)));
        }
        if self.bytes == 0 && self.digest != Digest::of(b"") {
            return Err(ManifestError::EmptyPartDigest(self.name.clone()));
        }
        Ok(())
    }
}

/// Whether a part may have this name: a relative path that stays inside its directory.
///
/// ```
/// use ratoon_snapshot_proto::manifest::is_safe_name;
///
/// assert!(is_safe_name("tables/.000012.sst"));
/// for name in ["", "/etc/passwd", "../a", "a/../b", "a/./b", "a//b", "a/", "a\\b", "a\nb"] {
///     assert!(!is_safe_name(name), "{name}");
/// }
/// ```
pub fn is_safe_name(name: &str) -> bool {
    let is_safe_component = |component: &str| {
        !matches!(component, "" | "." | "..") && component.len() <= COMPONENT_BYTES_MAX
    };
    name.len() <= PART_NAME_BYTES_MAX
        && !name.contains(|character: char| character == '\\' || character.is_control())
        && name.split('/').all(is_safe_component)
}

/// Checks a count against its limit.
pub fn bounded(what: &'static str, found: usize, limit: usize) -> Result<(), ManifestError> {
    if found > limit {
        return Err(ManifestError::TooLarge { what, found: found as u64, limit: limit as u64 });
    }
    Ok(())
}

pub(crate) fn fixed<const N: usize>(what: &str, bytes: &[u8]) -> Result<[u8; N], ManifestError> {
    bytes.try_into().map_err(|_| {
        ManifestError::Malformed(format!("{what} has {} bytes, expected {N}", bytes.len()))
    })
}

/// Converts an error of prost.
pub fn malformed(error: prost::DecodeError) -> ManifestError {
    ManifestError::Malformed(error.to_string())
}
