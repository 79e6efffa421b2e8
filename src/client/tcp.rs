//! Opens TCP connections, directly or through a proxy, and sets their options.

use std::net::IpAddr;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::future::BoxFuture;
use futures::{FutureExt, TryFutureExt};
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::client::legacy::connect::proxy::Tunnel;
use hyper_util::client::proxy::matcher::{Intercept, Matcher};
use hyper_util::rt::TokioIo;
use ratoon_api::types::causes;
use tokio::net::TcpStream;
use tokio::time::timeout;
use tonic::codegen::{Service, StdError};
use tonic::transport::Uri;

/// Chooses the HTTP proxy for a host. By default there is none.
#[derive(Clone, Default)]
pub(super) struct Proxies(Option<Arc<Matcher>>);

impl Proxies {
    pub(super) fn from_environment() -> Proxies {
        Proxies(Some(Arc::new(Matcher::from_env())))
    }

    fn of(&self, target: &Uri) -> Option<Intercept> {
        // A proxy would connect to itself.
        let host = target.host()?.trim_matches(['[', ']']);
        if host == "localhost" || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback()) {
            return None;
        }
        self.0.as_ref()?.intercept(target)
    }
}

/// Opens the TCP connections of a channel.
pub(super) struct Connector {
    direct: HttpConnector,
    proxies: Proxies,
    connect_timeout: Duration,
}

type Stream = TokioIo<TcpStream>;

impl Connector {
    pub(super) fn new(connect_timeout: Duration, proxies: Proxies) -> Connector {
        let mut direct = HttpConnector::new();
        direct.enforce_http(false);
        // It divides this time among the addresses of a host.
        direct.set_connect_timeout(Some(connect_timeout));
        Connector { direct, proxies, connect_timeout }
    }

    fn through(
        &self,
        proxy: Intercept,
        target: Uri,
    ) -> BoxFuture<'static, Result<Stream, StdError>> {
        let mut tunnel = Tunnel::new(proxy.uri().clone(), self.direct.clone());
        if let Some(credentials) = proxy.basic_auth() {
            tunnel = tunnel.with_auth(credentials.clone());
        }
        // The proxy opens a second connection.
        let patience = 2 * self.connect_timeout;

        Box::pin(async move {
            // The URI no longer has the password.
            let failed = |problem: &str| format!("the proxy {}: {problem}", proxy.uri()).into();
            if proxy.uri().scheme_str() != Some("http") {
                return Err(failed("only http:// proxies are supported"));
            }
            match timeout(patience, tunnel.call(target)).await {
                Ok(tunneled) => tunneled.map_err(|error| failed(&causes(&error))),
                Err(_) => Err(failed("it does not answer")),
            }
        })
    }
}

impl Service<Uri> for Connector {
    type Response = Stream;
    type Error = StdError;
    type Future = BoxFuture<'static, Result<Stream, StdError>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), StdError>> {
        self.direct.poll_ready(context).map_err(Into::into)
    }

    fn call(&mut self, target: Uri) -> Self::Future {
        let connecting = match self.proxies.of(&target) {
            Some(proxy) => self.through(proxy, target),
            None => self.direct.call(target).err_into().boxed(),
        };
        connecting.inspect_ok(|stream| tune_tcp(stream.inner())).boxed()
    }
}

/// Tunes a connection for high-latency, lossy links. An option that the system refuses only costs
/// speed.
#[doc(hidden)]
pub fn tune_tcp(stream: &TcpStream) {
    let _delayed = stream.set_nodelay(true);
    // Loopback has neither loss nor queues, and pacing would only cost CPU time.
    #[cfg(target_os = "linux")]
    if stream.peer_addr().is_ok_and(|peer| !peer.ip().to_canonical().is_loopback()) {
        tune_for_network(&socket2::SockRef::from(stream));
    }
}

#[cfg(target_os = "linux")]
fn tune_for_network(socket: &socket2::Socket) {
    /// Limit on the bytes that the kernel has taken but not sent yet, because pings and small calls
    /// wait behind them.
    const UNSENT_BYTES_MAX: u32 = 256 * 1024;
    // CUBIC treats every loss as congestion: at 1% loss and 50 ms, it sends 3 Mbit/s on any link.
    let _default_kept = socket.set_tcp_congestion(b"bbr");
    let _unlimited = socket.set_tcp_notsent_lowat(UNSENT_BYTES_MAX);
}

#[cfg(all(test, target_os = "linux"))]
#[allow(clippy::unwrap_used)]
mod tests {
    use socket2::{Domain, Socket, Type};

    use super::*;

    #[test]
    fn a_connection_uses_bbr_if_the_system_permits_it() {
        let socket = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
        let is_permitted = socket.set_tcp_congestion(b"bbr").is_ok();
        socket.set_tcp_congestion(b"reno").unwrap();
        tune_for_network(&socket);
        assert_eq!(socket.tcp_congestion().unwrap().starts_with(b"bbr"), is_permitted);
    }
}
