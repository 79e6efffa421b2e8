//! Files of any size, their storage, and backups.

use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use futures::{Stream, TryStreamExt};
use ratoon_api::files::{Chunk, ChunkWalk, File, FileReader, FileWriter, Meter, Upload};
use ratoon_api::limits::UPLOAD_RENEWAL;
use ratoon_api::types::{
    Action, Code, CollectionName, Expiry, Failure, Index, Name, Record, Revision, Write,
};
use ratoon_api::v1;
use tokio::time::timeout;

use super::call::missing;
use super::{Client, RemoteChunks};

const KEEP_ALIVE: Duration = UPLOAD_RENEWAL;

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
    share: Option<(Client, v1::ShareFileRequest)>,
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
        let shared = client.call(request.clone()).await;
        self.share = None;
        match shared {
            // The lost part of the file may be outside of the wanted range.
            Ok(_) | Err(Failure { code: Code::Corrupt, .. }) => Ok(()),
            Err(failure) => Err(failure),
        }
    }
}

fn share_request(
    collection: &CollectionName,
    key: Bytes,
    revision: &Revision,
) -> v1::ShareFileRequest {
    let collection = Some(collection.into());
    let record = v1::GetRequest { collection, key, consistency: None, revision: revision.into() };
    v1::ShareFileRequest { record: Some(record) }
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
        let share = Some((self.clone(), share_request(collection, record.key.clone(), revision)));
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
        let answer = self.call(share_request(collection, key.into(), revision)).await?;
        let Record { value, content_type, version, expires_unix_ms, .. } =
            answer.record.ok_or_else(|| missing("record"))?;
        let expiry = expires_unix_ms.map_or(Expiry::Never, Expiry::AtUnixMs);
        Ok((Action::Put { value, content_type, expiry }, version))
    }

    /// How much space files take, and where.
    pub async fn file_storage(&self) -> Result<v1::FileStorage, Failure> {
        self.call(v1::DescribeFileStorageRequest::default()).await
    }

    /// Checks that all packs exist, and marks missing, truncated or replaced packs as corrupt.
    pub async fn check_packs(&self) -> Result<(), Failure> {
        let mut cursor = Bytes::new();
        loop {
            let request = v1::CheckPacksRequest { cursor };
            cursor = self.call(request).await?.cursor;
            if cursor.is_empty() {
                return Ok(());
            }
        }
    }

    /// Issues new S3 credentials for a client. Its earlier credentials become invalid.
    pub async fn create_s3_key(&self, client: &Name) -> Result<v1::CreateS3KeyResponse, Failure> {
        self.call(v1::CreateS3KeyRequest { client: client.to_string() }).await
    }

    /// The destinations of backups, with their progress and warnings.
    pub async fn list_backups(&self) -> Result<Vec<v1::Backup>, Failure> {
        Ok(self.call(v1::ListBackupsRequest::default()).await?.backups)
    }
}
