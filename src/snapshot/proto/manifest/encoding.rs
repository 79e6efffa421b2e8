//! The encoding of manifests.
//!
//! A manifest may be 64 MiB long, and an empty part takes two bytes in it but a hundred in memory.
//! So the outermost fields are counted before anything is decoded.

use bytes::{Buf, Bytes};
use prost::Message;
use prost::encoding::{WireType, decode_key, decode_varint};

use super::{MANIFEST_FORMAT, Manifest, ManifestError, Part, bounded, fixed, malformed};
use crate::limits::{MANIFEST_BYTES_MAX, MANIFEST_PARTS_MAX, METADATA_BYTES_MAX};
use crate::{ClusterId, Digest, SnapshotId, UnixTime, protobuf as wire};

const PARTS_FIELD: u32 = 7;

/// Returns the encoded manifest and the snapshot's id, which is its digest.
///
/// # Errors
///
/// The manifest breaks a rule of [`Manifest::validate`], or is too long.
pub fn encode_manifest(manifest: &Manifest) -> Result<(SnapshotId, Bytes), ManifestError> {
    manifest.validate()?;
    let parts = manifest.parts.iter().map(|part| wire::Part {
        name: part.name.clone(),
        bytes: part.bytes,
        digest: Bytes::copy_from_slice(&part.digest.0),
        chunk_crc32c: part.chunk_crc32c.clone(),
        mode: part.mode,
    });
    let message = wire::Manifest {
        format: MANIFEST_FORMAT,
        cluster_id: Bytes::copy_from_slice(&manifest.cluster.0),
        index: manifest.index,
        term: manifest.term,
        metadata: Some(manifest.metadata.clone()),
        chunk_bytes: manifest.chunk_bytes,
        parts: parts.collect(),
        created_unix_ms: manifest.created_at.as_millis(),
    };
    let bytes = Bytes::from(message.encode_to_vec());
    bounded("encoded manifest", bytes.len(), MANIFEST_BYTES_MAX)?;
    Ok((Digest::of(&bytes), bytes))
}

/// Decodes and validates the manifest of snapshot `id`.
///
/// # Errors
///
/// The bytes have another digest, are not a manifest, or break a rule of [`Manifest::validate`].
pub fn decode_manifest(id: SnapshotId, bytes: &[u8]) -> Result<Manifest, ManifestError> {
    bounded("encoded manifest", bytes.len(), MANIFEST_BYTES_MAX)?;
    let found = Digest::of(bytes);
    if found != id {
        return Err(ManifestError::Digest { expected: id, found });
    }
    decode_unnamed(bytes)
}

fn decode_unnamed(bytes: &[u8]) -> Result<Manifest, ManifestError> {
    count_parts(bytes, PARTS_FIELD, METADATA_BYTES_MAX)?;
    let message = wire::Manifest::decode(bytes).map_err(malformed)?;
    if message.format != MANIFEST_FORMAT {
        return Err(ManifestError::Format { found: message.format });
    }
    let parts: Result<Vec<Part>, ManifestError> = message.parts.into_iter().map(part).collect();
    let manifest = Manifest {
        cluster: ClusterId(fixed("cluster id", &message.cluster_id)?),
        index: message.index,
        term: message.term,
        metadata: message.metadata.unwrap_or_default(),
        chunk_bytes: message.chunk_bytes,
        parts: parts?,
        created_at: UnixTime::from_millis(message.created_unix_ms),
    };
    manifest.validate()?;
    Ok(manifest)
}

fn part(message: wire::Part) -> Result<Part, ManifestError> {
    Ok(Part {
        digest: Digest(fixed("digest of a part", &message.digest)?),
        name: message.name,
        bytes: message.bytes,
        chunk_crc32c: message.chunk_crc32c,
        mode: message.mode,
    })
}

