//! The bytes on a stream. Each request has a bidirectional stream of its own:
//!
//! ```text
//! receiver:  length │ request
//! source:    length │ response │ the manifest, or: header │ data │ header │ data │ ...
//! ```
//!
//! A length has 32 bits, big-endian. Requests and responses are protobuf messages. Decoding checks
//! all lengths and counts against the [limits](crate::limits); the source checks whether a range
//! lies inside its snapshot.

use bytes::Bytes;
use prost::Message;
use thiserror::Error;

use super::{ByteRange, ChunkHeader, PullRequest, PullResponse, RefusalReason};
use crate::limits::{
    BLOCK_BYTES_MIN, CHUNK_BYTES_MAX, FRAME_BYTES_MAX, MANIFEST_BYTES_MAX, RANGES_PER_REQUEST_MAX,
};
use crate::{Digest, SnapshotId, protobuf as wire};

/// The reasons for a refusal. The position of a reason is its number on the wire.
const REFUSAL_REASONS: [RefusalReason; 6] = [
    RefusalReason::UnknownSnapshot,
    RefusalReason::OutOfRange,
    RefusalReason::Quarantined,
    RefusalReason::Malformed,
    RefusalReason::ShuttingDown,
    RefusalReason::ReadFailed,
];
pub const CHUNK_HEADER_VERSION: u8 = 1;
pub const CHUNK_HEADER_BYTES: usize = 28;
/// The data is sent as it is stored in the part.
const ENCODING_RAW: u8 = 0;
/// The data is in zstd blocks.
const ENCODING_ZSTD_BLOCKS: u8 = 1;
/// The maximum length of a refusal message. Longer messages are truncated.
const REFUSAL_MESSAGE_BYTES_MAX: usize = 512;

