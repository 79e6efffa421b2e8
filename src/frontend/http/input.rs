//! The query and the body of a request. What a route does not understand is refused.

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures::{Stream, TryStreamExt, stream};
use http_body_util::BodyExt;
use hyper::Version;
use hyper::body::{Body, Incoming};
use percent_encoding::percent_decode_str;

use ratoon_core::limits::{API_IDLE_MS_MAX, HTTP_DOCUMENT_BYTES_MAX, VALUE_BYTES_MAX};
use ratoon_core::types::{Code, Failure};
use schemars::{JsonSchema, SchemaGenerator};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::problem::Problem;
use super::route::Handled;
use crate::budget::Metered;
use ratoon_net::shortened;

const SEE_DOCUMENT: &str = "/openapi.json describes the request";

pub(super) struct RequestBody {
    pub frames: Metered<Incoming>,
    pub version: Version,
}

impl RequestBody {
    /// Call it after the last frame. hyper ends the body of a reset HTTP/2 stream like a complete one, if the
    /// reset has no error code. For HTTP/1, it reports every early end as an error.
    fn is_complete(&self) -> bool {
        self.version != Version::HTTP_2 || self.frames.body.is_end_stream()
    }
}

pub(super) trait Input: Sized + Send {
    /// The `requestBody` of an OpenAPI operation.
    fn describe(generator: &mut SchemaGenerator) -> Option<Value>;

    fn read(body: RequestBody) -> impl Future<Output = Handled<Self>> + Send;
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct NoQuery {}

/// A document, as the body of a request or of a response.
pub(super) struct Json<T>(pub T);

/// A JSON document. An empty body stands for the default.
pub(super) struct Optional<T>(pub T);

/// The body is the value of a record.
pub(super) struct RawValue(pub Bytes);

/// The body is the content of a file, and is not read yet.
pub(super) struct Upload(RequestBody);

pub(super) fn parse_query<T: DeserializeOwned>(query: Option<&str>) -> Handled<T> {
    let query = query.unwrap_or_default();
    // The parser would replace such bytes, and so name other keys.
    if percent_decode_str(query).decode_utf8().is_err() {
        return Err(Problem::invalid(
            "the query is not UTF-8",
            "only paths and JSON can name binary keys",
        ));
    }
    serde_urlencoded::from_str(query).map_err(|error| {
        Problem::invalid(format!("the query is invalid: {}", shortened(&error)), SEE_DOCUMENT)
    })
}

impl Input for () {
    fn describe(_: &mut SchemaGenerator) -> Option<Value> {
        None
    }

    async fn read(body: RequestBody) -> Handled<()> {
        let refusal =
            || Failure::new(Code::InvalidArgument, "this request takes no body").hint(SEE_DOCUMENT);
        collect(body, 0, refusal).await.map(drop)
    }
}

impl<T: DeserializeOwned + JsonSchema + Send> Input for Json<T> {
    fn describe(generator: &mut SchemaGenerator) -> Option<Value> {
        let schema = generator.subschema_for::<T>();
        Some(json!({"required": true, "content": {"application/json": {"schema": schema}}}))
    }

    async fn read(body: RequestBody) -> Handled<Self> {
        parse_document(&collect_document(body).await?).map(Json)
    }
}

impl<T: DeserializeOwned + JsonSchema + Default + Send> Input for Optional<T> {
    fn describe(generator: &mut SchemaGenerator) -> Option<Value> {
        let mut body = Json::<T>::describe(generator)?;
        body["required"] = false.into();
        Some(body)
    }

