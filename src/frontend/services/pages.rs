//! The calls of other clusters: they fetch pages from this one, or push pages to it.

use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::{Stream, StreamExt, TryStreamExt, stream};
use ratoon_api::parse::milliseconds;
use ratoon_core::features::files::{corrupt_content, digest_from, pieces};
use ratoon_core::features::mirrors::messages::PageRequest;
use ratoon_core::features::mirrors::{
    self, chunks_of_pages, note_push_progress, pack, prepare_pages, push_state, read_pages,
    receive_pushed,
};
use ratoon_model::limits::{
    ANSWERS_AHEAD_MAX, ANSWERS_BEGUN_MAX, PACKED_PAGES_BYTES_MAX, PIECE_BYTES,
    REPLICATION_HEARTBEAT,
};
use ratoon_model::proto::decode_bounded;
use ratoon_model::proto::v1::*;
use ratoon_model::types::{Consistency, Digest, Failure, Permission, RegisteredClient, Scope};
use ratoon_node::StateView;

use super::Services;
use super::pieces::{ClientPartials, Incoming, Purpose, interrupted, next};
use super::reads::Poll;
use crate::grpc::Messages;
use crate::pipeline::{Caller, Resource, Units, spawn};

/// One call of `ReadPages`.
#[derive(Clone)]
struct Source {
    service: Services,
    client: Caller,
    scope: Scope,
    /// Unfinished responses, kept for resumption. Pages contain the time at which they were read,
    /// so no node could produce the rest of a response again.
    answers: ClientPartials,
    arrived: Instant,
}

/// A response that is ready to be sent.
struct Packed {
    digest: Digest,
    bytes: Bytes,
    offset: usize,
    waited: Duration,
    following: Option<Asked>,
    memory: Option<Units>,
}

#[derive(Clone)]
struct Asked {
    request: PageRequest,
    answers_ahead: u32,
}

impl Services {
    pub(super) async fn send_pages(
        &self,
        client: Caller,
        call: ReadPagesRequest,
    ) -> Result<Messages<ReadPagesResponse>, Failure> {
        let arrived = Instant::now();
        let request: PageRequest = decode_bounded("request", call.request)?;
        let scope: Scope = request.scope.parse()?;
        client.require(&scope.namespace, Permission::Read)?;

        let answers = self.partials.of(&client.name, Purpose::ReadPages(&scope));
        let source = Source { service: self.clone(), client, scope, answers, arrived };
        let first = match source.resume(&call.begun).await? {
            Some(interrupted) => interrupted,
            None => {
                let request = source.prepare(request).await?;
                let answers_ahead = call.answers_ahead.min(ANSWERS_AHEAD_MAX);
                let prepared = Consistency::Stale { min_index: 0 };
                source.read(Asked { request, answers_ahead }, prepared).await?
            }
        };

        let ahead = stream::try_unfold(
            (source.clone(), first.following.clone()),
            |(source, following)| async move {
                let Some(asked) = following else { return Ok::<_, Failure>(None) };
                let packed = source.read(asked, Consistency::Linearizable).await?;
                let following = packed.following.clone();
                Ok(Some((packed, (source, following))))
            },
        );

        let answers = stream::iter([Ok(first)]).chain(ahead);
        Ok(self.reads.until_shutdown(answers.map_ok(move |one| source.send(one)).try_flatten()))
    }

    pub(super) async fn note_push(
        &self,
        client: Caller,
        request: PollPushRequest,
    ) -> Result<PushState, Failure> {
        let scope: Scope = request.scope.parse()?;
        client.require(&scope.namespace, Permission::Write)?;
        let host = self.handle.host();
        if let Some(progress) = request.progress {
            note_push_progress(&host, client.principal(), &scope, progress).await?;
        }
        let partials = self.partials.of(&client.name, Purpose::WritePages(&scope));
        let reading = async move { push_state(&host, &scope, Consistency::Linearizable).await };
        let state = spawn(reading).await?;
        Ok(PushState { offset: partials.offset(&request.digest), ..state })
    }

    pub(super) async fn receive_pages(
        &self,
        client: Caller,
        mut messages: Messages<WritePagesRequest>,
    ) -> Result<Messages<Receipt>, Failure> {
        let WritePagesRequest { scope, step, mut piece } =
            next(&mut messages).await?.unwrap_or_default();
        let scope: Scope = scope.parse()?;
        client.require(&scope.namespace, Permission::Write)?;
        let partials = self.partials.of(&client.name, Purpose::WritePages(&scope));
        let service = self.clone();
        Ok(Incoming::new(client.clone(), partials).run(|mut incoming| async move {
            let (digest, packed) = loop {
                if let Some(complete) = incoming.add(piece)? {
                    break complete;
                }
                let message = next(&mut messages).await?;
                piece = message.ok_or_else(|| interrupted("the last piece is missing"))?.piece;
            };
            if Digest::of(&packed) != digest {
                return Err(corrupt_content());
            }
            service.apply(&client, &scope, step, packed).await.map(Some)
        }))
    }

