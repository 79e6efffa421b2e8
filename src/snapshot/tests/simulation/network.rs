//! The links between nodes: messages for Raft, and byte streams for pulls.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use ratoon_snapshot::transport::byte_stream;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, DuplexStream, duplex, split};
use tokio::time::sleep;

use crate::node::{Adapter, Node};
use crate::world::Fault;

const SOCKET_BUFFER_BYTES: usize = 16 << 10;
/// A state crosses a link in this many packets, so a fault can strike between any two.
const PACKETS_PER_STATE: u32 = 16;

impl<A: Adapter> Node<A> {
    /// Sends a Raft message. `arrive` runs on the receiver, once for each copy that gets there.
    pub fn send<Arriving: Future<Output = ()> + Send>(
        &self,
        to: u64,
        arrive: impl FnOnce(Arc<Node<A>>, A::Peer) -> Arriving + Clone + Send + 'static,
    ) {
        for delay in self.delays(to) {
            let (world, arrive) = (self.world.clone(), arrive.clone());
            tokio::spawn(async move {
                sleep(delay).await;
                let node = world.node(to)?;
                let peer = node.peer.lock().clone()?;
                node.crashed.run_until_cancelled(arrive(node.clone(), peer)).await
            });
        }
    }

    /// The delay of each copy of a message that is sent now.
    pub fn delays(&self, to: u64) -> Vec<Duration> {
        let is_lost = self.has_on_link(to, Fault::Partitioned) || self.world.has(to, Fault::Deaf);
        if is_lost || self.crashed.is_cancelled() {
            return vec![];
        }

        // With a shared generator, two tasks that swap places would change all later messages.
        let mut hasher = DefaultHasher::new();
        (self.world.settings.seed, self.id, to, self.world.now()).hash(&mut hasher);
        let [fate, short, long, ..] = hasher.finish().to_le_bytes().map(u64::from);
        let [usual, late] = [1 + short / 8, long * 20].map(Duration::from_millis);
        match (self.has_on_link(to, Fault::Lossy), fate % 6) {
            (true, 0) => vec![],
            (true, 1) => vec![late],
            (true, 2) => vec![usual, late],
            _ => vec![usual],
        }
    }

    /// Opens a byte stream to the source of a pull. It lasts until it is cut, or either end crashes.
    pub fn connect(self: Arc<Self>, to: u64) -> io::Result<DuplexStream> {
        let source = self.world.node(to).ok_or(io::ErrorKind::ConnectionRefused)?;
        let (client, near) = duplex(SOCKET_BUFFER_BYTES);
        let (far, server) = duplex(SOCKET_BUFFER_BYTES);

        let transfers = source.transfers.clone();
        tokio::spawn(async move { transfers.serve(byte_stream::accept(server)).await });
        tokio::spawn(async move {
            let ((near_read, near_write), (far_read, far_write)) = (split(near), split(far));
            tokio::select! {
                biased;
                () = self.crashed.cancelled() => {}
                () = source.crashed.cancelled() => {}
                _ = self.forward(to, near_read, far_write) => {}
                _ = self.forward(to, far_read, near_write) => {}
            }
        });
        Ok(client)
    }

    /// Moves the bytes of one direction, at the speed of the link to `other`.
    async fn forward(
        &self,
        other: u64,
        mut from: impl AsyncRead + Unpin,
        mut to: impl AsyncWrite + Unpin,
    ) -> io::Result<()> {
        let settings = &self.world.settings;
        let mut packet = vec![0; settings.state_bytes / PACKETS_PER_STATE as usize];
        loop {
            let length = from.read(&mut packet).await?;
            let slowdown = if self.has_on_link(other, Fault::Slow) { 10 } else { 1 };
            let share = (length * slowdown) as f64 / settings.state_bytes as f64;
            sleep(settings.transfer_time.mul_f64(share)).await;

            while self.has_on_link(other, Fault::Silent) {
                sleep(Duration::from_millis(500)).await;
            }
            if length == 0 {
                return Ok(());
            }
            if self.has_on_link(other, Fault::Cut) {
                self.note("lost the connection of a pull");
                return Err(io::ErrorKind::ConnectionReset.into());
            }
            to.write_all(&packet[..length]).await?;
        }
    }

    fn has_on_link(&self, other: u64, fault: Fault) -> bool {
        self.world.has(self.id, fault) || self.world.has(other, fault)
    }
}
