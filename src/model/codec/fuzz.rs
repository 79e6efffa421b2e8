//! Fuzz targets of this module: all bytes that come from another node or from this node's disk.
#![allow(clippy::unwrap_used)]

mod transfers;

use std::fmt::Debug;

use bytes::Bytes;
use ratoon_fuzz::{Target, Verdict, canonical, round_trips};
use ratoon_snapshot_proto::digest_file::*;
use ratoon_snapshot_proto::manifest::{Manifest, Part, decode_manifest, encode_manifest};
use ratoon_snapshot_proto::record::*;
use ratoon_snapshot_proto::wire::{
    CHUNK_HEADER_BYTES, decode_chunk_header, decode_pull_response, encode_chunk_header,
    encode_pull_request, encode_pull_response,
};
use ratoon_snapshot_proto::{
    ByteRange, ChunkHeader, ChunkSet, IncompletePart, PartialChunk, PullCounters, PullRecord,
    PullRequest, PullResponse, RefusalReason, SnapshotReference, SnapshotSource, TransferState,
    TransferStatus,
};

use super::bulk::*;
use super::peer::*;
use super::*;
use crate::limits::CHUNK_BYTES_MIN;
use crate::log::{HardState, InstallPlan, LogStart};
use crate::manifest::{decode_reference, metadata};
use crate::proto::internal::v1 as wire;
use crate::proto::v1;
use crate::types::{Addresses, ClusterTime, ConfState, SnapshotId, Term, UnixTime};

fn id() -> SnapshotId {
    SnapshotId::of(b"manifest")
}

#[test]
fn pull_requests() {
    let ranges = vec![ByteRange { part: 0, offset: 1 << 20, bytes: 3 << 20 }; 3];
    let examples = vec![
        ("manifest", PullRequest::Manifest { snapshot: id() }),
        ("ranges", PullRequest::Ranges { snapshot: id(), ranges }),
        ("suspect", PullRequest::Suspect { snapshot: id(), part: 7, chunk: 300 }),
    ];
    let examples = examples.into_iter().map(|(name, it)| (name, encode_pull_request(&it)));
    Target::new("pull-request", examples.collect())
        .run(|input| round_trips(input, decode_bulk_request, encode_bulk_request));
}

#[test]
fn pull_responses() {
    let refused = |reason| PullResponse::Refused { reason, message: "no".to_owned() };
    let examples = vec![
        ("manifest", PullResponse::ManifestFollows { bytes: 77 }),
        ("ranges", PullResponse::RangesFollow { frames: 3 }),
        ("queued", PullResponse::Queued { ahead: 2 }),
        ("unknown", refused(RefusalReason::UnknownSnapshot)),
        ("out-of-range", refused(RefusalReason::OutOfRange)),
        ("quarantined", refused(RefusalReason::Quarantined)),
        ("malformed", refused(RefusalReason::Malformed)),
        ("shutting-down", refused(RefusalReason::ShuttingDown)),
        ("read-failed", refused(RefusalReason::ReadFailed)),
        ("verdict", PullResponse::Verdict { part_is_good: true }),
    ];
    let examples = examples.into_iter().map(|(name, it)| (name, encode_pull_response(&it)));
    Target::new("pull-response", examples.collect())
        .run(|input| round_trips(input, decode_pull_response, encode_pull_response));
}

#[test]
fn chunk_headers() {
    let header = |part, offset, bytes| {
        encode_chunk_header(&ChunkHeader { part, offset, bytes, crc32c: 9, is_compressed: false })
            .to_vec()
    };
    let examples = vec![("first", header(0, 0, 1 << 20)), ("far", header(9, 1 << 40, 5))];
    Target::new("chunk-header", examples).run(|input| {
        let Ok(header) = <[u8; CHUNK_HEADER_BYTES]>::try_from(input) else {
            return Verdict::Refused;
        };
        let decode = |_: &[u8]| decode_chunk_header(&header);
        let verdict = canonical(input, decode, encode_chunk_header);
        // Also try a valid checksum, which the fuzzer would not find.
        let mut with_checksum = header;
        let checksum = crc32c::crc32c(&with_checksum[..24]);
        with_checksum[24..].copy_from_slice(&checksum.to_be_bytes());
        let decode = |_: &[u8]| decode_chunk_header(&with_checksum);
        verdict.or(canonical(&with_checksum, decode, encode_chunk_header))
    });
}

fn conf_state() -> ConfState {
    ConfState { voters: vec![1, 2], learners: vec![3], ..ConfState::default() }
}

