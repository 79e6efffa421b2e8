//! The identity of this node on disk: its key, its certificate, and the certificates of its
//! sponsors. A node's *sponsor* is the node that enrolled it and signed its certificate.
//!
//! The identity is a directory (mode 0700) of small files (mode 0600), created atomically by a
//! rename, and never changed. The certificate contains the node id and the cluster id.

use std::fmt;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use ratoon_api::fault::{self, Point};
use ratoon_model::limits::IDENTITY_FILE_BYTES_MAX;
use ratoon_model::types::{ClusterId, Keyring, NodeId, NodeKey};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivatePkcs8KeyDer};

use super::NetError;
use super::certificate::{
    PrivateKey, PublicKey, Subject, certificate_pem, is_signed_by, key_material, params_of,
    parse_certificate, require_cluster,
};

const CERTIFICATE_FILE: &str = "node.pem";
const KEY_FILE: &str = "node.key.pem";
/// Certificates that a node presents to other nodes: its own, and those of its latest sponsors.
pub const NODE_CHAIN_MAX: usize = 16;

#[derive(Clone)]
pub struct Identity {
    cluster: ClusterId,
    /// The certificate chain in DER: this node's certificate, its sponsor's certificate, and so on.
    chain: Vec<Vec<u8>>,
    /// What these certificates state.
    keys: Vec<NodeKey>,
    key: Arc<PrivateKey>,
}

impl fmt::Debug for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Keys must not appear in logs.
        write!(f, "Identity(node {} of cluster {})", self.node(), self.cluster)
    }
}

impl Identity {
    /// Creates an identity. `chain` is the certificate for `key`, followed by the certificates of
    /// its sponsors.
    pub fn new(chain: Vec<Vec<u8>>, key: PrivateKey) -> Result<Self, NetError> {
        let (subject, public) = parse_certificate(chain.first().map_or(&[], Vec::as_slice))?;
        if public != key.public() {
            return Err(key_material("the key belongs to another certificate"));
        }
        let keys = verify_chain(&chain, subject.cluster())?;
        Ok(Identity { cluster: subject.cluster(), chain, keys, key: Arc::new(key) })
    }

    /// Creates the identity of node 1 of a new cluster, which has no sponsor.
    pub fn first(cluster: ClusterId) -> Result<Self, NetError> {
        Identity::founder(cluster, NodeId(1))
    }

    /// Creates the identity of the first node of a cluster, or of a new epoch after a takeover
    /// (disaster recovery).
    pub fn founder(cluster: ClusterId, node: NodeId) -> Result<Self, NetError> {
        let key = PrivateKey::generate()?;
        let certificate = key.sign_own(&params_of(&Subject::Node { cluster, node })?)?;
        Identity::new(vec![certificate], key)
    }

    /// Issues the certificate chain for a node that this node has enrolled.
    pub fn sponsor(&self, node: NodeId, key: &PublicKey) -> Result<Vec<Vec<u8>>, NetError> {
        let params = params_of(&Subject::Node { cluster: self.cluster, node })?;
        let mut chain = vec![self.key.sign(&self.chain[0], &params, key)?];
        chain.extend(self.chain.iter().take(NODE_CHAIN_MAX - 1).cloned());
        Ok(chain)
    }

    /// Like `sponsor`, with a new key, for a node in the same process.
    pub fn sponsored(&self, node: NodeId) -> Result<Identity, NetError> {
        let key = PrivateKey::generate()?;
        Identity::new(self.sponsor(node, &key.public())?, key)
    }

    /// Returns this identity with the certificates and the key of another identity, for tests.
    #[cfg(test)]
    pub(super) fn presenting(&self, chain: &[Vec<u8>], key: &PrivateKey) -> Self {
        let key = Arc::new(PrivateKey::from_der(key.der()).expect("it is a key"));
        Identity { chain: chain.to_vec(), key, ..self.clone() }
    }

    /// Writes the identity to `directory` (DATA/identity), which must not exist. After a crash the
    /// directory is either complete or absent.
    pub fn create(&self, directory: &Path) -> Result<(), NetError> {
        if fs::symlink_metadata(directory).is_ok() {
            return Err(NetError::IdentityExists { path: directory.to_owned() });
        }
        let staged = directory.with_extension("partial");
        remove_leftover(&staged)?;
        fs::DirBuilder::new()
            .mode(0o700)
            .create(&staged)
            .map_err(|error| NetError::io(format!("create {}", staged.display()), error))?;
        fault::point(Point::IdentityDirectoryMade);
        for (name, text) in
            [(CERTIFICATE_FILE, self.certificate_chain_pem()), (KEY_FILE, self.key.pem())]
        {
            write_file(&staged.join(name), &text)?;
            fault::point(Point::IdentityFileWritten);
        }
        sync_directory(&staged)?;
        fault::point(Point::IdentityStaged);
        fs::rename(&staged, directory)
            .map_err(|error| NetError::io(format!("rename to {}", directory.display()), error))?;
        fault::point(Point::IdentityNamed);
        sync_directory(directory.parent().unwrap_or(Path::new(".")))
    }

    /// Loads the identity from `directory`. Rejects files that do not match each other.
    pub fn load(directory: &Path) -> Result<Self, NetError> {
        check_kind(directory, fs::Metadata::is_dir)?;
        let chain = read_pem::<CertificateDer<'static>>(directory, CERTIFICATE_FILE)?;
        let keys = read_pem::<PrivatePkcs8KeyDer<'static>>(directory, KEY_FILE)?;
        PrivateKey::from_der(keys[0].secret_pkcs8_der())
            .and_then(|key| Identity::new(chain.iter().map(|der| der.to_vec()).collect(), key))
            .map_err(|error| corrupt(directory, &error.to_string()))
    }

