//! An in-memory fake for tests: one collection behind the real API, so that commands are tested
//! including the wire protocol.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::{SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair};
use tokio::net::TcpListener;
use tokio_stream::wrappers::TcpListenerStream;
use tonic::transport::{Certificate, Identity, Server, ServerTlsConfig};
use tonic::{Request, Response, Status};

use self::grpc::changes_server::{Changes, ChangesServer};
use self::grpc::collections_server::{Collections, CollectionsServer};
use self::grpc::records_server::{Records, RecordsServer};
use ratoon_api::proto::Removals;
use ratoon_api::types::{Code, Failure};
use ratoon_api::v1;
use ratoon_client::Profile;
use ratoon_client::status::failure_to_status;

/// Records per page: few, so that scans have several pages.
const PAGE_RECORDS: usize = 3;

/// Content of the node, and counters of requests.
#[derive(Default)]
pub struct Store {
    /// Whether the collection exists.
    pub created: bool,
    /// Value, content type and version by key.
    pub records: BTreeMap<Vec<u8>, (Bytes, String, u64)>,
    /// Records written in all batches.
    pub writes: u64,
    pub batches: u64,
    /// Calls that read records by key.
    pub gets: u64,
    /// Number of batches to accept before all others are rejected; None: no limit.
    pub batches_left: Option<u64>,
    /// A file that is deleted at the next request for records.
    pub vanishing: Option<PathBuf>,
    /// How far the clock advances each time the collection is described.
    pub clock_step_ms: u64,
    clock_ahead_ms: u64,
    load: Load,
    version: u64,
}

/// The last load.
#[derive(Default)]
struct Load {
    replace: Option<v1::Replacement>,
    staged: Vec<v1::Write>,
    /// The keys that the input has named.
    kept: BTreeSet<Vec<u8>>,
    removed: u64,
}

impl Load {
    fn stage(&mut self, key: Bytes, action: v1::write::Action) {
        self.kept.insert(key.to_vec());
        self.staged.push(v1::Write { key, action: Some(action), ..Default::default() });
    }
}

impl Store {
    /// Deletes what the input of a replacement lacks, within its limits.
    fn stage_removals(&mut self) -> Result<(), Failure> {
        let Some(replacement) = self.load.replace.take() else { return Ok(()) };
        replacement.check_input(self.load.kept.len() as u64)?;

        let mut existing = 0;
        for key in self.records.keys().filter(|key| key.starts_with(&replacement.prefix)) {
            existing += 1;
            if !self.load.kept.contains(key) {
                self.load.removed += 1;
                self.load.stage(key.clone().into(), v1::write::Action::Delete(Default::default()));
            }
        }
        replacement.check_removals(Removals { existing, removed: self.load.removed })
    }

    fn vanish(&mut self) {
        if let Some(path) = self.vanishing.take() {
            fs::remove_file(path).unwrap();
        }
    }
}

/// The node; clones share its store.
#[derive(Clone, Default)]
pub struct FakeNode(pub Arc<Mutex<Store>>);

fn refusal(code: Code) -> Status {
    failure_to_status(&Failure::new(code, "rejected by the test"))
}

impl FakeNode {
    /// Serves on loopback and writes the profile `default` below `config_directory`.
    pub async fn serve(&self, config_directory: &Path) {
        let mut params = CertificateParams::new(Vec::new()).unwrap();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let key = KeyPair::generate().unwrap();
        let ca_pem = params.self_signed(&key).unwrap().pem();
        let issuer = Issuer::new(params, key);
        let issue = |name: &str| {
            let key = KeyPair::generate().unwrap();
            let mut params = CertificateParams::new(vec![name.to_owned()]).unwrap();
            params.not_before = std::time::UNIX_EPOCH.into();
            (params.signed_by(&key, &issuer).unwrap().pem(), key.serialize_pem())
        };
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address: SocketAddr = listener.local_addr().unwrap();
        let (certificate, key) = issue("api.test.ratoon");
        let tls = ServerTlsConfig::new()
            .identity(Identity::from_pem(certificate, key))
            .client_ca_root(Certificate::from_pem(&ca_pem));
        let serving = Server::builder()
            .tls_config(tls)
            .unwrap()
            .add_service(RecordsServer::new(self.clone()).max_decoding_message_size(16 << 20))
            .add_service(CollectionsServer::new(self.clone()))
            .add_service(ChangesServer::new(self.clone()))
            .serve_with_incoming(TcpListenerStream::new(listener));
        tokio::spawn(serving);
        let (certificate_pem, key_pem) = issue("client-test.ratoon");
        let endpoints = vec![address.to_string()];
        let server_name = "api.test.ratoon".to_owned();
        let profile =
            Profile { endpoints, server_name, ca_pem, certificate_pem, key_pem, file: None };
        profile.save_to(config_directory, "default").unwrap();
    }
}

