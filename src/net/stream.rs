//! The two halves of a stream, for ordered bytes or frames.
//!
//! Unlike in quinn, dropping the sending half before `finish` resets the stream, so that the
//! receiver never takes an abandoned stream for a complete one.

use std::sync::Arc;

use bytes::Bytes;
use quinn::{ReadError, ReadExactError, VarInt, WriteError};

use super::NetError;
use super::connection::Inner;
use super::frame::{self, FrameAssembler};

const RESET_ABANDONED: u32 = 0;

pub struct SendStream {
    stream: quinn::SendStream,
    ended: bool,
    connection: Arc<Inner>,
}

impl SendStream {
    pub(super) fn new(stream: quinn::SendStream, connection: Arc<Inner>) -> Self {
        SendStream { stream, ended: false, connection }
    }

    /// Queues all of `bytes`; waits for flow control. Not cancellation safe.
    pub async fn write(&mut self, bytes: &[u8]) -> Result<(), NetError> {
        let result = self.stream.write_all(bytes).await;
        result.map_err(|error| self.write_error(error))
    }

    /// Like `write`, without a copy.
    pub async fn write_bytes(&mut self, bytes: Bytes) -> Result<(), NetError> {
        let result = self.stream.write_chunk(bytes).await;
        result.map_err(|error| self.write_error(error))
    }

    /// Writes a frame. Not cancellation safe: after a cancellation, drop the stream, or the peer
    /// reads a corrupt frame.
    pub async fn write_frame(&mut self, frame: &[u8]) -> Result<(), NetError> {
        self.write_frame_bytes(Bytes::copy_from_slice(frame)).await
    }

    /// Like `write_frame`, without a copy.
    pub async fn write_frame_bytes(&mut self, frame: Bytes) -> Result<(), NetError> {
        let header = frame::header(frame.len())?;
        let mut chunks = [Bytes::copy_from_slice(&header), frame];
        let result = self.stream.write_all_chunks(&mut chunks).await;
        result.map_err(|error| self.write_error(error))
    }

    /// Ends the stream after the written bytes.
    pub fn finish(&mut self) -> Result<(), NetError> {
        self.ended = true;
        self.stream.finish().map_err(|_| NetError::Closed)
    }

    /// Resets the stream with a code for the peer. Undelivered bytes are lost.
    pub fn reset(&mut self, code: u32) {
        self.ended = true;
        // This fails only if the stream has already ended.
        let _ = self.stream.reset(VarInt::from_u32(code));
    }

    /// Returns once the peer has stopped reading, or the connection has closed. Cancellation safe.
    pub async fn stopped(&self) {
        // An error means that the connection has closed.
        let _ = self.stream.stopped().await;
    }

    /// Streams with higher priority are sent first; the default is 0.
    pub fn set_priority(&self, priority: i32) -> Result<(), NetError> {
        self.stream.set_priority(priority).map_err(|_| NetError::Closed)
    }

    fn write_error(&self, error: WriteError) -> NetError {
        match error {
            WriteError::Stopped(code) => NetError::StreamStopped(stream_code(code)),
            WriteError::ConnectionLost(error) => self.connection.error(error),
            WriteError::ClosedStream => NetError::Closed,
            WriteError::ZeroRttRejected => unreachable!("early data is off"),
        }
    }
}

impl Drop for SendStream {
    fn drop(&mut self) {
        if !self.ended {
            self.reset(RESET_ABANDONED);
        }
    }
}

/// The receiving half of a stream. Dropping it tells the sender to stop.
pub struct RecvStream {
    stream: quinn::RecvStream,
    assembler: FrameAssembler,
    connection: Arc<Inner>,
}

impl RecvStream {
    pub(super) fn new(stream: quinn::RecvStream, connection: Arc<Inner>) -> Self {
        RecvStream { stream, assembler: FrameAssembler::default(), connection }
    }

    /// Fills `buffer`. Not cancellation safe.
    pub async fn read_exact(&mut self, buffer: &mut [u8]) -> Result<(), NetError> {
        let missing = buffer.len();
        if !self.read_exact_or_end(buffer).await? {
            return Err(NetError::Truncated { missing });
        }
        Ok(())
    }

