//! Serves every method of the API with the Connect protocol, as JSON or as protobuf. The
//! specification is at <https://connectrpc.com/docs/protocol>.
//!
//! ```text
//! unary    POST /ratoon.v1.Records/Get    the request  ->  the response, or an error with its status
//! stream   POST /ratoon.v1.Changes/Watch  one frame    ->  200, frames, and a last one with the error
//! ```
//!
//! A frame has the same prefix as in gRPC. Methods that take a stream of requests are not served,
//! because browsers cannot call them.

use std::convert::Infallible;
use std::io::{Read, Write};
use std::sync::Arc;

use axum::body::Body;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use data_encoding::BASE64_NOPAD;
use flate2::read::MultiGzDecoder;
use futures::{StreamExt, TryStreamExt, stream};
use hyper::header::{CACHE_CONTROL, CONTENT_TYPE, HeaderValue};
use hyper::http::request::Parts;
use hyper::{Method, StatusCode};
use prost::Message;
use prost_reflect::{DynamicMessage, MessageDescriptor};
use ratoon_api::rpc::{self, Effect, Json};
use ratoon_client::status::{grpc_code, with_usual_hint};
use ratoon_model::limits::{BATCH_WRITES_MAX, HTTP_DOCUMENT_BYTES_MAX};
use ratoon_model::proto::{failure_to_proto, invalid};
use ratoon_model::types::{Code, Failure};
use ratoon_net::shortened;
use serde_json::{Value, json};

use super::call::Call;
use super::input::{collect, error_bytes};
use super::output::write_json;
use super::problem::Problem;
use super::route::{Handled, lost_answer};
use crate::grpc::framing::{Framed, PREFIX_BYTES};
use crate::grpc::{self, Dispatch, Messages, schema};
use crate::methods;
use crate::pipeline::{Budget, RequestBody};

/// The memory of a message while it is converted from or to JSON, without its strings.
const MESSAGE_BYTES: usize = 704;
/// The same for each of its values.
const VALUE_BYTES: usize = 64;
/// The objects of a request in JSON: enough for the largest batch of plain puts.
const OBJECTS_MAX: usize = 3 * BATCH_WRITES_MAX + 2;
const VALUES_MAX: usize = 4 * OBJECTS_MAX;

/// The fields that guard a write or limit what it changes, without underscores. The JSON mapping of
/// protobuf reads `null` as an absent field, so an unset variable would turn them off.
const GUARDS: [&str; 11] = [
    "condition",
    "ifunchangedsince",
    "fence",
    "target",
    "revision",
    "start",
    "end",
    "prefix",
    "records",
    "partspermillion",
    "grants",
];

/// The flags of a frame.
const COMPRESSED: u8 = 1;
const END_OF_STREAM: u8 = 2;

/// How a request and its responses are encoded.
#[derive(Clone, Copy)]
pub(super) struct Encoding {
    is_json: bool,
    is_stream: bool,
}

impl Encoding {
    /// curl and `fetch` have other content types by default, so anything but protobuf is taken as JSON.
    pub fn of(head: &Parts) -> Encoding {
        let content_type = head.headers.get(CONTENT_TYPE).and_then(|value| value.to_str().ok());
        let content_type = content_type.unwrap_or_default();
        Encoding {
            is_json: !content_type.contains("proto"),
            is_stream: content_type.starts_with("application/connect+"),
        }
    }

    fn response(self, body: Body) -> Response {
        let content_type = match (self.is_stream, self.is_json) {
            (false, true) => "application/json",
            (false, false) => "application/proto",
            (true, true) => "application/connect+json",
            (true, false) => "application/connect+proto",
        };
        let headers = [(CONTENT_TYPE, content_type), (CACHE_CONTROL, "no-store")];
        // nginx would otherwise hold back the frames of a stream.
        (headers, [("x-accel-buffering", "no")], body).into_response()
    }

