//! Files: records whose content is a tree of chunks. docs/internals/packs.md explains the design.
//!
//! The functions here are asynchronous, but need no runtime: all IO goes through traits, which clients,
//! nodes and the simulation implement.

mod chunker;
pub mod compression;
mod meter;
mod partial;
mod pieces;
mod reader;
#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests;
mod upload;
mod walk;
mod writer;

use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use data_encoding::HEXLOWER;
use futures::future::BoxFuture;
use md5::{Digest as _, Md5};
use prost::Message;

use crate::limits::{
    CONTENT_TYPE_BYTES_MAX, FILE_BYTES_MAX, FILE_CHUNK_BYTES_MAX, FILE_INLINE_BYTES_MAX,
    FILE_METADATA_BYTES_MAX, LIST_BYTES_MAX, LIST_CHUNKS_MAX, ROOT_CHUNKS_MAX,
};
use crate::types::{Action, Code, Digest, Failure, Record};
use crate::v1::{ChunkList, S3Checksum};

pub use crate::v1::{ChunkRef, File};
pub use meter::{Meter, Progress};
pub use partial::{PartialError, Partials, Piece};
pub use pieces::{Assembly, chunk_pieces, corrupt_content, digest_from, pieces};
pub use reader::FileReader;
pub use upload::Upload;
pub use walk::ChunkWalk;
pub use writer::{FileWriter, concatenate};

/// The content type of a record that is a file.
pub const FILE_TYPE: &str = "application/vnd.ratoon.file";
/// A file from an S3 multipart upload keeps the upload's id in this header, which downloads do not
/// return.
pub const UPLOAD_ID_HEADER: &str = "upload-id";
const LIST_CONTEXT: &str = "ratoon chunk list 1";
const FILE_VALUE_BYTES_MAX: usize = 2 * FILE_INLINE_BYTES_MAX;
const LIST_LEVELS_MAX: u32 = 24;

/// A chunk whose reference was computed from its bytes.
#[derive(Clone, PartialEq, Debug)]
#[non_exhaustive]
pub struct Chunk {
    pub reference: ChunkRef,
    pub bytes: Bytes,
}

#[async_trait]
pub trait ChunkSource: Send + Sync {
    /// Reads and verifies a prefix of `wanted`, of at least one chunk.
    async fn read(&self, wanted: &[ChunkRef]) -> Result<Vec<Chunk>, Failure>;
}

#[async_trait]
pub trait ChunkSink: Send + Sync {
    /// Returns for each chunk whether the sink lacks it. The sink retains the chunks that it has as
    /// if they had just been stored.
    async fn missing(&self, chunks: &[ChunkRef]) -> Result<Vec<bool>, Failure>;

    /// Extends the retention of the chunks, like `missing`, but returns nothing. That may be
    /// cheaper than checking that their bytes exist.
    async fn renew(&self, chunks: &[ChunkRef]) -> Result<(), Failure> {
        self.missing(chunks).await.map(drop)
    }

    /// Stores chunks durably. The work goes on while the result is not polled.
    fn store(&self, chunks: Vec<Chunk>) -> BoxFuture<'static, Result<(), Failure>>;

    /// A monotonic clock, by which an upload renews its chunks.
    fn elapsed(&self) -> Duration;
}

fn malformed(problem: impl std::fmt::Display) -> Failure {
    Failure::new(Code::InvalidArgument, format!("the file is malformed: {problem}"))
        .hint("`ratoon put --file` writes files")
}

/// The sum of the sizes, if the references are valid.
fn total_size(chunks: &[ChunkRef], count_max: usize) -> Result<u64, Failure> {
    let is_valid = |it: &ChunkRef| {
        it.digest.len() == size_of::<Digest>() && it.size > 0 && it.level <= LIST_LEVELS_MAX
    };
    match content_bytes(chunks) {
        size @ ..=FILE_BYTES_MAX if chunks.len() <= count_max && chunks.iter().all(is_valid) => {
            Ok(size)
        }
        _ => Err(malformed("it has too many chunks, or an invalid one")),
    }
}

pub fn digest_of(bytes: &[u8]) -> Bytes {
    Bytes::copy_from_slice(&Digest::of(bytes).0)
}

impl ChunkRef {
    pub fn is_list(&self) -> bool {
        self.level > 0
    }

    /// An upper bound on the size of the chunk itself. For a list, that is not the size of the
    /// content below it.
    pub fn bytes_max(&self) -> u64 {
        if self.is_list() {
            LIST_BYTES_MAX as u64
        } else {
            self.size.min(FILE_CHUNK_BYTES_MAX as u64)
        }
    }

    /// Returns the chunk if `bytes` match this reference, otherwise `None`.
    pub fn verify(&self, bytes: Bytes) -> Option<Chunk> {
        Chunk::new(bytes, self.is_list()).ok().filter(|chunk| chunk.reference == *self)
    }
}

/// The total size of the file content that these chunks cover, including everything below lists.
pub fn content_bytes(chunks: &[ChunkRef]) -> u64 {
    chunks.iter().fold(0, |sum, chunk| sum.saturating_add(chunk.size))
}

/// The longest prefix of `chunks` that fits into `bytes_max`, but at least one chunk.
pub fn first_chunks(chunks: &[ChunkRef], bytes_max: u64) -> &[ChunkRef] {
    let mut bytes = 0;
    let fitting = chunks.iter().take(LIST_CHUNKS_MAX).take_while(|chunk| {
        bytes += chunk.bytes_max();
        bytes <= bytes_max
    });
    &chunks[..fitting.count().max(1).min(chunks.len())]
}

