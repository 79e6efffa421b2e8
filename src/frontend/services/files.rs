//! Files, their chunks and storage, and the destinations of backups.

use std::ops::Range;

use bytes::Bytes;
use futures::stream::{self, BoxStream};
use futures::{FutureExt, StreamExt, TryStreamExt};
use prost::Message;
use ratoon_core::features::backups;
use ratoon_core::features::files::{
    self, Chunk, ChunkSink, FILE_TYPE, chunk_pieces, chunks_of, first_chunks,
};
use ratoon_core::host::PackSizes;
use ratoon_core::store::read::{self, describe};
use ratoon_model::limits::{
    CHUNKS_PER_CALL_MAX, CHUNKS_READ_BYTES_MAX, LISTS_PER_ENTRY_MAX, PACK_OPEN_MAX,
};
use ratoon_model::proto::internal::v1::S3Key;
use ratoon_model::proto::v1::*;
use ratoon_model::proto::{collection_from, consistency_from, revision_from};
use ratoon_model::types::{
    self, BackupCommand, Code, Command, Failure, FileCommand, Index, Name, Permission,
    RegisteredClient, validate_key, validate_store_url,
};
use ratoon_node::{Chunks, StateView};
use tokio::time::{Instant, timeout_at};

use super::Services;
use super::pieces::{Incoming, Purpose, next, too_many};
use crate::content::{download, upload};
use crate::grpc::{Backups, Files, Messages};
use crate::pipeline::{Caller, spawn};

impl Services {
    fn chunks(
        &self,
        client: &Caller,
        namespace: &str,
        permission: Permission,
    ) -> Result<Chunks, Failure> {
        let namespace = Name::parse("namespace", namespace)?;
        client.require(&namespace, permission)?;
        Ok(self.handle.chunks(client.user(namespace)))
    }

    fn requested(
        &self,
        client: &Caller,
        namespace: &str,
        wanted: &[ChunkRef],
        permission: Permission,
    ) -> Result<Chunks, Failure> {
        let chunks = self.chunks(client, namespace, permission)?;
        let is_small =
            wanted.len() <= CHUNKS_PER_CALL_MAX && wanted.iter().all(|it| it.digest.len() <= 32);
        is_small.then_some(chunks).ok_or_else(too_many)
    }

    async fn record(
        &self,
        client: &Caller,
        request: GetRequest,
    ) -> Result<(Chunks, Record, Index), Failure> {
        let name = collection_from(request.collection)?;
        let consistency = consistency_from(request.consistency)?;
        let chunks = self.chunks(client, name.namespace.as_str(), Permission::Read)?;
        let reading = move |state: &StateView, _: &RegisteredClient| {
            let found = read::get(
                &*state.view,
                &name,
                &request.key,
                &state.resolve_in(&name, revision_from(request.revision)?),
            )?;
            found.ok_or_else(|| {
                Failure::new(Code::RecordNotFound, format!("{name} has no such key"))
            })
        };
        let (record, index) = self.reads.read(client.clone(), consistency, reading).await?;
        Ok((chunks, record, index))
    }

    async fn receive_file(
        self,
        client: Caller,
        mut messages: Messages<PutFileRequest>,
    ) -> Result<PutFileResponse, Failure> {
        let incomplete = || {
            Failure::new(
                Code::InvalidArgument,
                "the stream has no message with `last`, so nothing was written",
            )
        };
        let PutFileRequest {
            collection,
            key,
            content_type,
            metadata,
            condition,
            expiry,
            data,
            last,
        } = next(&mut messages).await?.ok_or_else(incomplete)?;

        let budget = &client.budget;
        let rest = stream::try_unfold((messages, last), |(mut messages, has_ended)| async move {
            if has_ended {
                return Ok::<_, Failure>(None);
            }
            budget.release_request();

            let PutFileRequest { data, last, .. } =
                next(&mut messages).await?.ok_or_else(incomplete)?;
            Ok(Some((data, (messages, last))))
        });
        // A slice would keep the whole first message in memory.
        let key = Bytes::copy_from_slice(&key);
        let attributes = File { content_type, metadata, ..File::default() };
        let put = PutRequest { collection, key, condition, expiry, ..PutRequest::default() };
        let content = stream::iter([Ok(data)]).chain(rest).boxed();
        self.store_file(&client, put, attributes, content).await
    }

