//! The rules for every method of the API: who may call it, what it changes, and how long it may take.
//!
//! A method that is not in the table is refused.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use ratoon_core::limits;

use ratoon_node::meters::trace::Pace;

/// Who may call a method.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Access {
    /// Any caller, even without a certificate.
    Anyone,
    /// Every client, even if its certificate is outdated.
    RegisteredKey,
    /// Every client. The service checks its permissions in the namespaces that the request concerns.
    Client,
    /// Clients with the grant `operate` or `admin`.
    Operator,
    Administrator,
}

/// What a method changes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Effect {
    Nothing,
    /// Records, locks, tags, watches or sessions. The state audits the tags of owners.
    Data,
    /// Anything else. Such requests are logged with their caller.
    Administration,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Method {
    /// The name of the service, with its package.
    pub service: &'static str,
    pub name: &'static str,
    /// The label of the method in metrics.
    pub label: &'static str,
    pub pace: Pace,
    pub access: Access,
    pub effect: Effect,
    /// Timeout until the response begins, milliseconds.
    pub limit_ms: u64,
    /// The largest message of a request.
    pub message_bytes_max: usize,
    /// The memory that the method needs in addition to one page of records. It is reserved before
    /// the work begins.
    pub working_bytes: usize,
    /// Whether the request is a stream, which the service may stop reading while the client goes on
    /// sending.
    pub streams_requests: bool,
}

impl Method {
    /// The rules for a request until its method is known.
    pub const UNKNOWN: Method = Method::of_clients("", "unknown", Effect::Nothing);

    /// Returns the default rules, for a method that clients may call.
    pub const fn of_clients(service: &'static str, name: &'static str, effect: Effect) -> Method {
        Method {
            service,
            name,
            label: name,
            pace: Pace::Prompt,
            access: Client,
            effect,
            limit_ms: limits::API_REQUEST_MS_MAX,
            message_bytes_max: limits::GRPC_MESSAGE_BYTES_MAX,
            working_bytes: 0,
            streams_requests: false,
        }
    }

    /// Lifts the deadline, for a method that transfers the content of a file. The only limit that
    /// then matters is the time between two pieces.
    pub fn without_deadline(self) -> Method {
        Method { pace: Pace::Open, limit_ms: 24 * 3600 * 1000, ..self }
    }

    /// Looks up a method of the gRPC API, like `Records/Get`.
    pub fn named(name: &str) -> Method {
        METHODS[&format!("/ratoon.v1.{name}")]
    }

    /// Returns the path of the method, for the server log.
    pub fn path(&self) -> String {
        match self.service {
            "" => self.name.to_owned(),
            service => format!("/{service}/{}", self.name),
        }
    }
}

