//! URLs of object stores.

use super::{Code, Failure};

const URL_BYTES_MAX: usize = 255;

/// Validates the URL of an object store. Each location has only one valid spelling, and a URL that
/// could contain a secret is invalid.
pub fn validate_store_url(url: &str) -> Result<(), Failure> {
    let path =
        ["s3://", "gs://", "az://", "file:///"].iter().find_map(|scheme| url.strip_prefix(scheme));
    let is_plain = |part: &str| {
        !matches!(part, "" | "." | "..")
            && part.chars().all(|c| c.is_ascii_alphanumeric() || "-_.=+".contains(c))
    };
    if url.len() <= URL_BYTES_MAX && path.is_some_and(|path| path.split('/').all(is_plain)) {
        return Ok(());
    }
    Err(Failure::new(Code::InvalidArgument, "this is not the URL of an object store").hint(
        "write s3://BUCKET/PREFIX, gs://BUCKET/PREFIX, az://CONTAINER/PREFIX or file:///DIRECTORY, with \
         letters, digits and -_.=+",
    ))
}
