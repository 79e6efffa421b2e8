//! A cache of partially received content, so that a transfer resumes where its connection broke. It
//! is only a cache: a sender asks for the offset, and starts again if its bytes are gone.
//!
//! Nothing here is verified. Complete content leaves the store, and the caller checks it against
//! its digest. So a corrupt prefix fails one transfer, and the next one starts at 0.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;

use crate::limits::{KIB, MIB, PARTIAL_IDLE_MAX, PARTIALS_OF_OWNER_BYTES_MAX};
use crate::types::Digest;

/// Size of the incomplete content that a receiver keeps for broken transfers: for all senders, and
/// for one sender.
const PARTIALS_BYTES_MAX: usize = 256 * MIB;
/// The minimum size with which incomplete content counts against those limits. This bounds the
/// number of entries.
const PARTIAL_BYTES_MIN: usize = 64 * KIB;

/// Incomplete content, keyed by owner and digest. An owner can neither see nor resume another
/// owner's content.
pub struct Partials<Owner> {
    owners: BTreeMap<Owner, BTreeMap<Digest, Partial>>,
    bytes_max: usize,
}

/// Consecutive bytes of some content.
#[derive(Clone, Debug)]
pub struct Piece {
    /// The digest of the whole content.
    pub digest: Digest,
    /// The size of the whole content.
    pub size: usize,
    pub offset: usize,
    pub bytes: Bytes,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum PartialError {
    /// The piece starts beyond the bytes that the store has. Retry from the offset that the store
    /// reports.
    #[error("a piece starts at byte {offset}, but only {kept} bytes before it are here")]
    Gap { offset: usize, kept: usize },
    /// The piece or its content is too large. Reject the request.
    #[error("a piece exceeds its content, or the content is too large")]
    TooLarge,
}

struct Partial {
    size: usize,
    bytes: Vec<u8>,
    used_at: Duration,
}

impl<Owner> Default for Partials<Owner> {
    fn default() -> Self {
        Partials::within(PARTIALS_BYTES_MAX)
    }
}

impl<Owner> Partials<Owner> {
    /// A store of at most `bytes_max`, of which one owner gets at most half.
    pub fn within(bytes_max: usize) -> Self {
        Partials { owners: BTreeMap::new(), bytes_max }
    }

    fn owner_bytes_max(&self) -> usize {
        (self.bytes_max / 2).clamp(PARTIAL_BYTES_MIN, PARTIALS_OF_OWNER_BYTES_MAX)
    }
}

impl<Owner: Ord + Clone> Partials<Owner> {
    /// The offset at which a sender resumes.
    pub fn offset(&self, owner: &Owner, digest: &Digest) -> usize {
        self.beginning(owner, digest).len()
    }

    /// The bytes of this content that have arrived so far.
    pub fn beginning(&self, owner: &Owner, digest: &Digest) -> &[u8] {
        self.find(owner, digest).map_or(&[], |partial| &partial.bytes)
    }

    /// Removes and returns the bytes that have arrived so far, for a caller that assembles the rest
    /// itself.
    pub fn take(&mut self, owner: &Owner, digest: &Digest) -> Vec<u8> {
        self.remove(owner, digest).map(|partial| partial.bytes).unwrap_or_default()
    }

    /// Adds a piece, and returns the unverified content if the piece completes it. Pieces may
    /// overlap, because bytes from a broken connection can still arrive after the sender has asked
    /// for the offset.
    pub fn add(
        &mut self,
        owner: &Owner,
        piece: Piece,
        elapsed: Duration,
    ) -> Result<Option<Bytes>, PartialError> {
        let Piece { digest, size, offset, bytes } = piece;
        if size > self.owner_bytes_max() || offset.saturating_add(bytes.len()) > size {
            return Err(PartialError::TooLarge);
        }
        let is_new = self.find(owner, &digest).is_none_or(|partial| partial.size != size);
        if is_new {
            self.remove(owner, &digest);
        }
        let kept = self.offset(owner, &digest);
        if offset > kept {
            return Err(PartialError::Gap { offset, kept });
        }
        if is_new {
            self.make_room(owner, charge(size), elapsed);
        }
        let partials = self.owners.entry(owner.clone()).or_default();
        let new = || Partial { size, bytes: Vec::with_capacity(size), used_at: elapsed };
        let partial = partials.entry(digest).or_insert_with(new);
        partial.bytes.extend_from_slice(bytes.get(kept - offset..).unwrap_or_default());
        partial.used_at = elapsed;
        if partial.bytes.len() < size {
            return Ok(None);
        }
        Ok(self.remove(owner, &digest).map(|complete| complete.bytes.into()))
    }

