//! The protobuf messages, written by hand so that the crate needs no code generator.
//!
//! Stored snapshots and running nodes depend on them: never change a tag or a type.

use bytes::Bytes;
use prost::{Message, Oneof};

#[derive(Clone, PartialEq, Message)]
pub struct Manifest {
    #[prost(uint32, tag = "1")]
    pub format: u32,
    #[prost(bytes = "bytes", tag = "2")]
    pub cluster_id: Bytes,
    #[prost(uint64, tag = "3")]
    pub index: u64,
    #[prost(uint64, tag = "4")]
    pub term: u64,
    #[prost(bytes = "bytes", optional, tag = "5")]
    pub metadata: Option<Bytes>,
    #[prost(uint32, tag = "6")]
    pub chunk_bytes: u32,
    #[prost(message, repeated, tag = "7")]
    pub parts: Vec<Part>,
    #[prost(uint64, tag = "8")]
    pub created_unix_ms: u64,
}

#[derive(Clone, PartialEq, Message)]
pub struct Part {
    #[prost(string, tag = "1")]
    pub name: String,
    #[prost(uint64, tag = "2")]
    pub bytes: u64,
    #[prost(bytes = "bytes", tag = "3")]
    pub digest: Bytes,
    #[prost(fixed32, repeated, tag = "4")]
    pub chunk_crc32c: Vec<u32>,
    #[prost(uint32, tag = "5")]
    pub mode: u32,
}

/// An offer. Its last two fields hold an embedded snapshot.
#[derive(Clone, PartialEq, Message)]
pub struct Offer {
    #[prost(bytes = "bytes", tag = "1")]
    pub reference: Bytes,
    #[prost(uint64, tag = "2")]
    pub index: u64,
    #[prost(bytes = "bytes", optional, tag = "3")]
    pub manifest: Option<Bytes>,
    #[prost(bytes = "bytes", repeated, tag = "4")]
    pub parts: Vec<Bytes>,
}

#[derive(Clone, PartialEq, Message)]
pub struct Reference {
    #[prost(uint32, tag = "1")]
    pub format: u32,
    #[prost(bytes = "bytes", tag = "2")]
    pub snapshot_id: Bytes,
    #[prost(bytes = "bytes", tag = "3")]
    pub cluster_id: Bytes,
    #[prost(uint64, tag = "4")]
    pub total_bytes: u64,
    #[prost(uint32, tag = "5")]
    pub parts: u32,
    #[prost(uint64, tag = "6")]
    pub manifest_bytes: u64,
    #[prost(message, repeated, tag = "7")]
    pub sources: Vec<Source>,
}

#[derive(Clone, PartialEq, Message)]
pub struct Source {
    #[prost(uint64, tag = "1")]
    pub node: u64,
    #[prost(string, tag = "2")]
    pub address: String,
}

/// A request of a receiver. Tags 4 to 14 are left to applications that send requests of their own on
/// the same connection.
#[derive(Clone, PartialEq, Message)]
pub struct Request {
    #[prost(oneof = "RequestBody", tags = "1, 2, 3, 15")]
    pub body: Option<RequestBody>,
}

#[derive(Clone, PartialEq, Oneof)]
pub enum RequestBody {
    #[prost(message, tag = "1")]
    Manifest(ManifestRequest),
    #[prost(message, tag = "2")]
    Range(RangeRequest),
    #[prost(message, tag = "3")]
    Suspect(SuspectPart),
    #[prost(message, tag = "15")]
    Sums(SumsRequest),
}

#[derive(Clone, PartialEq, Message)]
pub struct SumsRequest {
    #[prost(message, required, tag = "1")]
    pub of: RangeRequest,
    #[prost(uint32, tag = "2")]
    pub block_bytes: u32,
}

#[derive(Clone, PartialEq, Message)]
pub struct ManifestRequest {
    #[prost(bytes = "bytes", tag = "1")]
    pub snapshot_id: Bytes,
}

#[derive(Clone, PartialEq, Message)]
pub struct RangeRequest {
    #[prost(bytes = "bytes", tag = "1")]
    pub snapshot_id: Bytes,
    #[prost(message, repeated, tag = "2")]
    pub ranges: Vec<ByteRange>,
}

#[derive(Clone, PartialEq, Message)]
pub struct ByteRange {
    #[prost(uint32, tag = "1")]
    pub part: u32,
    #[prost(uint64, tag = "2")]
    pub offset: u64,
    #[prost(uint64, tag = "3")]
    pub length: u64,
}

#[derive(Clone, PartialEq, Message)]
pub struct SuspectPart {
    #[prost(bytes = "bytes", tag = "1")]
    pub snapshot_id: Bytes,
    #[prost(uint32, tag = "2")]
    pub part: u32,
    #[prost(uint32, tag = "3")]
    pub chunk: u32,
}

#[derive(Clone, PartialEq, Message)]
pub struct Response {
    #[prost(oneof = "ResponseBody", tags = "1, 2, 3, 4, 5")]
    pub body: Option<ResponseBody>,
}

#[derive(Clone, PartialEq, Oneof)]
pub enum ResponseBody {
    #[prost(message, tag = "1")]
    Manifest(ManifestFollows),
    #[prost(message, tag = "2")]
    Range(RangeFollows),
    #[prost(message, tag = "3")]
    Queued(Queued),
    #[prost(message, tag = "4")]
    Refusal(Refusal),
    #[prost(message, tag = "5")]
    Verdict(SuspectVerdict),
}

#[derive(Clone, PartialEq, Message)]
pub struct ManifestFollows {
    #[prost(uint64, tag = "1")]
    pub bytes: u64,
}

#[derive(Clone, PartialEq, Message)]
pub struct RangeFollows {
    #[prost(uint32, tag = "1")]
    pub frames: u32,
}

#[derive(Clone, PartialEq, Message)]
pub struct Queued {
    #[prost(uint32, tag = "1")]
    pub ahead: u32,
}

#[derive(Clone, PartialEq, Message)]
pub struct Refusal {
    #[prost(int32, tag = "1")]
    pub reason: i32,
    #[prost(string, tag = "2")]
    pub message: String,
}

#[derive(Clone, PartialEq, Message)]
pub struct SuspectVerdict {
    #[prost(bool, tag = "1")]
    pub part_is_good: bool,
}
