//! Renews the client's certificate, which expires after 90 days or when the cluster rotates its
//! certificate authority. The key stays the same.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use ratoon_api::types::Failure;
use ratoon_api::v1;
use tonic::Status;

use super::call::missing;
use super::endpoints::{Choice, Route};
use super::rpc;
use super::{Client, Profile};

/// Timeout of a renewal that a node only advises. It bounds how long such a renewal delays a call.
const ADVISED_TIMEOUT: Duration = Duration::from_secs(2);
/// Minimum interval between advised renewals. A node with a wrong clock may advise a renewal in
/// every response.
const ADVISED_INTERVAL: Duration = Duration::from_secs(10);

/// The current profile of a client and of all its copies.
pub(super) struct Credentials {
    profile: Mutex<Arc<Profile>>,
    /// Locked during a renewal. Contains the time of the last advised renewal.
    renewing: tokio::sync::Mutex<Option<Instant>>,
    pub(super) route: Route,
}

impl Credentials {
    pub(super) fn new(profile: &Profile, route: Route) -> Self {
        Credentials { profile: Mutex::new(Arc::new(profile.clone())), renewing: None.into(), route }
    }

    pub(super) fn profile(&self) -> Arc<Profile> {
        self.profile.lock().clone()
    }

    /// Uses new certificates from now on. Fails only if the profile's file cannot be updated.
    async fn replace(&self, certificates: &v1::Certificates) -> Result<(), Failure> {
        let previous = self.profile();
        let renewed = Arc::new(Profile::clone(&previous).with_certificates(certificates));
        *self.profile.lock() = renewed.clone();
        let saved = tokio::task::spawn_blocking(move || renewed.save_certificates(&previous)).await;
        // The task is lost only if the runtime is shutting down.
        saved.unwrap_or(Ok(()))
    }
}

impl Client {
    /// Renews this client's certificate now, and updates [`Profile::file`]. The client does this by
    /// itself when it is necessary. Call it to put the certificates into your own secret store.
    ///
    /// # Errors
    ///
    /// [`Code::InvalidArgument`](crate::Code::InvalidArgument) if the file cannot be written. The
    /// client uses the new certificates anyway.
    pub async fn renew_certificate(&self) -> Result<v1::Certificates, Failure> {
        let request = v1::RenewCertificateRequest {};
        let credentials = &self.endpoints.credentials;
        let previous = credentials.profile();
        let answer = self.call(request).await?;
        let certificates = answer.certificates.ok_or_else(|| missing("certificates"))?;
        let _renewing = credentials.renewing.lock().await;
        // A concurrent renewal may have brought a newer authority.
        if credentials.profile().ca_pem == previous.ca_pem {
            credentials.replace(&certificates).await?;
        }
        Ok(certificates)
    }

    /// Renews the certificate at the node that has refused it. Concurrent calls share one renewal.
    pub(super) async fn renew_refused(&self, choice: &Choice) -> Result<(), Status> {
        let _renewing = self.endpoints.credentials.renewing.lock().await;
        self.renew_at(choice).await
    }

    /// Renews a certificate that is still accepted, unless another call is already renewing it.
    pub(super) async fn renew_advised(&self, choice: &Choice) {
        let Ok(mut last) = self.endpoints.credentials.renewing.try_lock() else { return };
        if last.is_none_or(|last| last.elapsed() >= ADVISED_INTERVAL) {
            *last = Some(Instant::now());
            // After a failure, a later response advises the renewal again.
            let _renewed = tokio::time::timeout(ADVISED_TIMEOUT, self.renew_at(choice)).await;
        }
    }

    async fn renew_at(&self, choice: &Choice) -> Result<(), Status> {
        let credentials = &self.endpoints.credentials;
        // An older connection trusts an older authority, which must not come back.
        if !Arc::ptr_eq(&choice.profile, &credentials.profile()) {
            return Ok(());
        }
        let request = v1::RenewCertificateRequest {};
        let answer = rpc::unary(choice.channel.clone(), tonic::Request::new(request)).await?;
        if let Some(certificates) = answer.into_inner().certificates
            && let Err(failure) = credentials.replace(&certificates).await
        {
            // The next process that loads the file renews the certificate again.
            self.report(&format!("the certificate was renewed, but {}", failure.message));
        }
        Ok(())
    }
}