fn manifest() -> Manifest {
    let chunk = u64::from(CHUNK_BYTES_MIN);
    let part = |name: &str, bytes: u64| Part {
        name: name.to_owned(),
        bytes,
        digest: ratoon_snapshot_proto::Digest::of(if bytes == 0 { b"" } else { name.as_bytes() }),
        chunk_crc32c: (0..bytes.div_ceil(chunk) as u32).collect(),
        mode: 0,
    };
    Manifest {
        cluster: ratoon_snapshot_proto::ClusterId([7; 16]),
        index: 42,
        term: 3,
        metadata: metadata(&conf_state()),
        chunk_bytes: CHUNK_BYTES_MIN,
        parts: vec![
            part("000012.sst", 3 * chunk + 5),
            part("CURRENT", 16),
            part("OPTIONS-000007", 0),
        ],
        created_at: UnixTime::from_millis(1_700_000_000_000),
    }
}

#[test]
fn manifests() {
    let mut joint = manifest();
    joint.metadata =
        metadata(&ConfState { voters_outgoing: vec![4], auto_leave: true, ..conf_state() });
    joint.parts.drain(1..);
    let (name, plain) = encode_manifest(&manifest()).unwrap();
    let examples =
        vec![("plain", plain.to_vec()), ("joint", encode_manifest(&joint).unwrap().1.to_vec())];
    Target::new("manifest", examples).run(|input| {
        // Only the unmodified manifest matches its id.
        assert!(decode_manifest(name, input).is_err() || *input == *plain);
        let decode = |bytes: &[u8]| {
            let manifest = decode_manifest(SnapshotId::of(bytes), bytes)?;
            crate::manifest::check(&manifest).map(|()| manifest)
        };
        let verdict = round_trips(input, decode, |it| encode_manifest(it).unwrap().1);
        if let Ok(manifest) = decode(input) {
            manifest.validate().unwrap();
            for part in 0..manifest.parts.len() as u32 {
                let bytes: u64 = (0..manifest.chunks(part).min(3))
                    .map(|chunk| u64::from(manifest.chunk_bounds(part, chunk).1))
                    .sum();
                assert!(bytes <= manifest.parts[part as usize].bytes);
            }
        }
        verdict
    });
}

fn reference() -> SnapshotReference {
    let source = |node| SnapshotSource { node, address: format!("n{node}:7401") };
    SnapshotReference {
        id: id(),
        cluster: ratoon_snapshot_proto::ClusterId([7; 16]),
        total_bytes: 10 << 30,
        parts: 170,
        manifest_bytes: 60_000,
        sources: vec![source(2), source(1)],
    }
}

#[test]
fn snapshot_references() {
    let examples = vec![("two-sources", reference().encode().unwrap().to_vec())];
    Target::new("snapshot-reference", examples)
        .run(|input| round_trips(input, decode_reference, |decoded| decoded.encode().unwrap()));
}

#[test]
fn envelopes() {
    use wire::envelope::Body;
    let snapshot_id = Bytes::copy_from_slice(&id().0);
    let report = wire::SnapshotReport {
        index: 9,
        snapshot_id: snapshot_id.clone(),
        ok: false,
        reason: "x".into(),
    };
    let progress = wire::PullProgress { snapshot_id, index: 9, source: 2, wants_new_offer: true };
    let embedded = wire::EmbeddedSnapshot {
        manifest: Bytes::from_static(b"manifest"),
        parts: vec![Bytes::from_static(b"part"), Bytes::new()],
    };
    let example = |body, embedded| {
        let sent_unix_ms = 7;
        let spare_disk_bytes = 9;
        encode_envelope(&wire::Envelope {
            body,
            embedded,
            sent_unix_ms,
            spare_disk_bytes,
            mark: None,
            sync_ms: None,
            needed_after: None,
            clock_ahead_ms: 0,
            lineage: None,
        })
        .to_vec()
    };
    let raft = Body::Raft(Bytes::from_static(b"raft"));
    let examples = vec![
        ("raft", example(Some(raft.clone()), None)),
        ("embedded", example(Some(raft), Some(embedded))),
        ("report", example(Some(Body::SnapshotReport(report)), None)),
        ("progress", example(Some(Body::PullProgress(progress)), None)),
    ];
    Target::new("envelope", examples).run(|input| {
        let decode = |bytes: &[u8]| decode_envelope(Bytes::copy_from_slice(bytes));
        round_trips(input, decode, encode_envelope)
    });
}

fn known_addresses() -> wire::KnownAddresses {
    let addresses = Addresses {
        raft: "a:1".into(),
        bulk: "a:2".into(),
        api: "a:3".into(),
        version: 5,
        ..Default::default()
    };
    wire::KnownAddresses {
        nodes: vec![wire::NodeAddresses { node: 2, addresses: Some(addresses) }],
        commit_index: 5,
        commit_term: 2,
    }
}

