//! The first bytes of a connection, with which a receiver says who it is.

use std::io;

use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::time::timeout;

use crate::NodeId;
use crate::limits::PULL_STALL_TIMEOUT;

/// The first bytes of a greeting. The last of them is the version of the protocol.
const MAGIC: &[u8; 8] = b"ratsnap1";

pub fn encode(receiver: NodeId) -> Vec<u8> {
    [*MAGIC, receiver.to_be_bytes()].concat()
}

pub async fn read(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<NodeId> {
    let mut magic = [0; MAGIC.len()];
    stream.read_exact(&mut magic).await?;
    if magic != *MAGIC {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "the peer speaks another protocol"));
    }
    stream.read_u64().await
}

/// Reads a greeting with a timeout, because a peer that stays silent must not keep its connection.
pub async fn in_time(reading: impl Future<Output = io::Result<NodeId>>) -> io::Result<NodeId> {
    timeout(PULL_STALL_TIMEOUT, reading).await?
}
