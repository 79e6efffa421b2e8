//! The stream against a node that the test controls.
#![allow(clippy::unwrap_used)]

use futures::StreamExt;
use futures::stream::BoxStream;
use ratoon_api::types::{Code, Failure, Retry};
use tokio::sync::mpsc;
use tonic::Streaming;
use tonic::service::Routes;

use super::*;
use crate::grpc_server::multiplexer_server::{self, MultiplexerServer};
use crate::grpc_server::records_server::RecordsServer;
use crate::tests::{Node, Trust, options, serve_routes, users};

/// A stream that the client has opened.
struct Opened {
    requests: Streaming<MultiplexRequest>,
    responses: mpsc::UnboundedSender<Result<MultiplexResponse, Status>>,
}

struct Puppet(mpsc::UnboundedSender<Opened>);

#[tonic::async_trait]
impl multiplexer_server::Multiplexer for Puppet {
    type MultiplexStream = BoxStream<'static, Result<MultiplexResponse, Status>>;

    async fn multiplex(
        &self,
        request: Request<Streaming<MultiplexRequest>>,
    ) -> Result<Response<Self::MultiplexStream>, Status> {
        let (responses, mut queue) = mpsc::unbounded_channel();
        assert!(self.0.send(Opened { requests: request.into_inner(), responses }).is_ok());
        Ok(Response::new(futures::stream::poll_fn(move |context| queue.poll_recv(context)).boxed()))
    }
}

impl Opened {
    async fn next(&mut self) -> (u64, Body) {
        let request = self.requests.message().await.unwrap().unwrap();
        (request.id, request.request.unwrap())
    }

    fn answer(&self, id: u64, outcome: Outcome) {
        self.responses
            .send(Ok(MultiplexResponse { id, result: Some(outcome), data_age_ms: Some(7) }))
            .unwrap();
    }
}

/// A client with a call in progress, so that its further requests take a stream.
async fn busy_client() -> (Client, mpsc::UnboundedReceiver<Opened>) {
    let (trust, (opening, opened)) = (Trust::new(), mpsc::unbounded_channel());
    let routes = Routes::new(RecordsServer::new(Node::default()))
        .add_service(MultiplexerServer::new(Puppet(opening)));
    let address = serve_routes(&trust, routes).await;
    let client = Client::connect_with(&trust.profile(&[address]), options()).unwrap();
    client.put(&users(), "alone", "").await.unwrap();
    assert!(opened.is_empty(), "a request that is alone is a call");
    client.endpoints.choose().unwrap().multiplexer.in_progress.try_acquire().unwrap().forget();
    (client, opened)
}

fn get(
    client: &Client,
    key: &'static str,
) -> tokio::task::JoinHandle<Result<Option<v1::Record>, Failure>> {
    let client = client.clone();
    tokio::spawn(async move { client.get(&users(), key).await })
}

#[tokio::test]
async fn responses_find_their_requests_in_any_order() {
    let (client, mut opened) = busy_client().await;
    let gets = ["a", "b"].map(|key| (key, get(&client, key)));
    let mut stream = opened.recv().await.unwrap();
    for (id, body) in [stream.next().await, stream.next().await].into_iter().rev() {
        let Body::Get(request) = body else { panic!("{body:?}") };
        let record = Some(v1::Record { key: request.key, ..Default::default() });
        stream.answer(id, Outcome::Get(v1::GetResponse { record, index: 1 }));
    }
    for (key, get) in gets {
        assert_eq!(get.await.unwrap().unwrap().unwrap().key, key);
    }
    assert_eq!(client.data_age(), Some(Duration::from_millis(7)));
}

#[tokio::test]
async fn a_write_on_a_broken_stream_is_repeated_in_its_session_and_may_have_run() {
    let (client, mut opened) = busy_client().await;
    let put = tokio::spawn(async move { client.put(&users(), "k", "v").await });
    let mut first = opened.recv().await.unwrap();
    let (_, sent) = first.next().await;
    // From a call, this failure would mean that nothing was executed.
    first.responses.send(Err(failure_to_status(&Failure::new(Code::Overloaded, "")))).unwrap();
    let mut second = opened.recv().await.unwrap();
    let (id, repeated) = second.next().await;
    assert_eq!(repeated, sent);
    let denial = ratoon_api::proto::failure_to_proto(&Failure::new(Code::PermissionDenied, ""));
    second.answer(id, Outcome::Failure(denial));
    assert_eq!(put.await.unwrap().unwrap_err().retry, Retry::Unknown);
}

#[tokio::test]
async fn the_timeout_includes_the_wait_for_a_place_on_a_full_stream() {
    let (client, _opened) = busy_client().await;
    let endpoint = client.endpoints.choose().unwrap();
    let _all =
        endpoint.multiplexer.in_progress.try_acquire_many(IN_PROGRESS_MAX as u32 - 1).unwrap();
    let waiting = get(&client.with_timeout(Duration::from_millis(100)), "a");
    let ended = tokio::time::timeout(Duration::from_secs(30), waiting).await;
    let failure = ended.expect("it waits for ever").unwrap().unwrap_err();
    assert!(failure.message.contains("did not answer within"), "{failure}");
}

#[tokio::test]
async fn a_large_write_is_a_call_of_its_own() {
    let (client, opened) = busy_client().await;
    client.put(&users(), "k", vec![0; MULTIPLEXED_BYTES_MAX]).await.unwrap();
    assert!(opened.is_empty());
}

#[tokio::test]
async fn a_stream_ends_with_its_client() {
    let (client, mut opened) = busy_client().await;
    let get = get(&client, "a");
    let mut stream = opened.recv().await.unwrap();
    stream.next().await;
    get.abort();
    drop(client);
    let ended = tokio::time::timeout(STREAM_LIFE / 2, stream.requests.message()).await;
    assert_eq!(ended.unwrap().unwrap(), None);
}

#[test]
fn a_request_that_is_given_up_before_the_transport_takes_it_is_never_sent() {
    let stream = Arc::<Stream>::default();
    let ticket = || {
        let (id, reply) = stream.0.lock().push(Body::Get(v1::GetRequest::default()));
        Ticket { stream: stream.clone(), id, reply }
    };
    let (given_up, kept) = (ticket(), ticket());
    drop(given_up);
    let next =
        || futures::FutureExt::now_or_never(stream.next_unsent()).map(|sent| sent.unwrap().id);
    assert_eq!([next(), next()], [Some(kept.id), None]);
    drop(kept);
    assert!(stream.0.lock().waiting.is_empty());
}
