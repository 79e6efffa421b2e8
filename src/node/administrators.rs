//! Registers administrators that were created on this machine.
//!
//! A user who can write to the data directory of a node can administer the cluster: `ratoon profile
//! create` leaves a new certificate there, and the node registers it, now or after its next start.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use ratoon_core::admin;
use ratoon_model::limits::IDENTITY_FILE_BYTES_MAX;
use ratoon_model::types::{Code, Failure, Name, Retry};
use ratoon_net::ClientCertificate;
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;

use super::Handle;
use super::shared::Shared;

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
                // For example, there is no leader. The next round retries.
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
    let host = Handle { shared: shared.clone() }.host();
    let mut pem = Vec::new();
    let read = || {
        pem = read_file(path)?;
        let certificate =
            CertificateDer::from_pem_slice(&pem).map_err(|_| invalid("it is not PEM"))?;
        let client = ClientCertificate::parse(&certificate, shared.identity.cluster())?;
        Ok((client.name, client.key_hash))
    };
    let name = admin::register_administrator(&host, read).await?;
    if fs::read(path).map_err(unreadable)? != pem {
        return Err(Failure::new(Code::Unavailable, "the certificate has changed"));
    }
    Ok(name)
}

fn read_file(path: &Path) -> Result<Vec<u8>, Failure> {
    if fs::metadata(path).map_err(unreadable)?.len() > IDENTITY_FILE_BYTES_MAX as u64 {
        return Err(invalid("the file is too large"));
    }
    fs::read(path).map_err(unreadable)
}

fn invalid(problem: &str) -> Failure {
    Failure::new(Code::InvalidArgument, problem)
}

/// Converts a read error into a retryable failure. It must be retryable, because the node deletes
/// any certificate that it refuses.
fn unreadable(error: io::Error) -> Failure {
    Failure::new(Code::Unavailable, error.to_string())
}
