//! Content is sent in pieces, so that a broken connection loses less than one piece. This module
//! splits content, and reassembles the pieces of a stream. It verifies nothing.

use std::time::Duration;

use bytes::Bytes;

use super::compression::{compress, decompress, is_compressible};
use super::{Chunk, PartialError, Partials, Piece};
use crate::limits::PIECE_BYTES;
use crate::types::{Code, Digest, Failure};
use crate::v1;

/// Reassembles the pieces of one stream, and leaves a copy in a store, from which a later stream
/// can resume. It has its own buffer, because other streams can complete or evict the store's copy.
#[derive(Default)]
pub struct Assembly {
    /// The digest and size of the content that is incomplete.
    open: Option<(Digest, usize)>,
    bytes: Vec<u8>,
}

impl Assembly {
    /// Whether no content is incomplete.
    pub fn is_empty(&self) -> bool {
        self.open.is_none()
    }

    /// Whether this piece follows the last one.
    pub fn is_continued_by(&self, piece: &Piece) -> bool {
        self.open == Some((piece.digest, piece.size)) && self.bytes.len() == piece.offset
    }

    /// Adds a piece, and returns the content if the piece completes it. The caller must have
    /// checked the content's size against a limit.
    pub fn add<Owner: Ord + Clone>(
        &mut self,
        store: &mut Partials<Owner>,
        owner: &Owner,
        piece: Piece,
        elapsed: Duration,
    ) -> Result<Option<Bytes>, PartialError> {
        let Piece { digest, size, offset, .. } = piece;
        if offset.saturating_add(piece.bytes.len()) > size {
            return Err(PartialError::TooLarge);
        }
        if !self.is_continued_by(&piece) {
            let kept = store.beginning(owner, &digest);
            let gap = PartialError::Gap { offset, kept: kept.len() };
            let beginning = kept.get(..offset).ok_or(gap)?;
            *self = Assembly { open: Some((digest, size)), bytes: Vec::with_capacity(size) };
            self.bytes.extend_from_slice(beginning);
        }
        self.bytes.extend_from_slice(&piece.bytes);
        // Without the copy, the sender merely has more to resend after a disconnect.
        let _copied = store.add(owner, piece, elapsed);
        if self.bytes.len() != size {
            return Ok(None);
        }
        Ok(Some(std::mem::take(self).bytes.into()))
    }
}

/// Splits content into pieces, starting at `offset`. If no bytes are left, it returns one empty
/// piece.
pub fn pieces(
    digest: Bytes,
    content: Bytes,
    offset: usize,
) -> impl Iterator<Item = v1::Piece> + Send {
    let size = content.len();
    let first = offset.min(content.len());
    (first..size.max(first + 1)).step_by(PIECE_BYTES).map(move |offset| v1::Piece {
        digest: digest.clone(),
        size: size as u32,
        offset: offset as u32,
        data: content.slice(offset..size.min(offset + PIECE_BYTES)),
        uncompressed_bytes: 0,
    })
}

/// Like [`pieces`], but compressed if the receiver accepts that, and it pays. Each piece is
/// compressed by itself, so a transfer can resume at any offset.
pub fn chunk_pieces(
    chunk: Chunk,
    offset: usize,
    accepts_zstd: bool,
) -> impl Iterator<Item = v1::Piece> + Send {
    let may_pay = accepts_zstd && is_compressible(&chunk.bytes);
    pieces(chunk.reference.digest, chunk.bytes, offset).map(move |piece| {
        match may_pay.then(|| compress(&piece.data)).flatten() {
            Some(data) => v1::Piece { uncompressed_bytes: piece.data.len() as u32, data, ..piece },
            None => piece,
        }
    })
}

pub fn digest_from(bytes: &[u8]) -> Result<Digest, Failure> {
    let invalid = |_| Failure::new(Code::InvalidArgument, "a digest must have 32 bytes");
    bytes.try_into().map(Digest).map_err(invalid)
}

/// The failure for complete content that does not match its digest. The partial copy is discarded.
pub fn corrupt_content() -> Failure {
    Failure::new(Code::Unavailable, "content has arrived corrupt").hint("send it again")
}

impl TryFrom<v1::Piece> for Piece {
    type Error = Failure;