type Row = (&'static str, Access, Effect);

use Access::{Administrator, Anyone, Client, Operator, RegisteredKey};
use Effect::{Administration, Data, Nothing};

const BACKUPS: &[Row] =
    &[("SetBackup", Administrator, Administration), ("ListBackups", Operator, Nothing)];

const CHANGES: &[Row] = &[
    ("Watch", Client, Nothing),
    ("SetWatch", Client, Data),
    ("Diff", Client, Nothing),
    ("Log", Client, Nothing),
    ("BeginLoad", Client, Administration),
    ("Load", Client, Data),
    ("EndLoad", Client, Administration),
    ("CancelMerge", Client, Administration),
    ("Merge", Client, Administration),
    ("Restore", Client, Administration),
    ("Revert", Client, Administration),
    ("DescribeMerge", Client, Nothing),
];

const CLIENTS: &[Row] = &[
    ("CreateClient", Administrator, Administration),
    ("UpdateClient", Administrator, Administration),
    ("DropClient", Administrator, Administration),
    ("ListClients", Client, Nothing),
    ("RenewCertificate", RegisteredKey, Nothing),
    ("CreateAccessToken", Client, Administration),
    ("RevokeAccessToken", Client, Administration),
    ("ListAccessTokens", Client, Nothing),
];

const CLUSTER: &[Row] = &[
    ("Status", Operator, Nothing),
    ("ListNodes", Client, Nothing),
    ("CreateToken", Administrator, Administration),
    ("ConfigureNode", Administrator, Administration),
    ("RemoveNode", Administrator, Administration),
    ("TransferLeader", Operator, Administration),
    ("Digest", Operator, Nothing),
    ("StartScrub", Operator, Administration),
    ("TrustNode", Administrator, Administration),
    ("RotateAuthority", Administrator, Administration),
    ("ConfirmClock", Administrator, Administration),
    ("FinalizeUpgrade", Administrator, Administration),
];

const COLLECTIONS: &[Row] = &[
    ("CreateNamespace", Client, Administration),
    ("DropNamespace", Client, Administration),
    ("ListNamespaces", Client, Nothing),
    ("ConfigureNamespace", Client, Administration),
    ("CreateCollection", Client, Administration),
    ("DropCollection", Client, Administration),
    ("ListCollections", Client, Nothing),
    ("DescribeCollection", Client, Nothing),
    ("ConfigureCollection", Client, Administration),
    ("RenameCollection", Client, Administration),
    ("CreateClone", Client, Administration),
    ("MaterializeCollection", Client, Administration),
    ("MeasureUsage", Client, Nothing),
    ("CreateTag", Client, Data),
    ("DropTag", Client, Data),
    ("ListTags", Client, Nothing),
];

const ENROLLMENT: &[Row] = &[
    ("Join", Anyone, Administration),
    ("RequestToken", Anyone, Administration),
    // Members exchange lineages every second, so the service logs only a request that stops the node.
    ("AnnounceTakeOver", Anyone, Data),
];

const FILES: &[Row] = &[
    ("PutFile", Client, Data),
    ("ReadFile", Client, Nothing),
    ("ShareFile", Client, Nothing),
    ("FindChunks", Client, Nothing),
    ("PutChunks", Client, Data),
    ("ReadChunks", Client, Nothing),
    ("DescribeFileStorage", Operator, Nothing),
    ("CreateS3Key", Administrator, Administration),
    ("CheckPacks", Administrator, Nothing),
    ("ListLosses", Administrator, Nothing),
    ("RepairChunks", Administrator, Data),
];

const REPLICATIONS: &[Row] = &[
    ("SetRemote", Administrator, Administration),
    ("ListRemotes", Administrator, Nothing),
    ("StartReplication", Client, Administration),
    ("ChangeReplication", Client, Administration),
    ("ListReplications", Client, Nothing),
    ("Push", Administrator, Administration),
    ("StartPush", Administrator, Administration),
    ("DropPush", Administrator, Administration),
    ("PullCollection", Client, Nothing),
    ("PushCollection", Client, Administration),
    ("ReadPages", Client, Data),
    ("PollPush", Client, Data),
    ("WritePages", Client, Data),
];

const RECORDS: &[Row] = &[
    ("OpenSession", Client, Data),
    ("Put", Client, Data),
    ("Get", Client, Nothing),
    ("MultiGet", Client, Nothing),
    ("Patch", Client, Data),
    ("Delete", Client, Data),
    ("DeleteRange", Client, Administration),
    ("History", Client, Nothing),
    ("Batch", Client, Data),
    ("Scan", Client, Nothing),
    ("AcquireLock", Client, Data),
    ("ReleaseLock", Client, Data),
    ("ListLocks", Client, Nothing),
];

const SNAPSHOTS: &[Row] = &[
    ("ListSnapshots", Operator, Nothing),
    ("CreateSnapshot", Operator, Administration),
    ("VerifySnapshot", Operator, Nothing),
    ("CompactLog", Operator, Administration),
    ("CancelTransfer", Operator, Administration),
    ("LimitTransfers", Operator, Administration),
];

const SERVICES: [(&str, &[Row]); 14] = [
    ("ratoon.v1.Backups", BACKUPS),
    ("ratoon.v1.Changes", CHANGES),
    ("ratoon.v1.Clients", CLIENTS),
    ("ratoon.v1.Cluster", CLUSTER),
    ("ratoon.v1.Collections", COLLECTIONS),
    ("ratoon.v1.Enrollment", ENROLLMENT),
    ("ratoon.v1.Files", FILES),
    ("ratoon.v1.Replications", REPLICATIONS),
    // Each request on the stream follows the rules of its own method.
    ("ratoon.v1.Multiplexer", &[("Multiplex", Client, Nothing)]),
    ("ratoon.v1.Records", RECORDS),
    ("ratoon.v1.Snapshots", SNAPSHOTS),
    ("grpc.health.v1.Health", &[("Check", Anyone, Nothing), ("Watch", Client, Nothing)]),
    ("grpc.reflection.v1.ServerReflection", REFLECTION),
    ("grpc.reflection.v1alpha.ServerReflection", REFLECTION),
];

/// A client without generated code needs reflection to renew its certificate.
const REFLECTION: &[Row] = &[("ServerReflectionInfo", RegisteredKey, Nothing)];

/// Methods that read or write as much as the whole state.
const LONG: [&str; 4] = ["Digest", "CreateSnapshot", "VerifySnapshot", "CompactLog"];

const UPLOADS: [&str; 4] = ["PushCollection", "PutFile", "PutChunks", "WritePages"];

/// Methods that wait for changes or for other nodes, or that read much.
const WAITING: [&str; 5] = ["Status", "ReadPages", "PollPush", "Push", "MeasureUsage"];

pub(super) fn service_names() -> impl Iterator<Item = &'static str> {
    SERVICES.iter().map(|(name, _)| *name)
}

fn message_bytes_max(service: &str) -> usize {
    match service {
        // It is open to anonymous clients.
        "ratoon.v1.Enrollment" => limits::ENROLLMENT_MESSAGE_BYTES_MAX,
        "ratoon.v1.Files" | "ratoon.v1.Backups" => 4 * limits::MIB,
        _ => limits::GRPC_MESSAGE_BYTES_MAX,
    }
}

