//! The server side of gRPC. `build.rs` generates a trait for each service of the API, such as `Records`,
//! and the `Dispatch` that decodes a call and passes it to its trait. A method whose request is a
//! command needs no code here: by default, it executes that command.
//!
//! tonic's generated servers are generic over the messages, so each of a hundred methods would get its own
//! copy of tonic's call path. Here only encoding and decoding are compiled per message. The traits take a
//! `Caller` and return a `Failure`, so the HTTP API calls them as they are.

pub(crate) mod decoding;
pub(crate) mod endpoints;
pub(crate) mod framing;
pub(crate) mod health;
pub(crate) mod schema;
pub(crate) mod server;

use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryStreamExt};
use prost::{Message, Name};
use ratoon_model::proto::v1;
use ratoon_model::types::{Code, Failure};

use self::decoding::{decode, malformed};
use self::framing::{Framed, frame};
use crate::pipeline::{Budget, Caller, Connection};
use crate::services::Services;

include!(concat!(env!("OUT_DIR"), "/services.rs"));

/// The messages of a streaming request or response. A failure is the last item.
pub(crate) type Messages<T> = BoxStream<'static, Result<T, Failure>>;

/// Executes a call of any method. Each response has the prefix that gRPC and Connect share.
pub(crate) trait Dispatch: Send + Sync {
    fn call(&self, call: Call) -> BoxFuture<'_, Result<Messages<Framed>, Failure>>;
}

/// An authorized call whose messages are not read yet.
pub(crate) struct Call {
    /// The name of the method without its service, like `Put`.
    pub method: &'static str,
    /// The admitted client; `None` if the method is open to anyone.
    pub caller: Option<Caller>,
    pub connection: Arc<Connection>,
    /// The memory budget of the request; `None` if the request counts against no client.
    pub budget: Option<Arc<Budget>>,
    pub messages: Messages<Bytes>,
}

impl Call {
    fn take_caller(&mut self) -> Result<Caller, Failure> {
        let unknown = || Failure::new(Code::Internal, "the sender of the request is unknown");
        self.caller.take().ok_or_else(unknown)
    }

    /// Reads the single request message of a method that takes no stream.
    pub async fn request<M: Name + Default>(&mut self) -> Result<M, Failure> {
        decode(self.only_message().await?, self.budget.as_deref())
    }

    async fn only_message(&mut self) -> Result<Bytes, Failure> {
        let first = self.messages.try_next().await?;
        let first = first.ok_or_else(|| malformed("the request has no message"))?;
        match self.messages.try_next().await? {
            None => Ok(first),
            Some(_) => Err(malformed("the request has several messages")),
        }
    }

    fn requests<M: Name + Default + 'static>(self) -> Messages<M> {
        self.messages.map(move |bytes| decode(bytes?, self.budget.as_deref())).boxed()
    }
}

/// Wraps the single response message of a method that returns no stream.
pub(crate) fn frame_only(message: impl Message) -> Result<Messages<Framed>, Failure> {
    Ok(stream::iter([Ok(frame(&message)?)]).boxed())
}

fn frame_all<M: Message + 'static>(messages: Messages<M>) -> Result<Messages<Framed>, Failure> {
    Ok(messages.map(|message| frame(&message?)).boxed())
}

pub(crate) fn no_such_method() -> Failure {
    Failure::new(Code::InvalidArgument, "this node has no such method")
        .hint("reflection lists the methods; a newer client may need newer nodes")
}
