//! Writes and reads the packs of any node. Requests to other nodes use the bulk endpoint, one stream each.
//! The helpers of a pull are asked in the same way.

use std::collections::BTreeMap;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::channel::mpsc;
use futures::future::{BoxFuture, FutureExt, Shared};
use futures::{Stream, StreamExt, stream};
use prost::Message;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::Handle;
use super::bulk_sender::PACK_STREAM;
use super::links::lock;
use crate::net::{Connection, Endpoint, NetError, RecvStream, SendStream};
use ratoon_core::files::{Pack, PackId};
use ratoon_core::limits::{
    BULK_FRAME_BYTES_MAX, CHUNK_BYTES_MAX, CHUNKS_PER_CALL_MAX, FILE_CHUNK_BYTES_MAX, NODES_MAX,
    PACK_BYTES_MAX, RECONNECT_MS_MAX,
};
use ratoon_core::manifest::is_part_name;
use ratoon_core::objects::{Objects, PutMode};
use ratoon_core::proto::internal::v1::{PackRequest, PackResponse};
use ratoon_core::proto::{decode_bounded, failure_from_proto, failure_to_proto};
use ratoon_core::replica::AddressBook;
use ratoon_core::types::{Code, Failure, NodeId};

/// A broken connection is noticed much earlier; this is for a node whose disk hangs.
const REQUEST_TIME_MAX: Duration = Duration::from_secs(300);
/// Requests wait this long for the next attempt to connect to a node that was down.
const REDIAL_WAIT: Duration = Duration::from_millis(500);

#[derive(Clone)]
struct Dial {
    began: Instant,
    follows_failure: bool,
    connection: Shared<BoxFuture<'static, Result<Connection, String>>>,
}

pub struct Connections {
    endpoint: Endpoint,
    addresses: Arc<AddressBook>,
    dials: Mutex<BTreeMap<NodeId, Dial>>,
    writes: AtomicU32,
}

fn unreachable(node: NodeId, problem: impl std::fmt::Display) -> Failure {
    Failure::new(Code::Unavailable, format!("the bulk endpoint of node {node}: {problem}"))
}

fn put_request(name: &str, pipeline: &[u64]) -> PackRequest {
    PackRequest {
        name: name.to_owned(),
        is_put: true,
        pipeline: pipeline.to_vec(),
        ..Default::default()
    }
}

impl Connections {
    pub fn new(endpoint: Endpoint, addresses: Arc<AddressBook>) -> Connections {
        Connections { endpoint, addresses, dials: Mutex::default(), writes: 0.into() }
    }

    pub async fn call(
        &self,
        node: NodeId,
        request: PackRequest,
        pieces: impl Stream<Item = Bytes>,
    ) -> Result<Option<Bytes>, Failure> {
        let known = self.addresses.all().into_iter().find(|(other, _)| *other == node);
        let dial =
            self.dial(node, known.ok_or_else(|| unreachable(node, "it has no address"))?.1.bulk);
        let wait = if dial.follows_failure {
            REDIAL_WAIT.saturating_sub(dial.began.elapsed())
        } else {
            REQUEST_TIME_MAX
        };
        let connection =
            timeout(wait, dial.connection).await.unwrap_or(Err("no answer".to_owned()));
        let connection = connection.map_err(|problem| unreachable(node, problem))?;
        let exchange = async {
            let (mut send, mut receive) = connection.open_bi().await?;
            if request.is_put {
                // The oldest pack goes first. Otherwise all would end together, and then the link is idle.
                let number = self.writes.fetch_add(1, Ordering::Relaxed) & (u32::MAX >> 1);
                send.set_priority(-number.cast_signed())?;
            }
            let head = stream::iter([PACK_STREAM.into(), request.encode_to_vec().into()]);
            let mut frames = std::pin::pin!(head.chain(pieces));
            while let Some(frame) = frames.next().await {
                send.write_frame_bytes(frame).await?;
            }
            send.finish()?;
            let response = receive
                .read_frame(BULK_FRAME_BYTES_MAX)
                .await?
                .ok_or(NetError::Truncated { missing: 1 })?;
            let bytes = receive.read_frame((request.end - request.start) as usize).await?;
            Ok::<_, NetError>((response, bytes))
        };
        let answer =
            timeout(REQUEST_TIME_MAX, exchange).await.map_err(|it| unreachable(node, it))?;
        let (response, bytes) = answer.map_err(|it| unreachable(node, it))?;
        decode_bounded::<PackResponse>("answer", response)?
            .failure
            .map_or(Ok(bytes), |it| Err(failure_from_proto(it)))
    }

