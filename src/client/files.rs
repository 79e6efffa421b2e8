//! Files of any size, their storage, and backups.

use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use futures::{Stream, TryStreamExt};
use ratoon_api::files::{Chunk, ChunkWalk, File, FileReader, FileWriter, Meter, Upload};
use ratoon_api::limits::UPLOAD_RENEWAL_MS;
use ratoon_api::types::{
    Action, Code, CollectionName, Expiry, Failure, Index, Name, Record, Revision, Write,
};
use ratoon_api::v1;
use tokio::time::timeout;

use super::call::{Kind, missing};
use super::rpc;
use super::{Client, RemoteChunks};

const KEEP_ALIVE: Duration = Duration::from_millis(UPLOAD_RENEWAL_MS);

/// A file that is being read, from [`Client::read_file`]. It verifies every chunk, and resumes
/// within a chunk, at any node, if its connection breaks.
pub struct Download {
    /// Size, digests and metadata.
    pub file: File,
    reader: FileReader,
    walk: ChunkWalk,
    chunks: RemoteChunks,
    /// The request for permission to read the file's chunks. It is sent at most once, if a read
    /// fails for lack of that permission.
    share: Option<(Client, v1::GetRequest)>,
}

impl Download {
    /// Restricts further reads to this byte range. A range beyond the end of the file is truncated.
    pub fn seek(&mut self, range: Range<u64>) {
        self.reader = FileReader::new(&self.file, range);
    }

    /// The next bytes, at most 1 MiB; `None` at the end. Cancellation safe.
    ///
    /// # Errors
    ///
    /// [`Code::ChunkMissing`] if this version of the file has left the history meanwhile. A tag prevents that.
    pub async fn next(&mut self) -> Result<Option<Bytes>, Failure> {
        match self.reader.next(&self.chunks).await {
            Err(failure) => {
                self.claim_chunks(failure).await?;
                self.reader.next(&self.chunks).await
            }
            next => next,
        }
    }

    /// Reads the file as it is stored. Returns the next chunks, in the order that [`Upload::add`]
    /// needs, or `None` at the end. Once another cluster has all the chunks, it accepts the file's
    /// record unchanged. Fails like [`next`](Download::next).
    pub async fn next_chunks(&mut self) -> Result<Option<Vec<Chunk>>, Failure> {
        match self.walk.next(&self.chunks).await {
            Err(failure) => {
                self.claim_chunks(failure).await?;
                self.walk.next(&self.chunks).await
            }
            next => next,
        }
    }

    /// Asks once for permission to read the chunks, if its lack may have caused `failure`.
    /// Otherwise returns the failure.
    async fn claim_chunks(&mut self, failure: Failure) -> Result<(), Failure> {
        let (Code::ChunkMissing, Some((client, request))) = (failure.code, &self.share) else {
            return Err(failure);
        };
        let shared = client.call_long(Kind::Read, request.clone(), rpc::files::share_file).await;
        self.share = None;
        match shared {
            // The lost part of the file may be outside of the wanted range.
            Ok(_) | Err(Failure { code: Code::Corrupt, .. }) => Ok(()),
            Err(failure) => Err(failure),
        }
    }
}

fn get_request(collection: &CollectionName, key: Bytes, revision: &Revision) -> v1::GetRequest {
    v1::GetRequest {
        collection: Some(collection.into()),
        key,
        consistency: None,
        revision: revision.into(),
    }
}

impl Client {
    /// Stores a file, replacing an existing record. Returns its version.
    pub async fn put_file<E: From<Failure>>(
        &self,
        collection: &CollectionName,
        key: impl Into<Bytes>,
        content: impl Stream<Item = Result<Bytes, E>>,
    ) -> Result<Index, E> {
        let file = self.upload_file(&collection.namespace, File::default(), content).await?;
        Ok(self.write([Write::new(collection, key, file.put())]).await?.version)
    }

    /// Sends the content of a file, and returns `attributes` with its size, digests and chunks. The file
    /// exists once [`File::put`] is [written](Client::write), which should happen within minutes.
    ///
    /// Only chunks that the cluster lacks are sent, so the same call resumes an interrupted upload.
    /// It needs about 20 MiB of buffers, and hashes the content in the calling task.
    pub async fn upload_file<E: From<Failure>>(
        &self,
        namespace: &Name,
        attributes: File,
        content: impl Stream<Item = Result<Bytes, E>>,
    ) -> Result<File, E> {
        attributes.validate()?;
        let mut upload = self.upload(namespace);
        let mut writer = FileWriter::default();
        let mut content = std::pin::pin!(content);
        while let Some(data) =
            timeout(KEEP_ALIVE, content.try_next()).await.unwrap_or(Ok(Some(Bytes::new())))?
        {
            writer.write(&mut upload, &data).await?;
        }
        let file = writer.finish(&mut upload, attributes).await?;
        upload.flush().await?;
        Ok(file)
    }