/// Reads the outermost fields without allocating. Refuses too many parts, and other fields that are
/// too large.
pub(crate) fn count_parts(
    mut bytes: &[u8],
    parts_field: u32,
    other_bytes_max: usize,
) -> Result<(), ManifestError> {
    let mut parts = 0;
    while bytes.has_remaining() {
        let (field, wire_type) = decode_key(&mut bytes).map_err(malformed)?;
        let length = match wire_type {
            WireType::Varint => {
                decode_varint(&mut bytes).map_err(malformed)?;
                0
            }
            WireType::SixtyFourBit => 8,
            WireType::ThirtyTwoBit => 4,
            WireType::LengthDelimited => decode_varint(&mut bytes).map_err(malformed)?,
            WireType::StartGroup | WireType::EndGroup => {
                return Err(ManifestError::Malformed("it contains a group".to_owned()));
            }
        };
        if length > bytes.remaining() as u64 {
            return Err(ManifestError::Malformed("it is truncated".to_owned()));
        }

        if field == parts_field {
            parts += 1;
            bounded("parts", parts, MANIFEST_PARTS_MAX)?;
        } else {
            bounded("a field", length as usize, other_bytes_max)?;
        }
        bytes.advance(length as usize);
    }
    Ok(())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::limits::CHUNK_BYTES_MIN;

    fn sample() -> Manifest {
        let chunk = u64::from(CHUNK_BYTES_MIN);
        let part = |name: &str, bytes: u64| Part {
            mode: 0,
            name: name.to_owned(),
            bytes,
            digest: Digest::of(if bytes == 0 { b"" } else { name.as_bytes() }),
            chunk_crc32c: (0..bytes.div_ceil(chunk) as u32).collect(),
        };
        Manifest {
            cluster: ClusterId([7; 16]),
            index: 42,
            term: 3,
            metadata: Bytes::from_static(b"\x0a\x02\x01\x02\x12\x01\x03"),
            chunk_bytes: CHUNK_BYTES_MIN,
            parts: vec![
                part("000012.sst", 3 * chunk + 5),
                part("000013.sst", 2 * chunk),
                part("CURRENT", 16),
                part("OPTIONS-000007", 0),
            ],
            created_at: UnixTime::from_millis(1_700_000_000_000),
        }
    }

    fn deep_part(number: usize) -> Part {
        let name = format!("{number}{}", "/a".repeat(500));
        Part { name, bytes: 0, digest: Digest::of(b""), chunk_crc32c: Vec::new(), mode: 0 }
    }

    #[test]
    fn a_manifest_round_trips() {
        let (id, bytes) = encode_manifest(&sample()).unwrap();
        assert_eq!(decode_manifest(id, &bytes).unwrap(), sample());
    }

    #[test]
    fn the_id_of_a_manifest_is_stable() {
        // A change of the encoding would change the ids of stored snapshots.
        let (id, bytes) = encode_manifest(&sample()).unwrap();
        assert_eq!(bytes.len(), 283);
        assert_eq!(
            id.to_string(),
            "1b6892b7814f4e5be97a704a6814a4734e1cc830ae61d51426d43b2db0bbd30d"
        );
    }

    #[test]
    fn a_manifest_with_another_id_is_refused() {
        let (id, bytes) = encode_manifest(&sample()).unwrap();
        let mut bytes = bytes.to_vec();
        bytes[20] ^= 1;
        assert!(matches!(decode_manifest(id, &bytes), Err(ManifestError::Digest { .. })));
    }

    #[test]
    fn chunks_cover_every_byte_once() {
        let manifest = sample();
        for part in 0..manifest.parts.len() as u32 {
            let mut next = 0;
            for chunk in 0..manifest.chunks(part) {
                let (offset, bytes) = manifest.chunk_bounds(part, chunk);
                assert_eq!((offset, manifest.chunk_at(offset)), (next, chunk));
                next += u64::from(bytes);
                assert_eq!(manifest.chunk_at(next - 1), chunk);
            }
            assert_eq!(next, manifest.parts[part as usize].bytes);
        }
    }

    #[test]
    fn a_manifest_that_breaks_a_rule_is_refused() {
        type Break = (fn(&mut Manifest), fn(&ManifestError) -> bool);
        let breaks: [Break; 10] = [
            (
                |m| m.parts[1].name = "CURRENT/a".into(),
                |e| matches!(e, ManifestError::DuplicatePart(_)),
            ),
            (
                |m| m.parts = (0..500).map(deep_part).collect(),
                |e| matches!(e, ManifestError::TooLarge { what: "files and directories", .. }),
            ),
            (|m| m.parts[0].name = "../x".into(), |e| matches!(e, ManifestError::PartName(_))),
            (
                |m| m.parts[1].name = "CURRENT".into(),
                |e| matches!(e, ManifestError::DuplicatePart(_)),
            ),
            (|m| m.chunk_bytes = 1, |e| matches!(e, ManifestError::ChunkBytes(1))),
            (|m| m.chunk_bytes = u32::MAX, |e| matches!(e, ManifestError::ChunkBytes(_))),
            (
                |m| m.parts[0].chunk_crc32c.push(1),
                |e| matches!(e, ManifestError::ChunkCount { expected: 4, found: 5, .. }),
            ),
            (|m| m.parts[0].bytes = u64::MAX, |e| matches!(e, ManifestError::ChunkCount { .. })),
            (
                |m| m.parts[3].digest = Digest([0; 32]),
                |e| matches!(e, ManifestError::EmptyPartDigest(_)),
            ),
            (
                |m| m.metadata = vec![1; METADATA_BYTES_MAX + 1].into(),
                |e| matches!(e, ManifestError::TooLarge { what: "metadata", .. }),
            ),
        ];
        for (position, (spoil, expected)) in breaks.into_iter().enumerate() {
            let mut manifest = sample();
            spoil(&mut manifest);
            let error = encode_manifest(&manifest).unwrap_err();
            assert!(expected(&error), "rule {position}: {error}");
        }
    }

    #[test]
    fn too_many_empty_parts_are_refused_before_decoding() {
        let bytes: Vec<u8> = [0x3a, 0x00].repeat(MANIFEST_PARTS_MAX + 1);
        let error = decode_manifest(Digest::of(&bytes), &bytes).unwrap_err();
        assert!(matches!(error, ManifestError::TooLarge { what: "parts", .. }), "{error}");
    }
}
