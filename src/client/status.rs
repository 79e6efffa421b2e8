//! Encodes a [`Failure`] in a gRPC status: status code, message, and the failure itself as details.
//!
//! The details are a `google.rpc.Status` with one `Any`, the format that gRPC libraries expect in
//! `grpc-status-details-bin`. Some libraries drop the status if they find anything else.

use bytes::Bytes;
use prost::Message;
use tonic::Status;

use ratoon_api::proto::{failure_from_proto, failure_to_proto, v1};
use ratoon_api::types::{Code, Failure};

/// Response header: the time since the node's state contained everything that was committed, in
/// milliseconds.
pub const DATA_AGE_HEADER: &str = "ratoon-data-age-ms";
/// Response header for registered clients: the API addresses that the nodes advertise, separated by
/// commas.
pub const ENDPOINTS_HEADER: &str = "ratoon-endpoints";
/// Response header: the highest feature level that the node supports.
pub const HIGHEST_LEVEL_HEADER: &str = "ratoon-highest-level";
/// Response header that is present if the caller should renew its certificate.
pub const RENEW_HEADER: &str = "ratoon-renew";
/// Request header for a write whose message has no session field: `SESSION/SEQUENCE`.
pub const SESSION_HEADER: &str = "ratoon-session";

const FAILURE_TYPE_URL: &str = "type.googleapis.com/ratoon.v1.Failure";

/// `google.rpc.Status`.
#[derive(Clone, PartialEq, Message)]
struct RichStatus {
    #[prost(int32, tag = "1")]
    code: i32,
    #[prost(string, tag = "2")]
    message: String,
    #[prost(message, repeated, tag = "3")]
    details: Vec<RichDetail>,
}

/// `google.protobuf.Any`.
#[derive(Clone, PartialEq, Message)]
struct RichDetail {
    #[prost(string, tag = "1")]
    type_url: String,
    #[prost(bytes = "bytes", tag = "2")]
    value: Bytes,
}

/// Gives a failure the usual hint of its code, unless it has a hint already.
pub fn with_usual_hint(mut failure: Failure) -> Failure {
    if failure.hint.is_empty() {
        failure.hint = failure.code.usual_hint().to_owned();
    }
    failure
}

/// The status for `failure`, [`with_usual_hint`].
pub fn failure_to_status(failure: &Failure) -> Status {
    let failure = with_usual_hint(failure.clone());
    let code = grpc_code(failure.code);
    let details = RichStatus {
        code: code as i32,
        message: failure.message.clone(),
        details: vec![RichDetail {
            type_url: FAILURE_TYPE_URL.to_owned(),
            value: Bytes::from(failure_to_proto(&failure).encode_to_vec()),
        }],
    };
    Status::with_details(code, failure.message, Bytes::from(details.encode_to_vec()))
}

/// The failure in the details of a status. `None` if the status comes from the transport instead of
/// a node.
pub fn failure_in_status(status: &Status) -> Option<Failure> {
    let rich = RichStatus::decode(status.details()).ok()?;
    let detail = rich.details.iter().find(|detail| detail.type_url == FAILURE_TYPE_URL)?;
    let message = v1::Failure::decode(detail.value.as_ref()).ok()?;
    Some(failure_from_proto(message))
}

