//! Maps errors that stop a node to failures with an exit code for scripts and a hint for the
//! operator.
//!
//! Most causes are local: a permission, a port, a disk. These must not be reported as defects, and
//! their hints must not point to other nodes.

use std::fmt::Display;
use std::io;

use ratoon_core::store::StateError;
use ratoon_frontend::ListenError;
use ratoon_model::kv::StoreFault;
use ratoon_model::storage::StorageError;
use ratoon_model::types::{Code, Failure};
use ratoon_net::NetError;
use ratoon_node::NodeError;
use ratoon_raft::Halt;
use ratoon_snapshot_io::store::StoreError;

/// The hint for lost or corrupt data on this node.
const REBUILD: &str = "this node's data is corrupt: while the other nodes run, replace it with \
                       `ratoon node replace --data DIR`, which keeps the old files; if it is the \
                       only node, `ratoon cluster recover --data DIR --dry-run` shows what can be saved";
/// The hint for a full disk.
const FREE_DISK_SPACE: &str = "free disk space and start again; do not delete anything inside the \
                         data directory";
/// The hint for an address that cannot be listened on.
const FREE_PORT: &str = "stop the process that uses this port, or choose other ports with \
                         --listen, or a single one with --listen-raft, --listen-bulk, --listen-api or \
                         --listen-http";
/// The hint for a directory with unexpected content.
const OTHER_DIRECTORY: &str = "name another directory with --data; if its content is not needed \
                               any more, empty it first";

/// What to do about a request that the operating system refused. The message names the path.
fn local_hint(cause: &impl Display) -> &'static str {
    let cause = cause.to_string();
    if cause.contains("Permission denied") || cause.contains("not permitted") {
        "give the user that runs ratoon access to this path, or run the command as its owner"
    } else if cause.contains("Read-only file system") {
        "mount the file system writable, or name another directory with --data"
    } else if cause.contains("Too many open files") {
        "raise the hard limit of open files: `ulimit -Hn`, or LimitNOFILE of systemd"
    } else {
        "solve the problem that the message names, or name another directory with --data"
    }
}

fn failure(code: Code, error: &impl Display, hint: &str) -> Failure {
    Failure::new(code, error.to_string()).hint(hint)
}

/// Maps the errors of the network and of the node's identity.
pub(super) fn of_net(error: NetError) -> Failure {
    let code = error.code();
    let hint = match &error {
        NetError::Io { cause, .. } if is_address(cause) => FREE_PORT,
        NetError::Io { .. } if code == Code::DiskFull => FREE_DISK_SPACE,
        NetError::Io { cause, .. } => local_hint(cause),
        NetError::IdentityMissing { .. } | NetError::IdentityCorrupt { .. } => {
            "if this machine was a node, restore its directory `identity` from a copy; without \
             one, run `ratoon node replace ID --data DIR`, or on the only node `ratoon cluster recover`"
        }
        NetError::IdentityExists { .. } => OTHER_DIRECTORY,
        _ => "",
    };
    failure(code, &error, hint)
}

/// Maps the errors of the data directory and its content.
pub(super) fn of_storage(error: StorageError) -> Failure {
    let (code, hint) = match &error {
        StorageError::InUse { .. } => (
            Code::Unavailable,
            "another process uses this directory: stop it, or name another directory with --data",
        ),
        // A missing file that existed before is as bad as a corrupt one.
        StorageError::Corrupt { .. } | StorageError::Missing { .. } | StorageError::Lost { .. } => {
            (Code::Corrupt, REBUILD)
        }
        StorageError::DiskFull { .. } => (Code::DiskFull, FREE_DISK_SPACE),
        StorageError::Exists { .. } => (Code::AlreadyExists, OTHER_DIRECTORY),
        StorageError::Failed { cause, .. } => (Code::LocalFault, local_hint(cause)),
        StorageError::Refused { .. } => (Code::Internal, ""),
        StorageError::Unsupported(failure) => return failure.clone(),
    };
    failure(code, &error, hint)
}

/// Maps the errors that stop a node, or prevent its start.
pub(super) fn of_node(error: NodeError) -> Failure {
    match error {
        NodeError::Storage(error) => of_storage(error),
        NodeError::Net(error) => of_net(error),
        NodeError::Kv(ref store) | NodeError::State(StateError::Store(ref store)) => {
            of_fault(store.fault, &error)
        }
        NodeError::State(StateError::Corrupt { .. } | StateError::Missing) => {
            failure(Code::Corrupt, &error, REBUILD)
        }
        NodeError::State(StateError::TooOld { .. }) => failure(
            Code::LocalFault,
            &error,
            "install the release that the other nodes run, and start again",
        ),
        NodeError::Halt(Halt::Log(ref log)) => of_fault(log.fault, &error),
        NodeError::Halt(Halt::LogLost { .. } | Halt::RolledBack { .. }) => failure(
            Code::Corrupt,
            &error,
            "start the node again, and the others refill its log; or run `ratoon node replace`",
        ),
        NodeError::Halt(Halt::Boot(_)) => failure(Code::Corrupt, &error, REBUILD),
        NodeError::Snapshots(ref cause) if cause.is_disk_full() => {
            failure(Code::DiskFull, &error, FREE_DISK_SPACE)
        }
        NodeError::Snapshots(StoreError::Io { .. }) => {
            failure(Code::LocalFault, &error, local_hint(&error))
        }
        NodeError::Removed => failure(
            Code::MembershipRefused,
            &error,
            "to join it again as a new node, run `ratoon node replace --data DIR`",
        ),
        NodeError::Replaced => failure(
            Code::MembershipRefused,
            &error,
            "it may have writes that the new cluster lacks: `ratoon cluster recover` without --take-over \
             makes them readable. To use the machine again, join with an empty data directory",
        ),
        NodeError::AddressRefused(failure) | NodeError::State(StateError::Unsupported(failure)) => {
            failure
        }
        other => {
            failure(Code::Internal, &other, "this is a bug; please report it with the log above")
        }
    }
}

