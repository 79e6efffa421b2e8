//! The responses of routes. Their bytes count against the client's share until it has read them.

use std::io::Write;
use std::sync::Arc;

use axum::response::{IntoResponse, Response};
use hyper::header::{CACHE_CONTROL, CONTENT_TYPE};
use ratoon_model::types::Failure;
use schemars::{JsonSchema, SchemaGenerator};
use serde::Serialize;
use serde_json::{Value, json};

use super::input::Json;
use super::route::Handled;
use crate::pipeline::{AnswerBuffer, Budget, exhausted};

pub(super) trait Output {
    const IS_EVENT_STREAM: bool = false;

    /// The `responses` of an OpenAPI operation, without its failures.
    fn describe(generator: &mut SchemaGenerator) -> Value;

    fn respond(self, budget: &Arc<Budget>) -> Handled<Response>;
}

impl<T: Serialize + JsonSchema> Output for Json<T> {
    fn describe(generator: &mut SchemaGenerator) -> Value {
        let schema = generator.subschema_for::<T>();
        json!({"200": {"description": "Success.", "content": {"application/json": {"schema": schema}}}})
    }

    fn respond(self, budget: &Arc<Budget>) -> Handled<Response> {
        let mut document = budget.answer_buffer();
        // The prompt of a shell then begins on a new line.
        write_json(&mut document, "", &self.0, "\n")?;
        let headers = [(CONTENT_TYPE, "application/json"), (CACHE_CONTROL, "no-store")];
        Ok((headers, document.finish()).into_response())
    }
}

/// Writes a document between two texts. JSON needs up to six characters for a byte.
pub(super) fn write_json(
    buffer: &mut AnswerBuffer<'_>,
    before: &str,
    document: &impl Serialize,
    after: &str,
) -> Result<(), Failure> {
    let mut write = || {
        buffer.write_all(before.as_bytes())?;
        serde_json::to_writer(&mut *buffer, document)?;
        buffer.write_all(after.as_bytes())
    };
    // The keys of all maps are strings, so only the buffer can fail.
    write().map_err(|error| error.downcast().unwrap_or_else(|_| exhausted()))
}

#[cfg(test)]
mod tests {
    use ratoon_model::limits::MIB;
    use ratoon_model::types::Code;

    use super::*;

    #[test]
    fn an_answer_that_can_never_fit_does_not_invite_a_retry() {
        let write = |bytes| {
            write_json(&mut Budget::for_tests().answer_buffer(), "", &"\u{1}".repeat(bytes), "")
                .map_err(|failure| failure.code)
        };
        assert_eq!(write(4 * MIB), Ok(()));
        assert_eq!(write(8 * MIB), Err(Code::ValueTooLarge));
    }
}
