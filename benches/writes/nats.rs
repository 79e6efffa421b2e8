//! Runs NATS for comparison: a key-value bucket with three replicas that syncs every write, with mutual TLS,
//! and a minimal client of its text protocol.
//!
//! A bucket keeps no history, and its direct gets are not linearizable. So only puts are measured.

use std::collections::HashMap;
use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use parking_lot::Mutex;
use rand::SeedableRng;
use rand::rngs::StdRng;
use ratoon_harness::Ports;
use ratoon_harness::files::directory_bytes;
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;

use super::load::value;
use super::peer::{Authority, Server, TlsFiles, version_text};
use super::support::Failed;
use super::support::cluster::key;

const STREAM: &str = "KV_bench";
const SUBJECT: &str = "$KV.bench";
/// A request that the servers drop, as they do during an election, is sent again after this time.
const RETRY_AFTER: Duration = Duration::from_secs(2);
const TIMEOUT: Duration = Duration::from_secs(60);
const CONCURRENT_FILLS: usize = 2_048;

pub struct Nats {
    version: String,
    /// Each with the address for its clients.
    nodes: Vec<(SocketAddr, Server)>,
    authority: Authority,
    directory: PathBuf,
}

impl Nats {
    /// Starts a cluster with its files in `directory`. Returns None if the binary is not installed.
    pub async fn start(
        program: &str,
        directory: &Path,
        count: usize,
    ) -> Result<Option<Nats>, Failed> {
        let Some(output) = version_text(program)? else { return Ok(None) };
        let version = format!("NATS {}", output.trim().trim_start_matches("nats-server: v"));
        let directory = directory.join("nats");
        fs::create_dir(&directory)?;

        // Start the servers.
        let authority = Authority::new()?;
        let mut ports = Ports::default();
        let routes: Vec<SocketAddr> = (0..count).map(|_| ports.draw()).collect();
        let mut nodes = Vec::new();
        for (index, route) in routes.iter().enumerate() {
            let name = format!("nats-{index}");
            let client = ports.draw();
            let TlsFiles { certificate, key, authority } =
                authority.issue_files(&directory, &name)?;
            let tls = json!({"cert_file": certificate, "key_file": key, "ca_file": authority, "verify": true, "handshake_first": true});
            let route_tls =
                json!({"cert_file": certificate, "key_file": key, "ca_file": authority});
            let urls = Vec::from_iter(routes.iter().map(|route| format!("nats://{route}")));
            let config = json!({
                "server_name": name, "listen": client, "tls": tls,
                "jetstream": {"store_dir": directory.join(&name), "sync_interval": "always"},
                "cluster": {"name": "bench", "listen": route, "routes": urls, "tls": route_tls},
            });
            let path = directory.join(format!("{name}.conf"));
            fs::write(&path, serde_json::to_vec_pretty(&config)?)?;
            let log = directory.join(format!("{name}.log"));
            nodes.push((
                client,
                Server::start(Command::new(program).arg("--config").arg(path), &log)?,
            ));
        }

        // Create the stream that `nats kv add` would.
        let nats = Nats { version, nodes, authority, directory };
        let stream = json!({
            "name": STREAM, "subjects": [format!("{SUBJECT}.>")], "num_replicas": count, "storage": "file",
            "max_msgs_per_subject": 1, "discard": "new", "allow_direct": true, "allow_rollup_hdrs": true,
            "deny_delete": true,
        });
        nats.manage("CREATE", &stream.to_string()).await?;
        Ok(Some(nats))
    }

    /// For example `NATS 2.11.6`.
    pub fn version(&self) -> &str {
        &self.version
    }

    pub fn state_bytes(&self) -> u64 {
        directory_bytes(&self.directory.join("nats-0"))
    }

    pub fn pids(&self) -> Vec<u32> {
        self.nodes.iter().map(|(_, server)| server.pid()).collect()
    }

    /// Position of the bucket's leader in the list of nodes.
    pub async fn leader(&self) -> Result<usize, Failed> {
        let info = self.manage("INFO", "").await?;
        Ok(info["cluster"]["leader"]
            .as_str()
            .unwrap_or_default()
            .trim_start_matches("nats-")
            .parse()?)
    }

    /// Calls the API of streams, until the stream has a leader.
    async fn manage(&self, verb: &str, payload: &str) -> Result<Value, Failed> {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let attempt = async {
                let subject = format!("$JS.API.STREAM.{verb}.{STREAM}");
                let answer = self.connect(0).await?.request(&subject, payload.as_bytes()).await?;
                let answer: Value = serde_json::from_slice(&answer)?;
                if answer["cluster"]["leader"].is_string() {
                    Ok(answer)
                } else {
                    Err(Failed::from(answer.to_string()))
                }
            };
            match attempt.await {
                Err(_) if Instant::now() < deadline => tokio::time::sleep(RETRY_AFTER / 4).await,
                answer => return answer,
            }
        }
    }

    /// Writes random values to the first `keys` keys.
    pub async fn fill(&self, keys: u64, value_bytes: usize) -> Result<(), Failed> {
        let client = self.connect(self.leader().await?).await?;
        let mut random = StdRng::seed_from_u64(0);
        let puts = (0..keys).map(|number| client.put(key(number), value(&mut random, value_bytes)));
        stream::iter(puts).buffer_unordered(CONCURRENT_FILLS).try_collect().await
    }

    /// Creates a connection to one node.
    pub async fn connect(&self, index: usize) -> Result<Client, Failed> {
        let (certificate, key) = self.authority.issue()?;
        let mut roots = rustls::RootCertStore::empty();
        roots.add(CertificateDer::from_pem_slice(self.authority.pem().as_bytes())?)?;
        let chain = vec![CertificateDer::from_pem_slice(certificate.as_bytes())?];
        let config = rustls::ClientConfig::builder()
            .with_root_certificates(roots)
            .with_client_auth_cert(chain, PrivateKeyDer::from_pem_slice(key.as_bytes())?)?;

        let (address, _) = self.nodes[index];
        let tcp = TcpStream::connect(address).await?;
        tcp.set_nodelay(true)?;
        let tls = tokio_rustls::TlsConnector::from(Arc::new(config))
            .connect(address.ip().into(), tcp)
            .await?;
        Ok(Client::over(tls))
    }
}

