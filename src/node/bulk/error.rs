//! Why a request on the bulk channel has failed.

use ratoon_model::limits::BULK_STALL_TIMEOUT;
use ratoon_model::types::{Code, Failure, NodeId};
use ratoon_net::NetError;
use ratoon_snapshot_proto::wire::WireError;
use thiserror::Error;

#[derive(Debug, Error)]
pub enum TransportError {
    /// Ask another node: this one is unknown, or was removed.
    #[error("it has no address")]
    NoAddress,
    /// Retry later. If it persists, the operator must start the node, or open its port.
    #[error("{0}")]
    NoConnection(String),
    /// Retry: the connection or the stream broke.
    #[error(transparent)]
    Broken(#[from] NetError),
    /// Retry later: the other node may hang.
    #[error("no progress for {} s", BULK_STALL_TIMEOUT.as_secs())]
    Stalled,
    /// Ask another node: this one breaks the protocol.
    #[error(transparent)]
    Malformed(#[from] WireError),
    /// The channel works, and the other node has responded with this failure.
    #[error("{0}")]
    Answered(Failure),
}

impl TransportError {
    pub(super) fn unexpected_response() -> Self {
        let problem = "it does not fit the request".to_owned();
        TransportError::Malformed(WireError::Malformed { what: "response", problem })
    }

    /// Converts the error into a failure for a client. `address` is the node's address, if it is
    /// known.
    pub(super) fn explain(self, node: NodeId, address: Option<&String>) -> Failure {
        if let TransportError::Answered(failure) = self {
            return failure;
        }
        let at = address.map(|address| format!(" at UDP {address}")).unwrap_or_default();
        let message = format!("the bulk channel to node {node}{at} does not work: {self}");
        Failure::new(Code::Unavailable, message).hint(
            "check that the node runs, and that UDP passes between the bulk ports in both directions; \
             `ratoon status` shows all channels",
        )
    }
}