#[test]
fn calls() {
    use wire::peer_request::Body;
    let propose = wire::ProposeCall { request: Bytes::from_static(b"request") };
    let change = Some(wire::ChangeMembership { node: 3, kind: 2 });
    let membership = wire::MembershipCall { change, client: "a".into(), checked_index: 4 };
    let bodies = [
        ("propose", Body::Propose(propose)),
        (
            "propose-group",
            Body::ProposeGroup(wire::ProposeGroupCall { requests: vec!["a".into(), "b".into()] }),
        ),
        ("membership", Body::Membership(membership)),
        ("status", Body::Status(wire::StatusCall::default())),
        ("digest", Body::Digest(wire::DigestCall { index: 9 })),
        ("transfer-leader", Body::TransferLeader(wire::TransferLeaderCall { to: 2 })),
        ("cancel-transfer", Body::CancelTransfer(wire::CancelTransferCall {})),
        ("addresses", Body::Addresses(known_addresses())),
    ];
    let examples = bodies.into_iter().map(|(name, body)| {
        (name, encode_call(&wire::PeerRequest { body: Some(body), forwarded: None }).to_vec())
    });
    Target::new("call", examples.collect()).run(|input| {
        let decode = |bytes: &[u8]| decode_call(Bytes::copy_from_slice(bytes));
        round_trips(input, decode, encode_call)
    });
}

#[test]
fn answers() {
    use wire::peer_response::Body;
    let failure = v1::Failure {
        code: "unavailable".into(),
        message: "no leader".into(),
        hint: "ask again".into(),
        retry: 1,
    };
    let status = v1::NodeStatus {
        id: 1,
        term: 2,
        addresses: Some(v1::Addresses { raft: "a:1".into(), ..Default::default() }),
        transfers: vec![v1::Transfer {
            receiver: 3,
            state: "pulling".into(),
            ..Default::default()
        }],
        pins: vec![v1::Pin { receiver: 3, index: 9, ..Default::default() }],
        ..Default::default()
    };
    let digest =
        v1::NodeDigest { id: 1, digest: vec![1; 32].into(), records: 4, ..Default::default() };
    let propose = wire::ProposeAnswer { index: 9, reply: Bytes::from_static(b"\x0a\x00") };
    let answer = |failure, body| encode_answer(&wire::PeerResponse { failure, body }).to_vec();
    let examples = vec![
        ("failure", answer(Some(failure), None)),
        ("propose", answer(None, Some(Body::Propose(propose)))),
        ("status", answer(None, Some(Body::Status(status)))),
        ("digest", answer(None, Some(Body::Digest(digest)))),
        ("addresses", answer(None, Some(Body::Addresses(known_addresses())))),
    ];
    Target::new("answer", examples).run(|input| {
        let decode = |bytes: &[u8]| decode_answer(Bytes::copy_from_slice(bytes));
        round_trips(input, decode, encode_answer)
    });
}

#[test]
fn entries() {
    let examples = vec![
        ("time-only", encode_entry(ClusterTime::from_millis(1_700_000_000_000), b"").to_vec()),
        ("request", encode_entry(ClusterTime::from_millis(5), b"request").to_vec()),
    ];
    Target::new("entry", examples).run(|input| {
        let decode = |bytes: &[u8]| decode_entry(Bytes::copy_from_slice(bytes));
        if let Err(error) = decode(input) {
            // The fields of an entry have no invalid values, so bytes that do not decode are always
            // malformed.
            assert!(matches!(error, DecodeError::Malformed { .. }), "{error}");
        }
        round_trips(input, decode, |(time, request)| encode_entry(*time, request))
    });
}

/// Replaces the header by a valid one: fuzzing alone would never get past the checksum.
fn with_valid_checksum(version: u8, name: &[u8], input: &[u8]) -> Vec<u8> {
    frame::encode(version, name, &input[frame::HEADER_BYTES.min(input.len())..])
}

#[test]
fn checked_frames() {
    let name = b"place";
    let examples = vec![
        ("bytes", frame::encode(1, name, b"payload")),
        ("integers", frame::encode_integers(1, name, [1, u64::MAX, 3])),
        ("empty", frame::encode(1, name, b"")),
    ];
    Target::new("checked-frame", examples).run(|input| {
        let open = |bytes: &[u8]| frame::decode(1, name, bytes).map(<[u8]>::to_vec);
        let verdict = canonical(input, open, |payload| frame::encode(1, name, payload));
        let integers = |bytes: &[u8]| frame::decode_integers::<3>(1, name, bytes);
        canonical(input, integers, |found| frame::encode_integers(1, name, *found));
        assert_eq!(frame::decode(1, b"elsewhere", input).ok(), None);
        canonical(&with_valid_checksum(1, name, input), integers, |it| {
            frame::encode_integers(1, name, *it)
        });
        verdict
    });
}

