//! Certificate expiry and renewal, and rotation of the certificate authority (CA).
//!
//! Every node can issue certificates without a leader, because it can decrypt the authority's key.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use ratoon_jobs::host::Host;
use ratoon_model::proto::v1;
use ratoon_model::types::{
    Command, Digest, Failure, Issued, Keyring, RegisteredClient, Request, SessionSequence,
    UnixTime, Validity,
};
use ratoon_replica::shutting_down;

/// A cache for the certificate of a node's API. The node keeps this certificate only in memory.
pub struct CertificateCache<T>(Mutex<Option<(Issued, T)>>);

impl<T> Default for CertificateCache<T> {
    fn default() -> Self {
        CertificateCache(Mutex::new(None))
    }
}

impl<T: Clone> CertificateCache<T> {
    /// Returns the certificate for the next connection. If a renewal is due, `issue` makes a new
    /// certificate from a keyring and the wall-clock time.
    pub fn current(
        &self,
        host: &Arc<dyn Host>,
        issue: impl FnOnce(&Keyring, UnixTime) -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        let mut cached = self.0.lock();
        let register = host.register();
        let now = issuing_time(host);
        if let Some((issued, certificate)) = &*cached
            && issued.validity(&register.keyring, now) == Validity::Valid
        {
            return Ok(certificate.clone());
        }
        let keyring = issuing_keyring(host)?;
        let certificate = issue(&keyring, now)?;
        *cached = Some((Issued::new(&keyring, now), certificate.clone()));
        Ok(certificate)
    }
}

/// Returns the keyring with which this node issues certificates. Fails if this node was removed,
/// because it can then no longer decrypt the authority's key.
pub fn issuing_keyring(host: &Arc<dyn Host>) -> Result<Arc<Keyring>, Failure> {
    let keyring = host.register().keyring.clone();
    if keyring.is_removed(host.id()) {
        return Err(shutting_down());
    }
    Ok(keyring)
}

/// The wall-clock time of this machine or of the cluster, whichever is later. A clock that is
/// behind would issue certificates that have already expired.
pub fn issuing_time(host: &Arc<dyn Host>) -> UnixTime {
    host.local_time().unix.max(host.now().unix)
}

/// Replaces the certificate authority. `rotate` builds the next keyring from the current one. Its
/// second argument is the wall-clock time until which certificates of the old authority are
/// accepted; 0 means that they are rejected immediately.
pub async fn rotate_authority(
    host: &Arc<dyn Host>,
    client: &RegisteredClient,
    session: Option<SessionSequence>,
    grace: Duration,
    rotate: impl FnOnce(&Keyring, UnixTime) -> Result<Keyring, Failure>,
) -> Result<v1::RotateAuthorityResponse, Failure> {
    host.catch_up().await?;
    let grace_ends_at = if grace.is_zero() { UnixTime::ZERO } else { host.now().after(grace).unix };
    let next = rotate(&*issuing_keyring(host)?, grace_ends_at)?;
    let ca_fingerprint = Digest::of(&next.ca_certificate).to_string();
    let command = Command::rotate_authority(next);
    let request = Request { session, client: Some(client.principal()), command };
    let mut revoked_s3_keys = clients_with_s3_keys(host);
    let index = host.commit(request).await?.index;
    let kept_s3_keys = clients_with_s3_keys(host);
    revoked_s3_keys.retain(|client| kept_s3_keys.binary_search(client).is_err());
    Ok(v1::RotateAuthorityResponse { ca_fingerprint, index, revoked_s3_keys, kept_s3_keys })
}

/// Returns the names of the clients that have an S3 key, sorted.
fn clients_with_s3_keys(host: &Arc<dyn Host>) -> Vec<String> {
    let register = host.register();
    let clients = register.clients.values().filter(|client| register.s3_key_of(client).is_some());
    clients.map(|client| client.name.to_string()).collect()
}
