//! A man in the middle that flips single bits of the snapshot data between a source and its receiver.
//!
//! QUIC authenticates every packet, so a network cannot change data unnoticed, but faulty memory can. To emulate
//! that, it has the keys of both nodes: it accepts connections as the source and connects to the
//! source as the receiver.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use ratoon_net::{Channel, Connection, Endpoint, Identity, NetError, RecvStream, SendStream};
use slog::{Discard, Logger, o};
use tokio::runtime::Runtime;

const REQUEST_BYTES_MAX: usize = 64 * 1024;
/// Largest number of bytes that are forwarded at once.
const READ_BYTES_MAX: usize = 16 * 1024;

pub struct TampererOptions {
    /// The address that the source advertises.
    pub listen: SocketAddr,
    pub source: SocketAddr,
    /// Identity directory of the source.
    pub source_identity: PathBuf,
    /// Identity directory of the receiver. It must exist when the receiver connects.
    pub receiver_identity: PathBuf,
    /// Number of responses in which one bit is flipped. Responses that end before `flip_at` are not changed.
    pub flips: u64,
    /// Offset of the changed byte in the response.
    pub flip_at: u64,
}

/// Dropping it stops it.
pub struct Tamperer {
    flips_left: Arc<AtomicU64>,
    _runtime: Runtime,
}

impl Tamperer {
    pub fn start(options: TampererOptions) -> Tamperer {
        let runtime = Runtime::new().expect("a runtime starts");
        let flips_left = Arc::new(AtomicU64::new(options.flips));
        let guard = runtime.enter();
        let identity = Identity::load(&options.source_identity).expect("the source is enrolled");
        let listener = bind(options.listen, &identity);
        drop(guard);
        let context = Arc::new(Context { options, flips_left: flips_left.clone(), identity });
        runtime.spawn(async move {
            while let Some(connection) = listener.accept().await {
                tokio::spawn(serve(Arc::clone(&context), connection));
            }
        });
        Tamperer { flips_left, _runtime: runtime }
    }

    /// Number of responses that are still to be changed.
    pub fn flips_left(&self) -> u64 {
        self.flips_left.load(Ordering::SeqCst)
    }
}

struct Context {
    options: TampererOptions,
    flips_left: Arc<AtomicU64>,
    identity: Identity,
}

fn bind(listen: SocketAddr, identity: &Identity) -> Endpoint {
    let logger = Logger::root(Discard, o!());
    Endpoint::bind(Channel::Bulk, listen, identity, &logger).expect("the port is free")
}

/// Forwards the streams of one receiver until a connection closes. The receiver then reconnects.
async fn serve(context: Arc<Context>, receiver: Connection) {
    let identity = Identity::load(&context.options.receiver_identity).expect("it is enrolled");
    let connector = bind(SocketAddr::from(([127, 0, 0, 1], 0)), &identity);
    let source = context.options.source.to_string();
    let Ok(source) = connector.connect(context.identity.node(), &source).await else { return };
    while let Ok((send, recv)) = receiver.accept_bi().await {
        let context = Arc::clone(&context);
        let source = source.clone();
        // If forwarding fails, the stream is dropped, which resets it for the receiver.
        tokio::spawn(async move { forward(&context, &source, send, recv).await.ok() });
    }
}

/// Forwards a request and its response.
async fn forward(
    context: &Context,
    source: &Connection,
    mut response: SendStream,
    mut request: RecvStream,
) -> Result<(), NetError> {
    let Some(frame) = request.read_frame(REQUEST_BYTES_MAX).await? else { return Ok(()) };
    let (mut send, mut recv) = source.open_bi().await?;
    send.write_frame_bytes(frame).await?;
    send.finish()?;
    let flip_at = context.options.flip_at;
    let mut offset = 0;
    while let Some(data) = recv.read_chunk(READ_BYTES_MAX).await? {
        let mut data = data.to_vec();
        let end = offset + data.len() as u64;
        if (offset..end).contains(&flip_at) && context.take_flip() {
            data[(flip_at - offset) as usize] ^= 0x10;
        }
        offset = end;
        response.write(&data).await?;
    }
    response.finish()
}

impl Context {
    fn take_flip(&self) -> bool {
        let decrement = |left: u64| left.checked_sub(1);
        self.flips_left.fetch_update(Ordering::SeqCst, Ordering::SeqCst, decrement).is_ok()
    }
}
