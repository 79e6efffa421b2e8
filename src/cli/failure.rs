//! Errors of commands, with the exit codes that scripts rely on. `ratoon --help` lists the codes.

use std::io;

use serde::Serialize;
use thiserror::Error;

use ratoon_api::types::{Code, CollectionName, Failure, Retry};

use super::{address, text};

pub const EXIT_DONE: u8 = 0;
/// A negative result: not found, different, precondition failed, name taken.
pub const EXIT_NEGATIVE: u8 = 1;
/// The command line is invalid.
pub const EXIT_USAGE: u8 = 2;
/// The command was rejected. Retrying does not help.
pub const EXIT_REFUSED: u8 = 3;
/// The command was not executed, or only partly. Retry it.
pub const EXIT_UNAVAILABLE: u8 = 4;
/// The command may or may not have been executed.
pub const EXIT_UNKNOWN: u8 = 5;
/// Some files could not be read or written; everything else was done.
pub const EXIT_INCOMPLETE: u8 = 6;
/// A bug in ratoon.
pub const EXIT_DEFECT: u8 = 70;
/// Killed by a signal. As in a shell, the signal's number is added to this code: Ctrl-C is 130.
pub const EXIT_SIGNAL: u8 = 128;
/// The reader of stdout, for example `head`, has closed it.
const EXIT_OUTPUT_CLOSED: u8 = EXIT_SIGNAL + libc::SIGPIPE as u8;

const FILE_CODE: &str = "file";

/// An error as it is printed.
#[derive(Clone, PartialEq, Eq, Debug, Error, Serialize)]
#[error("{message}")]
pub struct CliError {
    #[serde(skip)]
    pub exit: u8,
    /// Machine-readable reason in snake_case.
    pub code: &'static str,
    /// What to do next; may be empty.
    pub hint: String,
    /// What went wrong; empty if only the exit code reports the error.
    pub message: String,
    /// Whether to retry the command: `never`, `later` or `unknown`.
    pub retry: &'static str,
}

impl CliError {
    fn new(
        exit: u8,
        code: &'static str,
        message: impl Into<String>,
        hint: impl Into<String>,
    ) -> Self {
        CliError { exit, code, hint: hint.into(), message: message.into(), retry: "never" }
    }

    pub fn usage(message: impl Into<String>, hint: impl Into<String>) -> Self {
        Self::new(EXIT_USAGE, "usage", message, hint)
    }

    pub fn negative(
        code: &'static str,
        message: impl Into<String>,
        hint: impl Into<String>,
    ) -> Self {
        Self::new(EXIT_NEGATIVE, code, message, hint)
    }

    /// An error for input that the command itself rejects, before it sends or writes anything.
    pub fn refused(
        code: &'static str,
        message: impl Into<String>,
        hint: impl Into<String>,
    ) -> Self {
        Self::new(EXIT_REFUSED, code, message, hint)
    }

    pub fn record_not_found(collection: &CollectionName, key: &[u8]) -> Self {
        Self::negative(
            "record_not_found",
            format!("{collection} has no record {}", text::escape(key)),
            format!("`ratoon scan {collection}` shows its keys"),
        )
    }

    /// Returns a function for `map_err` that converts the error of a file. `attempted` names the
    /// path and its purpose, for example "could not read the value from FILE". With `format_args!`,
    /// this costs nothing unless there is an error.
    pub fn file(attempted: impl std::fmt::Display) -> impl FnOnce(io::Error) -> Self {
        move |cause| {
            let hint = match (cause.kind(), std::env::current_dir()) {
                (io::ErrorKind::NotFound, Ok(directory)) => {
                    format!("check the path; a relative one starts in {}", directory.display())
                }
                (io::ErrorKind::NotFound, Err(_)) => {
                    "the current directory does not exist any more".to_owned()
                }
                (io::ErrorKind::PermissionDenied, _) => {
                    "give your user access to it, or run the command as its owner".to_owned()
                }
                (io::ErrorKind::StorageFull, _) => "free disk space, then try again".to_owned(),
                (io::ErrorKind::AlreadyExists, _) => "name another file".to_owned(),
                (io::ErrorKind::IsADirectory, _) => "name a file, not a directory".to_owned(),
                (io::ErrorKind::ReadOnlyFilesystem, _) => {
                    "name a path on a file system that is writable".to_owned()
                }
                _ => "correct the problem with this file, then try again".to_owned(),
            };
            Self::new(EXIT_REFUSED, FILE_CODE, format!("{attempted}: {cause}"), hint)
        }
    }