    /// Stores the content, and executes `put` with the file as its value. Call it through `spawn`.
    pub async fn store_file(
        &self,
        client: &Caller,
        put: PutRequest,
        attributes: File,

        content: BoxStream<'_, Result<Bytes, Failure>>,
    ) -> Result<PutFileResponse, Failure> {
        let name = collection_from(put.collection.clone())?;
        let chunks = self.chunks(client, name.namespace.as_str(), Permission::Write)?;
        validate_key(&put.key)?;
        self.handle.host().catch_up().await?;
        describe::describe(&*self.handle.state()?, &name)?;
        let mut file = upload(&chunks, &client.budget, attributes, content).await?;
        // A retry is recognized only if its command equals the first.
        if client.session.is_some() {
            file.modified_unix_ms = 0;
        }

        let value = file.encode_to_vec().into();
        let content_type = FILE_TYPE.to_owned();
        let put = PutRequest { value, content_type, ..put };
        let command = Command::Batch(put.into());
        let version = self.commit(client, command).await?;
        Ok(PutFileResponse { version, file: Some(file.without_content()) })
    }

    /// Stores the chunks that a client uploads. They wait in memory for at most a second, so a
    /// client that reconnects need not send them again.
    async fn receive_chunks(
        sink: Chunks,
        mut incoming: Incoming,
        first: PutChunksRequest,
        mut messages: Messages<PutChunksRequest>,
    ) -> Result<(), Failure> {
        // Reading does not wait for this: a broken connection takes its unread pieces with it.
        let host = sink.handle.host();
        let caught_up = spawn(async move { host.catch_up().await }).shared();
        let store = async |chunks| {
            caught_up.clone().await?;
            sink.local().store(chunks).await
        };

        let mut waiting = Vec::new();
        let mut due = Instant::now();
        let receiving = async {
            let mut message = Some(first);
            while let Some(PutChunksRequest { piece, is_list, .. }) = message {
                if let Some((digest, bytes)) = incoming.add(piece)? {
                    if waiting.is_empty() {
                        due = Instant::now() + PACK_OPEN_MAX;
                    }
                    waiting.push(Chunk::received(digest, bytes, is_list)?);
                }
                if is_list && waiting.len() >= LISTS_PER_ENTRY_MAX {
                    store(std::mem::take(&mut waiting)).await?;
                }

                let mut reading = std::pin::pin!(next(&mut messages));
                if !waiting.is_empty() {
                    if let Ok(soon) = timeout_at(due, &mut reading).await {
                        message = soon?;
                        continue;
                    }
                    store(std::mem::take(&mut waiting)).await?;
                }
                message = reading.await?;
            }
            incoming.end()
        };

        let ended = receiving.await;
        // With slow disks, the client is back before these chunks are stored.
        if ended.is_err() {
            waiting.iter().for_each(|chunk| incoming.keep_unstored(chunk));
        }
        store(waiting).await.and(ended)
    }

    /// Streams a range of a file that the client has read from this namespace.
    pub fn read_content(
        &self,
        client: &Caller,
        namespace: &Name,
        file: File,
        range: Range<u64>,
    ) -> Result<Messages<Bytes>, Failure> {
        let chunks = self.chunks(client, namespace.as_str(), Permission::Read)?;
        Ok(self.reads.until_shutdown(download(&chunks, &client.budget, file, range)?))
    }
}

fn reserve_read(client: &Caller, chunks: &[ChunkRef]) -> Result<(), Failure> {
    let bytes = chunks.iter().map(ChunkRef::bytes_max).fold(0, u64::saturating_add);
    client.budget.keep(bytes.min(CHUNKS_READ_BYTES_MAX) as usize)
}

