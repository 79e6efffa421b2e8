//! An authenticated request, with the parameters of its path and its headers as types of the API.

use std::sync::Arc;

use bytes::Bytes;
use hyper::header::{CONTENT_ENCODING, CONTENT_TYPE};
use hyper::http::request::Parts;
use ratoon_core::features::files::FILE_TYPE;
use ratoon_model::proto::v1::{self, condition};
use ratoon_model::types::{CollectionName, Consistency, Index, Name, Scope, SessionSequence};

use super::Api;
use super::problem::Problem;
use super::route::{Handled, Parameters};
use crate::pipeline::Caller;
use crate::services::Services;

/// The content type that curl and browsers send if the user has named none.
const FORM_TYPE: &str = "application/x-www-form-urlencoded";

pub(super) struct Call {
    pub api: Arc<Api>,
    pub caller: Caller,

    pub head: Parts,
    pub parameters: Parameters,
}

/// The request headers that change what a route does.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Header {
    IfMatch,
    IfNoneMatch,
    IfRange,
    Range,
    IdempotencyKey,
    LastEventId,
}

impl Header {
    pub fn name(self) -> &'static str {
        match self {
            Header::IfMatch => "If-Match",
            Header::IfNoneMatch => "If-None-Match",
            Header::IfRange => "If-Range",
            Header::Range => "Range",
            Header::IdempotencyKey => "Idempotency-Key",
            Header::LastEventId => "Last-Event-ID",
        }
    }

    pub fn meaning(self) -> &'static str {
        match self {
            Header::IfMatch => "The record must have this ETag, like `\"41\"`; `*`: it must exist.",
            Header::IfNoneMatch => {
                "For a write, `*`: the record must not exist. For a read: ETags that give 304."
            }
            Header::IfRange => "Ignore `Range` unless the record has this ETag.",
            Header::Range => "One range of bytes, like `bytes=0-1023`.",
            Header::IdempotencyKey => {
                "A unique text. A repeated request is applied only once, at any node."
            }
            Header::LastEventId => "Continue after the event with this id.",
        }
    }
}

impl Call {
    pub fn services(&self) -> &Services {
        &self.api.services
    }

    pub fn caller(&self) -> Caller {
        self.caller.clone()
    }

    /// Returns a parameter of the path; empty if the route does not have this parameter.
    fn parameter(&self, name: &str) -> Bytes {
        let found = self.parameters.iter().find(|(known, _)| *known == name);
        found.map(|(_, value)| value.clone()).unwrap_or_default()
    }

    pub fn key(&self) -> Bytes {
        self.parameter("key")
    }

    pub fn name(&self, parameter: &str) -> Handled<Name> {
        Ok(Name::parse(parameter, &String::from_utf8_lossy(&self.parameter(parameter)))?)
    }

    pub fn collection(&self) -> Handled<Option<v1::CollectionName>> {
        let name =
            CollectionName { namespace: self.name("namespace")?, name: self.name("collection")? };
        Ok(Some((&name).into()))
    }

    /// Returns the namespace or collection that the path names, for a handler that serves both
    /// kinds of route.
    pub fn scope(&self) -> Handled<Scope> {
        let has_collection = self.parameters.iter().any(|(known, _)| *known == "collection");
        let name = has_collection.then(|| self.name("collection")).transpose()?;
        Ok(Scope { namespace: self.name("namespace")?, name })
    }

    /// Returns a parameter of the query that is not a field of the request.
    pub fn query(&self, name: &str) -> Option<String> {
        let mut pairs = url::form_urlencoded::parse(self.head.uri.query()?.as_bytes());
        pairs.find(|(known, _)| known == name).map(|(_, value)| value.into_owned())
    }

    pub fn header(&self, header: Header) -> Handled<Option<&str>> {
        let mut values = self.head.headers.get_all(header.name()).iter();
        match (values.next().map(|value| value.to_str()), values.next()) {
            (None, _) => Ok(None),
            (Some(Ok(text)), None) => Ok(Some(text.trim())),
            _ => Err(Problem::invalid(
                format!("the header {} is repeated, or not ASCII", header.name()),
                "send it once",
            )),
        }
    }

