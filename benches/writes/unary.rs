//! Calls ratoon with generated gRPC code alone, in the same way as `etcd.rs` calls etcd: without sessions,
//! retries and deadlines.

use bytes::Bytes;
use ratoon_client::grpc::records_client::RecordsClient;
use ratoon_client::{Profile, v1};
use tonic::Status;
use tonic::transport::Channel;

use super::support::Failed;
use super::support::cluster::collection;

/// Clones share the connection.
#[derive(Clone)]
pub struct Client {
    pub channel: Channel,
    collection: Option<v1::CollectionName>,
}

impl Client {
    /// The first call opens the connection.
    pub fn connect(profile: &Profile, endpoint: &str) -> Result<Client, Failed> {
        let collection = Some((&collection("records")).into());
        Ok(Client { channel: ratoon_harness::grpc::channel(profile, endpoint)?, collection })
    }

    fn records(&self) -> RecordsClient<Channel> {
        RecordsClient::new(self.channel.clone())
    }

    pub async fn put(&self, key: Bytes, value: Bytes) -> Result<(), Status> {
        let collection = self.collection.clone();
        let request = v1::PutRequest { collection, key, value, ..Default::default() };
        self.records().put(request).await.map(drop)
    }

    /// The length of the value.
    pub async fn get(&self, key: Bytes) -> Result<Option<usize>, Status> {
        let request =
            v1::GetRequest { collection: self.collection.clone(), key, ..Default::default() };
        let record = self.records().get(request).await?.into_inner().record;
        Ok(record.map(|record| record.value.len()))
    }

    /// The number of records.
    pub async fn scan(&self, start: Bytes, limit: u32) -> Result<usize, Status> {
        let collection = self.collection.clone();
        let request = v1::ScanRequest { collection, start, limit, ..Default::default() };
        Ok(self.records().scan(request).await?.into_inner().records.len())
    }
}
