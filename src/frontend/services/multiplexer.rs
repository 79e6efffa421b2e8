//! A stream of independent gets and batches. Each passes the pipeline and its service like a call.
//!
//! One task serves a stream. It never stops reading, so no requests wait in the transport, where no budget
//! would count them: a request beyond the limits of its client is refused, like a call.

use std::sync::Arc;

use futures::stream::{self, FuturesUnordered, StreamExt};
use prost::Message;
use ratoon_api::rpc::Rpc;
use ratoon_client::status::with_usual_hint;
use ratoon_model::limits::KIB;
use ratoon_model::proto::failure_to_proto;
use ratoon_model::proto::v1::{
    BatchRequest, GetRequest, MultiplexRequest, MultiplexResponse, multiplex_request,
    multiplex_response,
};
use ratoon_model::types::{Code, Failure};
use tokio::sync::mpsc;

use super::Services;
use crate::grpc::{Messages, Multiplexer, Records};
use crate::methods::Method;
use crate::pipeline::{Admission, Caller, Exchange, Units};

/// The memory of a refusal that waits for the transport.
const REFUSAL_BYTES: usize = KIB;

/// A response that waits for the transport. Until then, it counts against its client.
struct Answered {
    response: MultiplexResponse,
    _exchange: Arc<Exchange>,
    /// The reservation for the refusal of a request that has no budget of its own.
    _refusal: Option<Units>,
}

type Responses = mpsc::UnboundedSender<Result<Answered, Failure>>;

#[tonic::async_trait]
impl Multiplexer for Services {
    async fn multiplex(
        &self,
        client: Caller,
        requests: Messages<MultiplexRequest>,
    ) -> Result<Messages<MultiplexResponse>, Failure> {
        let (responses, mut queue) = mpsc::unbounded_channel();
        let connection = client.connection.clone();
        connection.spawn(Box::pin(self.clone().serve_stream(client, requests, responses)));
        let queue = stream::poll_fn(move |context| queue.poll_recv(context));
        Ok(queue.map(|answered| Ok(answered?.response)).boxed())
    }
}

impl Services {
    async fn serve_stream(
        self,
        client: Caller,
        mut requests: Messages<MultiplexRequest>,
        responses: Responses,
    ) {
        let mut running = FuturesUnordered::new();
        let mut is_reading = true;
        let mut client_gone = std::pin::pin!(responses.closed());
        let mut shutdown = std::pin::pin!(self.shutdown.cancelled());

        while is_reading || !running.is_empty() {
            let next = tokio::select! {
                // A new request is thus admitted or refused before the next one is read.
                biased;
                Some(answered) = running.next() => answered,
                () = &mut shutdown, if running.is_empty() => return,
                request = requests.next(), if is_reading => match request {
                    Some(Ok(request)) => {
                        let bytes = client.budget.release_request();
                        running.push(self.answer(&client, request, bytes));
                        continue;
                    }
                    None => {
                        is_reading = false;
                        continue;
                    }
                    Some(Err(failure)) => Err(failure),
                },
                () = &mut client_gone => return,
            };

            let is_last = next.is_err();
            if responses.send(next).is_err() || is_last {
                return;
            }
        }
    }

    async fn answer(
        &self,
        client: &Caller,
        request: MultiplexRequest,
        bytes: usize,
    ) -> Result<Answered, Failure> {
        use multiplex_request::Request::{Batch, Get};
        use multiplex_response::Result as Outcome;

        let work = async |admission: Admission| {
            let is_get = matches!(request.request, Some(Get(_)));
            let method = if is_get { GetRequest::METHOD } else { BatchRequest::METHOD };
            admission.set_method(Method::of(method));
            let (caller, _) = admission.admit_by_certificate().await?;
            if self.shutdown.is_cancelled() {
                return Err(Failure::new(Code::ShuttingDown, "the node is shutting down"));
            }
            match request.request {
                Some(Get(get)) => self.get(caller, get).await.map(Outcome::Get),
                Some(Batch(batch)) => self.batch(caller, batch).await.map(Outcome::Batch),
                None => {
                    let message = "the request is empty, or of a kind that this node does not know";
                    Err(Failure::new(Code::InvalidArgument, message))
                }
            }
        };
        let exchange = Exchange::multiplexed(client, bytes);
        let result = exchange.serve_within_deadline(work).await;
        let result = result.unwrap_or_else(|failure| {
            Outcome::Failure(failure_to_proto(&with_usual_hint(failure)))
        });
        let data_age_ms = self.handle.data_age_ms();
        let response = MultiplexResponse { id: request.id, result: Some(result), data_age_ms };
        let mut refusal = None;
        match exchange.budget() {
            Some(budget) => budget.shrink_read(response.encoded_len()),
            None => refusal = Some(client.budget.hold(REFUSAL_BYTES)?),
        }
        Ok(Answered { response, _exchange: exchange, _refusal: refusal })
    }
}
