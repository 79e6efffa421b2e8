//! A failure as an HTTP response, in the form of RFC 9457.

use axum::response::{IntoResponse, Response};
use hyper::header::{ALLOW, CONTENT_TYPE, HeaderName, HeaderValue, RETRY_AFTER, WWW_AUTHENTICATE};
use hyper::{Method, StatusCode};
use ratoon_client::status::http_status;
use ratoon_model::types::{Code, Failure, Retry};
use schemars::JsonSchema;
use serde::Serialize;

pub(super) const PROBLEM_TYPE: &str = "application/problem+json";

/// A failure with its HTTP status. It is boxed, because every step of a request returns it.
#[derive(Debug)]
pub(super) struct Problem(Box<Details>);

#[derive(Debug)]
struct Details {
    failure: Failure,
    /// Overrides the status of the error code.
    status: Option<StatusCode>,
    header: Option<(HeaderName, String)>,
}

/// Why a request has failed (RFC 9457).
#[derive(Serialize, JsonSchema)]
#[schemars(rename = "Problem")]
pub(super) struct ProblemDocument {
    /// `urn:ratoon:error:` and the code.
    r#type: String,
    title: String,
    status: u16,
    /// One human-readable sentence.
    detail: String,
    /// A stable name for programs, like `record_not_found`.
    code: &'static str,
    /// What to do next.
    hint: String,
    retry: Advice,
}

#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
#[schemars(rename = "Retry")]
enum Advice {
    /// Nothing was changed, and the same request fails again.
    Never,
    /// Nothing was changed; the same request may succeed later, or at another node.
    Later,
    /// The request may have been executed. Retry it only with the same `Idempotency-Key`.
    Unknown,
}

impl Problem {
    pub fn invalid(message: impl Into<String>, hint: &str) -> Problem {
        Failure::new(Code::InvalidArgument, message).hint(hint).into()
    }

    pub fn code(&self) -> Code {
        self.0.failure.code
    }

    pub fn method_not_allowed(allowed: &[&Method]) -> Problem {
        let mut names: Vec<&str> = allowed.iter().map(|method| method.as_str()).collect();
        if allowed.contains(&&Method::GET) {
            names.push("HEAD");
        }
        let allowed = names.join(", ");
        Problem::invalid("this path does not have this method", &format!("use one of {allowed}"))
            .with_status(StatusCode::METHOD_NOT_ALLOWED)
            .with_header(ALLOW, allowed)
    }

    /// Overrides the HTTP status, for failures that HTTP distinguishes but our error codes do not.
    pub fn with_status(mut self, status: StatusCode) -> Problem {
        self.0.status = Some(status);
        self
    }

    pub fn own_status(&self) -> Option<StatusCode> {
        self.0.status
    }

    fn status(&self) -> StatusCode {
        let usual = StatusCode::from_u16(http_status(self.code()));
        self.0.status.unwrap_or(usual.expect("the table has valid numbers"))
    }

    pub fn with_header(mut self, name: HeaderName, value: String) -> Problem {
        self.0.header = Some((name, value));
        self
    }

    pub fn failure(&self) -> &Failure {
        &self.0.failure
    }

    pub fn to_json(&self) -> String {
        let Failure { code, message, hint, retry } = self.failure();
        let document = ProblemDocument {
            r#type: format!("urn:ratoon:error:{}", code.as_str()),
            title: code.as_str().replace('_', " "),
            status: self.status().as_u16(),
            detail: message.clone(),
            code: code.as_str(),
            hint: if hint.is_empty() { code.usual_hint().to_owned() } else { hint.clone() },
            retry: match retry {
                Retry::Never => Advice::Never,
                Retry::Later => Advice::Later,
                Retry::Unknown => Advice::Unknown,
            },
        };
        serde_json::to_string(&document).expect("the document has only strings and numbers")
    }

    pub fn into_response(self) -> Response {
        let document = self.to_json();
        self.respond_with(PROBLEM_TYPE, document)
    }

    pub fn respond_with(self, content_type: &'static str, body: String) -> Response {
        let mut response = (self.status(), [(CONTENT_TYPE, content_type)], body).into_response();
        let headers = response.headers_mut();
        if self.status() == StatusCode::UNAUTHORIZED {
            headers.insert(WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
        }
        if self.failure().retry == Retry::Later {
            headers.insert(RETRY_AFTER, 1.into());
        }
        if let Some((name, value)) = self.0.header {
            headers.insert(
                name,
                value.parse().expect("such headers are built from words and numbers"),
            );
        }
        response
    }
}

impl std::borrow::Borrow<Failure> for Problem {
    fn borrow(&self) -> &Failure {
        self.failure()
    }
}

impl From<Failure> for Problem {
    fn from(failure: Failure) -> Problem {
        Problem(Box::new(Details { failure, status: None, header: None }))
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn every_code_has_a_hint_and_a_status_that_proxies_do_not_misread() {
        for code in Code::ALL {
            let problem = Problem::from(Failure::new(*code, "it went wrong"));
            let document: serde_json::Value = serde_json::from_str(&problem.to_json()).unwrap();
            assert_eq!(
                (&document["code"], &document["hint"]),
                (&code.as_str().into(), &code.usual_hint().into())
            );
            let response = problem.into_response();
            assert_eq!(response.headers().contains_key(RETRY_AFTER), code.retry() == Retry::Later);
            // Clients retry such requests automatically.
            let is_repeated = matches!(response.status().as_u16(), 429 | 503);
            assert!(!is_repeated || code.retry() == Retry::Later, "{code:?}");
        }
    }
}