#[tonic::async_trait]
impl Files for Services {
    async fn put_file(
        &self,
        client: Caller,
        request: Messages<PutFileRequest>,
    ) -> Result<PutFileResponse, Failure> {
        spawn(self.clone().receive_file(client, request)).await
    }

    async fn read_file(
        &self,
        client: Caller,
        request: ReadFileRequest,
    ) -> Result<Messages<ReadFileResponse>, Failure> {
        let ReadFileRequest { record, offset, length } = request;
        let (chunks, record, index) = self.record(&client, record.unwrap_or_default()).await?;
        let version = record.version;
        let file = spawn(async move { File::of(&record) }).await?;
        let range = offset..offset.saturating_add(length.unwrap_or(u64::MAX));
        let content = download(&chunks, &client.budget, file.clone(), range)?;
        let first = ReadFileResponse {
            file: Some(file.without_content()),
            version,
            index,
            ..Default::default()
        };
        let content = content.map_ok(|data| ReadFileResponse { data, ..Default::default() });
        Ok(self.reads.until_shutdown(stream::iter([Ok(first)]).chain(content)))
    }

    async fn share_file(
        &self,
        client: Caller,
        request: ShareFileRequest,
    ) -> Result<GetResponse, Failure> {
        let (chunks, record, index) =
            self.record(&client, request.record.unwrap_or_default()).await?;
        let shared = chunks.local().reuse(chunks_of(&record.content_type, &record.value)?).await;
        shared.map(|()| GetResponse { record: Some(record), index })
    }

    async fn find_chunks(
        &self,
        client: Caller,
        request: FindChunksRequest,
    ) -> Result<FindChunksResponse, Failure> {
        let chunks =
            self.requested(&client, &request.namespace, &request.chunks, Permission::Write)?;
        self.handle.host().catch_up().await?;
        if request.is_renewal {
            chunks.local().renew(&request.chunks).await?;
            return Ok(FindChunksResponse::default());
        }
        reserve_read(&client, &request.chunks)?;
        let missing = chunks.local().missing(&request.chunks).await?;
        let partials = self.partials.of(&client.name, Purpose::PutChunks(&chunks.user.namespace));
        let offsets = request.chunks.iter().map(|chunk| partials.offset(&chunk.digest)).collect();
        Ok(FindChunksResponse { missing, offsets })
    }

    async fn put_chunks(
        &self,
        client: Caller,
        request: Messages<PutChunksRequest>,
    ) -> Result<Messages<Receipt>, Failure> {
        let mut messages = request;
        let first = next(&mut messages).await?.unwrap_or_default();
        let sink = self.chunks(&client, &first.namespace, Permission::Write)?;
        let partials = self.partials.of(&client.name, Purpose::PutChunks(&sink.user.namespace));
        Ok(Incoming::new(client, partials).run(|incoming| async move {
            Self::receive_chunks(sink, incoming, first, messages).await.map(|()| None)
        }))
    }

    async fn read_chunks(
        &self,
        client: Caller,
        request: ReadChunksRequest,
    ) -> Result<Messages<Piece>, Failure> {
        let source =
            self.requested(&client, &request.namespace, &request.chunks, Permission::Read)?;
        reserve_read(&client, &request.chunks)?;
        // The next chunks are read while these are sent.
        let mut wanted = &request.chunks[..];
        let groups = std::iter::from_fn(|| {
            let count = first_chunks(wanted, CHUNKS_READ_BYTES_MAX / 2).len();
            wanted.split_off(..count).filter(|it| !it.is_empty()).map(<[_]>::to_vec)
        });
        let reads = stream::iter(groups.collect::<Vec<_>>()).map(move |wanted| {
            let Chunks { handle, user } = source.clone();
            spawn(async move {
                user.client.iter().try_for_each(|client| handle.confirm_client(client))?;
                let chunks = handle.packs().read_for(&user, &wanted).await?;
                Ok(stream::iter(chunks).map(Ok::<_, Failure>))
            })
        });
        let mut offset = request.offset as usize;
        let accepts_zstd = request.accepts_zstd;
        let cut = move |chunk| {
            stream::iter(chunk_pieces(chunk, std::mem::take(&mut offset), accepts_zstd).map(Ok))
        };
        Ok(self.reads.until_shutdown(reads.buffered(2).try_flatten().map_ok(cut).try_flatten()))
    }