    async fn apply(
        &self,
        client: &Caller,
        scope: &Scope,
        step: u64,
        packed: Bytes,
    ) -> Result<PushState, Failure> {
        // For the decompressed pages.
        let _memory = client.budget.take(Resource::WorkingBytes, PACKED_PAGES_BYTES_MAX).await;
        let host = self.handle.host();
        let client = client.principal();
        let scope = scope.clone();
        let receiving = async move { receive_pushed(&host, client, &scope, step, packed).await };
        spawn(receiving).await
    }
}

impl Source {
    /// Runs `prepare_pages` for a request. That reads the disk, so it must not run on the threads
    /// of the API.
    async fn prepare(&self, mut request: PageRequest) -> Result<PageRequest, Failure> {
        let host = self.service.handle.host();
        let client = self.client.clone();
        let preparing =
            async move { prepare_pages(&host, &client, &mut request).await.map(|()| request) };
        spawn(preparing).await
    }

    /// The rest of an interrupted response, if this node still has one.
    async fn resume(&self, begun: &[Piece]) -> Result<Option<Packed>, Failure> {
        let mut begun = begun.iter().take(ANSWERS_BEGUN_MAX);
        let Some(piece) = begun.find(|piece| self.answers.offset(&piece.digest) > 0) else {
            return Ok(None);
        };
        let digest = digest_from(&piece.digest)?;
        let offset = piece.offset as usize;
        self.client.budget.reserve_read().await;
        let bytes = self.answers.kept(digest);
        let memory = self.client.budget.keep_read(bytes.len())?;
        let packed =
            Packed { digest, bytes, offset, waited: Duration::ZERO, following: None, memory };
        Ok(Some(packed).filter(|packed| offset < packed.bytes.len()))
    }

    /// Waits for a change if the response would only be a heartbeat.
    async fn read(&self, asked: Asked, mut consistency: Consistency) -> Result<Packed, Failure> {
        let Services { handle, reads, .. } = &self.service;
        let mut poll = Poll::new(REPLICATION_HEARTBEAT);
        let mut is_due = false;
        loop {
            // The mirror computes its lag from the time at which the pages were the newest state.
            let waited = match consistency {
                Consistency::Linearizable => self.arrived.elapsed(),
                Consistency::Stale { .. } => Duration::ZERO,
            };

            let Asked { request, answers_ahead } = asked.clone();
            let reading = move |state: &StateView, _: &RegisteredClient| {
                let pages = read_pages(state, &request)?;
                if !is_due && mirrors::is_idle(&request, &pages) {
                    return Ok(None);
                }

                let bytes = pack(&pages)?;
                let roots = chunks_of_pages(&pages)?;
                // The receiver fetches files before it reads on, and those need the bandwidth first.
                let following = if roots.is_empty() { answers_ahead.checked_sub(1) } else { None };
                let following = following.and_then(|answers_ahead| {
                    Some(Asked { request: mirrors::request_after(request, &pages)?, answers_ahead })
                });
                Ok(Some((Digest::of(&bytes), bytes, roots, following)))
            };

            let (read, index) = reads.read(self.client.clone(), consistency, reading).await?;
            if let Some((digest, bytes, roots, following)) = read {
                let memory = self.client.budget.keep_read(bytes.len())?;
                handle.chunks(self.client.user(self.scope.namespace.clone())).share(roots).await?;
                if bytes.len() > PIECE_BYTES {
                    self.answers.keep(digest, &bytes);
                }
                return Ok(Packed { digest, bytes, offset: 0, waited, following, memory });
            }

            self.client.budget.release_read();
            is_due = !poll.wait(reads, index).await;
            consistency = Consistency::Linearizable;
        }
    }

    fn send(
        &self,
        packed: Packed,
    ) -> impl Stream<Item = Result<ReadPagesResponse, Failure>> + Send + use<> {
        let Packed { digest, bytes, offset, waited, following, memory } = packed;
        let host = self.service.handle.host();
        let answers = self.answers.clone();
        let is_followed = following.is_some();
        stream::iter(pieces(digest.0.to_vec().into(), bytes, offset)).then(move |piece| {
            let host = host.clone();
            let _held = &memory;
            answers.renew(digest);
            async move {
                host.throttle(piece.data.len()).await;
                Ok(ReadPagesResponse {
                    piece: Some(piece),
                    waited_ms: milliseconds(waited),
                    is_followed,
                })
            }
        })
    }
}