    /// Converts an error in the directory for temporary files, which no argument names.
    pub fn temporary(cause: io::Error) -> Self {
        let directory = std::env::temp_dir();
        Self::refused(
            FILE_CODE,
            format!("could not use a temporary file in {}: {cause}", directory.display()),
            "set TMPDIR to a directory that exists, is writable, and has enough space",
        )
    }

    /// Whether [`Self::file`] or [`Self::temporary`] has created this error.
    pub fn is_about_file(&self) -> bool {
        self.code == FILE_CODE
    }

    pub(crate) fn no_threads(cause: &io::Error) -> Self {
        Failure::new(
            Code::LocalFault,
            format!("could not start the threads of the command: {cause}"),
        )
        .hint("check the limits on processes, memory and open files: `ulimit -a`")
        .into()
    }

    /// The error for files that could not be read or written. The message lists them.
    pub fn incomplete(message: impl Into<String>, hint: impl Into<String>) -> Self {
        let error = Self::new(EXIT_INCOMPLETE, "incomplete", message, hint);
        CliError { retry: "later", ..error }
    }

    /// The error for a command that a signal has stopped before it was complete. `exit` names the
    /// signal.
    pub fn interrupted(exit: u8, hint: impl Into<String>) -> Self {
        let error = Self::new(exit, "interrupted", "interrupted", hint);
        CliError { retry: "later", ..error }
    }

    /// Exits with this code and without a message.
    pub fn silent(exit: u8) -> Self {
        Self::new(exit, "ended", "", "")
    }

    /// The error for a closed stdout. The command then dies by SIGPIPE, like other Unix tools.
    pub fn output_closed() -> Self {
        Self::silent(EXIT_OUTPUT_CLOSED)
    }

    pub fn defect(message: impl ToString) -> Self {
        Failure::new(Code::Internal, message.to_string()).into()
    }
}

/// A failure of the cluster, the client library, or the node that the command runs.
impl From<Failure> for CliError {
    fn from(failure: Failure) -> Self {
        let exit = exit_code(&failure);
        let retry = match failure.retry {
            Retry::Never => "never",
            Retry::Later => "later",
            Retry::Unknown => "unknown",
        };
        let hint = hint(&failure);
        CliError { exit, code: failure.code.as_str(), hint, message: failure.message, retry }
    }
}

fn hint(failure: &Failure) -> String {
    // The message ends with the name of the tag.
    if failure.code == Code::TagNotFound
        && let Some(advice) = failure.message.rsplit(' ').next().and_then(address::meant_revision)
    {
        return advice;
    }
    if failure.hint.is_empty() {
        failure.code.usual_hint().to_owned()
    } else {
        failure.hint.clone()
    }
}

