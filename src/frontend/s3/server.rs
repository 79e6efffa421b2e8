//! S3 as a protocol of the pipeline. "The library" is the crate `s3s`.

use std::borrow::Borrow;
use std::sync::Arc;

use axum::response::Response;
use futures::{StreamExt, TryStreamExt};
use hyper::header::{CONNECTION, CONTENT_SECURITY_POLICY, CONTENT_TYPE, EXPECT, HeaderValue};
use hyper::{Method, Request, StatusCode};
use ratoon_model::limits::MIB;
use ratoon_model::types::{Code, Consistency, Failure, Name, RegisteredClient};
use ratoon_node::Handle;
use ratoon_node::meters::trace;
use s3s::auth::SimpleAuth;
use s3s::config::{S3Config, StaticConfigProvider};
use s3s::service::{S3Service, S3ServiceBuilder};
use s3s::validation::NameValidation;
use s3s::{HttpRequest, HttpResponse};
use time::OffsetDateTime;

use super::content::verify_document;
use super::error::{Outcome, Refusal, refusal};
use super::guard::{self, BodyError, Credential, Pieces};
use super::{Endpoint, Signer, checksums, features};
use crate::pipeline::{Admission, Exchange, Protocol, RequestBody};

/// The size limit for an XML body: enough for the list of 10,000 parts.
const XML_BYTES_MAX: usize = 4 * MIB;
/// The approximate memory of one XML tag once it is parsed.
const XML_TAG_BYTES: usize = 128;

pub(crate) struct Server {
    endpoint: Endpoint,
    is_encrypted: bool,
    /// The library's service for requests that the guard has verified and prepared.
    library: S3Service,
}

/// An error response, and the failure that the pipeline logs and counts for it.
struct Refused {
    response: Box<HttpResponse>,
    failure: Failure,
}

/// The validator for bucket names. It accepts every namespace, even if S3 would not permit its
/// name.
struct NamespaceNames;

impl NameValidation for NamespaceNames {
    fn validate_bucket_name(&self, name: &str) -> bool {
        Name::parse("bucket", name).is_ok()
    }
}

#[tonic::async_trait]
impl Protocol for Server {
    async fn respond(&self, exchange: &Arc<Exchange>, request: Request<RequestBody>) -> Response {
        let amendments = Amendments::for_request(&request);
        let result = exchange
            .serve_within_deadline(|admission| self.serve(exchange, admission, request))
            .await;
        let response = result.unwrap_or_else(|refused| *refused.response);
        amendments.apply(response, rand::random()).map(axum::body::Body::new)
    }
}

impl Server {
    pub fn new(handle: Handle, is_encrypted: bool) -> Server {
        let endpoint = Endpoint { handle };
        let mut limits = S3Config::default();
        limits.xml_max_body_size = XML_BYTES_MAX;
        let mut library = library_of(&endpoint);
        library.set_config(Arc::new(StaticConfigProvider::new(limits.into())));
        // The library asks `S3Access` only if it could also verify signatures.
        library.set_auth(SimpleAuth::new());
        library.set_access(endpoint.clone());
        Server { endpoint, is_encrypted, library: library.build() }
    }

