//! Reads the body of a request. Anything that a route does not understand is refused.

use bytes::{Bytes, BytesMut};
use futures::TryStreamExt;
use ratoon_model::limits::{BATCH_WRITES_MAX, HTTP_DOCUMENT_BYTES_MAX, VALUE_BYTES_MAX};
use ratoon_model::types::{Code, Failure};
use ratoon_net::shortened;
use schemars::{JsonSchema, SchemaGenerator};
use serde::de::{DeserializeOwned, Error, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer};
use serde_json::{Value, json};

use super::problem::Problem;
use super::route::Handled;
use crate::pipeline::{Budget, RequestBody};

const PARSED_LISTS_BYTES_MAX: usize = 512 * BATCH_WRITES_MAX;
pub(super) const SEE_DOCUMENT: &str = "/openapi.json describes the request";

pub(super) trait Input: Sized + Send {
    /// The `requestBody` of an OpenAPI operation.
    fn describe(generator: &mut SchemaGenerator) -> Option<Value>;

    fn read(body: RequestBody, budget: &Budget) -> impl Future<Output = Handled<Self>> + Send;
}

/// A document, as the body of a request or of a response.
pub(super) struct Json<T>(pub T);

/// The body is the value of a record.
pub(super) struct RawValue(pub Bytes);

/// The body is the content of a file, and is not read yet.
pub(super) struct Upload(pub RequestBody);

impl Input for () {
    fn describe(_: &mut SchemaGenerator) -> Option<Value> {
        None
    }

    async fn read(body: RequestBody, budget: &Budget) -> Handled<()> {
        let refusal =
            || Failure::new(Code::InvalidArgument, "this request takes no body").hint(SEE_DOCUMENT);
        collect(body, budget, 0, refusal).await.map(drop)
    }
}

impl<T: DeserializeOwned + JsonSchema + Send> Input for Json<T> {
    fn describe(generator: &mut SchemaGenerator) -> Option<Value> {
        let schema = generator.subschema_for::<T>();
        Some(json!({"required": true, "content": {"application/json": {"schema": schema}}}))
    }

    async fn read(body: RequestBody, budget: &Budget) -> Handled<Self> {
        parse_document(&collect_document(body, budget).await?).map(Json)
    }
}

/// Reads a JSON body into memory. Ignores the content type, which curl and `fetch` do not set to
/// JSON by themselves.
async fn collect_document(body: RequestBody, budget: &Budget) -> Handled<Bytes> {
    let refusal = || {
        let message = format!("the body has more than {HTTP_DOCUMENT_BYTES_MAX} bytes");
        Failure::new(Code::BatchTooLarge, message)
    };
    let document = collect(body, budget, HTTP_DOCUMENT_BYTES_MAX, refusal).await?;
    // A list item may take ten times its size once it is parsed, but lists are limited.
    budget.receive((10 * document.len()).min(PARSED_LISTS_BYTES_MAX))?;
    budget.receive(error_bytes(&document))?;
    Ok(document)
}

/// The memory by which the error for a document may exceed the document. serde quotes a string of
/// the wrong type in full, with up to six characters for each byte, and copies that text.
pub(super) fn error_bytes(json: &[u8]) -> usize {
    if json.is_ascii() && !json.contains(&0x7f) {
        return 0;
    }
    let unusual = json.utf8_chunks().flat_map(|it| it.valid().chars()).filter(|it| *it > '~');
    3 * unusual.map(|it| it.escape_debug().len().saturating_sub(it.len_utf8())).sum::<usize>()
}

pub(super) fn parse_document<T: DeserializeOwned>(bytes: &[u8]) -> Handled<T> {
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

    async fn read(body: RequestBody, budget: &Budget) -> Handled<Self> {
        let refusal = || {
            Failure::new(
                Code::ValueTooLarge,
                format!("the value has more than {VALUE_BYTES_MAX} bytes"),
            )
            .hint("PUT /v1/files/... stores files of any size")
        };
        let value = collect(body, budget, VALUE_BYTES_MAX, refusal).await?;
        // The value is copied into a Raft log entry while its buffer, which has grown by doubling,
        // is still in memory.
        budget.receive(value.len())?;
        Ok(RawValue(value))
    }
}

impl Input for Upload {
    fn describe(generator: &mut SchemaGenerator) -> Option<Value> {
        RawValue::describe(generator)
    }

    async fn read(body: RequestBody, _: &Budget) -> Handled<Self> {
        Ok(Upload(body))
    }
}

/// Deserializes a list of at most `BATCH_WRITES_MAX` items. Use it for every list in a document: a
/// short item takes several times its size in memory, so the count must be checked during parsing.
pub(super) fn bounded_list<'de, D: Deserializer<'de>, T: Deserialize<'de>>(
    deserializer: D,
) -> Result<Vec<T>, D::Error> {
    struct Items<T>(Vec<T>);

    impl<'de, T: Deserialize<'de>> Visitor<'de> for Items<T> {
        type Value = Vec<T>;

        fn expecting(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
            formatter.write_str("a list")
        }

        fn visit_seq<A: SeqAccess<'de>>(mut self, mut items: A) -> Result<Vec<T>, A::Error> {
            while let Some(item) = items.next_element()? {
                if self.0.len() == BATCH_WRITES_MAX {
                    return Err(A::Error::custom(format!(
                        "a list has at most {BATCH_WRITES_MAX} items"
                    )));
                }
                self.0.push(item);
            }
            Ok(self.0)
        }
    }

    deserializer.deserialize_seq(Items(Vec::new()))
}

pub(super) async fn collect(
    body: RequestBody,
    budget: &Budget,
    bytes_max: usize,
    too_large: fn() -> Failure,
) -> Handled<Bytes> {
    match body.length() {
        Some(0) => return Ok(Bytes::new()),
        Some(length) if length > bytes_max as u64 => return Err(too_large().into()),
        _ => {}
    }
    let mut pieces = body.into_pieces();
    let mut all = BytesMut::new();
    while let Some(piece) = pieces.try_next().await? {
        if all.len() + piece.len() > bytes_max {
            return Err(too_large().into());
        }
        budget.receive(piece.len())?;
        all.extend_from_slice(&piece);
    }
    Ok(all.freeze())
}