    /// An upload that the [`FileWriter`]s of many files can share, which is faster for small ones.
    pub fn upload(&self, namespace: &Name) -> Upload {
        RemoteChunks::new(self, namespace, 0, Meter::default()).upload()
    }

    /// Opens a file, or the value of a plain record; `None` if it does not exist.
    pub async fn get_file(
        &self,
        collection: &CollectionName,
        key: impl Into<Bytes>,
    ) -> Result<Option<Download>, Failure> {
        self.get(collection, key)
            .await?
            .map(|record| self.read_file(collection, &record, &Revision::Now))
            .transpose()
    }

    /// Opens a record that was read from this collection at this revision, for example by a scan.
    pub fn read_file(
        &self,
        collection: &CollectionName,
        record: &Record,
        revision: &Revision,
    ) -> Result<Download, Failure> {
        let file = File::of(record)?;
        let chunks = RemoteChunks::new(self, &collection.namespace, 0, Meter::default());
        let share = Some((self.clone(), get_request(collection, record.key.clone(), revision)));
        let walk = ChunkWalk::new(file.chunks.clone());
        Ok(Download { reader: FileReader::new(&file, 0..file.size), walk, file, chunks, share })
    }

    /// The action that copies a file to any key of the cluster without moving its content, and the version
    /// of the original. The copy expires with the original, unless [`Write::expires`] changes that.
    pub async fn copy_of_file(
        &self,
        collection: &CollectionName,
        key: impl Into<Bytes>,
        revision: &Revision,
    ) -> Result<(Action, Index), Failure> {
        let answer = self
            .call_long(
                Kind::Read,
                get_request(collection, key.into(), revision),
                rpc::files::share_file,
            )
            .await?;
        let Record { value, content_type, version, expires_unix_ms, .. } =
            answer.record.ok_or_else(|| missing("record"))?;
        let expiry = expires_unix_ms.map_or(Expiry::Never, Expiry::AtUnixMs);
        Ok((Action::Put { value, content_type, expiry }, version))
    }

    /// How much space files take, and where.
    pub async fn file_storage(&self) -> Result<v1::FileStorage, Failure> {
        let request = v1::DescribeFileStorageRequest { consistency: Some(self.consistency.into()) };
        self.call(Kind::Read, request, rpc::files::describe_file_storage).await
    }

    /// Checks that all packs exist, and marks missing, truncated or replaced packs as corrupt.
    pub async fn check_packs(&self) -> Result<(), Failure> {
        let mut cursor = Bytes::new();
        loop {
            let request = v1::CheckPacksRequest { cursor };
            cursor = self.call_long(Kind::Read, request, rpc::files::check_packs).await?.cursor;
            if cursor.is_empty() {
                return Ok(());
            }
        }
    }

    /// A page of the files, or of the chunks, whose content is lost. The cursor is empty before the
    /// first page and after the last.
    pub async fn list_losses(
        &self,
        request: v1::ListLossesRequest,
    ) -> Result<v1::ListLossesResponse, Failure> {
        self.call_long(Kind::Read, request, rpc::files::list_losses).await
    }

    /// Stores the bytes of lost chunks again. Together they must be smaller than 4 MiB.
    pub async fn repair_chunks(&self, chunks: Vec<Bytes>) -> Result<(), Failure> {
        self.call_long(Kind::Session, v1::RepairChunksRequest { chunks }, rpc::files::repair_chunks)
            .await
            .map(drop)
    }

    /// Issues new S3 credentials for a client. Its earlier credentials become invalid.
    pub async fn create_s3_key(&self, client: &Name) -> Result<v1::CreateS3KeyResponse, Failure> {
        self.call_in_order(
            Kind::Once,
            v1::CreateS3KeyRequest { client: client.to_string() },
            rpc::files::create_s3_key,
        )
        .await
    }

    /// Adds or changes a destination of backups, or requests a backup. Returns the log index.
    pub async fn set_backup(&self, request: v1::SetBackupRequest) -> Result<Index, Failure> {
        Ok(self.call_in_order(Kind::Session, request, rpc::backups::set_backup).await?.index)
    }

    /// The destinations of backups, with their progress and warnings.
    pub async fn list_backups(&self) -> Result<Vec<v1::Backup>, Failure> {
        let request = v1::ListBackupsRequest { consistency: Some(self.consistency.into()) };
        Ok(self.call(Kind::Read, request, rpc::backups::list_backups).await?.backups)
    }
}