#[tonic::async_trait]
impl Records for FakeNode {
    async fn open_session(
        &self,
        _: Request<v1::OpenSessionRequest>,
    ) -> Result<Response<v1::OpenSessionResponse>, Status> {
        let mut store = self.0.lock().unwrap();
        store.version += 1;
        Ok(Response::new(v1::OpenSessionResponse { session: store.version }))
    }

    async fn batch(
        &self,
        request: Request<v1::BatchRequest>,
    ) -> Result<Response<v1::BatchResponse>, Status> {
        let mut store = self.0.lock().unwrap();
        store.vanish();
        match &mut store.batches_left {
            Some(0) => return Err(refusal(Code::LimitReached)),
            Some(left) => *left -= 1,
            None => {}
        }
        let writes = request.into_inner().writes;
        let holds = |write: &v1::Write| {
            let version = store.records.get(write.key.as_ref()).map(|(.., version)| *version);
            match write.condition.and_then(|condition| condition.kind) {
                None => true,
                Some(v1::condition::Kind::Absent(_)) => version.is_none(),
                Some(v1::condition::Kind::Present(_)) => version.is_some(),
                Some(v1::condition::Kind::Version(wanted)) => version == Some(wanted),
            }
        };
        if !writes.iter().all(holds) {
            return Err(refusal(Code::ConditionFailed));
        }
        store.version += 1;
        store.batches += 1;
        let version = store.version;
        let mut existed = Vec::new();
        for write in writes {
            let key = write.key.to_vec();
            store.writes += 1;
            let before = match write.action.expect("every write has an action") {
                v1::write::Action::Put(put) => {
                    store.records.insert(key, (put.value, put.content_type, version))
                }
                v1::write::Action::Delete(_) => store.records.remove(&key),
                _ => return Err(Status::unimplemented("only puts and deletes")),
            };
            existed.push(before.is_some());
        }
        Ok(Response::new(v1::BatchResponse { version, existed, sums: Vec::new() }))
    }

    async fn get(
        &self,
        request: Request<v1::GetRequest>,
    ) -> Result<Response<v1::GetResponse>, Status> {
        let mut store = self.0.lock().unwrap();
        store.gets += 1;
        let key = request.into_inner().key;
        let found = store.records.get(key.as_ref()).cloned();
        let (value, content_type, version) = found.ok_or_else(|| refusal(Code::RecordNotFound))?;
        let record = Some(v1::Record { key, value, version, content_type, expires_unix_ms: None });
        Ok(Response::new(v1::GetResponse { record, index: store.version }))
    }

    async fn multi_get(
        &self,
        request: Request<v1::MultiGetRequest>,
    ) -> Result<Response<v1::MultiGetResponse>, Status> {
        let request = request.into_inner();
        let mut store = self.0.lock().unwrap();
        store.vanish();
        store.gets += 1;
        let record = |key: &Bytes| {
            let (value, content_type, version) = store.records.get(key.as_ref())?.clone();
            let value = match request.digests_only {
                true => Bytes::copy_from_slice(blake3::hash(&value).as_bytes()),
                false => value,
            };
            Some(v1::Record {
                key: key.clone(),
                value,
                version,
                content_type,
                ..Default::default()
            })
        };
        let records = request.keys.iter().filter_map(record).collect();
        let answered = request.keys.len() as u32;
        let index = store.version;
        Ok(Response::new(v1::MultiGetResponse { records, answered, index, expired_unix_ms: 0 }))
    }

    async fn scan(
        &self,
        request: Request<v1::ScanRequest>,
    ) -> Result<Response<v1::ScanResponse>, Status> {
        let request = request.into_inner();
        let store = self.0.lock().unwrap();
        let mut records = store
            .records
            .iter()
            .filter(|(key, _)| key.starts_with(&request.prefix))
            .skip_while(|(key, _)| key.as_slice() < request.cursor.as_ref())
            .map(|(key, (value, content_type, version))| v1::Record {
                key: key.clone().into(),
                value: if request.keys_only { Bytes::new() } else { value.clone() },
                version: *version,
                content_type: content_type.clone(),
                expires_unix_ms: None,
            });
        let limit = PAGE_RECORDS.min(request.limit as usize);
        let page: Vec<v1::Record> = records.by_ref().take(limit).collect();
        let cursor = records.next().map(|record| record.key).unwrap_or_default();
        Ok(Response::new(v1::ScanResponse {
            records: page,
            cursor,
            index: 77,
            ..Default::default()
        }))
    }
}