    fn try_from(piece: v1::Piece) -> Result<Piece, Failure> {
        let bytes = match piece.uncompressed_bytes as usize {
            0 => Some(piece.data),
            size @ ..=PIECE_BYTES => decompress(&piece.data, size),
            _ => None,
        };
        let malformed = || Failure::new(Code::InvalidArgument, "a compressed piece is malformed");
        Ok(Piece {
            digest: digest_from(&piece.digest)?,
            size: piece.size as usize,
            offset: piece.offset as usize,
            bytes: bytes.ok_or_else(malformed)?,
        })
    }
}

impl From<PartialError> for Failure {
    fn from(error: PartialError) -> Failure {
        match error {
            PartialError::Gap { .. } => Failure::new(Code::Unavailable, error.to_string())
                .hint("ask this node for the offset again"),
            PartialError::TooLarge => Failure::new(Code::InvalidArgument, error.to_string()),
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::files::digest_of;

    fn content() -> Bytes {
        (0..2 * PIECE_BYTES + 7).map(|at| (at % 251) as u8).collect()
    }

    fn from(offset: usize) -> Vec<Piece> {
        let pieces = pieces(digest_of(&content()), content(), offset);
        pieces.map(|piece| piece.try_into().unwrap()).collect()
    }

    /// What a new stream with these pieces completes.
    fn stream(store: &mut Partials<()>, pieces: &[Piece]) -> Result<Option<Bytes>, PartialError> {
        let mut assembly = Assembly::default();
        pieces
            .iter()
            .try_fold(None, |_, piece| assembly.add(store, &(), piece.clone(), Duration::ZERO))
    }

    #[test]
    fn a_stream_continues_what_a_broken_one_has_left() {
        let mut store = Partials::default();
        assert_eq!(stream(&mut store, &from(0)[..2]), Ok(None));
        let offset = store.offset(&(), &Digest::of(&content()));
        assert_eq!(offset, 2 * PIECE_BYTES);
        assert_eq!(stream(&mut store, &from(offset)), Ok(Some(content())));
        let gap = PartialError::Gap { offset, kept: 0 };
        assert_eq!(stream(&mut store, &from(offset)), Err(gap));
    }

    #[test]
    fn a_stream_is_not_disturbed_by_another_with_the_same_content() {
        let mut store = Partials::default();
        let mut slow = Assembly::default();
        let [first, second, third] = from(0).try_into().unwrap();
        slow.add(&mut store, &(), first, Duration::ZERO).unwrap();
        assert_eq!(stream(&mut store, &from(0)), Ok(Some(content())));
        slow.add(&mut store, &(), second, Duration::ZERO).unwrap();
        assert_eq!(slow.add(&mut store, &(), third, Duration::ZERO), Ok(Some(content())));
    }

    #[test]
    fn compressed_pieces_continue_plain_ones() {
        let compressed = chunk_pieces(Chunk::new(content(), false).unwrap(), PIECE_BYTES, true);
        let compressed: Vec<v1::Piece> = compressed.collect();
        assert!(compressed[0].data.len() < PIECE_BYTES / 10);
        let rest = compressed.into_iter().map(|piece| piece.try_into().unwrap());
        let all: Vec<Piece> = from(0).into_iter().take(1).chain(rest).collect();
        assert_eq!(stream(&mut Partials::default(), &all), Ok(Some(content())));
    }

    #[test]
    fn a_compressed_piece_cannot_grow_beyond_the_size_of_a_piece() {
        let size = PIECE_BYTES + 1;
        let digest = digest_of(b"");
        let data = compress(&vec![0; size]).unwrap();
        let uncompressed_bytes = size as u32;
        let bomb = v1::Piece { digest, data, uncompressed_bytes, ..v1::Piece::default() };
        assert!(Piece::try_from(bomb).is_err());
    }

    #[test]
    fn a_wrong_beginning_is_used_only_once() {
        let mut store = Partials::default();
        stream(&mut store, &[Piece { bytes: "oops".into(), ..from(0).remove(0) }]).unwrap();
        assert_ne!(stream(&mut store, &from(4)).unwrap().unwrap(), content());
        assert_eq!(store.offset(&(), &Digest::of(&content())), 0);
    }

    #[test]
    fn an_offset_beyond_the_content_gives_one_empty_piece() {
        let [Piece { offset, bytes, .. }] = from(usize::MAX).try_into().unwrap();
        assert_eq!((offset, bytes.len()), (content().len(), 0));
    }
}