    /// Fills `buffer`; returns false if the stream has ended before its first byte. Fails if the
    /// stream ends within it. Not cancellation safe.
    pub async fn read_exact_or_end(&mut self, buffer: &mut [u8]) -> Result<bool, NetError> {
        self.assert_between_frames();
        let bytes = buffer.len();
        match self.stream.read_exact(buffer).await {
            Ok(()) => Ok(true),
            Err(ReadExactError::FinishedEarly(0)) => Ok(false),
            Err(ReadExactError::FinishedEarly(got)) => {
                Err(NetError::Truncated { missing: bytes - got })
            }
            Err(ReadExactError::ReadError(error)) => Err(self.read_error(error)),
        }
    }

    /// Reads the next bytes in order, at most `bytes_max` (1 or more), without a copy; None at the
    /// end of the stream. Cancellation safe.
    pub async fn read_chunk(&mut self, bytes_max: usize) -> Result<Option<Bytes>, NetError> {
        self.assert_between_frames();
        self.next_chunk(bytes_max).await
    }

    /// Reads the next frame; None if the stream ended after the previous one. A frame longer than
    /// `bytes_max` is rejected before memory is allocated. Cancellation safe, as long as
    /// `bytes_max` is the same in the next call.
    pub async fn read_frame(&mut self, bytes_max: usize) -> Result<Option<Bytes>, NetError> {
        loop {
            match self.assembler.wanted(bytes_max)? {
                0 => return Ok(Some(self.assembler.take())),
                wanted => {
                    if !self.feed_assembler(wanted).await? {
                        return Ok(None);
                    }
                }
            }
        }
    }

    /// Reads the length of the next frame, which `read_frame` then returns; None at the end of the
    /// stream. Cancellation safe.
    pub async fn next_frame_bytes(&mut self, bytes_max: usize) -> Result<Option<usize>, NetError> {
        loop {
            let wanted = self.assembler.wanted(bytes_max)?;
            if let Some(bytes) = self.assembler.announced() {
                return Ok(Some(bytes));
            }
            if !self.feed_assembler(wanted).await? {
                return Ok(None);
            }
        }
    }

    /// Moves an unfinished frame from one stream to another, on which its rest follows.
    pub fn replace_unfinished_frame(&mut self, frame: FrameAssembler) -> FrameAssembler {
        std::mem::replace(&mut self.assembler, frame)
    }

    /// Stops reading, with a code for the peer.
    pub fn stop(&mut self, code: u32) {
        // This fails only if the stream has already ended.
        let _ = self.stream.stop(VarInt::from_u32(code));
    }

    /// Reads at most `wanted` bytes into the frame assembler. Returns false at a clean end of the
    /// stream.
    async fn feed_assembler(&mut self, wanted: usize) -> Result<bool, NetError> {
        let Some(chunk) = self.next_chunk(wanted).await? else {
            self.assembler.end()?;
            return Ok(false);
        };
        self.assembler.push(chunk);
        Ok(true)
    }

    async fn next_chunk(&mut self, bytes_max: usize) -> Result<Option<Bytes>, NetError> {
        let result = self.stream.read_chunk(bytes_max, true).await;
        let chunk = result.map_err(|error| self.read_error(error))?;
        Ok(chunk.map(|chunk| chunk.bytes))
    }

    fn assert_between_frames(&self) {
        assert!(self.assembler.end().is_ok(), "the previous frame was not read completely");
    }

    fn read_error(&self, error: ReadError) -> NetError {
        match error {
            ReadError::Reset(code) => NetError::StreamReset(stream_code(code)),
            ReadError::ConnectionLost(error) => self.connection.error(error),
            ReadError::ClosedStream => NetError::Closed,
            ReadError::IllegalOrderedRead => unreachable!("all reads are ordered"),
            ReadError::ZeroRttRejected => unreachable!("early data is off"),
        }
    }
}

fn stream_code(code: VarInt) -> u32 {
    u32::try_from(code.into_inner()).unwrap_or(u32::MAX)
}
