//! The responses of routes. Their bytes count against the client's share until it has taken them.

use std::sync::Arc;

use axum::body::Body;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use futures::{Stream, TryStreamExt};
use hyper::header::{CACHE_CONTROL, CONTENT_TYPE};
use ratoon_core::types::Failure;
use schemars::{JsonSchema, SchemaGenerator};
use serde::Serialize;
use serde_json::{Value, json};

use super::input::Json;
use super::route::Handled;
use crate::budget::{Budget, exhausted};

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
        let mut document = serde_json::to_vec(&self.0).expect("the keys of all maps are strings");
        // The prompt of a shell then begins on a new line.
        document.push(b'\n');
        let headers = [(CONTENT_TYPE, "application/json"), (CACHE_CONTROL, "no-store")];
        Ok((headers, whole_body(budget, document.into())?).into_response())
    }
}

pub(super) fn whole_body(budget: &Arc<Budget>, bytes: Bytes) -> Handled<Body> {
    Ok(budget.send(bytes).ok_or_else(exhausted)?.into())
}

/// After a failure, the connection is closed before the end of the body, which every client notices.
pub(super) fn streamed_body(
    budget: &Arc<Budget>,
    pieces: impl Stream<Item = Result<Bytes, Failure>> + Send + 'static,
) -> Body {
    let budget = budget.clone();
    Body::from_stream(
        pieces.and_then(move |piece| std::future::ready(budget.send(piece).ok_or_else(exhausted))),
    )
}
