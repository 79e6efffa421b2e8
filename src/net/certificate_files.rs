//! TLS with a certificate of the operator, for HTTP and S3. A renewed certificate needs no restart.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use ratoon_model::proto::v1;
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use slog::{Logger, info, warn};

use super::tls::PROVIDER;

/// The interval after which a handshake reads the files again. Checking their modification times
/// would miss a symbolic link that now points to another file.
const RELOAD_INTERVAL: Duration = Duration::from_secs(1);

/// Paths of PEM files.
#[derive(Clone, Debug)]
pub struct CertificateFiles {
    pub chain: String,
    pub key: String,
}

/// The last usable content of the files.
#[derive(Debug)]
pub struct ServedCertificate {
    files: CertificateFiles,
    logger: Logger,
    current: Mutex<Current>,
}

#[derive(Debug)]
struct Current {
    certified: Arc<CertifiedKey>,
    read_at: Instant,
    /// Why the last reload has failed. It is logged once.
    problem: Option<String>,
}

impl CertificateFiles {
    /// Takes the paths from two settings; `None` if they are empty.
    pub fn of(chain: &str, key: &str) -> Option<CertificateFiles> {
        (!chain.is_empty())
            .then(|| CertificateFiles { chain: chain.to_owned(), key: key.to_owned() })
    }

    /// Loads the certificate, and fails unless the files can be used now. If they become unusable
    /// later, for example after a renewal has replaced only one of them, the last usable
    /// certificate stays.
    pub fn load(self, logger: Logger) -> Result<Arc<ServedCertificate>, String> {
        ServedCertificate::new(self, logger).map(Arc::new)
    }

    /// Reads both files, and checks that the key belongs to the certificate.
    fn read(&self) -> Result<Arc<CertifiedKey>, String> {
        let chain = CertificateDer::pem_file_iter(&self.chain).and_then(Iterator::collect);
        let chain = chain.map_err(|error| format!("the certificate {:?}: {error}", self.chain))?;
        let key = PrivateKeyDer::from_pem_file(&self.key)
            .map_err(|error| format!("the key {:?}: {error}", self.key))?;
        let certified = CertifiedKey::from_der(chain, key, &PROVIDER);
        certified
            .map(Arc::new)
            .map_err(|error| format!("the certificate {:?} with its key: {error}", self.chain))
    }
}

impl ServedCertificate {
    fn new(files: CertificateFiles, logger: Logger) -> Result<ServedCertificate, String> {
        let current = Current { certified: files.read()?, read_at: Instant::now(), problem: None };
        Ok(ServedCertificate { files, logger, current: Mutex::new(current) })
    }

    pub fn server_tls(self: Arc<Self>, protocols: &[&[u8]]) -> Arc<rustls::ServerConfig> {
        let mut config =
            rustls::ServerConfig::builder().with_no_client_auth().with_cert_resolver(self);
        config.alpn_protocols = protocols.iter().map(|protocol| protocol.to_vec()).collect();
        Arc::new(config)
    }

    /// The validity of the certificate in the chain that expires first. None: none can be parsed.
    pub fn validity(&self) -> Option<v1::CertificateFile> {
        let certified = self.certificate(Instant::now());
        let parsed =
            certified.cert.iter().filter_map(|der| x509_parser::parse_x509_certificate(der).ok());
        let unix_ms =
            |time: x509_parser::time::ASN1Time| time.timestamp().max(0).cast_unsigned() * 1_000;
        let periods = parsed.map(|(_, certificate)| {
            (certificate.validity.not_after, certificate.validity.not_before)
        });
        let (expires_unix_ms, issued_unix_ms) =
            periods.map(|(end, start)| (unix_ms(end), unix_ms(start))).min()?;
        Some(v1::CertificateFile {
            path: self.files.chain.clone(),
            issued_unix_ms,
            expires_unix_ms,
        })
    }

    fn certificate(&self, now: Instant) -> Arc<CertifiedKey> {
        let mut current = self.current.lock();
        if now >= current.read_at + RELOAD_INTERVAL {
            current.read_at = now;
            self.reload(&mut current);
        }
        current.certified.clone()
    }

    fn reload(&self, current: &mut Current) {
        match self.files.read() {
            Ok(certified) => {
                if certified.cert != current.certified.cert {
                    info!(self.logger, "loaded a new certificate"; "file" => &self.files.chain);
                }
                current.certified = certified;
                current.problem = None;
            }
            Err(problem) if current.problem.as_ref() == Some(&problem) => {}
            Err(problem) => {
                warn!(self.logger, "cannot reload a certificate, and keeps the old one"; "problem" => &problem);
                current.problem = Some(problem);
            }
        }
    }
}

impl ResolvesServerCert for ServedCertificate {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(self.certificate(Instant::now()))
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn a_renewed_certificate_is_used_once_both_files_are_written() {
        let directory = tempfile::tempdir().unwrap();
        let [chain, key] =
            ["chain", "key"].map(|name| directory.path().join(name).display().to_string());
        let [old, new] =
            [(); 2].map(|()| rcgen::generate_simple_self_signed(["host".to_owned()]).unwrap());
        std::fs::write(&chain, old.cert.pem()).unwrap();
        std::fs::write(&key, old.signing_key.serialize_pem()).unwrap();
        let files = CertificateFiles::of(&chain, &key).unwrap();
        let resolver =
            ServedCertificate::new(files, Logger::root(slog::Discard, slog::o!())).unwrap();
        let served = |intervals| {
            resolver.certificate(Instant::now() + RELOAD_INTERVAL * intervals).cert[0].clone()
        };
        std::fs::write(&chain, new.cert.pem()).unwrap();
        assert_eq!(served(1), *old.cert.der());
        std::fs::write(&key, new.signing_key.serialize_pem()).unwrap();
        assert_eq!(served(2), *new.cert.der());
    }
}
