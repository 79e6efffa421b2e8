//! Moves chunks to and from a cluster. After a broken connection, only the chunks that had not arrived are
//! sent again. The client's time limit applies to the time without progress.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::Poll;
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use futures::{StreamExt, stream};
use ratoon_core::files::{Chunk, ChunkRef, ChunkSink, ChunkSource, first_chunks};
use ratoon_core::limits::{API_LONG_REQUEST_MS_MAX, PACK_OPEN_MS_MAX};
use ratoon_core::proto::v1;
use ratoon_core::types::{Code, Failure, Name, Retry};
use tokio::sync::Mutex;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tonic::{Request, Streaming};

use super::Client;
use super::call::{Kind, Times, files, method, missing};
use super::status::failure_in_status;

/// After this time, the node has stored what it had received of a broken stream.
const RESEND_PAUSE: Duration = Duration::from_millis(3 * PACK_OPEN_MS_MAX / 2);
const REOPEN_PAUSE: Duration = Duration::from_millis(200);
/// Time limit for receiving one chunk.
const CHUNK_TIME_MAX: Duration = Duration::from_secs(120);

/// An open stream, and the chunks that it will deliver.
type Reading = (Streaming<v1::ReadChunksResponse>, VecDeque<ChunkRef>);

/// The chunks of one namespace of a cluster. Nodes use it to copy files between clusters.
#[doc(hidden)]
#[derive(Clone)]
pub struct RemoteChunks {
    client: Client,
    namespace: String,
    /// Bytes per second on each stream; 0: no limit.
    rate: u64,
    moved_bytes: Arc<AtomicU64>,
    reading: Arc<Mutex<Option<Reading>>>,
    /// Batches take turns. Otherwise they would arrive together, and leave the link idle while they are stored.
    turn: Arc<Mutex<()>>,
    began: Instant,
}

impl RemoteChunks {
    pub fn new(client: &Client, namespace: &Name, rate: u64) -> RemoteChunks {
        let (moved_bytes, reading, turn) = Default::default();
        RemoteChunks {
            client: client.clone(),
            namespace: namespace.to_string(),
            rate,
            moved_bytes,
            reading,
            turn,
            began: Instant::now(),
        }
    }

    /// The bytes sent and received since the last call.
    pub fn take_moved_bytes(&self) -> u64 {
        self.moved_bytes.swap(0, Ordering::Relaxed)
    }

    fn request(&self, chunks: &[ChunkRef]) -> v1::ChunksRequest {
        v1::ChunksRequest { namespace: self.namespace.clone(), chunks: chunks.to_vec() }
    }

    async fn pace(&self, chunk: &Chunk) {
        self.moved_bytes.fetch_add(chunk.bytes.len() as u64, Ordering::Relaxed);
        if let Some(us) = (chunk.bytes.len() as u64 * 1_000_000).checked_div(self.rate) {
            sleep(Duration::from_micros(us)).await;
        }
    }

    /// Returns the failure unless another attempt makes sense.
    fn tolerate(&self, failure: Failure, since: &mut Option<Instant>) -> Result<(), Failure> {
        let is_over =
            since.get_or_insert_with(Instant::now).elapsed() >= self.client.options.timeout;
        match failure.retry {
            // No file has changed, whatever became of the chunks.
            Retry::Unknown if is_over => Err(Failure::new(Code::Unavailable, failure.message)),
            _ if is_over || failure.retry == Retry::Never || failure.code == Code::DiskFull => {
                Err(failure)
            }
            _ => {
                self.client.report(&failure.message);
                Ok(())
            }
        }
    }

    async fn send_missing(self, mut chunks: Vec<Chunk>) -> Result<(), Failure> {
        let mut failing_since = None;
        loop {
            let references: Vec<_> = chunks.iter().map(|chunk| chunk.reference.clone()).collect();
            let mut missing = self.missing(&references).await?.into_iter();
            chunks.retain(|_| missing.next() == Some(true));
            if chunks.is_empty() {
                return Ok(());
            }
            failing_since.take_if(|_| chunks.len() < references.len());
            match self.send(chunks.clone()).await {
                Ok(()) => return Ok(()),
                Err(failure) => self.tolerate(failure, &mut failing_since)?,
            }
            sleep(RESEND_PAUSE).await;
        }
    }

