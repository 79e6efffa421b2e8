//! Reads a range of a file. It opens only the lists on the way to that range.

use std::collections::VecDeque;
use std::ops::Range;

use bytes::Bytes;

use super::{ChunkRef, ChunkSource, File};
use crate::limits::FILE_CHUNK_BYTES_MAX;
use crate::types::Failure;

pub struct FileReader {
    /// The rest of the file: first these bytes, then these chunks.
    read: VecDeque<Bytes>,
    unread: Vec<ChunkRef>,
    /// The wanted part of that rest.
    range: Range<u64>,
}

impl FileReader {
    pub fn new(file: &File, range: Range<u64>) -> FileReader {
        let read =
            file.inline.chunks(FILE_CHUNK_BYTES_MAX).map(|it| file.inline.slice_ref(it)).collect();
        FileReader {
            read,
            unread: file.chunks.clone(),
            range: range.start..range.end.min(file.size),
        }
    }

    /// The next bytes, at most 1 MiB. After a failure, it may be called again.
    pub async fn next(&mut self, source: &dyn ChunkSource) -> Result<Option<Bytes>, Failure> {
        while !self.range.is_empty() {
            let Range { start, end } = self.range;
            if let Some(bytes) = self.read.pop_front() {
                let size = bytes.len() as u64;
                self.pass(size);
                if start < size {
                    return Ok(Some(bytes.slice(start as usize..end.min(size) as usize)));
                }
            } else if self.unread[0].size <= start {
                let skipped = self.unread.remove(0);
                self.pass(skipped.size);
            } else if self.unread[0].is_list() {
                let children = source.read(&self.unread[..1]).await?[0].children();
                self.unread.splice(..1, children);
            } else {
                let mut after = 0;
                let wanted = self.unread.iter().take_while(|chunk| {
                    after += chunk.size;
                    !chunk.is_list() && after - chunk.size < end
                });
                let count = wanted.count();
                let chunks = source.read(&self.unread[..count]).await?;
                self.unread.drain(..chunks.len());
                self.read.extend(chunks.into_iter().map(|chunk| chunk.bytes));
            }
        }
        Ok(None)
    }

    fn pass(&mut self, bytes: u64) {
        self.range = self.range.start.saturating_sub(bytes)..self.range.end.saturating_sub(bytes);
    }
}