/// The gRPC status code of a failure.
pub fn grpc_code(code: Code) -> tonic::Code {
    match code {
        Code::InvalidName
        | Code::InvalidArgument
        | Code::KeyEmpty
        | Code::KeyTooLarge
        | Code::ValueTooLarge
        | Code::BatchTooLarge
        | Code::DuplicateKey
        | Code::NotJson
        | Code::NotInteger
        | Code::CursorInvalid => tonic::Code::InvalidArgument,
        Code::NamespaceNotFound
        | Code::CollectionNotFound
        | Code::RecordNotFound
        | Code::TagNotFound
        | Code::WatchNotFound
        | Code::RemoteNotFound
        | Code::ReplicationNotFound
        | Code::BackupNotFound
        | Code::ClientNotFound
        | Code::NodeNotFound
        | Code::SnapshotNotFound
        | Code::TransferNotFound => tonic::Code::NotFound,
        Code::AlreadyExists => tonic::Code::AlreadyExists,
        Code::NamespaceNotEmpty
        | Code::ConditionFailed
        | Code::TooManyRemoved
        | Code::EmptyInput
        | Code::Cancelled
        | Code::DepthExceeded
        | Code::HasDependants
        | Code::ReplicationRefused
        | Code::Diverged
        | Code::ReadOnly
        | Code::ChunkMissing
        | Code::MergeConflict
        | Code::ImportAborted
        | Code::BelowGcHorizon
        | Code::IndexLost
        | Code::SessionExpired
        | Code::SequenceStale
        | Code::WrongCluster
        | Code::LocalFault
        | Code::Incompatible
        | Code::MembershipRefused
        | Code::NotCaughtUp => tonic::Code::FailedPrecondition,
        Code::PermissionDenied | Code::TokenUnknown | Code::TokenUsed | Code::TokenExpired => {
            tonic::Code::PermissionDenied
        }
        Code::Unauthenticated | Code::CertificateOutdated => tonic::Code::Unauthenticated,
        Code::MembershipBusy | Code::CollectionBusy | Code::MirrorBehind => tonic::Code::Aborted,
        Code::DiskFull | Code::QuotaExceeded | Code::LimitReached | Code::Overloaded => {
            tonic::Code::ResourceExhausted
        }
        Code::Corrupt => tonic::Code::DataLoss,
        Code::Unavailable
        | Code::StoreFailed
        | Code::NoQuorum
        | Code::NotReady
        | Code::ShuttingDown => tonic::Code::Unavailable,
        // Not `Unavailable`, because generic clients retry that automatically.
        Code::OutcomeUnknown => tonic::Code::Unknown,
        Code::Internal => tonic::Code::Internal,
    }
}

/// The status of a failure in the HTTP API.
pub fn http_status(code: Code) -> u16 {
    match (code, grpc_code(code)) {
        (Code::BelowGcHorizon | Code::IndexLost, _) => 410,
        (Code::ConditionFailed, _) => 412,
        (Code::ValueTooLarge | Code::BatchTooLarge, _) => 413,
        (Code::Overloaded, _) => 429,
        (Code::OutcomeUnknown, _) => 504,
        (Code::DiskFull | Code::QuotaExceeded, _) => 507,
        (Code::LocalFault, _) | (_, tonic::Code::Internal | tonic::Code::DataLoss) => 500,
        (_, tonic::Code::InvalidArgument) => 400,
        (_, tonic::Code::Unauthenticated) => 401,
        (_, tonic::Code::PermissionDenied) => 403,
        (_, tonic::Code::NotFound) => 404,
        (_, tonic::Code::Unavailable) => 503,
        // The request conflicts with the present state.
        _ => 409,
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use ratoon_api::types::Retry;
    #[test]
    fn every_failure_survives_conversion_to_a_status() {
        for code in Code::ALL {
            for retry in [Retry::Never, Retry::Later, Retry::Unknown] {
                let sent = Failure {
                    code: *code,
                    message: "what went wrong, ümlauts included".into(),
                    hint: "what to do".into(),
                    retry,
                };
                let status = failure_to_status(&sent);
                assert_ne!(status.code(), tonic::Code::Ok);
                assert_eq!(failure_in_status(&status), Some(sent));
            }
        }
    }

    #[test]
    fn details_are_a_google_rpc_status_with_one_any() {
        let status = failure_to_status(&Failure::new(Code::KeyEmpty, "the key is empty"));
        let rich = RichStatus::decode(status.details()).unwrap();
        assert_eq!(rich.code, tonic::Code::InvalidArgument as i32);
        assert_eq!(rich.details[0].type_url, FAILURE_TYPE_URL);
        let inner = v1::Failure::decode(rich.details[0].value.as_ref()).unwrap();
        assert_eq!(inner.code, "key_empty");
    }

    #[test]
    fn a_failure_without_a_hint_gets_the_default_hint() {
        for code in Code::ALL {
            let status = failure_to_status(&Failure::new(*code, "what went wrong"));
            assert_eq!(failure_in_status(&status).unwrap().hint, code.usual_hint());
        }
    }

    #[test]
    fn a_status_of_the_transport_contains_no_failure() {
        assert_eq!(failure_in_status(&Status::unavailable("connection refused")), None);
    }
}
