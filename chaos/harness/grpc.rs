//! Connections for callers that use generated gRPC code instead of the client library.

use anyhow::Result;
use ratoon_client::Profile;
use tonic::transport::{Certificate, Channel, ClientTlsConfig, Endpoint, Identity};

/// One connection to the API at `HOST:PORT`, which all clones share. A call opens it if it is not open.
pub fn channel(profile: &Profile, endpoint: &str) -> Result<Channel> {
    let tls = ClientTlsConfig::new()
        .domain_name(&profile.server_name)
        .ca_certificate(Certificate::from_pem(&profile.ca_pem))
        .identity(Identity::from_pem(&profile.certificate_pem, &profile.key_pem));
    Ok(Endpoint::from_shared(format!("https://{endpoint}"))?.tls_config(tls)?.connect_lazy())
}