fn of_fault(fault: StoreFault, error: &NodeError) -> Failure {
    match fault {
        StoreFault::Corrupt => failure(Code::Corrupt, error, REBUILD),
        StoreFault::DiskFull => failure(Code::DiskFull, error, FREE_DISK_SPACE),
        StoreFault::Closed | StoreFault::Other => {
            failure(Code::LocalFault, error, local_hint(error))
        }
    }
}

pub(super) fn of_listener(error: ListenError) -> Failure {
    failure(Code::LocalFault, &error, FREE_PORT)
}

fn is_address(cause: &io::Error) -> bool {
    matches!(cause.kind(), io::ErrorKind::AddrInUse | io::ErrorKind::AddrNotAvailable)
}

#[cfg(test)]
mod tests {
    use ratoon_model::kv::KvError;
    use ratoon_model::log::LogError;
    use ratoon_model::types::{NodeId, Retry};

    use super::*;

    fn io(kind: io::ErrorKind) -> NetError {
        NetError::Io { attempted: "listen on UDP 0.0.0.0:7400".into(), cause: kind.into() }
    }

    #[test]
    fn local_errors_are_not_reported_as_defects_and_have_a_hint() {
        let attempted = || "writing".to_owned();
        let cause = || "Permission denied".to_owned();
        let failed = StorageError::Failed { attempted: attempted(), cause: cause() };
        let listen = || io::Error::from(io::ErrorKind::AddrInUse);
        let address = "127.0.0.1:7402".parse().expect("an address");
        let failures = [
            of_storage(failed),
            of_net(io(io::ErrorKind::AddrInUse)),
            of_net(io(io::ErrorKind::PermissionDenied)),
            of_listener(ListenError { protocol: "grpc", address, cause: listen() }),
        ];
        for failure in failures {
            assert_eq!(
                (failure.code, failure.retry),
                (Code::LocalFault, Retry::Never),
                "{failure}"
            );
            assert!(!failure.hint.is_empty(), "{failure}");
        }
        assert!(of_net(io(io::ErrorKind::AddrInUse)).hint.contains("--listen-raft"));
        let denied = io::Error::from_raw_os_error(libc::EACCES);
        let denied = of_storage(StorageError::io("creating /data", denied));
        assert!(denied.hint.contains("access"), "{}", denied.hint);
    }

    #[test]
    fn a_full_disk_is_recognized_in_every_error_type() {
        let attempted = "writing".to_owned();
        let cause = "No space left on device".to_owned();
        let fault = StoreFault::DiskFull;
        let log = LogError { attempted: attempted.clone(), cause: cause.clone(), fault };
        let state = KvError { attempted: attempted.clone(), cause: cause.clone(), fault };
        for error in [
            NodeError::Halt(Halt::Log(log)),
            NodeError::Kv(state.clone()),
            NodeError::State(StateError::Store(state)),
            NodeError::Storage(StorageError::DiskFull { attempted, cause }),
            NodeError::Snapshots(StoreError::DiskFull { needed: 2, free: 1 }),
            NodeError::Net(io(io::ErrorKind::StorageFull)),
        ] {
            let failure = of_node(error);
            assert_eq!((failure.code, failure.retry), (Code::DiskFull, Retry::Later), "{failure}");
            assert!(failure.hint.contains("free disk space"), "{failure}");
        }
    }

    #[test]
    fn a_node_that_lost_entries_must_be_rebuilt() {
        let lost = Halt::LogLost { leader: NodeId(1), commit: 9, last: 3 };
        let marked = StorageError::Lost { path: "LOST".into(), reason: lost.to_string() };
        for failure in [of_node(NodeError::Halt(lost)), of_node(NodeError::Storage(marked))] {
            assert_eq!(failure.code, Code::Corrupt);
            assert!(failure.hint.contains("ratoon node replace"), "{}", failure.hint);
        }
    }

    #[test]
    fn a_directory_with_unexpected_content_is_named_in_the_error() {
        let failure = of_storage(StorageError::Exists { path: "data/raft".into() });
        assert_eq!(failure.code, Code::AlreadyExists);
        assert!(failure.hint.contains("--data"), "{}", failure.hint);
    }
}
