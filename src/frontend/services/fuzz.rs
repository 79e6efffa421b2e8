//! Fuzz targets: client requests, from the encoded message to the command.
#![allow(clippy::unwrap_used)]

use prost::Message;
use ratoon_api::rpc;
use ratoon_client::status::{failure_in_status, failure_to_status};
use ratoon_core::FEATURES;
use ratoon_fuzz::{Target, Verdict, bounded};
use ratoon_model::codec::{decode_request, encode_request};
use ratoon_model::proto::v1::*;
use ratoon_model::proto::{collection_from, consistency_from, namespace_from, session_from};
use ratoon_model::types::{self, ClusterId, Failure, HistoryOptions, Request, ScanOptions};

use super::cluster::{node, token_ttl};
use super::enrollment::joining;
use super::snapshots::snapshot_id;
use crate::grpc::decoding;

const CLUSTER: ClusterId = ClusterId([7; 16]);

/// Handles a request like its service, except for the call of the node. A write returns the request
/// for the Raft log. The outer `None` means that the transport rejects the message.
type Method = fn(&[u8]) -> Option<Result<Option<Request>, Failure>>;

fn decode<M: prost::Name + Default>(input: &[u8]) -> Option<M> {
    decoding::decode(bytes::Bytes::copy_from_slice(input), None).ok()
}

/// The methods, selected by the byte before the message.
const METHODS: [Method; 12] = [
    |input| Some(write(decode::<PutRequest>(input)?.into())),
    |input| Some(write(decode::<DeleteRequest>(input)?.into())),
    |input| Some(write(decode(input)?)),
    |input| {
        let request: GetRequest = decode(input)?;
        let checked =
            consistency_from(request.consistency).and_then(|_| collection_from(request.collection));
        Some(checked.map(|_| None))
    },
    |input| {
        let request: ScanRequest = decode(input)?;
        let read = || {
            let consistency = consistency_from(request.consistency)?;
            let collection = collection_from(request.collection.clone())?;
            let options = ScanOptions::try_from(request)?;
            // The client encodes the same message that the server decodes.
            let again = options.request(&collection, consistency);
            assert_eq!(ScanOptions::try_from(again)?, options);
            Ok(None)
        };
        Some(read())
    },
    |input| {
        let request: HistoryRequest = decode(input)?;
        let read = || {
            let consistency = consistency_from(request.consistency)?;
            let collection = collection_from(request.collection.clone())?;
            let options = HistoryOptions::try_from(request)?;
            let again = options.request(&collection, consistency);
            assert_eq!(HistoryOptions::try_from(again)?, options);
            Ok(None)
        };
        Some(read())
    },
    |input| {
        let request: ListCollectionsRequest = decode(input)?;
        let checked =
            consistency_from(request.consistency).and_then(|_| namespace_from(&request.namespace));
        Some(checked.map(|_| None))
    },
    |input| {
        let request: JoinRequest = decode(input)?;
        Some(joining(request, CLUSTER).map(|_| None))
    },
    |input| {
        let request: CreateTokenRequest = decode(input)?;
        Some(token_ttl(request.ttl_ms).map(|_| None))
    },
    |input| {
        let request: RemoveNodeRequest = decode(input)?;
        Some(node(request.id).map(|_| None))
    },
    |input| {
        let request: VerifySnapshotRequest = decode(input)?;
        Some(snapshot_id(&request.id).map(|_| None))
    },
    |input| {
        let request: LimitTransfersRequest = decode(input)?;
        Some(Ok(request).map(|_| None))
    },
];

/// Handles a batch of writes, the only command that is fuzzed here. The Raft log contains the other
/// commands as the same messages, so its own fuzz target covers them.
fn write(mut request: BatchRequest) -> Result<Option<Request>, Failure> {
    let session = session_from(request.session.take())?;
    (FEATURES.plan)(request.clone().into())?;
    Ok(Some(Request { session, client: None, command: request.into() }))
}

fn example(method: u8, message: &impl Message) -> Vec<u8> {
    [vec![method], message.encode_to_vec()].concat()
}

fn collection() -> Option<CollectionName> {
    Some(CollectionName { namespace: "default".into(), name: "c".into() })
}

fn write_examples() -> Vec<(&'static str, Vec<u8>)> {
    let session = || Some(SessionSequence { session: 5, sequence: 6 });
    let condition = |kind| Some(Condition { kind: Some(kind) });
    let put = PutRequest {
        collection: collection(),
        key: "k".into(),
        value: "v".into(),
        content_type: "text/plain".into(),
        condition: condition(condition::Kind::Absent(true)),
        session: session(),
        expiry: Some(Expiry { kind: Some(expiry::Kind::AfterMs(5)) }),
    };
    let delete = DeleteRequest {
        collection: collection(),
        key: "k".into(),
        condition: condition(condition::Kind::Version(9)),
        session: None,
    };
    let write = |key: &'static str, action| Write {
        collection: collection(),
        key: key.into(),
        condition: None,
        action: Some(action),
    };
    let value = PutAction { value: "v".into(), content_type: String::new(), expiry: None };
    let writes = vec![
        write("a", write::Action::Put(value)),
        write("b", write::Action::Delete(DeleteAction {})),
        write("c", write::Action::Check(CheckAction {})),
    ];
    vec![
        ("put", example(0, &put)),
        ("delete", example(1, &delete)),
        ("batch", example(2, &BatchRequest { writes, session: session() })),
    ]
}

