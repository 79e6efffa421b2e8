//! Records: put, get, patch, delete, batch, scan, history, sessions.

use ratoon_core::proto::v1::*;
use ratoon_core::proto::{collection_from, consistency_from, keys_from, moment_from};
use ratoon_core::state::{admit, read};
use ratoon_core::types::{
    self, Code, Command, Consistency, DeleteRange, Failure, HistoryOptions, Index,
    RegisteredClient, Reply, Right, ScanOptions,
};
use tonic::{Request, Response, Status};

use super::reads::Reads;
use super::{client_of, execute, propose, refuse};
use crate::grpc::records_server::Records;
use crate::middleware::Caller;
use ratoon_node::{Handle, StateView};

pub(crate) struct RecordsService {
    pub(super) handle: Handle,
    pub(super) reads: Reads,
}

impl RecordsService {
    /// Executes a batch. `respond` converts its result, which has an item for each write.
    async fn write<Answer>(
        &self,
        request: Request<BatchRequest>,
        respond: impl FnOnce(BatchResponse) -> Answer,
    ) -> Result<Response<Answer>, Status> {
        let writes = request.get_ref().writes.len();
        if writes == 0 {
            let failure = Failure::new(Code::InvalidArgument, "the batch is empty");
            return Err(refuse(failure.hint("send at least one write")));
        }
        execute(&self.handle, request, |index, reply| match reply {
            Reply::Written { existed, sums } if existed.len() == writes => {
                Ok(respond(BatchResponse { version: index, existed, sums }))
            }
            other => Err(other),
        })
        .await
    }

    /// The current log index, if the range contains no records. None: it has some, or there are too
    /// many rows to tell.
    async fn is_empty_since(
        &self,
        client: Caller,
        request: &DeleteRangeRequest,
    ) -> Result<Option<Index>, Failure> {
        let range = DeleteRange::try_from(request.clone())?;
        let reading = move |state: &StateView, _: &RegisteredClient| {
            let DeleteRange { collection, start, end } = range;
            let options = ScanOptions { start, end, limit: 1, ..ScanOptions::default() };
            let page = read::scan(state.view.as_ref(), &collection, &options)?;
            Ok(page.records.is_empty() && page.cursor.is_empty())
        };
        let (is_empty, index) =
            self.reads.read(client.clone(), Consistency::Linearizable, reading).await?;
        client.budget.release_read();
        Ok(is_empty.then_some(index))
    }
}

#[tonic::async_trait]
impl Records for RecordsService {
    async fn open_session(
        &self,
        request: Request<OpenSessionRequest>,
    ) -> Result<Response<OpenSessionResponse>, Status> {
        let client = Some(client_of(&request)?.principal());
        let request = types::Request { session: None, client, command: Command::OPEN_SESSION };
        propose(&self.handle, request, |_, reply| match reply {
            Reply::Session(session) => Ok(OpenSessionResponse { session }),
            other => Err(other),
        })
        .await
    }

    async fn put(&self, request: Request<PutRequest>) -> Result<Response<PutResponse>, Status> {
        self.write(request.map(Into::into), |batch| PutResponse { version: batch.version }).await
    }

    async fn patch(
        &self,
        request: Request<PatchRequest>,
    ) -> Result<Response<PatchResponse>, Status> {
        let respond = |batch: BatchResponse| PatchResponse {
            version: batch.version,
            existed: batch.existed[0],
        };
        self.write(request.map(Into::into), respond).await
    }

    async fn delete(
        &self,
        request: Request<DeleteRequest>,
    ) -> Result<Response<DeleteResponse>, Status> {
        let respond = |batch: BatchResponse| DeleteResponse {
            existed: batch.existed[0],
            index: batch.version,
        };
        self.write(request.map(Into::into), respond).await
    }

    async fn delete_range(
        &self,
        request: Request<DeleteRangeRequest>,
    ) -> Result<Response<DeleteRangeResponse>, Status> {
        let client = client_of(&request)?;
        admit(request.get_ref().clone().into(), &client).map_err(refuse)?;
        // Each range deletion takes space until it is collected, so an empty range needs none.
        if let Some(index) = self.is_empty_since(client, request.get_ref()).await.map_err(refuse)? {
            return Ok(Response::new(DeleteRangeResponse { index }));
        }
        execute(&self.handle, request, |index, _| Ok(DeleteRangeResponse { index })).await
    }

