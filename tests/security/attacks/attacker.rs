//! A gRPC client that chooses its source address and its HTTP/2 window, and need not read
//! responses. The benchmark `attacks` uses it, too.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

use bytes::Bytes;
use futures::StreamExt;
use h2::client::{ResponseFuture, SendRequest};
use ratoon_client::Profile;
use ratoon_harness::Launcher;
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use tokio::net::{TcpSocket, TcpStream};
use tokio::task::JoinHandle;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

pub const HEALTH: &str = "/grpc.health.v1.Health/Check";
pub const GET: &str = "/ratoon.v1.Records/Get";

pub type Failed = Box<dyn std::error::Error + Send + Sync>;

pub struct Attacker {
    pub tls: Arc<rustls::ClientConfig>,
    server_name: ServerName<'static>,
    api: SocketAddr,
}

/// Dropping it closes it.
pub struct Connection {
    sender: SendRequest<Bytes>,
    task: JoinHandle<Result<(), h2::Error>>,
    /// Responses that have begun, and that are never read.
    pub unread: Vec<h2::RecvStream>,
}

/// One of many loopback addresses. Nodes and honest clients use none of them.
pub fn source(number: usize) -> SocketAddr {
    (Ipv4Addr::from_bits(0x7f01_0001 + number as u32), 0).into()
}

pub async fn connect_tcp(from: usize, to: SocketAddr) -> std::io::Result<TcpStream> {
    let socket = TcpSocket::new_v4()?;
    socket.bind(source(from))?;
    let stream = socket.connect(to).await?;
    stream.set_nodelay(true)?;
    Ok(stream)
}

/// Creates the client `mallory`.
pub fn hostile_client(launcher: &Launcher, grant: &str) -> Result<Profile, Failed> {
    let path = launcher.directory.join("mallory.toml").display().to_string();
    launcher.run(&["client", "create", "mallory", "--grant", grant, "--output", &path], &[])?;
    Ok(toml::from_str(&std::fs::read_to_string(path)?)?)
}

impl Attacker {
    pub fn anonymous(profile: &Profile, api: SocketAddr) -> Result<Self, Failed> {
        Attacker::new(&Profile { key_pem: String::new(), ..profile.clone() }, api)
    }

    pub fn new(profile: &Profile, api: SocketAddr) -> Result<Self, Failed> {
        let certificate = |pem: &str| CertificateDer::from_pem_slice(pem.as_bytes());
        let mut roots = rustls::RootCertStore::empty();
        roots.add(certificate(&profile.ca_pem)?)?;
        let tls = rustls::ClientConfig::builder().with_root_certificates(roots);
        let mut tls = match profile.key_pem.as_bytes() {
            [] => tls.with_no_client_auth(),
            key => tls.with_client_auth_cert(
                vec![certificate(&profile.certificate_pem)?],
                PrivateKeyDer::from_pem_slice(key)?,
            )?,
        };
        tls.alpn_protocols = vec![b"h2".to_vec()];
        Ok(Attacker {
            tls: Arc::new(tls),
            server_name: profile.server_name.clone().try_into()?,
            api,
        })
    }

    pub async fn connect_tls(&self, from: usize) -> std::io::Result<TlsStream<TcpStream>> {
        let socket = connect_tcp(from, self.api).await?;
        TlsConnector::from(self.tls.clone()).connect(self.server_name.clone(), socket).await
    }

    /// The node may send `window_bytes` of each response.
    pub async fn connect(&self, from: usize, window_bytes: u32) -> Result<Connection, Failed> {
        let stream = self.connect_tls(from).await?;
        let (sender, mut connection) =
            h2::client::Builder::new().initial_window_size(window_bytes).handshake(stream).await?;
        let mut pings = connection.ping_pong().ok_or("no pings")?;
        let connection = Connection { sender, task: tokio::spawn(connection), unread: Vec::new() };
        // The settings of the node arrive before its response.
        pings.ping(h2::Ping::opaque()).await?;
        Ok(connection)
    }

    /// Opens a connection and leaves health check responses unread.
    pub async fn leave_health_answers(
        &self,
        from: usize,
        window_bytes: u32,
    ) -> Result<Connection, Failed> {
        let mut connection = self.connect(from, window_bytes).await?;
        let mut answers = futures::stream::FuturesUnordered::new();
        // With more tiny frames unread, this side's HTTP library would close the connection.
        for _ in 0..connection.sender.current_max_send_streams().min(50) {
            answers.push(connection.send(HEALTH, &()).await?);
        }
        while let Some(answer) = answers.next().await {
            connection.keep(answer?);
        }
        Ok(connection)
    }
}

impl Connection {
    pub async fn send(
        &self,
        path: &str,
        message: &impl prost::Message,
    ) -> Result<ResponseFuture, Failed> {
        let request = hyper::Request::post(format!("https://node{path}"));
        let request = request.header("content-type", "application/grpc").body(())?;
        let (answer, mut body) = self.sender.clone().ready().await?.send_request(request, false)?;
        let length = u32::try_from(message.encoded_len())?.to_be_bytes();
        // The node may have refused the request already; the response shows that.
        let _refused =
            body.send_data([&[0][..], &length, &message.encode_to_vec()].concat().into(), true);
        Ok(answer)
    }

    /// Adds a response to `unread`, unless it is a refusal.
    pub fn keep(&mut self, answer: hyper::Response<h2::RecvStream>) {
        if !answer.headers().contains_key("grpc-status") {
            self.unread.push(answer.into_body());
        }
    }

    pub fn is_open(&self) -> bool {
        !self.task.is_finished()
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.task.abort();
    }
}
