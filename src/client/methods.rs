//! Calls any unary method of the API. Its rules in the `.proto` file decide how it is retried.

use bytes::Bytes;
use prost::Message;
use prost::encoding::{DecodeContext, decode_key, message, skip_field};
use ratoon_api::rpc::{Effect, Method, Pace, Rpc};
use ratoon_api::types::{Code, Failure};
use ratoon_api::v1;

use super::Client;
use super::call::Kind;
use super::endpoints::Choice;
use super::rpc;

impl Client {
    /// Calls the method that this is the request of, with retries and failover. Every unary method
    /// of the API can be called so.
    ///
    /// Leave `session` and `consistency` empty: a write is then executed once, in a session of this
    /// client, and a read has the consistency of this client.
    ///
    /// ```no_run
    /// # use ratoon_client::{Client, Failure, v1};
    /// # async fn example(client: Client) -> Result<(), Failure> {
    /// let request = v1::ListTagsRequest { namespace: "prod".into(), ..Default::default() };
    /// let tags = client.call(request).await?.tags;
    /// # Ok(()) }
    /// ```
    pub async fn call<R: Rpc>(&self, request: R) -> Result<R::Response, Failure> {
        const { assert!(R::METHOD.is_unary(), "the method has a stream") };
        let response = self.call_encoded(R::METHOD, request.encode_to_vec()).await?;
        R::Response::decode(response).map_err(|error| {
            Failure::new(Code::Internal, format!("the node's response is malformed: {error}"))
        })
    }

    /// Like [`call`](Client::call), with the request and the response as encoded protobuf.
    pub fn call_encoded(
        &self,
        method: &'static Method,
        request: Vec<u8>,
    ) -> futures::future::BoxFuture<'_, Result<Bytes, Failure>> {
        Box::pin(self.call_by_rules(method, request))
    }

    async fn call_by_rules(&self, method: &Method, mut request: Vec<u8>) -> Result<Bytes, Failure> {
        // A field can be added to an encoded message by appending it.
        if let Some(field) = method.consistency_field.filter(|field| !has_field(&request, *field)) {
            message::encode(field, &v1::Consistency::from(self.consistency), &mut request);
        }
        let request = Bytes::from(request);
        let path = method.path;
        let send = |choice: Choice, request| rpc::encoded(choice.channel, path, request);

        let kind = match (method.effect, method.session_field) {
            (Effect::Read, _) => Kind::Read,
            // The caller keeps its own session, or opens one.
            (_, Some(field)) if has_field(&request, field) => Kind::Session,
            _ if method == v1::OpenSessionRequest::METHOD => Kind::Preparation,
            (_, Some(field)) => return self.write_in_session(path, request, field).await,
            _ => {
                let kind = if method.idempotent { Kind::Session } else { Kind::Once };
                if !method.unordered {
                    return self.call_in_order(kind, path, request).await;
                }
                kind
            }
        };

        let times =
            if method.pace == Pace::Long { self.long_times() } else { self.usual_times(kind) };
        self.call_within(kind, request, times, send).await
    }
}

fn has_field(mut message: &[u8], wanted: u32) -> bool {
    while let Ok((number, wire_type)) = decode_key(&mut message) {
        if number == wanted {
            return true;
        }
        if skip_field(wire_type, number, &mut message, DecodeContext::default()).is_err() {
            break;
        }
    }
    false
}
