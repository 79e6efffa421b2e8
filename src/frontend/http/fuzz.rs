//! Fuzzes the parsers of the HTTP API: paths, queries, headers and documents.
//!
//! An input is a request line, a line for each header, and perhaps an empty line and a body.

use hyper::http::request::Parts;
use ratoon_api::rpc::{self, Json};
use ratoon_api::testing;
use ratoon_fuzz::{Target, Verdict, bounded};
use ratoon_model::types::{self, Scope};

use super::call::write_condition;
use super::connect::from_json;
use super::content::parse_range;
use super::input::parse_document;
use super::json::{parse_cursor, parse_milliseconds, parse_revision};
use super::query::Query;
use super::records::Batch;
use super::route::{self, Handled, Route};
use super::{routes, token_of};
use crate::pipeline::Budget;
use crate::testing::parse_request;

const CONTENT_BYTES: u64 = 10;
const WORDS: &[&str] =
    &["\n", "/", "&", "=", "-", "\"", "%FF", "18446744073709551615", "1000ms", "null", "[", "{"];
const EXAMPLES: [(&str, &str); 6] = [
    ("get", "GET /v1/records/a/b/c%2Fd?at=-1h10m\nrange: bytes=2-4"),
    ("put", "PUT /v1/records/a/b/c?ttl=30s\nif-match: W/\"41\"\nauthorization: Bearer ratoon_a_0"),
    ("scan", "GET /v1/records/a/b?at=2026-01-31T12:00:00Z&cursor=AQID&keys_only=true&min_index=3"),
    ("watch", "GET /v1/watch/a?prefix=k&from=7&access_token=ratoon_a_0\nlast-event-id: AQID.3"),
    (
        "batch",
        "POST /v1/batch\n\n\
         {\"writes\": [{\"op\": \"put\", \"collection\": \"a/b\", \"key_base64\": \"AQ==\", \"json\": [1], \"ttl\": \"1d\"},\
         {\"op\": \"increment\", \"collection\": \"a/b\", \"key\": \"k\", \"by\": -1}]}",
    ),
    ("file", "PUT /v1/files/a/b/c?metadata.owner=x&expires_unix_ms=5"),
];

#[test]
fn requests() {
    let routes = routes::all();
    let examples = EXAMPLES.map(|(name, request)| (name, request.as_bytes().to_vec()));
    let target = Target { words: WORDS, ..Target::new("http-request", examples.into()) };
    target.run(|input| match parse_request(input) {
        Some((head, body)) => Verdict::of(&bounded(input, || check_request(&routes, &head, body))),
        None => Verdict::Refused,
    });
}

fn check_request(routes: &[Route], head: &Parts, body: &[u8]) -> Handled<()> {
    let route = route::find(routes, &head.method, head.uri.path())?.route;
    let _token = token_of(head, route.is_event_stream);
    let query = head.uri.query().unwrap_or_default();
    Query::parse(&route.query, query)?;
    for (_, value) in url::form_urlencoded::parse(query.as_bytes()) {
        check_value(&value);
    }
    for value in head.headers.values() {
        check_value(&String::from_utf8_lossy(value.as_bytes()));
    }
    if body.is_empty() { Ok(()) } else { parse_document::<Batch>(body)?.into_writes().map(drop) }
}

/// Passes a value to every parser, whatever the value's name.
fn check_value(text: &str) {
    let _revision = parse_revision(text);
    let _duration = parse_milliseconds(text);
    let _cursor = parse_cursor(text);
    let _scope = text.parse::<Scope>();
    let _id = types::parse_watch_cursor(text);
    let _condition = write_condition(Some(text), None);
    if let Ok(Some(range)) = parse_range(text, CONTENT_BYTES) {
        assert!(range.start < range.end && range.end <= CONTENT_BYTES, "{range:?}");
    }
}

/// An input is the name of a method, a newline, and its request as JSON.
#[test]
fn requests_in_json() {
    let example = |method: &&rpc::Method| {
        let request = testing::example(&method.descriptor().input(), "a");
        let json = serde_json::to_string(&Json::canonical(request)).expect("it is valid");
        (method.name, format!("{}\n{json}", method.name).into_bytes())
    };
    let examples = rpc::METHODS.iter().map(example).collect();
    let target =
        Target { words: WORDS, is_generated: true, ..Target::new("connect-request", examples) };
    target.run(|input| {
        let mut lines = input.splitn(2, |byte| *byte == b'\n');
        let name = lines.next().unwrap_or_default();
        let Some(method) = rpc::METHODS.iter().find(|method| method.name.as_bytes() == name) else {
            return Verdict::Refused;
        };
        let descriptor = method.descriptor().input();
        let json = lines.next().unwrap_or_default();
        Verdict::of(&from_json(descriptor, json, &Budget::for_tests()))
    });
}
