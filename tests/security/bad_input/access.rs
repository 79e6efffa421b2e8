//! Tries every method of the API with every grant.

use std::collections::BTreeMap;

use prost::Message;
use ratoon_client::status::failure_in_status;
use ratoon_client::{Client, Profile, ScanOptions};
use ratoon_core::proto::internal::v1::PageRequest;
use ratoon_core::proto::v1::{self, *};
use ratoon_core::types::{Code, CollectionName as Collection};

use super::callers::{Api, name, runtime};
use crate::support::Cluster;

/// What a method needs.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Needs {
    /// Any client.
    Nothing,
    /// Permissions in the namespace that the request names.
    Read,
    Write,
    Own,
    Operate,
    Admin,
}

/// The grants of each client.
const CLIENTS: [(&str, &[&str]); 6] = [
    ("nothing", &[]),
    ("read", &["a=read"]),
    ("write", &["a=write"]),
    ("own", &["a=own"]),
    ("operate", &["operate"]),
    ("admin", &["admin"]),
];

fn may(client: &str, needs: Needs, namespace: &str) -> bool {
    let permissions = ["read", "write", "own"].iter().position(|right| *right == client);
    match needs {
        _ if client == "admin" => true,
        Needs::Nothing => true,
        Needs::Read => namespace == "a" && permissions.is_some(),
        Needs::Write => namespace == "a" && permissions >= Some(1),
        Needs::Own => namespace == "a" && permissions == Some(2),
        Needs::Operate => client == "operate",
        Needs::Admin => false,
    }
}