#[tonic::async_trait]
impl Changes for FakeNode {
    async fn begin_load(
        &self,
        request: Request<v1::BeginLoadRequest>,
    ) -> Result<Response<v1::BeginLoadResponse>, Status> {
        let mut store = self.0.lock().unwrap();
        store.load = Load { replace: request.into_inner().replace, ..Load::default() };
        Ok(Response::new(v1::BeginLoadResponse { index: 1 }))
    }

    async fn load(
        &self,
        request: Request<v1::LoadRequest>,
    ) -> Result<Response<v1::LoadResponse>, Status> {
        let run = request.into_inner();
        let mut store = self.0.lock().unwrap();
        store.vanish();
        store.load.kept.extend(run.kept_keys.iter().flat_map(|keys| keys.iter()).map(Vec::from));
        for (key, value) in
            run.keys.unwrap_or_default().iter().zip(run.values.unwrap_or_default().iter())
        {
            let value = Bytes::copy_from_slice(value);
            let put = v1::PutAction {
                value,
                content_type: run.content_type.clone(),
                ..Default::default()
            };
            store.load.stage(Bytes::copy_from_slice(key), v1::write::Action::Put(put));
        }
        for v1::LoadedRecord { key, action } in run.records {
            let action = match action.unwrap() {
                v1::loaded_record::Action::Put(mut put) => {
                    if put.content_type.is_empty() {
                        put.content_type.clone_from(&run.content_type);
                    }
                    v1::write::Action::Put(put)
                }
                v1::loaded_record::Action::Delete(delete) => v1::write::Action::Delete(delete),
            };
            store.load.stage(key, action);
        }
        Ok(Response::new(v1::LoadResponse::default()))
    }

    async fn end_load(
        &self,
        request: Request<v1::EndLoadRequest>,
    ) -> Result<Response<v1::EndLoadResponse>, Status> {
        if request.get_ref().cancel {
            return Ok(Response::new(v1::EndLoadResponse::default()));
        }
        self.0.lock().unwrap().stage_removals().map_err(|failure| failure_to_status(&failure))?;
        let writes = self.0.lock().unwrap().load.staged.clone();
        if !writes.is_empty() {
            self.batch(Request::new(v1::BatchRequest { writes, ..Default::default() })).await?;
        }
        Ok(Response::new(v1::EndLoadResponse::default()))
    }

    async fn describe_merge(
        &self,
        _: Request<v1::DescribeMergeRequest>,
    ) -> Result<Response<v1::MergeResponse>, Status> {
        let Load { staged, removed, .. } = &self.0.lock().unwrap().load;
        let changed = staged.len() as u64;
        Ok(Response::new(v1::MergeResponse {
            index: 1,
            changed,
            removed: *removed,
            ..Default::default()
        }))
    }
}

#[tonic::async_trait]
impl Collections for FakeNode {
    async fn create_namespace(
        &self,
        _: Request<v1::CreateNamespaceRequest>,
    ) -> Result<Response<v1::CreateNamespaceResponse>, Status> {
        Err(refusal(Code::AlreadyExists))
    }

    async fn create_collection(
        &self,
        _: Request<v1::CreateCollectionRequest>,
    ) -> Result<Response<v1::CreateCollectionResponse>, Status> {
        self.0.lock().unwrap().created = true;
        let collection = Some(v1::Collection::default());
        Ok(Response::new(v1::CreateCollectionResponse { collection, index: 1 }))
    }

    async fn describe_collection(
        &self,
        _: Request<v1::DescribeCollectionRequest>,
    ) -> Result<Response<v1::DescribeCollectionResponse>, Status> {
        let mut store = self.0.lock().unwrap();
        let now_unix_ms = unix_ms() + store.clock_ahead_ms;
        store.clock_ahead_ms += store.clock_step_ms;
        if !store.created {
            return Err(refusal(Code::CollectionNotFound));
        }
        let records = store.records.len() as u64;
        let collection = Some(v1::Collection { records, ..Default::default() });
        let index = store.version;
        Ok(Response::new(v1::DescribeCollectionResponse {
            collection,
            index,
            now_unix_ms,
            ..Default::default()
        }))
    }
}

pub fn unix_ms() -> u64 {
    super::parse::milliseconds(SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default())
}

#[allow(dead_code, clippy::all, clippy::too_many_lines)]
mod grpc {
    include!(concat!(env!("OUT_DIR"), "/ratoon.v1.rs"));
}
