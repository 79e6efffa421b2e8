//! Reads and writes the units of [`wire`](ratoon_snapshot_proto::wire) on a stream.

use std::io;
use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use ratoon_snapshot_proto::limits::FRAME_BYTES_MAX;
use tokio::time::{Instant, timeout_at};

use super::{RecvStream, SendStream};

/// An incomplete piece is passed on after this time, to limit what a crash loses on a slow link.
const PIECE_WAIT: Duration = Duration::from_millis(250);

/// Reads until `piece` has `wanted` bytes, or for a quarter of a second after the first new byte.
///
/// Cancellation safe. Also after an error, `piece` has all bytes that were read.
///
/// # Errors
///
/// The stream fails, or ends before that.
pub async fn fill_piece(
    stream: &mut dyn RecvStream,
    piece: &mut BytesMut,
    wanted: usize,
) -> io::Result<()> {
    let mut deadline = None;
    while piece.len() < wanted {
        let next = stream.read(wanted - piece.len());
        let chunk = match deadline {
            None => next.await?,
            Some(deadline) => match timeout_at(deadline, next).await {
                Ok(chunk) => chunk?,
                Err(_) => return Ok(()),
            },
        };
        piece.extend_from_slice(&chunk.ok_or_else(truncated)?);
        deadline.get_or_insert_with(|| Instant::now() + PIECE_WAIT);
    }
    Ok(())
}

/// Reads exactly `N` bytes; `None` if the stream has ended before the first byte.
pub async fn read_array<const N: usize>(
    stream: &mut dyn RecvStream,
) -> io::Result<Option<[u8; N]>> {
    let mut array = [0; N];
    let mut filled = 0;
    while filled < N {
        match stream.read(N - filled).await? {
            Some(chunk) => {
                array[filled..][..chunk.len()].copy_from_slice(&chunk);
                filled += chunk.len();
            }
            None if filled == 0 => return Ok(None),
            None => return Err(truncated()),
        }
    }
    Ok(Some(array))
}

/// Reads a length, and that many bytes.
pub async fn read_frame(stream: &mut dyn RecvStream) -> io::Result<Bytes> {
    read_frame_up_to(stream, FRAME_BYTES_MAX).await
}

/// Like `read_frame`, with another limit.
pub async fn read_frame_up_to(stream: &mut dyn RecvStream, bytes_max: usize) -> io::Result<Bytes> {
    let length = u32::from_be_bytes(read_array(stream).await?.ok_or_else(truncated)?) as usize;
    if length > bytes_max {
        let problem = format!("a frame of {length} bytes is over the limit of {bytes_max}");
        return Err(io::Error::new(io::ErrorKind::InvalidData, problem));
    }
    let mut frame = BytesMut::new();
    while frame.len() < length {
        fill_piece(stream, &mut frame, length).await?;
    }
    Ok(frame.freeze())
}

/// Writes a [`frame`].
pub async fn write_frame(stream: &mut dyn SendStream, payload: &[u8]) -> io::Result<()> {
    stream.write(frame(payload)).await
}

/// Puts its length before a payload.
pub fn frame(payload: &[u8]) -> Bytes {
    let mut frame = BytesMut::with_capacity(4 + payload.len());
    frame.put_u32(payload.len() as u32);
    frame.put_slice(payload);
    frame.freeze()
}

/// The error of a stream that has ended too early.
pub fn truncated() -> io::Error {
    io::Error::new(io::ErrorKind::UnexpectedEof, "the stream has ended early")
}