/// The exit code of a failure. `retry` takes precedence over the code, because scripts decide by
/// the exit code whether to retry.
fn exit_code(failure: &Failure) -> u8 {
    match failure.retry {
        Retry::Later => return EXIT_UNAVAILABLE,
        Retry::Unknown => return EXIT_UNKNOWN,
        Retry::Never => {}
    }

    match failure.code {
        Code::NamespaceNotFound
        | Code::CollectionNotFound
        | Code::RecordNotFound
        | Code::TagNotFound
        | Code::WatchNotFound
        | Code::RemoteNotFound
        | Code::ReplicationNotFound
        | Code::BackupNotFound
        | Code::MergeConflict
        | Code::ClientNotFound
        | Code::NodeNotFound
        | Code::SnapshotNotFound
        | Code::TransferNotFound
        | Code::AlreadyExists
        | Code::ConditionFailed => EXIT_NEGATIVE,
        Code::InvalidName
        | Code::InvalidArgument
        | Code::KeyEmpty
        | Code::DuplicateKey
        | Code::CursorInvalid => EXIT_USAGE,
        Code::KeyTooLarge
        | Code::ValueTooLarge
        | Code::BatchTooLarge
        | Code::NotJson
        | Code::NotInteger
        | Code::NamespaceNotEmpty
        | Code::BelowGcHorizon
        | Code::IndexLost
        | Code::TooManyRemoved
        | Code::EmptyInput
        | Code::Cancelled
        | Code::DepthExceeded
        | Code::HasDependants
        | Code::ReplicationRefused
        | Code::Diverged
        | Code::ReadOnly
        | Code::ChunkMissing
        | Code::ImportAborted
        | Code::LimitReached
        | Code::Incompatible
        | Code::QuotaExceeded
        | Code::SessionExpired
        | Code::SequenceStale
        | Code::TokenUnknown
        | Code::TokenUsed
        | Code::TokenExpired
        | Code::WrongCluster
        | Code::Unauthenticated
        | Code::CertificateOutdated
        | Code::PermissionDenied
        | Code::MembershipRefused
        | Code::LocalFault
        | Code::Corrupt => EXIT_REFUSED,
        Code::NotCaughtUp
        | Code::MembershipBusy
        | Code::CollectionBusy
        | Code::StoreFailed
        | Code::MirrorBehind
        | Code::DiskFull
        | Code::Unavailable
        | Code::NoQuorum
        | Code::Overloaded
        | Code::NotReady
        | Code::ShuttingDown => EXIT_UNAVAILABLE,
        Code::OutcomeUnknown => EXIT_UNKNOWN,
        Code::Internal => EXIT_DEFECT,
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn every_code_has_a_documented_exit_code_and_a_hint() {
        let documented = [1, 2, 3, 4, 5, 70];
        for code in Code::ALL {
            let report = CliError::from(Failure::new(*code, "it went wrong"));
            assert!(documented.contains(&report.exit), "{code:?} exits {}", report.exit);
            assert!(!report.hint.is_empty(), "{code:?} has no hint");
            assert_eq!(report.code, code.as_str());
        }
    }

    #[test]
    fn retry_takes_precedence_over_the_code() {
        let exit = |code, retry| exit_code(&Failure { retry, ..Failure::new(code, "x") });
        assert_eq!(exit(Code::RecordNotFound, Retry::Never), EXIT_NEGATIVE);
        assert_eq!(exit(Code::SessionExpired, Retry::Never), EXIT_REFUSED);
        assert_eq!(exit(Code::SessionExpired, Retry::Unknown), EXIT_UNKNOWN);
        assert_eq!(exit(Code::MembershipRefused, Retry::Later), EXIT_UNAVAILABLE);
        assert_eq!(exit(Code::Internal, Retry::Never), EXIT_DEFECT);
    }

    #[test]
    fn a_hint_of_the_failure_replaces_the_default_hint() {
        let failure = Failure::new(Code::Unavailable, "no leader").hint("look at the moon");
        assert_eq!(CliError::from(failure).hint, "look at the moon");
    }

    #[test]
    fn a_missing_file_is_reported_with_the_directory_where_it_was_searched() {
        let error = CliError::file("could not read x")(io::ErrorKind::NotFound.into());
        let directory = std::env::current_dir().unwrap();
        assert!(error.hint.ends_with(directory.to_str().unwrap()), "{}", error.hint);
    }
}