    fn dial(&self, node: NodeId, address: String) -> Dial {
        let mut dials = lock(&self.dials);
        let follows_failure = match dials.get(&node).map(|dial| (dial, dial.connection.peek())) {
            Some((dial, Some(Err(_))))
                if dial.began.elapsed() > Duration::from_millis(RECONNECT_MS_MAX) =>
            {
                true
            }
            Some((_, Some(Ok(connection)))) if connection.is_closed() => false,
            Some((dial, _)) => return dial.clone(),
            None => false,
        };
        let endpoint = self.endpoint.clone();
        let connection =
            async move { endpoint.connect(node, &address).await.map_err(|it| it.to_string()) }
                .boxed()
                .shared();
        // The attempt goes on when the request that began it is dropped.
        tokio::spawn(connection.clone());
        let dial = Dial { began: Instant::now(), follows_failure, connection };
        dials.insert(node, dial.clone());
        dial
    }
}

pub(super) struct NodePacks {
    handle: Handle,
    node: NodeId,
    /// The nodes to which it passes on what is written.
    pipeline: Vec<u64>,
}

impl NodePacks {
    pub fn new(handle: &Handle, node: NodeId, pipeline: &[NodeId]) -> NodePacks {
        NodePacks {
            handle: handle.clone(),
            node,
            pipeline: pipeline.iter().map(|it| it.0).collect(),
        }
    }

    fn is_local(&self) -> bool {
        self.node == self.handle.shared.id()
    }

    fn unreachable(&self, problem: impl std::fmt::Display) -> Failure {
        unreachable(self.node, problem)
    }

    fn connections(&self) -> &Connections {
        &self.handle.shared.files.connections
    }

    /// Helps a node that pulls a snapshot. None: the live state does not have these bytes.
    async fn read_state(&self, name: &str, range: Range<u64>, crc: u32) -> Option<Bytes> {
        let shared = &self.handle.shared;
        let length = range.end.checked_sub(range.start)?;
        if !is_part_name(name) || length > u64::from(CHUNK_BYTES_MAX) {
            return None;
        }
        let path = shared.storage.data.generation(shared.live.current()?.0).join(name);
        let reading = tokio::task::spawn_blocking(move || {
            let mut bytes = vec![0; length as usize];
            std::fs::File::open(path).ok()?.read_exact_at(&mut bytes, range.start).ok()?;
            (crc32c::crc32c(&bytes) == crc).then(|| bytes.into())
        });
        reading.await.ok()?
    }

    async fn paced(&self, bytes: Option<Bytes>) -> Option<Bytes> {
        self.handle.throttle(bytes.as_ref()?.len()).await;
        bytes
    }

    async fn frame(&self, stream: &mut RecvStream) -> Result<Option<Bytes>, Failure> {
        stream.read_frame(FILE_CHUNK_BYTES_MAX).await.map_err(|it| self.unreachable(it))
    }

    /// Reads a stream to its end, and shows each frame as it arrives.
    async fn pieces(
        &self,
        stream: &mut RecvStream,
        show: impl Fn(&Bytes),
    ) -> Result<Vec<Bytes>, Failure> {
        let (mut pieces, mut bytes) = (Vec::new(), 0);
        while let Some(piece) = self.frame(stream).await? {
            bytes += piece.len();
            if bytes > 2 * PACK_BYTES_MAX || pieces.len() > CHUNKS_PER_CALL_MAX {
                return Err(self.unreachable("the pack is too large"));
            }
            show(&piece);
            pieces.push(piece);
        }
        Ok(pieces)
    }

