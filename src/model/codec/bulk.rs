//! Encoding of the requests and responses on a bulk stream (`docs/internals/protocol.md`, section
//! 'Bulk channel'). The messages for snapshots are encoded by `ratoon_snapshot_proto`.
//!
//! Decoding checks all lengths and counts against `limits.rs`.

use std::ops::Range;

use bytes::Bytes;
use prost::Message;
use ratoon_snapshot_proto::wire::WireError;
use ratoon_snapshot_proto::{PullRequest, wire as snapshot_wire};

use crate::limits::{BULK_CONTENT_BYTES_MAX, BULK_FRAME_BYTES_MAX, NODES_MAX};
use crate::pack::PackId;
use crate::proto::internal::v1 as wire;
use crate::proto::{failure_from_proto, failure_to_proto};
use crate::types::{Failure, NodeId};

/// The first frame of every stream. bulk.proto describes the fields.
#[derive(Clone, PartialEq, Debug)]
pub enum BulkRequest {
    /// A request for snapshot data. It gets a `PullResponse`; all other requests get a
    /// `ContentResponse`.
    Pull(PullRequest),
    Read(ReadRequest),
    Write(WriteRequest),
}

#[derive(Clone, PartialEq, Debug)]
pub struct ReadRequest {
    pub file: BulkFile,
    /// The bytes to read. The range is at most `BULK_CONTENT_BYTES_MAX` long.
    pub range: Range<u64>,
    pub kept_bytes: u64,
    pub kept_crc32c: u32,
}

#[derive(Clone, PartialEq, Debug)]
pub enum BulkFile {
    Pack(PackId),
    /// The encoded response to this encoded `RangeCall`.
    RangeAnswer(Bytes),
}

#[derive(Clone, PartialEq, Debug)]
pub struct WriteRequest {
    pub pack: PackId,
    /// The size of the pack: 1 to `BULK_CONTENT_BYTES_MAX` bytes.
    pub size: usize,
    /// The offset in the pack at which the content begins; at most `size`.
    pub offset: usize,
    pub pipeline: Vec<NodeId>,
}

#[derive(Clone, PartialEq, Debug)]
pub enum ContentResponse {
    Failed(Failure),
    /// Content follows this response. Invariant: `offset <= size <= BULK_CONTENT_BYTES_MAX`.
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
        BulkRequest::Pull(request) => return snapshot_wire::encode_pull_request(request),
        BulkRequest::Read(read) => Body::Read(read_to_wire(read)),
        BulkRequest::Write(write) => Body::Write(wire::WriteRequest {
            pack_id: write.pack.to_bytes(),
            size: write.size as u64,
            offset: write.offset as u64,
            pipeline: write.pipeline.iter().map(|node| node.0).collect(),
        }),
    };
    wire::BulkRequest { body: Some(body) }.encode_to_vec()
}

fn read_to_wire(read: &ReadRequest) -> wire::ReadRequest {
    use wire::read_request::File;
    let file = match &read.file {
        BulkFile::Pack(id) => File::PackId(id.to_bytes()),
        BulkFile::RangeAnswer(call) => File::RangeCall(call.clone()),
    };
    wire::ReadRequest {
        file: Some(file),
        start: read.range.start,
        end: read.range.end,
        kept_bytes: read.kept_bytes,
        kept_crc32c: read.kept_crc32c,
    }
}

pub fn decode_bulk_request(bytes: &[u8]) -> Result<BulkRequest, WireError> {
    use wire::bulk_request::Body;
    check_frame("request", bytes)?;
    let message = wire::BulkRequest::decode(bytes).map_err(|e| bad_request(&e.to_string()))?;
    let body = message.body.ok_or_else(|| bad_request("this version does not know it"))?;
    Ok(match body {
        Body::Manifest(_) | Body::Range(_) | Body::Sums(_) | Body::Suspect(_) => {
            BulkRequest::Pull(snapshot_wire::decode_pull_request(bytes)?)
        }
        Body::Read(request) => BulkRequest::Read(read_from_wire(request)?),
        Body::Write(request) => BulkRequest::Write(write_from_wire(request)?),
    })
}

fn read_from_wire(request: wire::ReadRequest) -> Result<ReadRequest, WireError> {
    use wire::read_request::File;
    let wire::ReadRequest { file, start, end, kept_bytes, kept_crc32c } = request;
    let file = match file {
        Some(File::PackId(id)) => BulkFile::Pack(pack_id(&id)?),
        Some(File::RangeCall(call)) => BulkFile::RangeAnswer(call),
        None => return Err(bad_request("it names no file")),
    };
    if end.checked_sub(start).is_none_or(|bytes| bytes > BULK_CONTENT_BYTES_MAX as u64) {
        return Err(bad_request("the length of the range is out of bounds"));
    }
    Ok(ReadRequest { file, range: start..end, kept_bytes, kept_crc32c })
}

