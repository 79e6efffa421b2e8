//! The errors of the endpoint, and how the failures of a node appear to an S3 client.

use hyper::StatusCode;
use ratoon_core::store::{RequestError, StateError};
use ratoon_model::types::{Code, Failure, Retry};
use s3s::{S3Error, S3ErrorCode};

/// An S3 error. It is a type of this crate so that `?` can convert the errors of the core.
#[derive(Debug)]
pub(super) struct Refusal(pub S3Error);

pub(super) type Outcome<T> = Result<T, Refusal>;

/// Builds a `Refusal`. Takes a variant of `S3ErrorCode`, and a message as `format!` does.
macro_rules! refusal {
    ($code:ident, $($message:tt)+) => {
        $crate::s3::error::Refusal(s3s::S3Error::with_message(
            s3s::S3ErrorCode::$code,
            std::fmt::format(format_args!($($message)+)),
        ))
    };
}
pub(super) use refusal;

impl From<Failure> for Refusal {
    fn from(failure: Failure) -> Refusal {
        ratoon_node::meters::trace::note_failure(Some(failure.code));
        let mut error = S3Error::with_message(s3_code(&failure), failure.to_string());
        // S3 has no code for a full disk, but HTTP has a status.
        if failure.code == Code::DiskFull {
            error.set_status_code(StatusCode::INSUFFICIENT_STORAGE);
        }
        Refusal(error)
    }
}

impl From<RequestError> for Refusal {
    fn from(error: RequestError) -> Refusal {
        Failure::from(error).into()
    }
}

impl From<StateError> for Refusal {
    fn from(error: StateError) -> Refusal {
        Failure::from(error).into()
    }
}

impl From<Refusal> for S3Error {
    fn from(refusal: Refusal) -> S3Error {
        refusal.0
    }
}

fn s3_code(failure: &Failure) -> S3ErrorCode {
    match failure.code {
        Code::NamespaceNotFound => S3ErrorCode::NoSuchBucket,
        Code::NamespaceNotEmpty | Code::HasDependants => S3ErrorCode::BucketNotEmpty,
        Code::ConditionFailed => S3ErrorCode::PreconditionFailed,
        Code::PermissionDenied | Code::Unauthenticated | Code::ClientNotFound | Code::ReadOnly => {
            S3ErrorCode::AccessDenied
        }
        Code::BelowGcHorizon | Code::IndexLost | Code::TagNotFound => S3ErrorCode::NoSuchVersion,
        Code::QuotaExceeded => S3ErrorCode::AccessDenied,
        Code::Overloaded => S3ErrorCode::SlowDown,
        Code::Corrupt | Code::Internal | Code::LocalFault | Code::ChunkMissing => {
            S3ErrorCode::InternalError
        }
        // S3 clients retry a request after status 503, and not after 400.
        _ if failure.retry == Retry::Never => S3ErrorCode::InvalidArgument,
        _ => S3ErrorCode::ServiceUnavailable,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn converted(code: Code) -> S3Error {
        Refusal::from(Failure::new(code, "the reason")).0
    }

    #[test]
    fn a_failure_gets_the_code_that_s3_has_for_it_and_keeps_its_message() {
        for (code, expected) in [
            (Code::NamespaceNotFound, "NoSuchBucket"),
            (Code::NamespaceNotEmpty, "BucketNotEmpty"),
            (Code::HasDependants, "BucketNotEmpty"),
            (Code::ConditionFailed, "PreconditionFailed"),
            (Code::PermissionDenied, "AccessDenied"),
            (Code::ReadOnly, "AccessDenied"),
            (Code::BelowGcHorizon, "NoSuchVersion"),
            (Code::Overloaded, "SlowDown"),
            (Code::Corrupt, "InternalError"),
        ] {
            let error = converted(code);
            assert_eq!(error.code().as_str(), expected, "{code:?}");
            assert!(error.message().unwrap().contains("the reason"), "{error}");
        }
    }

    #[test]
    fn the_status_says_whether_a_client_should_repeat_its_request() {
        let status = |code| converted(code).status_code().unwrap();
        assert_eq!(status(Code::InvalidName), StatusCode::BAD_REQUEST);
        assert_eq!(status(Code::Unavailable), StatusCode::SERVICE_UNAVAILABLE);
        assert_eq!(status(Code::DiskFull), StatusCode::INSUFFICIENT_STORAGE);
    }
}
