//! Encoding of a bulk stream: requests and responses (protobuf in frames) and the fixed header of a
//! chunk frame (`docs/protocol.md`, section 'Bulk channel').
//!
//! Decoding checks the length of frames, manifests and chunks, and the number of ranges, against
//! `limits.rs`. The source checks whether a range lies inside its snapshot.

use std::ops::Range;

use bytes::Bytes;
use prost::Message;
use thiserror::Error;

use crate::limits::{
    BULK_CONTENT_BYTES_MAX, BULK_FRAME_BYTES_MAX, CHUNK_BYTES_MAX, MANIFEST_BYTES_MAX, NODES_MAX,
    RANGES_PER_REQUEST_MAX,
};
use crate::manifest::is_part_name;
use crate::pack::PackId;
use crate::proto::internal::v1 as wire;
use crate::proto::{failure_from_proto, failure_to_proto};
use crate::types::{
    ByteRange, ChunkHeader, Digest, Failure, NodeId, PullRequest, PullResponse, RefusalReason,
    SnapshotId,
};

pub const CHUNK_HEADER_VERSION: u8 = 1;
pub const CHUNK_HEADER_BYTES: usize = 28;
/// The data is sent as it is stored in the part.
const ENCODING_RAW: u8 = 0;
/// Only for a receiver that has set `accepts_zstd`.
const ENCODING_ZSTD_BLOCKS: u8 = 1;
/// Longer refusal messages are cut.
const REFUSAL_MESSAGE_BYTES_MAX: usize = 512;

