//! A watch as server-sent events.
//!
//! A browser resumes a broken stream after the id of the last event that it has received. That id
//! is the cursor of the event.

use std::convert::Infallible;
use std::sync::Arc;

use axum::body::Body;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use futures::StreamExt;
use futures::stream::{self, BoxStream};
use hyper::HeaderMap;
use hyper::header::ACCEPT;
use ratoon_model::proto::v1;
use ratoon_model::proto::v1::event::Kind;
use ratoon_model::types::{Name, Retry, parse_watch_cursor, watch_cursor_text};
use schemars::{JsonSchema, SchemaGenerator};
use serde::Serialize;
use serde_json::{Value, json};

use super::call::{Call, Header};
use super::json::{Key, Stored, text_or_base64};
use super::output::{Output, write_json};
use super::problem::Problem;
use super::route::Handled;
use crate::grpc::Changes;
use crate::pipeline::Budget;

const EVENT_STREAM: &str = "text/event-stream";
/// The headers of an event stream. The last one keeps nginx from buffering events.
const HEADERS: [(&str, &str); 3] =
    [("content-type", EVENT_STREAM), ("cache-control", "no-store"), ("x-accel-buffering", "no")];
/// Tells a browser to reconnect after this many milliseconds.
const RETRY_LINE: &str = "retry: 1000\n";

/// The `data` of an event.
#[derive(Serialize, JsonSchema)]
struct Event {
    /// `put`, `delete`, `expire` or `delete_range`; for a whole collection `create`, `enter`, `drop`, `truncate`,
    /// `rename` or `configure`; and `ready` after the initial content.
    op: String,
    /// The log index. The changes of one batch or merge have the same.
    index: u64,
    /// `NAMESPACE/NAME`.
    collection: String,
    /// For a range, its first key.
    #[serde(flatten)]
    key: Option<Key>,
    /// For a put.
    #[serde(flatten)]
    stored: Option<Stored>,
    /// On request, the replaced record, if there was one.
    #[serde(skip_serializing_if = "Option::is_none")]
    previous: Option<Stored>,
    /// For a range, the key after the last; empty if the range has no end.
    #[serde(skip_serializing_if = "Option::is_none")]
    end: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    end_base64: Option<String>,
}

impl Event {
    fn of(event: v1::Event, namespace: &Name) -> Event {
        let kind = event.kind();
        let (end, end_base64) =
            if kind == Kind::DeleteRange { text_or_base64(&event.end) } else { (None, None) };
        Event {
            op: kind.name(),
            index: event.index,
            collection: format!("{namespace}/{}", event.collection),
            key: event.record.as_ref().map(|record| Key::of(&record.key)),
            stored: if kind == Kind::Put { event.record.map(Stored::of) } else { None },
            previous: event.previous.map(Stored::of),
            end,
            end_base64,
        }
    }
}

/// Renders one response of the feed as events.
fn render(response: v1::WatchResponse, namespace: &Name, budget: &Budget) -> Handled<Bytes> {
    if response.events.is_empty() {
        // An id without data is not an event, but it advances the cursor of an idle watch, so
        // that the cursor stays within the retained history.
        return Ok(format!(": heartbeat\nid: {}\n\n", watch_cursor_text(&response.cursor)).into());
    }

    let mut text = budget.answer_buffer();
    for event in response.events {
        let head = format!("id: {}\ndata: ", watch_cursor_text(&event.cursor));
        write_json(&mut text, &head, &Event::of(event, namespace), "\n\n")?;
    }
    Ok(text.finish().into())
}

pub(super) struct Events(BoxStream<'static, Bytes>);

pub(super) async fn watch(call: Call, options: v1::WatchRequest, (): ()) -> Handled<Events> {
    let namespace = call.name("namespace")?;
    let mut request = v1::WatchRequest { scope: call.scope()?.to_string(), ..options };
    // A browser reconnects with the URL of its first request.
    if let Some(last_id) = call.header(Header::LastEventId)?.filter(|id| !id.is_empty()) {
        request.cursor = parse_watch_cursor(last_id)?;
    }
    let responses = call.services().watch(call.caller(), request).await?;

    let budget = call.caller.budget;
    let rendered = responses.map(move |response| render(response?, &namespace, &budget));
    let until_failure = stream::unfold(Some(rendered), async |rendered| {
        let mut rendered = rendered?;
        Some(match rendered.next().await? {
            Ok(text) => (text, Some(rendered)),
            Err(problem) => (failure_event(&problem).into(), None),
        })
    });
    Ok(Events(stream::iter([RETRY_LINE.into()]).chain(until_failure).boxed()))
}

impl Output for Events {
    const IS_EVENT_STREAM: bool = true;

    fn describe(generator: &mut SchemaGenerator) -> Value {
        let description = "Server-sent events. The `data` of each is an `Event`. The stream ends after an event of \
                           the type `failure`, whose `data` is a `Problem`.";
        let content = json!({EVENT_STREAM: {"x-data": generator.subschema_for::<Event>()}});
        json!({"200": {"description": description, "content": content}})
    }

    fn respond(self, _: &Arc<Budget>) -> Handled<Response> {
        Ok((HEADERS, Body::from_stream(self.0.map(Ok::<_, Infallible>))).into_response())
    }
}

/// Whether the client has asked for events, as an `EventSource` does.
pub(super) fn are_accepted(headers: &HeaderMap) -> bool {
    headers.get(ACCEPT).is_some_and(|accepted| accepted == EVENT_STREAM)
}

/// Converts a failure into the response to a watch. An `EventSource` gives up permanently after any
/// status but 200. So a transient failure, like an election, becomes a stream that ends
/// immediately, and the browser reconnects.
pub(super) fn refusal(problem: Problem) -> Response {
    match problem.failure().retry {
        Retry::Never => problem.into_response(),
        Retry::Later | Retry::Unknown => {
            (HEADERS, format!("{RETRY_LINE}{}", failure_event(&problem))).into_response()
        }
    }
}

fn failure_event(problem: &Problem) -> String {
    format!("event: failure\ndata: {}\n\n", problem.to_json())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn text_of(response: v1::WatchResponse) -> String {
        let namespace = Name::parse("namespace", "a").unwrap();
        String::from_utf8(render(response, &namespace, &Budget::for_tests()).unwrap().into())
            .unwrap()
    }

    #[test]
    fn the_id_of_an_event_or_a_heartbeat_is_its_cursor() {
        let cursors_in = |events| {
            let text =
                text_of(v1::WatchResponse { events, cursor: "end".into(), ..Default::default() });
            let ids = text.lines().filter_map(|line| line.strip_prefix("id: "));
            ids.map(|id| parse_watch_cursor(id).unwrap()).collect::<Vec<_>>()
        };
        let event =
            |cursor: &'static str| v1::Event { cursor: cursor.into(), ..Default::default() };
        assert_eq!(cursors_in(vec![event("a"), event("b")]), ["a", "b"]);
        assert_eq!(cursors_in(Vec::new()), ["end"]);
    }

    #[test]
    fn a_value_cannot_end_its_event_or_forge_another() {
        let record = v1::Record { value: "\n\r\ndata: forged\n\n".into(), ..Default::default() };
        let event =
            v1::Event { kind: Kind::Put.into(), record: Some(record), ..Default::default() };
        let response = v1::WatchResponse { events: vec![event], ..Default::default() };
        let text = text_of(response);
        assert_eq!(text.matches(['\n', '\r']).count(), 3);
    }
}