/// A request for every method that concerns `namespace`. They name collections and nodes that do not
/// exist, so that an authorized request changes little.
#[allow(clippy::too_many_lines)]
fn requests(namespace: &str) -> BTreeMap<String, (Needs, Vec<u8>)> {
    let of = |collection: &str| name(namespace, collection);
    let text = namespace.to_owned();
    let ttl_ms = 1_000;
    let key = || bytes::Bytes::from_static(b"k");
    let scope = || format!("{namespace}/none");
    let get = || GetRequest { collection: of("records"), key: key(), ..Default::default() };
    let mut all = BTreeMap::new();
    macro_rules! requests {
        ($($service:literal: { $($method:ident($needs:ident): $message:expr;)* })*) => {$($(
            let path = format!("/ratoon.v1.{}/{}", $service, stringify!($method));
            all.insert(path, (Needs::$needs, $message.encode_to_vec()));
        )*)*};
    }
    requests! {
        "Changes": {
            Watch(Read): WatchRequest { scope: scope(), ..Default::default() };
            SetWatch(Read): SetWatchRequest { scope: scope(), name: "s".into(), ..Default::default() };
            Diff(Read): DiffRequest { from: format!("{text}/none"), to: "a/records".into(), ..Default::default() };
            Log(Read): LogRequest { scope: scope(), ..Default::default() };
            BeginLoad(Write): BeginLoadRequest { collection: of("none"), idle_ms: 1, ..Default::default() };
            Load(Write): LoadRequest { namespace: text.clone(), ..Default::default() };
            CancelMerge(Write): CancelMergeRequest { namespace: text.clone(), which: Some(cancel_merge_request::Which::BeganIndex(1)), session: None };
            EndLoad(Write): EndLoadRequest { namespace: text.clone(), ..Default::default() };
            Merge(Own): MergeRequest { clone: format!("{text}/none"), ..Default::default() };
            Restore(Own): RestoreRequest { scope: format!("{text}/none"), ..Default::default() };
            Revert(Own): RevertRequest { scope: format!("{text}/none"), ..Default::default() };
            DescribeMerge(Read): DescribeMergeRequest { namespace: text.clone(), ..Default::default() };
        }
        "Files": {
            PutFile(Write): PutFileRequest { collection: of("none"), ..Default::default() };
            ReadFile(Read): ReadFileRequest { record: Some(get()), ..Default::default() };
            ShareFile(Read): get();
            FindChunks(Write): ChunksRequest { namespace: text.clone(), ..Default::default() };
            PutChunks(Write): PutChunksRequest { namespace: text.clone(), ..Default::default() };
            ReadChunks(Read): ChunksRequest { namespace: text.clone(), ..Default::default() };
            DescribeFileStorage(Operate): DescribeFileStorageRequest::default();
            CreateS3Key(Admin): CreateS3KeyRequest::default();
            CheckPacks(Admin): CheckPacksRequest::default();
            ListLosses(Admin): ListLossesRequest::default();
            RepairChunks(Admin): RepairChunksRequest::default();
        }
        "Backups": {
            SetBackup(Admin): SetBackupRequest::default();
            ListBackups(Operate): ListBackupsRequest::default();
        }
        "Replications": {
            SetRemote(Admin): SetRemoteRequest::default();
            ListRemotes(Admin): ListRemotesRequest::default();
            StartReplication(Own): StartReplicationRequest { scope: text.clone(), source: "x".into(), ..Default::default() };
            ChangeReplication(Own): ChangeReplicationRequest { scope: scope(), ..Default::default() };
            ListReplications(Read): ListReplicationsRequest { scope: scope(), consistency: None };
            Push(Admin): PushRequest::default();
            StartPush(Admin): StartPushRequest::default();
            DropPush(Admin): DropPushRequest::default();
            PullCollection(Read): PullCollectionRequest { collection: of("none"), ..Default::default() };
            PushCollection(Own): CollectionChunk {
                collection: Some(v1::Collection { name: of("records"), ..Default::default() }),
                ..Default::default()
            };
            ReadPages(Read): ReadPagesRequest {
                request: PageRequest { scope: scope(), ..Default::default() }.encode_to_vec().into(),
                ..Default::default()
            };
            PollPush(Own): PollPushRequest { scope: scope(), ..Default::default() };
            WritePages(Own): WritePagesRequest { scope: scope(), ..Default::default() };
        }
        "Clients": {
            CreateClient(Admin): CreateClientRequest::default();
            UpdateClient(Admin): UpdateClientRequest { name: "none".into(), ..Default::default() };
            DropClient(Admin): DropClientRequest { name: "none".into() };
            RenewCertificate(Nothing): RenewCertificateRequest {};
            ListClients(Nothing): ListClientsRequest::default();
            CreateAccessToken(Admin): CreateAccessTokenRequest { client: "none".into(), ttl_ms, grants: vec![] };
            RevokeAccessToken(Admin): RevokeAccessTokenRequest { client: "none".into(), id: "01".repeat(8) };
            ListAccessTokens(Admin): ListAccessTokensRequest { client: "none".into(), consistency: None };
        }
        "Cluster": {
            Status(Operate): StatusRequest::default();
            ListNodes(Nothing): ListNodesRequest::default();
            CreateToken(Admin): CreateTokenRequest::default();
            ConfigureNode(Admin): ConfigureNodeRequest { id: 99, promote: true, priority: None };
            RemoveNode(Admin): RemoveNodeRequest { id: 99, ..Default::default() };
            TransferLeader(Operate): TransferLeaderRequest { to: 99 };
            Digest(Operate): DigestRequest::default();
            StartScrub(Operate): ScrubRequest::default();
            TrustNode(Admin): TrustNodeRequest { id: 99 };
            RotateAuthority(Admin): RotateAuthorityRequest { grace_ms: u64::MAX };
            ConfirmClock(Admin): ConfirmClockRequest::default();
            FinalizeUpgrade(Admin): FinalizeUpgradeRequest {};
        }
        "Collections": {
            CreateNamespace(Own): CreateNamespaceRequest { name: text.clone(), session: None };
            DropNamespace(Own): DropNamespaceRequest { name: text.clone(), ..Default::default() };
            ListNamespaces(Nothing): ListNamespacesRequest::default();
            CreateCollection(Own): CreateCollectionRequest {
                collection: of("records"),
                ..Default::default()
            };
            DropCollection(Own): DropCollectionRequest {
                collection: of("none"),
                ..Default::default()
            };
            ListCollections(Read): ListCollectionsRequest {
                namespace: text.clone(),
                ..Default::default()
            };
            DescribeCollection(Read): DescribeCollectionRequest {
                collection: of("records"),
                consistency: None,
            };
            ConfigureCollection(Own): ConfigureCollectionRequest {
                collection: of("records"),
                settings: Some(CollectionSettings { history_ms: Some(9), ..Default::default() }),
                ..Default::default()
            };
            RenameCollection(Own): RenameCollectionRequest {
                from: of("none"),
                to: of("other"),
                session: None,
            };
            CreateClone(Own): CreateCloneRequest {
                source: text.clone(),
                target: text.clone(),
                ..Default::default()
            };
            MaterializeCollection(Own): MaterializeCollectionRequest {
                collection: of("records"),
                ..Default::default()
            };
            CreateTag(Own): CreateTagRequest {
                collection: of("records"),
                tag: "t".into(),
                ..Default::default()
            };
            DropTag(Own): DropTagRequest {
                collection: of("records"),
                tag: "none".into(),
                ..Default::default()
            };
            ListTags(Read): ListTagsRequest { collection: of("records"), ..Default::default() };
            MeasureUsage(Nothing): MeasureUsageRequest::default();
            ConfigureNamespace(Admin): ConfigureNamespaceRequest { namespace: "none".into(), quota_bytes: Some(0), ..Default::default() };
        }
        "Records": {
            OpenSession(Nothing): OpenSessionRequest { session: None };
            Put(Write): PutRequest { collection: of("records"), key: key(), ..Default::default() };
            Get(Read): get();
            MultiGet(Read): MultiGetRequest {
                collection: of("records"),
                keys: vec![key()],
                ..Default::default()
            };
            Patch(Write): PatchRequest {
                collection: of("records"),
                key: key(),
                patch: "{}".into(),
                ..Default::default()
            };
            Delete(Write): DeleteRequest {
                collection: of("records"),
                key: key(),
                ..Default::default()
            };
            DeleteRange(Own): DeleteRangeRequest { collection: of("records"), ..Default::default() };
            AcquireLock(Write): AcquireLockRequest { collection: of("records"), key: key(), ttl_ms: 1_000, ..Default::default() };
            ListLocks(Read): ListLocksRequest { scope: scope(), ..Default::default() };
            ReleaseLock(Write): ReleaseLockRequest { collection: of("records"), key: key(), fence: 1, ..Default::default() };
            History(Read): HistoryRequest {
                collection: of("records"),
                key: key(),
                ..Default::default()
            };
            Batch(Write): BatchRequest::from(PutRequest {
                collection: of("records"),
                key: key(),
                ..Default::default()
            });
            Scan(Read): ScanRequest { collection: of("records"), ..Default::default() };
        }
        "Snapshots": {
            ListSnapshots(Operate): ListSnapshotsRequest::default();
            CreateSnapshot(Operate): CreateSnapshotRequest::default();
            VerifySnapshot(Operate): VerifySnapshotRequest { id: "ab".repeat(32) };
            CompactLog(Operate): CompactLogRequest::default();
            CancelTransfer(Operate): CancelTransferRequest { receiver: 99 };
            LimitTransfers(Operate): LimitTransfersRequest::default();
        }
        // The requests on the stream need grants of their own: see tests/cluster/multiplexing.rs.
        "Multiplexer": { Multiplex(Nothing): MultiplexRequest::default(); }
        "Enrollment": {
            Join(Nothing): JoinRequest::default();
            RequestToken(Nothing): RequestTokenRequest::default();
            AnnounceTakeOver(Nothing): AnnounceTakeOverRequest::default();
        }
    }
    all
}