/// Bytes of a bulk stream that break the protocol. Reject: close the stream and request again.
#[derive(Debug, Error, Clone, PartialEq, Eq)]
pub enum BulkError {
    /// Not the expected message. Reject.
    #[error("malformed {what}: {problem}")]
    Malformed { what: &'static str, problem: String },
    /// A chunk header of a newer version, or of an encoding this version does not read. Reject.
    #[error("chunk header of version {version} and encoding {encoding} is unknown to this version")]
    Unknown { version: u8, encoding: u8 },
    /// The header's own CRC is wrong. Reject.
    #[error("chunk header is damaged: its checksum does not match")]
    HeaderChecksum,
}

/// The first frame of every stream. bulk.proto describes the fields.
#[derive(Clone, PartialEq, Debug)]
pub enum BulkRequest {
    /// Answered by `PullResponse`; all others by `ContentResponse`.
    Pull {
        request: PullRequest,
        accepts_zstd: bool,
    },
    Read(ReadRequest),
    Write(WriteRequest),
    Rows(wire::RowsRequest),
}

#[derive(Clone, PartialEq, Debug)]
pub struct ReadRequest {
    pub file: BulkFile,
    /// At most `BULK_CONTENT_BYTES_MAX` long.
    pub range: Range<u64>,
    pub kept_bytes: u64,
    pub kept_crc32c: u32,
}

#[derive(Clone, PartialEq, Debug)]
pub enum BulkFile {
    Pack(PackId),
    /// A file of the live state. It counts as missing unless the range has this CRC.
    State {
        name: String,
        crc32c: u32,
    },
    /// The encoded answer to this encoded `RangeCall`.
    RangeAnswer(Bytes),
}

#[derive(Clone, PartialEq, Debug)]
pub struct WriteRequest {
    pub pack: PackId,
    /// 1 to `BULK_CONTENT_BYTES_MAX`.
    pub size: usize,
    /// At most `size`.
    pub offset: usize,
    pub pipeline: Vec<NodeId>,
}

#[derive(Clone, PartialEq, Debug)]
pub enum ContentResponse {
    Failed(Failure),
    /// `offset <= size <= BULK_CONTENT_BYTES_MAX`.
    Follows {
        size: usize,
        offset: usize,
    },
    Missing,
    Receiving,
    ResumeAt(usize),
    Stored,
}

pub fn encode_bulk_request(request: &BulkRequest) -> Vec<u8> {
    use wire::bulk_request::Body;
    let body = match request {
        BulkRequest::Pull { request, .. } => pull_to_wire(request),
        BulkRequest::Read(read) => Body::Read(read_to_wire(read)),
        BulkRequest::Write(write) => Body::Write(wire::WriteRequest {
            pack_id: write.pack.to_bytes(),
            size: write.size as u64,
            offset: write.offset as u64,
            pipeline: write.pipeline.iter().map(|node| node.0).collect(),
        }),
        BulkRequest::Rows(rows) => Body::Rows(rows.clone()),
    };
    let accepts_zstd = matches!(request, BulkRequest::Pull { accepts_zstd: true, .. });
    wire::BulkRequest { body: Some(body), accepts_zstd }.encode_to_vec()
}

pub fn encode_pull_request(request: &PullRequest) -> Vec<u8> {
    wire::BulkRequest { body: Some(pull_to_wire(request)), accepts_zstd: true }.encode_to_vec()
}

fn pull_to_wire(request: &PullRequest) -> wire::bulk_request::Body {
    use wire::bulk_request::Body;
    let id = |snapshot: &SnapshotId| Bytes::copy_from_slice(&snapshot.0);
    match request {
        PullRequest::Manifest { snapshot } => {
            Body::Manifest(wire::ManifestRequest { snapshot_id: id(snapshot) })
        }
        PullRequest::Ranges { snapshot, ranges } => {
            assert!(!ranges.is_empty() && ranges.len() <= RANGES_PER_REQUEST_MAX);
            let ranges = ranges.iter().map(|range| wire::ByteRange {
                part: range.part,
                offset: range.offset,
                length: range.bytes,
            });
            Body::Range(wire::RangeRequest { snapshot_id: id(snapshot), ranges: ranges.collect() })
        }
        PullRequest::Suspect { snapshot, part, chunk } => Body::Suspect(wire::SuspectPart {
            snapshot_id: id(snapshot),
            part: *part,
            chunk: *chunk,
        }),
    }
}

fn read_to_wire(read: &ReadRequest) -> wire::ReadRequest {
    use wire::read_request::File;
    let file = match &read.file {
        BulkFile::Pack(id) => File::PackId(id.to_bytes()),
        BulkFile::RangeAnswer(call) => File::RangeCall(call.clone()),
        BulkFile::State { name, crc32c } => {
            File::State(wire::StateFile { name: name.clone(), crc32c: *crc32c })
        }
    };
    wire::ReadRequest {
        file: Some(file),
        start: read.range.start,
        end: read.range.end,
        kept_bytes: read.kept_bytes,
        kept_crc32c: read.kept_crc32c,
    }
}

pub fn decode_bulk_request(bytes: &[u8]) -> Result<BulkRequest, BulkError> {
    use wire::bulk_request::Body;
    check_frame("request", bytes)?;
    let message = wire::BulkRequest::decode(bytes).map_err(|e| bad_request(&e.to_string()))?;
    let body = message.body.ok_or_else(|| bad_request("this version does not know it"))?;
    let pull = |request| BulkRequest::Pull { request, accepts_zstd: message.accepts_zstd };
    Ok(match body {
        Body::Manifest(request) => {
            pull(PullRequest::Manifest { snapshot: snapshot_id(&request.snapshot_id)? })
        }
        Body::Range(request) => pull(ranges_from_wire(&request)?),
        Body::Suspect(request) => pull(PullRequest::Suspect {
            snapshot: snapshot_id(&request.snapshot_id)?,
            part: request.part,
            chunk: request.chunk,
        }),
        Body::Read(request) => BulkRequest::Read(read_from_wire(request)?),
        Body::Write(request) => BulkRequest::Write(write_from_wire(request)?),
        Body::Rows(request) => BulkRequest::Rows(request),
    })
}

fn ranges_from_wire(request: &wire::RangeRequest) -> Result<PullRequest, BulkError> {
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
    Ok(PullRequest::Ranges {
        snapshot: snapshot_id(&request.snapshot_id)?,
        ranges: ranges.collect(),
    })
}

fn read_from_wire(request: wire::ReadRequest) -> Result<ReadRequest, BulkError> {
    use wire::read_request::File;
    let wire::ReadRequest { file, start, end, kept_bytes, kept_crc32c } = request;
    let (file, bytes_max) = match file {
        Some(File::PackId(id)) => (BulkFile::Pack(pack_id(&id)?), BULK_CONTENT_BYTES_MAX as u64),
        Some(File::State(wire::StateFile { name, crc32c })) if is_part_name(&name) => {
            (BulkFile::State { name, crc32c }, CHUNK_BYTES_MAX.into())
        }
        Some(File::RangeCall(call)) => (BulkFile::RangeAnswer(call), BULK_CONTENT_BYTES_MAX as u64),
        _ => return Err(bad_request("it names no file")),
    };
    if end.checked_sub(start).is_none_or(|bytes| bytes > bytes_max) {
        return Err(bad_request("the length of the range is out of bounds"));
    }
    Ok(ReadRequest { file, range: start..end, kept_bytes, kept_crc32c })
}

fn write_from_wire(request: wire::WriteRequest) -> Result<WriteRequest, BulkError> {
    if request.size == 0 || !is_content_position(request.offset, request.size) {
        return Err(bad_request("the size of the pack, or the offset, is out of bounds"));
    }
    if request.pipeline.len() > NODES_MAX {
        return Err(bad_request("the pipeline is too long"));
    }
    Ok(WriteRequest {
        pack: pack_id(&request.pack_id)?,
        size: request.size as usize,
        offset: request.offset as usize,
        pipeline: request.pipeline.into_iter().map(NodeId).collect(),
    })
}

pub fn encode_content_response(response: &ContentResponse) -> Vec<u8> {
    use wire::content_response::{Body, Empty, Follows};
    let body = match *response {
        ContentResponse::Failed(ref failure) => Body::Failure(failure_to_proto(failure)),
        ContentResponse::Follows { size, offset } => {
            Body::Follows(Follows { size: size as u64, offset: offset as u64 })
        }
        ContentResponse::Missing => Body::Missing(Empty {}),
        ContentResponse::Receiving => Body::Receiving(Empty {}),
        ContentResponse::ResumeAt(offset) => Body::ResumeAt(offset as u64),
        ContentResponse::Stored => Body::Stored(Empty {}),
    };
    wire::ContentResponse { body: Some(body) }.encode_to_vec()
}

pub fn decode_content_response(bytes: &[u8]) -> Result<ContentResponse, BulkError> {
    use wire::content_response::{Body, Follows};
    let bad = |problem: &str| malformed("response", problem);
    check_frame("response", bytes)?;
    let message = wire::ContentResponse::decode(bytes).map_err(|e| bad(&e.to_string()))?;
    Ok(match message.body.ok_or_else(|| bad("this version does not know it"))? {
        Body::Failure(failure) => ContentResponse::Failed(failure_from_proto(failure)),
        Body::Follows(Follows { size, offset }) if is_content_position(offset, size) => {
            ContentResponse::Follows { size: size as usize, offset: offset as usize }
        }
        Body::ResumeAt(offset) if offset <= BULK_CONTENT_BYTES_MAX as u64 => {
            ContentResponse::ResumeAt(offset as usize)
        }
        Body::Follows(_) | Body::ResumeAt(_) => return Err(bad("a length is out of bounds")),
        Body::Missing(_) => ContentResponse::Missing,
        Body::Receiving(_) => ContentResponse::Receiving,
        Body::Stored(_) => ContentResponse::Stored,
    })
}

pub fn encode_pull_response(response: &PullResponse) -> Vec<u8> {
    use wire::pull_refusal::Reason;
    use wire::pull_response::Body;
    let body = match response {
        PullResponse::ManifestFollows { bytes } => {
            Body::Manifest(wire::ManifestFollows { bytes: *bytes })
        }
        PullResponse::RangesFollow { frames } => {
            Body::Range(wire::RangeFollows { frames: *frames })
        }
        PullResponse::Queued { ahead } => Body::Queued(wire::Queued { ahead: *ahead }),
        PullResponse::Refused { reason, message } => {
            let reason = match reason {
                RefusalReason::UnknownSnapshot => Reason::UnknownSnapshot,
                RefusalReason::OutOfRange => Reason::OutOfRange,
                RefusalReason::Quarantined => Reason::Quarantined,
                RefusalReason::Malformed => Reason::Malformed,
                RefusalReason::ShuttingDown => Reason::ShuttingDown,
                RefusalReason::ReadFailed => Reason::ReadFailed,
            };
            let message = shortened(message);
            Body::Refusal(wire::PullRefusal { reason: reason.into(), message })
        }
        PullResponse::Verdict { part_is_good } => {
            Body::Verdict(wire::SuspectVerdict { part_is_good: *part_is_good })
        }
    };
    wire::PullResponse { body: Some(body) }.encode_to_vec()
}

pub fn decode_pull_response(bytes: &[u8]) -> Result<PullResponse, BulkError> {
    use wire::pull_refusal::Reason;
    use wire::pull_response::Body;
    let bad = |problem: &str| malformed("pull response", problem);
    check_frame("pull response", bytes)?;
    let message = wire::PullResponse::decode(bytes).map_err(|e| bad(&e.to_string()))?;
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
            let reason = match Reason::try_from(response.reason) {
                Ok(Reason::UnknownSnapshot) => RefusalReason::UnknownSnapshot,
                Ok(Reason::OutOfRange) => RefusalReason::OutOfRange,
                Ok(Reason::Quarantined) => RefusalReason::Quarantined,
                Ok(Reason::Malformed) => RefusalReason::Malformed,
                Ok(Reason::ShuttingDown) => RefusalReason::ShuttingDown,
                Ok(Reason::ReadFailed) => RefusalReason::ReadFailed,
                Err(_) => return Err(bad("this version does not know the reason")),
            };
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
pub fn decode_chunk_header(bytes: &[u8; CHUNK_HEADER_BYTES]) -> Result<ChunkHeader, BulkError> {
    let four =
        |at: usize| u32::from_be_bytes([bytes[at], bytes[at + 1], bytes[at + 2], bytes[at + 3]]);
    if four(24) != crc32c::crc32c(&bytes[..24]) {
        return Err(BulkError::HeaderChecksum);
    }
    let is_known_encoding = matches!(bytes[1], ENCODING_RAW | ENCODING_ZSTD_BLOCKS);
    if bytes[0] != CHUNK_HEADER_VERSION || !is_known_encoding || bytes[2..4] != [0, 0] {
        return Err(BulkError::Unknown { version: bytes[0], encoding: bytes[1] });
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

fn check_frame(what: &'static str, bytes: &[u8]) -> Result<(), BulkError> {
    if bytes.len() > BULK_FRAME_BYTES_MAX {
        return Err(malformed(what, "the frame is too long"));
    }
    Ok(())
}

fn is_content_position(offset: u64, size: u64) -> bool {
    offset <= size && size <= BULK_CONTENT_BYTES_MAX as u64
}

fn snapshot_id(bytes: &[u8]) -> Result<SnapshotId, BulkError> {
    bytes.try_into().map(Digest).map_err(|_| bad_request("the id is not 32 bytes long"))
}

fn pack_id(bytes: &[u8]) -> Result<PackId, BulkError> {
    PackId::from_bytes(bytes).ok_or_else(|| bad_request("it names no pack"))
}

fn bad_request(problem: &str) -> BulkError {
    malformed("request", problem)
}

fn shortened(message: &str) -> String {
    let end = message.floor_char_boundary(REFUSAL_MESSAGE_BYTES_MAX.min(message.len()));
    message[..end].to_owned()
}

fn malformed(what: &'static str, problem: &str) -> BulkError {
    BulkError::Malformed { what, problem: problem.to_owned() }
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
        assert_eq!(
            decode_bulk_request(&encode_pull_request(&request)),
            Ok(BulkRequest::Pull { request, accepts_zstd: true })
        );
    }

    const PACK: PackId = PackId { deadline_ms: 5, digest: Digest([7; 32]) };

    fn read(file: BulkFile, range: Range<u64>) -> BulkRequest {
        BulkRequest::Read(ReadRequest { file, range, kept_bytes: 3, kept_crc32c: 4 })
    }

    fn state(name: &str) -> BulkFile {
        BulkFile::State { name: name.to_owned(), crc32c: 9 }
    }

    fn write(size: usize, offset: usize, nodes: usize) -> BulkRequest {
        let pipeline = vec![NodeId(2); nodes];
        BulkRequest::Write(WriteRequest { pack: PACK, size, offset, pipeline })
    }

    #[test]
    fn requests_for_content_round_trip() {
        let rows = BulkRequest::Rows(wire::RowsRequest { index: 8, is_stale: true, range: None });
        let reads = [read(BulkFile::Pack(PACK), 1..9), read(state("000012.sst"), 0..7)];
        for request in reads.into_iter().chain([write(9, 9, 2), rows]) {
            assert_eq!(decode_bulk_request(&encode_bulk_request(&request)), Ok(request));
        }
    }

    #[test]
    fn requests_for_content_out_of_bounds_are_refused() {
        for request in [
            read(BulkFile::Pack(PACK), 0..u64::MAX),
            read(BulkFile::Pack(PACK), Range { start: 2, end: 1 }),
            read(state("000012.sst"), 0..u64::from(CHUNK_BYTES_MAX) + 1),
            read(state("../identity"), 0..1),
            write(0, 0, 0),
            write(5, 6, 0),
            write(BULK_CONTENT_BYTES_MAX + 1, 0, 0),
            write(5, 0, NODES_MAX + 1),
        ] {
            assert!(decode_bulk_request(&encode_bulk_request(&request)).is_err(), "{request:?}");
        }
    }

    #[test]
    fn announced_content_is_bounded() {
        for (size, offset, is_valid) in
            [(5, 5, true), (5, 6, false), (BULK_CONTENT_BYTES_MAX + 1, 0, false)]
        {
            let response = ContentResponse::Follows { size, offset };
            let decoded = decode_content_response(&encode_content_response(&response));
            assert_eq!(decoded.ok(), is_valid.then_some(response));
        }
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
    fn a_chunk_header_with_any_damaged_byte_is_refused() {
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
            assert_eq!(decode_chunk_header(&bytes), Err(BulkError::HeaderChecksum), "byte {at}");
        }
    }

    #[test]
    fn a_chunk_longer_than_the_limit_is_refused() {
        for bytes in [0, CHUNK_BYTES_MAX + 1] {
            let header = ChunkHeader { part: 0, offset: 0, bytes, crc32c: 0, is_compressed: false };
            let error = decode_chunk_header(&encode_chunk_header(&header)).unwrap_err();
            assert!(matches!(error, BulkError::Malformed { .. }));
        }
    }

    proptest! {
        #[test]
        fn every_request_round_trips(request in any_request()) {
            prop_assert_eq!(decode_bulk_request(&encode_pull_request(&request)), Ok(BulkRequest::Pull { request, accepts_zstd: true }));
        }
    }
}
