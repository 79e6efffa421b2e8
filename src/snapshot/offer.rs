//! What a Raft message carries in place of a snapshot.

use std::fmt;

use ratoon_snapshot_proto::{SnapshotOffer, SnapshotReference};
use thiserror::Error;

use crate::SnapshotId;

/// The beginning of every offer. No text, JSON or protobuf message begins with a zero.
const MAGIC: &[u8; 8] = b"\0ratoon\0";
const VERSION: u8 = 1;

/// Tells one node which snapshot to pull, and from where. It is under 4 KiB, unless it embeds the data.
///
/// It contains the receiver's ticket for the source, so treat it like the snapshot itself.
#[derive(Clone, PartialEq, Eq)]
pub struct Offer {
    pub(crate) inner: SnapshotOffer,
    /// The sender's log continues only snapshots from this index on; 0 if that is unknown.
    pub(crate) log_start: u64,
}

/// Why bytes are not a usable [`Offer`].
#[derive(Clone, PartialEq, Eq, Debug, Error)]
#[non_exhaustive]
pub enum OfferError {
    /// The bytes are something else, such as the inline snapshot of a node without this crate.
    #[error("this is not the offer of a snapshot")]
    NotAnOffer,
    /// A newer version of this crate has made it. Upgrade this node.
    #[error("the offer has the version {0}, and this node reads version {VERSION}")]
    Version(u8),
    /// It is corrupt, or exceeds a limit.
    #[error("the offer is malformed: {0}")]
    Malformed(String),
}

impl Offer {
    /// The snapshot.
    pub fn id(&self) -> SnapshotId {
        self.inner.reference.id
    }

    /// The snapshot contains all entries up to this index.
    pub fn index(&self) -> u64 {
        self.inner.index
    }

    /// The sum of the lengths of the snapshot's files.
    pub fn total_bytes(&self) -> u64 {
        self.inner.reference.total_bytes
    }

    /// The bytes for a Raft message.
    pub fn encode(&self) -> Vec<u8> {
        let inner = self.inner.encode().expect("an offer is checked when it is made");
        [&MAGIC[..], &[VERSION], &self.log_start.to_be_bytes(), &inner].concat()
    }

    /// Reads the bytes of [`encode`](Self::encode), which need not be trusted.
    ///
    /// # Errors
    ///
    /// See [`OfferError`].
    pub fn decode(bytes: &[u8]) -> Result<Offer, OfferError> {
        let truncated = || OfferError::Malformed("it is truncated".to_owned());
        let rest = bytes.strip_prefix(MAGIC).ok_or(OfferError::NotAnOffer)?;
        let (&version, rest) = rest.split_first().ok_or_else(truncated)?;
        if version != VERSION {
            return Err(OfferError::Version(version));
        }

        let (log_start, rest) = rest.split_first_chunk().ok_or_else(truncated)?;
        let inner = SnapshotOffer::decode(rest).map_err(malformed)?;
        Ok(Offer { log_start: u64::from_be_bytes(*log_start), ..inner.try_into()? })
    }

    pub(crate) fn of(reference: SnapshotReference, index: u64) -> Result<Offer, OfferError> {
        SnapshotOffer { reference, index, message_bytes: 0, embedded: None }.try_into()
    }
}

fn malformed(error: impl fmt::Display) -> OfferError {
    OfferError::Malformed(error.to_string())
}

/// For those who also use the crate `ratoon-snapshot-proto`.
impl TryFrom<SnapshotOffer> for Offer {
    type Error = OfferError;

    fn try_from(inner: SnapshotOffer) -> Result<Offer, OfferError> {
        inner.reference.encode().map_err(malformed)?;
        Ok(Offer { inner, log_start: 0 })
    }
}

impl From<Offer> for SnapshotOffer {
    fn from(offer: Offer) -> SnapshotOffer {
        offer.inner
    }
}

impl fmt::Debug for Offer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Offer")
            .field("id", &self.id())
            .field("index", &self.index())
            .finish_non_exhaustive()
    }
}
