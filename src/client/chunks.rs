//! Moves chunks to and from a cluster. After a broken connection, a chunk resumes at the first
//! piece that had not arrived.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use ratoon_api::files::{
    Chunk, ChunkRef, ChunkSink, ChunkSource, Meter, Partials, Piece, Upload, chunk_pieces,
    corrupt_content, digest_from, first_chunks,
};
use ratoon_api::types::{Code, Failure, Name};
use ratoon_api::v1;
use tokio::sync::{Mutex, MutexGuard};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tonic::Streaming;

use super::Client;
use super::call::missing;
use super::rpc;
use super::transfer::{
    Interruption, REOPEN_PAUSE, RESEND_PAUSE, Remainder, Retries, Transfer, finish, next,
};

/// Concurrent streams of an upload: one is sent, while the cluster replicates and commits the others.
/// Each takes about 7 MiB of the client's budget at the node.
const STREAMS: usize = 3;

/// The chunks of one namespace of a cluster. Nodes use it to copy files between clusters.
#[doc(hidden)]
#[derive(Clone)]
pub struct RemoteChunks {
    transfer: Transfer,
    namespace: String,
    reading: Arc<Mutex<Reading>>,
    /// Held while a batch is sent, so that batches are sent one at a time. Otherwise they would
    /// arrive together, and leave the network idle while they are stored.
    turn: Arc<Mutex<()>>,
}

#[derive(Default)]
struct Reading {
    open: Option<ChunkStream>,
    partials: Partials<()>,
}

struct ChunkStream {
    pieces: Streaming<v1::Piece>,
    expected: VecDeque<ChunkRef>,
}

/// A chunk that a node lacks from this offset on.
struct Unsent {
    chunk: Chunk,
    offset: usize,
}

impl RemoteChunks {
    /// Creates a handle to the chunks of a namespace. `rate` is a limit in bytes per second; 0
    /// means none.
    pub fn new(client: &Client, namespace: &Name, rate: u64, meter: Meter) -> RemoteChunks {
        RemoteChunks {
            transfer: Transfer::new(client, rate, meter),
            namespace: namespace.to_string(),
            reading: Arc::default(),
            turn: Arc::default(),
        }
    }

    /// Starts an upload that stores its chunks in this namespace.
    pub fn upload(&self) -> Upload {
        let mut upload = Upload::new(Arc::new(self.clone()), STREAMS);
        upload.meter = self.transfer.meter.clone();
        upload
    }

    fn request<'a>(&self, chunks: impl IntoIterator<Item = &'a ChunkRef>) -> v1::FindChunksRequest {
        let chunks = chunks.into_iter().cloned().collect();
        let namespace = self.namespace.clone();
        v1::FindChunksRequest { namespace, chunks, is_renewal: false }
    }

    async fn send_missing(self, chunks: Vec<Chunk>) -> Result<(), Failure> {
        let mut retries = Retries::default();
        let mut remainder = Remainder::of(&self.transfer);
        let request = self.request(chunks.iter().map(|chunk| &chunk.reference));
        let mut found = self.transfer.call(request.clone(), rpc::unary).await?;
        let mut turn = None;
        let mut unsent_before = chunks.len();
        loop {
            let unsent = unsent(&chunks, found)?;
            remainder.set(unsent.iter().map(Unsent::bytes).sum());
            if unsent.is_empty() {
                return Ok(());
            }
            if std::mem::replace(&mut unsent_before, unsent.len()) > unsent.len() {
                retries = Retries::default();
            }
            if turn.is_none() && unsent.iter().any(|unsent| !unsent.chunk.reference.is_list()) {
                turn = Some(self.turn.lock().await);
            }
            match self.send(unsent, &mut turn, &mut remainder).await {
                Ok(()) => return Ok(()),
                Err(interruption) => self.transfer.tolerate(interruption, &mut retries)?,
            }
            sleep(RESEND_PAUSE).await;
            found = self.transfer.call_at_home(request.clone(), rpc::unary).await?;
        }
    }

    /// Sends chunks in pieces, and releases the turn once all pieces are in flight.
    async fn send(
        &self,
        unsent: Vec<Unsent>,
        turn: &mut Option<MutexGuard<'_, ()>>,
        remainder: &mut Remainder<'_>,
    ) -> Result<(), Interruption> {
        let accepts_zstd = true;
        let mut messages = Vec::new();
        for Unsent { chunk, offset } in unsent {
            let is_list = chunk.reference.is_list();
            messages.extend(chunk_pieces(chunk, offset, accepts_zstd).map(|piece| {
                let namespace = self.namespace.clone();
                v1::PutChunksRequest { namespace, piece: Some(piece), is_list }
            }));
        }
        let sent = CancellationToken::new();
        let mut sending = std::pin::pin!(async {
            let receipts = self.transfer.send(messages, sent.clone(), rpc::streaming);
            remainder.follow(receipts.await?).await.map(drop)
        });
        if let Some(ended) = sent.run_until_cancelled(&mut sending).await {
            return ended;
        }
        *turn = None;
        sending.await
    }

    async fn open(&self, wanted: &[ChunkRef], offset: usize) -> Result<ChunkStream, Failure> {
        let bytes_max = if self.transfer.rate == 0 { u64::MAX } else { self.transfer.rate };
        let wanted = first_chunks(wanted, bytes_max);
        let v1::FindChunksRequest { namespace, chunks, .. } = self.request(wanted);
        let request =
            v1::ReadChunksRequest { namespace, chunks, offset: offset as u32, accepts_zstd: true };
        let pieces = self.transfer.call_at_home(request, rpc::server_streaming).await?;
        Ok(ChunkStream { pieces, expected: wanted.to_vec().into() })
    }

    async fn receive(
        &self,
        stream: &mut Streaming<v1::Piece>,
        wanted: &ChunkRef,
        partials: &mut Partials<()>,
    ) -> Result<Chunk, Interruption> {
        let corrupt = || Interruption::Refused(corrupt_content());
        loop {
            let message = next(stream).await?;
            let wire_bytes = message.data.len();
            let piece = Piece::try_from(message).map_err(|_| corrupt())?;
            if wanted.digest != piece.digest.0[..] || piece.size as u64 > wanted.bytes_max() {
                return Err(corrupt());
            }
            let bytes = piece.bytes.len();
            let content =
                partials.add(&(), piece, self.transfer.elapsed()).map_err(|_| corrupt())?;
            self.transfer.pace(wire_bytes).await;
            self.transfer.moved(bytes as u64);
            if let Some(content) = content {
                return wanted.verify(content).ok_or_else(corrupt);
            }
        }
    }
}

