//! The servers that are compared: one node each, plain HTTP, and an fsync of every object before
//! its response.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use object_store::aws::{AmazonS3, AmazonS3Builder};
use ratoon_harness::{Cluster, Ports, watchdog};
use ratoon_model::types::Name;

use crate::support::Failed;
use crate::support::cluster::start_empty;

const BUCKET: &str = "default";
/// Garage prescribes the form of both.
const KEY_ID: &str = "GK0123456789abcdef01234567";
const SECRET: &str = "0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef";

pub struct Server {
    pub name: &'static str,
    pub s3: AmazonS3,
    _process: Process,
}

/// The process is killed when this is dropped.
enum Process {
    Ratoon { _cluster: Box<Cluster> },
    Other { server: Child, watchdog: Child },
}

impl Drop for Process {
    fn drop(&mut self) {
        if let Process::Other { server, watchdog } = self {
            for child in [watchdog, server] {
                // It may have exited by itself.
                let _ended = child.kill().and_then(|()| child.wait());
            }
        }
    }
}

impl Process {
    async fn start(command: &mut Command, address: SocketAddr) -> Result<Process, Failed> {
        let server = command.stdout(Stdio::null()).stderr(Stdio::null()).spawn()?;
        let process = Process::Other { watchdog: watchdog(server.id())?, server };
        for _ in 0..300 {
            if tokio::net::TcpStream::connect(address).await.is_ok() {
                return Ok(process);
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        Err(format!("{command:?} does not listen").into())
    }
}

fn connect(address: SocketAddr, key_id: &str, secret: &str) -> Result<AmazonS3, Failed> {
    let builder = AmazonS3Builder::new()
        .with_endpoint(format!("http://{address}"))
        .with_allow_http(true)
        // Hashing the content would take CPU time from the server.
        .with_unsigned_payload(true)
        .with_bucket_name(BUCKET)
        .with_region("us-east-1");
    Ok(builder.with_access_key_id(key_id).with_secret_access_key(secret).build()?)
}

/// For a server that checks no signatures.
pub fn connect_to_floor(address: SocketAddr) -> Result<AmazonS3, Failed> {
    connect(address, KEY_ID, SECRET)
}

fn free_address() -> SocketAddr {
    Ports::on(Ipv4Addr::LOCALHOST).draw()
}

pub async fn ratoon(program: &Path, directory: &Path) -> Result<Server, Failed> {
    let address = free_address();
    let cluster = start_empty(program, directory, 1, &[&format!("s3.listen={address}")]).await?;
    let key = cluster.client().create_s3_key(&Name::parse("client", "admin")?).await?;
    let s3 = connect(address, &key.access_key_id, &key.secret_access_key)?;
    Ok(Server { name: "ratoon", s3, _process: Process::Ratoon { _cluster: Box::new(cluster) } })
}

pub async fn minio(program: &Path, directory: &Path) -> Result<Server, Failed> {
    let address = free_address();
    std::fs::create_dir(directory.join(BUCKET))?;
    let mut command = Command::new(program);
    command.args(["server", "--quiet", "--address", &address.to_string()]).arg(directory);
    command.env("MINIO_ROOT_USER", KEY_ID).env("MINIO_ROOT_PASSWORD", SECRET);
    let process = Process::start(&mut command, address).await?;
    Ok(Server { name: "MinIO", s3: connect(address, KEY_ID, SECRET)?, _process: process })
}

pub async fn garage(program: &Path, directory: &Path) -> Result<Server, Failed> {
    let mut ports = Ports::on(Ipv4Addr::LOCALHOST);
    let address = ports.draw();
    let rpc = ports.draw();
    let config = directory.join("garage.toml");
    let path = directory.display();
    std::fs::write(
        &config,
        format!(
            "metadata_dir = '{path}/meta'\ndata_dir = '{path}/data'\nmetadata_fsync = true\n\
             data_fsync = true\nreplication_factor = 1\nrpc_bind_addr = '{rpc}'\nrpc_secret = '{SECRET}'\n\
             [s3_api]\ns3_region = 'us-east-1'\napi_bind_addr = '{address}'\n"
        ),
    )?;
    let command = |arguments: &str| {
        let mut command = Command::new(program);
        command.arg("--config").arg(&config).args(arguments.split(' '));
        command
    };
    let process = Process::start(&mut command("server"), address).await?;
    let run = |arguments: &str| -> Result<String, Failed> {
        let output = command(arguments).output()?;
        match output.status.success() {
            true => Ok(String::from_utf8(output.stdout)?),
            false => {
                Err(format!("garage {arguments}: {}", String::from_utf8_lossy(&output.stderr))
                    .into())
            }
        }
    };
    let id: String = run("node id --quiet")?.chars().take(16).collect();
    run(&format!("layout assign --zone a --capacity 100G {id}"))?;
    run("layout apply --version 1")?;
    run(&format!("key import --yes {KEY_ID} {SECRET}"))?;
    run(&format!("bucket create {BUCKET}"))?;
    run(&format!("bucket allow --read --write {BUCKET} --key {KEY_ID}"))?;
    Ok(Server { name: "Garage", s3: connect(address, KEY_ID, SECRET)?, _process: process })
}
