//! The key pair of a new client. It is generated locally; the cluster gets only the public key.

use ratoon_api::types::{Code, Failure, Subject};
use rcgen::{CertificateParams, ExtendedKeyUsagePurpose, IsCa, KeyPair, KeyUsagePurpose, SanType};
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;

pub struct ClientKey {
    /// The private key: ECDSA P-256, PKCS#8. Secret.
    pub key_pem: String,
    /// A self-signed certificate. Once the key is registered, the client can renew it.
    pub certificate_pem: String,
    /// The certificate signing request: PKCS#10, DER.
    pub request: Vec<u8>,
}

impl ClientKey {
    pub fn generate(subject: &Subject) -> Result<ClientKey, Failure> {
        let generate = || {
            let key = KeyPair::generate()?;
            let request = request_of(&key)?;
            let mut params = CertificateParams::default();
            params.subject_alt_names = vec![SanType::URI(subject.uri().try_into()?)];
            params.is_ca = IsCa::ExplicitNoCa;
            params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
            params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
            params.not_before = std::time::UNIX_EPOCH.into();
            let certificate_pem = params.self_signed(&key)?.pem();
            Ok(ClientKey { key_pem: key.serialize_pem(), certificate_pem, request })
        };
        generate().map_err(key_failure)
    }
}

/// The certificate signing request for an existing key.
pub fn request_for(key_pem: &str) -> Result<Vec<u8>, Failure> {
    KeyPair::from_pem(key_pem).and_then(|key| request_of(&key)).map_err(key_failure)
}

fn request_of(key: &KeyPair) -> Result<Vec<u8>, rcgen::Error> {
    Ok(CertificateParams::default().serialize_request(key)?.der().to_vec())
}

fn key_failure(error: rcgen::Error) -> Failure {
    Failure::new(Code::Internal, format!("could not generate a key or its request: {error}"))
}

/// The unverified subject of a certificate; `None` if it is not a certificate of ratoon.
pub fn subject_of(certificate_pem: &str) -> Option<Subject> {
    let der = CertificateDer::from_pem_slice(certificate_pem.as_bytes()).ok()?;
    let certificate = webpki::EndEntityCert::try_from(&der).ok()?;
    certificate.valid_uri_names().find_map(Subject::parse)
}

#[cfg(test)]
mod tests {
    use ratoon_api::types::{ClusterId, Name};

    use super::*;

    #[test]
    fn the_provisional_certificate_names_the_client() {
        let name = Name::parse("client", "shop").unwrap();
        let subject = Subject::Client { cluster: ClusterId([7; 16]), name };
        let key = ClientKey::generate(&subject).unwrap();
        assert_eq!(subject_of(&key.certificate_pem), Some(subject));
        assert_eq!(subject_of(&key.key_pem), None);
    }
}