    /// The response to a call that has failed before its first message.
    pub fn refusal(self, problem: Problem) -> Response {
        let (code, status) = match problem.own_status() {
            // The request is not a call that this node can serve.
            Some(status) => ("unimplemented", status),
            None if self.is_stream => {
                return self.response(end_of_stream(Some(problem.failure())).into());
            }
            None => code_of(problem.failure()),
        };
        let error = error(code, problem.failure());
        problem.with_status(status).respond_with("application/json", format!("{error}\n"))
    }
}

pub(super) fn has(path: &str) -> bool {
    path.starts_with("/ratoon.v1.")
}

/// Finds the method of a request.
pub(super) fn find(head: &Parts) -> Handled<&'static rpc::Method> {
    let missing =
        |message, hint| Problem::invalid(message, hint).with_status(StatusCode::NOT_FOUND);
    let Some(method) = rpc::METHODS.iter().find(|method| method.path == head.uri.path()) else {
        return Err(missing("this node has no such method", "see docs/reference/api.md"));
    };
    if method.streams_requests {
        let hint = "use gRPC; for files, use PUT /v1/files/NAMESPACE/COLLECTION/KEY";
        return Err(missing("this method takes a stream of requests", hint));
    }
    if head.method != Method::POST {
        return Err(Problem::method_not_allowed(&[&Method::POST]));
    }

    let is_grpc = |value: &HeaderValue| value.as_bytes().starts_with(b"application/grpc");
    if Encoding::of(head).is_stream != method.streams_responses
        || head.headers.get(CONTENT_TYPE).is_some_and(is_grpc)
    {
        let stream = if method.streams_responses { "connect+" } else { "" };
        let hint = format!("send application/{stream}json or application/{stream}proto");
        let problem = Problem::invalid("the method does not take this Content-Type", &hint);
        return Err(problem.with_status(StatusCode::UNSUPPORTED_MEDIA_TYPE));
    }
    Ok(method)
}

pub(super) async fn serve(
    method: &'static rpc::Method,
    call: Call,
    body: RequestBody,
) -> Handled<Response> {
    // Without the options that its sender has put there, a request could delete more than was meant.
    if call.head.uri.query().is_some() {
        return Err(Problem::invalid("a method takes no query", "put its fields into the body"));
    }
    call.refuse_preconditions(&[])?;

    let encoding = Encoding::of(&call.head);
    let budget = call.caller.budget.clone();
    let descriptor = method.descriptor();

    let mut request = read_request(method, &call.head, body, &budget).await?;
    if encoding.is_json {
        if method.effect != Effect::Read {
            refuse_null_guards(&request)?;
        }
        request = from_json(descriptor.input(), &request, &budget)?;
    }
    let mut responses = call
        .services()
        .call(grpc::Call {
            method: method.name,
            caller: Some(call.caller()),
            connection: call.caller.connection.clone(),
            budget: Some(budget.clone()),
            messages: stream::iter([Ok(request)]).boxed(),
        })
        .await?;

    let writer = Writer { encoding, descriptor: descriptor.output(), budget };
    if encoding.is_stream {
        return Ok(encoding.response(writer.stream(responses)));
    }
    let response = responses.try_next().await?.ok_or_else(lost_answer)?;
    match writer.write(response) {
        Ok(bytes) => Ok(encoding.response(bytes.into())),
        Err(failure) if method.effect == Effect::Read => Err(failure.into()),
        Err(_) => Err(lost_answer()),
    }
}

async fn read_request(
    method: &rpc::Method,
    head: &Parts,
    body: RequestBody,
    budget: &Budget,
) -> Handled<Bytes> {
    let encoding = Encoding::of(head);
    // JSON has bytes in base64.
    let bytes_max = methods::Method::of(method).message_bytes_max;
    let bytes_max =
        if encoding.is_json { HTTP_DOCUMENT_BYTES_MAX.min(2 * bytes_max) } else { bytes_max };
    let mut message = collect(body, budget, bytes_max, too_large).await?;

    let header = if encoding.is_stream { "connect-content-encoding" } else { "content-encoding" };
    let mut compression = head.headers.get(header).map(HeaderValue::as_bytes);
    if encoding.is_stream {
        let is_compressed;
        (is_compressed, message) = only_frame(message)?;
        compression = is_compressed.then_some(compression.unwrap_or_default());
    }
    match compression {
        None | Some(b"identity") => Ok(message),
        // Some official clients compress every request by default.
        Some(b"gzip") => Ok(gunzip(&message, bytes_max, budget)?),
        Some(_) => Err(Problem::invalid(
            "the supported encodings are gzip and identity",
            "use one of them",
        )
        .with_status(StatusCode::NOT_IMPLEMENTED)),
    }
}

