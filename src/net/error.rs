//! Errors of the network between nodes, and who must act on them.

use std::path::PathBuf;
use std::time::Duration;

use ratoon_model::proto::v1::peer_channel::Cause;
use ratoon_model::types::{ChannelProblem, ClusterId, Code, Failure, NodeId, Retry};
use thiserror::Error;

/// An error of the network between nodes. The doc of each variant says who must act.
#[derive(Debug, Error)]
pub enum NetError {
    /// The operator: this machine was never enrolled, or its identity was deleted.
    #[error("{} is missing; run `ratoon init` first", path.display())]
    IdentityMissing { path: PathBuf },
    /// The operator: the identity cannot be used; enrol the machine as a new node.
    #[error("{} is corrupt: {problem}", path.display())]
    IdentityCorrupt { path: PathBuf, problem: String },
    /// The operator: an identity is never overwritten.
    #[error("{} already exists; this machine is a node of a cluster", path.display())]
    IdentityExists { path: PathBuf },
    /// The operator: a file or socket operation failed.
    #[error("{attempted}: {cause}")]
    Io { attempted: String, cause: std::io::Error },
    /// Reject: the key material cannot be parsed, or key and certificate do not match.
    #[error("bad key material: {0}")]
    KeyMaterial(String),
    /// Reject: the key was encrypted with another secret or for another cluster, or is corrupt.
    #[error("the CA key cannot be decrypted with the key of this node")]
    CaKeyUndecryptable,
    /// Reject: the certificate request is malformed or requests an invalid name.
    #[error("certificate request refused: {0}")]
    RequestRefused(String),
    /// Reject: the certificate has no valid subject of a ratoon cluster, or cannot be parsed.
    #[error("not a certificate of a ratoon cluster: {0}")]
    CertificateStrange(String),
    /// Reject: the peer belongs to another cluster. The operator must correct the address.
    #[error("{subject} belongs to cluster {theirs}, but this is cluster {ours}")]
    WrongCluster { subject: String, theirs: ClusterId, ours: ClusterId },
    /// Reject: another node responds at that address. The address is wrong or outdated.
    #[error("node {found} answered where node {expected} was expected")]
    WrongNode { expected: NodeId, found: NodeId },
    /// Reject: client certificates are not valid between nodes.
    #[error("client {0} is not a node")]
    NotANode(String),
    /// Reject: nodes do not use the API.
    #[error("the certificate belongs to node {0}, not to a client")]
    NotAClient(NodeId),
    /// Reject: a signature is wrong, or the key is not registered.
    #[error("certificate of {subject} is not trusted: {problem}")]
    CertificateUntrusted { subject: String, problem: String },
    /// Reject: the endpoint does not present the CA certificate with the join token's fingerprint.
    #[error("{endpoint} does not have the certificate authority that the join token names")]
    FingerprintMismatch { endpoint: String },
    /// Retry: the address does not resolve right now.
    #[error("address {address:?} does not resolve: {problem}")]
    Address { address: String, problem: String },
    /// The operator: the peer's server log has the reason. Retrying does not help.
    #[error("refused by the other side: {0}")]
    RefusedByPeer(String),
    /// This node must stop: the peer knows that the cluster has removed it.
    #[error("{0}")]
    Removed(String),
    /// Retry later: the peer has reached its limit of connections or handshakes.
    #[error("the other side refuses the connection: {0}")]
    PeerBusy(String),
    /// Retry: the peer or the network may be down or slow.
    #[error("no answer within {} ms", .0.as_millis())]
    TimedOut(Duration),
    /// The operator, if it persists: something on the path drops large datagrams.
    #[error("small datagrams cross, but those of 1,200 bytes get no answer")]
    ProbesUnanswered,
    /// Retry with a new connection.
    #[error("connection lost: {0}")]
    ConnectionLost(String),
    /// Retry later: the peer closed the connection deliberately.
    #[error("closed by the other side: {0}")]
    ClosedByPeer(String),
    /// This node closed the endpoint or connection.
    #[error("closed by this node")]
    Closed,
    /// Reject: the announced length exceeds the limit; nothing was allocated, and the stream is
    /// unusable.
    #[error("a frame of {bytes} bytes is over the limit of {bytes_max}")]
    FrameTooLarge { bytes: usize, bytes_max: usize },
    /// Retry: the stream ended within a frame or before the requested bytes.
    #[error("the stream ended early, {missing} bytes are missing")]
    Truncated { missing: usize },
    /// Retry: the peer reset the stream with this code.
    #[error("stream reset by the other side with code {0}")]
    StreamReset(u32),
    /// Retry: the peer stopped reading the stream with this code.
    #[error("stream stopped by the other side with code {0}")]
    StreamStopped(u32),
}

impl NetError {
    /// Wraps a failed file or socket operation; `attempted` describes it.
    pub(super) fn io(attempted: impl Into<String>, cause: std::io::Error) -> Self {
        NetError::Io { attempted: attempted.into(), cause }
    }

    /// Whether a retry may help.
    pub fn retry(&self) -> Retry {
        match self {
            NetError::Address { .. }
            | NetError::PeerBusy(_)
            | NetError::TimedOut(_)
            | NetError::ProbesUnanswered
            | NetError::ConnectionLost(_)
            | NetError::ClosedByPeer(_)
            | NetError::Truncated { .. }
            | NetError::StreamReset(_)
            | NetError::StreamStopped(_) => Retry::Later,
            _ => Retry::Never,
        }
    }

    /// The code that API callers see.
    pub fn code(&self) -> Code {
        match self {
            NetError::WrongCluster { .. } | NetError::FingerprintMismatch { .. } => {
                Code::WrongCluster
            }
            NetError::NotANode(_)
            | NetError::WrongNode { .. }
            | NetError::CertificateStrange(_)
            | NetError::NotAClient(_)
            | NetError::CertificateUntrusted { .. }
            | NetError::Removed(_) => Code::Unauthenticated,
            NetError::RequestRefused(_) | NetError::KeyMaterial(_) => Code::InvalidArgument,
            NetError::IdentityExists { .. } => Code::AlreadyExists,
            NetError::IdentityMissing { .. }
            | NetError::IdentityCorrupt { .. }
            | NetError::CaKeyUndecryptable => Code::Corrupt,
            NetError::Io { cause, .. } if is_full(cause) => Code::DiskFull,
            NetError::Io { .. } => Code::LocalFault,
            _ => Code::Unavailable,
        }
    }
}

fn is_full(cause: &std::io::Error) -> bool {
    matches!(cause.kind(), std::io::ErrorKind::StorageFull | std::io::ErrorKind::QuotaExceeded)
}

impl From<NetError> for ChannelProblem {
    fn from(error: NetError) -> Self {
        let cause = match error {
            NetError::Address { .. }
            | NetError::WrongNode { .. }
            | NetError::WrongCluster { .. }
            | NetError::CertificateStrange(_) => Cause::WrongAddress,
            NetError::CertificateUntrusted { .. } | NetError::RefusedByPeer(_) => Cause::Refused,
            NetError::ProbesUnanswered => Cause::LargeDatagramsLost,
            _ => Cause::Unknown,
        };
        ChannelProblem { text: error.to_string(), cause }
    }
}

impl From<NetError> for Failure {
    fn from(error: NetError) -> Self {
        let retry = error.retry();
        Failure { retry, ..Failure::new(error.code(), error.to_string()) }
    }
}