    async fn serve(
        &self,
        exchange: &Arc<Exchange>,
        admission: Admission,
        request: Request<RequestBody>,
    ) -> Result<HttpResponse, Refused> {
        if !exchange.connection.is_private(self.is_encrypted) {
            return Err(plain_text().into());
        }
        let (mut head, body) = request.into_parts();
        let now_unix_seconds = OffsetDateTime::now_utc().unix_timestamp().unsigned_abs();
        let credential = Credential::parse(&mut head, now_unix_seconds)?;
        let (client, secret) = self.account(&credential.access_key).await?.unzip();
        // An unknown key fails like a wrong secret, so that attackers cannot enumerate the clients.
        let secret = secret.unwrap_or_else(|| rand::random::<u128>().to_string());

        let length = body.length();
        let request = Request::from_parts(head, body.into_pieces().map_err(of_body).boxed());
        let body_error = BodyError::default();
        let verifying = guard::verify(
            library_of(&self.endpoint),
            &credential,
            secret,
            request,
            length,
            &body_error,
        );
        let (mut head, pieces) = verifying.await.map_err(Refused::of_signature)?.into_parts();
        let client = Arc::new(client.ok_or_else(wrong_signature)?);
        guard::prepare(&credential, &mut head)?;
        features::require_supported(&head)?;
        checksums::require_known(&head.headers)?;
        let pieces =
            if head.method == Method::POST { verify_document(&head, pieces)? } else { pieces };

        head.extensions.insert(Signer { client, admission });
        let body = body_error.watch(count_document(exchange.clone(), pieces));
        let response = call(&self.library, Request::from_parts(head, body)).await;
        if response.status() >= StatusCode::BAD_REQUEST {
            return Err(body_error.take().map_or_else(|| response.into(), Refused::from));
        }
        if let (Some(budget), Some(document)) = (exchange.budget(), response.body().bytes()) {
            budget.cover_answer(document.len())?;
        }
        Ok(response)
    }

    /// Returns the client of an access key, and its secret. An access key is the name of a client.
    async fn account(&self, access_key: &str) -> Outcome<Option<(RegisteredClient, String)>> {
        let handle = &self.endpoint.handle;
        // Every request comes here first, so this one wait makes all its reads linearizable.
        handle.wait_for(Consistency::Linearizable).await?;
        match Name::parse("client", access_key) {
            Ok(name) => Ok(handle.s3_client(&name)?),
            Err(_) => Ok(None),
        }
    }
}

fn library_of(endpoint: &Endpoint) -> S3ServiceBuilder {
    let mut library = S3ServiceBuilder::new(endpoint.clone());
    library.set_validation(NamespaceNames);
    library
}

pub(super) async fn call(library: &S3Service, request: HttpRequest) -> HttpResponse {
    Box::pin(library.call(request)).await.unwrap_or_else(|_| internal_error())
}

/// Charges an XML body to the request's budget. Any body that is not an upload is an XML document,
/// which the library keeps whole and parses.
fn count_document(exchange: Arc<Exchange>, pieces: Pieces) -> Pieces {
    let count = move |piece: Outcome<bytes::Bytes>| {
        let piece = piece?;
        if !exchange.method().streams_requests
            && let Some(budget) = exchange.budget()
        {
            let tags = piece.iter().filter(|byte| **byte == b'<').count();
            budget.receive(2 * piece.len() + tags * XML_TAG_BYTES)?;
        }
        Ok(piece)
    };
    pieces.map(count).boxed()
}

fn of_body(failure: Failure) -> Refusal {
    match failure.code {
        Code::Unavailable => refusal!(RequestTimeout, "{}", failure.message),
        Code::InvalidArgument => refusal!(IncompleteBody, "{}", failure.message),
        _ => failure.into(),
    }
}

fn plain_text() -> Refusal {
    refusal!(
        AccessDenied,
        "this node serves S3 over plain HTTP only to its own machine; set s3.certificate_file and \
         s3.key_file, or http.behind_tls_proxy"
    )
}

fn wrong_signature() -> Refusal {
    refusal!(
        SignatureDoesNotMatch,
        "the access key or the signature is wrong; send exactly the headers that were signed"
    )
}

impl Refused {
    fn of_signature(response: HttpResponse) -> Refused {
        let mut refused = match element(&response, "Code").as_deref() {
            Some("SignatureDoesNotMatch") => Refused::from(wrong_signature()),
            _ => Refused::from(response),
        };
        if refused.failure.code == Code::PermissionDenied {
            refused.failure.code = Code::Unauthenticated;
        }
        refused
    }
}

