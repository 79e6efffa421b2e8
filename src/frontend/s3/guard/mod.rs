//! A strict parser for the credential and the body of an S3 request, in front of the lenient `s3s`.
//!
//! The crate `s3s` verifies signatures, but version 0.14 is lenient and can be made to allocate or
//! panic. Later versions need a newer Rust than ratoon does. So nothing reaches it unless this
//! module has found it unambiguous. The numbers are those of <https://github.com/s3s-project/s3s>.
//!
//! | s3s 0.14 | report | here |
//! |---|---|---|
//! | skips signed names that are absent, and accepts unsigned `x-amz-` headers | PR 818 | `credential` |
//! | copies a header each time that it is signed, and ignores repeated parameters | issue 176 | `credential` |
//! | does not check the date of a header of signature version 2 | | `credential` |
//! | collects a form before it checks its signature | issue 370 | `credential` |
//! | collects an `aws-chunked` chunk of any size, and takes a cut body for a whole one | PR 709 | `chunked` |
//! | compares signatures of version 2 in variable time | PR 659 | `verify` |
//! | takes an operation that it does not know for a put or a deletion | | `features.rs` |
//! | panics on punctuation in a date, if overflows are checked | | `credential` |
//! | panics on the metadata `=?=` | | `prepare` |
//! | refuses UTF-8 in headers, and ignores headers in a presigned URL | | `prepare` |
//!
//! The library sees each request twice: in `verify` for its signature, and after `prepare` for its operation.

mod chunked;
mod credential;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt};
use hyper::header::{CONTENT_LENGTH, HeaderValue, RANGE};
use hyper::http::Extensions;
use hyper::http::request::Parts;
use hyper::{HeaderMap, Method, Request, Uri};
use parking_lot::Mutex;
use s3s::auth::SimpleAuth;
use s3s::dto::StreamingBlob;
use s3s::route::S3Route;
use s3s::service::S3ServiceBuilder;
use s3s::{Body, HttpResponse, S3Request, S3Response, S3Result};
use sync_wrapper::SyncStream;
use tokio::time::{Instant, sleep_until};

pub(super) use self::credential::{CONTENT_SHA256, Credential};
use super::content::{STORED_HEADERS, StoredHeaders, UnsizedBody};
use super::error::{Outcome, Refusal, refusal};

/// The delay of a refusal. Every wrong signature is refused this long after its verification began,
/// which prevents timing attacks.
const REFUSAL_DELAY: Duration = Duration::from_millis(10);

pub(super) type Pieces = BoxStream<'static, Outcome<Bytes>>;

/// Why a body has failed. The library would report an internal error instead.
#[derive(Clone, Default)]
pub(super) struct BodyError(Arc<Mutex<Option<Refusal>>>);

/// Takes over every request from the library, as soon as the library has verified its signature.
#[derive(Clone, Default)]
struct Verified(Arc<Mutex<Option<S3Request<Body>>>>);

impl BodyError {
    /// Wraps the pieces as a body for the library, and keeps the body's first error here.
    pub fn watch(&self, pieces: Pieces) -> Body {
        let first = self.0.clone();
        let pieces = pieces.map_err(move |refusal| {
            first.lock().get_or_insert(refusal);
            std::io::Error::other("the body was refused")
        });
        StreamingBlob::wrap(SyncStream::new(pieces)).into()
    }

    pub fn take(&self) -> Option<Refusal> {
        self.0.lock().take()
    }
}

