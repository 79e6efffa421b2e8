//! Registers administrators that were created on this machine.
//!
//! A user who can write to the data directory of a node can administer the cluster: `ratoon profile
//! create` leaves a new certificate there, and the node registers it, now or after its next start.

use std::fs;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;

use super::Handle;
use super::shared::Shared;
use crate::net::ClientCertificate;
use ratoon_core::limits::IDENTITY_FILE_BYTES_MAX;
use ratoon_core::types::{Code, Command, Consistency, Failure, Grants, Name, Retry};

/// Interval of the search for new certificates.
const EVERY: Duration = Duration::from_millis(250);

pub(super) async fn register(shared: Arc<Shared>) {
    loop {
        tokio::time::sleep(EVERY).await;
        let found = match shared.storage.data.new_certificates() {
            Ok(found) => found,
            Err(error) => {
                slog::debug!(shared.logger, "new administrators cannot be read"; "error" => %error);
                continue;
            }
        };
        for path in found {
            match register_one(&shared, &path).await {
                Ok(name) => {
                    slog::info!(shared.logger, "registered an administrator"; "client" => %name);
                }
                // For example, there is no leader. The next round tries again.
                Err(failure) if failure.retry != Retry::Never => continue,
                Err(failure) => {
                    slog::warn!(shared.logger, "a new administrator is refused";
                        "path" => %path.display(), "reason" => %failure);
                }
            }
            if let Err(error) = fs::remove_file(&path) {
                slog::warn!(shared.logger, "a used certificate remains";
                    "path" => %path.display(), "error" => %error);
            }
        }
    }
}

async fn register_one(shared: &Arc<Shared>, path: &Path) -> Result<Name, Failure> {
    let handle = Handle { shared: shared.clone() };
    // The command depends on the register, which is old after a start.
    handle.wait_for(Consistency::Linearizable).await?;
    let invalid = |problem: &str| Failure::new(Code::InvalidArgument, problem);
    // The node tries again, because it deletes a certificate that it refuses.
    let unreadable = |error: io::Error| Failure::new(Code::Unavailable, error.to_string());
    let metadata = fs::metadata(path).map_err(unreadable)?;
    if metadata.len() > IDENTITY_FILE_BYTES_MAX as u64 {
        return Err(invalid("the file is too large"));
    }
    let pem = fs::read(path).map_err(unreadable)?;
    let certificate = CertificateDer::from_pem_slice(&pem).map_err(|_| invalid("it is not PEM"))?;
    let ClientCertificate { name, key_hash: key, .. } =
        ClientCertificate::parse(&certificate, shared.identity.cluster())?;
    let command = match shared.live.register().clients.get(&name) {
        None => Command::create_client(name.clone(), key, Grants::admin()),
        // A thief with an administrator's key may have taken the name to prevent this.
        Some(_) => {
            let (key, grants) = (Some(key), Some(Grants::admin()));
            Command::update_client(name.clone(), key, grants, Some(false))
        }
    };
    let raced = || Failure::new(Code::Unavailable, "the client or its certificate has changed");
    match handle.execute_here(command.into()).await {
        Err(failure) if matches!(failure.code, Code::AlreadyExists | Code::ClientNotFound) => {
            Err(raced())
        }
        Err(failure) => Err(failure),
        Ok(_) if fs::read(path).map_err(unreadable)? != pem => Err(raced()),
        Ok(_) => Ok(name),
    }
}