    async fn batch(
        &self,
        request: Request<BatchRequest>,
    ) -> Result<Response<BatchResponse>, Status> {
        self.write(request, |batch| batch).await
    }

    async fn get(&self, request: Request<GetRequest>) -> Result<Response<GetResponse>, Status> {
        let client = client_of(&request)?;
        let request = request.into_inner();
        let consistency = consistency_from(request.consistency).map_err(refuse)?;
        let name = collection_from(request.collection).map_err(refuse)?;
        client.require(&name.namespace, Right::Read).map_err(refuse)?;
        let moment = moment_from(request.moment).map_err(refuse)?;
        let collection = name.clone();
        let key = request.key;
        let reading = move |state: &StateView| {
            Ok(read::get(state.view.as_ref(), &collection, &key, &state.resolve(moment.clone()))?)
        };
        let (record, index) =
            self.reads.read_record(client, consistency, reading).await.map_err(refuse)?;
        let not_found =
            || refuse(Failure::new(Code::RecordNotFound, format!("{name} has no such key")));
        let record = record.ok_or_else(not_found)?;
        Ok(Response::new(GetResponse { record: Some(record), index }))
    }

    async fn multi_get(
        &self,
        request: Request<MultiGetRequest>,
    ) -> Result<Response<MultiGetResponse>, Status> {
        let client = client_of(&request)?;
        let request = request.into_inner();
        let consistency = consistency_from(request.consistency).map_err(refuse)?;
        let name = collection_from(request.collection).map_err(refuse)?;
        client.require(&name.namespace, Right::Read).map_err(refuse)?;
        let keys = keys_from(request.keys).map_err(refuse)?;
        let digests_only = request.digests_only;
        let moment = moment_from(request.moment).map_err(refuse)?;
        let reading = move |state: &StateView, _: &RegisteredClient| {
            let moment = state.resolve(moment);
            read::multi_get(state.view.as_ref(), &name, &keys, &moment, digests_only)
                .map_err(Failure::from)
        };
        let ((records, answered), index) =
            self.reads.read(client, consistency, reading).await.map_err(refuse)?;
        let answered = u32::try_from(answered).expect("a request has a bounded number of keys");
        Ok(Response::new(MultiGetResponse { records, answered, index }))
    }

    async fn scan(&self, request: Request<ScanRequest>) -> Result<Response<ScanResponse>, Status> {
        let client = client_of(&request)?;
        let mut request = request.into_inner();
        let consistency = consistency_from(request.consistency.take()).map_err(refuse)?;
        let name = collection_from(request.collection.take()).map_err(refuse)?;
        client.require(&name.namespace, Right::Read).map_err(refuse)?;
        let mut options = ScanOptions::try_from(request).map_err(refuse)?;
        let reading = move |state: &StateView, _: &RegisteredClient| {
            options.moment = state.resolve(options.moment);
            read::scan(state.view.as_ref(), &name, &options).map_err(Failure::from)
        };
        let (page, _) = self.reads.read(client, consistency, reading).await.map_err(refuse)?;
        Ok(Response::new(page))
    }

    async fn history(
        &self,
        request: Request<HistoryRequest>,
    ) -> Result<Response<HistoryResponse>, Status> {
        let client = client_of(&request)?;
        let mut request = request.into_inner();
        let consistency = consistency_from(request.consistency.take()).map_err(refuse)?;
        let name = collection_from(request.collection.take()).map_err(refuse)?;
        client.require(&name.namespace, Right::Read).map_err(refuse)?;
        let mut options = HistoryOptions::try_from(request).map_err(refuse)?;
        let reading = move |state: &StateView, _: &RegisteredClient| {
            options.moment = state.resolve(options.moment);
            read::history(state.view.as_ref(), &name, &options).map_err(Failure::from)
        };
        let (page, _) = self.reads.read(client, consistency, reading).await.map_err(refuse)?;
        Ok(Response::new(page))
    }
}