fn write_from_wire(request: wire::WriteRequest) -> Result<WriteRequest, WireError> {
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

pub fn decode_content_response(bytes: &[u8]) -> Result<ContentResponse, WireError> {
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

fn check_frame(what: &'static str, bytes: &[u8]) -> Result<(), WireError> {
    if bytes.len() > BULK_FRAME_BYTES_MAX {
        return Err(malformed(what, "the frame is too long"));
    }
    Ok(())
}

fn is_content_position(offset: u64, size: u64) -> bool {
    offset <= size && size <= BULK_CONTENT_BYTES_MAX as u64
}

fn pack_id(bytes: &[u8]) -> Result<PackId, WireError> {
    PackId::from_bytes(bytes).ok_or_else(|| bad_request("it names no pack"))
}

fn bad_request(problem: &str) -> WireError {
    malformed("request", problem)
}

fn malformed(what: &'static str, problem: &str) -> WireError {
    WireError::Malformed { what, problem: problem.to_owned() }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use crate::types::ClusterTime;

    use super::*;
    use crate::types::Digest;

    const PACK: PackId = PackId { deadline: ClusterTime::from_millis(5), digest: Digest([7; 32]) };

    fn read(file: BulkFile, range: Range<u64>) -> BulkRequest {
        BulkRequest::Read(ReadRequest { file, range, kept_bytes: 3, kept_crc32c: 4 })
    }

    fn write(size: usize, offset: usize, nodes: usize) -> BulkRequest {
        let pipeline = vec![NodeId(2); nodes];
        BulkRequest::Write(WriteRequest { pack: PACK, size, offset, pipeline })
    }

    #[test]
    fn requests_for_content_round_trip() {
        for request in [read(BulkFile::Pack(PACK), 1..9), write(9, 9, 2)] {
            assert_eq!(decode_bulk_request(&encode_bulk_request(&request)), Ok(request));
        }
    }

    #[test]
    fn requests_for_content_out_of_bounds_are_refused() {
        for request in [
            read(BulkFile::Pack(PACK), 0..u64::MAX),
            read(BulkFile::Pack(PACK), Range { start: 2, end: 1 }),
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

    /// The library has its own definitions of the messages that `bulk.proto` promises.
    #[test]
    fn the_library_speaks_the_messages_of_the_bulk_channel() {
        use ratoon_snapshot_proto::{ByteRange, PullResponse, RefusalReason};
        use wire::pull_refusal::Reason;

        let snapshot = ratoon_snapshot_proto::Digest([7; 32]);
        let ranges = vec![ByteRange { part: 1, offset: 2, bytes: 3 }];
        for body in [
            PullRequest::Manifest { snapshot },
            PullRequest::Ranges { snapshot, ranges },
            PullRequest::Suspect { snapshot, part: 4, chunk: 5 },
        ] {
            let request = BulkRequest::Pull(body);
            let encoded = encode_bulk_request(&request);
            assert_eq!(wire::BulkRequest::decode(&encoded[..]).unwrap().encode_to_vec(), encoded);
            assert_eq!(decode_bulk_request(&encoded), Ok(request));
        }

        use wire::pull_response::Body;
        let refusal = |reason, number: Reason| {
            let promised = wire::PullRefusal { reason: number.into(), message: "m".to_owned() };
            (PullResponse::Refused { reason, message: "m".to_owned() }, Body::Refusal(promised))
        };
        for (response, promised) in [
            (
                PullResponse::ManifestFollows { bytes: 7 },
                Body::Manifest(wire::ManifestFollows { bytes: 7 }),
            ),
            (
                PullResponse::RangesFollow { frames: 3 },
                Body::Range(wire::RangeFollows { frames: 3 }),
            ),
            (PullResponse::Queued { ahead: 2 }, Body::Queued(wire::Queued { ahead: 2 })),
            (
                PullResponse::Verdict { part_is_good: true },
                Body::Verdict(wire::SuspectVerdict { part_is_good: true }),
            ),
            refusal(RefusalReason::UnknownSnapshot, Reason::UnknownSnapshot),
            refusal(RefusalReason::OutOfRange, Reason::OutOfRange),
            refusal(RefusalReason::Quarantined, Reason::Quarantined),
            refusal(RefusalReason::Malformed, Reason::Malformed),
            refusal(RefusalReason::ShuttingDown, Reason::ShuttingDown),
            refusal(RefusalReason::ReadFailed, Reason::ReadFailed),
        ] {
            let promised = wire::PullResponse { body: Some(promised) }.encode_to_vec();
            assert_eq!(snapshot_wire::encode_pull_response(&response), promised);
        }
    }
}
