//! A route: a method and a path with their handler.
//!
//! The types of a handler both parse its requests and describe them, so the OpenAPI document cannot differ
//! from what the node accepts.

use axum::response::Response;
use bytes::Bytes;
use futures::future::BoxFuture;
use hyper::{Method, StatusCode};
use percent_encoding::percent_decode_str;
use prost::{Message, Name};
use ratoon_api::rpc;
use ratoon_model::types::{Code, Failure};
use schemars::SchemaGenerator;
use serde_json::Value;

use super::call::{Call, Header};
use super::input::Input;
use super::output::Output;
use super::problem::Problem;
use super::query::{Form, Parameter, Query, parameters_of};
use crate::methods;
use crate::pipeline::RequestBody;

pub(super) type Handled<T> = Result<T, Problem>;
type Handler =
    Box<dyn Fn(Call, Query, RequestBody) -> BoxFuture<'static, Handled<Response>> + Send + Sync>;

pub(super) struct Route {
    pub method: Method,
    /// The path pattern, with parameters in braces. `{key}` takes the rest of the path.
    pub path: &'static str,
    /// The name of the operation in generated clients.
    pub name: &'static str,
    pub summary: &'static str,
    /// The access rules and limits of the gRPC method that the route calls.
    pub rule: methods::Method,
    /// The headers that the route honours.
    pub headers: &'static [Header],
    pub query: Vec<Parameter>,
    pub is_event_stream: bool,
    pub describe: fn(&mut SchemaGenerator) -> Description,
    handler: Handler,
}

/// Parts of an OpenAPI operation.
pub(super) struct Description {
    pub request_body: Option<Value>,
    pub responses: Value,
}

/// The parameters of a path by name, without their percent-encoding.
pub(super) type Parameters = Vec<(&'static str, Bytes)>;

pub(super) struct Matched<'a> {
    pub route: &'a Route,
    pub parameters: Parameters,
}

impl Route {
    /// Creates a route. `line` is like `GET /v1/locks/{namespace}`. The handler gets the query as a
    /// message, which is usually the request of `rule`.
    pub fn new<Options, In, Out, Handling>(
        line: &'static str,
        rule: &rpc::Method,
        handler: fn(Call, Options, In) -> Handling,
    ) -> Route
    where
        Options: Message + Name + Default + 'static,
        In: Input + 'static,
        Out: Output,
        Handling: Future<Output = Handled<Out>> + Send + 'static,
    {
        let (method, path) = line.split_once(' ').expect("a route has a method and a path");
        let options = rpc::SCHEMA.get_message_by_name(&Options::full_name());

        let handler =
            move |call: Call, query: Query, body| -> BoxFuture<'static, Handled<Response>> {
                Box::pin(async move {
                    let options = Options::decode(&query.encoded[..]).expect("it was just encoded");
                    let budget = call.caller.budget.clone();
                    let input = In::read(body, &budget).await?;
                    let is_read = call.head.method.is_safe();
                    let response = handler(call, options, input).await?.respond(&budget);
                    response.map_err(|problem| if is_read { problem } else { lost_answer() })
                })
            };

        Route {
            method: method.parse().expect("a route has a valid method"),
            path,
            name: "",
            summary: "",
            rule: methods::Method::of(rule),
            query: parameters_of(&options.expect("it is a message of the API")),
            headers: &[],
            is_event_stream: Out::IS_EVENT_STREAM,
            describe: |generator| Description {
                request_body: In::describe(generator),
                responses: Out::describe(generator),
            },
            handler: Box::new(handler),
        }
    }

    pub fn named(self, name: &'static str, summary: &'static str) -> Route {
        Route { name, summary, rule: methods::Method { label: name, ..self.rule }, ..self }
    }

    /// Sets the working memory, for a route that needs more than the method that it calls.
    pub fn working_bytes(self, working_bytes: usize) -> Route {
        Route { rule: methods::Method { working_bytes, ..self.rule }, ..self }
    }

    pub fn headers(self, headers: &'static [Header]) -> Route {
        Route { headers, ..self }
    }

    /// Accepts a parameter that is not a field of the request. The handler reads it by itself.
    pub fn parameter(mut self, name: &str, meaning: &'static str) -> Route {
        let name = name.to_owned();
        self.query.push(Parameter { name, form: Form::Text, field: None, meaning: Some(meaning) });
        self
    }

    pub async fn run(&self, call: Call, body: RequestBody) -> Handled<Response> {
        if self.method != Method::GET {
            call.refuse_preconditions(self.headers)?;
            call.refuse_encoding()?;
        }
        let query = Query::parse(&self.query, call.head.uri.query().unwrap_or_default())?;
        if query.highest_index > 0 {
            call.require_reached(query.highest_index).await?;
        }
        (self.handler)(call, query, body).await
    }

    pub fn parameter_names(&self) -> impl Iterator<Item = &'static str> {
        self.path.split('/').filter_map(parameter_name)
    }
}

