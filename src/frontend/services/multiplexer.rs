//! A stream of independent gets and batches. Each passes the middleware and its service like a call.
//!
//! One task serves a stream. It never stops reading, so no requests wait in the transport, where no budget
//! would count them: a request beyond the limits of its client is refused, like a call.

use std::sync::Arc;

use futures::stream::{self, FuturesUnordered, StreamExt};
use prost::Message;
use ratoon_client::status::with_usual_hint;
use ratoon_core::limits::API_REQUESTS_MAX;
use ratoon_core::proto::failure_to_proto;
use ratoon_core::proto::v1::{
    MultiplexRequest, MultiplexResponse, multiplex_request, multiplex_response,
};
use ratoon_core::types::{Code, Failure};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use crate::budget::Budget;
use crate::grpc::Messages;
use crate::grpc::Multiplexer;
use crate::grpc::Records;

use crate::middleware::{Caller, Middleware};

const GET: &str = "/ratoon.v1.Records/Get";
const BATCH: &str = "/ratoon.v1.Records/Batch";

pub(crate) struct MultiplexerService {
    pub records: Arc<dyn Records>,
    pub middleware: Arc<Middleware>,
    pub shutdown: CancellationToken,
}

/// One open stream.
struct Exchange {
    records: Arc<dyn Records>,
    middleware: Arc<Middleware>,
    /// That of the call. It counts the bytes of a request until they are decoded.
    budget: Arc<Budget>,
    shutdown: CancellationToken,
}

/// A response that waits for the transport. Until then, its request counts against its client.
struct Answered {
    response: MultiplexResponse,
    _budget: Option<Arc<Budget>>,
}

type Responses = mpsc::Sender<Result<Answered, Failure>>;

#[tonic::async_trait]
impl Multiplexer for MultiplexerService {
    async fn multiplex(
        &self,
        client: Caller,
        request: Messages<MultiplexRequest>,
    ) -> Result<Messages<MultiplexResponse>, Failure> {
        let exchange = Exchange {
            records: self.records.clone(),
            middleware: self.middleware.clone(),
            budget: client.budget,
            shutdown: self.shutdown.clone(),
        };
        // No client may have that many requests, so only refusals that it does not read can fill the queue.
        let (responses, mut queue) = mpsc::channel(API_REQUESTS_MAX);
        tokio::spawn(exchange.serve(request, responses));
        let queue = stream::poll_fn(move |context| queue.poll_recv(context));
        Ok(queue.map(|answered| Ok(answered?.response)).boxed())
    }
}

impl Exchange {
    async fn serve(self, mut requests: Messages<MultiplexRequest>, responses: Responses) {
        let mut running = FuturesUnordered::new();
        let mut is_reading = true;
        let mut client_gone = std::pin::pin!(responses.closed());
        let mut shutdown = std::pin::pin!(self.shutdown.cancelled());
        while is_reading || !running.is_empty() {
            let next = tokio::select! {
                // A new request is thus admitted or refused before the next one is read.
                biased;
                Some(answered) = running.next() => Ok(answered),
                () = &mut shutdown, if running.is_empty() => return,
                request = requests.next(), if is_reading => match request {
                    Some(Ok(request)) => {
                        self.budget.release_request();
                        running.push(self.answer(request));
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
            if responses.try_send(next).is_err() || is_last {
                return;
            }
        }
    }

    async fn answer(&self, request: MultiplexRequest) -> Answered {
        use multiplex_request::Request::{Batch, Get};
        use multiplex_response::Result as Outcome;

        let bytes = request.encoded_len();
        let path = if matches!(request.request, Some(Get(_))) { GET } else { BATCH };
        let work = async |caller| {
            if self.shutdown.is_cancelled() {
                return Err(Failure::new(Code::ShuttingDown, "the node is shutting down"));
            }
            match request.request {
                Some(Get(get)) => self.records.get(caller, get).await.map(Outcome::Get),
                Some(Batch(batch)) => self.records.batch(caller, batch).await.map(Outcome::Batch),
                None => {
                    let message = "the request is empty, or of a kind that this node does not know";
                    Err(Failure::new(Code::InvalidArgument, message))
                }
            }
        };
        let (result, budget) =
            self.middleware.answer_multiplexed(self.budget.connection(), (path, bytes), work).await;
        let result = result.unwrap_or_else(|failure| {
            Outcome::Failure(failure_to_proto(&with_usual_hint(failure)))
        });
        let data_age_ms = self.middleware.data_age_ms();
        let response = MultiplexResponse { id: request.id, result: Some(result), data_age_ms };
        if let Some(budget) = &budget {
            budget.shrink_read(response.encoded_len());
        }
        Answered { response, _budget: budget }
    }
}
