//! The API endpoints of a cluster, with one lazy connection each.
//!
//! The transport connects on first use, and again after a connection breaks. The server's
//! certificate must be issued by the profile's CA and contain the server name of the cluster. The
//! host of the endpoint does not matter.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tonic::transport::{Channel, ClientTlsConfig, Endpoint, Identity};

use super::Profile;
use super::discovery::Advertised;
use super::multiplexer::Multiplexer;
use super::renewal::Credentials;
use super::tcp::{Connector, Proxies};
use super::verifier::Verifier;
use ratoon_api::limits;
use ratoon_api::proto::check_address;
use ratoon_api::types::{Code, Failure, causes};

/// Timeout of the TCP connection and of the TLS handshake, after which another endpoint is tried.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// Keepalive interval of a connection with calls in progress.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(5);
/// Keepalive timeout, after which the connection is closed.
const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(5);
const STREAM_WINDOW_BYTES: u32 = limits::CLIENT_STREAM_WINDOW_BYTES as u32;
const CONNECTION_WINDOW_BYTES: u32 = 4 * STREAM_WINDOW_BYTES;

/// How a client connects.
#[derive(Default)]
pub(super) struct Route {
    pub(super) proxies: Proxies,
    /// How long a healthy connection may be silent during a call.
    pub(super) silence: Duration,
}

pub(super) struct Endpoints {
    list: Mutex<List>,
    pub(super) credentials: Arc<Credentials>,
}

struct List {
    /// All endpoints; never empty.
    all: Vec<Choice>,
    /// Position of the endpoint to use next.
    preferred: usize,
    /// The advertised addresses that were merged last.
    followed: String,
}

/// The endpoint of an attempt.
#[derive(Clone)]
pub(super) struct Choice {
    pub(super) position: usize,
    pub(super) address: Arc<str>,
    pub(super) channel: Channel,
    pub(super) multiplexer: Arc<Multiplexer>,
    /// The certificates with which the channel connects.
    pub(super) profile: Arc<Profile>,
}

impl Choice {
    fn new(position: usize, address: &str, credentials: &Credentials) -> Result<Choice, Failure> {
        let profile = credentials.profile();
        Ok(Choice {
            position,
            address: address.into(),
            channel: channel(&profile, address, &credentials.route)?,
            multiplexer: Arc::default(),
            profile,
        })
    }
}

impl Endpoints {
    pub(super) fn new(
        credentials: Arc<Credentials>,
        addresses: &[String],
    ) -> Result<Endpoints, Failure> {
        if addresses.is_empty() {
            return Err(Failure::new(Code::InvalidArgument, "the profile has no endpoint")
                .hint("add one to the profile, or pass --endpoint host:port"));
        }
        let all = (0..)
            .zip(addresses)
            .map(|(position, address)| Choice::new(position, address, &credentials))
            .collect::<Result<Vec<_>, Failure>>()?;
        Ok(Endpoints::of(all, credentials))
    }

    fn of(all: Vec<Choice>, credentials: Arc<Credentials>) -> Endpoints {
        let list = Mutex::new(List { all, preferred: 0, followed: String::new() });
        Endpoints { list, credentials }
    }

    /// A copy with only the endpoint `address`, which keeps its connection if there is one.
    pub(super) fn only(&self, address: &str) -> Result<Endpoints, Failure> {
        let choice = self.list.lock().choice_at(0, address, &self.credentials)?;
        Ok(Endpoints::of(vec![choice], self.credentials.clone()))
    }

    /// Returns the endpoint for the next attempt. After a certificate renewal, this opens a new
    /// connection; calls in flight complete on the old connection.
    pub(super) fn choose(&self) -> Result<Choice, Failure> {
        let List { all, preferred, .. } = &mut *self.list.lock();
        let choice = &mut all[*preferred];
        if !Arc::ptr_eq(&choice.profile, &self.credentials.profile()) {
            *choice = Choice::new(*preferred, &choice.address, &self.credentials)?;
        }
        Ok(choice.clone())
    }

