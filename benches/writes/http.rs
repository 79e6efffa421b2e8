//! The HTTP API of a cluster, with TLS and an access token.

use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use ratoon_model::types::Name;
use reqwest::{Certificate, Method};

use super::NODES;
use super::support::Failed;
use super::support::cluster::{self, Cluster};

const TOKEN_TTL: Duration = Duration::from_hours(24);

#[derive(Clone, Copy)]
pub enum Version {
    /// Each client has its own connection.
    Http1,
    /// Clients share connections, as they do with gRPC.
    Http2,
}

pub struct Access {
    pub version: Version,
    certificate: Certificate,
    token: String,
}

#[derive(Clone)]
pub struct Client {
    http: reqwest::Client,
    origin: String,
    token: String,
}

/// Starts a cluster whose HTTP listeners have a self-signed certificate.
pub async fn start(
    program: &Path,
    directory: &Path,
    version: Version,
) -> Result<(Cluster, Access), Failed> {
    let issued = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()])?;
    let chain = directory.join("chain.pem");
    let key = directory.join("key.pem");
    std::fs::write(&chain, issued.cert.pem())?;
    std::fs::write(&key, issued.signing_key.serialize_pem())?;
    let mut cluster = cluster::start(program, directory, NODES).await?;
    let admin = Name::parse("client", "admin")?;
    let token = cluster.client().create_access_token(&admin, TOKEN_TTL).await?.token;
    // The harness probes by plain HTTP, so TLS is turned on after the cluster has formed.
    for node in cluster.nodes.values_mut() {
        node.stop()?;
        node.settings.push(format!("http.certificate_file={}", chain.display()));
        node.settings.push(format!("http.key_file={}", key.display()));
    }
    cluster.start_voters().await?;
    Ok((cluster, Access { version, certificate: Certificate::from_der(issued.cert.der())?, token }))
}

impl Access {
    pub fn connect(&self, node: &ratoon_harness::Node) -> Result<Client, Failed> {
        let builder = match self.version {
            Version::Http1 => reqwest::Client::builder().no_proxy().http1_only(),
            Version::Http2 => reqwest::Client::builder().no_proxy().http2_prior_knowledge(),
        };
        let http = builder.tls_certs_only([self.certificate.clone()]).build()?;
        Ok(Client {
            http,
            origin: format!("https://{}", node.addresses.http),
            token: self.token.clone(),
        })
    }
}

impl Client {
    pub async fn record(&self, method: Method, key: &[u8], body: Bytes) -> Result<Bytes, Failed> {
        let key = std::str::from_utf8(key)?;
        self.call(method, format!("{}/v1/records/bench/records/{key}", self.origin), body).await
    }

    pub async fn metrics(&self) -> Result<String, Failed> {
        let body = self.call(Method::GET, format!("{}/metrics", self.origin), Bytes::new()).await?;
        Ok(String::from_utf8(body.into())?)
    }

    /// Returns the body of a successful response.
    async fn call(&self, method: Method, url: String, body: Bytes) -> Result<Bytes, Failed> {
        let request = self.http.request(method, url).bearer_auth(&self.token).body(body);
        Ok(request.send().await?.error_for_status()?.bytes().await?)
    }
}