    /// Caches complete content on the sending side, in case its receiver has to ask for the rest.
    /// Use it if the sender cannot produce the same bytes again.
    pub fn keep(&mut self, owner: &Owner, digest: Digest, bytes: Vec<u8>, elapsed: Duration) {
        let size = bytes.len();
        self.remove(owner, &digest);
        if size <= self.owner_bytes_max() {
            self.make_room(owner, charge(size), elapsed);
            let partial = Partial { size, bytes, used_at: elapsed };
            self.owners.entry(owner.clone()).or_default().insert(digest, partial);
        }
    }

    /// Keeps content from expiring while it is being sent.
    pub fn renew(&mut self, owner: &Owner, digest: &Digest, elapsed: Duration) {
        if let Some(partial) = self.owners.get_mut(owner).and_then(|all| all.get_mut(digest)) {
            partial.used_at = elapsed;
        }
    }

    /// Frees partial content that has received no piece for a long time.
    pub fn expire(&mut self, elapsed: Duration) {
        self.owners.retain(|_, partials| {
            partials.retain(|_, partial| elapsed < partial.used_at + PARTIAL_IDLE_MAX);
            !partials.is_empty()
        });
    }

    /// When the store is full, evicts from the owner that holds the most, so that none can displace
    /// all others.
    fn make_room(&mut self, owner: &Owner, bytes: usize, elapsed: Duration) {
        self.expire(elapsed);
        while self.owners.get(owner).map_or(0, charged) + bytes > self.owner_bytes_max() {
            self.remove_oldest(owner);
        }
        while self.owners.values().map(charged).sum::<usize>() + bytes > self.bytes_max
            && let Some((largest, _)) = self.owners.iter().max_by_key(|(_, all)| charged(all))
        {
            self.remove_oldest(&largest.clone());
        }
    }

    fn find(&self, owner: &Owner, digest: &Digest) -> Option<&Partial> {
        self.owners.get(owner)?.get(digest)
    }

    fn remove_oldest(&mut self, owner: &Owner) {
        let partials = self.owners.get(owner).into_iter().flatten();
        if let Some((&digest, _)) = partials.min_by_key(|(_, partial)| partial.used_at) {
            self.remove(owner, &digest);
        }
    }

