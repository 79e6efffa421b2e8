//! A connection that stalls: it keeps what the client sends, and delivers it later, in order.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, watch};

pub struct Relay {
    pub address: SocketAddr,
    /// Counts the pieces that clients have sent.
    received: AtomicU64,
    /// So many of them may pass.
    permitted: watch::Sender<u64>,
}

impl Relay {
    pub async fn open(node: String) -> Arc<Relay> {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let relay = Arc::new(Relay {
            address: listener.local_addr().unwrap(),
            received: AtomicU64::new(0),
            permitted: watch::Sender::new(u64::MAX),
        });
        let serving = relay.clone();
        tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                let node = TcpStream::connect(&node).await.unwrap();
                tokio::spawn(serving.clone().serve(client, node));
            }
        });
        relay
    }

    pub fn received(&self) -> u64 {
        self.received.load(Ordering::Relaxed)
    }

    pub fn deliver_up_to(&self, pieces: u64) {
        self.permitted.send_replace(pieces);
    }

    async fn serve(self: Arc<Self>, mut client: TcpStream, mut node: TcpStream) {
        client.set_nodelay(true).unwrap();
        node.set_nodelay(true).unwrap();
        let (mut from_client, mut to_client) = client.split();
        let (mut from_node, mut to_node) = node.split();
        let (keep, mut kept) = mpsc::unbounded_channel();
        let receiving = async {
            let mut buffer = vec![0; 1 << 16];
            while let Ok(length @ 1..) = from_client.read(&mut buffer).await {
                let number = self.received.fetch_add(1, Ordering::Relaxed);
                keep.send((number, buffer[..length].to_vec())).unwrap();
            }
        };
        let delivering = async {
            while let Some((number, piece)) = kept.recv().await {
                self.permitted.subscribe().wait_for(|permitted| number < *permitted).await.unwrap();
                if to_node.write_all(&piece).await.is_err() {
                    break;
                }
            }
        };
        tokio::select! {
            () = receiving => {}
            () = delivering => {}
            _ = tokio::io::copy(&mut from_node, &mut to_client) => {}
        }
    }
}
