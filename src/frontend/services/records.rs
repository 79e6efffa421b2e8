//! Records: put, get, patch, delete, batch, scan, history, sessions, locks.

use ratoon_core::FEATURES;
use ratoon_core::features::locks;
use ratoon_core::store::read;
use ratoon_model::proto::v1::*;
use ratoon_model::proto::{collection_from, consistency_from, keys_from, revision_from};
use ratoon_model::types::{
    self, Code, Consistency, DeleteRange, Failure, HistoryOptions, Index, Permission,
    RegisteredClient, ScanOptions,
};
use ratoon_node::StateView;

use super::Services;
use crate::grpc::Records;
use crate::pipeline::Caller;

impl Services {
    /// Returns the current log index if the range contains no records. Returns `None` if it has
    /// records, or too many rows to tell.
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
impl Records for Services {
    async fn put(&self, client: Caller, request: PutRequest) -> Result<PutResponse, Failure> {
        let batch = self.batch(client, request.into()).await?;
        Ok(PutResponse { version: batch.version })
    }

    async fn patch(&self, client: Caller, request: PatchRequest) -> Result<PatchResponse, Failure> {
        let batch = self.batch(client, request.into()).await?;
        Ok(PatchResponse { version: batch.version, existed: batch.existed == [true] })
    }

    async fn delete(
        &self,
        client: Caller,
        request: DeleteRequest,
    ) -> Result<DeleteResponse, Failure> {
        let batch = self.batch(client, request.into()).await?;
        Ok(DeleteResponse { existed: batch.existed == [true], index: batch.version })
    }

    async fn delete_range(
        &self,
        client: Caller,
        mut request: DeleteRangeRequest,
    ) -> Result<DeleteRangeResponse, Failure> {
        FEATURES.admit(request.clone().into(), &client)?;
        request.require_range_or_all()?;
        // The log says this by empty bounds alone, which nodes of every release understand.
        let is_truncation = std::mem::take(&mut request.all);

        // Each range deletion takes space until it is collected, so skip it if the range is empty.
        // A truncation is still useful then: it gets rid of the earlier range deletions.
        // A key must be stored, or a late retry would delete what was written since.
        let session = request.session.or(client.session);
        let is_keyed = session.is_some_and(|session| session.idempotency_key().is_some());
        if !is_truncation
            && !is_keyed
            && let Some(index) = self.is_empty_since(client.clone(), &request).await?
        {
            return Ok(DeleteRangeResponse { index, was_empty: true });
        }
        self.execute(&client, request).await
    }

    async fn batch(&self, client: Caller, request: BatchRequest) -> Result<BatchResponse, Failure> {
        if request.writes.is_empty() {
            let failure = Failure::new(Code::InvalidArgument, "the batch is empty");
            return Err(failure.hint("send at least one write"));
        }
        // In the log, this would mean an action of a newer release.
        if request.writes.iter().any(|write| write.action.is_none()) {
            let failure = Failure::new(Code::InvalidArgument, "a write has no action");
            return Err(failure.hint("set put, patch, increment, delete or check"));
        }
        self.execute(&client, request).await
    }

    async fn acquire_lock(
        &self,
        mut client: Caller,
        mut request: AcquireLockRequest,
    ) -> Result<AcquireLockResponse, Failure> {
        if request.fence != 0 && request.ttl_ms != 0 {
            let failure = Failure::new(Code::InvalidArgument, "a renewal cannot change the TTL");
            return Err(failure.hint("leave it out: a renewal keeps the lock for its original TTL"));
        }
        // A cached response would confirm a renewal that has not extended the lock.
        if request.fence != 0 {
            request.session = None;
            client.session = None;
        }
        self.execute(&client, request).await
    }

    async fn list_locks(
        &self,
        client: Caller,
        request: ListLocksRequest,
    ) -> Result<ListLocksResponse, Failure> {
        let consistency = request.consistency;
        self.reads
            .answer(client, request, consistency, |request, state, client| {
                let scope: types::Scope = request.scope.parse()?;
                client.require(&scope.namespace, Permission::Read)?;
                let page = locks::list_locks(&*state.view, &scope, &request.cursor, state.now)?;
                Ok(ListLocksResponse { index: state.index, ..page })
            })
            .await
    }

    async fn get(&self, client: Caller, request: GetRequest) -> Result<GetResponse, Failure> {
        let consistency = consistency_from(request.consistency)?;
        let name = collection_from(request.collection)?;
        client.require(&name.namespace, Permission::Read)?;
        let revision = revision_from(request.revision)?;
        let collection = name.clone();
        let key = request.key;
        let reading = move |state: &StateView| {
            let revision = state.resolve_in(&collection, revision.clone());
            Ok(read::get(state.view.as_ref(), &collection, &key, &revision)?)
        };
        let (record, index) = self.reads.read_record(client, consistency, reading).await?;
        let not_found = || Failure::new(Code::RecordNotFound, format!("{name} has no such key"));
        let record = record.ok_or_else(not_found)?;
        Ok(GetResponse { record: Some(record), index })
    }

    async fn multi_get(
        &self,
        client: Caller,
        request: MultiGetRequest,
    ) -> Result<MultiGetResponse, Failure> {
        let consistency = consistency_from(request.consistency)?;
        let name = collection_from(request.collection)?;
        client.require(&name.namespace, Permission::Read)?;
        let keys = keys_from(request.keys)?;
        let digests_only = request.digests_only;
        let revision = revision_from(request.revision)?;
        let reading = move |state: &StateView, _: &RegisteredClient| {
            let revision = state.resolve_in(&name, revision);
            let page = read::multi_get(&*state.view, &name, &keys, &revision, digests_only)?;
            Ok((page, read::hidden_until(&*state.view, &name, &revision)?))
        };
        let (((records, answered), hidden_until), index) =
            self.reads.read(client, consistency, reading).await?;
        let answered = u32::try_from(answered).expect("a request has a bounded number of keys");
        Ok(MultiGetResponse { records, answered, index, expired_unix_ms: hidden_until.as_millis() })
    }

    async fn scan(
        &self,
        client: Caller,
        mut request: ScanRequest,
    ) -> Result<ScanResponse, Failure> {
        let consistency = consistency_from(request.consistency.take())?;
        let name = collection_from(request.collection.take())?;
        client.require(&name.namespace, Permission::Read)?;
        let mut options = ScanOptions::try_from(request)?;
        let reading = move |state: &StateView, _: &RegisteredClient| {
            options.revision = state.resolve_in(&name, options.revision);
            read::scan(state.view.as_ref(), &name, &options).map_err(Failure::from)
        };
        let (page, _) = self.reads.read(client, consistency, reading).await?;
        Ok(page)
    }

    async fn history(
        &self,
        client: Caller,
        mut request: HistoryRequest,
    ) -> Result<HistoryResponse, Failure> {
        let consistency = consistency_from(request.consistency.take())?;
        let name = collection_from(request.collection.take())?;
        client.require(&name.namespace, Permission::Read)?;
        let mut options = HistoryOptions::try_from(request)?;
        let reading = move |state: &StateView, _: &RegisteredClient| {
            options.revision = state.resolve_in(&name, options.revision);
            read::history(state.view.as_ref(), &name, &options).map_err(Failure::from)
        };
        let (page, _) = self.reads.read(client, consistency, reading).await?;
        Ok(page)
    }
}