    fn remove(&mut self, owner: &Owner, digest: &Digest) -> Option<Partial> {
        let partials = self.owners.get_mut(owner)?;
        let removed = partials.remove(digest);
        if partials.is_empty() {
            self.owners.remove(owner);
        }
        removed
    }
}

/// The bytes that content of this size counts against the limit. The whole size counts from the
/// first piece on, so that later pieces never lack room.
fn charge(size: usize) -> usize {
    size.max(PARTIAL_BYTES_MIN)
}

fn charged(partials: &BTreeMap<Digest, Partial>) -> usize {
    partials.values().map(|partial| charge(partial.size)).sum()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::ops::Range;

    use super::*;

    const CONTENT: &[u8] = b"0123456789";

    fn piece(range: Range<usize>) -> Piece {
        let offset = range.start;
        let bytes = Bytes::from_static(&CONTENT[range]);
        Piece { digest: Digest::of(CONTENT), size: CONTENT.len(), offset, bytes }
    }

    /// The first byte of other content.
    fn beginning(number: u64, size: usize) -> Piece {
        Piece { digest: Digest::of(&number.to_le_bytes()), size, ..piece(0..1) }
    }

    #[test]
    fn content_continues_at_its_offset_and_leaves_when_it_is_complete() {
        let mut partials = Partials::default();
        let digest = Digest::of(CONTENT);
        assert_eq!(partials.add(&"a", piece(0..4), Duration::ZERO), Ok(None));
        assert_eq!(partials.offset(&"a", &digest), 4);
        assert_eq!(partials.add(&"a", piece(4..10), Duration::ZERO).unwrap().unwrap(), CONTENT);
        assert!(partials.owners.is_empty());
    }

    #[test]
    fn repeated_bytes_are_skipped_and_a_gap_is_refused() {
        let mut partials = Partials::default();
        for range in [0..4, 1..3, 2..6] {
            assert_eq!(partials.add(&"a", piece(range), Duration::ZERO), Ok(None));
        }
        let gap = PartialError::Gap { offset: 7, kept: 6 };
        assert_eq!(partials.add(&"a", piece(7..10), Duration::ZERO), Err(gap));
        assert_eq!(partials.add(&"a", piece(5..10), Duration::ZERO).unwrap().unwrap(), CONTENT);
    }

    #[test]
    fn an_owner_can_neither_see_nor_continue_the_content_of_another() {
        let mut partials = Partials::default();
        partials.add(&"a", piece(0..4), Duration::ZERO).unwrap();
        assert_eq!(partials.offset(&"b", &Digest::of(CONTENT)), 0);
        let gap = PartialError::Gap { offset: 4, kept: 0 };
        assert_eq!(partials.add(&"b", piece(4..10), Duration::ZERO), Err(gap));
    }

    #[test]
    fn a_wrong_beginning_spoils_only_one_transfer() {
        let mut partials = Partials::default();
        partials.add(&"a", Piece { bytes: "oops".into(), ..piece(0..4) }, Duration::ZERO).unwrap();
        assert_ne!(partials.add(&"a", piece(4..10), Duration::ZERO).unwrap().unwrap(), CONTENT);
        assert_eq!(partials.offset(&"a", &Digest::of(CONTENT)), 0);
        partials.add(&"a", Piece { size: 99, ..piece(0..4) }, Duration::ZERO).unwrap();
        assert_eq!(partials.add(&"a", piece(0..10), Duration::ZERO).unwrap().unwrap(), CONTENT);
    }

    #[test]
    fn content_expires_unless_it_is_continued() {
        let mut partials = Partials::default();
        let digest = Digest::of(CONTENT);
        partials.add(&"a", piece(0..2), Duration::ZERO).unwrap();
        partials.add(&"a", piece(2..4), Duration::from_millis(5)).unwrap();
        partials.expire(PARTIAL_IDLE_MAX);
        assert_eq!(partials.offset(&"a", &digest), 4);
        partials.renew(&"a", &digest, Duration::from_millis(9));
        partials.expire(PARTIAL_IDLE_MAX + Duration::from_millis(5));
        assert_eq!(partials.offset(&"a", &digest), 4);
        partials.expire(PARTIAL_IDLE_MAX + Duration::from_millis(9));
        assert_eq!(partials.offset(&"a", &digest), 0);
    }

    #[test]
    fn an_owner_at_its_limit_loses_its_oldest_content_however_small_that_is() {
        let mut partials = Partials::default();
        let fitting = (PARTIALS_OF_OWNER_BYTES_MAX / PARTIAL_BYTES_MIN) as u64;
        for number in 0..=fitting {
            partials.add(&"a", beginning(number, 2), Duration::from_millis(number)).unwrap();
        }
        let offsets = [0, 1].map(|number| partials.offset(&"a", &beginning(number, 2).digest));
        assert_eq!(offsets, [0, 1]);
    }

    #[test]
    fn a_full_store_takes_from_the_owner_that_has_the_most() {
        let mut partials = Partials::default();
        partials.add(&0, piece(0..4), Duration::ZERO).unwrap();
        for owner in 1..100 {
            partials
                .add(
                    &owner,
                    beginning(owner, PARTIALS_OF_OWNER_BYTES_MAX),
                    Duration::from_millis(owner),
                )
                .unwrap();
            assert!(partials.owners.values().map(charged).sum::<usize>() <= PARTIALS_BYTES_MAX);
        }
        assert_eq!(partials.offset(&0, &Digest::of(CONTENT)), 4);
    }

    #[test]
    fn what_a_sender_keeps_counts_against_the_same_limit() {
        let mut partials = Partials::default();
        let digest = Digest::of(CONTENT);
        partials.keep(&"a", digest, CONTENT.to_vec(), Duration::ZERO);
        assert_eq!(partials.beginning(&"a", &digest), CONTENT);
        partials
            .add(&"a", beginning(0, PARTIALS_OF_OWNER_BYTES_MAX), Duration::from_millis(1))
            .unwrap();
        assert!(partials.beginning(&"a", &digest).is_empty());
    }

    #[test]
    fn sizes_are_checked_before_memory_is_allocated() {
        let mut partials = Partials::default();
        let beyond = Piece { offset: usize::MAX, ..piece(0..4) };
        for piece in [beginning(0, usize::MAX), Piece { size: 3, ..piece(0..4) }, beyond] {
            assert_eq!(partials.add(&"a", piece, Duration::ZERO), Err(PartialError::TooLarge));
        }
    }
}
