//! Verifies the certificate of a node.

use std::time::Duration;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{self, WebPkiSupportedAlgorithms};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{DigitallySignedStruct, Error, RootCertStore, SignatureScheme};

/// Text of the error for a node of the right cluster whose certificate is not trusted.
pub(super) const OTHER_AUTHORITY: &str =
    "the node has another certificate authority than the profile";

/// The fixed time, the start of 1970, at which certificates are verified, so that no wrong clock
/// locks a client out. Their expiry protects nothing: a node that has the key of a certificate also
/// has the key of the authority.
const VERIFIED_AT: UnixTime = UnixTime::since_unix_epoch(Duration::ZERO);

#[derive(Debug)]
pub(super) struct Verifier {
    roots: RootCertStore,
    algorithms: WebPkiSupportedAlgorithms,
}

impl Verifier {
    /// Creates a verifier that trusts the CA in `ca_pem`; `None` if the text contains no
    /// certificate.
    pub(super) fn new(ca_pem: &str) -> Option<Self> {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(
            CertificateDer::pem_slice_iter(ca_pem.as_bytes()).map_while(Result::ok),
        );
        let algorithms = crypto::aws_lc_rs::default_provider().signature_verification_algorithms;
        (!roots.is_empty()).then_some(Verifier { roots, algorithms })
    }
}

impl ServerCertVerifier for Verifier {
    /// Checks the name first. That distinguishes another cluster from a node that has not applied the
    /// last rotation yet, where a retry helps.
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        rest: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp_response: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let leaf = ParsedCertificate::try_from(leaf)?;
        verify_server_name(&leaf, name)?;
        verify_server_cert_signed_by_trust_anchor(
            &leaf,
            &self.roots,
            rest,
            VERIFIED_AT,
            self.algorithms.all,
        )
        .map(|()| ServerCertVerified::assertion())
        .map_err(|_| Error::General(OTHER_AUTHORITY.to_owned()))
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        crypto::verify_tls12_signature(message, leaf, signed, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        crypto::verify_tls13_signature(message, leaf, signed, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
