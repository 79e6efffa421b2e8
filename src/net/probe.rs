//! Fetches the CA certificate of a cluster, before a secret or its proof is sent anywhere.

use std::net::SocketAddr;
use std::sync::Arc;

use ratoon_model::limits::HANDSHAKE_TIMEOUT;
use ratoon_model::types::{ClusterId, Digest};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::server::ParsedCertificate;
use rustls_pki_types::{CertificateDer, ServerName};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use super::NetError;
use super::certificate::{VALID_FROM, key_material};
use super::tls::{PROVIDER, Refusal, Verifier};

pub struct Probed {
    /// The cluster's CA certificate.
    pub ca_certificate_der: Vec<u8>,
    /// The address that responded.
    pub address: SocketAddr,
}

/// What the API of a node presents.
pub struct PresentedCluster {
    pub server_name: String,
    pub ca_certificate_der: Vec<u8>,
}

/// Gets the CA certificate of `cluster` from the chain that the API at `endpoint` (`host:port`)
/// presents. Its BLAKE3 hash must be `ca_fingerprint`, and it must have issued the endpoint's
/// certificate. Cancellation safe.
pub async fn probe_ca(
    endpoint: &str,
    cluster: ClusterId,
    ca_fingerprint: [u8; 32],
) -> Result<Probed, NetError> {
    let name = ServerName::try_from(cluster.server_name()).map_err(key_material)?;
    let (chain, address) = presented_chain(endpoint, name.clone()).await?;
    let ca = chain.iter().find(|certificate| Digest::of(certificate).0 == ca_fingerprint);
    match ca {
        Some(ca) if verify(&chain[0], ca, &name).is_ok() => {
            Ok(Probed { ca_certificate_der: ca.to_vec(), address })
        }
        _ => Err(NetError::FingerprintMismatch { endpoint: endpoint.to_owned() }),
    }
}

/// Learns which cluster the API at `endpoint` claims to belong to. Nothing is verified.
pub async fn probe_cluster(endpoint: &str) -> Result<PresentedCluster, NetError> {
    let any_name = ServerName::try_from("ratoon").map_err(key_material)?;
    let (chain, _) = presented_chain(endpoint, any_name).await?;
    let [leaf, .., ca] = &chain[..] else {
        return Err(NetError::CertificateStrange("it has no certificate authority".to_owned()));
    };
    let leaf = webpki::EndEntityCert::try_from(leaf).map_err(key_material)?;
    let server_name = leaf.valid_dns_names().next().unwrap_or_default().to_owned();
    Ok(PresentedCluster { server_name, ca_certificate_der: ca.to_vec() })
}

/// Returns the certificate chain that the API presents, and the address that has responded.
async fn presented_chain(
    endpoint: &str,
    name: ServerName<'static>,
) -> Result<(Vec<CertificateDer<'static>>, SocketAddr), NetError> {
    // The probe sends nothing, so its caller can check the chain after the handshake.
    let config = Verifier::new(Refusal::default(), |_| Ok(())).client_config(b"h2")?;
    let unconnected = |error| NetError::ConnectionLost(format!("connect to {endpoint}: {error}"));
    let handshake = async {
        let socket = TcpStream::connect(endpoint).await.map_err(unconnected)?;
        let address = socket.peer_addr().map_err(unconnected)?;
        let stream = TlsConnector::from(Arc::new(config)).connect(name, socket).await;
        let stream = stream
            .map_err(|error| NetError::ConnectionLost(format!("TLS with {endpoint}: {error}")))?;
        Ok((stream.get_ref().1.peer_certificates().unwrap_or_default().to_vec(), address))
    };
    tokio::time::timeout(HANDSHAKE_TIMEOUT, handshake)
        .await
        .map_err(|_| NetError::TimedOut(HANDSHAKE_TIMEOUT))?
}

fn verify(
    leaf: &CertificateDer<'_>,
    ca: &CertificateDer<'_>,
    name: &ServerName<'_>,
) -> Result<(), rustls::Error> {
    let leaf = ParsedCertificate::try_from(leaf)?;
    let mut roots = rustls::RootCertStore::empty();
    roots.add(ca.clone())?;
    verify_server_name(&leaf, name)?;
    let algorithms = PROVIDER.signature_verification_algorithms.all;
    verify_server_cert_signed_by_trust_anchor(&leaf, &roots, &[], VALID_FROM, algorithms)
}