impl From<HttpResponse> for Refused {
    fn from(response: HttpResponse) -> Refused {
        // A refusal that comes from a `Failure` has noted its code.
        let code = trace::failure().unwrap_or(match response.status().as_u16() {
            403 => Code::PermissionDenied,
            404 => Code::RecordNotFound,
            412 => Code::ConditionFailed,
            500 => Code::Internal,
            503 => Code::Unavailable,
            _ => Code::InvalidArgument,
        });
        let message = element(&response, "Message").or_else(|| element(&response, "Code"));
        Refused {
            failure: Failure::new(code, message.unwrap_or_default()),
            response: Box::new(response),
        }
    }
}

impl From<Refusal> for Refused {
    fn from(refusal: Refusal) -> Refused {
        refusal.0.to_http_response().unwrap_or_else(|_| internal_error()).into()
    }
}

impl From<Failure> for Refused {
    fn from(failure: Failure) -> Refused {
        Refusal::from(failure).into()
    }
}

impl Borrow<Failure> for Refused {
    fn borrow(&self) -> &Failure {
        &self.failure
    }
}

/// The text of an element in an error document.
fn element(response: &HttpResponse, name: &str) -> Option<String> {
    let xml = response.body().bytes()?;
    let (_, rest) = std::str::from_utf8(&xml).ok()?.split_once(&format!("<{name}>"))?;
    Some(rest.split_once('<')?.0.to_owned())
}

/// The response for an error that the library cannot serialize.
fn internal_error() -> HttpResponse {
    let mut response = HttpResponse::default();
    *response.status_mut() = StatusCode::INTERNAL_SERVER_ERROR;
    response
}

/// Corrections to the library's response that some S3 clients need. They depend on the request.
struct Amendments {
    /// Whether the request may have a body. After an error, that body may be unread or never
    /// arrive, so the connection must be closed.
    may_have_body: bool,
    /// Whether the client expects a "100 Continue" for an empty body. hyper sends none, and boto3
    /// then misreads the next response on the connection.
    misses_continue: bool,
    /// Whether the request is `GetObjectAttributes`. Only its response has an ETag without quotes,
    /// which the library cannot write.
    is_get_attributes: bool,
}

impl Amendments {
    fn for_request(request: &Request<RequestBody>) -> Amendments {
        let headers = request.headers();
        Amendments {
            may_have_body: matches!(*request.method(), Method::PUT | Method::POST),
            misses_continue: headers.contains_key(EXPECT) && request.body().length() == Some(0),
            is_get_attributes: headers.contains_key("x-amz-object-attributes"),
        }
    }

    fn apply(self, mut response: HttpResponse, request_id: u64) -> HttpResponse {
        let is_error = !response.status().is_success();
        if is_error {
            let with_id = format!("<RequestId>{request_id}</RequestId></Error>");
            replace_in_xml(&mut response, "</Error>", &with_id);
        } else if self.is_get_attributes {
            replace_in_xml(&mut response, "<ETag>\"", "<ETag>");
            replace_in_xml(&mut response, "\"</ETag>", "</ETag>");
        }
        let headers = response.headers_mut();
        if self.misses_continue || (self.may_have_body && is_error) {
            headers.insert(CONNECTION, HeaderValue::from_static("close"));
        }
        // An object must not run as a page of this origin. A PDF cannot, and some viewers refuse a sandbox.
        if headers.get(CONTENT_TYPE).is_none_or(|kind| kind != "application/pdf") {
            headers.insert(CONTENT_SECURITY_POLICY, HeaderValue::from_static("sandbox"));
        }
        headers.insert("x-amz-request-id", request_id.into());
        response
    }
}

/// Replaces text in an XML response. Changes only bodies that are in memory: the content of an
/// object is a stream, and stays as it is.
fn replace_in_xml(response: &mut HttpResponse, old: &str, new: &str) {
    if let Some(xml) = response.body().bytes() {
        *response.body_mut() = String::from_utf8_lossy(&xml).replace(old, new).into();
    }
}
