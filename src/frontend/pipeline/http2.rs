//! Serves an HTTP/2 connection with the crate `h2`. One task serves each stream.
//!
//! hyper would do this, too, but it leaves the unread frames of a request inside `h2`; see `unread.rs`.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use h2::server::{Builder, SendResponse};
use h2::{Ping, PingPong, Reason, RecvStream, SendStream};
use http_body_util::BodyExt;
use hyper::body::Body;
use hyper::header::{CONTENT_LENGTH, DATE, HeaderMap, HeaderValue};
use hyper::http::uri;
use hyper::{Request, Response, StatusCode, Uri};
use ratoon_api::limits::KIB;
use ratoon_model::limits::{self, MIB};
use ratoon_model::types::Failure;
use ratoon_node::meters::Protocol;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::body::{RequestBody, ResponseBody, Source, holding};
use super::coalescing::Coalescer;
use super::exchange::Arrival;
use super::heads::{self, Scanner};
use super::intake::{Intake, PORTION_BYTES};
use super::listener::{HTTP_HEAD_BYTES_MAX, Listener, Socket};
use super::{Connection, Exchange, unread};

/// The smallest window that a new connection can have. An anonymous connection keeps this window.
const SMALLEST_WINDOW_BYTES: u32 = 65_535;
/// The maximum number of headers, which is hyper's limit for HTTP/1. HTTP/2 needs a limit because
/// one byte can repeat a whole header.
const HEADERS_MAX: usize = 100;
/// How long a refused client gets to stop sending. `h2` resets a stream that is dropped while its
/// body still arrives, and curl then discards the refusal that it has just received.
const LINGER: Duration = Duration::from_secs(1);

/// The budget of `h2` for unread small frames. `h2` counts up to 256 bytes for each, and closes a
/// connection that exceeds the budget. This value allows four portions (see `intake.rs`) of the
/// smallest frames, which have 10 bytes.
const SMALL_FRAMES_BUDGET: usize = 4 * PORTION_BYTES / 10 * 256;
/// A gRPC client can rely on a ping this often.
const PING_INTERVAL_MAX: Duration = Duration::from_secs(15);
/// Headers of one API request.
const API_HEADER_BYTES_MAX: u32 = 16 * KIB as u32;

type Responding = BoxFuture<'static, Result<Response<ResponseBody>, Failure>>;

/// The HTTP/2 settings of a connection. The flow-control windows limit what a peer may send before
/// the node reads it.
struct Settings {
    streams: u32,
    stream_window_bytes: u32,
    connection_window_bytes: u32,
    head_bytes: u32,
    ping_every: Duration,
    ping_timeout: Duration,
}

impl Settings {
    fn of(connection: &Connection) -> Settings {
        let pipeline = &connection.pipeline;
        let grpc = Settings {
            streams: limits::API_STREAMS_PER_CONNECTION_MAX,
            stream_window_bytes: 2 * MIB as u32,
            connection_window_bytes: 8 * MIB as u32,
            head_bytes: API_HEADER_BYTES_MAX,
            ping_every: PING_INTERVAL_MAX.min(pipeline.idle_timeout / 4),
            // A ping may wait behind the bytes of a download, so only the idle timeout decides that a client is gone.
            ping_timeout: limits::API_LONG_REQUEST_TIMEOUT,
        };
        match (connection.protocol, connection.owner()) {
            (Protocol::Grpc, Some(_)) => grpc,
            (Protocol::Grpc, None) => Settings {
                streams: limits::ANONYMOUS_STREAMS_MAX,
                stream_window_bytes: SMALLEST_WINDOW_BYTES,
                ..grpc
            },
            (Protocol::Http | Protocol::S3, _) => Settings {
                streams: 256,
                stream_window_bytes: MIB as u32,
                connection_window_bytes: MIB as u32,
                head_bytes: HTTP_HEAD_BYTES_MAX as u32,
                ping_every: pipeline.http_idle_timeout(),
                ping_timeout: pipeline.http_idle_timeout(),
            },
        }
    }
}