/// The requests that wait for their replies, by the last token of their reply subject.
type Waiting = Arc<Mutex<HashMap<u64, oneshot::Sender<Vec<u8>>>>>;

/// A client. Its clones share a connection.
#[derive(Clone)]
pub struct Client(Arc<Connection>);

struct Connection {
    inbox: String,
    outgoing: mpsc::UnboundedSender<Vec<u8>>,
    waiting: Waiting,
    requests: AtomicU64,
    _tasks: JoinSet<Result<(), Failed>>,
}

impl Client {
    fn over(stream: impl AsyncRead + AsyncWrite + Send + 'static) -> Client {
        let (reader, writer) = tokio::io::split(stream);
        let inbox = format!("_INBOX.{}", rand::random::<u64>());
        let (outgoing, queued) = mpsc::unbounded_channel();
        let waiting = Waiting::default();
        let greeting = format!("CONNECT {{\"verbose\": false}}\r\nSUB {inbox}.* 1\r\n");

        let mut tasks = JoinSet::new();
        tasks.spawn(send_all(writer, greeting.into_bytes(), queued));
        tasks.spawn(receive_all(reader, waiting.clone(), outgoing.clone()));
        Client(Arc::new(Connection {
            inbox,
            outgoing,
            waiting,
            requests: AtomicU64::new(0),
            _tasks: tasks,
        }))
    }

    /// Returns when a quorum has synced the value. Like the official clients, it retries a refusal.
    pub async fn put(&self, key: Bytes, value: Bytes) -> Result<(), Failed> {
        let subject = format!("{SUBJECT}.{}", str::from_utf8(&key)?);
        let deadline = Instant::now() + TIMEOUT;
        loop {
            match self.request(&subject, &value).await {
                Ok(answer) if memchr::memmem::find(&answer, b"\"error\"").is_none() => {
                    return Ok(());
                }
                _ if Instant::now() < deadline => tokio::time::sleep(RETRY_AFTER / 8).await,
                answer => return Err(String::from_utf8(answer?)?.into()),
            }
        }
    }

    async fn request(&self, subject: &str, payload: &[u8]) -> Result<Vec<u8>, Failed> {
        let Connection { inbox, outgoing, waiting, requests, .. } = &*self.0;
        let number = requests.fetch_add(1, Ordering::Relaxed);
        let (sender, reply) = oneshot::channel();
        waiting.lock().insert(number, sender);

        let head = format!("PUB {subject} {inbox}.{number} {}\r\n", payload.len());
        outgoing.send([head.as_bytes(), payload, b"\r\n"].concat())?;
        Ok(tokio::time::timeout(RETRY_AFTER, reply).await??)
    }
}

/// Sends all that has been queued in one write, as the official clients do.
async fn send_all(
    writer: impl AsyncWrite,
    greeting: Vec<u8>,
    mut queued: mpsc::UnboundedReceiver<Vec<u8>>,
) -> Result<(), Failed> {
    let mut writer = std::pin::pin!(writer);
    let mut messages = vec![greeting];
    while queued.recv_many(&mut messages, CONCURRENT_FILLS).await > 0 {
        writer.write_all(&std::mem::take(&mut messages).concat()).await?;
        writer.flush().await?;
    }
    Ok(())
}

async fn receive_all(
    reader: impl AsyncRead,
    waiting: Waiting,
    outgoing: mpsc::UnboundedSender<Vec<u8>>,
) -> Result<(), Failed> {
    let mut reader = std::pin::pin!(BufReader::new(reader));
    let mut line = String::new();
    while reader.read_line(&mut line).await? > 0 {
        match line.split_ascii_whitespace().collect::<Vec<_>>()[..] {
            ["PING"] => outgoing.send(b"PONG\r\n".to_vec())?,
            ["MSG", subject, .., length] => {
                let mut payload = vec![0; length.parse::<usize>()? + 2];
                reader.read_exact(&mut payload).await?;
                let number = subject.rsplit('.').next().unwrap_or_default().parse()?;
                if let Some(sender) = waiting.lock().remove(&number) {
                    // The request may have timed out.
                    let _sent = sender.send(payload);
                }
            }
            _ => {}
        }
        line.clear();
    }
    Ok(())
}
