//! TLS configuration of all connections.
//!
//! All connections use TLS 1.3 without resumption, because a resumed session is not verified again.
//! A verifier keeps its error as a `Refusal`, because the error of a failed handshake contains only
//! a number and a text.

use std::fmt;
use std::sync::{Arc, LazyLock};

use parking_lot::Mutex;
use ratoon_model::types::{Admission, ClusterId, Keyring, NodeId};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, aws_lc_rs};
use rustls::server::ResolvesServerCert;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{
    CertificateError, CipherSuite, DigitallySignedStruct, DistinguishedName, OtherError,
    SignatureScheme,
};
use rustls_pki_types::{CertificateDer, PrivatePkcs8KeyDer, ServerName, UnixTime};
use tokio::sync::watch;

use super::NetError;
use super::certificate::{PrivateKey, key_material};
use super::identity::{Identity, verify_chain};

/// The cryptography provider. It prefers AES-128-GCM, which is the fastest cipher for bulk
/// transfers.
pub(super) static PROVIDER: LazyLock<Arc<CryptoProvider>> = LazyLock::new(|| {
    let mut provider = aws_lc_rs::default_provider();
    provider
        .cipher_suites
        .sort_by_key(|suite| suite.suite() != CipherSuite::TLS13_AES_128_GCM_SHA256);
    Arc::new(provider)
});

/// Why a verifier rejected the peer, for the caller of the handshake.
#[derive(Clone, Default, Debug)]
pub(super) struct Refusal(Arc<Mutex<Option<NetError>>>);

impl Refusal {
    pub fn take(&self) -> Option<NetError> {
        self.0.lock().take()
    }

    /// Keeps the error and converts it for TLS, which sends its text to the peer.
    fn set(&self, error: NetError) -> rustls::Error {
        let text = RefusalText(error.to_string());
        *self.0.lock() = Some(error);
        rustls::Error::InvalidCertificate(CertificateError::Other(OtherError(Arc::new(text))))
    }
}

/// The text of a refusal. rustls prints application errors with `Debug`, so `Debug` prints the
/// plain text.
#[derive(Clone)]
struct RefusalText(String);

impl fmt::Debug for RefusalText {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl fmt::Display for RefusalText {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for RefusalText {}

/// What an endpoint presents to other nodes, and which nodes it accepts.
#[derive(Clone)]
pub(super) struct Credentials {
    pub cluster: ClusterId,
    pub keyring: watch::Receiver<Arc<Keyring>>,
    certified: Arc<SingleCertAndKey>,
}

impl Credentials {
    pub fn new(
        identity: &Identity,
        keyring: watch::Receiver<Arc<Keyring>>,
    ) -> Result<Self, NetError> {
        let certified = Arc::new(certified_key(identity.chain(), identity.key())?.into());
        Ok(Credentials { cluster: identity.cluster(), keyring, certified })
    }

    /// Returns the configuration for connecting to the node `expected`, or with `None` to any node
    /// of the cluster.
    pub fn client_config(
        &self,
        alpn: &[u8],
        expected: Option<NodeId>,
        refusal: Refusal,
    ) -> Result<rustls::ClientConfig, NetError> {
        let credentials = self.clone();
        let verifier =
            Verifier::new(refusal, move |chain| match (credentials.admit(chain)?, expected) {
                ((found, Admission::Removed), _) => Err(untrusted(found, "the node was removed")),
                ((found, _), Some(expected)) if found != expected => {
                    Err(NetError::WrongNode { expected, found })
                }
                _ => Ok(()),
            });
        let mut config = verifier.client_config(alpn)?;
        config.client_auth_cert_resolver = self.certified.clone();
        Ok(config)
    }

    /// Configuration for accepting any node of the cluster. A removed node completes its handshake, too,
    /// so that it can trust the reason with which its connection is then closed.
    pub fn server_config(
        &self,
        alpn: &[u8],
        refusal: Refusal,
    ) -> Result<rustls::ServerConfig, NetError> {
        let credentials = self.clone();
        Verifier::new(refusal, move |chain| credentials.admit(chain).map(|_| ()))
            .server_config(alpn, self.certified.clone())
    }