fn too_large() -> Failure {
    Failure::new(Code::BatchTooLarge, "the request is too large for this method")
}

/// Returns whether the message of a streaming call is compressed, and the message.
fn only_frame(body: Bytes) -> Result<(bool, Bytes), Failure> {
    match body.split_first_chunk::<PREFIX_BYTES>() {
        Some(([flags @ (0 | COMPRESSED), length @ ..], message))
            if u32::from_be_bytes(*length) as usize == message.len() =>
        {
            Ok((*flags == COMPRESSED, body.slice(PREFIX_BYTES..)))
        }
        _ => Err(invalid(
            "the body must be one frame: a byte 0, a length of 4 bytes, and the request",
        )),
    }
}

fn gunzip(compressed: &[u8], bytes_max: usize, budget: &Budget) -> Result<Bytes, Failure> {
    const STEP_BYTES: u64 = 64 << 10;
    let mut decoder = MultiGzDecoder::new(compressed);
    let mut message = Vec::new();
    loop {
        let read = decoder.by_ref().take(STEP_BYTES).read_to_end(&mut message);
        match read.map_err(|error| invalid(format!("the body is not valid gzip: {error}")))? {
            0 => return Ok(message.into()),
            _ if message.len() > bytes_max => return Err(too_large()),
            count => budget.receive(count)?,
        }
    }
}

/// Converts a request to protobuf. An empty body is an empty message. Unknown fields are refused.
pub(super) fn from_json(
    descriptor: MessageDescriptor,
    json: &[u8],
    budget: &Budget,
) -> Result<Bytes, Failure> {
    if json.is_empty() {
        return Ok(Bytes::new());
    }
    // Strings are in memory once as values, and once encoded.
    let parsing =
        budget.hold_for_conversion(parsed_bytes(json)? + 2 * json.len() + error_bytes(json))?;

    let mut deserializer = serde_json::Deserializer::from_slice(json);
    let message = DynamicMessage::deserialize(descriptor.clone(), &mut deserializer)
        .and_then(|message| deserializer.end().map(|()| message))
        .map_err(|error| {
            invalid(format!("the body is not a {}: {}", descriptor.name(), shortened(&error)))
                .hint("docs/reference/api.md lists its fields; bytes are written in base64")
        })?;
    let encoded = message.encode_to_vec();
    drop((message, parsing));
    budget.receive(encoded.len())?;
    Ok(encoded.into())
}

/// Fails if one of the `GUARDS` is null, at any depth. It allocates nothing, unlike a parser.
fn refuse_null_guards(json: &[u8]) -> Result<(), Failure> {
    let mut last_string = &json[..0];
    let mut string_start = None;
    let mut bytes = json.iter().enumerate();
    while let Some((position, byte)) = bytes.next() {
        match (byte, string_start) {
            (b'"', None) => string_start = Some(position + 1),
            (b'"', Some(start)) => {
                last_string = &json[start..position];
                string_start = None;
            }
            (b'\\', Some(_)) => _ = bytes.next(),
            // Outside strings, only `null` has this letter.
            (b'n', None) => {
                let field = std::mem::take(&mut last_string);
                if is_guard(field) {
                    let field = shortened(&field.escape_ascii());
                    return Err(invalid(format!("the field `{field}` is null"))
                        .hint("omit the field if the write does not need it"));
                }
            }
            _ => {}
        }
    }
    Ok(())
}