    /// Returns the content type to store with a record. Empty means the collection's default type.
    pub fn content_type(&self) -> Handled<String> {
        match self.head.headers.get(CONTENT_TYPE).map(|value| value.to_str()) {
            None | Some(Ok(FORM_TYPE)) => Ok(String::new()),
            Some(Ok(text)) if text != FILE_TYPE => Ok(text.to_owned()),
            Some(_) => Err(Problem::invalid(
                "this Content-Type cannot be stored",
                "files are written below /v1/files",
            )),
        }
    }

    pub fn idempotency_key(&self) -> Handled<Option<SessionSequence>> {
        match self.header(Header::IdempotencyKey)? {
            Some("") => Err(Problem::invalid(
                "the Idempotency-Key is empty",
                "send a unique text, such as a UUID",
            )),
            key => Ok(key.map(|key| SessionSequence::keyed(key.as_bytes()))),
        }
    }

    /// The precondition of a write.
    pub fn condition(&self) -> Handled<Option<v1::Condition>> {
        let kind =
            write_condition(self.header(Header::IfMatch)?, self.header(Header::IfNoneMatch)?)?;
        Ok(kind.map(|kind| v1::Condition { kind: Some(kind) }))
    }

    /// Refuses a log index that the cluster has not reached. The services would report it as
    /// unavailable, as they do on a node that lags, and a browser or a proxy would retry forever.
    pub async fn require_reached(&self, index: Index) -> Handled<()> {
        let handle = &self.api.handle;
        if index > handle.current_view(Consistency::Stale { min_index: 0 })?.index
            && index > handle.view(Consistency::Linearizable).await?.index
        {
            let hint = "use the version of a record, or the index of a page";
            return Err(Problem::invalid(format!("index {index} is in the future"), hint));
        }
        Ok(())
    }

    /// Refuses a precondition that the request does not honour. A write must not be executed
    /// without one that its sender relies on.
    pub fn refuse_preconditions(&self, honoured: &[Header]) -> Handled<()> {
        let optional = [Header::IfMatch, Header::IfNoneMatch];
        let unknown = optional.into_iter().filter(|header| !honoured.contains(header));
        let mut unsupported =
            unknown.map(Header::name).chain(["If-Unmodified-Since", "Content-Range"]);
        let found = unsupported.find(|name| self.head.headers.contains_key(*name));
        found.map_or(Ok(()), |name| Err(unsupported_header(name)))
    }

    /// Refuses a compressed body, which a route would store as it is.
    pub fn refuse_encoding(&self) -> Handled<()> {
        match self.head.headers.get(CONTENT_ENCODING) {
            Some(value) if value != "identity" => Err(unsupported_header("Content-Encoding")),
            _ => Ok(()),
        }
    }
}

fn unsupported_header(name: &str) -> Problem {
    let message = format!("this request does not support the header {name}");
    Problem::invalid(message, "/openapi.json lists the headers of each route")
}

/// The ETag of a record is its version in quotes.
pub(super) fn entity_tag(version: u64) -> String {
    format!("\"{version}\"")
}

pub(super) fn write_condition(
    if_match: Option<&str>,
    if_none_match: Option<&str>,
) -> Handled<Option<condition::Kind>> {
    let unsupported = || {
        let hint = "send `If-Match: \"VERSION\"`, `If-Match: *` or `If-None-Match: *`";
        Problem::invalid("a write does not support this condition", hint)
    };
    match (if_match, if_none_match) {
        (None, None) => Ok(None),
        (None, Some("*")) => Ok(Some(condition::Kind::Absent(true))),
        (Some("*"), None) => Ok(Some(condition::Kind::Present(true))),
        // A proxy that compresses makes a tag weak. It still names exactly one version.
        (Some(tag), None) => {
            let version = tag.trim_start_matches("W/").trim_matches('"').parse();
            Ok(Some(condition::Kind::Version(version.map_err(|_| unsupported())?)))
        }
        _ => Err(unsupported()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_condition_that_a_write_cannot_check_is_refused() {
        for tag in ["\"41\"", "41", "W/\"41\""] {
            assert_eq!(
                write_condition(Some(tag), None).ok(),
                Some(Some(condition::Kind::Version(41)))
            );
        }
        for (if_match, if_none_match) in [
            (Some("\"1\", \"2\""), None),
            (Some(""), None),
            (None, Some("\"1\"")),
            (Some("*"), Some("*")),
        ] {
            assert!(
                write_condition(if_match, if_none_match).is_err(),
                "{if_match:?} {if_none_match:?}"
            );
        }
    }
}
