//! Helpers for the tests of the rules in this module. `tests/s3` sends signed requests to a node.
#![allow(clippy::unwrap_used)]

use hyper::HeaderMap;

use super::error::Outcome;

/// The S3 error code, or `OK`.
pub(super) fn code<T>(outcome: Outcome<T>) -> String {
    outcome.map_or_else(|refusal| refusal.0.code().as_str().to_owned(), |_| "OK".to_owned())
}

pub(super) fn headers(pairs: &[(&str, &str)]) -> HeaderMap {
    pairs.iter().map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap())).collect()
}
