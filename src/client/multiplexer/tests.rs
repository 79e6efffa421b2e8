//! The stream against a node that the test controls.
#![allow(clippy::unwrap_used)]

use futures::StreamExt;
use futures::stream::BoxStream;
use ratoon_api::types::{Code, Failure, Retry};
use tokio::sync::mpsc;
use tonic::Streaming;
use tonic::service::Routes;

use super::*;
use crate::ClientOptions;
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
    async fn multiplex(
        &self,
        request: Request<Streaming<MultiplexRequest>>,
    ) -> Result<Response<BoxStream<'static, Result<MultiplexResponse, Status>>>, Status> {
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
    let trust = Trust::new();
    let (opening, opened) = mpsc::unbounded_channel();
    let routes = Routes::new(RecordsServer::new(Node::default()))
        .add_service(MultiplexerServer::new(Puppet(opening)));
    let address = serve_routes(&trust, routes).await;
    // A retry would look like another request of the test.
    let options = ClientOptions { attempt_timeout: STREAM_LIFE, ..options() };
    let client = Client::connect_with(&trust.profile(&[address]), options).unwrap();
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

fn found(key: bytes::Bytes) -> Outcome {
    let record = Some(v1::Record { key, ..Default::default() });
    Outcome::Get(v1::GetResponse { record, index: 1 })
}

#[tokio::test]
async fn responses_find_their_requests_in_any_order() {
    let (client, mut opened) = busy_client().await;
    let gets = ["a", "b"].map(|key| (key, get(&client, key)));
    let mut stream = opened.recv().await.unwrap();
    for (id, body) in [stream.next().await, stream.next().await].into_iter().rev() {
        let Body::Get(request) = body else { panic!("{body:?}") };
        stream.answer(id, found(request.key));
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

#[tokio::test]
async fn a_get_that_is_given_up_delays_no_later_request_and_its_answer_reaches_none() {
    let (client, mut opened) = busy_client().await;
    let given_up = get(&client, "a");
    let mut old = opened.recv().await.unwrap();
    let (old_id, _) = old.next().await;
    tokio::time::sleep(STREAM_LIFE_MIN).await;
    given_up.abort();
    assert!(given_up.await.is_err());

    let later = get(&client, "b");
    let mut new = tokio::time::timeout(STREAM_LIFE / 2, opened.recv()).await.unwrap().unwrap();
    let (new_id, _) = new.next().await;
    old.answer(old_id, found("a".into()));
    old.responses.closed().await;
    new.answer(new_id, found("b".into()));
    assert_eq!(later.await.unwrap().unwrap().unwrap().key, "b");
}

fn push(stream: &Arc<Stream>, body: Body) -> Ticket {
    stream.state.lock().push(stream, body)
}

fn take_unsent(stream: &Stream) -> Option<u64> {
    futures::FutureExt::now_or_never(stream.next_unsent()).map(|sent| sent.unwrap().id)
}

#[test]
fn a_request_that_is_given_up_before_the_transport_takes_it_is_never_sent() {
    let stream = Stream::new(Instant::now() - STREAM_LIFE_MIN);
    let [given_up, kept] = [(); 2].map(|()| push(&stream, Body::Get(v1::GetRequest::default())));
    drop(given_up);
    assert_eq!([take_unsent(&stream), take_unsent(&stream)], [Some(kept.id), None]);
    drop(kept);
    assert!(stream.state.lock().waiting.is_empty());
}

#[test]
fn only_a_get_that_is_given_up_closes_a_stream_and_not_a_new_one() {
    let closes = |opened_at, body| {
        let stream = Stream::new(opened_at);
        let given_up = push(&stream, body);
        take_unsent(&stream);
        drop(given_up);
        stream.state.lock().is_closed
    };
    let old = Instant::now() - STREAM_LIFE_MIN;
    let new = Instant::now() + STREAM_LIFE;
    let get = Body::Get(Default::default());
    let batch = Body::Batch(Default::default());
    assert!(closes(old, get.clone()));
    assert!(!closes(new, get));
    assert!(!closes(old, batch));
}