    /// The files that `load` reads.
    pub fn files(directory: &Path) -> [PathBuf; 2] {
        [CERTIFICATE_FILE, KEY_FILE].map(|name| directory.join(name))
    }

    /// Returns a secret file in `directory` that every user of this machine can read, if there is
    /// one.
    pub fn exposed_file(directory: &Path) -> Option<PathBuf> {
        let allows = |path: &Path, mode: u32| {
            fs::metadata(path).is_ok_and(|metadata| metadata.permissions().mode() & mode != 0)
        };
        Some(directory.join(KEY_FILE))
            .filter(|path| allows(directory, 0o001) && allows(path, 0o004))
    }

    pub fn cluster(&self) -> ClusterId {
        self.cluster
    }

    pub fn node(&self) -> NodeId {
        self.keys[0].0
    }

    pub fn key(&self) -> &PrivateKey {
        &self.key
    }

    pub(super) fn chain(&self) -> &[Vec<u8>] {
        &self.chain
    }

    pub fn certificate_chain_pem(&self) -> String {
        self.chain.iter().map(|der| certificate_pem(der)).collect()
    }

    /// A keyring that contains only the oldest node of the chain.
    pub(super) fn oldest_keyring(&self) -> Keyring {
        Keyring::of_node(self.keys[self.keys.len() - 1])
    }
}

/// Checks that all certificates belong to nodes of `cluster`, and that each one is signed by the next.
/// Returns what they state, which is never empty. `Keyring::admit` decides whether to believe it.
pub(super) fn verify_chain(
    chain: &[impl AsRef<[u8]>],
    cluster: ClusterId,
) -> Result<Vec<NodeKey>, NetError> {
    if !(1..=NODE_CHAIN_MAX).contains(&chain.len()) {
        return Err(NetError::CertificateStrange(format!(
            "a chain of {} certificates",
            chain.len()
        )));
    }
    let verify = |at: usize| {
        let der = chain[at].as_ref();
        let (subject, key) = parse_certificate(der)?;
        require_cluster(&subject, cluster)?;
        if chain.get(at + 1).is_some_and(|sponsor| !is_signed_by(der, sponsor.as_ref())) {
            let subject = subject.to_string();
            let problem = "its sponsor has not signed it".to_owned();
            return Err(NetError::CertificateUntrusted { subject, problem });
        }
        match subject {
            Subject::Node { node, .. } => Ok((node, key.hash())),
            Subject::Client { name, .. } => Err(NetError::NotANode(name.to_string())),
        }
    };
    (0..chain.len()).map(verify).collect()
}

fn remove_leftover(staged: &Path) -> Result<(), NetError> {
    match fs::remove_dir_all(staged) {
        Ok(()) => Ok(()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(NetError::io(format!("remove {}", staged.display()), error)),
    }
}

fn write_file(path: &Path, text: &str) -> Result<(), NetError> {
    let write = || {
        let mut file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(path)?;
        file.write_all(text.as_bytes())?;
        file.sync_all()
    };
    write().map_err(|error| NetError::io(format!("write {}", path.display()), error))
}

fn sync_directory(path: &Path) -> Result<(), NetError> {
    // The parent of a relative path with one component is the empty path.
    let path = if path.as_os_str().is_empty() { Path::new(".") } else { path };
    File::open(path)
        .and_then(|directory| directory.sync_all())
        .map_err(|error| NetError::io(format!("sync {}", path.display()), error))
}

/// Rejects a path that is missing or of another kind. Follows symbolic links: a mounted secret is a
/// symbolic link.
fn check_kind(path: &Path, is_of_kind: fn(&fs::Metadata) -> bool) -> Result<(), NetError> {
    let metadata = fs::metadata(path).map_err(|error| match error.kind() {
        io::ErrorKind::NotFound => NetError::IdentityMissing { path: path.to_owned() },
        _ => NetError::io(format!("look at {}", path.display()), error),
    })?;
    if !is_of_kind(&metadata) {
        return Err(corrupt(path, "it is not a plain file or directory"));
    }
    Ok(())
}

fn read_file(path: &Path) -> Result<Vec<u8>, NetError> {
    check_kind(path, fs::Metadata::is_file)?;
    let mut bytes = Vec::new();
    File::open(path)
        .and_then(|file| file.take(IDENTITY_FILE_BYTES_MAX as u64 + 1).read_to_end(&mut bytes))
        .map_err(|error| NetError::io(format!("read {}", path.display()), error))?;
    if bytes.len() > IDENTITY_FILE_BYTES_MAX {
        return Err(corrupt(path, "it is too large"));
    }
    Ok(bytes)
}

/// Reads the PEM objects of a file. Returns at least one.
fn read_pem<T: PemObject>(directory: &Path, name: &str) -> Result<Vec<T>, NetError> {
    let path = directory.join(name);
    match T::pem_slice_iter(&read_file(&path)?).collect::<Result<Vec<T>, _>>() {
        Ok(objects) if objects.is_empty() => Err(corrupt(&path, "it contains no PEM")),
        read => read.map_err(|error| corrupt(&path, &error.to_string())),
    }
}

fn corrupt(path: &Path, problem: &str) -> NetError {
    NetError::IdentityCorrupt { path: path.to_owned(), problem: problem.to_owned() }
}