/// Serves the connection until it has closed. An error concerns only the peer, which sees it, too.
pub(super) async fn serve(
    listener: &Arc<Listener>,
    connection: &Arc<Connection>,
    socket: Box<dyn Socket>,
) {
    let settings = Settings::of(connection);
    let intake = Intake::default();
    let (head_sender, is_head_unfinished) = watch::channel(false);
    let handshake = Builder::new()
        .max_concurrent_streams(settings.streams)
        .initial_window_size(settings.stream_window_bytes)
        .max_header_list_size(settings.head_bytes)
        .data_frame_budget(SMALL_FRAMES_BUDGET)
        .handshake::<_, Bytes>(intake.limit(socket, Scanner::new(head_sender)));
    let Some(Ok(mut streams)) = connection.drain.run_until_cancelled(handshake).await else {
        return;
    };

    let pings = streams.ping_pong().expect("nothing else takes them");
    let coalescer = Coalescer::default();
    let is_used = AtomicBool::new(false);
    let accepting = async {
        let mut authenticated = pin!(connection.authenticated.cancelled().fuse());
        let mut drain = pin!(connection.drain.cancelled().fuse());
        let mut peer_gone = pin!(keep_alive(pings, &settings, connection, &is_used));
        let mut head_evicted = pin!(heads::supervise(connection, is_head_unfinished));

        loop {
            tokio::select! {
                biased;
                () = &mut authenticated => streams.set_target_window_size(settings.connection_window_bytes),
                () = &mut drain => streams.graceful_shutdown(),
                accepted = streams.accept() => {
                    let Some(Ok((request, reply))) = accepted else { return };
                    is_used.store(true, Ordering::Relaxed);
                    start_stream(listener, connection, &coalescer, request, reply);
                }
                () = &mut peer_gone => return,
                () = &mut head_evicted => return,
                () = intake.portion_read() => intake.allow_next_portion().await,
            }
        }
    };
    coalescer.drive(accepting).await;
}

/// Sends pings, and returns when one gets no response. It drains a connection that nobody uses, because
/// its pings would cost a site more than its heartbeats.
async fn keep_alive(
    mut pings: PingPong,
    settings: &Settings,
    connection: &Connection,
    is_used: &AtomicBool,
) {
    let mut unused = Duration::ZERO;
    loop {
        sleep(settings.ping_every).await;
        let was_used = is_used.swap(false, Ordering::Relaxed) || !connection.admitted.is_empty();
        unused = if was_used { Duration::ZERO } else { unused + settings.ping_every };
        if connection.quiet.end().is_some() {
            continue;
        }
        if connection.protocol == Protocol::Grpc && unused >= connection.pipeline.idle_timeout {
            connection.drain.cancel();
        }

        let Ok(Ok(_)) = timeout(settings.ping_timeout, pings.ping(Ping::opaque())).await else {
            return;
        };
    }
}

fn start_stream(
    listener: &Arc<Listener>,
    connection: &Arc<Connection>,
    coalescer: &Coalescer,
    request: Request<RecvStream>,
    mut reply: SendResponse<Bytes>,
) {
    let (mut head, frames) = request.into_parts();
    if head.headers.len() > HEADERS_MAX {
        let mut refusal = Response::new(());
        *refusal.status_mut() = StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE;
        let _was_reset = reply.send_response(refusal, true);
        return;
    }
    match copy_of(&head.uri) {
        Ok(copy) => head.uri = copy,
        Err(_) => return reply.send_reset(Reason::PROTOCOL_ERROR),
    }

    let length = if frames.is_end_stream() {
        Some(0)
    } else {
        // `h2` fails a body of another length.
        head.headers.get(CONTENT_LENGTH).and_then(|text| text.to_str().ok()?.parse().ok())
    };
    let window_bytes = Settings::of(connection).stream_window_bytes as usize;
    let exchange = Exchange::new(connection.clone(), Arrival::of(&head, length, window_bytes));
    let (mut collector, reader) = unread::queue(frames, exchange.clone());
    let body = RequestBody { source: Source::Http2(reader), length, exchange };

    let responding =
        coalescer.count(listener.clone().respond(Request::from_parts(head, body))).boxed();
    let lingers = connection.protocol == Protocol::Http;
    connection.spawn(Box::pin(async move {
        let mut collecting = pin!(collector.run());
        let mut sending = pin!(send_response(responding, reply));
        tokio::select! {
            biased;
            () = &mut collecting => drop(sending.await),
            _sent = &mut sending => if lingers {
                let _in_time = timeout(LINGER, collecting).await;
            },
        }
    }));
}