/// Verifies the signature, or returns the library's refusal. `length` is the announced length of
/// the body.
///
/// The returned body has no framing, and fails unless it matches the signature. See `UnsizedBody`
/// for the exception.
pub(super) async fn verify(
    mut library: S3ServiceBuilder,
    credential: &Credential,
    secret: String,
    request: Request<Pieces>,
    length: Option<u64>,
    body_error: &BodyError,
) -> Result<Request<Pieces>, HttpResponse> {
    let (mut head, pieces) = request.into_parts();
    let pieces = check_chunks(credential, pieces);
    let mut withheld = None;
    let body = match (credential.chunking, length) {
        (None, Some(0)) => Body::empty(),
        // The library refuses an upload without a length.
        (None, None) if head.method == Method::PUT => {
            head.extensions.insert(UnsizedBody);
            withheld = Some(pieces);
            Body::empty()
        }
        _ => body_error.watch(pieces),
    };

    let verified = Verified::default();
    library.set_auth(SimpleAuth::from_single(credential.access_key.clone(), secret));
    library.set_route(verified.clone());

    let refusal_due = Instant::now() + REFUSAL_DELAY;
    let response = super::server::call(&library.build(), Request::from_parts(head, body)).await;
    let taken = verified.0.lock().take();
    let Some(S3Request { input, method, uri, headers, extensions, trailing_headers, .. }) = taken
    else {
        sleep_until(refusal_due).await;
        return Err(response);
    };

    let decoded = input.map_err(|error| refusal!(IncompleteBody, "{error}")).boxed();
    let mut request = Request::new(withheld.unwrap_or(decoded));
    *request.method_mut() = method;
    *request.uri_mut() = uri;
    *request.headers_mut() = headers;
    *request.extensions_mut() = extensions;
    if let Some(trailers) = trailing_headers {
        request.extensions_mut().insert(trailers);
    }
    Ok(request)
}

/// Fails at the first fault in the framing of a body, if it has one.
pub(super) fn check_chunks(credential: &Credential, pieces: Pieces) -> Pieces {
    match credential.chunking {
        Some(chunking) => chunked::check(pieces, chunking),
        None => pieces,
    }
}

/// Gives a verified request the form in which the library reads its operation correctly.
pub(super) fn prepare(credential: &Credential, head: &mut Parts) -> Outcome<()> {
    credential.remove_from(head)?;
    require_decodable_metadata(&head.headers)?;
    if let Some(chunking) = credential.chunking {
        head.headers.insert(CONTENT_LENGTH, HeaderValue::from(chunking.content_bytes));
    }
    // As in Amazon S3, a request for several ranges gets the whole object.
    if head.headers.get(RANGE).is_some_and(|ranges| ranges.as_bytes().contains(&b',')) {
        head.headers.remove(RANGE);
    }
    let mut stored = HeaderMap::new();
    for name in STORED_HEADERS {
        let values: Vec<_> = head.headers.get_all(name).iter().map(HeaderValue::as_bytes).collect();
        let list = HeaderValue::from_bytes(&values.join(&b',')).expect("its items are valid");
        if head.headers.remove(name).is_some() {
            stored.insert(name, list);
        }
    }
    head.extensions.insert(StoredHeaders(stored));
    Ok(())
}

#[tonic::async_trait]
impl S3Route for Verified {
    fn is_match(&self, _: &Method, _: &Uri, _: &HeaderMap, _: &mut Extensions) -> bool {
        true
    }

    async fn call(&self, request: S3Request<Body>) -> S3Result<S3Response<Body>> {
        request.credentials.as_ref().ok_or_else(credential::not_signed)?;
        *self.0.lock() = Some(request);
        Ok(S3Response::new(Body::empty()))
    }
}

/// Refuses the metadata value `=?=`. The library takes it for an encoded word of RFC 2047 whose
/// delimiters overlap, and panics.
fn require_decodable_metadata(headers: &HeaderMap) -> Outcome<()> {
    for (name, value) in headers {
        if !name.as_str().starts_with("x-amz-meta-") {
            continue;
        }
        let value = String::from_utf8_lossy(value.as_bytes());
        let is_encoded = value.trim().starts_with("=?") && value.trim().ends_with("?=");
        if is_encoded && value.split_whitespace().any(|word| word == "=?=") {
            return Err(refusal!(InvalidArgument, "{name} is not a valid RFC 2047 encoded word"));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests;