impl Unsent {
    fn bytes(&self) -> u64 {
        self.chunk.bytes.len().saturating_sub(self.offset) as u64
    }
}

fn unsent(chunks: &[Chunk], found: v1::FindChunksResponse) -> Result<Vec<Unsent>, Failure> {
    if found.missing.len() != chunks.len() || found.offsets.len() != chunks.len() {
        return Err(missing("result for a chunk"));
    }
    let results = chunks.iter().zip(found.offsets).zip(found.missing);
    let lacking = results.filter(|(_, is_missing)| *is_missing);
    Ok(lacking
        .map(|((chunk, offset), _)| Unsent { chunk: chunk.clone(), offset: offset as usize })
        .collect())
}

#[tonic::async_trait]
impl ChunkSource for RemoteChunks {
    async fn read(&self, wanted: &[ChunkRef]) -> Result<Vec<Chunk>, Failure> {
        let mut reading = self.reading.lock().await;
        let mut retries = Retries::default();
        let Reading { open, partials } = &mut *reading;
        let digest = digest_from(&wanted[0].digest)?;
        loop {
            let mut stream = match open.take() {
                Some(stream) if stream.expected.front() == wanted.first() => stream,
                _ => self.open(wanted, partials.offset(&(), &digest)).await?,
            };
            match self.receive(&mut stream.pieces, &wanted[0], partials).await {
                Ok(chunk) => {
                    stream.expected.pop_front();
                    if stream.expected.is_empty() {
                        finish(stream.pieces).await;
                    } else {
                        *open = Some(stream);
                    }
                    return Ok(vec![chunk]);
                }
                Err(interruption) => self.transfer.tolerate(interruption, &mut retries)?,
            }
            sleep(REOPEN_PAUSE).await;
        }
    }
}

#[tonic::async_trait]
impl ChunkSink for RemoteChunks {
    async fn missing(&self, chunks: &[ChunkRef]) -> Result<Vec<bool>, Failure> {
        let found = self.transfer.call(self.request(chunks), rpc::unary).await?;
        Some(found.missing)
            .filter(|results| results.len() == chunks.len())
            .ok_or_else(|| missing("result for a chunk"))
    }

    async fn renew(&self, chunks: &[ChunkRef]) -> Result<(), Failure> {
        let request = v1::FindChunksRequest { is_renewal: true, ..self.request(chunks) };
        self.transfer.call(request, rpc::unary).await.map(drop)
    }

    fn store(&self, chunks: Vec<Chunk>) -> BoxFuture<'static, Result<(), Failure>> {
        let task = tokio_util::task::AbortOnDropHandle::new(tokio::spawn(
            self.clone().send_missing(chunks),
        ));
        Box::pin(async {
            task.await.map_err(|error| Failure::new(Code::Internal, error.to_string()))?
        })
    }

    fn elapsed(&self) -> Duration {
        self.transfer.elapsed()
    }
}
