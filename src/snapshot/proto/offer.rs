//! What a Raft message carries in place of a snapshot.

use bytes::Bytes;
use prost::Message;

use crate::limits::{
    ADDRESS_BYTES_MAX, EMBEDDED_BYTES_MAX, MANIFEST_BYTES_MAX, MANIFEST_PARTS_MAX,
    SNAPSHOT_REFERENCE_BYTES_MAX, SOURCES_MAX,
};
use crate::manifest::{MANIFEST_FORMAT, ManifestError, bounded, count_parts, fixed, malformed};
use crate::{ClusterId, Digest, Index, NodeId, SnapshotId, protobuf};

const EMBEDDED_PARTS_FIELD: u32 = 4;
/// The maximum length of an encoded offer. An embedded part takes at most a tenth of the bytes of
/// its entry in the manifest.
const OFFER_BYTES_MAX: usize = EMBEDDED_BYTES_MAX + EMBEDDED_BYTES_MAX / 4;

/// Tells a node which snapshot to pull, and from where.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SnapshotOffer {
    /// The snapshot and its sources.
    pub reference: SnapshotReference,
    /// The snapshot contains all entries up to this index.
    pub index: Index,
    /// Size of the message in which the offer has arrived. It is only shown in the status.
    pub message_bytes: u64,
    /// The data itself, in the mode `Embedded`.
    pub embedded: Option<EmbeddedSnapshot>,
}

/// A snapshot and its sources. Under 4 KiB, whatever the size of the snapshot.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SnapshotReference {
    /// Digest of the manifest.
    pub id: SnapshotId,
    /// The Raft group of the snapshot. It is checked before anything is pulled.
    pub cluster: ClusterId,
    /// The sum of the lengths of all parts. A manifest with another sum is refused.
    pub total_bytes: u64,
    /// The number of files.
    pub parts: u32,
    /// Length of the encoded manifest.
    pub manifest_bytes: u64,
    /// The nodes that have the snapshot, best first.
    pub sources: Vec<SnapshotSource>,
}

/// A node that has the snapshot.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SnapshotSource {
    /// Its Raft id.
    pub node: NodeId,
    /// Whatever the receiver's connector needs to reach it, usually `host:port`. 1 to 255 bytes.
    pub address: String,
}

/// A small snapshot that travels with its offer. The receiver verifies it like any other.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct EmbeddedSnapshot {
    /// The encoded manifest.
    pub manifest: Bytes,
    /// The content of the parts, in the order of the manifest.
    pub parts: Vec<Bytes>,
}

impl SnapshotOffer {
    /// The bytes for a Raft message.
    ///
    /// # Errors
    ///
    /// See [`SnapshotReference::encode`].
    pub fn encode(&self) -> Result<Bytes, ManifestError> {
        let embedded = self.embedded.clone();
        let (manifest, parts) = embedded.map(|all| (all.manifest, all.parts)).unzip();
        let message = protobuf::Offer {
            reference: self.reference.encode()?,
            index: self.index,
            manifest,
            parts: parts.unwrap_or_default(),
        };
        Ok(message.encode_to_vec().into())
    }

    /// Reads the bytes of [`encode`](Self::encode), which need not be trusted.
    ///
    /// # Errors
    ///
    /// The bytes are not an offer, or exceed a limit.
    pub fn decode(bytes: &[u8]) -> Result<SnapshotOffer, ManifestError> {
        bounded("encoded offer", bytes.len(), OFFER_BYTES_MAX)?;
        count_parts(bytes, EMBEDDED_PARTS_FIELD, EMBEDDED_BYTES_MAX)?;
        let protobuf::Offer { reference, index, manifest, parts } =
            Message::decode(bytes).map_err(malformed)?;
        Ok(SnapshotOffer {
            reference: SnapshotReference::decode(&reference)?,
            index,
            message_bytes: bytes.len() as u64,
            embedded: manifest.map(|manifest| EmbeddedSnapshot { manifest, parts }),
        })
    }
}

