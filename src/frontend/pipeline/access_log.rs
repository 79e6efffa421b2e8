//! Logs administrative requests, denied access and defects, under a rate limit, so that no caller
//! can flood the server log.

use std::net::SocketAddr;

use ratoon_model::types::{Code, Failure, Name};
use ratoon_net::{LogLimit, shortened};
use slog::{Logger, error, info, warn};

use crate::methods::{Effect, Method};

/// Refusals of one client that are logged in a minute; the others are counted.
const CLIENT_REFUSALS_LOGGED_MAX: u64 = 20;

pub(super) struct AccessLog {
    pub logger: Logger,
    pub anonymous: LogLimit,
    /// Each client has its own rate limits, so that none can suppress the lines of another.
    clients: LogLimit,
}

impl AccessLog {
    pub fn new(logger: Logger) -> AccessLog {
        AccessLog {
            anonymous: LogLimit::new(logger.clone(), 1),
            clients: LogLimit::new(logger.clone(), CLIENT_REFUSALS_LOGGED_MAX),
            logger,
        }
    }

    pub fn succeeded(&self, from: SocketAddr, client: Option<&Name>, method: &Method) {
        if method.effect == Effect::Administration {
            info!(self.logger, "administrative request"; "method" => method.path(),
                "from" => %from, "client" => client.map(Name::as_str));
        }
    }

    pub fn failed(
        &self,
        from: SocketAddr,
        client: Option<&Name>,
        method: &Method,
        failure: &Failure,
    ) {
        let is_denied = matches!(
            failure.code,
            Code::Unauthenticated | Code::PermissionDenied | Code::CertificateOutdated
        );
        let is_notable = method.effect == Effect::Administration || failure.code == Code::Internal;
        let logger = match client {
            Some(name) if is_denied => self.clients.admit(&format!("access of {name}")),
            Some(name) if is_notable => self.clients.admit(&format!("requests of {name}")),
            Some(_) => None,
            None => self.anonymous.admit(failure.code.as_str()),
        };
        // The error of a parser quotes its input, which may be a value or a secret.
        let is_malformed = matches!(failure.code, Code::InvalidArgument | Code::InvalidName);
        let reason = if is_malformed { "the request is malformed" } else { &failure.message };
        if let Some(logger) = logger {
            warn!(logger, "refused a request"; "method" => method.path(), "from" => %from,
                "client" => client.map(Name::as_str), "code" => failure.code.as_str(),
                "reason" => shortened(&reason));
        }
    }

    /// Logs that the node has closed a connection. `reason` selects the rate limit, so a peer must
    /// not be able to choose it. A peer may choose `detail`.
    pub fn closed(
        &self,
        from: SocketAddr,
        client: Option<&Name>,
        reason: &'static str,
        detail: Option<String>,
    ) {
        let logger = match client {
            Some(name) => self.clients.admit(&format!("connections of {name}")),
            None => self.anonymous.admit(reason),
        };
        if let Some(logger) = logger {
            warn!(logger, "closed a connection"; "from" => %from, "client" => client.map(Name::as_str),
                "reason" => reason, "detail" => detail.as_ref().map(shortened));
        }
    }

    /// Logs a panic that happened outside of `Exchange::serve_within_deadline`.
    pub fn panicked(&self, from: SocketAddr, failure: &Failure) {
        if let Some(logger) = self.clients.admit("panics") {
            error!(logger, "a connection has failed"; "from" => %from, "reason" => &failure.message);
        }
    }
}
