//! The network between nodes: identities, and authenticated QUIC connections.
//!
//! This is the only crate that uses quinn. It transports frames and bytes, bounded and
//! in order, without interpreting them.

mod api_tls;
mod authority;
mod bootstrap;
mod certificate;
mod certificate_files;
mod channel;
#[cfg(test)]
mod congestion;
mod connection;
mod cors;
mod echo;
mod endpoint;
mod error;
mod frame;
mod host;
mod identity;
mod idle;
mod limiter;
mod log_limit;
mod probe;
mod secrets;
mod slots;
mod stream;
mod tcp;
mod tls;
mod transport;

pub use ratoon_model::types::Validity;

pub use api_tls::{ApiCertificate, ClientCertificate, api_tls};
pub use authority::CertificateAuthority;
pub use bootstrap::{BootstrapSecret, Machine, Proof};
pub use certificate::{PrivateKey, PublicKey, Subject, certificate_pem, parse_certificate};
pub use certificate_files::{CertificateFiles, ServedCertificate};
pub use channel::Channel;
pub use connection::Connection;
pub use cors::cors;
pub use endpoint::Endpoint;
pub use error::NetError;
pub use frame::FrameAssembler;
pub use host::{advertised, is_own_address};
pub use identity::Identity;
pub use idle::{IdleStream, Quiet};
pub use log_limit::{LogLimit, shortened};
pub use probe::{PresentedCluster, Probed, probe_ca, probe_cluster};
pub use secrets::encryption_key;
pub use slots::{Slot, Slots};
pub use stream::{RecvStream, SendStream};
pub use tcp::accept_tcp;

#[cfg(test)]
mod fuzz;
pub mod testing;
#[cfg(test)]
mod tests;