    async fn send(&self, chunks: Vec<Chunk>) -> Result<(), Failure> {
        let is_content = chunks.iter().any(|it| !it.reference.is_list());
        let turn = if is_content { Some(self.turn.lock().await) } else { None };
        let sent = CancellationToken::new();
        let put = |channel, request: Request<Vec<Chunk>>| -> BoxFuture<'static, _> {
            let (this, sent) = (self.clone(), sent.clone());
            let end = stream::poll_fn(move |_| {
                sent.cancel();
                Poll::Ready(None)
            });
            let request = request.map(|chunks| {
                stream::iter(chunks).then(move |it| this.clone().message(it)).chain(end)
            });
            Box::pin(async move { files(channel).put_chunks(request).await })
        };
        let times = Times::slow(Duration::ZERO, Duration::from_millis(API_LONG_REQUEST_MS_MAX));
        // A long call is no reason to report that the node is silent.
        let quiet = Client { on_wait: None, ..self.client.clone() };
        let mut sending = std::pin::pin!(quiet.attempts(Kind::Once, chunks, times, put));
        let early = sent.run_until_cancelled(&mut sending).await;
        drop(turn);
        let answer = match early {
            Some(answer) => answer,
            None => sending.await,
        };
        answer.map(drop).map_err(|failed| failed.failure)
    }

    async fn message(self, chunk: Chunk) -> v1::PutChunksRequest {
        self.pace(&chunk).await;
        v1::PutChunksRequest {
            namespace: self.namespace,
            is_list: chunk.reference.is_list(),
            data: chunk.bytes,
        }
    }

    async fn open(&self, wanted: &[ChunkRef]) -> Result<Reading, Failure> {
        let wanted = first_chunks(wanted, if self.rate == 0 { u64::MAX } else { self.rate });
        let stream =
            self.client.call(Kind::Read, self.request(wanted), method!(files.read_chunks)).await?;
        Ok((stream, wanted.to_vec().into()))
    }
}

async fn receive((stream, expected): &mut Reading) -> Result<Chunk, Failure> {
    let broken = |problem: &str| {
        Failure::new(Code::Unavailable, format!("a download was interrupted: {problem}"))
    };
    let message = timeout(CHUNK_TIME_MAX, stream.message())
        .await
        .map_err(|_| broken("the node is silent"))?;
    let message = message
        .map_err(|status| failure_in_status(&status).unwrap_or_else(|| broken(status.message())))?;
    let chunk =
        expected.pop_front().zip(message).and_then(|(wanted, message)| wanted.verify(message.data));
    chunk.ok_or_else(|| broken("a chunk is missing or damaged"))
}

#[tonic::async_trait]
impl ChunkSource for RemoteChunks {
    async fn read(&self, wanted: &[ChunkRef]) -> Result<Vec<Chunk>, Failure> {
        let (mut open, mut failing_since) = (self.reading.lock().await, None);
        loop {
            let mut reading =
                match open.take().filter(|(_, expected)| expected.front() == wanted.first()) {
                    Some(reading) => reading,
                    None => self.open(wanted).await?,
                };
            match receive(&mut reading).await {
                Ok(chunk) => {
                    if reading.1.is_empty() {
                        // Dropping the stream before its end would reset it.
                        let _end = timeout(REOPEN_PAUSE, reading.0.message()).await;
                    }
                    *open = Some(reading);
                    self.pace(&chunk).await;
                    return Ok(vec![chunk]);
                }
                Err(failure) => self.tolerate(failure, &mut failing_since)?,
            }
            self.client.endpoints.failed(self.client.endpoints.choose()?.position);
            sleep(REOPEN_PAUSE).await;
        }
    }
}

#[tonic::async_trait]
impl ChunkSink for RemoteChunks {
    async fn missing(&self, chunks: &[ChunkRef]) -> Result<Vec<bool>, Failure> {
        // On a slow connection, the request waits behind the chunks of the other streams.
        let limit = self.client.options.timeout;
        let (times, find) =
            (Times::slow(limit, limit.max(CHUNK_TIME_MAX)), method!(files.find_chunks));
        let answer = self
            .client
            .attempts(Kind::Read, self.request(chunks), times, find)
            .await
            .map_err(|it| it.failure)?;
        Some(answer.missing)
            .filter(|it| it.len() == chunks.len())
            .ok_or_else(|| missing("result for a chunk"))
    }

    fn store(&self, chunks: Vec<Chunk>) -> BoxFuture<'static, Result<(), Failure>> {
        let task = tokio_util::task::AbortOnDropHandle::new(tokio::spawn(
            self.clone().send_missing(chunks),
        ));
        Box::pin(async {
            task.await.map_err(|error| Failure::new(Code::Internal, error.to_string()))?
        })
    }

    fn now_ms(&self) -> u64 {
        self.began.elapsed().as_millis() as u64
    }
}