fn working_bytes(method: &str) -> usize {
    match method {
        // They read two records for each key, or the commit histories of a thousand collections.
        "Diff" | "Log" => 8 * limits::MIB,
        // Their lists are not paginated.
        "ListTags" | "ListClients" | "MeasureUsage" => 24 * limits::MIB,
        _ => 0,
    }
}

/// All methods by path, `/package.Service/Method`.
pub(super) static METHODS: LazyLock<BTreeMap<String, Method>> = LazyLock::new(|| {
    let methods =
        SERVICES.iter().flat_map(|(service, rows)| rows.iter().map(|row| method(service, *row)));
    methods.map(|method| (method.path(), method)).collect()
});

fn method(service: &'static str, (name, access, effect): Row) -> Method {
    let method = Method {
        access,
        label: if service.starts_with("grpc.") { service } else { name },
        message_bytes_max: message_bytes_max(service),
        working_bytes: working_bytes(name),
        streams_requests: service.starts_with("grpc.reflection") || UPLOADS.contains(&name),
        ..Method::of_clients(service, name, effect)
    };
    if matches!(name, "PutFile" | "PushCollection") {
        method.without_deadline()
    } else if LONG.contains(&name) || UPLOADS.contains(&name) {
        Method { pace: Pace::Open, limit_ms: limits::API_LONG_REQUEST_MS_MAX, ..method }
    } else if WAITING.contains(&name) {
        Method { pace: Pace::Open, ..method }
    } else {
        method
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::collections::BTreeSet;

    use prost::Message;

    use super::*;
    use crate::grpc;

    /// A new method must be added to the table, with its rules.
    #[test]
    fn the_table_contains_exactly_the_methods_of_the_services() {
        let own = prost_types::FileDescriptorSet::decode(grpc::FILE_DESCRIPTOR_SET).unwrap();
        let mut paths = BTreeSet::new();
        for file in &own.file {
            for service in &file.service {
                for method in &service.method {
                    paths.insert(format!(
                        "/{}.{}/{}",
                        file.package(),
                        service.name(),
                        method.name()
                    ));
                }
            }
        }
        let known =
            METHODS.clone().into_iter().filter(|(_, method)| !method.service.starts_with("grpc."));
        assert_eq!(known.map(|(path, _)| path).collect::<BTreeSet<_>>(), paths);
    }

    /// A new write needs a session in its message, or a place in one of these lists.
    #[test]
    fn every_write_without_a_session_is_ordered_by_a_header_or_needs_no_order() {
        // `tests/data/cancellation/order.rs` tries each.
        let by_header = "ConfigureNode ConfirmClock CreateAccessToken CreateClient CreateS3Key \
            CreateToken DropClient RevokeAccessToken RotateAuthority SetBackup \
            UpdateClient";
        let not_replicated = "AnnounceTakeOver CancelTransfer CompactLog CreateSnapshot \
            LimitTransfers TransferLeader TrustNode";
        let undoes_no_later_write = "FinalizeUpgrade Join PutChunks \
            RemoveNode RepairChunks RequestToken StartScrub";
        let of_replications = "PollPush Push ReadPages WritePages";
        let not_sent_by_our_libraries = "PushCollection PutFile";
        let lists = [
            by_header,
            not_replicated,
            undoes_no_later_write,
            of_replications,
            not_sent_by_our_libraries,
        ];

        let own = prost_types::FileDescriptorSet::decode(grpc::FILE_DESCRIPTOR_SET).unwrap();
        let with_session: BTreeSet<String> = (own.file.iter().flat_map(|file| &file.message_type))
            .filter(|it| it.field.iter().any(|it| it.type_name() == ".ratoon.v1.SessionSequence"))
            .map(|message| format!(".ratoon.v1.{}", message.name()))
            .collect();
        let mut found = BTreeSet::new();
        for service in own.file.iter().flat_map(|file| &file.service) {
            for method in &service.method {
                let effect = Method::named(&format!("{}/{}", service.name(), method.name())).effect;
                if effect != Nothing && !with_session.contains(method.input_type()) {
                    found.insert(method.name());
                }
            }
        }
        assert_eq!(found, lists.iter().flat_map(|list| list.split(' ')).collect());
    }

    #[test]
    fn only_enrollment_and_probes_are_open_to_everybody() {
        let open = METHODS.clone().into_iter().filter(|(_, method)| method.access == Anyone);
        let open: Vec<String> = open.map(|(path, _)| path).collect();
        assert_eq!(
            open,
            [
                "/grpc.health.v1.Health/Check",
                "/ratoon.v1.Enrollment/AnnounceTakeOver",
                "/ratoon.v1.Enrollment/Join",
                "/ratoon.v1.Enrollment/RequestToken"
            ]
        );
    }
}