/// A field has two names, like `if_unchanged_since` and `ifUnchangedSince`.
fn is_guard(field: &[u8]) -> bool {
    let letters = field.iter().filter(|byte| **byte != b'_').map(u8::to_ascii_lowercase);
    GUARDS.iter().any(|guard| guard.bytes().eq(letters.clone()))
}

/// The memory for the structure of a parsed document. Three bytes, `{},`, can become a message.
fn parsed_bytes(json: &[u8]) -> Result<usize, Failure> {
    let mut objects = 0;
    let mut values = 0;
    let mut is_in_string = false;
    let mut bytes = json.iter();
    while let Some(byte) = bytes.next() {
        match byte {
            b'"' => is_in_string = !is_in_string,
            b'\\' if is_in_string => _ = bytes.next(),
            b'{' if !is_in_string => objects += 1,
            b',' if !is_in_string => values += 1,
            _ => {}
        }
    }

    if objects > OBJECTS_MAX || values > VALUES_MAX {
        let message =
            format!("the JSON has more than {OBJECTS_MAX} objects or {VALUES_MAX} values");
        return Err(Failure::new(Code::BatchTooLarge, message)
            .hint("send several smaller requests, or application/proto"));
    }
    Ok(objects * MESSAGE_BYTES + values * VALUE_BYTES)
}

/// Encodes the responses of one call.
struct Writer {
    encoding: Encoding,
    descriptor: MessageDescriptor,
    budget: Arc<Budget>,
}

impl Writer {
    fn write(&self, response: Framed) -> Result<Bytes, Failure> {
        let Encoding { is_json, is_stream } = self.encoding;
        if !is_json {
            let bytes = if is_stream { response.into_bytes() } else { response.into_message() };
            // Later, a lack of memory could only abort the response.
            self.budget.cover_answer(bytes.len())?;
            return Ok(bytes);
        }

        let encoded = response.into_message();
        let messages = schema::count_messages(self.descriptor.name(), &encoded);
        let _parsed = self.budget.hold_for_conversion(messages * MESSAGE_BYTES)?;
        let message = DynamicMessage::decode(self.descriptor.clone(), encoded);
        let message = Json::canonical(message.expect("this node has just encoded it"));

        let mut buffer = self.budget.answer_buffer();
        if !is_stream {
            // The prompt of a shell then begins on a new line.
            write_json(&mut buffer, "", &message, "\n")?;
            return Ok(buffer.finish().into());
        }
        write_json(&mut buffer, &"\0".repeat(PREFIX_BYTES), &message, "")?;
        Ok(with_prefix(0, buffer.finish()))
    }

    fn stream(self, responses: Messages<Framed>) -> Body {
        let frames = responses.map(move |response| self.write(response?));
        let until_end = stream::unfold(Some(frames), async |frames| {
            let mut frames = frames?;
            Some(match frames.next().await {
                Some(Ok(frame)) => (frame, Some(frames)),
                Some(Err(failure)) => (end_of_stream(Some(&failure)), None),
                None => (end_of_stream(None), None),
            })
        });
        Body::from_stream(until_end.map(Ok::<_, Infallible>))
    }
}

/// Fills in the prefix of a frame, for which `frame` has left room.
fn with_prefix(flags: u8, mut frame: Vec<u8>) -> Bytes {
    let length = u32::try_from(frame.len() - PREFIX_BYTES).expect("a response is bounded");
    frame[0] = flags;
    frame[1..PREFIX_BYTES].copy_from_slice(&length.to_be_bytes());
    frame.into()
}

fn end_of_stream(failure: Option<&Failure>) -> Bytes {
    let end =
        failure.map_or(json!({}), |failure| json!({"error": error(code_of(failure).0, failure)}));
    let mut frame = vec![0; PREFIX_BYTES];
    write!(frame, "{end}").expect("a vector grows as needed");
    with_prefix(END_OF_STREAM, frame)
}

