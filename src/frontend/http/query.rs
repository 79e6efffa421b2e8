//! The query of a route. Its parameters are the fields of the route's request message, so a route
//! has every option of its method.
//!
//! Each parameter is encoded as its protobuf field. Together, they are the encoded request.

use percent_encoding::percent_decode_str;
use prost::encoding::{bytes, message, sint64, uint64};
use prost_reflect::{FieldDescriptor, Kind, MessageDescriptor};
use ratoon_model::proto::v1;
use ratoon_model::types::{Consistency, Index, Revision, parse_watch_cursor};
use ratoon_net::shortened;

use super::input::SEE_DOCUMENT;
use super::json::{parse_cursor, parse_milliseconds, parse_revision};
use super::problem::Problem;
use super::route::Handled;

/// The fields that a route takes from its path, its headers or its body.
pub(super) const NOT_IN_QUERY: [&str; 11] = [
    "collection",
    "key",
    "scope",
    "condition",
    "content_type",
    "session",
    "value",
    "patch",
    "data",
    "last",
    "writes",
];

pub(super) struct Parameter {
    pub name: String,
    pub form: Form,
    /// `None`: the handler reads the parameter by itself.
    pub field: Option<FieldDescriptor>,
    /// The description, if it is not the comment of the field.
    pub meaning: Option<&'static str>,
}

/// How the text of a parameter becomes a field.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Form {
    Text,
    Flag,
    Unsigned {
        max: u64,
    },
    Signed,
    Duration,
    Cursor,
    WatchCursor,
    Revision,
    Stale,
    MinIndex,
    Ttl,
    Deadline,
    /// `NAME.KEY=VALUE`, an entry of a map.
    Entry,
}

const REVISION: &str = "A log index, a time like `2026-01-31T12:00:00Z`, `-10m`, or a tag.";
const STALE: &str = "Read this node's own state, which needs no quorum but may be out of date.";
const MIN_INDEX: &str = "Like `stale`, once this node has applied this log index.";
const TTL: &str = "The record expires after this time, like `30s` or `2h`.";
const DEADLINE: &str = "Instead of `ttl`: the record expires at this time, ms since 1970.";
const DURATION: &str = "A duration, like `30s` or `2h`.";

pub(super) fn parameters_of(request: &MessageDescriptor) -> Vec<Parameter> {
    let fields = request.fields().filter(|field| !NOT_IN_QUERY.contains(&field.name()));
    fields.flat_map(|field| parameters_of_field(&field)).collect()
}

fn parameters_of_field(field: &FieldDescriptor) -> Vec<Parameter> {
    let name = field.name();
    let described = |name: &str, form, meaning| Parameter {
        name: name.to_owned(),
        form,
        field: Some(field.clone()),
        meaning,
    };
    let plain = |form| vec![described(name, form, None)];

    match field.kind() {
        Kind::Message(message) => match message.name() {
            "Revision" if name == "revision" => {
                vec![described("at", Form::Revision, Some(REVISION))]
            }
            "Revision" => vec![described(name, Form::Revision, Some(REVISION))],
            "Consistency" => vec![
                described("stale", Form::Stale, Some(STALE)),
                described("min_index", Form::MinIndex, Some(MIN_INDEX)),
            ],
            "Expiry" => vec![
                described("ttl", Form::Ttl, Some(TTL)),
                described("expires_unix_ms", Form::Deadline, Some(DEADLINE)),
            ],
            _ if field.is_map() => plain(Form::Entry),
            // A test of the routes notices the missing option.
            _ => Vec::new(),
        },
        Kind::Bytes if field.full_name() == "ratoon.v1.WatchRequest.cursor" => {
            plain(Form::WatchCursor)
        }
        Kind::Bytes if name == "cursor" => plain(Form::Cursor),
        Kind::Bytes | Kind::String => plain(Form::Text),
        Kind::Bool => plain(Form::Flag),
        Kind::Uint64 if name == "ttl_ms" => vec![described("ttl", Form::Duration, Some(DURATION))],
        Kind::Uint64 => plain(Form::Unsigned { max: u64::MAX }),
        Kind::Uint32 => plain(Form::Unsigned { max: u32::MAX.into() }),
        Kind::Sint64 => plain(Form::Signed),
        _ => Vec::new(),
    }
}

/// A parsed query.
#[derive(Default)]
pub(super) struct Query {
    pub encoded: Vec<u8>,
    /// The highest log index among its revisions; 0: there is none.
    pub highest_index: Index,
}

