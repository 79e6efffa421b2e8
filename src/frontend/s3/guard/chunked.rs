//! Checks the framing of an `aws-chunked` body while it passes.
//!
//! ```text
//! 10000;chunk-signature=...\r\n   65,536 bytes   \r\n
//! 0;chunk-signature=...\r\n       trailers
//! ```
//!
//! The chunks must have the announced size together, and end with an empty one. The library holds a
//! whole chunk in memory, so the size of signed chunks is limited. Some SDKs send an object as one
//! unsigned chunk; those are split.

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use ratoon_model::limits::MIB;

use super::Pieces;
use crate::s3::error::{Outcome, Refusal, refusal};

/// The size limit for a signed chunk. The SDKs sign 64 KiB to 1 MiB at a time.
const SIGNED_CHUNK_BYTES_MAX: u64 = 16 * MIB as u64;
/// The length limit for a line of the framing: enough for a size and a signature.
const LINE_BYTES_MAX: usize = 128;
const LINE_END: &str = "\r\n";

#[derive(Clone, Copy)]
pub(super) struct Chunking {
    /// The total size of all chunks, without their framing.
    pub content_bytes: u64,
    pub is_signed: bool,
}

struct Parser {
    body: Pieces,
    unread: Bytes,
    /// The part of the body that is still expected. Its size counts down as chunks begin.
    rest: Chunking,
    expected: Expected,
}

enum Expected {
    Header,
    /// This many more bytes of a chunk, then the end of their line.
    Content(u64),
    Trailers,
}

pub(super) fn check(body: Pieces, chunking: Chunking) -> Pieces {
    let parser = Parser { body, unread: Bytes::new(), rest: chunking, expected: Expected::Header };
    let groups = stream::try_unfold(parser, |mut parser| async move {
        let pieces = parser.next().await?;
        Outcome::Ok(pieces.map(|pieces| (stream::iter(pieces).map(Ok), parser)))
    });
    groups.try_flatten().boxed()
}

impl Parser {
    /// Returns the next bytes for the library; `None` when the body has ended.
    async fn next(&mut self) -> Outcome<Option<Vec<Bytes>>> {
        let is_signed = self.rest.is_signed;
        Ok(Some(match self.expected {
            Expected::Header => {
                let line = self.line().await?;
                let size = self.begin_chunk(&line)?;
                self.expected =
                    if size == 0 { Expected::Trailers } else { Expected::Content(size) };
                if is_signed || size == 0 { vec![line.into()] } else { Vec::new() }
            }
            Expected::Content(0) => {
                if self.line().await? != LINE_END {
                    return Err(malformed());
                }
                self.expected = Expected::Header;
                if is_signed { vec![LINE_END.into()] } else { Vec::new() }
            }
            Expected::Content(size) => {
                self.fill().await?;
                let data = self.unread.split_to(size.min(self.unread.len() as u64) as usize);
                self.expected = Expected::Content(size - data.len() as u64);
                if is_signed {
                    vec![data]
                } else {
                    vec![format!("{:x}{LINE_END}", data.len()).into(), data, LINE_END.into()]
                }
            }
            Expected::Trailers if self.unread.is_empty() => {
                return Ok(self.body.try_next().await?.map(|data| vec![data]));
            }
            Expected::Trailers => vec![std::mem::take(&mut self.unread)],
        }))
    }

    /// Parses and checks the header line of a chunk, and returns the chunk's size.
    fn begin_chunk(&mut self, line: &str) -> Outcome<u64> {
        let header = line.strip_suffix(LINE_END).ok_or_else(malformed)?;
        let digits = if self.rest.is_signed {
            header.split_once(";chunk-signature=").ok_or_else(malformed)?.0
        } else {
            header
        };
        // The library would read only the first eight digits of a signed chunk.
        let digits_max = if self.rest.is_signed { 8 } else { 16 };
        if digits.len() > digits_max || !digits.bytes().all(|digit| digit.is_ascii_hexdigit()) {
            return Err(malformed());
        }
        let size = u64::from_str_radix(digits, 16).map_err(|_| malformed())?;
        if size > self.rest.content_bytes || (size == 0 && self.rest.content_bytes > 0) {
            return Err(wrong_length());
        }
        if self.rest.is_signed && size > SIGNED_CHUNK_BYTES_MAX {
            return Err(refusal!(
                EntityTooLarge,
                "a signed chunk has at most {SIGNED_CHUNK_BYTES_MAX} bytes"
            ));
        }
        self.rest.content_bytes -= size;
        Ok(size)
    }

    /// Reads the next line, including its line ending.
    async fn line(&mut self) -> Outcome<String> {
        let mut line = Vec::new();
        while !line.ends_with(b"\n") {
            self.fill().await?;
            let end = self.unread.iter().position(|byte| *byte == b'\n');
            let count = end.map_or(self.unread.len(), |end| end + 1);
            if line.len() + count > LINE_BYTES_MAX {
                return Err(malformed());
            }
            line.extend_from_slice(&self.unread.split_to(count));
        }
        String::from_utf8(line).map_err(|_| malformed())
    }

    async fn fill(&mut self) -> Outcome<()> {
        while self.unread.is_empty() {
            self.unread = self.body.try_next().await?.ok_or_else(wrong_length)?;
        }
        Ok(())
    }
}

fn malformed() -> Refusal {
    refusal!(IncompleteBody, "the body is not in the encoding aws-chunked")
}

fn wrong_length() -> Refusal {
    refusal!(IncompleteBody, "the body does not have the announced length")
}