    async fn describe_file_storage(
        &self,
        client: Caller,
        request: DescribeFileStorageRequest,
    ) -> Result<FileStorage, Failure> {
        let consistency = request.consistency;
        self.reads
            .answer(client, request, consistency, |_, state, _| {
                Ok(files::describe_storage(&*state.view)?)
            })
            .await
    }

    async fn check_packs(
        &self,
        _: Caller,
        request: CheckPacksRequest,
    ) -> Result<CheckPacksResponse, Failure> {
        let packs = self.handle.packs();
        let cursor = spawn(async move { packs.check_page(&request.cursor).await }).await?;
        Ok(CheckPacksResponse { cursor })
    }

    async fn list_losses(
        &self,
        client: Caller,
        request: ListLossesRequest,
    ) -> Result<ListLossesResponse, Failure> {
        self.reads
            .answer(client, request, None, |request, state, _| {
                let list = if request.by_chunk { files::lost_chunks } else { files::corrupt_files };
                Ok(list(&*state.view, request.cursor, PackSizes::default().searched_rows)?)
            })
            .await
    }

    async fn repair_chunks(
        &self,
        _: Caller,
        request: RepairChunksRequest,
    ) -> Result<RepairChunksResponse, Failure> {
        if request.chunks.len() > CHUNKS_PER_CALL_MAX {
            return Err(too_many());
        }
        let packs = self.handle.packs();
        spawn(async move { packs.repair(request.chunks).await }).await?;
        Ok(RepairChunksResponse {})
    }

    async fn create_s3_key(
        &self,
        caller: Caller,
        request: CreateS3KeyRequest,
    ) -> Result<CreateS3KeyResponse, Failure> {
        let client = request.client;
        let secret = data_encoding::HEXLOWER.encode(&rand::random::<[u8; 24]>());
        let response = CreateS3KeyResponse {
            access_key_id: client.clone(),
            secret_access_key: secret.clone(),
        };
        let command = FileCommand::SetS3Key(S3Key { client, secret, ..S3Key::default() });
        self.commit(&caller, Command::from(command)).await.map(|_| response)
    }
}

#[tonic::async_trait]
impl Backups for Services {
    async fn set_backup(
        &self,
        client: Caller,
        request: SetBackupRequest,
    ) -> Result<SetBackupResponse, Failure> {
        // A URL with a password must not reach the Raft log.
        validate_store_url(&request.url)?;
        // Apply would execute the rest of the request.
        if BackupAction::try_from(request.action).is_err() {
            return Err(Failure::new(Code::InvalidArgument, "the action is unknown"));
        }

        // Any voter may lead, and must then find the earlier backups. A known destination is not
        // probed again: if its volume were unmounted, the probe would create the directory anew.
        let state = self.handle.current_view(types::Consistency::Stale { min_index: 0 })?;
        let known = backups::list(&*state.view, state.now)?;
        drop(state);
        let is_new = !request.key.is_empty() && known.iter().all(|it| it.url != request.url);
        if is_new && self.handle.nodes().len() > 1 {
            let handle = self.handle.clone();
            let url = request.url.clone();
            spawn(async move { handle.require_usable_store(&url).await }).await?;
        }

        let command = BackupCommand::Set(request);
        self.commit(&client, Command::from(command)).await.map(|index| SetBackupResponse { index })
    }

    async fn list_backups(
        &self,
        client: Caller,
        request: ListBackupsRequest,
    ) -> Result<ListBackupsResponse, Failure> {
        let consistency = request.consistency;
        self.reads
            .answer(client, request, consistency, |_, state, _| {
                Ok(ListBackupsResponse { backups: backups::list(&*state.view, state.now)? })
            })
            .await
    }
}