/// Copies a URI. Like a frame, the original would keep a whole read buffer in memory.
fn copy_of(original: &Uri) -> Result<Uri, hyper::http::Error> {
    let mut parts = uri::Parts::default();
    parts.scheme = original.scheme_str().map(str::parse).transpose()?;
    parts.authority = original.authority().map(|part| part.as_str().parse()).transpose()?;
    parts.path_and_query =
        original.path_and_query().map(|part| part.as_str().parse()).transpose()?;
    Ok(Uri::from_parts(parts)?)
}

/// Waits for the response, and sends it. A reset by the peer cancels the work.
async fn send_response(
    responding: Responding,
    mut reply: SendResponse<Bytes>,
) -> Result<(), h2::Error> {
    let response = tokio::select! {
        biased;
        reason = poll_fn(|context| reply.poll_reset(context)) => return Err(reason?.into()),
        response = responding => response,
    };
    let Ok(response) = response else {
        reply.send_reset(Reason::REFUSED_STREAM);
        return Ok(());
    };
    let (mut head, body) = response.into_parts();
    if body.exchange.connection.protocol != Protocol::Grpc {
        let now = httpdate::fmt_http_date(SystemTime::now());
        head.headers.insert(DATE, now.try_into().expect("a date is ASCII"));
    }
    if body.is_end_stream() {
        keep_until_sent(&mut head.headers, body.exchange);
        return reply.send_response(Response::from_parts(head, ()), true).map(drop);
    }
    if let Some(length) = body.size_hint().exact() {
        head.headers.entry(CONTENT_LENGTH).or_insert(length.into());
    }
    send_body(body, reply.send_response(Response::from_parts(head, ()), false)?).await
}

/// Keeps the exchange alive until a response without a body has been sent. A request counts until
/// then, and the only sign of it is that the response's bytes are dropped. So the exchange is
/// attached to the bytes of a header.
fn keep_until_sent(headers: &mut HeaderMap, exchange: Arc<Exchange>) {
    let Some(value) = headers.values_mut().next() else { return };
    let bytes = holding(Bytes::copy_from_slice(value.as_bytes()), exchange);
    *value = HeaderValue::from_maybe_shared(bytes).expect("it was a header value");
    // Otherwise the HPACK table would keep the value, and with it the exchange.
    value.set_sensitive(true);
}

async fn send_body(mut body: ResponseBody, mut stream: SendStream<Bytes>) -> Result<(), h2::Error> {
    loop {
        let next = tokio::select! {
            biased;
            reason = poll_fn(|context| stream.poll_reset(context)) => return Err(reason?.into()),
            next = body.frame() => next,
        };
        let frame = match next {
            Some(Ok(frame)) => frame,
            Some(Err(_)) => {
                stream.send_reset(Reason::INTERNAL_ERROR);
                return Ok(());
            }
            None => return stream.send_data(Bytes::new(), true),
        };
        match frame.into_data() {
            Ok(data) if body.is_end_stream() => return stream.send_data(data, true),
            Ok(data) => {
                wait_for_window(&mut stream).await?;
                stream.send_data(data, false)?;
            }
            Err(trailers) => {
                return stream.send_trailers(trailers.into_trailers().unwrap_or_default());
            }
        }
    }
}

/// Waits until the peer's window has room for more than the parts that are already queued. This is
/// backpressure: `h2` would queue any amount of data.
async fn wait_for_window(stream: &mut SendStream<Bytes>) -> Result<(), h2::Error> {
    stream.reserve_capacity(1);
    while stream.capacity() == 0 {
        poll_fn(|context| stream.poll_capacity(context)).await.ok_or(Reason::CANCEL)??;
    }
    Ok(())
}