fn other_examples() -> Vec<(&'static str, Vec<u8>)> {
    let stale = || Some(Consistency { level: 1, min_index: 9 });
    let revision = |kind| Some(Revision { kind: Some(kind) });
    let get = GetRequest {
        collection: collection(),
        key: "k".into(),
        consistency: stale(),
        revision: revision(revision::Kind::UnixMs(7)),
    };
    let scan = ScanRequest {
        collection: collection(),
        prefix: "p".into(),
        start: "pa".into(),
        end: "pz".into(),
        limit: 10,
        cursor: vec![1; 20].into(),
        keys_only: true,
        consistency: stale(),
        reverse: true,
        count_only: false,
        revision: revision(revision::Kind::Tag("t".into())),
    };
    let address = |port: u16| format!("10.0.0.2:{port}");
    let addresses = Addresses {
        raft: address(1),
        bulk: address(2),
        api: "[::1]:3".into(),
        ..Default::default()
    };
    let join = JoinRequest {
        encryption_key: vec![9; 32].into(),
        secret: vec![1; 32].into(),
        cluster_id: CLUSTER.to_string(),
        addresses: Some(addresses),
        certificate_request: vec![0x30; 50].into(),
        supported_levels: None,
    };
    let history = HistoryRequest {
        collection: collection(),
        key: "k".into(),
        limit: 5,
        cursor: vec![1; 17].into(),
        keys_only: true,
        consistency: None,
        revision: revision(revision::Kind::Index(7)),
    };
    let list = ListCollectionsRequest { namespace: "n".into(), ..Default::default() };
    let verify = VerifySnapshotRequest { id: "ab".repeat(32) };
    vec![
        ("get", example(3, &get)),
        ("scan", example(4, &scan)),
        ("history", example(5, &history)),
        ("list-collections", example(6, &list)),
        ("join", example(7, &join)),
        (
            "create-token",
            example(8, &CreateTokenRequest { ttl_ms: 1000, learner: true, host: "h".into() }),
        ),
        ("remove-node", example(9, &RemoveNodeRequest { id: 3, ..Default::default() })),
        ("verify-snapshot", example(10, &verify)),
        (
            "limit-transfers",
            example(11, &LimitTransfersRequest { bytes_per_second: Some(1 << 20) }),
        ),
    ]
}

#[test]
fn requests_of_callers() {
    let examples = [write_examples(), other_examples()].concat();
    // The first request builds the schema, which must not count as that request's memory.
    decode::<PutRequest>(&[]).unwrap();
    Target::new("api-request", examples).run(|input| {
        let Some((method, message)) = input.split_first() else { return Verdict::Refused };
        let Some(method) = METHODS.get(usize::from(*method)) else { return Verdict::Refused };
        let Some(result) = bounded(input, || method(message)) else { return Verdict::Refused };
        match result {
            Err(failure) => {
                assert!(!failure.message.is_empty());
                let status = failure_to_status(&failure);
                assert_eq!(failure_in_status(&status).unwrap().code, failure.code);
                Verdict::Refused
            }
            Ok(None) => Verdict::Accepted,
            Ok(Some(request)) => {
                // The Raft log accepts everything that the API accepts.
                FEATURES.plan_request(encode_request(&request)).unwrap();
                assert_eq!(decode_request(encode_request(&request)), Ok(request));
                Verdict::Accepted
            }
        }
    });
}

/// An input is the name of a method, a newline, and its request. It passes the checks that precede
/// every service.
#[test]
fn requests_of_every_method() {
    let example = |method: &&rpc::Method| {
        let request = ratoon_api::testing::example(&method.descriptor().input(), "a");
        (method.name, [method.name.as_bytes(), b"\n", &request.encode_to_vec()].concat())
    };
    // The first request builds the schema, which must not count as that request's memory.
    decode::<PutRequest>(&[]).unwrap();
    let examples = rpc::METHODS.iter().map(example).collect();
    Target { is_generated: true, ..Target::new("method-request", examples) }.run(|input| {
        let mut lines = input.splitn(2, |byte| *byte == b'\n');
        let name = lines.next().unwrap_or_default();
        let Some(method) = rpc::METHODS.iter().find(|method| method.name.as_bytes() == name) else {
            return Verdict::Refused;
        };
        let (request, message) = (method.descriptor().input(), lines.next().unwrap_or_default());
        Verdict::of(&bounded(input, || decoding::check(request.name(), message, None)))
    });
}

#[test]
fn details_of_a_status() {
    let failure = Failure::new(types::Code::KeyEmpty, "the key is empty").hint("name one");
    let details = failure_to_status(&failure).details().to_vec();
    Target::new("status-details", vec![("failure", details)]).run(|input| {
        let status = |details: &[u8]| {
            let details = bytes::Bytes::copy_from_slice(details);
            tonic::Status::with_details(tonic::Code::Internal, "", details)
        };
        let found = bounded(input, || failure_in_status(&status(input)));
        let Some(found) = found else { return Verdict::Refused };
        if !found.hint.is_empty() {
            let again = failure_to_status(&found);
            assert_eq!(failure_in_status(&again), Some(found));
        }
        Verdict::Accepted
    });
}
