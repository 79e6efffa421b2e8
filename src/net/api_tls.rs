//! TLS of the API: version 1.3 without resumption, as between nodes.
//!
//! The handshake accepts every client that has the key of its certificate, and clients without a
//! certificate. The API then looks the key up among the registered clients, for each request. So a
//! client with an outdated certificate can still connect to renew it, and every refusal is a typed
//! failure.

use std::fmt;
use std::sync::{Arc, OnceLock};

use ratoon_model::types::{ClusterId, Issued, Keyring, Name, UnixTime, Validity};
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use x509_parser::prelude::{FromDer, X509Certificate};

use super::NetError;
use super::certificate::{
    PrivateKey, PublicKey, Subject, is_signed_by, parse_certificate, require_cluster,
};
use super::tls::{Verifier, certified_key};

/// The certificate chain that the API presents, with its private key.
#[derive(Clone)]
pub struct ApiCertificate {
    certified: Arc<CertifiedKey>,
}

impl ApiCertificate {
    pub(super) fn new(chain: &[Vec<u8>], key: &PrivateKey) -> Result<Self, NetError> {
        Ok(ApiCertificate { certified: certified_key(chain, key)? })
    }
}

/// The certificate that a client has presented on one connection. The client has its private key.
#[derive(Debug)]
pub struct ClientCertificate {
    pub name: Name,
    pub key: PublicKey,
    pub key_hash: [u8; 32],
    der: Vec<u8>,
    /// Cache of the signature check; `None` inside if no authority that the cluster accepts has
    /// issued the certificate.
    issued: OnceLock<Option<Issued>>,
}

impl ClientCertificate {
    pub fn parse(der: &[u8], cluster: ClusterId) -> Result<Self, NetError> {
        let (subject, key) = parse_certificate(der)?;
        require_cluster(&subject, cluster)?;
        match subject {
            Subject::Node { node, .. } => Err(NetError::NotAClient(node)),
            Subject::Client { name, .. } => {
                let key_hash = key.hash();
                let der = der.to_vec();
                Ok(ClientCertificate { name, key, key_hash, der, issued: OnceLock::new() })
            }
        }
    }

    /// Checks whether the certificate is valid now. Only the first call verifies the signature, so
    /// a rotation of the CA interrupts no open connection.
    pub fn validity(&self, keyring: &Keyring, now: UnixTime) -> Validity {
        let issued = self.issued.get_or_init(|| self.verify(keyring, now));
        issued.map_or(Validity::Outdated, |issued| issued.validity(keyring, now))
    }

    fn verify(&self, keyring: &Keyring, now: UnixTime) -> Option<Issued> {
        let rotations = keyring.accepted_issuer(now, |ca| is_signed_by(&self.der, ca))?;
        let (_, certificate) = X509Certificate::from_der(&self.der).ok()?;
        let seconds = u64::try_from(certificate.validity().not_after.timestamp()).ok()?;
        Some(Issued { rotations, expires_at: UnixTime::from_millis(seconds.saturating_mul(1000)) })
    }
}

/// Builds the TLS configuration of the API. `current` is called for each handshake, which fails if
/// it returns None.
pub fn api_tls(
    current: impl Fn() -> Option<ApiCertificate> + Send + Sync + 'static,
) -> Result<Arc<rustls::ServerConfig>, NetError> {
    Verifier::of_anyone().server_config(b"h2", Arc::new(Resolver(current))).map(Arc::new)
}

struct Resolver<F>(F);

impl<F> fmt::Debug for Resolver<F> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Resolver")
    }
}

impl<F: Fn() -> Option<ApiCertificate> + Send + Sync> ResolvesServerCert for Resolver<F> {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        (self.0)().map(|current| current.certified)
    }
}
