//! Transfers the pages of a replication between clusters. The pages of one response are packed
//! together. After a broken connection, the transfer resumes at the first piece that had not
//! arrived.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use bytes::Bytes;
use ratoon_api::files::{Meter, Partials, Piece, corrupt_content, digest_of, pieces};
use ratoon_api::limits::{ANSWERS_BEGUN_MAX, PACKED_PAGES_BYTES_MAX};
use ratoon_api::types::{Digest, Failure, Index, Scope};
use ratoon_api::v1;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tonic::Streaming;

use super::Client;
use super::call::{Kind, Times, missing};
use super::endpoints::Choice;
use super::rpc;
use super::transfer::{
    Interruption, REOPEN_PAUSE, RESEND_PAUSE, Remainder, Retries, Transfer, finish, next,
};

/// Fetches the responses to a request, and to those that follow from it.
#[doc(hidden)]
pub struct PageReader {
    transfer: Transfer,
    open: Option<AnswerStream>,
    partials: Partials<()>,
    /// The incomplete responses, and when the source read them. Each node of the source caches its
    /// own response, so behind a load balancer there can be several.
    begun: VecDeque<(Digest, Instant)>,
}

/// One response of a source.
#[doc(hidden)]
pub struct PackedPages {
    pub bytes: Bytes,
    /// The pages were the newest state of the source at this time, or later.
    pub read_at: Instant,
}

struct AnswerStream {
    messages: Streaming<v1::ReadPagesResponse>,
    opened_at: Instant,
}

/// Pushes pages.
#[doc(hidden)]
pub struct PageWriter {
    transfer: Transfer,
    scope: String,
}

impl PageReader {
    pub fn new(client: &Client, meter: Meter) -> PageReader {
        PageReader {
            transfer: Transfer::new(client, 0, meter),
            open: None,
            partials: Partials::default(),
            begun: VecDeque::new(),
        }
    }

    /// Fetches the response to a request. After a failure, pass the same request again. After a
    /// response, pass the request that follows from it, because the source may have sent that
    /// response ahead.
    pub async fn read(&mut self, request: v1::ReadPagesRequest) -> Result<PackedPages, Failure> {
        let mut retries = Retries::default();
        loop {
            let stream = match self.open.take() {
                Some(stream) => stream,
                None => self.ask(request.clone()).await?,
            };
            match self.receive(stream).await {
                Ok(pages) => return Ok(pages),
                Err(interruption) => self.transfer.tolerate(interruption, &mut retries)?,
            }
            sleep(REOPEN_PAUSE).await;
        }
    }

    /// Drops the responses that the source has sent ahead, so that the last request can be retried.
    pub fn close(&mut self) {
        self.open = None;
    }

    async fn ask(&mut self, mut request: v1::ReadPagesRequest) -> Result<AnswerStream, Failure> {
        for (digest, _) in &self.begun {
            if let offset @ 1.. = self.partials.offset(&(), digest) as u32 {
                let digest = digest.0.to_vec().into();
                request.begun.push(v1::Piece { digest, offset, ..v1::Piece::default() });
            }
        }
        let opened_at = Instant::now();
        let messages = self.transfer.call_at_home(request, rpc::server_streaming).await?;
        Ok(AnswerStream { messages, opened_at })
    }

    async fn receive(&mut self, mut stream: AnswerStream) -> Result<PackedPages, Interruption> {
        let corrupt = || Interruption::Refused(corrupt_content());
        let mut begun = None;
        loop {
            let v1::ReadPagesResponse { piece, waited_ms, is_followed } =
                next(&mut stream.messages).await?;
            let piece = piece.and_then(|piece| Piece::try_from(piece).ok());
            let piece = piece.filter(|piece| piece.size <= PACKED_PAGES_BYTES_MAX);
            let piece = piece.ok_or_else(corrupt)?;
            let waited = Duration::from_millis(waited_ms).min(stream.opened_at.elapsed());
            let (digest, read_at) =
                *begun.get_or_insert_with(|| self.begin(&piece, stream.opened_at + waited));
            self.transfer.moved(piece.bytes.len() as u64);
            let added = self.partials.add(&(), piece, self.transfer.elapsed());
            let Some(bytes) = added.map_err(|_| corrupt())? else { continue };
            self.begun.clear();
            self.partials = Partials::default();
            if Digest::of(&bytes) != digest {
                return Err(corrupt());
            }
            if is_followed {
                self.open = Some(stream);
            } else {
                finish(stream.messages).await;
            }
            return Ok(PackedPages { bytes, read_at });
        }
    }

