//! The stream of appends to one peer. A frame that a broken connection has interrupted is resumed
//! on the next connection.
//!
//! One append can have 10 MiB. If every connection broke before that much is transferred, the
//! follower would never get it, however often Raft sent it again. To Raft, a resumed frame is
//! merely a late frame.
//!
//! The stream begins with three frames: `OPENING` from the sender; the
//! receiver's `Unfinished`, or an empty frame; and `CONTINUES` or an empty frame from the sender.

use std::collections::VecDeque;

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use ratoon_model::limits::{KIB, RAFT_STREAM_WINDOW_BYTES};
use ratoon_model::types::Digest;
use ratoon_net::{Connection, FrameAssembler, NetError, RecvStream, SendStream};

/// The first frame of the stream. It cannot be mistaken for a call, because a protobuf message
/// cannot begin with a zero.
pub(super) const OPENING: &[u8] = b"\0appends";
/// The sender's signal that the rest of the unfinished frame follows, without a header.
const CONTINUES: &[u8] = b"continues";
/// The minimum size of a frame that is resumed. Smaller frames get through any connection that can
/// complete its handshake.
const CONTINUED_BYTES_MIN: usize = 16 * KIB;
const UNFINISHED_BYTES: usize = 8 + 8 + 32;

/// The sending end. It outlives connections.
#[derive(Default)]
pub(super) struct AppendSender {
    /// The large frames that the receiver may still be reading, each with `written_bytes` at its end.
    recent: VecDeque<(Bytes, usize)>,
    written_bytes: usize,
}

/// The beginning of a frame, as its receiver describes it.
struct Unfinished {
    frame_bytes: u64,
    received_bytes: u64,
    /// The digest of the received bytes.
    digest: Digest,
}

impl AppendSender {
    /// Opens the stream on a new connection, and completes the frame that the peer has begun to read.
    /// Cancellation safe.
    pub async fn open(&mut self, connection: &Connection) -> Result<SendStream, NetError> {
        let (mut stream, mut answer) = connection.open_bi().await?;
        stream.write_frame(OPENING).await?;
        let answer = answer.read_frame(UNFINISHED_BYTES).await?.unwrap_or_default();
        match Unfinished::decode(answer).and_then(|unfinished| self.keep_only(&unfinished)) {
            Some(rest) => {
                stream.write_frame(CONTINUES).await?;
                stream.write_bytes(rest).await?;
            }
            None => {
                self.recent.clear();
                stream.write_frame(&[]).await?;
            }
        }
        Ok(stream)
    }

    /// Writes a frame. Not cancellation safe: after a cancellation, the stream must be dropped.
    pub async fn write(&mut self, stream: &mut SendStream, frame: Bytes) -> Result<(), NetError> {
        // Flow control has let the last write complete, so the receiver is at most a window behind
        // it.
        let read_bytes = self.written_bytes.saturating_sub(RAFT_STREAM_WINDOW_BYTES);
        while self.recent.front().is_some_and(|(_, end)| *end < read_bytes) {
            self.recent.pop_front();
        }
        self.written_bytes += frame.len();
        if frame.len() >= CONTINUED_BYTES_MIN {
            self.recent.push_back((frame.clone(), self.written_bytes));
        }
        stream.write_frame_bytes(frame).await
    }

    /// Forgets all frames but the unfinished one; Raft sends the others again. Returns the part of
    /// that frame that the receiver lacks.
    fn keep_only(&mut self, unfinished: &Unfinished) -> Option<Bytes> {
        let (frame, _) = self.recent.iter().find(|(frame, _)| unfinished.begins(frame))?.clone();
        self.recent = [(frame.clone(), self.written_bytes)].into();
        Some(frame.slice(unfinished.received_bytes as usize..))
    }
}

/// Answers the opening of a stream of appends, whose first frame was read. If the sender continues
/// `unfinished`, this moves it into `stream`. Cancellation safe.
pub(super) async fn accept(
    stream: &mut RecvStream,
    mut answer: SendStream,
    unfinished: &mut FrameAssembler,
) -> Result<(), NetError> {
    let described = unfinished.received().map(|(frame_bytes, received)| Unfinished {
        frame_bytes: frame_bytes as u64,
        received_bytes: received.len() as u64,
        digest: Digest::of(received),
    });
    answer.write_frame_bytes(described.map(|frame| frame.encode()).unwrap_or_default()).await?;
    answer.finish()?;
    let decision = stream.read_frame(CONTINUES.len()).await?;
    let unfinished = std::mem::take(unfinished);
    if decision.is_some_and(|decision| decision == CONTINUES) {
        stream.replace_unfinished_frame(unfinished);
    }
    Ok(())
}

impl Unfinished {
    fn encode(&self) -> Bytes {
        let mut bytes = BytesMut::with_capacity(UNFINISHED_BYTES);
        bytes.put_u64(self.frame_bytes);
        bytes.put_u64(self.received_bytes);
        bytes.put_slice(&self.digest.0);
        bytes.freeze()
    }

    /// Decodes the receiver's description; `None` if the receiver has no unfinished frame.
    fn decode(mut bytes: Bytes) -> Option<Unfinished> {
        let frame_bytes = bytes.try_get_u64().ok()?;
        let received_bytes = bytes.try_get_u64().ok()?;
        Some(Unfinished { frame_bytes, received_bytes, digest: Digest(bytes[..].try_into().ok()?) })
    }

    fn begins(&self, frame: &[u8]) -> bool {
        let received = usize::try_from(self.received_bytes).ok().and_then(|end| frame.get(..end));
        frame.len() as u64 == self.frame_bytes && received.map(Digest::of) == Some(self.digest)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn only_the_frame_with_the_same_length_and_beginning_is_continued() {
        let frames = ["other frame", "right frame, longer", "right frame"];
        let recent = frames.map(|frame| (Bytes::from(frame), 0)).into();
        let mut sender = AppendSender { recent, written_bytes: 0 };
        let describe = |received_bytes, beginning: &[u8]| {
            let digest = Digest::of(beginning);
            Unfinished::decode(Unfinished { frame_bytes: 11, received_bytes, digest }.encode())
                .unwrap()
        };
        assert_eq!(sender.keep_only(&describe(5, b"wrong")), None);
        assert_eq!(sender.keep_only(&describe(u64::MAX, b"right frame")), None);
        assert_eq!(sender.keep_only(&describe(5, b"right")).unwrap(), " frame");
        assert_eq!(sender.recent.len(), 1);
    }

    #[test]
    fn a_description_of_another_length_names_no_frame() {
        for length in [0, 7, UNFINISHED_BYTES - 1, UNFINISHED_BYTES + 1] {
            assert!(Unfinished::decode(vec![0; length].into()).is_none());
        }
    }
}