    async fn read(body: RequestBody) -> Handled<Self> {
        let bytes = collect_document(body).await?;
        if bytes.is_empty() { Ok(T::default()) } else { parse_document(&bytes) }.map(Optional)
    }
}

/// Ignores the content type, which curl and `fetch` do not set to JSON by themselves.
async fn collect_document(body: RequestBody) -> Handled<Bytes> {
    let refusal = || {
        let message = format!("the body has more than {HTTP_DOCUMENT_BYTES_MAX} bytes");
        Failure::new(Code::BatchTooLarge, message)
    };
    collect(body, HTTP_DOCUMENT_BYTES_MAX, refusal).await
}

fn parse_document<T: DeserializeOwned>(bytes: &[u8]) -> Handled<T> {
    serde_json::from_slice(bytes).map_err(|error| {
        Problem::invalid(format!("the body is invalid: {}", shortened(&error)), SEE_DOCUMENT)
    })
}

impl Input for RawValue {
    fn describe(_: &mut SchemaGenerator) -> Option<Value> {
        let any_bytes = json!({"schema": {"type": "string", "format": "binary"}});
        Some(
            json!({"content": {"application/json": {"schema": {}}, "application/octet-stream": any_bytes}}),
        )
    }

    async fn read(body: RequestBody) -> Handled<Self> {
        let refusal = || {
            Failure::new(
                Code::ValueTooLarge,
                format!("the value has more than {VALUE_BYTES_MAX} bytes"),
            )
            .hint("PUT /v1/files/... stores files of any size")
        };
        collect(body, VALUE_BYTES_MAX, refusal).await.map(RawValue)
    }
}

impl Input for Upload {
    fn describe(generator: &mut SchemaGenerator) -> Option<Value> {
        RawValue::describe(generator)
    }

    async fn read(body: RequestBody) -> Handled<Self> {
        Ok(Upload(body))
    }
}

impl Upload {
    pub fn bytes_max(&self) -> u64 {
        self.0.frames.body.size_hint().exact().unwrap_or(u64::MAX)
    }

    /// Each piece leaves the budget of the request when the next one is read.
    pub fn into_stream(self) -> impl Stream<Item = Result<Bytes, Failure>> + Send {
        let budget = self.0.frames.budget.clone();
        pieces(self.0)
            .inspect_ok(move |_| budget.iter().for_each(|budget| budget.release_request()))
    }
}

/// Fails if the body ends early, so that no part of it is ever stored as the whole.
fn pieces(body: RequestBody) -> impl Stream<Item = Result<Bytes, Failure>> + Send {
    let incomplete = || {
        Failure::new(Code::InvalidArgument, "the body is incomplete, so nothing was written")
            .hint("send it again")
    };
    stream::try_unfold(body, move |mut body| async move {
        let next =
            tokio::time::timeout(Duration::from_millis(API_IDLE_MS_MAX), body.frames.frame()).await;
        match next.map_err(|_| incomplete())? {
            None if body.is_complete() => Ok(None),
            None => Err(incomplete()),
            // Trailers mean nothing here.
            Some(Ok(frame)) => Ok(Some((frame.into_data().unwrap_or_default(), body))),
            Some(Err(failure)) if failure.code == Code::Overloaded => Err(failure),
            Some(Err(_)) => Err(incomplete()),
        }
    })
}

async fn collect(
    body: RequestBody,
    bytes_max: usize,
    too_large: impl Fn() -> Failure,
) -> Handled<Bytes> {
    if body.frames.body.is_end_stream() {
        return Ok(Bytes::new());
    }
    if body.frames.body.size_hint().lower() > bytes_max as u64 {
        return Err(too_large().into());
    }
    let mut pieces = std::pin::pin!(pieces(body));
    let mut all = BytesMut::new();
    while let Some(piece) = pieces.try_next().await? {
        if all.len() + piece.len() > bytes_max {
            return Err(too_large().into());
        }
        all.extend_from_slice(&piece);
    }
    Ok(all.freeze())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Deserialize)]
    #[serde(deny_unknown_fields)]
    struct Query {
        prefix: String,
    }

    #[test]
    fn a_query_is_refused_rather_than_read_as_another() {
        let prefix = |query| parse_query::<Query>(Some(query)).ok().map(|query| query.prefix);
        assert_eq!(prefix("prefix=gr%C3%BCn%2B").as_deref(), Some("grün+"));
        for query in ["prefix=%ff", "prefix=a&prefix=b", "prefix=a&perfix=b"] {
            assert_eq!(prefix(query), None, "{query}");
        }
    }
}