impl Query {
    /// Refuses a parameter that is unknown, repeated or malformed.
    pub fn parse(parameters: &[Parameter], text: &str) -> Handled<Query> {
        // The parser would replace such bytes, and so name other keys.
        if percent_decode_str(text).decode_utf8().is_err() {
            let hint = "only paths and JSON can name binary keys";
            return Err(Problem::invalid("the query is not UTF-8", hint));
        }

        let mut query = Query::default();
        let mut seen = Vec::new();
        for (name, value) in url::form_urlencoded::parse(text.as_bytes()) {
            let refusal = |problem| {
                let message = format!("the parameter {:?} {problem}", shortened(&name));
                Problem::invalid(message, SEE_DOCUMENT)
            };
            let (prefix, entry) = name.split_once('.').unwrap_or((&name, ""));
            let fits =
                |it: &&Parameter| it.name == prefix && (it.form == Form::Entry) != entry.is_empty();
            let parameter = parameters.iter().find(fits).ok_or_else(|| refusal("is unknown"))?;

            // A record has only one expiry.
            let option = if parameter.form == Form::Deadline { "ttl" } else { &name };
            if seen.iter().any(|earlier| earlier == option) {
                return Err(refusal("repeats an option"));
            }
            seen.push(option.to_owned());

            if let Some(field) = &parameter.field {
                query.encode(field.number(), parameter.form, entry, &value)?;
            }
        }
        Ok(query)
    }

    fn encode(&mut self, number: u32, form: Form, entry: &str, text: &str) -> Handled<()> {
        let out = &mut self.encoded;
        let expiry = |kind| v1::Expiry { kind: Some(kind) };
        let stale = |min_index| v1::Consistency::from(Consistency::Stale { min_index });

        match form {
            Form::Text => bytes::encode(number, &text.as_bytes().to_vec(), out),
            Form::Flag => uint64::encode(number, &parse::<bool>(text)?.into(), out),
            Form::Unsigned { max } => uint64::encode(number, &parse::<u64>(text)?.min(max), out),
            Form::Signed => sint64::encode(number, &parse(text)?, out),
            Form::Duration => uint64::encode(number, &parse_milliseconds(text)?, out),
            Form::Cursor => bytes::encode(number, &parse_cursor(text)?, out),
            Form::WatchCursor => bytes::encode(number, &parse_watch_cursor(text)?, out),
            Form::Stale if !parse::<bool>(text)? => {}
            Form::Stale => message::encode(number, &stale(0), out),
            Form::MinIndex => message::encode(number, &stale(parse(text)?), out),
            Form::Ttl => {
                let kind = v1::expiry::Kind::AfterMs(parse_milliseconds(text)?);
                message::encode(number, &expiry(kind), out);
            }
            Form::Deadline => {
                message::encode(number, &expiry(v1::expiry::Kind::AtUnixMs(parse(text)?)), out);
            }
            Form::Revision => {
                let revision = parse_revision(text)?;
                if let Revision::Index(index) = revision {
                    self.highest_index = self.highest_index.max(index);
                }
                let revision = Option::<v1::Revision>::from(&revision);
                message::encode(number, &revision.unwrap_or_default(), out);
            }
            Form::Entry => {
                let mut pair = Vec::new();
                bytes::encode(1, &entry.as_bytes().to_vec(), &mut pair);
                bytes::encode(2, &text.as_bytes().to_vec(), &mut pair);
                bytes::encode(number, &pair, out);
            }
        }
        Ok(())
    }
}

fn parse<T: std::str::FromStr<Err: std::fmt::Display>>(text: &str) -> Handled<T> {
    text.parse().map_err(|error| {
        Problem::invalid(
            format!("the value {:?} is invalid: {error}", shortened(&text)),
            SEE_DOCUMENT,
        )
    })
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use ratoon_api::rpc::Rpc;

    use super::*;

    fn request<R: Rpc>(text: &str) -> Option<R> {
        let query = Query::parse(&parameters_of(&R::METHOD.descriptor().input()), text).ok()?;
        Some(R::decode(&query.encoded[..]).unwrap())
    }

    #[test]
    fn each_form_of_a_parameter_becomes_its_field() {
        let scan = v1::ScanRequest {
            prefix: "grün+".into(),
            limit: u32::MAX,
            cursor: vec![1, 2, 3].into(),
            reverse: true,
            consistency: Some(Consistency::Stale { min_index: 7 }.into()),
            revision: (&Revision::Ago(600_000)).into(),
            ..Default::default()
        };
        let text = "prefix=gr%C3%BCn%2B&limit=4294967296&cursor=AQID&reverse=true&min_index=7&stale=true&at=-10m";
        assert_eq!(request(text), Some(scan));

        let file: v1::PutFileRequest = request("metadata.a.b=1&metadata.c=2&ttl=2s").unwrap();
        assert_eq!(Vec::from_iter(file.metadata.keys()), ["a.b", "c"]);
        assert_eq!(file.expiry.unwrap().kind, Some(v1::expiry::Kind::AfterMs(2_000)));
    }

    #[test]
    fn a_query_is_refused_rather_than_read_as_another() {
        for text in
            ["prefix=%ff", "prefix=a&prefix=b", "perfix=b", "prefix.a=b", "reverse=yes", "key=k"]
        {
            assert_eq!(request::<v1::ScanRequest>(text), None, "{text}");
        }
        for text in ["ttl=1s&expires_unix_ms=5", "metadata=a"] {
            assert_eq!(request::<v1::PutFileRequest>(text), None, "{text}");
        }
    }
}
