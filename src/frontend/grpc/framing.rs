//! gRPC messages in an HTTP/2 body. Each has a prefix of five bytes: a compression flag, and its length.
//! The trailers of a response have its status. See `doc/PROTOCOL-HTTP2.md` in the gRPC repository.
//!
//! Each message has an allocation of its own. A buffer for the whole stream, as tonic has, would keep the
//! size of its largest message until the stream ends, outside of any budget.

use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::{Buf, Bytes};
use futures::{StreamExt, TryStreamExt, stream};
use hyper::HeaderMap;
use hyper::body::{Body, Frame};
use prost::Message;
use ratoon_client::status::failure_to_status;
use ratoon_model::limits::{GRPC_MESSAGE_BYTES_MAX, KIB};
use ratoon_model::types::{Code, Failure};
use tonic::Status;

use super::Messages;
use super::decoding::malformed;
use crate::pipeline::Budget;

pub(crate) const PREFIX_BYTES: usize = 5;
/// Responses that are ready together share a frame of about this size.
const BATCH_BYTES: usize = 32 * KIB;

/// An encoded message with its prefix.
pub(crate) struct Framed(Vec<u8>);

impl Framed {
    pub fn into_bytes(self) -> Bytes {
        self.0.into()
    }

    /// Returns the message without its prefix.
    pub fn into_message(self) -> Bytes {
        self.into_bytes().slice(PREFIX_BYTES..)
    }
}

pub(crate) fn frame(message: &impl Message) -> Result<Framed, Failure> {
    let mut bytes = prefix(message.encoded_len())?;
    message.encode_raw(&mut bytes);
    Ok(Framed(bytes))
}

fn prefix(length: usize) -> Result<Vec<u8>, Failure> {
    require_at_most(length, GRPC_MESSAGE_BYTES_MAX)?;
    let mut bytes = Vec::with_capacity(PREFIX_BYTES + length);
    bytes.push(0);
    bytes.extend((length as u32).to_be_bytes());
    Ok(bytes)
}

fn require_at_most(length: usize, bytes_max: usize) -> Result<(), Failure> {
    if length > bytes_max {
        let message = format!("the message has {length} bytes, the limit is {bytes_max}");
        return Err(
            Failure::new(Code::BatchTooLarge, message).hint("send several smaller requests")
        );
    }
    Ok(())
}

/// Splits the body of a request into its messages, each of at most `bytes_max`.
pub(crate) fn split(
    body: Messages<Bytes>,
    bytes_max: usize,
    budget: Option<Arc<Budget>>,
) -> Messages<Bytes> {
    let reader = Reader { body, budget, unread: Bytes::new() };
    Box::pin(stream::try_unfold(reader, move |mut reader| async move {
        Ok(reader.message(bytes_max).await?.map(|message| (message, reader)))
    }))
}

struct Reader {
    budget: Option<Arc<Budget>>,
    body: Messages<Bytes>,
    unread: Bytes,
}

impl Reader {
    async fn message(&mut self, bytes_max: usize) -> Result<Option<Bytes>, Failure> {
        if !self.fill().await? {
            return Ok(None);
        }
        let mut prefix = self.read_exact(PREFIX_BYTES).await?;
        if prefix.get_u8() != 0 {
            return Err(malformed("it is compressed, which this node does not support"));
        }
        let length = prefix.get_u32() as usize;
        require_at_most(length, bytes_max)?;
        self.read_exact(length).await.map(Some)
    }

    async fn read_exact(&mut self, length: usize) -> Result<Bytes, Failure> {
        let mut bytes = Vec::new();
        while bytes.len() < length {
            if !self.fill().await? {
                return Err(malformed("it is truncated"));
            }
            let count = self.unread.len().min(length - bytes.len());
            if let Some(budget) = &self.budget {
                budget.receive(count)?;
            }
            if bytes.len() + count > bytes.capacity() {
                bytes.reserve_exact((bytes.len() + count).min(length - bytes.len()));
            }
            bytes.extend_from_slice(&self.unread.split_to(count));
        }
        Ok(bytes.into())
    }

    /// Waits until there are unread bytes. False: the body has ended.
    async fn fill(&mut self) -> Result<bool, Failure> {
        while self.unread.is_empty() {
            match self.body.try_next().await? {
                Some(data) => self.unread = data,
                None => return Ok(false),
            }
        }
        Ok(true)
    }
}

/// The body of a response: its messages, then its status.
pub(crate) enum ResponseBody {
    Messages(Messages<Framed>),
    Status(Status),
    Ended,
}

impl Body for ResponseBody {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        let mut batch = Vec::new();
        while batch.len() < BATCH_BYTES
            && let ResponseBody::Messages(messages) = &mut *self
            && let Poll::Ready(next) = messages.poll_next_unpin(context)
        {
            match next {
                Some(Ok(Framed(bytes))) if batch.is_empty() => batch = bytes,
                Some(Ok(Framed(bytes))) => batch.extend(bytes),
                Some(Err(failure)) => *self = ResponseBody::Status(failure_to_status(&failure)),
                None => *self = ResponseBody::Status(Status::ok("")),
            }
        }
        if !batch.is_empty() {
            return Poll::Ready(Some(Ok(Frame::data(batch.into()))));
        }
        match &*self {
            ResponseBody::Messages(_) => Poll::Pending,
            ResponseBody::Status(status) => {
                let trailers = trailers(status);
                *self = ResponseBody::Ended;
                Poll::Ready(Some(Ok(Frame::trailers(trailers))))
            }
            ResponseBody::Ended => Poll::Ready(None),
        }
    }

    fn is_end_stream(&self) -> bool {
        matches!(self, ResponseBody::Ended)
    }
}

pub(crate) fn trailers(status: &Status) -> HeaderMap {
    let mut trailers = HeaderMap::new();
    status.add_header(&mut trailers).expect("tonic escapes the message and the details");
    trailers
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    async fn messages_of(body: &[u8], piece_bytes: usize) -> Result<Vec<Bytes>, Code> {
        let pieces = body.chunks(piece_bytes).map(|piece| Ok(Bytes::copy_from_slice(piece)));
        let body = stream::iter(Vec::from_iter(pieces)).boxed();
        split(body, 3, None).try_collect().await.map_err(|failure| failure.code)
    }

    #[tokio::test]
    async fn messages_do_not_depend_on_where_the_body_is_cut() {
        let body = b"\0\0\0\0\x03abc\0\0\0\0\0\0\0\0\0\x01d";
        for piece_bytes in 1..=body.len() {
            assert_eq!(messages_of(body, piece_bytes).await.unwrap(), ["abc", "", "d"]);
        }
    }

    #[tokio::test]
    async fn truncated_compressed_and_oversized_messages_are_refused() {
        assert_eq!(messages_of(b"\0\0\0", 9).await, Err(Code::InvalidArgument));
        assert_eq!(messages_of(b"\0\0\0\0\x03ab", 9).await, Err(Code::InvalidArgument));
        assert_eq!(messages_of(b"\x01\0\0\0\x01a", 9).await, Err(Code::InvalidArgument));
        assert_eq!(messages_of(b"\0\0\0\0\x04", 9).await, Err(Code::BatchTooLarge));
    }
}
