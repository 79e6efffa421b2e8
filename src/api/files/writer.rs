//! Cuts a file into chunks, and these into lists. Both are cut where the content says so, so that an
//! insertion changes only the chunks and lists around it.

use bytes::Bytes;
use md5::{Digest as _, Md5};
use prost::Message;

use super::chunker::Chunker;
use super::md5_group::{Md5Group, Md5Hasher};
use super::{Chunk, ChunkRef, File, Upload};
use crate::limits::{KIB, LIST_CHUNKS_MAX, ROOT_CHUNKS_MAX};
use crate::types::Failure;
use crate::v1::ChunkList;

/// The chunks that are in no list yet. Those of the first row come last in the file.
#[derive(Default)]
struct Tree(Vec<Vec<ChunkRef>>);

impl Tree {
    async fn push(&mut self, upload: &mut Upload, mut chunk: ChunkRef) -> Result<(), Failure> {
        let average = (upload.chunk_bytes / KIB).max(4);
        for depth in 0.. {
            self.0.resize_with(self.0.len().max(depth + 1), Vec::new);
            let row = &mut self.0[depth];
            let is_end = usize::from(chunk.digest[0]) % average == 0;
            row.push(chunk);
            if row.len() < if is_end { (average / 16).max(2) } else { LIST_CHUNKS_MAX } {
                break;
            }
            chunk = add_list(upload, std::mem::take(row)).await?;
        }
        upload.renew(|| self.0.concat()).await;
        Ok(())
    }

    async fn finish(self, upload: &mut Upload) -> Result<Vec<ChunkRef>, Failure> {
        let mut root = Vec::new();
        for row in self.0 {
            if row.len() + root.len() > LIST_CHUNKS_MAX {
                root = vec![add_list(upload, root).await?];
            }
            root = [row, root].concat();
        }
        Ok(if root.len() > ROOT_CHUNKS_MAX { vec![add_list(upload, root).await?] } else { root })
    }
}

async fn add_list(upload: &mut Upload, chunks: Vec<ChunkRef>) -> Result<ChunkRef, Failure> {
    upload.add(Chunk::new(ChunkList { chunks }.encode_to_vec().into(), true)?).await
}

/// Writes one file. Its memory does not grow with the file.
#[derive(Default)]
pub struct FileWriter {
    chunker: Chunker,
    size: u64,
    blake3: Box<blake3::Hasher>,
    md5: Md5Hasher,
    tree: Tree,
}

impl FileWriter {
    /// A writer that computes its MD5 together with the other writers of the group. Up to 5 MiB of its content
    /// may wait for that.
    pub fn in_group(group: &Md5Group) -> FileWriter {
        FileWriter { md5: group.hasher(), ..FileWriter::default() }
    }

    /// While no content arrives, call it with empty data: the upload must renew its chunks.
    pub async fn write(&mut self, upload: &mut Upload, mut data: &[u8]) -> Result<(), Failure> {
        self.size += data.len() as u64;
        self.blake3.update(data);
        while let Some(content) = self.chunker.next_chunk(&mut data, upload.chunk_bytes) {
            self.add_chunk(upload, content).await?;
        }
        upload.renew(|| self.tree.0.concat()).await;
        Ok(())
    }

    async fn add_chunk(&mut self, upload: &mut Upload, content: Bytes) -> Result<(), Failure> {
        let chunk = Chunk::new(content.clone(), false)?;
        self.md5.update(content).await;
        let reference = upload.add(chunk).await?;
        self.tree.push(upload, reference).await
    }

    /// Returns `attributes` with the content. Flush the upload before the record is written.
    pub async fn finish(self, upload: &mut Upload, attributes: File) -> Result<File, Failure> {
        Ok(self.finish_chunks(upload, attributes).await?.finish().await)
    }

    /// The first half of [`finish`](Self::finish). The upload can be flushed during the second half, which takes
    /// some milliseconds for a writer [in a group](Self::in_group).
    pub async fn finish_chunks(
        mut self,
        upload: &mut Upload,
        attributes: File,
    ) -> Result<ChunkedFile, Failure> {
        let rest = self.chunker.rest();
        let mut inline = Bytes::new();
        if self.size <= upload.chunk_bytes as u64 / 4 {
            self.md5.update(rest.clone()).await;
            inline = rest;
        } else if !rest.is_empty() {
            self.add_chunk(upload, rest).await?;
        }
        let file = File {
            size: self.size,
            blake3: self.blake3.finalize().as_bytes().to_vec().into(),
            etag: String::new(),
            inline,
            chunks: self.tree.finish(upload).await?,
            chunk_bytes: upload.chunk_bytes as u32,
            ..attributes
        };
        Ok(ChunkedFile { file, md5: self.md5 })
    }
}

/// A file whose chunks are all in an upload, but whose MD5 is not complete yet.
pub struct ChunkedFile {
    file: File,
    md5: Md5Hasher,
}

impl ChunkedFile {
    /// Hashes the remaining content.
    pub async fn finish(self) -> File {
        File { md5: self.md5.finalize().await, ..self.file }
    }
}

/// Joins stored files without reading them. The result has the ETag of an S3 multipart upload.
pub async fn concatenate(
    upload: &mut Upload,
    parts: Vec<File>,
    attributes: File,
) -> Result<File, Failure> {
    let mut tree = Tree::default();
    let mut md5 = Md5::new();
    let mut size = 0_u64;
    let count = parts.len();
    let part_sizes = parts.iter().map(|part| part.size).collect();
    for mut part in parts {
        md5.update(&part.md5);
        size = size.saturating_add(part.size);
        if !part.inline.is_empty() {
            part.chunks.push(upload.add(Chunk::new(part.inline, false)?).await?);
        }
        for chunk in part.chunks {
            tree.push(upload, chunk).await?;
        }
    }
    let etag = format!("{}-{count}", data_encoding::HEXLOWER.encode(&md5.finalize()));
    Ok(File {
        size,
        etag,
        part_sizes,
        chunks: tree.finish(upload).await?,
        chunk_bytes: upload.chunk_bytes as u32,
        ..attributes
    })
}