/// All methods, as the services describe them.
fn paths() -> Vec<&'static str> {
    let files = prost_types::FileDescriptorSet::decode(ratoon_frontend::grpc::FILE_DESCRIPTOR_SET);
    let mut paths = Vec::new();
    for file in files.expect("the descriptors are complete").file {
        for service in &file.service {
            for method in &service.method {
                let path = format!("/{}.{}/{}", file.package(), service.name(), method.name());
                paths.push(&*path.leak());
            }
        }
    }
    paths
}

fn create_client(cluster: &Cluster, name: &str, grants: &[&str]) -> Profile {
    let path = cluster.launcher.directory.join(format!("{name}.toml"));
    let path = path.to_str().expect("the path is text");
    let mut arguments = vec!["client", "create", name, "--output", path];
    arguments.extend(grants.iter().flat_map(|grant| ["--grant", grant]));
    cluster.ok(&arguments);
    let text = std::fs::read_to_string(path).expect("the profile is written");
    toml::from_str(&text).expect("the profile is valid")
}

#[test]
fn every_method_needs_exactly_the_grants_of_its_rule() {
    let cluster = Cluster::of_one(&[]);
    for namespace in ["a", "b"] {
        cluster.ok(&["namespace", "create", namespace]);
        cluster.ok(&["collection", "create", &format!("{namespace}/records")]);
    }
    let clients = CLIENTS.map(|(name, grants)| match name {
        "admin" => (name, super::callers::admin(&cluster)),
        _ => {
            let profile = create_client(&cluster, name, grants);
            (name, (profile.certificate_pem, profile.key_pem))
        }
    });
    let mut wrong = Vec::new();
    runtime().block_on(async {
        for namespace in ["a", "b"] {
            let requests = requests(namespace);
            for (client, key_pair) in &clients {
                let api = Api::with(&cluster, 1, Some(key_pair.clone()));
                for path in paths() {
                    let (needs, message) =
                        requests.get(path).unwrap_or_else(|| panic!("no request for {path}"));
                    let answer = api.raw(path, message.clone()).await;
                    let code = answer.err().and_then(|it| failure_in_status(&it)).map(|it| it.code);
                    let is_denied = code == Some(Code::PermissionDenied);
                    if is_denied == may(client, *needs, namespace) {
                        wrong.push(format!("{client} {path} in {namespace}: {code:?}"));
                    }
                }
            }
        }
    });
    assert!(wrong.is_empty(), "{} cells are wrong:\n{}", wrong.len(), wrong.join("\n"));
}