    /// Stores a pack. The next node of the pipeline gets it while it arrives, and verifies it for itself.
    async fn receive(
        &self,
        id: PackId,
        pipeline: &[u64],
        send: &SendStream,
        stream: &mut RecvStream,
    ) -> Result<(), Failure> {
        let (arrived, pieces) = mpsc::unbounded();
        let passing_on = async move {
            let [next, rest @ ..] = pipeline else { return Ok(None) };
            let request = put_request(&id.to_string(), rest);
            tokio::select! {
                answer = self.connections().call(NodeId(*next), request, pieces) => answer,
                () = send.stopped() => Err(self.unreachable("the pipeline was abandoned")),
            }
        };
        let storing = async {
            // The last node has no receiver.
            let show = move |piece: &Bytes| drop(arrived.unbounded_send(piece.clone()));
            match (Pack { id, pieces: self.pieces(stream, show).await? }) {
                pack if pack.is_intact() => {
                    self.put(&id.to_string(), pack.pieces, PutMode::Overwrite).await
                }
                _ => Err(self.unreachable("the pack has arrived damaged")),
            }
        };
        // A write to the disk cannot be cancelled. It must keep its stream, which limits the packs in memory.
        let (passed_on, stored) = futures::join!(passing_on, storing);
        stored.and(passed_on.map(drop))
    }

    async fn answer(
        &self,
        send: &SendStream,
        stream: &mut RecvStream,
    ) -> Result<Option<Bytes>, Failure> {
        let PackRequest { name, start, end, is_put, state_crc32c, pipeline } =
            decode_bounded("request", self.frame(stream).await?.unwrap_or_default())?;
        let id =
            PackId::from_name(&name).ok_or_else(|| self.unreachable("the request names no pack"));
        if pipeline.len() > NODES_MAX {
            return Err(self.unreachable("the pipeline is too long"));
        }
        if is_put {
            return self.receive(id?, &pipeline, send, stream).await.map(|()| None);
        }
        self.pieces(stream, |_| {}).await?;
        let bytes = match state_crc32c {
            Some(crc) => self.read_state(&name, start..end, crc).await,
            None => self.get(&id?.to_string(), Some(start..end)).await?,
        };
        Ok(self.paced(bytes).await)
    }

    async fn serve(self, mut send: SendStream, mut receive: RecvStream) -> Result<(), Failure> {
        let answer = timeout(REQUEST_TIME_MAX, self.answer(&send, &mut receive)).await;
        let answer = answer.map_err(|it| self.unreachable(it))?;
        send.write_frame(
            &PackResponse { failure: answer.as_ref().err().map(failure_to_proto) }.encode_to_vec(),
        )
        .await?;
        if let Ok(Some(bytes)) = answer {
            send.write_frame_bytes(bytes).await?;
        }
        Ok(send.finish()?)
    }
}

#[tonic::async_trait]
impl Objects for NodePacks {
    async fn put(&self, name: &str, pieces: Vec<Bytes>, mode: PutMode) -> Result<(), Failure> {
        if !self.is_local() {
            let request = put_request(name, &self.pipeline);
            return self
                .connections()
                .call(self.node, request, stream::iter(pieces))
                .await
                .map(drop);
        }
        if self.handle.shared.published.borrow().spare_disk_bytes
            < pieces.iter().map(Bytes::len).sum::<usize>() as u64
        {
            return Err(Failure::new(
                Code::DiskFull,
                format!("the disk of node {} is almost full", self.node),
            ));
        }
        self.handle.shared.files.directory.put(name, pieces, mode).await
    }

    async fn get(&self, name: &str, range: Option<Range<u64>>) -> Result<Option<Bytes>, Failure> {
        if self.is_local() {
            return self.handle.shared.files.directory.get(name, range).await;
        }
        let Range { start, end } = range.unwrap_or(0..2 * PACK_BYTES_MAX as u64);
        let request = PackRequest { name: name.to_owned(), start, end, ..Default::default() };
        self.connections().call(self.node, request, stream::empty()).await
    }

    async fn list(&self, directory: &str) -> Result<Vec<String>, Failure> {
        assert!(self.is_local(), "each node inspects its own disk");
        self.handle.shared.files.directory.list(directory).await
    }

    async fn delete(&self, name: &str) -> Result<(), Failure> {
        assert!(self.is_local(), "each node deletes its own packs");
        self.handle.shared.files.directory.delete(name).await
    }
}

/// Answers the requests of other nodes. QUIC limits their number, and the caller sees every failure.
pub(super) async fn serve(handle: Handle) {
    let mut tasks = JoinSet::new();
    while let Some((send, receive)) = handle.shared.snapshots.sender.next_pack_stream().await {
        while tasks.try_join_next().is_some() {}
        let own = NodePacks::new(&handle, handle.shared.id(), &[]);
        tasks.spawn(super::files::spawn(own.serve(send, receive)));
    }
}