    fn admit(&self, chain: &[CertificateDer<'_>]) -> Result<(NodeId, Admission), NetError> {
        let keys = verify_chain(chain, self.cluster)?;
        match (keys[0].0, self.keyring.borrow().admit(&keys)) {
            (node, Admission::Unregistered) => Err(unregistered(node)),
            admitted => Ok(admitted),
        }
    }
}

pub(super) fn unregistered(node: NodeId) -> NetError {
    untrusted(node, "its key is not registered")
}

fn untrusted(node: NodeId, problem: &str) -> NetError {
    NetError::CertificateUntrusted { subject: format!("node {node}"), problem: problem.to_owned() }
}

pub(super) fn certified_key(
    chain: &[Vec<u8>],
    key: &PrivateKey,
) -> Result<Arc<CertifiedKey>, NetError> {
    let chain = chain.iter().cloned().map(CertificateDer::from).collect();
    let key = PrivatePkcs8KeyDer::from(key.der().to_vec());
    CertifiedKey::from_der(chain, key.into(), &PROVIDER).map(Arc::new).map_err(key_material)
}

type Check = dyn Fn(&[CertificateDer<'_>]) -> Result<(), NetError> + Send + Sync;

/// Accepts a peer that has the key of its certificate, if its chain passes a check.
pub(super) struct Verifier {
    check: Box<Check>,
    refusal: Refusal,
    needs_certificate: bool,
}

impl fmt::Debug for Verifier {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Verifier")
    }
}

impl Verifier {
    pub fn new(
        refusal: Refusal,
        check: impl Fn(&[CertificateDer<'_>]) -> Result<(), NetError> + Send + Sync + 'static,
    ) -> Self {
        Verifier { check: Box::new(check), refusal, needs_certificate: true }
    }

    /// Returns a verifier that accepts every chain, and also clients without a certificate.
    pub fn of_anyone() -> Self {
        Verifier { needs_certificate: false, ..Verifier::new(Refusal::default(), |_| Ok(())) }
    }

    pub fn client_config(self, alpn: &[u8]) -> Result<rustls::ClientConfig, NetError> {
        let mut config = rustls::ClientConfig::builder_with_provider(PROVIDER.clone())
            .with_protocol_versions(&[&rustls::version::TLS13])
            .map_err(key_material)?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(self))
            .with_no_client_auth();
        config.alpn_protocols = vec![alpn.to_vec()];
        config.resumption = rustls::client::Resumption::disabled();
        Ok(config)
    }

    pub fn server_config(
        self,
        alpn: &[u8],
        own: Arc<dyn ResolvesServerCert>,
    ) -> Result<rustls::ServerConfig, NetError> {
        let mut config = rustls::ServerConfig::builder_with_provider(PROVIDER.clone())
            .with_protocol_versions(&[&rustls::version::TLS13])
            .map_err(key_material)?
            .with_client_cert_verifier(Arc::new(self))
            .with_cert_resolver(own);
        config.alpn_protocols = vec![alpn.to_vec()];
        config.send_tls13_tickets = 0;
        config.session_storage = Arc::new(rustls::server::NoServerSessionStorage {});
        Ok(config)
    }

    fn verify(
        &self,
        leaf: &CertificateDer<'_>,
        rest: &[CertificateDer<'_>],
    ) -> Result<(), rustls::Error> {
        (self.check)(&[std::slice::from_ref(leaf), rest].concat())
            .map_err(|error| self.refusal.set(error))
    }
}

/// The methods that both traits of rustls have. They prove that the peer has its private key.
macro_rules! verify_signatures {
    ($($method:ident),*) => {
        $(fn $method(
            &self,
            message: &[u8],
            leaf: &CertificateDer<'_>,
            signed: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, rustls::Error> {
            let algorithms = &PROVIDER.signature_verification_algorithms;
            rustls::crypto::$method(message, leaf, signed, algorithms)
        })*

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            vec![SignatureScheme::ECDSA_NISTP256_SHA256]
        }
    };
}

impl ServerCertVerifier for Verifier {
    verify_signatures!(verify_tls12_signature, verify_tls13_signature);

    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        rest: &[CertificateDer<'_>],
        _name: &ServerName<'_>,
        _ocsp_response: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        self.verify(leaf, rest).map(|()| ServerCertVerified::assertion())
    }
}

impl ClientCertVerifier for Verifier {
    verify_signatures!(verify_tls12_signature, verify_tls13_signature);

    fn client_auth_mandatory(&self) -> bool {
        self.needs_certificate
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        // With hints, a client could withhold a certificate of an earlier authority.
        &[]
    }

    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        rest: &[CertificateDer<'_>],
        _now: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        self.verify(leaf, rest).map(|()| ClientCertVerified::assertion())
    }
}