#[test]
fn lists_show_only_what_a_client_may_read() {
    let cluster = Cluster::of_one(&[]);
    for namespace in ["a", "b"] {
        cluster.ok(&["namespace", "create", namespace]);
    }
    cluster.ok(&["collection", "create", "b/secret"]);
    cluster.ok(&["clone", "b/secret", "a/copy"]);
    cluster.ok(&["collection", "create", "b/gone-secret"]);
    cluster.ok(&["collection", "drop", "b/gone-secret"]);
    cluster.ok(&["mirror", "fence", "b/secret"]);
    let path = cluster.launcher.directory.join("reader.toml");
    create_client(&cluster, "reader", &["a=read"]);
    let profiles = cluster.launcher.directory.join("profiles/profiles");
    std::fs::copy(&path, profiles.join("reader.toml")).expect("the profile is copied");
    for command in [
        &["namespace", "list"][..],
        &["collection", "list"],
        &["collection", "describe", "a/copy"],
        &["du"],
        &["mirror", "list"],
        &["client", "list"],
    ] {
        let arguments = [command, &["--profile", "reader"]].concat();
        let shown = cluster.ok(&arguments).to_string();
        assert!(!shown.contains("secret") && !shown.contains("\"b\""), "{command:?}: {shown}");
        assert!(!shown.contains("admin"), "{command:?}: {shown}");
    }
    let listed = cluster.ok(&["collection", "list", "--profile", "reader"]).to_string();
    assert!(listed.contains("copy"), "{listed}");
    // The response is the same whether the namespace exists or not.
    let denied = |name: &str| {
        let outcome = cluster.run(&["get", &format!("{name}/secret"), "k", "--profile", "reader"]);
        assert_eq!(outcome.code, Some(3), "{outcome:?}");
        outcome.stderr.replace(&format!("{name}="), "NS=")
    };
    assert_eq!(denied("b"), denied("none"));
}

#[test]
fn nothing_that_a_client_writes_is_applied_after_it_was_disabled() {
    let cluster = Cluster::of_three(&[]);
    cluster.ok(&["collection", "create", "default/t"]);
    let mut profile = create_client(&cluster, "app", &["default=write"]);
    // Also through a node that only forwards the writes.
    profile.endpoints =
        (1..=3).map(|number| cluster.node(number).addresses.api.to_string()).collect();
    let records = Collection::parse("default", "t").expect("the constant is a name");
    let (disabled_at, versions) = runtime().block_on(async {
        let writers = (0..24).map(|writer: usize| {
            let mut profile = profile.clone();
            let records = records.clone();
            profile.endpoints.rotate_left(writer % 3);
            tokio::spawn(async move {
                let client = Client::connect(&profile).expect("the profile is valid");
                for number in 0.. {
                    let key = format!("{writer}-{number}");
                    if let Err(failure) = client.put(&records, key, "v").await {
                        return (number, failure);
                    }
                }
                unreachable!("the client is disabled at some time")
            })
        });
        let writers: Vec<_> = writers.collect();
        tokio::time::sleep(std::time::Duration::from_secs(2)).await;
        let disabled = tokio::task::block_in_place(|| {
            cluster.ok(&["client", "set", "app", "--disabled", "true"])
        });
        for writer in writers {
            let (written, failure) = writer.await.expect("the writer does not panic");
            assert!(written > 0, "{failure}");
            let is_expected = matches!(failure.code, Code::Unauthenticated | Code::OutcomeUnknown);
            assert!(is_expected, "{failure}");
        }
        let admin = cluster.client(1);
        let mut pages = admin.scan_pages(&records, ScanOptions::default());
        let mut versions = Vec::new();
        while let Some(page) = pages.next(u64::MAX).await.expect("the records can be read") {
            versions.extend(page.records.iter().map(|record| record.version));
        }
        (disabled["index"].as_u64().expect("an index"), versions)
    });
    assert!(versions.len() > 24, "only {} writes", versions.len());
    let late = versions.iter().filter(|version| **version > disabled_at).count();
    assert_eq!(late, 0, "writes after index {disabled_at}");
}
