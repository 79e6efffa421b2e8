//! The API endpoints of a cluster, with one lazy connection each.
//!
//! The transport connects on first use, and again after a connection breaks. The server's
//! certificate must be issued by the profile's CA and contain the server name of the cluster. The
//! host of the endpoint does not matter.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tonic::transport::{Channel, ClientTlsConfig, Endpoint, Identity};

use super::Profile;
use super::renewal::Credentials;
use super::tcp::Connector;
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

pub(super) struct Endpoints {
    all: Vec<Mutex<Choice>>,
    /// Position of the endpoint to use next.
    preferred: AtomicUsize,
    pub(super) credentials: Arc<Credentials>,
}

/// The endpoint of an attempt.
#[derive(Clone)]
pub(super) struct Choice {
    pub(super) position: usize,
    pub(super) address: Arc<str>,
    pub(super) channel: Channel,
    /// The certificates with which the channel connects.
    pub(super) profile: Arc<Profile>,
}

impl Choice {
    fn new(position: usize, address: &str, profile: Arc<Profile>) -> Result<Choice, Failure> {
        Ok(Choice {
            position,
            address: address.into(),
            channel: channel(&profile, address)?,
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
            .map(|(position, address)| {
                Choice::new(position, address, credentials.profile()).map(Mutex::new)
            })
            .collect::<Result<Vec<_>, Failure>>()?;
        Ok(Endpoints { all, preferred: AtomicUsize::new(0), credentials })
    }

    /// A copy with only the endpoint `address`, which keeps its connection if there is one.
    pub(super) fn only(&self, address: &str) -> Result<Endpoints, Failure> {
        let credentials = self.credentials.clone();
        let Some(known) = self.all.iter().map(lock).find(|known| *known.address == *address) else {
            return Endpoints::new(credentials, &[address.to_owned()]);
        };
        let all = vec![Mutex::new(Choice { position: 0, ..known.clone() })];
        Ok(Endpoints { all, preferred: AtomicUsize::new(0), credentials })
    }

    /// After a renewal, this opens a new connection. Calls in progress end on the old one.
    pub(super) fn choose(&self) -> Result<Choice, Failure> {
        let position = self.preferred();
        let (mut choice, profile) = (lock(&self.all[position]), self.credentials.profile());
        if !Arc::ptr_eq(&choice.profile, &profile) {
            *choice = Choice::new(position, &choice.address, profile)?;
        }
        Ok(choice.clone())
    }

    /// Switches to the next endpoint, unless another call has already left the one at `position`.
    pub(super) fn failed(&self, position: usize) {
        let next = (position + 1) % self.all.len();
        // A failed exchange means that another call has already switched.
        let _moved =
            self.preferred.compare_exchange(position, next, Ordering::Relaxed, Ordering::Relaxed);
    }

    pub(super) fn preferred(&self) -> usize {
        self.preferred.load(Ordering::Relaxed) % self.all.len()
    }

    pub(super) fn prefer(&self, position: usize) {
        self.preferred.store(position, Ordering::Relaxed);
    }

    pub(super) fn count(&self) -> usize {
        self.all.len()
    }

    pub(super) fn addresses(&self) -> Vec<String> {
        self.all.iter().map(|choice| lock(choice).address.to_string()).collect()
    }
}

fn lock(choice: &Mutex<Choice>) -> MutexGuard<'_, Choice> {
    choice.lock()
}

fn channel(profile: &Profile, address: &str) -> Result<Channel, Failure> {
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
        .http2_keep_alive_interval(KEEP_ALIVE_INTERVAL)
        .keep_alive_timeout(KEEP_ALIVE_TIMEOUT)
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .connect_with_connector_lazy(Connector::new(CONNECT_TIMEOUT)))
}
