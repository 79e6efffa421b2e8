//! Keys and certificates: how they are made, read and verified. All keys are ECDSA P-256.
//!
//! Only webpki parses a certificate whose signature is not verified.

use std::fmt;
use std::time::{Duration, UNIX_EPOCH};

use data_encoding::BASE64;
use ratoon_model::limits::CERTIFICATE_REQUEST_BYTES_MAX;
use ratoon_model::types::{ClusterId, Digest};
use rcgen::{
    CertificateParams, CertificateSigningRequestParams, DistinguishedName, DnType,
    ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose, PublicKeyData, SanType,
    SubjectPublicKeyInfo,
};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, UnixTime};
use webpki::{EndEntityCert, KeyUsage};

use super::NetError;

pub use ratoon_model::types::Subject;

/// The start of every certificate's validity. It is the Unix epoch, because clocks may be behind.
pub(super) const VALID_FROM: UnixTime = UnixTime::since_unix_epoch(Duration::ZERO);

pub(super) fn require_cluster(subject: &Subject, ours: ClusterId) -> Result<(), NetError> {
    match subject.cluster() {
        theirs if theirs == ours => Ok(()),
        theirs => Err(NetError::WrongCluster { subject: subject.to_string(), theirs, ours }),
    }
}

/// The parameters of a certificate for this subject, without an expiry.
pub(super) fn params_of(subject: &Subject) -> Result<CertificateParams, NetError> {
    let mut params = params(&subject.to_string());
    params.subject_alt_names = vec![SanType::URI(subject.uri().try_into().map_err(key_material)?)];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
    Ok(params)
}

pub struct PrivateKey(pub(super) KeyPair);

impl PrivateKey {
    pub fn generate() -> Result<Self, NetError> {
        KeyPair::generate().map(PrivateKey).map_err(key_material)
    }

    /// Parses a private key in PKCS#8 DER.
    pub fn from_der(der: &[u8]) -> Result<Self, NetError> {
        KeyPair::try_from(der).map(PrivateKey).map_err(key_material)
    }

    pub fn public(&self) -> PublicKey {
        PublicKey(self.0.subject_public_key_info())
    }

    /// A certificate request for this key: PKCS#10, DER.
    pub fn request(&self) -> Result<Vec<u8>, NetError> {
        let request = CertificateParams::default().serialize_request(&self.0);
        Ok(request.map_err(key_material)?.der().to_vec())
    }

    /// Returns the key in PKCS#8 DER. It is secret.
    pub fn der(&self) -> &[u8] {
        self.0.serialized_der()
    }

    /// Returns the key in PKCS#8 PEM. It is secret.
    pub fn pem(&self) -> String {
        pem("PRIVATE KEY", self.der())
    }

    /// Issues a certificate (DER) for `key`. `own`: the certificate of this private key.
    pub(super) fn sign(
        &self,
        own: &[u8],
        params: &CertificateParams,
        key: &PublicKey,
    ) -> Result<Vec<u8>, NetError> {
        let issuer = Issuer::from_ca_cert_der(&own.into(), &self.0).map_err(key_material)?;
        let key = SubjectPublicKeyInfo::from_der(&key.0).map_err(key_material)?;
        Ok(params.signed_by(&key, &issuer).map_err(key_material)?.der().to_vec())
    }

    pub(super) fn sign_own(&self, params: &CertificateParams) -> Result<Vec<u8>, NetError> {
        Ok(params.self_signed(&self.0).map_err(key_material)?.der().to_vec())
    }
}

/// A public key, as SubjectPublicKeyInfo in DER.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PublicKey(Vec<u8>);

impl PublicKey {
    /// The key of a certificate request (PKCS#10, DER). Nothing else in the request is used.
    pub fn of_request(request: &[u8]) -> Result<PublicKey, NetError> {
        if request.len() > CERTIFICATE_REQUEST_BYTES_MAX {
            return Err(NetError::RequestRefused(format!("{} bytes", request.len())));
        }
        // This verifies the signature, which proves that the caller has the private key.
        let request = CertificateSigningRequestParams::from_der(&request.into())
            .map_err(|error| NetError::RequestRefused(error.to_string()))?;
        if request.public_key.algorithm() != &rcgen::PKCS_ECDSA_P256_SHA256 {
            return Err(NetError::RequestRefused("the key is not ECDSA P-256".to_owned()));
        }
        Ok(PublicKey(request.public_key.subject_public_key_info()))
    }

    /// Returns the hash of the key, which is the form in which a client's key is registered.
    pub fn hash(&self) -> [u8; 32] {
        Digest::of(&self.0).0
    }

    /// The key in a certificate (PEM), which is not verified. None if it cannot be parsed.
    pub fn of_certificate(pem: &str) -> Option<PublicKey> {
        let der = CertificateDer::from_pem_slice(pem.as_bytes()).ok()?;
        Some(parse_certificate(&der).ok()?.1)
    }
}

/// Reads the subject and the key of a certificate (DER), without verifying it.
pub fn parse_certificate(der: &[u8]) -> Result<(Subject, PublicKey), NetError> {
    let strange = |problem: &str| NetError::CertificateStrange(problem.to_owned());
    let der = CertificateDer::from(der);
    let certificate = EndEntityCert::try_from(&der).map_err(|_| strange("it cannot be parsed"))?;
    let mut names = certificate.valid_uri_names();
    let (Some(subject), None) = (names.next().and_then(Subject::parse), names.next()) else {
        return Err(strange("it does not name exactly one node or client"));
    };
    Ok((subject, PublicKey(certificate.subject_public_key_info().to_vec())))
}

/// Whether the key in `issuer` has signed the certificate of a node or client. Ignores the expiry.
pub(super) fn is_signed_by(certificate: &[u8], issuer: &[u8]) -> bool {
    let certificate = CertificateDer::from(certificate);
    let issuer = CertificateDer::from(issuer);
    let verify = || {
        let anchors = [webpki::anchor_from_trusted_cert(&issuer)?];
        let algorithms = [webpki::aws_lc_rs::ECDSA_P256_SHA256];
        let usage = KeyUsage::client_auth();
        EndEntityCert::try_from(&certificate)?
            .verify_for_usage(&algorithms, &anchors, &[], VALID_FROM, usage, None, None)
            .map(|_| ())
    };
    verify().is_ok()
}

/// What all certificates have in common. They do not expire unless the caller sets a time.
pub(super) fn params(name: &str) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, format!("ratoon {name}"));
    params.serial_number = Some(rand::random::<u64>().into());
    params.is_ca = IsCa::ExplicitNoCa;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.use_authority_key_identifier_extension = true;
    params.not_before = UNIX_EPOCH.into();
    params
}

pub fn certificate_pem(der: &[u8]) -> String {
    pem("CERTIFICATE", der)
}

/// PEM text of `der`, in lines of 64 characters.
fn pem(label: &str, der: &[u8]) -> String {
    let lines: String = der.chunks(48).map(|line| BASE64.encode(line) + "\n").collect();
    format!("-----BEGIN {label}-----\n{lines}-----END {label}-----\n")
}

pub(super) fn key_material(error: impl fmt::Display) -> NetError {
    NetError::KeyMaterial(error.to_string())
}