    /// Switches to the next endpoint, unless another call has already left the endpoint at
    /// `position`.
    pub(super) fn failed(&self, position: usize) {
        let mut list = self.list.lock();
        if list.preferred == position {
            list.preferred = (position + 1) % list.all.len();
        }
    }

    /// Merges the addresses in a response. Returns whether the endpoints have changed. Connections stay
    /// open, and the next call goes to the same node as before.
    pub(super) fn follow(&self, advertised: Advertised) -> bool {
        let mut list = self.list.lock();
        if list.followed == advertised.list {
            return false;
        }
        advertised.list.clone_into(&mut list.followed);
        let Some(merged) = advertised.merge_into(&list.addresses()) else { return false };
        let choices = merged.iter().enumerate();
        let choices = choices.map(|(at, address)| list.choice_at(at, address, &self.credentials));
        // If the transport refuses an address, the known endpoints remain.
        let Ok(all) = choices.collect::<Result<Vec<Choice>, Failure>>() else { return false };
        let preferred = &list.all[list.preferred].address;
        list.preferred = all.iter().position(|choice| choice.address == *preferred).unwrap_or(0);
        list.all = all;
        true
    }

    pub(super) fn preferred(&self) -> usize {
        self.list.lock().preferred
    }

    /// Makes the endpoint at `position` the next to use. The position wraps around, because the
    /// list may have shrunk meanwhile.
    pub(super) fn prefer(&self, position: usize) {
        let mut list = self.list.lock();
        list.preferred = position % list.all.len();
    }

    pub(super) fn count(&self) -> usize {
        self.list.lock().all.len()
    }

    pub(super) fn addresses(&self) -> Vec<String> {
        self.list.lock().addresses()
    }
}

impl List {
    fn addresses(&self) -> Vec<String> {
        self.all.iter().map(|choice| choice.address.to_string()).collect()
    }

    /// The endpoint `address`, placed at `position` of a new list. It reuses an existing
    /// connection.
    fn choice_at(
        &self,
        position: usize,
        address: &str,
        credentials: &Credentials,
    ) -> Result<Choice, Failure> {
        match self.all.iter().find(|known| *known.address == *address) {
            Some(known) => Ok(Choice { position, ..known.clone() }),
            None => Choice::new(position, address, credentials),
        }
    }
}

fn channel(profile: &Profile, address: &str, route: &Route) -> Result<Channel, Failure> {
    let invalid = |problem: String| {
        Failure::new(Code::InvalidArgument, problem)
            .hint("endpoints are host:port, for example 10.0.0.1:7402")
    };
    check_address(address).map_err(|problem| invalid(format!("endpoint {problem}")))?;
    let endpoint = Endpoint::from_shared(format!("https://{address}"))
        .map_err(|error| invalid(format!("endpoint {address:?} is malformed: {error}")))?;
    let mut tls = ClientTlsConfig::new().domain_name(&profile.server_name).timeout(CONNECT_TIMEOUT);
    if !profile.certificate_pem.is_empty() {
        tls = tls.identity(Identity::from_pem(&profile.certificate_pem, &profile.key_pem));
    }
    let unusable = |problem: &str| {
        let message = format!("the profile's certificates cannot be used: {problem}");
        Failure::new(Code::InvalidArgument, message)
            .hint("copy the profile again from a machine where it works")
    };
    let verifier =
        Verifier::new(&profile.ca_pem).ok_or_else(|| unusable("ca_pem contains none"))?;
    let endpoint = endpoint.tls_config_with_verifier(tls, Arc::new(verifier));
    let endpoint = endpoint.map_err(|error| unusable(&causes(&error)))?;
    Ok(endpoint
        .http2_keep_alive_interval(KEEP_ALIVE_INTERVAL + route.silence)
        .keep_alive_timeout(KEEP_ALIVE_TIMEOUT)
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .connect_with_connector_lazy(Connector::new(CONNECT_TIMEOUT, route.proxies.clone())))
}