impl SnapshotReference {
    /// Encodes the reference, in at most 4 KiB.
    ///
    /// # Errors
    ///
    /// There is no source, an address is empty or too long, or a limit is exceeded.
    pub fn encode(&self) -> Result<Bytes, ManifestError> {
        self.validate()?;
        let sources = self
            .sources
            .iter()
            .map(|source| protobuf::Source { node: source.node, address: source.address.clone() });
        let message = protobuf::Reference {
            format: MANIFEST_FORMAT,
            snapshot_id: Bytes::copy_from_slice(&self.id.0),
            cluster_id: Bytes::copy_from_slice(&self.cluster.0),
            total_bytes: self.total_bytes,
            parts: self.parts,
            manifest_bytes: self.manifest_bytes,
            sources: sources.collect(),
        };
        bounded("encoded reference", message.encoded_len(), SNAPSHOT_REFERENCE_BYTES_MAX)?;
        Ok(message.encode_to_vec().into())
    }

    /// Reads the bytes of [`encode`](Self::encode), which need not be trusted.
    ///
    /// # Errors
    ///
    /// The bytes are not a reference, or are a reference that `encode` would refuse.
    pub fn decode(bytes: &[u8]) -> Result<SnapshotReference, ManifestError> {
        bounded("encoded reference", bytes.len(), SNAPSHOT_REFERENCE_BYTES_MAX)?;
        let message = protobuf::Reference::decode(bytes).map_err(malformed)?;
        if message.format != MANIFEST_FORMAT {
            return Err(ManifestError::Format { found: message.format });
        }
        let source = |protobuf::Source { node, address }| SnapshotSource { node, address };
        let reference = SnapshotReference {
            id: Digest(fixed("snapshot id", &message.snapshot_id)?),
            cluster: ClusterId(fixed("cluster id", &message.cluster_id)?),
            total_bytes: message.total_bytes,
            parts: message.parts,
            manifest_bytes: message.manifest_bytes,
            sources: message.sources.into_iter().map(source).collect(),
        };
        reference.validate()?;
        Ok(reference)
    }

    fn validate(&self) -> Result<(), ManifestError> {
        bounded("parts", self.parts as usize, MANIFEST_PARTS_MAX)?;
        let manifest_bytes = usize::try_from(self.manifest_bytes).unwrap_or(usize::MAX);
        bounded("encoded manifest", manifest_bytes, MANIFEST_BYTES_MAX)?;
        bounded("sources", self.sources.len(), SOURCES_MAX)?;
        if self.manifest_bytes == 0 {
            return Err(ManifestError::Empty("there is no manifest"));
        }
        if self.sources.is_empty() {
            return Err(ManifestError::Empty("there is no source"));
        }
        for source in &self.sources {
            bounded("address", source.address.len(), ADDRESS_BYTES_MAX)?;
            if source.address.is_empty() {
                return Err(ManifestError::Empty("a source has no address"));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::sample::Content;

    fn reference() -> SnapshotReference {
        Content::random(40, &[100], 1).reference(&[2])
    }

    #[test]
    fn an_offer_is_small_and_round_trips() {
        let offer =
            SnapshotOffer { reference: reference(), index: 40, message_bytes: 0, embedded: None };
        let bytes = offer.encode().unwrap();
        assert!(bytes.len() < 256);
        let message_bytes = bytes.len() as u64;
        assert_eq!(SnapshotOffer::decode(&bytes), Ok(SnapshotOffer { message_bytes, ..offer }));
    }

    #[test]
    fn too_many_embedded_parts_are_refused_before_decoding() {
        let error = SnapshotOffer::decode(&[0x22, 0].repeat(MANIFEST_PARTS_MAX + 1)).unwrap_err();
        assert!(matches!(error, ManifestError::TooLarge { what: "parts", .. }), "{error}");
    }

    #[test]
    fn a_reference_that_breaks_a_rule_is_refused() {
        let breaks: [fn(&mut SnapshotReference); 6] = [
            |r| r.manifest_bytes = 0,
            |r| r.manifest_bytes = u64::MAX,
            |r| r.parts = u32::MAX,
            |r| r.sources.clear(),
            |r| r.sources[0].address.clear(),
            |r| r.sources = vec![SnapshotSource { node: 1, address: "h".repeat(255) }; SOURCES_MAX],
        ];
        for (position, spoil) in breaks.into_iter().enumerate() {
            let mut reference = reference();
            spoil(&mut reference);
            assert!(reference.encode().is_err(), "rule {position}");
        }
    }
}
