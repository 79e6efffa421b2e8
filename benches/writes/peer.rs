//! What etcd and NATS need to run beside ratoon: processes, and certificates for mutual TLS.

use std::fs::{self, File};
use std::io::ErrorKind;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use ratoon_harness::watchdog;
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, IsCa, KeyPair};

use super::support::Failed;

const HOST: &str = "127.0.0.1";

/// What a program prints for `--version`. None if it is not installed.
pub fn version_text(program: &str) -> Result<Option<String>, Failed> {
    match Command::new(program).arg("--version").output() {
        Ok(output) => Ok(Some(String::from_utf8_lossy(&output.stdout).into_owned())),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(format!("{program} --version: {error}").into()),
    }
}

/// Issues certificates for loopback: the peers check the host to which they connect.
pub struct Authority(CertifiedIssuer<'static, KeyPair>);

/// The files of a node's certificate, of its key, and of the authority's certificate.
pub struct TlsFiles {
    pub certificate: PathBuf,
    pub key: PathBuf,
    pub authority: PathBuf,
}

impl Authority {
    pub fn new() -> Result<Authority, Failed> {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        Ok(Authority(CertifiedIssuer::self_signed(params, KeyPair::generate()?)?))
    }

    pub fn pem(&self) -> String {
        self.0.pem()
    }

    /// A certificate and its key, as PEM.
    pub fn issue(&self) -> Result<(String, String), Failed> {
        let key = KeyPair::generate()?;
        let certificate = CertificateParams::new([HOST.to_owned()])?.signed_by(&key, &self.0)?;
        Ok((certificate.pem(), key.serialize_pem()))
    }

    pub fn issue_files(&self, directory: &Path, name: &str) -> Result<TlsFiles, Failed> {
        let (certificate, key) = self.issue()?;
        let files = TlsFiles {
            certificate: directory.join(format!("{name}.pem")),
            key: directory.join(format!("{name}.key.pem")),
            authority: directory.join("ca.pem"),
        };
        fs::write(&files.certificate, certificate)?;
        fs::write(&files.key, key)?;
        fs::write(&files.authority, self.pem())?;
        Ok(files)
    }
}

/// A running server. Dropping it kills the server, as does the exit of this process.
pub struct Server {
    watchdog: Child,
    process: Child,
}

impl Server {
    pub fn start(command: &mut Command, log: &Path) -> Result<Server, Failed> {
        let log = File::create(log)?;
        let process = command
            .stdin(Stdio::null())
            .stdout(Stdio::from(log.try_clone()?))
            .stderr(Stdio::from(log))
            .process_group(0)
            .spawn()?;
        Ok(Server { watchdog: watchdog(process.id())?, process })
    }

    pub fn pid(&self) -> u32 {
        self.process.id()
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        // Kill the watchdog first: it would otherwise kill any later process that gets the same
        // process id.
        for child in [&mut self.watchdog, &mut self.process] {
            // An error means that the process has already exited.
            let _ended = child.kill().and_then(|()| child.wait());
        }
    }
}
