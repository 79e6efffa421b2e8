//! Sends the request of any method once; `call.rs` adds the retries.
//!
//! tonic's generated clients are generic over the messages, so each of a hundred methods would get its own
//! copy of tonic's call path, in every crate that awaits it. Here all unary methods share one copy, and
//! only encoding and decoding are compiled per message.

use bytes::{Buf, BufMut, Bytes};
use futures::future::BoxFuture;
use prost::Message;
use ratoon_api::limits::GRPC_MESSAGE_BYTES_MAX;
use ratoon_api::rpc::Rpc;
use tonic::client::Grpc;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::codegen::http::uri::PathAndQuery;
use tonic::transport::Channel;
use tonic::{Request, Response, Status, Streaming};
use tonic_prost::ProstCodec;

/// A request in flight.
pub type Sending<'a, Answer> = BoxFuture<'a, Result<Response<Answer>, Status>>;

/// `unary`, `server_streaming` or `streaming`.
pub type Method<Sent, Answer> = fn(Channel, Request<Sent>) -> Sending<'static, Answer>;

/// Asks the standard gRPC health service whether the node is ready.
pub fn is_serving(channel: Channel) -> BoxFuture<'static, bool> {
    const SERVING: u32 = 1;
    let asking = encoded(channel, "/grpc.health.v1.Health/Check", Request::new(Bytes::new()));
    // The response has the encoding of a wrapped number.
    Box::pin(async { asking.await.is_ok_and(|it| u32::decode(it.into_inner()) == Ok(SERVING)) })
}

pub fn encoded(
    channel: Channel,
    path: &'static str,
    request: Request<Bytes>,
) -> Sending<'static, Bytes> {
    send_unary(channel, path, request.map(|bytes| Box::new(Encoded(bytes)) as _))
}

pub fn unary<R: Rpc>(channel: Channel, request: Request<R>) -> Sending<'static, R::Response> {
    let sending =
        send_unary(channel, R::METHOD.path, request.map(|message| Box::new(message) as _));
    Box::pin(async move {
        let (headers, bytes, extensions) = sending.await?.into_parts();
        match R::Response::decode(bytes) {
            Ok(answer) => Ok(Response::from_parts(headers, answer, extensions)),
            Err(error) => Err(Status::internal(error.to_string())),
        }
    })
}

fn send_unary(
    channel: Channel,
    path: &'static str,
    request: Request<Box<dyn AnyMessage>>,
) -> Sending<'static, Bytes> {
    let path = PathAndQuery::from_static(path);
    Box::pin(async move { ready(channel).await?.unary(request, path, AnyCodec).await })
}

pub fn server_streaming<R: Rpc>(
    channel: Channel,
    request: Request<R>,
) -> Sending<'static, Streaming<R::Response>> {
    streaming(channel, request.map(tokio_stream::once))
}

pub fn streaming<R: Rpc>(
    channel: Channel,
    request: Request<impl futures::Stream<Item = R> + Send + 'static>,
) -> Sending<'static, Streaming<R::Response>> {
    let path = PathAndQuery::from_static(R::METHOD.path);
    Box::pin(
        async move { ready(channel).await?.streaming(request, path, ProstCodec::default()).await },
    )
}

async fn ready(channel: Channel) -> Result<Grpc<Channel>, Status> {
    let mut grpc = Grpc::new(channel)
        .max_decoding_message_size(GRPC_MESSAGE_BYTES_MAX)
        .max_encoding_message_size(GRPC_MESSAGE_BYTES_MAX);
    grpc.ready()
        .await
        .map_err(|error| Status::unknown(format!("the channel is closed: {error}")))?;
    Ok(grpc)
}

/// `Message::encode` for trait objects.
trait AnyMessage: Send + Sync {
    fn encode_to(&self, buffer: &mut EncodeBuf<'_>) -> Result<(), prost::EncodeError>;
}

impl<M: Message> AnyMessage for M {
    fn encode_to(&self, buffer: &mut EncodeBuf<'_>) -> Result<(), prost::EncodeError> {
        self.encode(buffer)
    }
}

struct Encoded(Bytes);

impl AnyMessage for Encoded {
    fn encode_to(&self, buffer: &mut EncodeBuf<'_>) -> Result<(), prost::EncodeError> {
        buffer.put_slice(&self.0);
        Ok(())
    }
}

/// Encodes any message, and leaves the response encoded.
struct AnyCodec;

impl Codec for AnyCodec {
    type Encode = Box<dyn AnyMessage>;
    type Decode = Bytes;
    type Encoder = AnyCodec;
    type Decoder = AnyCodec;

    fn encoder(&mut self) -> AnyCodec {
        AnyCodec
    }

    fn decoder(&mut self) -> AnyCodec {
        AnyCodec
    }
}

impl Encoder for AnyCodec {
    type Item = Box<dyn AnyMessage>;
    type Error = Status;

    fn encode(&mut self, message: Self::Item, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        message.encode_to(buffer).map_err(|error| Status::internal(error.to_string()))
    }
}

impl Decoder for AnyCodec {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(buffer.copy_to_bytes(buffer.remaining())))
    }
}