/// Its detail is the `Failure`: encoded for generated clients, and as JSON for everybody else.
fn error(code: &str, failure: &Failure) -> Value {
    let detail = failure_to_proto(&with_usual_hint(failure.clone()));
    let value = BASE64_NOPAD.encode(&detail.encode_to_vec());
    let detail = json!({"type": "ratoon.v1.Failure", "value": value, "debug": Json::of(&detail)});
    json!({"code": code, "message": failure.message, "details": [detail]})
}

/// Connect has the codes of gRPC, each with a fixed HTTP status.
fn code_of(failure: &Failure) -> (&'static str, StatusCode) {
    use tonic::Code::*;
    let (name, status) = match grpc_code(failure.code) {
        Cancelled => ("canceled", 499),
        InvalidArgument => ("invalid_argument", 400),
        DeadlineExceeded => ("deadline_exceeded", 504),
        NotFound => ("not_found", 404),
        AlreadyExists => ("already_exists", 409),
        PermissionDenied => ("permission_denied", 403),
        ResourceExhausted => ("resource_exhausted", 429),
        FailedPrecondition => ("failed_precondition", 400),
        Aborted => ("aborted", 409),
        OutOfRange => ("out_of_range", 400),
        Unimplemented => ("unimplemented", 501),
        Internal => ("internal", 500),
        Unavailable => ("unavailable", 503),
        DataLoss => ("data_loss", 500),
        Unauthenticated => ("unauthenticated", 401),
        Ok | Unknown => ("unknown", 500),
    };
    (name, StatusCode::from_u16(status).expect("the table has valid numbers"))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use ratoon_api::rpc::Rpc;
    use ratoon_model::proto::v1::BatchRequest;
    use ratoon_model::types::Retry;

    use super::*;

    fn batch(json: &str) -> Result<BatchRequest, Code> {
        let descriptor = BatchRequest::METHOD.descriptor().input();
        let encoded = from_json(descriptor, json.as_bytes(), &Budget::for_tests());
        Ok(BatchRequest::decode(encoded.map_err(|failure| failure.code)?).unwrap())
    }

    #[test]
    fn the_largest_batch_fits_on_the_smallest_node_and_more_objects_are_refused_unparsed() {
        let put = r#"{"collection": {"namespace": "a", "name": "{,\"{"}, "key": "aw==", "put": {"value": "dg=="}}"#;
        let of = |write: &str, count| {
            batch(&format!(r#"{{"writes": [{}]}}"#, vec![write; count].join(",")))
        };
        assert_eq!(of(put, BATCH_WRITES_MAX).unwrap().writes.len(), BATCH_WRITES_MAX);
        assert_eq!(of("{}", 1_000_000), Err(Code::BatchTooLarge));
    }

    #[test]
    fn a_body_that_would_be_read_only_in_part_is_refused() {
        assert_eq!(batch(""), Ok(BatchRequest::default()));
        for json in [r#"{"wrtes": []}"#, "{} {}", r#"{"writes": [{"put": {}, "delete": {}}]}"#] {
            assert_eq!(batch(json), Err(Code::InvalidArgument), "{json}");
        }
    }

    #[test]
    fn a_null_is_refused_only_in_a_field_that_guards_a_write() {
        for json in [
            r#"{"writes": [{"key": "\"", "condition" : null}]}"#,
            r#"{"if_unchanged_since":null}"#,
            r#"{"note": null, "ifUnchangedSince": null}"#,
            r#"{"replace": {"parts_per_million": null}}"#,
        ] {
            assert!(refuse_null_guards(json.as_bytes()).is_err(), "{json}");
        }
        for json in [r#"{"tag": "end", "note": null}"#, r#"{"message": "\"end\": null"}"#] {
            assert_eq!(refuse_null_guards(json.as_bytes()), Ok(()), "{json}");
        }
    }

    #[test]
    fn no_status_invites_a_proxy_to_repeat_what_may_have_been_executed() {
        for code in Code::ALL.iter().filter(|code| code.retry() == Retry::Unknown) {
            let (_, status) = code_of(&Failure::new(*code, ""));
            assert!(!matches!(status.as_u16(), 429 | 503), "{code:?}");
        }
    }
}
