//! Measures the throughput of the bulk channel without disks. One endpoint sends data from memory
//! to another endpoint in this process, which discards it.
//! Each endpoint has its own runtime, as in a node.
//!
//! The result is an upper bound for the transfer of a snapshot or a file.

use std::time::Instant;

use bytes::Bytes;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use ratoon_harness::measure::Copied;
use ratoon_model::limits::{BULK_PIECE_BYTES_MAX, MIB, PULL_STREAMS_DEFAULT};
use ratoon_model::types::{ClusterId, NodeId};
use ratoon_net::{Channel, Connection, Endpoint, Identity, RecvStream};
use slog::{Discard, Logger, o};
use tokio::runtime::{Builder, Runtime};
use tokio::task::JoinSet;

use super::Failed;

/// As many as the bulk runtime of a node has.
const THREADS: usize = 2;
/// Length of the buffer that is written repeatedly.
const BLOCK_BYTES: usize = MIB;
/// Bytes that are sent before the measurement, so that all buffers are allocated.
const WARM_UP_BYTES: u64 = 64 * MIB as u64;

struct Side {
    runtime: Option<Runtime>,
    endpoint: Endpoint,
}

impl Side {
    fn open(identity: &Identity) -> Result<Side, Failed> {
        let runtime = Builder::new_multi_thread().worker_threads(THREADS).enable_all().build()?;
        let endpoint = {
            let _guard = runtime.enter();
            let logger = Logger::root(Discard, o!());
            Endpoint::bind(Channel::Bulk, "127.0.0.1:0".parse()?, identity, &logger)?
        };
        Ok(Side { runtime: Some(runtime), endpoint })
    }

    fn runtime(&self) -> &Runtime {
        self.runtime.as_ref().expect("only `drop` takes the runtime")
    }
}

impl Drop for Side {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            // Dropping a runtime inside another one would panic.
            runtime.shutdown_background();
        }
    }
}

/// Sends `bytes` bytes over as many streams as the transfer of a snapshot uses.
pub async fn run(bytes: u64) -> Result<Copied, Failed> {
    let first = Identity::first(ClusterId(rand::random()))?;
    let sender = Side::open(&first)?;
    let receiver = Side::open(&first.sponsored(NodeId(2))?)?;
    let address = receiver.endpoint.local_address().to_string();
    let outgoing = sender.endpoint.connect(NodeId(2), &address).await?;
    let incoming = receiver.endpoint.accept().await.ok_or("the receiver has closed")?;
    transmit(&sender, &receiver, &outgoing, &incoming, WARM_UP_BYTES).await?;
    let copied = transmit(&sender, &receiver, &outgoing, &incoming, bytes).await?;
    sender.endpoint.close().await;
    receiver.endpoint.close().await;
    Ok(copied)
}

async fn transmit(
    sender: &Side,
    receiver: &Side,
    outgoing: &Connection,
    incoming: &Connection,
    bytes: u64,
) -> Result<Copied, Failed> {
    let streams = PULL_STREAMS_DEFAULT as u64;
    let mut block = vec![0; BLOCK_BYTES];
    StdRng::seed_from_u64(bytes).fill(&mut block[..]);
    let block = Bytes::from(block);
    let started = Instant::now();
    let mut sending = JoinSet::new();
    let mut receiving = JoinSet::new();
    for stream in 0..streams {
        let share = bytes / streams + u64::from(stream < bytes % streams);
        sending.spawn_on(send(outgoing.clone(), block.clone(), share), sender.runtime().handle());
        let incoming = incoming.clone();
        let receive = async move { receive(incoming.accept_uni().await?).await };
        receiving.spawn_on(receive, receiver.runtime().handle());
    }
    while let Some(ended) = sending.join_next().await {
        ended??;
    }
    let mut received = 0;
    while let Some(ended) = receiving.join_next().await {
        received += ended??;
    }
    if received != bytes {
        return Err(format!("{received} bytes arrived of {bytes}").into());
    }
    Ok(Copied { bytes, duration: started.elapsed() })
}

async fn send(connection: Connection, block: Bytes, bytes: u64) -> Result<(), Failed> {
    let mut stream = connection.open_uni().await?;
    let mut left = bytes;
    while left > 0 {
        let length = left.min(block.len() as u64) as usize;
        stream.write_bytes(block.slice(..length)).await?;
        left -= length as u64;
    }
    stream.finish()?;
    Ok(())
}

async fn receive(mut stream: RecvStream) -> Result<u64, Failed> {
    let mut bytes = 0;
    while let Some(chunk) = stream.read_chunk(BULK_PIECE_BYTES_MAX).await? {
        bytes += chunk.len() as u64;
    }
    Ok(bytes)
}