impl Chunk {
    pub fn new(bytes: Bytes, is_list: bool) -> Result<Chunk, Failure> {
        let bytes_max = if is_list { LIST_BYTES_MAX } else { FILE_CHUNK_BYTES_MAX };
        if !(1..=bytes_max).contains(&bytes.len()) {
            return Err(malformed(format!("a chunk must have 1 to {bytes_max} bytes")));
        }
        let reference = if is_list {
            let chunks = ChunkList::decode(bytes.clone()).map_err(malformed)?.chunks;
            let size = total_size(&chunks, LIST_CHUNKS_MAX)?;
            let level = chunks
                .iter()
                .map(|it| it.level + 1)
                .max()
                .ok_or_else(|| malformed("a list is empty"))?;
            ChunkRef {
                digest: blake3::derive_key(LIST_CONTEXT, &bytes).to_vec().into(),
                size,
                level,
            }
        } else {
            ChunkRef { digest: digest_of(&bytes), size: bytes.len() as u64, level: 0 }
        };
        Ok(Chunk { reference, bytes })
    }

    /// Builds a chunk from received bytes. Fails unless they match the digest that the sender has
    /// stated.
    pub fn received(digest: Digest, bytes: Bytes, is_list: bool) -> Result<Chunk, Failure> {
        // A corrupt list would count as malformed, and not be sent again.
        if is_list && blake3::derive_key(LIST_CONTEXT, &bytes) != digest.0 {
            return Err(corrupt_content());
        }
        let chunk = Chunk::new(bytes, is_list)?;
        if chunk.reference.digest == digest.0[..] { Ok(chunk) } else { Err(corrupt_content()) }
    }

    /// The chunks that a list references. Empty for a chunk of content.
    pub fn children(&self) -> Vec<ChunkRef> {
        if !self.reference.is_list() {
            return Vec::new();
        }
        ChunkList::decode(self.bytes.clone()).expect("`new` has decoded it").chunks
    }
}

impl File {
    /// Decodes and validates the value of a record.
    pub fn parse(value: &[u8]) -> Result<File, Failure> {
        if value.len() > FILE_VALUE_BYTES_MAX {
            return Err(malformed("its description is too large"));
        }
        let file = File::decode(value).map_err(malformed)?;
        file.validate().map(|()| file)
    }

    pub fn validate(&self) -> Result<(), Failure> {
        let pairs = self.metadata.iter().chain(&self.headers);
        if pairs.map(|(name, value)| name.len() + value.len()).sum::<usize>()
            > FILE_METADATA_BYTES_MAX
            || self.content_type.len().max(self.etag.len()) > CONTENT_TYPE_BYTES_MAX
        {
            let message = format!(
                "a file has at most {FILE_METADATA_BYTES_MAX} bytes of metadata, and a \
                content type of {CONTENT_TYPE_BYTES_MAX}"
            );
            return Err(Failure::new(Code::InvalidArgument, message));
        }
        let is_valid = self.size
            == total_size(&self.chunks, ROOT_CHUNKS_MAX)? + self.inline.len() as u64
            && self.inline.len() <= if self.chunks.is_empty() { FILE_INLINE_BYTES_MAX } else { 0 }
            && matches!((self.blake3.len(), self.md5.len()), (0 | 32, 0 | 16));
        if is_valid { Ok(()) } else { Err(malformed("its size or a digest has a wrong length")) }
    }

    /// A record as a file. The value of a plain record is its inline content, whatever its size.
    pub fn of(record: &Record) -> Result<File, Failure> {
        if record.content_type == FILE_TYPE {
            return File::parse(&record.value);
        }
        Ok(File {
            size: record.value.len() as u64,
            blake3: digest_of(&record.value),
            md5: Md5::digest(&record.value).to_vec().into(),
            content_type: record.content_type.clone(),
            inline: record.value.clone(),
            ..File::default()
        })
    }

    /// The action that writes this file. Store its chunks first.
    pub fn put(&self) -> Action {
        Action::put(self.encode_to_vec(), FILE_TYPE)
    }

    /// Whether both have the same content and metadata, whenever and by whichever upload they were written.
    /// It compares the chunks, because a writer may state any digest of the whole.
    pub fn is_equal_to(&self, other: &File) -> bool {
        let compared = |file: &File| {
            let mut file = File { modified_unix_ms: 0, checksum: None, ..file.clone() };
            file.headers.remove(UPLOAD_ID_HEADER);
            file
        };
        compared(self) == compared(other)
    }

    pub fn without_content(self) -> File {
        let checksum = self.checksum.map(|it| S3Checksum { parts: Vec::new(), ..it });
        File { inline: Bytes::new(), chunks: Vec::new(), part_sizes: Vec::new(), checksum, ..self }
    }

    /// The file's ETag, without quotes.
    pub fn entity_tag(&self) -> String {
        if self.etag.is_empty() { HEXLOWER.encode(&self.md5) } else { self.etag.clone() }
    }
}

impl Record {
    /// The file that this record holds; `None` if it is a plain record.
    pub fn file(&self) -> Option<File> {
        (self.content_type == FILE_TYPE).then(|| File::parse(&self.value).ok())?
    }

    /// The size of the record's value, or of the file's content if the record is a file.
    pub fn content_bytes(&self) -> u64 {
        self.file().map_or(self.value.len() as u64, |file| file.size)
    }
}

/// The chunks that the value of a record references.
pub fn chunks_of(content_type: &str, value: &[u8]) -> Result<Vec<ChunkRef>, Failure> {
    if content_type == FILE_TYPE { Ok(File::parse(value)?.chunks) } else { Ok(Vec::new()) }
}

/// The name of the collection, in each namespace, that holds the parts of unfinished S3 uploads.
pub const UPLOADS_COLLECTION: &str = "s3.uploads";