    /// Records the first piece of a response on this stream. Returns the response's digest, and
    /// when the source read it. A resumed response keeps its original time.
    fn begin(&mut self, piece: &Piece, read_at: Instant) -> (Digest, Instant) {
        self.transfer.meter.begin(v1::Awaited::pages(piece.size, piece.offset));
        if let Some(known) = self.begun.iter().find(|(digest, _)| *digest == piece.digest) {
            return *known;
        }
        self.begun.truncate(ANSWERS_BEGUN_MAX - 1);
        self.begun.push_front((piece.digest, read_at));
        (piece.digest, read_at)
    }
}

impl Client {
    /// Makes the long poll of idle mirrors. It is retried only while it fails soon.
    #[doc(hidden)]
    pub async fn heartbeat(
        &self,
        request: v1::HeartbeatRequest,
    ) -> Result<v1::HeartbeatResponse, Failure> {
        let patience = self.options.timeout;
        let times = Times::slow(patience, Duration::from_millis(request.wait_ms) + patience);
        let send = |choice: Choice, request| rpc::unary(choice.channel, request);
        self.call_within(Kind::Read, request, times, send).await
    }

    /// Reports the progress of a push to its receiver, and returns the receiver's replication state
    /// and next request.
    #[doc(hidden)]
    pub async fn poll_push(
        &self,
        scope: &Scope,
        progress: Option<v1::PushProgress>,
    ) -> Result<v1::PushState, Failure> {
        let request =
            v1::PollPushRequest { scope: scope.to_string(), progress, digest: Bytes::new() };
        Transfer::new(self, 0, Meter::default()).call(request, rpc::unary).await
    }
}

impl PageWriter {
    /// Creates a writer that pushes to `scope` at the receiver. `rate` is a limit in bytes per
    /// second; 0 means none.
    pub fn new(client: &Client, scope: &Scope, rate: u64, meter: Meter) -> PageWriter {
        PageWriter { transfer: Transfer::new(client, rate, meter), scope: scope.to_string() }
    }

    /// Sends the pages that the receiver has requested for `step`. Set `is_repeated` if an earlier
    /// call with these pages has failed.
    pub async fn write(
        &self,
        step: Index,
        pages: Bytes,
        mut is_repeated: bool,
    ) -> Result<v1::PushState, Failure> {
        let mut retries = Retries::default();
        let mut remainder = Remainder::of(&self.transfer);
        let scope = self.scope.clone();
        let digest = digest_of(&pages);
        let mut offset = 0;
        let poll = v1::PollPushRequest { scope, progress: None, digest: digest.clone() };
        self.transfer.meter.begin(v1::Awaited::pages(pages.len(), 0));

        loop {
            if is_repeated {
                let state = self.transfer.call_at_home(poll.clone(), rpc::unary).await?;
                if state.step != step {
                    // Only the last receipt was lost, or the replication has changed.
                    return Ok(state);
                }
                offset = pages.len().min(state.offset as usize);
                self.transfer.meter.begin(v1::Awaited::pages(pages.len(), offset));
            }

            remainder.set((pages.len() - offset) as u64);
            let messages = pieces(digest.clone(), pages.clone(), offset).map(|piece| {
                v1::WritePagesRequest { scope: self.scope.clone(), step, piece: Some(piece) }
            });
            let messages = messages.collect();

            let sent = CancellationToken::new();
            let writing = async {
                let receipts = self.transfer.send(messages, sent, rpc::streaming);
                remainder.follow(receipts.await?).await
            };
            match writing.await {
                Ok(receipt) => return receipt.push.ok_or_else(|| missing("state of the push")),
                Err(interruption) => self.transfer.tolerate(interruption, &mut retries)?,
            }

            sleep(RESEND_PAUSE).await;
            is_repeated = true;
        }
    }
}