fn parameter_name(segment: &'static str) -> Option<&'static str> {
    segment.strip_prefix('{')?.strip_suffix('}')
}

/// Extracts the parameters of a path; `None` if the path does not match the pattern.
fn parameters(pattern: &'static str, path: &str) -> Option<Parameters> {
    let count = if pattern.ends_with("{key}") { pattern.split('/').count() } else { usize::MAX };
    let mut segments = path.splitn(count, '/');
    let mut parameters = Vec::new();
    for expected in pattern.split('/') {
        let segment = segments.next()?;
        match parameter_name(expected) {
            Some(name) => parameters.push((name, percent_decode_str(segment).collect())),
            None if segment == expected => {}
            None => return None,
        }
    }
    segments.next().is_none().then_some(parameters)
}

/// Finds the route of a request. `HEAD` matches the route of `GET`.
pub(super) fn find<'a>(routes: &'a [Route], method: &Method, path: &str) -> Handled<Matched<'a>> {
    let method = if method == Method::HEAD { &Method::GET } else { method };
    let fit = |route: &'a Route| Some(Matched { route, parameters: parameters(route.path, path)? });
    if let Some(matched) = routes.iter().filter(|route| route.method == method).find_map(fit) {
        return Ok(matched);
    }
    let allowed: Vec<&Method> =
        routes.iter().filter_map(fit).map(|other| &other.route.method).collect();
    if allowed.is_empty() {
        let hint =
            "a record is /v1/records/NAMESPACE/COLLECTION/KEY; /openapi.json lists all paths";
        return Err(
            Problem::invalid("this node has no such path", hint).with_status(StatusCode::NOT_FOUND)
        );
    }
    Err(Problem::method_not_allowed(&allowed))
}

/// The failure for a request that was executed, but whose response does not fit in memory. It is
/// not `overloaded`, which would tell the caller to retry a change that was already made.
pub(super) fn lost_answer() -> Problem {
    Failure::new(
        Code::OutcomeUnknown,
        "the request was executed, but there is no memory for its answer",
    )
    .hint("repeat it only with the same Idempotency-Key")
    .into()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn values(pattern: &'static str, path: &str) -> Option<Vec<Bytes>> {
        Some(parameters(pattern, path)?.into_iter().map(|(_, value)| value).collect())
    }

    #[test]
    fn a_key_is_the_rest_of_the_path_and_may_be_any_bytes() {
        let key =
            |rest: &str| values("/r/{name}/{key}", &format!("/r/c/{rest}")).unwrap().remove(1);
        assert_eq!(key("a/b//c/"), "a/b//c/");
        assert_eq!(key("a%2Fb+%20%25"), "a/b+ %");
        assert_eq!(key("%ff%00"), &b"\xff\0"[..]);
    }

    #[test]
    fn an_empty_key_never_reaches_the_route_of_its_collection() {
        assert_eq!(values("/r/{name}", "/r/c/"), None);
        assert_eq!(values("/r/{name}/{key}", "/r/c/").unwrap(), ["c", ""]);
        assert_eq!(values("/r/{name}/{key}", "/r/c"), None);
    }
}