/// Bytes of a stream that break the protocol. Reject: close the stream and request again.
#[derive(Debug, Error, Clone, PartialEq, Eq)]
pub enum WireError {
    /// Not the expected message. Reject.
    #[error("malformed {what}: {problem}")]
    Malformed { what: &'static str, problem: String },
    /// A chunk header of a newer version, or of an encoding this version does not read. Reject.
    #[error("chunk header of version {version} and encoding {encoding} is unknown to this version")]
    Unknown { version: u8, encoding: u8 },
    /// The header's own CRC is wrong. Reject.
    #[error("chunk header is corrupt: its checksum does not match")]
    HeaderChecksum,
}

pub fn encode_pull_request(request: &PullRequest) -> Vec<u8> {
    let body = Some(pull_to_wire(request));
    wire::Request { body }.encode_to_vec()
}

fn pull_to_wire(request: &PullRequest) -> wire::RequestBody {
    use wire::RequestBody as Body;
    let id = |snapshot: &SnapshotId| Bytes::copy_from_slice(&snapshot.0);
    match request {
        PullRequest::Manifest { snapshot } => {
            Body::Manifest(wire::ManifestRequest { snapshot_id: id(snapshot) })
        }
        PullRequest::Ranges { snapshot, ranges } => Body::Range(ranges_to_wire(snapshot, ranges)),
        PullRequest::Sums { snapshot, block_bytes, ranges } => {
            let of = ranges_to_wire(snapshot, ranges);
            Body::Sums(wire::SumsRequest { of, block_bytes: *block_bytes })
        }
        PullRequest::Suspect { snapshot, part, chunk } => Body::Suspect(wire::SuspectPart {
            snapshot_id: id(snapshot),
            part: *part,
            chunk: *chunk,
        }),
    }
}

fn ranges_to_wire(snapshot: &SnapshotId, ranges: &[ByteRange]) -> wire::RangeRequest {
    assert!(!ranges.is_empty() && ranges.len() <= RANGES_PER_REQUEST_MAX);
    let ranges = ranges.iter().map(|range| wire::ByteRange {
        part: range.part,
        offset: range.offset,
        length: range.bytes,
    });
    wire::RangeRequest {
        snapshot_id: Bytes::copy_from_slice(&snapshot.0),
        ranges: ranges.collect(),
    }
}

pub fn decode_pull_request(bytes: &[u8]) -> Result<PullRequest, WireError> {
    use wire::RequestBody as Body;
    check_frame("request", bytes)?;
    let message = wire::Request::decode(bytes).map_err(|e| bad_request(&e.to_string()))?;
    let body = match message.body.ok_or_else(|| bad_request("this version does not know it"))? {
        Body::Manifest(request) => {
            PullRequest::Manifest { snapshot: snapshot_id(&request.snapshot_id)? }
        }
        Body::Range(request) => PullRequest::Ranges {
            snapshot: snapshot_id(&request.snapshot_id)?,
            ranges: ranges_from_wire(&request)?,
        },
        Body::Sums(wire::SumsRequest { of, block_bytes }) => {
            if !(BLOCK_BYTES_MIN..=CHUNK_BYTES_MAX).contains(&block_bytes) {
                return Err(bad_request("the length of its blocks is out of bounds"));
            }
            let snapshot = snapshot_id(&of.snapshot_id)?;
            PullRequest::Sums { snapshot, block_bytes, ranges: ranges_from_wire(&of)? }
        }
        Body::Suspect(request) => PullRequest::Suspect {
            snapshot: snapshot_id(&request.snapshot_id)?,
            part: request.part,
            chunk: request.chunk,
        },
    };
    Ok(body)
}

fn ranges_from_wire(request: &wire::RangeRequest) -> Result<Vec<ByteRange>, WireError> {
    if request.ranges.is_empty() || request.ranges.len() > RANGES_PER_REQUEST_MAX {
        return Err(bad_request("the number of ranges is out of bounds"));
    }
    if request.ranges.iter().any(|range| range.length == 0) {
        return Err(bad_request("a range is empty"));
    }
    let ranges = request.ranges.iter().map(|range| ByteRange {
        part: range.part,
        offset: range.offset,
        bytes: range.length,
    });
    Ok(ranges.collect())
}

pub fn encode_pull_response(response: &PullResponse) -> Vec<u8> {
    use wire::ResponseBody as Body;
    let body = match response {
        PullResponse::ManifestFollows { bytes } => {
            Body::Manifest(wire::ManifestFollows { bytes: *bytes })
        }
        PullResponse::RangesFollow { frames } => {
            Body::Range(wire::RangeFollows { frames: *frames })
        }
        PullResponse::Queued { ahead } => Body::Queued(wire::Queued { ahead: *ahead }),
        PullResponse::Refused { reason, message } => {
            let reason = REFUSAL_REASONS.iter().position(|known| known == reason);
            let reason = reason.expect("all reasons are listed") as i32;
            Body::Refusal(wire::Refusal { reason, message: shortened(message) })
        }
        PullResponse::Verdict { part_is_good } => {
            Body::Verdict(wire::SuspectVerdict { part_is_good: *part_is_good })
        }
    };
    wire::Response { body: Some(body) }.encode_to_vec()
}

pub fn decode_pull_response(bytes: &[u8]) -> Result<PullResponse, WireError> {
    use wire::ResponseBody as Body;
    let bad = |problem: &str| malformed("pull response", problem);
    check_frame("pull response", bytes)?;
    let message = wire::Response::decode(bytes).map_err(|e| bad(&e.to_string()))?;
    Ok(match message.body.ok_or_else(|| bad("this version does not know the response"))? {
        Body::Manifest(response) => {
            if response.bytes == 0 || response.bytes > MANIFEST_BYTES_MAX as u64 {
                return Err(bad("the manifest's length is out of bounds"));
            }
            PullResponse::ManifestFollows { bytes: response.bytes }
        }
        Body::Range(response) => PullResponse::RangesFollow { frames: response.frames },
        Body::Queued(response) => PullResponse::Queued { ahead: response.ahead },
        Body::Refusal(response) => {
            let known =
                usize::try_from(response.reason).ok().and_then(|at| REFUSAL_REASONS.get(at));
            let reason = *known.ok_or_else(|| bad("this version does not know the reason"))?;
            PullResponse::Refused { reason, message: shortened(&response.message) }
        }
        Body::Verdict(response) => PullResponse::Verdict { part_is_good: response.part_is_good },
    })
}

/// Encodes the header that precedes a chunk frame's data.
pub fn encode_chunk_header(header: &ChunkHeader) -> [u8; CHUNK_HEADER_BYTES] {
    let mut bytes = [0; CHUNK_HEADER_BYTES];
    bytes[0] = CHUNK_HEADER_VERSION;
    bytes[1] = if header.is_compressed { ENCODING_ZSTD_BLOCKS } else { ENCODING_RAW };
    bytes[4..8].copy_from_slice(&header.part.to_be_bytes());
    bytes[8..16].copy_from_slice(&header.offset.to_be_bytes());
    bytes[16..20].copy_from_slice(&header.bytes.to_be_bytes());
    bytes[20..24].copy_from_slice(&header.crc32c.to_be_bytes());
    let checksum = crc32c::crc32c(&bytes[..24]);
    bytes[24..28].copy_from_slice(&checksum.to_be_bytes());
    bytes
}

/// Decodes the header of a chunk frame and bounds its length.
pub fn decode_chunk_header(bytes: &[u8; CHUNK_HEADER_BYTES]) -> Result<ChunkHeader, WireError> {
    let four =
        |at: usize| u32::from_be_bytes([bytes[at], bytes[at + 1], bytes[at + 2], bytes[at + 3]]);
    if four(24) != crc32c::crc32c(&bytes[..24]) {
        return Err(WireError::HeaderChecksum);
    }
    let is_known_encoding = matches!(bytes[1], ENCODING_RAW | ENCODING_ZSTD_BLOCKS);
    if bytes[0] != CHUNK_HEADER_VERSION || !is_known_encoding || bytes[2..4] != [0, 0] {
        return Err(WireError::Unknown { version: bytes[0], encoding: bytes[1] });
    }
    let header = ChunkHeader {
        part: four(4),
        offset: u64::from(four(8)) << 32 | u64::from(four(12)),
        bytes: four(16),
        crc32c: four(20),
        is_compressed: bytes[1] == ENCODING_ZSTD_BLOCKS,
    };
    if header.bytes == 0 || header.bytes > CHUNK_BYTES_MAX {
        return Err(malformed("chunk header", "its length is out of bounds"));
    }
    Ok(header)
}

fn check_frame(what: &'static str, bytes: &[u8]) -> Result<(), WireError> {
    if bytes.len() > FRAME_BYTES_MAX {
        return Err(malformed(what, "the frame is too long"));
    }
    Ok(())
}

fn snapshot_id(bytes: &[u8]) -> Result<SnapshotId, WireError> {
    bytes.try_into().map(Digest).map_err(|_| bad_request("the id is not 32 bytes long"))
}

fn bad_request(problem: &str) -> WireError {
    malformed("request", problem)
}

fn shortened(message: &str) -> String {
    let end = message.floor_char_boundary(REFUSAL_MESSAGE_BYTES_MAX.min(message.len()));
    message[..end].to_owned()
}

fn malformed(what: &'static str, problem: &str) -> WireError {
    WireError::Malformed { what, problem: problem.to_owned() }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn any_digest() -> impl Strategy<Value = SnapshotId> {
        any::<[u8; 32]>().prop_map(Digest)
    }

    fn any_request() -> impl Strategy<Value = PullRequest> {
        let range = (any::<u32>(), any::<u64>(), 1..u64::MAX)
            .prop_map(|(part, offset, bytes)| ByteRange { part, offset, bytes });
        prop_oneof![
            any_digest().prop_map(|snapshot| PullRequest::Manifest { snapshot }),
            (any_digest(), proptest::collection::vec(range, 1..RANGES_PER_REQUEST_MAX))
                .prop_map(|(snapshot, ranges)| PullRequest::Ranges { snapshot, ranges }),
            (any_digest(), any::<u32>(), any::<u32>())
                .prop_map(|(snapshot, part, chunk)| PullRequest::Suspect { snapshot, part, chunk }),
        ]
    }

    #[test]
    fn the_largest_request_fits_its_frame() {
        let ranges = vec![
            ByteRange { part: u32::MAX, offset: u64::MAX, bytes: u64::MAX };
            RANGES_PER_REQUEST_MAX
        ];
        let request = PullRequest::Ranges { snapshot: Digest([255; 32]), ranges };
        assert_eq!(decode_pull_request(&encode_pull_request(&request)), Ok(request));
    }

    #[test]
    fn every_response_round_trips() {
        for response in [
            PullResponse::ManifestFollows { bytes: 77 },
            PullResponse::RangesFollow { frames: 3 },
            PullResponse::Queued { ahead: 2 },
            PullResponse::Refused { reason: RefusalReason::Quarantined, message: "rot".to_owned() },
            PullResponse::Verdict { part_is_good: true },
        ] {
            assert_eq!(decode_pull_response(&encode_pull_response(&response)), Ok(response));
        }
    }

    #[test]
    fn a_manifest_length_out_of_bounds_is_refused() {
        for bytes in [0, MANIFEST_BYTES_MAX as u64 + 1, u64::MAX] {
            let frame = encode_pull_response(&PullResponse::ManifestFollows { bytes });
            assert!(decode_pull_response(&frame).is_err(), "{bytes}");
        }
    }

    #[test]
    fn the_chunk_header_layout_is_stable() {
        let header = ChunkHeader {
            part: 1,
            offset: 0x0203_0405_0607,
            bytes: 0x0001_0000,
            crc32c: 9,
            is_compressed: false,
        };
        let bytes = encode_chunk_header(&header);
        assert_eq!(
            bytes[..24],
            [1, 0, 0, 0, 0, 0, 0, 1, 0, 0, 2, 3, 4, 5, 6, 7, 0, 1, 0, 0, 0, 0, 0, 9]
        );
        assert_eq!(decode_chunk_header(&bytes), Ok(header));
    }

    #[test]
    fn a_chunk_header_with_any_corrupt_byte_is_refused() {
        let good = encode_chunk_header(&ChunkHeader {
            part: 7,
            offset: 9,
            bytes: 11,
            crc32c: 13,
            is_compressed: false,
        });
        for at in 0..CHUNK_HEADER_BYTES {
            let mut bytes = good;
            bytes[at] ^= 0x10;
            assert_eq!(decode_chunk_header(&bytes), Err(WireError::HeaderChecksum), "byte {at}");
        }
    }

    #[test]
    fn a_chunk_longer_than_the_limit_is_refused() {
        for bytes in [0, CHUNK_BYTES_MAX + 1] {
            let header = ChunkHeader { part: 0, offset: 0, bytes, crc32c: 0, is_compressed: false };
            let error = decode_chunk_header(&encode_chunk_header(&header)).unwrap_err();
            assert!(matches!(error, WireError::Malformed { .. }));
        }
    }

    proptest! {
        #[test]
        fn every_request_round_trips(request in any_request()) {
            prop_assert_eq!(decode_pull_request(&encode_pull_request(&request)), Ok(request));
        }
    }
}
