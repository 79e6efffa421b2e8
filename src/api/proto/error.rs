//! Errors of decoding and converting messages.
//!
//! The three cases differ in who has to act: the sender of corrupt bytes, the caller who broke a
//! rule, or the operator whose node is older than its data.

use thiserror::Error;

use crate::types::{Code, Failure};

#[derive(Debug, Error, Clone, PartialEq, Eq)]
pub enum DecodeError {
    /// Reject: the bytes are not a valid encoding, for any release.
    #[error("corrupt {what}: {problem}")]
    Malformed {
        /// What the bytes should have been.
        what: &'static str,
        problem: String,
    },
    /// Reject: well formed, but an argument breaks a rule, for any release.
    #[error("{0}")]
    Refused(#[from] Failure),
    /// Halt if it is committed or stored, otherwise reject: a newer release may have written it.
    #[error("this release does not know {what} {found}")]
    Unknown {
        /// An enum, a command or a row format.
        what: &'static str,
        found: String,
    },
}

impl DecodeError {
    pub fn malformed(what: &'static str, problem: impl Into<String>) -> Self {
        DecodeError::Malformed { what, problem: problem.into() }
    }

    pub fn unknown(what: &'static str, found: impl ToString) -> Self {
        DecodeError::Unknown { what, found: found.to_string() }
    }

    pub fn refused(problem: impl Into<String>) -> Self {
        DecodeError::Refused(Failure::new(Code::InvalidArgument, problem))
    }
}

impl From<DecodeError> for Failure {
    fn from(error: DecodeError) -> Failure {
        match error {
            DecodeError::Refused(failure) => failure,
            DecodeError::Malformed { .. } => Failure::new(Code::InvalidArgument, error.to_string()),
            DecodeError::Unknown { .. } => Failure::new(Code::InvalidArgument, error.to_string())
                .hint("upgrade this node to the release of the sender"),
        }
    }
}
