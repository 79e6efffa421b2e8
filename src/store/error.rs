//! Errors of the state machine.
//!
//! The refusal of a command is a reply, which is the same on every replica. A `StateError` concerns
//! only this node.

use ratoon_model::codec::DecodeError;
use ratoon_model::kv::{Family, KvError};
use ratoon_model::types::{Code, Failure, Index, Term};
use thiserror::Error;

/// The state machine cannot continue. Halt: a node that skipped an entry would diverge from its
/// peers.
#[derive(Debug, Error, Clone, PartialEq, Eq)]
pub enum StateError {
    /// Halt: the store failed. If it was closed, a read can be retried.
    #[error(transparent)]
    Store(#[from] KvError),
    /// The state needs a repair: a stored row is corrupt, or contradicts another.
    #[error("the state is corrupt: {problem}")]
    Corrupt { problem: String },
    /// Halt: the store is empty.
    #[error("the store has no state")]
    Missing,
    /// Halt: the caller passed the wrong entry.
    #[error("entry {index} of term {term} cannot follow {applied} of term {applied_term}")]
    OutOfOrder { index: Index, term: Term, applied: Index, applied_term: Term },
    /// Halt, and upgrade the node: a newer release wrote an entry or a row.
    #[error("this release is too old for the state: {problem}")]
    TooOld { problem: String },
    /// Halt, and start another release: this one lacks the feature level of the state.
    #[error("{}", .0.message)]
    Unsupported(Failure),
}

impl StateError {
    pub fn corrupt(problem: impl Into<String>) -> Self {
        StateError::Corrupt { problem: problem.into() }
    }

    pub fn row(family: Family, error: DecodeError) -> Self {
        let problem = format!("{} row: {error}", family.name());
        match error {
            DecodeError::Unknown { .. } => StateError::TooOld { problem },
            DecodeError::Malformed { .. } | DecodeError::Refused(_) => {
                StateError::Corrupt { problem }
            }
        }
    }
}

#[derive(Debug, Error, Clone, PartialEq, Eq)]
pub enum RequestError {
    /// Reject: the request is invalid, or names something that does not exist.
    #[error(transparent)]
    Refused(#[from] Failure),
    /// Reject: this replica has not applied an index that the request names. Another replica may
    /// have.
    #[error("the read is at index {index}, this node has applied {applied}")]
    NotReached { index: Index, applied: Index },
    /// Halt.
    #[error(transparent)]
    State(#[from] StateError),
}

impl RequestError {
    /// The reply to the command. Fails if the error concerns only this node, and so is no reply.
    pub fn into_refusal(self) -> Result<Failure, StateError> {
        match self {
            RequestError::State(error) => Err(error),
            refusal => Ok(refusal.into()),
        }
    }
}

impl From<KvError> for RequestError {
    fn from(error: KvError) -> Self {
        RequestError::State(error.into())
    }
}

impl From<StateError> for Failure {
    fn from(error: StateError) -> Failure {
        let code = match &error {
            StateError::Store(error) => return error.clone().into(),
            StateError::Corrupt { .. } => Code::Corrupt,
            StateError::Missing => Code::NotReady,
            StateError::Unsupported(failure) => return failure.clone(),
            StateError::OutOfOrder { .. } | StateError::TooOld { .. } => Code::Internal,
        };
        Failure::new(code, error.to_string())
    }
}

impl From<RequestError> for Failure {
    fn from(error: RequestError) -> Failure {
        match error {
            RequestError::Refused(failure) => failure,
            RequestError::NotReached { .. } => Failure::new(Code::Unavailable, error.to_string())
                .hint("try again, or use another node"),
            RequestError::State(error) => error.into(),
        }
    }
}

pub fn limit_reached(what: &str, limit: u64) -> Failure {
    Failure::new(Code::LimitReached, format!("the cluster has reached its limit of {limit} {what}"))
}

pub fn decrement(what: &str, counter: &mut u64) -> Result<(), StateError> {
    *counter = counter
        .checked_sub(1)
        .ok_or_else(|| StateError::corrupt(format!("fewer {what} are counted than exist")))?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use ratoon_model::kv::StoreFault;
    use ratoon_model::types::Retry;

    use super::*;

    #[test]
    fn a_read_of_a_replaced_state_is_retryable() {
        let of = |fault| {
            let attempted = "reading".to_owned();
            let cause = "why".to_owned();
            Failure::from(StateError::from(KvError { attempted, cause, fault }))
        };
        let closed = of(StoreFault::Closed);
        assert_eq!((closed.code, closed.retry), (Code::NotReady, Retry::Later));
        assert_eq!(of(StoreFault::Other).code, Code::LocalFault);
        assert_eq!(of(StoreFault::Corrupt).retry, Retry::Later);
    }
}
