//! The failure that a client gets from any part of the system.

use std::fmt;

pub use crate::v1::failure::Retry;

macro_rules! codes {
    ($($(#[doc = $doc:literal])* $variant:ident = $text:literal, $retry:ident;)*) => {
        /// Why a request failed, for programs. The names are stable.
        #[derive(Clone, Copy, PartialEq, Eq, Debug)]
        pub enum Code { $($(#[doc = $doc])* $variant,)* }

        impl Code {
            /// All codes.
            pub const ALL: &'static [Code] = &[$(Code::$variant,)*];

            /// The name on the wire and in JSON, for example `key_empty`.
            pub fn as_str(self) -> &'static str {
                match self { $(Code::$variant => $text,)* }
            }

            /// The documentation of the code, in one line.
            pub fn meaning(self) -> &'static str {
                match self { $(Code::$variant => concat!($($doc),*).trim_start(),)* }
            }

            /// Whether requests that fail with this code may be retried.
            pub fn retry(self) -> Retry {
                match self { $(Code::$variant => Retry::$retry,)* }
            }
        }
    };
}

codes! {
    /// A name breaks the rule for names.
    InvalidName = "invalid_name", Never;
    /// An argument is malformed or out of range.
    InvalidArgument = "invalid_argument", Never;
    /// A key is empty.
    KeyEmpty = "key_empty", Never;
    /// A key is over 4 KiB.
    KeyTooLarge = "key_too_large", Never;
    /// A value is over 4 MiB.
    ValueTooLarge = "value_too_large", Never;
    /// A batch is over its limits.
    BatchTooLarge = "batch_too_large", Never;
    /// A batch contains a key twice.
    DuplicateKey = "duplicate_key", Never;
    /// No such namespace.
    NamespaceNotFound = "namespace_not_found", Never;
    /// No such collection.
    CollectionNotFound = "collection_not_found", Never;
    /// No such tag.
    TagNotFound = "tag_not_found", Never;
    /// The history of the collection no longer reaches back to the requested revision.
    BelowGcHorizon = "below_gc_horizon", Never;
    /// The index or cursor refers to writes that were lost in a recovery or a restore of the
    /// cluster.
    IndexLost = "index_lost", Never;
    /// No such record.
    RecordNotFound = "record_not_found", Never;
    /// The name is taken.
    AlreadyExists = "already_exists", Never;
    /// The namespace still has collections.
    NamespaceNotEmpty = "namespace_not_empty", Never;
    /// A clone would read through too many layers.
    DepthExceeded = "depth_exceeded", Never;
    /// The collection has clones, which read its records.
    HasDependants = "has_dependants", Never;
    /// The cluster has aborted an atomic import, for example after its idle timeout.
    ImportAborted = "import_aborted", Never;
    /// The precondition of a write is not met. Nothing was written.
    ConditionFailed = "condition_failed", Never;
    /// A replacing import would remove more records than its limit permits.
    TooManyRemoved = "too_many_removed", Never;
    /// The input of a replacing import has no records.
    EmptyInput = "empty_input", Never;
    /// A client has cancelled the merge, restore or import.
    Cancelled = "cancelled", Never;
    /// A patch, or the value that it changes, is not JSON.
    NotJson = "not_json", Never;
    /// The value of an increment, or its result, is not a 64-bit integer.
    NotInteger = "not_integer", Never;
    /// The cursor is malformed, or its collection no longer exists.
    CursorInvalid = "cursor_invalid", Never;
    /// The cluster has deleted the session, and refuses its writes.
    SessionExpired = "session_expired", Never;
    /// The sequence number is older than the last one of the session.
    SequenceStale = "sequence_stale", Never;
    /// The join token, or the access token to revoke, is unknown.
    TokenUnknown = "token_unknown", Never;
    /// The join token was used before.
    TokenUsed = "token_used", Never;
    /// The join token has expired.
    TokenExpired = "token_expired", Never;
    /// The join token or certificate belongs to another cluster.
    WrongCluster = "wrong_cluster", Never;
    /// The caller has neither a client certificate nor a valid access token of this cluster.
    Unauthenticated = "unauthenticated", Never;
    /// The client's key is registered, but its certificate has expired, or is not from the current
    /// certificate authority. The client library renews it and retries the request.
    CertificateOutdated = "certificate_outdated", Never;
    /// The client lacks a permission that the request needs.
    PermissionDenied = "permission_denied", Never;
    /// No such client.
    ClientNotFound = "client_not_found", Never;
    /// No such node.
    NodeNotFound = "node_not_found", Never;
    /// The membership change is impossible, for example to remove the last voter.
    MembershipRefused = "membership_refused", Never;
    /// The learner is not near the commit index yet.
    NotCaughtUp = "not_caught_up", Later;
    /// Another membership change is in progress.
    MembershipBusy = "membership_busy", Later;
    /// No watch has this name.
    WatchNotFound = "watch_not_found", Never;
    /// No such remote.
    RemoteNotFound = "remote_not_found", Never;
    /// The collection or namespace is not part of a mirror, a fetch or a push.
    ReplicationNotFound = "replication_not_found", Never;
    /// The mirror, fetch or push is in a state that does not permit this request.
    ReplicationRefused = "replication_refused", Never;
    /// The history of the source has diverged from the content of its mirror or copy.
    Diverged = "diverged", Never;
    /// The collection is a mirror, is fenced, is being fetched, or is in a protected namespace.
    ReadOnly = "read_only", Never;
    /// A mirror lags by more than the read allows, or by more than the maximum lag that its source
    /// enforces.
    MirrorBehind = "mirror_behind", Later;
    /// A large merge, a restore or an atomic import is writing to the collection, or is being rolled
    /// back.
    CollectionBusy = "collection_busy", Later;
    /// A clone and its source, or an import and another write, have changed the same record or collection. Nothing was merged.
    MergeConflict = "merge_conflict", Never;
    /// The cluster lacks content of a file, or the client may not use it.
    ChunkMissing = "chunk_missing", Never;
    /// No such destination of backups, or no such restore point.
    BackupNotFound = "backup_not_found", Never;
    /// An object store cannot be reached, or refuses a request.
    StoreFailed = "store_failed", Later;
    /// No such snapshot.
    SnapshotNotFound = "snapshot_not_found", Never;
    /// No such transfer.
    TransferNotFound = "transfer_not_found", Never;
    /// A node has too little free disk space.
    DiskFull = "disk_full", Later;
    /// The namespace would store more than its quota permits.
    QuotaExceeded = "quota_exceeded", Never;
    /// The node has a local problem, for example with a file, a permission or a port.
    LocalFault = "local_fault", Never;
    /// Stored bytes do not match their checksum.
    Corrupt = "corrupt", Never;
    /// No leader is known, or it cannot be reached.
    Unavailable = "unavailable", Later;
    /// Quorum loss: a majority of the voters is unreachable, so there is no leader. Stale reads still work.
    NoQuorum = "no_quorum", Later;
    /// Too many requests are in flight.
    Overloaded = "overloaded", Later;
    /// The maximum number of objects of this kind exists already; drop one first.
    LimitReached = "limit_reached", Never;
    /// A release does not support a feature level, or a field of the request.
    Incompatible = "incompatible", Never;
    /// The node is still receiving its first snapshot.
    NotReady = "not_ready", Later;
    /// The node is shutting down.
    ShuttingDown = "shutting_down", Later;
    /// The request may or may not have been executed.
    OutcomeUnknown = "outcome_unknown", Unknown;
    /// A bug in ratoon.
    Internal = "internal", Never;
}

impl Code {
    /// Finds a code by its name.
    pub fn parse(text: &str) -> Option<Code> {
        Code::ALL.iter().copied().find(|code| code.as_str() == text)
    }

    /// The default hint for failures without one.
    #[allow(clippy::too_many_lines, reason = "a table with a row for each code")]
    pub fn usual_hint(self) -> &'static str {
        match self {
            Code::InvalidName => {
                "names start with a-z or 0-9, continue with a-z 0-9 . _ - and have at most 63 characters"
            }
            Code::InvalidArgument => "correct the argument, then try again",
            Code::KeyEmpty => "keys have 1 to 4096 bytes",
            Code::KeyTooLarge => "keys have at most 4096 bytes",
            Code::ValueTooLarge => {
                "values have at most 4 MiB; `ratoon put --file` stores files of any size"
            }
            Code::BatchTooLarge => "send fewer records at once",
            Code::DuplicateKey => "use each key only once",
            Code::NamespaceNotFound => {
                "`ratoon namespace list` shows what exists, `ratoon namespace create` creates one"
            }
            Code::CollectionNotFound => "`ratoon collection list` shows what exists",
            Code::TagNotFound => "`ratoon tag list NS/NAME` shows the tags",
            Code::BelowGcHorizon => {
                "`ratoon collection describe NS/NAME` shows how far back its history reaches"
            }
            Code::IndexLost => {
                "read the present content again, and discard what you derived from later writes"
            }
            Code::RecordNotFound => "`ratoon scan NS/NAME` shows the keys",
            Code::AlreadyExists => "choose another name, or drop the old one first",
            Code::NamespaceNotEmpty => {
                "`ratoon namespace drop --recursive` also drops its collections"
            }
            Code::LimitReached => "drop what you no longer need, then try again",
            Code::Incompatible => "`ratoon cluster upgrade` shows the releases of the nodes",
            Code::DepthExceeded => {
                "materialize the source first (`ratoon collection materialize --wait`), or clone a collection with fewer sources"
            }
            Code::HasDependants => {
                "`ratoon collection drop --detach` keeps the clones, --materialize also copies the records into them in the background, --cascade drops them too"
            }
            Code::ImportAborted => "nothing was changed; import again",
            Code::ConditionFailed => "read the record again, and retry with its new version",
            Code::TooManyRemoved => "check that the input is complete, or raise the limit",
            Code::EmptyInput => {
                "check the input; `ratoon delete NS/NAME --prefix PREFIX` removes records"
            }
            Code::Cancelled => "`ratoon log` shows who has cancelled it",
            Code::NotJson | Code::NotInteger => "`ratoon put` replaces the whole value",
            Code::CursorInvalid => "scan again from the start, without a cursor",
            Code::SessionExpired => "read back what was written, then open a new session",
            Code::SequenceStale => {
                "use increasing sequence numbers, and repeat only the last write of a session"
            }
            Code::TokenUnknown | Code::TokenUsed | Code::TokenExpired => {
                "`ratoon node add` on a member makes a new one"
            }
            Code::WrongCluster => "check --profile and --endpoint: they belong to another cluster",
            Code::CertificateOutdated => {
                "call Clients.RenewCertificate or run `ratoon profile renew`, then connect again"
            }
            Code::Unauthenticated => {
                "use a profile with a client certificate of this cluster: `ratoon profile list`"
            }
            Code::PermissionDenied => {
                "an administrator can replace the grants of the client: `ratoon client set`"
            }
            Code::ClientNotFound => "`ratoon client list` shows the clients",
            Code::NodeNotFound => "`ratoon node list` shows the nodes",
            Code::MembershipRefused => "`ratoon node list` shows each node's role",
            Code::NotCaughtUp => "wait until `ratoon status` shows the node near the commit index",
            Code::MembershipBusy => "wait a moment and try again",
            Code::WatchNotFound => "`ratoon collection describe` shows the named watches",
            Code::RemoteNotFound => {
                "`ratoon remote list` shows the remotes, `ratoon remote add` adds one"
            }
            Code::ReplicationNotFound => "`ratoon mirror list` shows mirrors and copies",
            Code::ReplicationRefused => "`ratoon mirror list` shows its state",
            Code::Diverged => "check the source; --overwrite replaces the content of the target",
            Code::ReadOnly => {
                "write to the cluster that accepts writes; `ratoon mirror list` shows the state here"
            }
            Code::MirrorBehind => "`ratoon mirror list` shows the lag",
            Code::CollectionBusy => "try again in a moment",
            Code::MergeConflict => {
                "`ratoon diff CLONE` marks the conflicts; make these records equal, or merge with --by-field, --ours or --theirs"
            }
            Code::ChunkMissing => "upload the file again, or read its present version",
            Code::BackupNotFound => {
                "`ratoon backup list` shows what exists; a new destination needs --key-file"
            }
            Code::StoreFailed => {
                "check the URL, and the credentials in the environment; nodes use their own environment"
            }
            Code::SnapshotNotFound => "`ratoon cluster snapshot list` shows what is stored",
            Code::TransferNotFound => "`ratoon cluster transfer list` shows the current transfers",
            Code::QuotaExceeded => {
                "`ratoon du` shows what is stored; deleted and replaced data counts until time, `ratoon collection set --history 0s --undo 0s` or a drop with `--purge` frees it; `ratoon namespace set --quota` changes the quota"
            }
            Code::DiskFull => "free some disk on the node, then try again",
            Code::LocalFault => {
                "solve the problem with the file, port or permission, then try again"
            }
            Code::Corrupt => {
                "`ratoon cluster scrub --now` repairs what the other nodes have intact"
            }
            Code::Unavailable => "check that a majority of nodes runs, then try again",
            Code::NoQuorum => {
                "`--stale` reads still work; start the other nodes, `ratoon status` shows which are \
                 unreachable; if they are lost for good, use `ratoon cluster recover`"
            }
            Code::Overloaded => "try again in a moment",
            Code::NotReady => "wait until the node has its snapshot: `ratoon status`",
            Code::ShuttingDown => "ask another node with --endpoint",
            Code::OutcomeUnknown => "read back to see whether it was done, then try again",
            Code::Internal => "this is a bug; please report it with the node's log",
        }
    }
}

/// A failed request: the reason, and what to do about it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Failure {
    /// The reason, for programs.
    pub code: Code,
    /// One human-readable sentence.
    pub message: String,
    /// What to do next; may be empty.
    pub hint: String,
    /// Whether to retry the request.
    pub retry: Retry,
}

impl Failure {
    /// A failure with the code's default retry advice and no hint.
    pub fn new(code: Code, message: impl Into<String>) -> Self {
        Failure { code, message: message.into(), hint: String::new(), retry: code.retry() }
    }

    /// Sets the hint.
    pub fn hint(mut self, hint: impl Into<String>) -> Self {
        self.hint = hint.into();
        self
    }

    /// Whether the attempt was not executed, and a retry would fail, too.
    pub fn is_final_refusal(&self) -> bool {
        // An internal error may occur after the execution.
        self.retry == Retry::Never && self.code != Code::Internal
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.code.as_str(), self.message)
    }
}

impl std::error::Error for Failure {}

/// An error with all its causes, on one line. The outermost error of a transport rarely says
/// enough.
pub fn causes(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut cause = error.source();
    while let Some(inner) = cause {
        let inner_text = inner.to_string();
        if !text.ends_with(&inner_text) {
            text = format!("{text}: {inner_text}");
        }
        cause = inner.source();
    }
    text
}
