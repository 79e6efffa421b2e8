//! Writes and reads the packs of any node. Requests to other nodes use the bulk endpoint, one stream each.
//! The helpers of a pull are asked in the same way.

use std::collections::BTreeMap;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::future::{BoxFuture, FutureExt, Shared};
use prost::Message;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::Handle;
use super::bulk_sender::PACK_STREAM;
use super::links::lock;
use crate::net::{Connection, Endpoint, NetError, RecvStream, SendStream};
use ratoon_core::files::{Pack, PackId};
use ratoon_core::limits::{
    BULK_FRAME_BYTES_MAX, CHUNK_BYTES_MAX, CHUNKS_PER_CALL_MAX, FILE_CHUNK_BYTES_MAX,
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
}

fn unreachable(node: NodeId, problem: impl std::fmt::Display) -> Failure {
    Failure::new(Code::Unavailable, format!("the bulk endpoint of node {node}: {problem}"))
}

impl Connections {
    pub fn new(endpoint: Endpoint, addresses: Arc<AddressBook>) -> Connections {
        Connections { endpoint, addresses, dials: Mutex::default() }
    }

    pub async fn call(
        &self,
        node: NodeId,
        request: PackRequest,
        pieces: Vec<Bytes>,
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
            for frame in
                [PACK_STREAM.into(), request.encode_to_vec().into()].into_iter().chain(pieces)
            {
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
    pub handle: Handle,
    pub node: NodeId,
}

impl NodePacks {
    fn is_local(&self) -> bool {
        self.node == self.handle.shared.id()
    }

    fn unreachable(&self, problem: impl std::fmt::Display) -> Failure {
        unreachable(self.node, problem)
    }

    async fn call(
        &self,
        request: PackRequest,
        pieces: Vec<Bytes>,
    ) -> Result<Option<Bytes>, Failure> {
        self.handle.shared.files.connections.call(self.node, request, pieces).await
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

    async fn answer(&self, stream: &mut RecvStream) -> Result<Option<Bytes>, Failure> {
        let (mut frames, mut bytes) = (Vec::new(), 0);
        while let Some(frame) =
            stream.read_frame(FILE_CHUNK_BYTES_MAX).await.map_err(|it| self.unreachable(it))?
        {
            bytes += frame.len();
            frames.push(frame);
            if bytes > 2 * PACK_BYTES_MAX || frames.len() > CHUNKS_PER_CALL_MAX + 2 {
                return Err(self.unreachable("the pack is too large"));
            }
        }
        let mut frames = frames.into_iter();
        let PackRequest { name, start, end, is_put, state_crc32c } =
            decode_bounded("request", frames.next().unwrap_or_default())?;
        if let Some(crc) = state_crc32c {
            return Ok(self.paced(self.read_state(&name, start..end, crc).await).await);
        }
        let id = PackId::from_name(&name)
            .ok_or_else(|| self.unreachable("the request names no pack"))?;
        if !is_put {
            return Ok(self.paced(self.get(&name, Some(start..end)).await?).await);
        }
        match (Pack { id, pieces: frames.collect() }) {
            pack if pack.is_intact() => {
                self.put(&name, pack.pieces, PutMode::Overwrite).await.map(|()| None)
            }
            _ => Err(self.unreachable("the pack has arrived damaged")),
        }
    }

    async fn serve(self, mut send: SendStream, mut receive: RecvStream) -> Result<(), Failure> {
        let answer = timeout(REQUEST_TIME_MAX, self.answer(&mut receive))
            .await
            .map_err(|it| self.unreachable(it))?;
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
            return self
                .call(
                    PackRequest { name: name.to_owned(), is_put: true, ..Default::default() },
                    pieces,
                )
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
        self.call(
            PackRequest { name: name.to_owned(), start, end, ..Default::default() },
            Vec::new(),
        )
        .await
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
        let own = NodePacks { handle: handle.clone(), node: handle.shared.id() };
        tasks.spawn(super::files::spawn(own.serve(send, receive)));
    }
}