#[test]
fn install_plans() {
    let plan = InstallPlan {
        id: id(),
        start: LogStart { index: 1000, term: Term(3) },
        hard_state: HardState { term: Term(4), vote: 2, commit: 1000 },
        generation: 5,
    };
    Target::new("install-plan", vec![("plan", encode_install_plan(&plan))]).run(|input| {
        let verdict = canonical(input, decode_install_plan, encode_install_plan);
        let valid = with_valid_checksum(1, b"install plan", input);
        verdict.or(canonical(&valid, decode_install_plan, encode_install_plan))
    });
}

/// Like `with_valid_checksum`, for pull records, which have a different frame.
fn with_valid_record_checksum(input: &[u8]) -> Vec<u8> {
    let payload = &input[input.len().min(5)..];
    let checksum = crc32c::crc32c_append(crc32c::crc32c(&[1]), payload);
    [&[1][..], &checksum.to_be_bytes(), payload].concat()
}

/// Fuzzes the decoder of one kind of record. The input must be refused unless it is the exact
/// encoding of a value. Once its checksum is replaced with a valid one, the input may be accepted,
/// but must do no harm.
fn record<T: PartialEq + Debug>(
    input: &[u8],
    decode: impl Fn(&[u8]) -> Result<T, RecordError>,
    encode: impl Fn(&T) -> Bytes,
) -> Verdict {
    let verdict = canonical(input, &decode, &encode);
    verdict.or(round_trips(&with_valid_record_checksum(input), decode, encode))
}

#[test]
fn pull_records() {
    let mut chunks = ChunkSet::new(70);
    chunks.insert(3);
    chunks.insert(69);
    let mut complete = ChunkSet::new(3);
    complete.insert(0);
    let pulling = PullRecord {
        reference: reference(),
        index: 8,
        message_bytes: 9,
        counters: PullCounters { received: 10, resumes: 2, ..Default::default() },
        state: TransferState::Pulling,
        finished_at: UnixTime::ZERO,
        verified: ChunkSet::new(3),
        complete,
        incomplete: vec![IncompletePart { part: 1, chunks }],
        partial: vec![PartialChunk { part: 1, chunk: 4, staged: 100, delivered: 200 }],
    };
    let mut failed = pulling.clone();
    failed.state = TransferState::Failed("x".to_owned());
    failed.incomplete = vec![];
    failed.partial = vec![];
    let examples = vec![
        ("pulling", encode_pull_record(&pulling).to_vec()),
        ("failed", encode_pull_record(&failed).to_vec()),
    ];
    Target::new("pull-record", examples)
        .run(|input| record(input, decode_pull_record, encode_pull_record));
}

#[test]
fn statuses_of_pulls() {
    let status = |state| TransferStatus {
        snapshot: id(),
        index: 2,
        receiver: 3,
        source: 4,
        state,
        total_bytes: 5,
        done_bytes: 6,
        bytes_per_second: 0,
        resumed_from_bytes: 7,
        resumes: 8,
        resent_bytes: 9,
        discarded_bytes: 10,
        reused_bytes: 11,
        received_bytes: 12,
        stall_reason: "silence".to_owned(),
        message_bytes: 13,
        started_at: UnixTime::from_millis(14),
        finished_at: UnixTime::from_millis(15),
    };
    let examples = vec![
        ("installed", encode_last_status(&status(TransferState::Installed)).to_vec()),
        ("failed", encode_last_status(&status(TransferState::Failed("y".into()))).to_vec()),
    ];
    Target::new("last-status", examples)
        .run(|input| record(input, decode_last_status, encode_last_status));
}

#[test]
fn digest_caches() {
    let sums = CachedSums {
        name: "000012.sst".to_owned(),
        generation: 1,
        bytes: 2,
        inode: 3,
        changed_ns: -4,
        chunk_bytes: 5,
        digest: [6; 32],
        chunk_crc32c: vec![7, 8],
    };
    let examples = vec![
        ("two", encode_digest_cache(&vec![sums.clone(), sums]).to_vec()),
        ("empty", encode_digest_cache(&vec![]).to_vec()),
    ];
    Target::new("digest-cache", examples)
        .run(|input| record(input, decode_digest_cache, encode_digest_cache));
}
